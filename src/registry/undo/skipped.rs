//! Explains why a step of an undo had no effect. The state machine skips a step that is not possible without giving a
//! reason, so the reason is read from the state.

use flotilla_raft::rules::Rules;
use flotilla_raft::{Refusal, Registry, RepositoryName, UndoAction};
use flotilla_storage::{Digest, StorageError};

use super::plan::UndoPlan;
use super::summary::UndoConflict;
use crate::registry::image::ImageGraph;

/// The reason for a step that was skipped although nothing prevents it any longer.
const CHANGED: &str = "it was changed during the undo: run this again";

/// Lists everything that an undo has not achieved. `remaining` is a plan that was made right after the undo. Does
/// blocking I/O.
pub(super) fn conflicts(
    registry: &Registry,
    rules: &Rules,
    remaining: UndoPlan,
) -> Result<Vec<UndoConflict>, StorageError> {
    let deleting = registry.deletions()?;
    let mut conflicts = remaining.report.conflicts;
    let mut add = |repository: &RepositoryName, name: String, reason: Option<String>| {
        let reason = if deleting.contains(repository) {
            "the repository is being deleted".to_owned()
        } else {
            reason.unwrap_or_else(|| CHANGED.to_owned())
        };
        conflicts.push(UndoConflict { name, reason });
    };
    for tag in &remaining.report.tags {
        let reason = match tag.to {
            Some(image) => why_not_revived(registry, rules, &tag.repository, image)?,
            None => None,
        };
        add(&tag.repository, tag.name(), reason);
    }
    for step in &remaining.steps {
        let repository = &step.repository;
        let (digest, reason) = match &step.action {
            UndoAction::Revive(digest) => (digest, why_not_revived(registry, rules, repository, *digest)?),
            UndoAction::Withdraw(digest) => (digest, why_not_withdrawn(registry, repository, digest)?),
            UndoAction::Revert { .. } | UndoAction::ForgetDeletion(_) => continue,
        };
        add(repository, format!("{repository}@{digest}"), reason);
    }
    Ok(conflicts)
}

/// Why a deleted image cannot be restored; `None` if it can. The cause is found in its innermost deleted part.
fn why_not_revived(
    registry: &Registry,
    rules: &Rules,
    repository: &RepositoryName,
    image: Digest,
) -> Result<Option<String>, StorageError> {
    let parts = ImageGraph::new(registry, repository).deleted_parts(image)?;
    let Some((innermost, _)) = parts.first() else { return Ok(None) };
    Ok(match registry.revival_refusal(rules, repository, innermost)? {
        Some(Refusal::ContentMissing(missing)) => {
            missing.first().map(|part| format!("its part {part} is no longer kept"))
        }
        Some(Refusal::ManifestUnknown) => Some(format!("the manifest {innermost} is no longer kept")),
        other => other.map(|refusal| refusal.to_string()),
    })
}

/// Why an attachment cannot be deleted; `None` if it can.
fn why_not_withdrawn(
    registry: &Registry,
    repository: &RepositoryName,
    digest: &Digest,
) -> Result<Option<String>, StorageError> {
    if let Some(tag) = registry.tags_of(repository, digest, None, 1)?.first() {
        return Ok(Some(format!("the tag {tag} needs it")));
    }
    if ImageGraph::new(registry, repository).is_listed(digest)? {
        return Ok(Some("an index lists it".to_owned()));
    }
    Ok(None)
}
