//! Removes whole repositories.

use flotilla_storage::{Digest, StorageError};

use super::{Applied, State, blobs, blocks, history, keys, manifests, tags, uses};
use crate::answer::{Outcome, Refusal};
use crate::names::{RepositoryName, Tag};
use crate::records::ManifestRecord;

/// How many tags, manifests or blobs one entry removes. Others wait while it is applied.
const REMOVED_MAX: usize = 100;

/// Removes a part of a repository: its tags first, then its manifests, their history, and its blobs last. Until all of
/// it is gone, nothing can be pushed to it. So no image is left that lacks a part.
pub(super) fn delete(state: &mut State<'_>, repository: &RepositoryName) -> Applied {
    let mark = keys::deleting(repository);
    if !state.exists(&keys::repository(repository))? && !state.exists(&mark)? {
        return Ok(Err(Refusal::RepositoryUnknown));
    }
    if !state.exists(&mark)?
        && let Some(refusal) = blocks::refusal_in(state, repository)?
    {
        return Ok(Err(refusal));
    }
    if let Err(refusal) = remove_some(state, repository)? {
        state.delete(mark);
        return Ok(Err(refusal));
    }
    if state.exists(&keys::repository(repository))? {
        state.put_raw(mark, Vec::new());
        return Ok(Ok(Outcome::Unfinished));
    }
    state.delete(mark);
    Ok(Ok(Outcome::Done))
}

fn remove_some(state: &mut State<'_>, repository: &RepositoryName) -> Result<Result<(), Refusal>, StorageError> {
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
            manifests::remove(state, repository, &digest, record)?;
        }
    }
    for digest in some(state, &keys::formers(repository))? {
        if let Some(refusal) = blocks::refusal_below(state, repository, &digest)? {
            return Ok(Err(refusal));
        }
        if state.is_full() || !history::forget_pairs(state, repository, &digest)? {
            return Ok(Ok(()));
        }
        uses::drop_former(state, repository, &digest)?;
    }
    if state.first_after(&keys::manifests(repository), None)?.is_none()
        && state.first_after(&keys::formers(repository), None)?.is_none()
    {
        for digest in some(state, &keys::links(repository))? {
            blobs::remove_link(state, repository, &digest, state.time_ms())?;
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
