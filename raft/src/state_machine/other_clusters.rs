//! The images that other Kubernetes clusters have reported. A report is spread over 256 rows, called buckets, so that a
//! change rewrites little and one entry can delete the whole report.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_storage::StorageError;

use super::{Applied, State, keys};
use crate::answer::{Outcome, Refusal};
use crate::document_kind::DocumentKind;
use crate::names::DocumentName;
use crate::other_clusters::{ReportChange, ReportHead, ReportedImage};

/// The part of a [`ReportChange`] that falls into one bucket.
#[derive(Default)]
struct BucketChange<'a> {
    added: Vec<&'a ReportedImage>,
    removed: Vec<&'a ReportedImage>,
}

/// Starts an empty report for a newly declared cluster, and deletes the report of a cluster whose document is deleted.
pub(super) fn on_document_change(state: &mut State<'_>, name: &DocumentName, exists: bool) -> Result<(), StorageError> {
    if name.kind() != DocumentKind::Cluster {
        return Ok(());
    }
    let key = keys::report_head(name);
    let has_report = state.exists(&key)?;
    if exists && !has_report {
        let revision = state.index();
        let head = ReportHead { revision, declared: revision, time_ms: state.time_ms(), ..ReportHead::default() };
        state.put(key, &head)?;
    } else if !exists && has_report {
        state.delete_long(key)?;
        for bucket in 0..=u8::MAX {
            state.delete_long(keys::reported(name, bucket))?;
        }
    }
    Ok(())
}

/// Adds and removes entries of a report, unless the report has changed since the difference was computed.
pub(super) fn change(state: &mut State<'_>, change: &ReportChange) -> Applied {
    let key = keys::report_head(&change.cluster);
    let Some(mut head) = state.get::<ReportHead>(&key)? else {
        return Ok(Err(Refusal::DocumentUnknown { name: change.cluster.clone() }));
    };
    if head.revision != change.base {
        return Ok(Err(Refusal::DocumentChanged { name: change.cluster.clone(), current: head.revision }));
    }

    let mut buckets = BTreeMap::<u8, BucketChange<'_>>::new();
    for entry in &change.added {
        buckets.entry(entry.bucket()).or_default().added.push(entry);
    }
    for entry in &change.removed {
        buckets.entry(entry.bucket()).or_default().removed.push(entry);
    }

    for (bucket, BucketChange { added, removed }) in buckets {
        let key = keys::reported(&change.cluster, bucket);
        let mut entries: BTreeSet<ReportedImage> = state.get(&key)?.unwrap_or_default();
        head.entries = head.entries.saturating_sub(entries.len() as u64);
        head.images = head.images.saturating_sub(count_images(&entries));
        entries.extend(added.into_iter().cloned());
        for entry in removed {
            entries.remove(entry);
        }
        head.entries += entries.len() as u64;
        head.images += count_images(&entries);
        state.delete_long(key.clone())?;
        if !entries.is_empty() {
            state.put(key, &entries)?;
        }
    }

    head.revision = state.index();
    head.time_ms = state.time_ms();
    head.facts = Some(change.facts.clone());
    state.replace(key, &head)?;
    Ok(Ok(Outcome::Done))
}

/// Records that all clusters should report again.
pub(super) fn request(state: &mut State<'_>) -> Applied {
    state.put(keys::reports_requested(), &state.index())?;
    Ok(Ok(Outcome::Done))
}

/// The number of different image names among the entries that have a namespace.
fn count_images(entries: &BTreeSet<ReportedImage>) -> u64 {
    let in_namespaces = entries.iter().filter(|entry| entry.namespace.is_some());
    let names: BTreeSet<&String> = in_namespaces.map(|entry| &entry.image).collect();
    names.len() as u64
}
