//! Counts the pulls of manifests and repositories. Nothing is deleted because of these counts.
//!
//! The counts of a deleted manifest stay for as long as the manifest is kept for history, so an undo brings them back.

use flotilla_storage::{Digest, StorageError};

use super::{Applied, State, keys};
use crate::answer::Outcome;
use crate::level;
use crate::names::RepositoryName;
use crate::pull_counts::{PullCounts, PullReport, RequestedManifest};
use crate::records::RepositoryRecord;

/// Records since when pulls are counted, once the level allows it. All nodes count from then on.
pub(super) fn begin(state: &mut State<'_>) -> Result<(), StorageError> {
    if state.level()? >= level::PULL_COUNTS && !state.exists(&keys::pulls_counted())? {
        state.put(keys::pulls_counted(), &state.time_ms())?;
    }
    Ok(())
}

/// Adds the pulls of manifests that exist.
pub(super) fn count(state: &mut State<'_>, report: &PullReport) -> Applied {
    begin(state)?;
    let now_ms = state.time_ms();
    match report {
        PullReport::Node { time_ms, manifests } => {
            let time_ms = now_ms.min(*time_ms);
            for RequestedManifest { repository, digest, requests } in manifests {
                let Some(mut counts) = counts_of(state, repository, digest)? else { continue };
                let added = counts.add_requests(time_ms, *requests);
                state.put(keys::pull_counts(repository, digest), &counts)?;
                if requests.pulls() == 0 {
                    continue;
                }
                // The `GET` of a platform belongs to the pull of its index. A `HEAD` begins a pull.
                let added = if state.is_in_index(repository, digest)? { requests.heads } else { added };
                add_to_repository(state, repository, time_ms, added)?;
            }
        }
        PullReport::Replica { cluster, totals } => {
            for total in totals {
                let Some(mut counts) = counts_of(state, &total.repository, &total.digest)? else { continue };
                let Some(added) = counts.add_total(*cluster, total, now_ms) else { continue };
                state.put(keys::pull_counts(&total.repository, &total.digest), &counts)?;
                let added = if state.is_in_index(&total.repository, &total.digest)? { 0 } else { added };
                add_to_repository(state, &total.repository, total.time_ms.min(now_ms), added)?;
            }
        }
    }
    Ok(Ok(Outcome::Done))
}

/// Deletes the counts of a manifest that is gone for good, and those of its repository if it was the last manifest.
pub(super) fn forget(state: &mut State<'_>, repository: &RepositoryName, digest: &Digest) -> Result<(), StorageError> {
    let of_repository = keys::repository_pull_counts(repository);
    // A deleted manifest is also dropped from the history when it returns.
    if !state.exists(&of_repository)? || state.exists(&keys::manifest(repository, digest))? {
        return Ok(());
    }
    if state.exists(&keys::pull_counts(repository, digest))? {
        state.delete(keys::pull_counts(repository, digest));
    }
    let record: RepositoryRecord = state.get(&keys::repository(repository))?.unwrap_or_default();
    if record.manifests == 0 && !state.has_rows(&keys::formers(repository))? {
        state.delete(of_repository);
    }
    Ok(())
}

/// The counts of a manifest; `None` if the repository does not have it.
fn counts_of(
    state: &State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
) -> Result<Option<PullCounts>, StorageError> {
    if !state.exists(&keys::manifest(repository, digest))? {
        return Ok(None);
    }
    Ok(Some(state.get(&keys::pull_counts(repository, digest))?.unwrap_or_default()))
}

fn add_to_repository(
    state: &mut State<'_>,
    repository: &RepositoryName,
    time_ms: u64,
    pulls: u32,
) -> Result<(), StorageError> {
    let key = keys::repository_pull_counts(repository);
    let mut counts: PullCounts = state.get(&key)?.unwrap_or_default();
    counts.add_pulls(time_ms, pulls);
    state.put(key, &counts)
}
