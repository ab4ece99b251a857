//! Keeps the undo of an owner within the quotas. An administrator, who sets them, may exceed them to bring images back.
//!
//! This checks the whole plan before its first step. Apply checks each log entry again, because clients keep pushing.

use std::collections::BTreeMap;

use flotilla_raft::rules::{Quota, Rules};
use flotilla_raft::{Refusal, Registry, RepositoryName, UndoAction, UndoStep};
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

    let mut returning = BTreeMap::new();
    for (repository, manifests) in revived {
        returning.insert(repository.clone(), registry.deleted_content(repository, &manifests)?);
    }
    let Some(Refusal::QuotaExceeded { repositories, .. }) = registry.over_quotas(rules, &returning)? else {
        return Ok(None);
    };
    Ok(Some(format!(
        "the images that would return exceed a quota, that for {}: narrow the undo with --repository, --since or --until, \
         or ask an administrator",
        Quota::in_words(&repositories)
    )))
}
