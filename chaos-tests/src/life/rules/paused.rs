//! While an expected cluster is silent, retention and `collect_untagged` delete no tag and no image.

use anyhow::{Result, ensure};

use crate::life::model::Model;
use crate::life::operation::{Actor, Operation};

pub(super) fn check(before: &Model, operation: &Operation, after: &Model) -> Result<()> {
    if !before.is_paused() || operation.actor() != Actor::Retention {
        return Ok(());
    }
    for key @ (repository, tag) in before.held.tags.keys() {
        ensure!(after.held.tags.contains_key(key), "{repository}:{tag:?} was deleted");
    }
    for (repository, manifest) in before.held.manifests.difference(&after.held.manifests) {
        ensure!(manifest.subject().is_some(), "{repository}@{manifest:?} was deleted");
    }
    Ok(())
}
