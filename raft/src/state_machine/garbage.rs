//! Deletes unused content. Only an entry of the log does that (invariants I21 to I23; docs/adr/0006).
//!
//! The queues contain exactly what is unused, so the cost of a collection depends on what it deletes, not on the size
//! of the registry.

use flotilla_storage::{Digest, StorageError};

use super::uses::{drop_former, enqueue, queued_ms, touch};
use super::{Applied, State, attachments, blobs, blocks, clock, history, keys, listings, read_only, sizes};
use crate::answer::{Collected, Outcome};
use crate::level;
use crate::names::RepositoryName;
use crate::records::{BlobRecord, Candidate, FormerManifest};

/// How many collected digests one step forgets.
const FORGET_MAX: usize = 512;

/// How many deleted manifests one step compares with new rules.
const SHORTENED_MAX: usize = 500;

/// Deletes up to `limit` candidates that have been unused for long enough. Also deletes the files of the `orphans` that
/// the state does not name.
pub(super) fn collect(state: &mut State<'_>, orphans: &[Digest], limit: u32) -> Applied {
    let mut collected = Collected::default();
    if limit > 0 && state.level()? >= level::SIZES {
        let is_measured = sizes::measure(state)?;
        let is_listed = listings::fill(state)?;
        let is_shortened = shorten_history(state)?;
        collected.more = !(is_measured && is_listed && is_shortened);
    }

    let mut left = limit as usize;
    for (queue, age_ms) in keys::Queue::aged(state.rules()) {
        let due = due_candidates(state, queue, age_ms, left)?;
        left -= due.len();
        if left == 0 && limit > 0 {
            collected.more = true;
        }
        for (since_ms, candidate) in due {
            if state.is_full() {
                collected.more = true;
                break;
            }
            match candidate {
                Candidate::Former(repository, digest) => collect_former(state, &repository, &digest, &mut collected)?,
                // A replica on a slow connection may need longer than any push for the other blobs of the image.
                Candidate::Link(repository, digest) if read_only::is_behind(state, &repository)? => {
                    let _touched = touch(state, &repository, &digest)?;
                }
                Candidate::Link(repository, digest) => {
                    blobs::remove_link(state, &repository, &digest, since_ms)?;
                    collected.links += 1;
                }
                Candidate::Bytes(digest) => {
                    state.delete(keys::candidate(since_ms, &Candidate::Bytes(digest)));
                    collect_bytes(state, &digest, &mut collected)?;
                }
            }
        }
    }

    for digest in orphans {
        if !state.exists(&keys::file(digest))? {
            collect_file(state, digest)?;
            collected.orphans += 1;
        }
    }
    Ok(Ok(Outcome::Collected(collected)))
}

/// Forgets a deleted manifest whose time in the queue is over, unless it must be kept for longer.
fn collect_former(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    collected: &mut Collected,
) -> Result<(), StorageError> {
    let is_blocked = blocks::refusal_below(state, repository, digest)?.is_some();
    if requeue_if_kept_longer(state, repository, digest, is_blocked)? {
        // The manifest may be due at its new time as well.
        if !is_blocked && state.level()? >= level::REQUEUED_HISTORY {
            collected.more = true;
        }
        return Ok(());
    }
    if !attachments::mark_orphans(state, repository, digest)? || !history::forget_pairs(state, repository, digest)? {
        collected.more = true;
        return Ok(());
    }

    if let Some(former) = drop_former(state, repository, digest)? {
        // A repository with a shorter history must not shorten the history of other repositories.
        if former.in_queue_ms() == former.deleted_ms {
            history::raise_floor(state, former.deleted_at)?;
        }
        collected.manifests += 1;
    }
    Ok(())
}

/// Moves a deleted manifest back in the queue if it is blocked, or if the current rules keep it for longer. Returns
/// whether the manifest was moved.
fn requeue_if_kept_longer(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    is_blocked: bool,
) -> Result<bool, StorageError> {
    let Some(former) = state.get::<FormerManifest>(&keys::former(repository, digest))? else { return Ok(false) };
    let queued_ms = if is_blocked { state.time_ms() } else { queued_ms(state, repository, former.deleted_ms) };
    if !is_blocked && (former.queued_ms == 0 || queued_ms <= former.queued_ms) {
        return Ok(false);
    }
    requeue(state, repository, digest, former, queued_ms)?;
    Ok(true)
}

