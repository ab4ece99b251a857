//! Removes whole repositories.

use flotilla_storage::{Digest, StorageError};

use super::manifests::Keep;
use super::{Applied, State, blobs, blocks, history, keys, manifests, tags, uses};
use crate::answer::{Outcome, Refusal};
use crate::command::UnchangedRepository;
use crate::level;
use crate::names::RepositoryName;
use crate::records::{ManifestRecord, RepositoryDeletion};

/// How many tags, manifests or blobs one entry removes. Other entries wait while that entry is applied.
const REMOVED_MAX: usize = 100;

/// How many deletions of a repository are remembered besides the last. Each deletion also hides what was deleted before
/// it.
pub(crate) const EARLIER_DELETIONS_MAX: usize = 16;

/// The deletion number of an erasure, which keeps no record that it could take a number from.
const ERASURE: u64 = 0;

/// The value of [`RepositoryDeletion::ended`] while the deletion is in progress.
const NOT_ENDED: u64 = u64::MAX;

/// What happens to the content of a repository that is being removed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DeletionMode {
    /// The content is removed with its history.
    Erase,
    /// The content is kept for history, so that the repository can be restored.
    Shelve,
}

/// Begins or continues to remove a repository with its history.
pub(super) fn erase(state: &mut State<'_>, repository: &RepositoryName) -> Applied {
    let is_shelved = state.exists(&keys::deleted(repository))?;
    if !state.exists(&keys::deleting(repository))? {
        if !is_shelved && !has_content(state, repository, DeletionMode::Erase)? {
            return Ok(Err(Refusal::RepositoryUnknown));
        }
        if let Some(refusal) = blocks::refusal_in(state, repository)? {
            return Ok(Err(refusal));
        }
    }
    state.delete_repository_as(ERASURE)?;
    let result = continue_removal(state, repository, DeletionMode::Erase)?;
    if is_shelved && result.is_ok() {
        forget_deletions(state, repository)?;
    }
    Ok(result)
}

/// Erases some of the deleted manifests of a repository, and leaves its present manifests alone. If there are no
/// deleted manifests, the command is refused with `otherwise`.
pub(super) fn erase_history(state: &mut State<'_>, repository: &RepositoryName, otherwise: Refusal) -> Applied {
    let digests = first_digests(state, &keys::formers(repository))?;
    if digests.is_empty() {
        return Ok(Err(otherwise));
    }
    for digest in &digests {
        if let Some(refusal) = blocks::refusal_below(state, repository, digest)? {
            return Ok(Err(refusal));
        }
    }
    for digest in &digests {
        if state.is_full() || !history::forget_pairs(state, repository, digest)? {
            break;
        }
        uses::drop_former(state, repository, digest)?;
    }

    if state.has_rows(&keys::formers(repository))? {
        return Ok(Ok(Outcome::Unfinished));
    }
    forget_deletions(state, repository)?;
    Ok(Ok(Outcome::Done))
}

/// Forgets the last deletion of a repository and all earlier deletions.
fn forget_deletions(state: &mut State<'_>, repository: &RepositoryName) -> Result<(), StorageError> {
    state.delete(keys::deleted(repository));
    for key in earlier_deletions(state, repository)? {
        state.delete(key);
    }
    Ok(())
}

/// Records that a replica has repeated a part of the deletion of a repository, so that the repository is hidden and
/// can be restored as at the source. `at_source` is the number of the deletion there.
pub(super) fn copy_deletion(
    state: &mut State<'_>,
    repository: &RepositoryName,
    at_source: u64,
) -> Result<(), StorageError> {
    let deletion = match state.get::<RepositoryDeletion>(&keys::deleted(repository))? {
        Some(same) if same.at_source == Some(at_source) => same,
        earlier => {
            if let Some(earlier) = earlier {
                keep_earlier(state, repository, &earlier)?;
            }
            RepositoryDeletion { at_source: Some(at_source), ..new_deletion(state) }
        }
    };
    state.put(keys::deleted(repository), &RepositoryDeletion { ended: state.index(), ..deletion })?;

    if !state.has_rows(&keys::manifests(repository))? {
        // The remaining blobs belong to images that never arrived completely.
        for digest in first_digests(state, &keys::links(repository))? {
            blobs::shelve(state, repository, &digest)?;
        }
    }
    Ok(())
}

