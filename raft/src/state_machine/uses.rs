//! Counts the uses of digests as commands add and remove them. Whatever becomes unused enters a queue, ordered by time,
//! from which `garbage.rs` deletes it.

use flotilla_storage::{Digest, StorageError};

use super::{Applied, State, history, keys, pull_counts, quotas, shelf, sizes};
use crate::answer::{Outcome, Refusal};
use crate::command::Body;
use crate::level;
use crate::names::RepositoryName;
use crate::records::{BlobRecord, Candidate, FormerManifest, LinkRecord, ManifestRecord, Parents, Remains};

/// Counts the uses of the digests that a manifest names, when the manifest is added to a repository.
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
                quotas::clear_flag(state, repository, &digest, &link)?;
                link.uses += 1;
                state.put(key, &link)?;
            }
            None => unlinked.push(digest),
        }
    }
    count_unlinked_uses(state, repository, &unlinked, 1)
}

/// Ends the uses of the digests that a manifest names, when the manifest is no longer needed.
fn end_uses(state: &mut State<'_>, repository: &RepositoryName, manifest: &ManifestRecord) -> Result<(), StorageError> {
    let mut unlinked = Vec::new();
    for digest in manifest.named() {
        let key = keys::link(repository, &digest);
        match state.get::<LinkRecord>(&key)? {
            Some(mut link) => {
                link.uses = link.uses.saturating_sub(1);
                quotas::mark_if_dormant(state, repository, &digest, &link)?;
                if link.uses == 0 {
                    link.unused_since_ms = state.time_ms();
                    enqueue(state, link.unused_since_ms, &Candidate::Link(repository.clone(), digest));
                }
                state.put(key, &link)?;
            }
            None => unlinked.push(digest),
        }
    }
    count_unlinked_uses(state, repository, &unlinked, -1)
}

/// Hands the uses of a digest over to a new link, and returns how many manifests of the repository already name the
/// digest. A link without uses enters the queue.
pub(super) fn link_begins(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
) -> Result<u64, StorageError> {
    let uses = unlinked_uses(state, repository, digest)?;
    if uses == 0 {
        enqueue(state, state.time_ms(), &Candidate::Link(repository.clone(), *digest));
    } else {
        count_unlinked_uses(state, repository, &[*digest], -(uses as i64))?;
    }
    Ok(uses)
}

/// How many manifests of a repository name a digest that the repository has no link to.
fn unlinked_uses(state: &State<'_>, repository: &RepositoryName, digest: &Digest) -> Result<u64, StorageError> {
    // Usually no repository has such a digest, so the lookup can be skipped.
    let rows: u64 = state.get(&keys::use_count())?.unwrap_or(0);
    if rows == 0 {
        return Ok(0);
    }
    Ok(state.get(&keys::uses(repository, digest))?.unwrap_or(0))
}

/// Changes how many manifests name each of these digests, which the repository has no links to.
fn count_unlinked_uses(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digests: &[Digest],
    change: i64,
) -> Result<(), StorageError> {
    let rows_before: u64 = state.get(&keys::use_count())?.unwrap_or(0);
    let mut rows = rows_before;
    for digest in digests {
        let key = keys::uses(repository, digest);
        let old_uses: u64 = if rows == 0 { 0 } else { state.get(&key)?.unwrap_or(0) };
        let new_uses = old_uses.saturating_add_signed(change);
        if new_uses > 0 {
            state.put(key, &new_uses)?;
            if old_uses == 0 {
                rows += 1;
            }
        } else if old_uses > 0 {
            state.delete(key);
            rows -= 1;
        }
    }
    if rows != rows_before {
        state.put(keys::use_count(), &rows)?;
    }
    Ok(())
}

/// Prepares the removal of a link. An unused link leaves the queue. If manifests still name the digest, their uses are
/// kept without the link.
pub(super) fn link_ends(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    link: &LinkRecord,
) -> Result<(), StorageError> {
    quotas::clear_flag(state, repository, digest, link)?;
    match link.uses {
        0 => state.delete(keys::candidate(link.unused_since_ms, &Candidate::Link(repository.clone(), *digest))),
        uses => count_unlinked_uses(state, repository, &[*digest], uses as i64)?,
    }
    Ok(())
}

