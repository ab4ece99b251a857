//! Counts uses as commands add and remove them. Whatever becomes unused enters a queue with the time, from which
//! `garbage.rs` deletes it.

use flotilla_storage::{Digest, StorageError};

use super::{Applied, State, history, keys, shelf, sizes};
use crate::answer::{Outcome, Refusal};
use crate::command::Body;
use crate::level;
use crate::names::RepositoryName;
use crate::records::{BlobRecord, Candidate, FormerManifest, LinkRecord, ManifestRecord, Parents, Remains};

/// A manifest was added to the repository: counts the uses of the digests that it names.
pub(super) fn begin_uses(
    state: &mut State<'_>,
    repository: &RepositoryName,
    manifest: &ManifestRecord,
) -> Result<(), StorageError> {
    let mut unlinked = Vec::new();
    for digest in manifest.named() {
        let key = keys::link(repository, &digest);
        match state.get::<LinkRecord>(&key)? {
            Some(mut link) => {
                if link.uses == 0 {
                    let queued = Candidate::Link(repository.clone(), digest);
                    state.delete(keys::candidate(link.unused_since_ms, &queued));
                }
                link.uses += 1;
                state.put(key, &link)?;
            }
            None => unlinked.push(digest),
        }
    }
    count_uses(state, repository, &unlinked, 1)
}

/// A manifest of the repository is no longer needed: its uses end.
fn end_uses(state: &mut State<'_>, repository: &RepositoryName, manifest: &ManifestRecord) -> Result<(), StorageError> {
    let mut unlinked = Vec::new();
    for digest in manifest.named() {
        let key = keys::link(repository, &digest);
        match state.get::<LinkRecord>(&key)? {
            Some(mut link) => {
                link.uses = link.uses.saturating_sub(1);
                if link.uses == 0 {
                    link.unused_since_ms = state.time_ms();
                    queue(state, link.unused_since_ms, &Candidate::Link(repository.clone(), digest));
                }
                state.put(key, &link)?;
            }
            None => unlinked.push(digest),
        }
    }
    count_uses(state, repository, &unlinked, -1)
}

/// A link to a digest is created. Returns how many manifests of the repository already name the digest.
pub(super) fn link_begins(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
) -> Result<u64, StorageError> {
    let uses = uses(state, repository, digest)?;
    match uses {
        0 => queue(state, state.time_ms(), &Candidate::Link(repository.clone(), *digest)),
        _ => count_uses(state, repository, &[*digest], -(uses as i64))?,
    }
    Ok(uses)
}

/// How many manifests of a repository name a digest that it has no link to.
fn uses(state: &State<'_>, repository: &RepositoryName, digest: &Digest) -> Result<u64, StorageError> {
    // Usually there is none in any repository, so the lookup can be skipped.
    match state.get::<u64>(&keys::use_count())?.unwrap_or(0) {
        0 => Ok(0),
        _ => Ok(state.get(&keys::uses(repository, digest))?.unwrap_or(0)),
    }
}

/// Changes the number of manifests that name digests which their repository has no link to.
fn count_uses(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digests: &[Digest],
    change: i64,
) -> Result<(), StorageError> {
    let before: u64 = state.get(&keys::use_count())?.unwrap_or(0);
    let mut count = before;
    for digest in digests {
        let key = keys::uses(repository, digest);
        let uses: u64 = if count == 0 { 0 } else { state.get(&key)?.unwrap_or(0) };
        match (uses, uses.saturating_add_signed(change)) {
            (0, 0) => {}
            (_, 0) => {
                state.delete(key);
                count -= 1;
            }
            (_, now) => {
                state.put(key, &now)?;
                count += u64::from(uses == 0);
            }
        }
    }
    if count != before {
        state.put(keys::use_count(), &count)?;
    }
    Ok(())
}

/// A link to a digest is removed, even if manifests name it.
pub(super) fn link_ends(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    link: &LinkRecord,
) -> Result<(), StorageError> {
    match link.uses {
        0 => state.delete(keys::candidate(link.unused_since_ms, &Candidate::Link(repository.clone(), *digest))),
        uses => count_uses(state, repository, &[*digest], uses as i64)?,
    }
    Ok(())
}

/// Restarts the grace time of an unused blob.
pub(super) fn touch(state: &mut State<'_>, repository: &RepositoryName, digest: &Digest) -> Applied {
    let key = keys::link(repository, digest);
    let Some(mut link) = state.get::<LinkRecord>(&key)? else {
        return Ok(Err(state.unknown(repository, Refusal::BlobUnknown)?));
    };
    let now = state.time_ms();
    if link.uses == 0 && link.unused_since_ms != now {
        let queued = Candidate::Link(repository.clone(), *digest);
        state.delete(keys::candidate(link.unused_since_ms, &queued));
        queue(state, now, &queued);
        link.unused_since_ms = now;
        state.put(key, &link)?;
    }
    Ok(Ok(Outcome::Done))
}

/// Stores the record of a digest after its counts changed. If it is now unused, it enters the queue with the time
/// `since_ms`.
pub(super) fn put_blob(
    state: &mut State<'_>,
    digest: &Digest,
    mut blob: BlobRecord,
    since_ms: u64,
) -> Result<(), StorageError> {
    if blob.is_unused() {
        blob.unused_since_ms = since_ms;
        queue(state, since_ms, &Candidate::Bytes(*digest));
    }
    state.put(keys::blob(digest), &blob)
}