/// Makes the next collections compare the deleted manifests with the rules, after the rules have changed.
pub(super) fn begin_shortening(state: &mut State<'_>) -> Result<(), StorageError> {
    let queue = keys::garbage(keys::Queue::Former);
    if state.level()? >= level::REQUEUED_HISTORY && state.has_rows(&queue)? {
        state.put(keys::requeued(), &queue)?;
    }
    Ok(())
}

/// Moves some deleted manifests forward in the queue if the current rules keep them for less time. Returns `false` if
/// there may be more to compare.
fn shorten_history(state: &mut State<'_>) -> Result<bool, StorageError> {
    let Some(last) = state.get::<Vec<u8>>(&keys::requeued())? else { return Ok(true) };
    let rows = state.scan_some(&keys::garbage(keys::Queue::Former), Some(&last), SHORTENED_MAX)?;
    for (count, (key, _)) in (1..).zip(rows) {
        if let (_, Candidate::Former(repository, digest)) = keys::parse_candidate(&key)?
            && let Some(former) = state.get::<FormerManifest>(&keys::former(&repository, &digest))?
        {
            let queued_ms = queued_ms(state, &repository, former.deleted_ms);
            if queued_ms < former.queued_ms {
                requeue(state, &repository, &digest, former, queued_ms)?;
            }
        }
        if count == SHORTENED_MAX || state.is_full() {
            state.put(keys::requeued(), &key)?;
            return Ok(false);
        }
    }
    state.delete(keys::requeued());
    Ok(true)
}

/// Gives a deleted manifest a new time in the queue.
fn requeue(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    mut former: FormerManifest,
    queued_ms: u64,
) -> Result<(), StorageError> {
    let key = keys::former(repository, digest);
    let candidate = Candidate::Former(repository.clone(), *digest);
    state.delete(keys::candidate(former.in_queue_ms(), &candidate));
    enqueue(state, queued_ms, &candidate);
    if former.queued_ms == 0 {
        // A `queued_ms` of 0 also means that the manifest's uses were not counted as former uses, so it must stay 0.
        former.deleted_ms = queued_ms;
    } else {
        former.queued_ms = queued_ms;
    }
    state.replace(key, &former)
}

/// Up to `limit` candidates of a queue that are at least `age_ms` old, each with the time since when it is unused.
fn due_candidates(
    state: &State<'_>,
    queue: keys::Queue,
    age_ms: u64,
    limit: usize,
) -> Result<Vec<(u64, Candidate)>, StorageError> {
    let Some(until_ms) = clock::deletion_time_ms(state)?.checked_sub(age_ms) else { return Ok(Vec::new()) };
    let mut candidates = Vec::new();
    for (key, _) in state.scan_some(&keys::garbage(queue), None, limit)? {
        candidates.push(keys::parse_candidate(&key)?);
    }
    Ok(candidates.into_iter().take_while(|(since_ms, _)| *since_ms <= until_ms).collect())
}

/// Deletes the record of a digest that no repository holds, and its file if it has a file.
fn collect_bytes(state: &mut State<'_>, digest: &Digest, collected: &mut Collected) -> Result<(), StorageError> {
    let key = keys::blob(digest);
    let Some(blob) = state.get::<BlobRecord>(&key)? else { return Ok(()) };
    if blob.file {
        state.delete(keys::file(digest));
        collect_file(state, digest)?;
    }
    state.delete_long(key)?;
    collected.blobs += 1;
    collected.bytes += blob.size;
    Ok(())
}

/// Remembers that earlier promises for this digest are void, and tells the node to delete its file.
fn collect_file(state: &mut State<'_>, digest: &Digest) -> Result<(), StorageError> {
    let key = keys::collected(digest);
    if let Some(before) = state.get::<u64>(&key)? {
        state.delete(keys::collected_at(before, digest));
    }
    state.put(key, &state.index())?;
    state.put_raw(keys::collected_at(state.index(), digest), Vec::new());
    state.file_collected(*digest);
    Ok(())
}

/// Forgets digests that were collected below the floor of the remembered requests. Promises from before the floor are
/// void anyway.
pub(super) fn forget_collected(state: &mut State<'_>, floor: u64) -> Result<(), StorageError> {
    let mut last = None;
    for _ in 0..FORGET_MAX {
        let Some((key, _)) = state.first_after(&keys::collections(), last.as_deref())? else { break };
        let (index, digest) = keys::parse_collected_at(&key)?;
        if index >= floor {
            break;
        }
        state.delete(keys::collected(&digest));
        state.delete(key.clone());
        last = Some(key);
    }
    Ok(())
}