/// Restarts the grace time of an unused blob.
pub(super) fn touch(state: &mut State<'_>, repository: &RepositoryName, digest: &Digest) -> Applied {
    let key = keys::link(repository, digest);
    let Some(mut link) = state.get::<LinkRecord>(&key)? else {
        return Ok(Err(state.unknown(repository, Refusal::BlobUnknown)?));
    };
    let now_ms = state.time_ms();
    if link.uses == 0 && link.unused_since_ms != now_ms {
        let queued = Candidate::Link(repository.clone(), *digest);
        state.delete(keys::candidate(link.unused_since_ms, &queued));
        enqueue(state, now_ms, &queued);
        link.unused_since_ms = now_ms;
        state.put(key, &link)?;
    }
    Ok(Ok(Outcome::Done))
}

/// Stores the record of a digest after its counts have changed. If the digest is unused, it enters the queue with the
/// time `since_ms`.
pub(super) fn put_blob(
    state: &mut State<'_>,
    digest: &Digest,
    mut blob: BlobRecord,
    since_ms: u64,
) -> Result<(), StorageError> {
    if blob.is_unused() {
        blob.unused_since_ms = since_ms;
        enqueue(state, since_ms, &Candidate::Bytes(*digest));
    }
    state.put(keys::blob(digest), &blob)
}

/// Returns the record of a digest that a repository is about to hold, and removes the digest from the queue. Returns
/// `None` if the digest is new.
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
    let parents = state.parents(repository, digest)?;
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
    enqueue(state, former.in_queue_ms(), &Candidate::Former(repository.clone(), *digest));
    state.put(keys::former(repository, digest), &former)
}

/// The time in the queue for a manifest that was deleted at `deleted_ms`. It is earlier than the deletion in a
/// repository with a shorter history. It is never 0, which has a special meaning in [`FormerManifest::queued_ms`].
pub(super) fn queued_ms(state: &State<'_>, repository: &RepositoryName, deleted_ms: u64) -> u64 {
    deleted_ms.saturating_sub(state.rules().history_reduction_ms(repository)).max(1)
}

/// Changes the number of uses by deleted manifests for each linked blob that `manifest` names.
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
            quotas::mark_if_dormant(state, repository, &digest, &link)?;
            state.put(key, &link)?;
        }
    }
    Ok(())
}

/// Changes the number of uses by deleted manifests for each shelved blob that `manifest` names.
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
        count_children(state, repository, &former.record, |parents| parents.former = parents.former.saturating_sub(1))?;
    }
    state.delete(keys::candidate(former.in_queue_ms(), &Candidate::Former(repository.clone(), *digest)));
    state.delete_long(key)?;
    release(state, repository, digest, &former.record)?;
    state.forget_visibility_if_gone(repository)?;
    Ok(Some(former))
}

/// Releases the bytes of a manifest and the digests that it names, when nothing needs the manifest any more.
pub(super) fn release(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    record: &ManifestRecord,
) -> Result<(), StorageError> {
    end_uses(state, repository, record)?;
    pull_counts::forget(state, repository, digest)?;
    if let Some(mut blob) = state.get::<BlobRecord>(&keys::blob(digest))? {
        blob.manifests = blob.manifests.saturating_sub(1);
        put_blob(state, digest, blob, state.time_ms())?;
    }
    Ok(())
}

/// Applies `change` to the counts of parents of each manifest that an index lists.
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
        if parents == Parents::default() {
            state.delete(key);
        } else {
            state.put(key, &parents)?;
        }
    }
    Ok(())
}

/// Whether the holders' promise to keep the bytes is void (invariant I22): the bytes were collected after the promise,
/// or the promise is so old that later collections may have been forgotten.
pub(super) fn promise_expired(state: &State<'_>, digest: &Digest, body: &Body) -> Result<bool, StorageError> {
    let Body::File { promised, .. } = body else { return Ok(false) };
    if *promised < state.requests().floor {
        return Ok(true);
    }
    let collected_at: Option<u64> = state.get(&keys::collected(digest))?;
    Ok(collected_at.is_some_and(|collected_at| *promised < collected_at))
}

/// Adds a candidate for garbage collection to its queue, as unused since `since_ms`.
pub(super) fn enqueue(state: &mut State<'_>, since_ms: u64, candidate: &Candidate) {
    state.put_raw(keys::candidate(since_ms, candidate), Vec::new());
}
