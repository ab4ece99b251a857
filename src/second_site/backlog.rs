//! What a follower knows of, but has not applied yet. It is only in the memory of the leader, and the next one reads it again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use flotilla_raft::second_site::{FollowLag, FollowScope, MissingTags, SourcePosition};

use super::protocol::{EntryKey, SourceChanges, SourceEntry, name_hash};

/// The most entries that wait in the queue, and in a batch.
pub(super) const WAITING_MAX: usize = 100_000;

/// How many names of images that are on their way all nodes know, as hashes.
const COMING_MAX: usize = 2000;

/// How many of the tags that are on their way a take-over names.
const NAMED_MAX: usize = 20;

/// The way from one position of the source to the next.
pub(super) struct SourceStep {
    pub(super) position: SourcePosition,
    pub(super) entries: Vec<SourceEntry>,
    /// When they were made, by the clock of this site, in milliseconds since the Unix epoch.
    pub(super) made_ms: u64,
    pub(super) hands_over: bool,
}

/// The two tasks whose failures operators see.
#[derive(Clone, Copy)]
pub(super) enum FollowerTask {
    Reading,
    Applying,
}

/// Why a task fails.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct ShownError {
    pub(super) text: String,
    /// Whether it lasts until somebody acts.
    pub(super) needs_person: bool,
}

/// What a comparison has found missing.
#[derive(Default)]
struct Compared {
    bytes: u64,
    /// The hashes of the first names.
    hashes: Vec<u64>,
    tags: MissingTags,
}

/// What all nodes are told about the backlog.
pub(super) struct BacklogSummary {
    pub(super) lag: FollowLag,
    /// The hashes of the next images, each with its revision at the source; `None` until the source answers, as is `missing`.
    pub(super) coming: Option<Vec<(u64, u64)>>,
    pub(super) missing: Option<MissingTags>,
}

/// The state that the tasks of one follower share.
#[derive(Default)]
pub(super) struct Backlog {
    pub(super) steps: VecDeque<Arc<SourceStep>>,
    compared: Compared,
    /// The bytes of all this that have arrived.
    pub(super) received: u64,
    /// When the source last answered, in milliseconds since the Unix epoch; `None` before its first answer.
    pub(super) contact_ms: Option<u64>,
    /// Whether the tags equal the source's at the stored position.
    pub(super) is_exact: bool,
    /// A revision of the source that has been reached without a log entry.
    pub(super) idle_until: Option<u64>,
    /// The paths that were caches at the source when it last answered.
    pub(super) source_caches: FollowScope,
    reading_error: Option<ShownError>,
    applying_error: Option<ShownError>,
}

impl Backlog {
    pub(super) fn is_full(&self) -> bool {
        self.steps.iter().map(|step| step.entries.len().max(1)).sum::<usize>() >= WAITING_MAX
    }

    pub(super) fn error_of(&mut self, task: FollowerTask) -> &mut Option<ShownError> {
        match task {
            FollowerTask::Reading => &mut self.reading_error,
            FollowerTask::Applying => &mut self.applying_error,
        }
    }

    /// Queues the changes after a position, which have arrived at this time.
    pub(super) fn add(&mut self, after: SourcePosition, changes: SourceChanges, now_ms: u64) {
        // Two sites that follow each other would otherwise record each other's positions for ever.
        if self.is_exact && self.steps.is_empty() && changes.is_only_bookkeeping(after) {
            self.idle_until = Some(changes.position.revision);
            return;
        }
        let SourceChanges { revisions, position, now_ms: there_ms, hands_over, .. } = changes;
        for revision in revisions {
            let made_ms = now_ms.saturating_sub(there_ms.saturating_sub(revision.position.changed_ms));
            let step =
                SourceStep { position: revision.position, entries: revision.entries, made_ms, hands_over: false };
            self.steps.push_back(Arc::new(step));
        }
        if self.steps.back().is_none_or(|last| last.position != position || last.hands_over != hands_over) {
            self.steps.push_back(Arc::new(SourceStep { position, entries: Vec::new(), made_ms: now_ms, hands_over }));
        }
    }

