//! Stores the reports in which the replicas of this site say which images they use.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_storage::StorageError;

use super::{Applied, State, keys};
use crate::answer::{Outcome, Refusal};
use crate::other_clusters::ReportedImage;
use crate::second_site::{ReplicaRecord, ReplicasAction};

/// Stores or deletes the report of a replica, or asks all replicas for a new one.
pub(super) fn change(state: &mut State<'_>, action: &ReplicasAction) -> Applied {
    match action {
        ReplicasAction::Report { key, replica, base, added, removed } => {
            let stored: Option<ReplicaRecord> = state.get(&keys::replica(key))?;
            if stored.map_or(0, |record| record.revision) != *base {
                return Ok(Err(Refusal::FollowConflict("another report has arrived in the meantime".to_owned())));
            }
            change_images(state, key, added, removed)?;
            let record = ReplicaRecord { replica: replica.clone(), revision: state.index(), time_ms: state.time_ms() };
            state.replace(keys::replica(key), &record)?;
        }
        ReplicasAction::Forget(key) => {
            state.delete_long(keys::replica(key))?;
            if state.exists(&keys::replica_unsure(key))? {
                state.delete(keys::replica_unsure(key));
            }
            for bucket in 0..=u8::MAX {
                state.delete_long(keys::replica_images(key, bucket))?;
            }
        }
        ReplicasAction::Ask => state.put(keys::replicas_asked(), &state.index())?,
        ReplicasAction::SetUnsure { key, is_unsure: true } => state.put_raw(keys::replica_unsure(key), Vec::new()),
        ReplicasAction::SetUnsure { key, is_unsure: false } => state.delete(keys::replica_unsure(key)),
    }
    Ok(Ok(Outcome::Done))
}

/// Updates the images of a replica's report. They are spread over buckets, and only the affected rows are rewritten.
fn change_images(
    state: &mut State<'_>,
    key: &str,
    added: &[ReportedImage],
    removed: &[ReportedImage],
) -> Result<(), StorageError> {
    let mut added_by_bucket = BTreeMap::<u8, Vec<&ReportedImage>>::new();
    for image in added {
        added_by_bucket.entry(image.bucket()).or_default().push(image);
    }
    let mut buckets = BTreeSet::from_iter(added_by_bucket.keys().copied());
    buckets.extend(removed.iter().map(ReportedImage::bucket));
    let removed = BTreeSet::from_iter(removed);

    for bucket in buckets {
        let row = keys::replica_images(key, bucket);
        let mut images: BTreeSet<ReportedImage> = state.get(&row)?.unwrap_or_default();
        images.retain(|image| !removed.contains(image));
        for image in added_by_bucket.remove(&bucket).unwrap_or_default() {
            images.insert(image.clone());
        }
        state.delete_long(row.clone())?;
        if !images.is_empty() {
            state.put(row, &images)?;
        }
    }
    Ok(())
}