fn new_deletion(state: &State<'_>) -> RepositoryDeletion {
    let actor = state.actor().to_owned();
    RepositoryDeletion { began: state.index(), ended: NOT_ENDED, time_ms: state.time_ms(), actor, at_source: None }
}

/// Adds a deletion to the earlier deletions of a repository. At the limit, the oldest is forgotten.
fn keep_earlier(
    state: &mut State<'_>,
    repository: &RepositoryName,
    earlier: &RepositoryDeletion,
) -> Result<(), StorageError> {
    let mut known = earlier_deletions(state, repository)?;
    if known.len() == EARLIER_DELETIONS_MAX {
        state.delete(known.remove(0));
    }
    state.put(keys::earlier_deletion(repository, earlier.began), earlier)
}

/// Begins to remove a repository so that it can be restored, or continues its deletion.
pub(super) fn shelve(state: &mut State<'_>, repository: &RepositoryName) -> Applied {
    if state.exists(&keys::deleting(repository))? {
        return resume(state, repository);
    }
    if !has_content(state, repository, DeletionMode::Shelve)? {
        return Ok(Err(Refusal::RepositoryUnknown));
    }
    if let Some(refusal) = blocks::refusal_in(state, repository)? {
        return Ok(Err(refusal));
    }

    let earlier: Option<RepositoryDeletion> = state.get(&keys::deleted(repository))?;
    let result = shelve_some(state, repository, new_deletion(state))?;
    if let Some(earlier) = earlier
        && result.is_ok()
        && state.level()? >= level::EARLIER_DELETIONS
    {
        keep_earlier(state, repository, &earlier)?;
    }
    Ok(result)
}

/// Does the same as [`shelve`], if the repository meets the condition.
pub(super) fn shelve_if_unchanged(state: &mut State<'_>, condition: &UnchangedRepository) -> Applied {
    if !history::is_unchanged(state, condition)? {
        return Ok(Err(Refusal::RepositoryChanged));
    }
    shelve(state, &condition.repository)
}

/// Forgets the last deletion of a repository, if it began at this revision. The previous deletion then becomes the
/// last.
pub(super) fn forget_deletion(
    state: &mut State<'_>,
    repository: &RepositoryName,
    began: u64,
) -> Result<(), StorageError> {
    let last = keys::deleted(repository);
    if state.get::<RepositoryDeletion>(&last)?.is_none_or(|deletion| deletion.began != began) {
        return Ok(());
    }
    if let Some(key) = earlier_deletions(state, repository)?.pop()
        && let Some(earlier) = state.get::<RepositoryDeletion>(&key)?
    {
        state.delete(key);
        return state.put(last, &earlier);
    }
    state.delete(last);
    Ok(())
}

/// The keys of a repository's deletions before the last, oldest first. There are none below
/// [`level::EARLIER_DELETIONS`].
fn earlier_deletions(state: &State<'_>, repository: &RepositoryName) -> Result<Vec<Vec<u8>>, StorageError> {
    let rows = state.scan_some(&keys::earlier_deletions(repository), None, EARLIER_DELETIONS_MAX)?;
    Ok(rows.into_iter().map(|(key, _)| key).collect())
}

/// Continues a deletion that has begun.
pub(super) fn resume(state: &mut State<'_>, repository: &RepositoryName) -> Applied {
    if !state.exists(&keys::deleting(repository))? {
        return Ok(Err(Refusal::RepositoryUnknown));
    }
    match state.get(&keys::deleted(repository))? {
        Some(deletion) => shelve_some(state, repository, deletion),
        None => {
            state.delete_repository_as(ERASURE)?;
            continue_removal(state, repository, DeletionMode::Erase)
        }
    }
}

