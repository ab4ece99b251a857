//! Refuses changes by clients to repositories and accounts that are copies of another site (invariant I40), or
//! that wait for a restore (invariant I53).

use flotilla_storage::{Digest, StorageError};

use super::{State, keys};
use crate::answer::Refusal;
use crate::command::{Command, DocumentChange, UndoAction};
use crate::document_kind::DocumentKind;
use crate::level;
use crate::names::{DocumentName, RepositoryName};
use crate::second_site::{FollowLag, FollowRecord, FollowRole};
use crate::second_site_records::FollowRecords;

/// The records of all `follow` documents.
pub(super) fn records(state: &State<'_>) -> Result<Vec<FollowRecord>, StorageError> {
    Ok(state.get::<FollowRecords>(&keys::follows())?.unwrap_or_default().0)
}

/// Whether a repository is read-only for clients, so that only copying can add to it. Always false below
/// [`level::SITES`].
pub(super) fn is_copy(state: &State<'_>, repository: &RepositoryName) -> Result<bool, StorageError> {
    Ok(cache_refusal(state, repository)?.is_some())
}

/// Whether images may be on their way to a repository, so that its unused blobs must not be collected.
///
/// This only applies to records of level 7. From level 8 on, the replica touches the blobs that it still needs.
pub(super) fn is_behind(state: &State<'_>, repository: &RepositoryName) -> Result<bool, StorageError> {
    let follows_repository =
        |record: &FollowRecord| record.role == FollowRole::Following && record.scope.covers(repository.as_str());
    let Some(record) = records(state)?.into_iter().find(follows_repository) else { return Ok(false) };
    let lag: FollowLag = state.get(&keys::follow_lag(record.name.name()))?.unwrap_or_default();
    Ok(!record.knows_caches() && (!record.is_exact || lag.waiting_until > 0))
}

/// Stops following when a `follow` document is deleted. The record stays if the site has taken over or has followed, so
/// that a new document inherits its lead.
pub(super) fn release(state: &mut State<'_>, name: &DocumentName) -> Result<(), StorageError> {
    if name.kind() != DocumentKind::Follow {
        return Ok(());
    }
    let mut all = records(state)?;
    if let Some(index) = all.iter().position(|record| record.name == *name && !record.has_taken_over()) {
        let record = &mut all[index];
        let has_followed = record.position.is_some() || record.lead().number > 0;
        if record.knows_caches() && has_followed {
            record.standing.lead = record.lead();
            record.role = FollowRole::Released;
            record.since = state.index();
        } else {
            all.remove(index);
        }
    }
    state.replace(keys::follows(), &FollowRecords(all))?;
    forget_primary(state, name)
}

/// Deletes the rows that describe the primary of a document.
pub(super) fn forget_primary(state: &mut State<'_>, name: &DocumentName) -> Result<(), StorageError> {
    for key in [keys::follow_lag, keys::follow_coming, keys::follow_copied] {
        state.delete_long(key(name.name()))?;
    }
    if state.level()? >= level::SITES {
        state.delete_long(keys::follow_missing(name.name()))?;
    }
    Ok(())
}

