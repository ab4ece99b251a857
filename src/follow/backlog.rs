//! What a follower knows of, but has not applied yet. It is only in the memory of the leader, and the next one reads it again.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use flotilla_raft::follow::{FollowLag, SourcePosition};

use super::protocol::{EntryKey, SourceChanges, SourceEntry, name_hash};

/// The most entries that wait in the queue, and in a batch.
pub(super) const WAITING_MAX: usize = 100_000;

/// How many names of images that are on their way all nodes know.
const COMING_MAX: usize = 2000;

/// The net effect of some changes.
pub(super) type Batch = BTreeMap<EntryKey, SourceEntry>;

/// The way from one position of the source to the next.
pub(super) struct Stride {
    pub(super) position: SourcePosition,
    pub(super) entries: Vec<SourceEntry>,
    /// When they were made, by the clock of this site, in milliseconds since the Unix epoch.
    pub(super) made_ms: u64,
    pub(super) hands_over: bool,
}

/// The state that the tasks of one follower share.
#[derive(Default)]
pub(super) struct Backlog {
    pub(super) strides: VecDeque<Arc<Stride>>,
    /// What a comparison has found missing: its size in bytes, and the hashes of the first names.
    missing: (u64, Vec<(u64, u64)>),
    /// The bytes of all this that have arrived.
    pub(super) received: u64,
    /// When the source last answered, in milliseconds since the Unix epoch; `None` before its first answer.
    pub(super) contact_ms: Option<u64>,
    /// Why reading the changes fails, and whether that is for lack of a permission; then the same for applying them.
    pub(super) errors: [Option<(String, bool)>; 2],
}

impl Backlog {
    pub(super) fn is_full(&self) -> bool {
        self.strides.iter().map(|stride| stride.entries.len().max(1)).sum::<usize>() >= WAITING_MAX
    }

    /// Queues a response that has arrived at this time.
    pub(super) fn add(&mut self, changes: SourceChanges, now_ms: u64) {
        let SourceChanges { revisions, position, now_ms: there_ms, hands_over, .. } = changes;
        for revision in revisions {
            let made_ms = now_ms.saturating_sub(there_ms.saturating_sub(revision.position.changed_ms));
            self.strides.push_back(Arc::new(Stride {
                position: revision.position,
                entries: revision.entries,
                made_ms,
                hands_over: false,
            }));
        }
        if self.strides.back().is_none_or(|last| last.position != position || last.hands_over != hands_over) {
            self.strides.push_back(Arc::new(Stride { position, entries: Vec::new(), made_ms: now_ms, hands_over }));
        }
    }

    /// Records what a comparison has found.
    pub(super) fn expect(&mut self, batch: &Batch) {
        let (tags, manifests): (Vec<_>, Vec<_>) =
            batch.values().filter(|entry| !entry.is_deleted).partition(|entry| entry.tag.is_some());
        let names = tags.iter().chain(&manifests).take(COMING_MAX).map(|entry| (name_hash(&entry.name()), 0));
        (self.missing, self.received) = ((manifests.iter().map(|entry| entry.bytes).sum(), names.collect()), 0);
    }

    /// Removes the first strides, and the result of a comparison, because they are applied.
    pub(super) fn finish(&mut self, count: usize) {
        let bytes: u64 =
            self.strides.drain(..count).map(|stride| stride.entries.iter().map(|entry| entry.bytes).sum::<u64>()).sum();
        let bytes = bytes + std::mem::take(&mut self.missing).0;
        self.received = if self.strides.is_empty() { 0 } else { self.received.saturating_sub(bytes) };
    }

    /// The lag, and the images that are on their way. Until the source answers, what an earlier leader has `stored` stays.
    pub(super) fn summary(&self, stored: &FollowLag) -> (FollowLag, Option<Vec<(u64, u64)>>) {
        let (error, is_denied) = self.errors.iter().flatten().next().cloned().unzip();
        let is_denied = is_denied.unwrap_or_default();
        let Some(contact_ms) = self.contact_ms else {
            return (
                if error.is_some() { FollowLag { error, is_denied, ..stored.clone() } } else { stored.clone() },
                None,
            );
        };
        let waiting = || self.strides.iter().filter(|stride| !stride.entries.is_empty());
        let entries = || waiting().flat_map(|stride| &stride.entries).filter(|entry| !entry.is_deleted);
        let lag = FollowLag {
            contact_ms,
            waiting_until: waiting().next_back().map_or(0, |stride| stride.position.revision),
            waiting_since_ms: waiting().next().map_or(0, |stride| stride.made_ms),
            bytes: entries()
                .map(|entry| entry.bytes)
                .fold(self.missing.0, u64::saturating_add)
                .saturating_sub(self.received),
            error,
            is_denied,
        };
        let coming =
            self.missing.1.iter().copied().chain(entries().map(|entry| (name_hash(&entry.name()), entry.revision)));
        (lag, Some(coming.take(COMING_MAX).collect()))
    }
}