/// Removes a part of a repository so that it can be restored, and records the progress of the deletion.
fn shelve_some(state: &mut State<'_>, repository: &RepositoryName, deletion: RepositoryDeletion) -> Applied {
    // The leader may continue the deletion. An undo of the original actor's changes must find those parts as well.
    state.act_as(&deletion.actor);
    state.delete_repository_as(deletion.began)?;
    let result = continue_removal(state, repository, DeletionMode::Shelve)?;
    // A deletion that is refused in its first entry leaves no record.
    let is_resumed = deletion.began < state.index();
    if result.is_ok() || is_resumed {
        let ended = if result == Ok(Outcome::Unfinished) { NOT_ENDED } else { state.index() };
        state.put(keys::deleted(repository), &RepositoryDeletion { ended, ..deletion })?;
    }
    Ok(result)
}

/// Removes a part of a repository, and marks the repository as being deleted while more is left. Nothing can be pushed
/// to a marked repository.
fn continue_removal(state: &mut State<'_>, repository: &RepositoryName, mode: DeletionMode) -> Applied {
    let result = remove_some(state, repository, mode)?;
    if result.is_ok() && has_content(state, repository, mode)? {
        state.put_raw(keys::deleting(repository), Vec::new());
        return Ok(Ok(Outcome::Unfinished));
    }
    state.delete(keys::deleting(repository));
    Ok(result.map(|()| Outcome::Done))
}

/// Whether a repository has anything left that a deletion in this mode removes.
fn has_content(state: &State<'_>, repository: &RepositoryName, mode: DeletionMode) -> Result<bool, StorageError> {
    let counts_history = mode == DeletionMode::Erase && state.level()? >= level::UNDO;
    if state.exists(&keys::repository(repository))? {
        return Ok(true);
    }
    Ok(counts_history && state.has_rows(&keys::formers(repository))?)
}

/// Removes a part of a repository: its tags first, then its manifests, and its blobs last. In this order, no remaining
/// image lacks a blob.
fn remove_some(
    state: &mut State<'_>,
    repository: &RepositoryName,
    mode: DeletionMode,
) -> Result<Result<(), Refusal>, StorageError> {
    let first_tags = tags::first_tags(state, &keys::tags(repository), REMOVED_MAX)?;
    if !first_tags.is_empty() {
        return tags::remove_all(state, repository, &first_tags);
    }

    let keep = match mode {
        DeletionMode::Erase => Keep::ForTags,
        DeletionMode::Shelve => Keep::Always,
    };
    for digest in first_digests(state, &keys::manifests(repository))? {
        if state.is_full() {
            return Ok(Ok(()));
        }
        // The manifest may have been blocked since the deletion began.
        if let Some(refusal) = blocks::refusal_below(state, repository, &digest)? {
            return Ok(Err(refusal));
        }
        if let Some(record) = state.get::<ManifestRecord>(&keys::manifest(repository, &digest))? {
            manifests::remove(state, repository, &digest, record, keep)?;
        }
    }

    if mode == DeletionMode::Erase {
        for digest in first_digests(state, &keys::formers(repository))? {
            if let Some(refusal) = blocks::refusal_below(state, repository, &digest)? {
                return Ok(Err(refusal));
            }
            if state.is_full() || !history::forget_pairs(state, repository, &digest)? {
                return Ok(Ok(()));
            }
            uses::drop_former(state, repository, &digest)?;
        }
    }

    let has_manifests_left = state.has_rows(&keys::manifests(repository))?
        || (mode == DeletionMode::Erase && state.has_rows(&keys::formers(repository))?);
    if has_manifests_left {
        return Ok(Ok(()));
    }
    for digest in first_digests(state, &keys::links(repository))? {
        match mode {
            DeletionMode::Erase => {
                blobs::remove_link(state, repository, &digest, state.time_ms())?;
            }
            DeletionMode::Shelve => blobs::shelve(state, repository, &digest)?,
        }
    }
    Ok(Ok(()))
}

/// The digests in the first [`REMOVED_MAX`] keys with the prefix.
fn first_digests(state: &State<'_>, prefix: &[u8]) -> Result<Vec<Digest>, StorageError> {
    let mut digests = Vec::new();
    for (key, _) in state.scan_some(prefix, None, REMOVED_MAX)? {
        let Some(digest) = key.get(prefix.len()..).and_then(Digest::from_key) else {
            return Err(StorageError::Corrupt { what: "key of a digest in a repository".into() });
        };
        digests.push(digest);
    }
    Ok(digests)
}