/// Refuses a command that would change a copy; `None` if the command may be applied.
pub(super) fn refusal(state: &State<'_>, command: &Command) -> Result<Option<Refusal>, StorageError> {
    let restore = state.restore()?;
    let repositories = match command {
        Command::Collect { .. }
        | Command::CollectUntagged { .. }
        | Command::DeleteUnneededManifest { .. }
        | Command::ReleaseBlobs(_)
            if restore.pauses_deletions() =>
        {
            return Ok(Some(Refusal::Restoring("the registry".to_owned())));
        }
        Command::EvictManifest { repository, .. } if state.is_pending(repository)? => vec![repository],
        Command::ImportTags(tags) => tags.iter().map(|tag| &tag.change.repository).collect(),
        Command::PutManifest(put) | Command::RestorePartialManifest { put, is_fetched: false } => vec![&put.repository],
        Command::DeleteTag { repository, .. }
        | Command::DeleteManifest { repository, .. }
        | Command::DeleteUnneededManifest { repository, .. }
        | Command::UnlinkBlob { repository, .. }
        | Command::CollectUntagged { repository, .. }
        | Command::DeleteRepository { repository }
        | Command::ShelveRepository { repository } => vec![repository],
        Command::ShelveIfUnchanged(condition) => vec![&condition.repository],
        Command::CopyHistory(copy) => vec![&copy.to],
        Command::RollBackTag(rollback) => vec![&rollback.repository],
        Command::RestoreTags(rollbacks) => rollbacks.iter().map(|rollback| &rollback.repository).collect(),
        Command::MoveTags(changes) => changes.iter().map(|change| &change.repository).collect(),
        Command::Undo(steps) | Command::UndoIfUnchanged(_, steps) | Command::UndoAsOwner(steps) => steps
            .iter()
            .filter(|step| !matches!(step.action, UndoAction::ForgetDeletion(_)))
            .map(|step| &step.repository)
            .collect(),
        Command::FetchManifest(put) | Command::RestorePartialManifest { put, is_fetched: true } => {
            return cache_refusal(state, &put.repository);
        }
        Command::EvictManifest { repository, .. } => return cache_refusal(state, repository),
        Command::ChangeDocuments { changes, .. }
        | Command::ChangeRetention { changes, .. }
        | Command::ChangeBlocks { changes, .. }
        | Command::ChangeDelegated { changes, .. } => return document_refusal(state, changes),
        Command::ChangeAccounts(change) => return document_refusal(state, &change.documents.changes),
        Command::ChangeAsOwner(owners) => return document_refusal(state, &owners.change.documents.changes),
        _ => return Ok(None),
    };
    for repository in &repositories {
        if restore.is_running() && (restore.is_locked() || state.is_pending(repository)?) {
            return Ok(Some(Refusal::Restoring(repository.to_string())));
        }
    }
    for record in records(state)? {
        for repository in &repositories {
            // A record of level 7 does not list the caches, but only caches have fetched manifests.
            if let Some(refusal) = record.refusal(repository)
                && (record.knows_caches() || state.first_after(&keys::all_fetched(repository), None)?.is_none())
            {
                return Ok(Some(refusal));
            }
        }
    }
    Ok(None)
}

/// Refuses to treat a read-only repository as a cache. Records of level 7 are ignored, because they do not list the
/// caches.
fn cache_refusal(state: &State<'_>, repository: &RepositoryName) -> Result<Option<Refusal>, StorageError> {
    let records = records(state)?;
    Ok(records.iter().filter(|record| record.knows_caches()).find_map(|record| record.refusal(repository)))
}

/// Refuses a change to a document that is copied from another site.
pub(super) fn document_refusal(state: &State<'_>, changes: &[DocumentChange]) -> Result<Option<Refusal>, StorageError> {
    let level = state.level()?;
    if level < level::SITES {
        return Ok(None);
    }
    for record in records(state)?.into_iter().filter(|record| record.role.copies()) {
        let copied: Vec<(DocumentName, Digest)> =
            state.get(&keys::follow_copied(record.name.name()))?.unwrap_or_default();
        for DocumentChange { name, .. } in changes.iter().filter(|change| change.name.is_mirrored_at(level)) {
            if copied.iter().any(|(copy, _)| copy == name) {
                return Ok(Some(Refusal::DocumentCopied { name: name.clone(), follow: record.name }));
            }
        }
    }
    Ok(None)
}

impl FollowRecord {
    /// The refusal for a client that wants to change a repository; `None` unless this record makes it read-only.
    pub fn refusal(&self, repository: &RepositoryName) -> Option<Refusal> {
        if !self.is_read_only(repository) {
            return None;
        }
        match self.role {
            FollowRole::HandingOver => Some(Refusal::HandingOver),
            _ => Some(Refusal::Followed { repository: repository.clone(), follow: self.name.clone() }),
        }
    }
}
