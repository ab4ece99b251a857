//! What the followers of this site have reported to be in use there.

use std::collections::BTreeSet;

use flotilla_storage::StorageError;

use super::{Applied, State, keys};
use crate::answer::{Outcome, Refusal};
use crate::other_clusters::ReportedImage;
use crate::second_site::{FollowerRecord, FollowersAction};

/// Applies an action.
pub(super) fn change(state: &mut State<'_>, action: &FollowersAction) -> Applied {
    match action {
        FollowersAction::Report { key, follower, base, added, removed } => {
            let stored: Option<FollowerRecord> = state.get(&keys::follower(key))?;
            if stored.map_or(0, |record| record.revision) != *base {
                return Ok(Err(Refusal::FollowConflict("another report has arrived in the meantime".to_owned())));
            }
            change_images(state, key, added, removed)?;
            let record =
                FollowerRecord { follower: follower.clone(), revision: state.index(), time_ms: state.time_ms() };
            state.replace(keys::follower(key), &record)?;
        }
        FollowersAction::Forget(key) => {
            state.delete_long(keys::follower(key))?;
            for bucket in 0..=u8::MAX {
                state.delete_long(keys::follower_images(key, bucket))?;
            }
        }
        FollowersAction::Ask => state.put(keys::followers_asked(), &state.index())?,
    }
    Ok(Ok(Outcome::Done))
}

fn change_images(
    state: &mut State<'_>,
    key: &str,
    added: &[ReportedImage],
    removed: &[ReportedImage],
) -> Result<(), StorageError> {
    let added = Vec::from_iter(added.iter().map(|image| (image.bucket(), image)));
    let buckets = added.iter().map(|(bucket, _)| *bucket).chain(removed.iter().map(ReportedImage::bucket));
    let removed = BTreeSet::from_iter(removed);
    for bucket in BTreeSet::from_iter(buckets) {
        let row = keys::follower_images(key, bucket);
        let mut images: BTreeSet<ReportedImage> = state.get(&row)?.unwrap_or_default();
        images.retain(|image| !removed.contains(image));
        images.extend(added.iter().filter(|(other, _)| *other == bucket).map(|(_, image)| (*image).clone()));
        state.delete_long(row.clone())?;
        if !images.is_empty() {
            state.put(row, &images)?;
        }
    }
    Ok(())
}
