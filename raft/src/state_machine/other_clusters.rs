//! The images that other Kubernetes clusters have reported. A report is spread over 256 rows, so that a change rewrites little
//! and one entry can delete all of it.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_storage::StorageError;

use super::{Applied, State, keys};
use crate::answer::{Outcome, Refusal};
use crate::document_kind::DocumentKind;
use crate::names::DocumentName;
use crate::other_clusters::{ReportChange, ReportHead, ReportedImage};

/// Expects a cluster that is declared, and forgets the report of one that is retired.
pub(super) fn on_document_change(state: &mut State<'_>, name: &DocumentName, exists: bool) -> Result<(), StorageError> {
    let key = keys::report_head(name);
    if name.kind() != DocumentKind::Cluster || exists == state.exists(&key)? {
        return Ok(());
    }
    if exists {
        let revision = state.index();
        return state
            .put(key, &ReportHead { revision, declared: revision, time_ms: state.time_ms(), ..ReportHead::default() });
    }
    state.delete_long(key)?;
    (0..=u8::MAX).try_for_each(|bucket| state.delete_long(keys::reported(name, bucket)))
}

/// Adds and removes entries, unless the report has changed since they were compared with it.
pub(super) fn change(state: &mut State<'_>, change: &ReportChange) -> Applied {
    let key = keys::report_head(&change.cluster);
    let Some(mut head) = state.get::<ReportHead>(&key)? else {
        return Ok(Err(Refusal::DocumentUnknown { name: change.cluster.clone() }));
    };
    if head.revision != change.base {
        return Ok(Err(Refusal::DocumentChanged { name: change.cluster.clone(), current: head.revision }));
    }
    let mut buckets = BTreeMap::<u8, (Vec<&ReportedImage>, Vec<&ReportedImage>)>::new();
    change.added.iter().for_each(|entry| buckets.entry(entry.bucket()).or_default().0.push(entry));
    change.removed.iter().for_each(|entry| buckets.entry(entry.bucket()).or_default().1.push(entry));
    for (bucket, (added, removed)) in buckets {
        let key = keys::reported(&change.cluster, bucket);
        let mut entries: BTreeSet<ReportedImage> = state.get(&key)?.unwrap_or_default();
        head.entries = head.entries.saturating_sub(entries.len() as u64);
        head.images = head.images.saturating_sub(images(&entries));
        entries.extend(added.into_iter().cloned());
        for entry in removed {
            entries.remove(entry);
        }
        head.entries += entries.len() as u64;
        head.images += images(&entries);
        state.delete_long(key.clone())?;
        if !entries.is_empty() {
            state.put(key, &entries)?;
        }
    }
    state.delete_long(key.clone())?;
    state.put(
        key,
        &ReportHead { revision: state.index(), time_ms: state.time_ms(), facts: Some(change.facts.clone()), ..head },
    )?;
    Ok(Ok(Outcome::Done))
}

/// Records that all clusters should report again.
pub(super) fn request(state: &mut State<'_>) -> Applied {
    state.put(keys::reports_requested(), &state.index())?;
    Ok(Ok(Outcome::Done))
}

fn images(entries: &BTreeSet<ReportedImage>) -> u64 {
    BTreeSet::from_iter(entries.iter().filter(|entry| entry.namespace.is_some()).map(|entry| &entry.image)).len() as u64
}
