//! Removes whole repositories.

use flotilla_storage::{Digest, StorageError};

use super::manifests::Keep;
use super::{Applied, State, blobs, blocks, history, keys, manifests, tags, uses};
use crate::answer::{Outcome, Refusal};
use crate::level;
use crate::names::{RepositoryName, Tag};
use crate::records::{ManifestRecord, RepositoryDeletion};

/// How many tags, manifests or blobs one entry removes. Others wait while it is applied.
const REMOVED_MAX: usize = 100;

/// How many deletions of a repository are remembered besides its last one. Each also hides what was deleted before it.
pub(crate) const EARLIER_DELETIONS_MAX: usize = 16;

/// The number of a deletion that keeps no record, from which it could get one.
const ERASURE: u64 = 0;

/// Begins or continues to remove a repository with its history.
pub(super) fn erase(state: &mut State<'_>, repository: &RepositoryName) -> Applied {
    let is_shelved = state.exists(&keys::deleted(repository))?;
    if !state.exists(&keys::deleting(repository))? {
        if !is_shelved && !has_rest(state, repository, Keep::ForTags)? {
            return Ok(Err(Refusal::RepositoryUnknown));
        }
        if let Some(refusal) = blocks::refusal_in(state, repository)? {
            return Ok(Err(refusal));
        }
    }
    state.delete_repository_as(ERASURE)?;
    let result = advance(state, repository, Keep::ForTags)?;
    if is_shelved && result.is_ok() {
        forget_deletions(state, repository)?;
    }
    Ok(result)
}

/// Erases some of the deleted manifests of a repository, and leaves its present ones alone. Without any, the answer is `otherwise`.
pub(super) fn erase_history(state: &mut State<'_>, repository: &RepositoryName, otherwise: Refusal) -> Applied {
    let digests = some(state, &keys::formers(repository))?;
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
    if state.first_after(&keys::formers(repository), None)?.is_some() {
        return Ok(Ok(Outcome::Unfinished));
    }
    forget_deletions(state, repository)?;
    Ok(Ok(Outcome::Done))
}

fn forget_deletions(state: &mut State<'_>, repository: &RepositoryName) -> Result<(), StorageError> {
    state.delete(keys::deleted(repository));
    for key in earlier_deletions(state, repository)? {
        state.delete(key);
    }
    Ok(())
}

/// Records that a follower has repeated a part of the deletion of a repository, so that it is hidden and can be restored as at the
/// source. `at_source` is the number of that deletion.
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
    if state.first_after(&keys::manifests(repository), None)?.is_none() {
        // These belong to images that never arrived completely.
        for digest in some(state, &keys::links(repository))? {
            blobs::shelve(state, repository, &digest)?;
        }
    }
    Ok(())
}

fn new_deletion(state: &State<'_>) -> RepositoryDeletion {
    let actor = state.actor().to_owned();
    RepositoryDeletion { began: state.index(), ended: u64::MAX, time_ms: state.time_ms(), actor, at_source: None }
}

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
    if !has_rest(state, repository, Keep::Always)? {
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

/// Forgets the last deletion of a repository, if it began at this revision. The one before it counts again.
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

/// The keys of the deletions before the last one, oldest first. There are none below [`level::EARLIER_DELETIONS`].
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
            advance(state, repository, Keep::ForTags)
        }
    }
}

fn shelve_some(state: &mut State<'_>, repository: &RepositoryName, deletion: RepositoryDeletion) -> Applied {
    // An undo must also find the part that the leader has deleted.
    state.act_as(&deletion.actor);
    state.delete_repository_as(deletion.began)?;
    let result = advance(state, repository, Keep::Always)?;
    if result.is_ok() || deletion.began < state.index() {
        let ended = if result == Ok(Outcome::Unfinished) { u64::MAX } else { state.index() };
        state.put(keys::deleted(repository), &RepositoryDeletion { ended, ..deletion })?;
    }
    Ok(result)
}

/// Removes a part of a repository: its tags first, then its manifests, and its blobs last. Until all of it is gone, nothing can be
/// pushed to it. So no image is left that lacks a part.
fn advance(state: &mut State<'_>, repository: &RepositoryName, keep: Keep) -> Applied {
    let result = remove_some(state, repository, keep)?;
    if result.is_ok() && has_rest(state, repository, keep)? {
        state.put_raw(keys::deleting(repository), Vec::new());
        return Ok(Ok(Outcome::Unfinished));
    }
    state.delete(keys::deleting(repository));
    Ok(result.map(|()| Outcome::Done))
}

fn has_rest(state: &State<'_>, repository: &RepositoryName, keep: Keep) -> Result<bool, StorageError> {
    let counts_history = keep != Keep::Always && state.level()? >= level::UNDO;
    Ok(state.exists(&keys::repository(repository))?
        || (counts_history && state.first_after(&keys::formers(repository), None)?.is_some()))
}

fn remove_some(
    state: &mut State<'_>,
    repository: &RepositoryName,
    keep: Keep,
) -> Result<Result<(), Refusal>, StorageError> {
    let prefix = keys::tags(repository);
    let rows = state.scan_some(&prefix, None, REMOVED_MAX)?;
    if !rows.is_empty() {
        let found = rows.iter().map(|(key, _)| keys::text_after(key, prefix.len()));
        return tags::remove_all(state, repository, &found.collect::<Result<Vec<Tag>, _>>()?);
    }
    for digest in some(state, &keys::manifests(repository))? {
        if state.is_full() {
            return Ok(Ok(()));
        }
        // It may have been blocked since the deletion began.
        if let Some(refusal) = blocks::refusal_below(state, repository, &digest)? {
            return Ok(Err(refusal));
        }
        if let Some(record) = state.get::<ManifestRecord>(&keys::manifest(repository, &digest))? {
            manifests::remove(state, repository, &digest, record, keep)?;
        }
    }
    let is_erased = keep != Keep::Always;
    for digest in if is_erased { some(state, &keys::formers(repository))? } else { Vec::new() } {
        if let Some(refusal) = blocks::refusal_below(state, repository, &digest)? {
            return Ok(Err(refusal));
        }
        if state.is_full() || !history::forget_pairs(state, repository, &digest)? {
            return Ok(Ok(()));
        }
        uses::drop_former(state, repository, &digest)?;
    }
    if state.first_after(&keys::manifests(repository), None)?.is_none()
        && (!is_erased || state.first_after(&keys::formers(repository), None)?.is_none())
    {
        for digest in some(state, &keys::links(repository))? {
            if is_erased {
                blobs::remove_link(state, repository, &digest, state.time_ms())?;
            } else {
                blobs::shelve(state, repository, &digest)?;
            }
        }
    }
    Ok(Ok(()))
}

/// The first digests with this prefix.
fn some(state: &State<'_>, prefix: &[u8]) -> Result<Vec<Digest>, StorageError> {
    let digest = |(key, _): &(Vec<u8>, Vec<u8>)| {
        let digest = key.get(prefix.len()..).and_then(Digest::from_key);
        digest.ok_or_else(|| StorageError::Corrupt { what: "key of a digest in a repository".into() })
    };
    state.scan_some(prefix, None, REMOVED_MAX)?.iter().map(digest).collect()
}