    /// The manifests that are deleted after the first `skipped` steps, each with the revision of its first deletion.
    pub(super) fn deletions(&self, skipped: usize) -> BTreeMap<EntryKey, u64> {
        let mut found = BTreeMap::new();
        for step in self.steps.iter().skip(skipped) {
            for entry in step.entries.iter().filter(|entry| entry.is_deleted && entry.tag.is_none()) {
                found.entry(entry.key()).or_insert(step.position.revision);
            }
        }
        found
    }

    /// Records what a comparison has found.
    pub(super) fn expect<'a>(&mut self, entries: impl Iterator<Item = &'a SourceEntry>) {
        let (tags, manifests): (Vec<_>, Vec<_>) =
            entries.filter(|entry| !entry.is_deleted).partition(|entry| entry.tag.is_some());
        let names = tags.iter().take(NAMED_MAX).map(|entry| entry.name()).collect();
        self.compared = Compared {
            bytes: manifests.iter().map(|entry| entry.bytes).sum(),
            hashes: tags.iter().chain(&manifests).take(COMING_MAX).map(|entry| name_hash(&entry.name())).collect(),
            tags: MissingTags { names, total: tags.len() as u64 },
        };
        self.received = 0;
    }

    /// Removes the first steps, and the result of a comparison, because they are applied.
    pub(super) fn finish(&mut self, count: usize) {
        let mut bytes = std::mem::take(&mut self.compared).bytes;
        for step in self.steps.drain(..count) {
            bytes += step.entries.iter().map(|entry| entry.bytes).sum::<u64>();
        }
        self.received = if self.steps.is_empty() { 0 } else { self.received.saturating_sub(bytes) };
        self.is_exact = true;
    }

    /// The lag, and the images that are on their way. Until the source answers, what an earlier leader has `stored` stays.
    pub(super) fn summary(&self, stored: &FollowLag) -> BacklogSummary {
        let shown = self.reading_error.as_ref().or(self.applying_error.as_ref());
        let error = shown.map(|shown| shown.text.clone());
        let is_denied = shown.is_some_and(|shown| shown.needs_person);
        let Some(contact_ms) = self.contact_ms else {
            let lag = if error.is_some() { FollowLag { error, is_denied, ..stored.clone() } } else { stored.clone() };
            return BacklogSummary { lag, coming: None, missing: None };
        };
        let waiting = || self.steps.iter().filter(|step| !step.entries.is_empty());
        let added = || waiting().flat_map(|step| &step.entries).filter(|entry| !entry.is_deleted);
        let bytes = added().map(|entry| entry.bytes).fold(self.compared.bytes, u64::saturating_add);
        let lag = FollowLag {
            contact_ms,
            waiting_until: waiting().next_back().map_or(0, |step| step.position.revision),
            waiting_since_ms: waiting().next().map_or(0, |step| step.made_ms),
            bytes: bytes.saturating_sub(self.received),
            error,
            is_denied,
        };
        let compared = self.compared.hashes.iter().map(|hash| (*hash, 0));
        let coming = compared.chain(added().map(|entry| (name_hash(&entry.name()), entry.revision)));
        let tags = BTreeSet::from_iter(added().filter_map(|entry| Some((&entry.repository, entry.tag.as_ref()?))));
        let mut missing = self.compared.tags.clone();
        missing.total += tags.len() as u64;
        missing.names.extend(tags.iter().take(NAMED_MAX).map(|(repository, tag)| format!("{repository}:{tag}")));
        missing.names.truncate(NAMED_MAX);
        BacklogSummary { lag, coming: Some(coming.take(COMING_MAX).collect()), missing: Some(missing) }
    }
}