/// The record of a digest that a repository is about to hold, removed from the queue; `None` if the digest is new.
pub(super) fn take_blob(state: &mut State<'_>, digest: &Digest) -> Result<Option<BlobRecord>, StorageError> {
    let Some(blob) = state.get::<BlobRecord>(&keys::blob(digest))? else { return Ok(None) };
    if blob.is_unused() {
        state.delete(keys::candidate(blob.unused_since_ms, &Candidate::Bytes(*digest)));
    }
    Ok(Some(blob))
}

/// Whether the history of a tag needs a manifest, by itself or as the child of a deleted index.
pub(super) fn has_history(
    state: &State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
) -> Result<bool, StorageError> {
    let parents: Parents = state.get(&keys::child(repository, digest))?.unwrap_or_default();
    Ok(parents.former > 0 || history::was_tagged(state, repository, digest)?)
}

/// Keeps a deleted manifest until its history is forgotten.
pub(super) fn keep_former(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    record: ManifestRecord,
    remains: Option<Remains>,
) -> Result<(), StorageError> {
    if remains.is_some() {
        sizes::count_deleted(state, repository, |bytes| bytes.saturating_add(record.size))?;
    }
    count_shelved_uses(state, repository, &record, 1)?;
    let mut former =
        FormerManifest { record, deleted_ms: state.time_ms(), deleted_at: state.index(), queued_ms: 0, remains };
    if state.level()? >= level::SIZES {
        former.queued_ms = queued_ms(state, repository, former.deleted_ms);
        count_former_uses(state, repository, &former.record, 1)?;
        count_children(state, repository, &former.record, |parents| parents.former += 1)?;
    }
    queue(state, former.in_queue_ms(), &Candidate::Former(repository.clone(), *digest));
    state.put(keys::former(repository, digest), &former)
}

/// The time in the queue for a manifest that was deleted at this time. Where history is kept for less time, it is
/// earlier.
pub(super) fn queued_ms(state: &State<'_>, repository: &RepositoryName, deleted_ms: u64) -> u64 {
    deleted_ms.saturating_sub(state.rules().history_reduction_ms(repository)).max(1)
}

/// Changes how many deleted manifests name the blobs that this one names.
fn count_former_uses(
    state: &mut State<'_>,
    repository: &RepositoryName,
    manifest: &ManifestRecord,
    change: i64,
) -> Result<(), StorageError> {
    for digest in manifest.named() {
        let key = keys::link(repository, &digest);
        if let Some(mut link) = state.get::<LinkRecord>(&key)? {
            link.former_uses = link.former_uses.saturating_add_signed(change);
            state.put(key, &link)?;
        }
    }
    Ok(())
}

/// As [`count_former_uses`], for the blobs on the shelf.
fn count_shelved_uses(
    state: &mut State<'_>,
    repository: &RepositoryName,
    manifest: &ManifestRecord,
    change: i64,
) -> Result<(), StorageError> {
    for digest in manifest.named() {
        if let Some(blob) = shelf::count(state, repository, &digest, change)? {
            put_blob(state, &digest, blob, state.time_ms())?;
        }
    }
    Ok(())
}

/// Removes a deleted manifest that was kept for history, because it was pushed again or that history is forgotten.
/// Returns its record.
pub(super) fn drop_former(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
) -> Result<Option<FormerManifest>, StorageError> {
    let key = keys::former(repository, digest);
    let Some(former) = state.get::<FormerManifest>(&key)? else { return Ok(None) };
    if former.remains.is_some() {
        sizes::count_deleted(state, repository, |bytes| bytes.saturating_sub(former.record.size))?;
    }
    count_shelved_uses(state, repository, &former.record, -1)?;
    if former.queued_ms > 0 {
        count_former_uses(state, repository, &former.record, -1)?;
        let ends = |parents: &mut Parents| parents.former = parents.former.saturating_sub(1);
        count_children(state, repository, &former.record, ends)?;
    }
    state.delete(keys::candidate(former.in_queue_ms(), &Candidate::Former(repository.clone(), *digest)));
    state.delete_long(key)?;
    release(state, repository, digest, &former.record)?;
    Ok(Some(former))
}

/// A manifest of the repository is no longer needed by anything.
pub(super) fn release(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    record: &ManifestRecord,
) -> Result<(), StorageError> {
    end_uses(state, repository, record)?;
    if let Some(mut blob) = state.get::<BlobRecord>(&keys::blob(digest))? {
        blob.manifests = blob.manifests.saturating_sub(1);
        put_blob(state, digest, blob, state.time_ms())?;
    }
    Ok(())
}

/// Changes how many indexes have each manifest that an index names.
pub(super) fn count_children(
    state: &mut State<'_>,
    repository: &RepositoryName,
    index: &ManifestRecord,
    change: impl Fn(&mut Parents),
) -> Result<(), StorageError> {
    for digest in index.children() {
        let key = keys::child(repository, &digest);
        let mut parents: Parents = state.get(&key)?.unwrap_or_default();
        change(&mut parents);
        match parents == Parents::default() {
            true => state.delete(key),
            false => state.put(key, &parents)?,
        }
    }
    Ok(())
}

/// Whether the holders' promise to keep these bytes is void (invariant I22): the bytes were collected after it, or it
/// is so old that collections since then may have been forgotten.
pub(super) fn promise_expired(state: &State<'_>, digest: &Digest, body: &Body) -> Result<bool, StorageError> {
    let Body::File { promised, .. } = body else { return Ok(false) };
    if *promised < state.requests().floor() {
        return Ok(true);
    }
    Ok(state.get::<u64>(&keys::collected(digest))?.is_some_and(|collected| *promised < collected))
}

pub(super) fn queue(state: &mut State<'_>, since_ms: u64, candidate: &Candidate) {
    state.put_raw(keys::candidate(since_ms, candidate), Vec::new());
}
