//! Compares everything that two sites have.
//!
//! The source keeps changing while it is listed. The list is exact again once the changes of that time are applied on top of it.

use std::collections::VecDeque;

use flotilla_storage::StorageError;

use super::error::FollowError;
use super::link::SiteLink;
use super::offer::Offer;
use super::protocol::{SourceEntry, SourceInventory};
use crate::blocking::blocking;

/// Something that differs between the sites.
pub(super) struct Difference {
    /// What would make this site like the source.
    pub(super) change: SourceEntry,
    /// What this site would lose by that.
    pub(super) lost: Option<SourceEntry>,
}

/// Compares some entries after `after`. Returns the last of them, unless there are no more.
pub(super) async fn next_differences(
    link: &SiteLink,
    here: &Offer,
    after: Option<&SourceEntry>,
) -> Result<(Vec<Difference>, Option<SourceEntry>), FollowError> {
    let query = Vec::from_iter(after.map(|entry| ("after", entry.name())));
    let SourceInventory { entries } = link.ask("inventory", None, &query).await?;
    let (here, after) = (here.clone(), after.map(SourceEntry::key));
    let is_ordered =
        after.iter().cloned().chain(entries.iter().map(SourceEntry::key)).is_sorted_by(|one, next| one < next);
    if !is_ordered || !entries.iter().all(|entry| here.scope.covers(entry.repository.as_str())) {
        return Err(FollowError::Temporary("the source has sent a list that does not match the request".to_owned()));
    }
    Ok(blocking(move || {
        let own = here.inventory(after)?;
        // Beyond the end of the shorter page, it is not known what the other site has.
        let last = entries.last().into_iter().chain(own.last()).min_by_key(|entry| entry.key()).cloned();
        let end = last.as_ref().map(SourceEntry::key);
        let [theirs, own] =
            [entries, own].map(|all| all.into_iter().take_while(|entry| Some(entry.key()) <= end).collect());
        Ok::<_, StorageError>((differences(&here, theirs, own)?, last))
    })
    .await??)
}

fn differences(
    here: &Offer,
    mut theirs: VecDeque<SourceEntry>,
    mut own: VecDeque<SourceEntry>,
) -> Result<Vec<Difference>, StorageError> {
    let mut found = Vec::new();
    while let Some(key) = theirs.front().into_iter().chain(own.front()).map(SourceEntry::key).min() {
        let [theirs, own] = [&mut theirs, &mut own].map(|entries| entries.pop_front_if(|entry| entry.key() == key));
        let is_postponed = match &own {
            Some(own) if own.tag.is_none() => here.registry.postponed_at(&own.repository, &own.digest)?.is_some(),
            _ => false,
        };
        found.extend(match (theirs, own) {
            (Some(change), Some(own)) if change.digest != own.digest => Some(Difference { change, lost: Some(own) }),
            (Some(change), Some(own)) if change.push == own.push && !is_postponed => None,
            (Some(change), _) => Some(Difference { change, lost: None }),
            (None, own) => own.map(|own| Difference {
                change: SourceEntry { is_deleted: true, ..own.clone() },
                lost: (!is_postponed).then_some(own),
            }),
        });
    }
    Ok(found)
}
