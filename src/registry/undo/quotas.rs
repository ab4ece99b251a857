//! Keeps the undo of an owner within the quotas. An administrator, who sets them, may exceed them to bring images back.
//!
//! This checks the whole plan before its first step. Apply checks each log entry again, because clients keep pushing.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::rules::Rules;
use flotilla_raft::{Registry, RepositoryName, UndoAction, UndoStep};
use flotilla_storage::{Digest, StorageError};

/// The message if apply refuses steps that the plan has accepted.
pub(super) const FILLED_MEANWHILE: &str = "the undo has stopped, because the remaining images would now exceed a quota: \
                                           make room and run it again, or ask an administrator";

/// Why these steps must not be taken; `None` if what they restore fits into all quotas. Does blocking I/O.
pub(super) fn refusal(registry: &Registry, rules: &Rules, steps: &[UndoStep]) -> Result<Option<String>, StorageError> {
    let mut revived = BTreeMap::<&RepositoryName, Vec<Digest>>::new();
    for UndoStep { repository, action } in steps {
        if let UndoAction::Revive(digest) = action
            && rules.quotas(repository).next().is_some()
        {
            revived.entry(repository).or_default().push(*digest);
        }
    }

    let mut added = BTreeMap::<&str, u64>::new();
    for (repository, manifests) in revived {
        let bytes = returning_bytes(registry, repository, &manifests)?;
        for quota in rules.quotas(repository) {
            let added_bytes = added.entry(quota.repositories.as_str()).or_default();
            *added_bytes = added_bytes.saturating_add(bytes);
            if registry.used_bytes_after(quota, *added_bytes)? > quota.bytes {
                return Ok(Some(format!(
                    "the images that would return to {repository} exceed a quota: narrow the undo with --repository, \
                     --since or --until, or ask an administrator"
                )));
            }
        }
    }
    Ok(None)
}

/// The size of some deleted manifests, and of the deleted blobs that they name.
fn returning_bytes(
    registry: &Registry,
    repository: &RepositoryName,
    manifests: &[Digest],
) -> Result<u64, StorageError> {
    let mut bytes: u64 = 0;
    let mut blobs = BTreeSet::new();
    for digest in manifests {
        let Some(former) = registry.former_manifest(repository, digest)? else { continue };
        let record = former.record;
        bytes = bytes.saturating_add(record.size);
        blobs.extend(record.blobs.into_iter().chain(record.either).chain(record.mentions));
    }
    for blob in &blobs {
        bytes = bytes.saturating_add(registry.set_aside_bytes(repository, blob)?);
    }
    Ok(bytes)
}
