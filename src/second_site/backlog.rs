//! The changes that a replica has read but not applied yet.
//!
//! The backlog is only in the memory of the Raft leader. The next Raft leader reads it again from the primary.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use flotilla_raft::second_site::{FollowLag, FollowScope, MissingTags, PrimaryPosition};

use super::protocol::{EntryKey, OfferedChanges, OfferedEntry, name_hash};

/// The maximum number of entries that wait in the backlog, or in a batch.
pub(super) const WAITING_MAX: usize = 100_000;

/// The maximum number of images on their way whose names are stored for all nodes, as hashes.
const COMING_MAX: usize = 2000;

/// The maximum number of tags on their way that the status lists by name, for example after a take-over.
const NAMED_MAX: usize = 20;

/// The changes that lead from one position of the primary to the next: one whole revision, or none.
pub(super) struct PrimaryStep {
    /// The position of the primary after this step.
    pub(super) position: PrimaryPosition,
    /// The changes; empty if only the position moves.
    pub(super) entries: Vec<OfferedEntry>,
    /// When the changes were made, by the clock of this site, in milliseconds since the Unix epoch.
    pub(super) made_ms: u64,
    /// Whether this is the primary's last step, after which the replica is to lead.
    pub(super) hands_over: bool,
}

/// The two tasks whose failures operators see.
#[derive(Clone, Copy)]
pub(super) enum ReplicaTask {
    /// The task that fills the backlog.
    Reading,
    /// The task that fetches the images and applies the backlog.
    Applying,
}

/// Why a task fails.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct ShownError {
    pub(super) text: String,
    /// Whether the error lasts until somebody acts.
    pub(super) needs_person: bool,
}

/// What a comparison has found missing.
#[derive(Default)]
struct Compared {
    /// Roughly how many bytes the missing images have.
    bytes: u64,
    /// The hashes of the names of the first missing tags and manifests.
    hashes: Vec<u64>,
    tags: MissingTags,
}

/// The part of the backlog that is stored, so that all nodes know it.
pub(super) struct BacklogSummary {
    pub(super) lag: FollowLag,
    /// The next images, each as the hash of its name and its revision at the primary; `None` until the primary answers.
    pub(super) coming: Option<Vec<(u64, u64)>>,
    /// The tags that are on their way; `None` until the primary answers.
    pub(super) missing: Option<MissingTags>,
}

/// The state that the tasks of one replica share.
#[derive(Default)]
pub(super) struct Backlog {
    /// The steps that wait to be applied, oldest first.
    pub(super) steps: VecDeque<Arc<PrimaryStep>>,
    compared: Compared,
    /// How many bytes of the steps and of the comparison have already arrived.
    pub(super) received: u64,
    /// When the primary last answered, in milliseconds since the Unix epoch; `None` before its first answer.
    pub(super) contact_ms: Option<u64>,
    /// Whether the tags equal the primary's at the stored position.
    pub(super) is_exact: bool,
    /// A revision of the primary that has been reached without a log entry.
    pub(super) idle_until: Option<u64>,
    /// The paths that were caches at the primary when it last answered.
    pub(super) primary_caches: FollowScope,
    reading_error: Option<ShownError>,
    applying_error: Option<ShownError>,
}

impl Backlog {
    /// Whether no more changes may be queued. A step without entries counts as one entry.
    pub(super) fn is_full(&self) -> bool {
        let waiting: usize = self.steps.iter().map(|step| step.entries.len().max(1)).sum();
        waiting >= WAITING_MAX
    }

    /// The current error of a task, to read or to replace.
    pub(super) fn error_of(&mut self, task: ReplicaTask) -> &mut Option<ShownError> {
        match task {
            ReplicaTask::Reading => &mut self.reading_error,
            ReplicaTask::Applying => &mut self.applying_error,
        }
    }

    /// Queues the changes that follow the position `after`. `now_ms` is when they arrived.
    pub(super) fn add(&mut self, after: PrimaryPosition, changes: OfferedChanges, now_ms: u64) {
        // Storing this position would make a new revision, so two sites that follow each other would never be idle.
        if self.is_exact && self.steps.is_empty() && changes.is_only_bookkeeping(after) {
            self.idle_until = Some(changes.position.revision);
            return;
        }

        let OfferedChanges { revisions, position, now_ms: primary_now_ms, hands_over, .. } = changes;
        for revision in revisions {
            // The age does not depend on whether the clocks of the two sites agree.
            let age_ms = primary_now_ms.saturating_sub(revision.position.changed_ms);
            let made_ms = now_ms.saturating_sub(age_ms);
            let step =
                PrimaryStep { position: revision.position, entries: revision.entries, made_ms, hands_over: false };
            self.steps.push_back(Arc::new(step));
        }

        // An empty step carries what the revisions do not: a later position, or the hand-over.
        if self.steps.back().is_none_or(|last| last.position != position || last.hands_over != hands_over) {
            self.steps.push_back(Arc::new(PrimaryStep { position, entries: Vec::new(), made_ms: now_ms, hands_over }));
        }
    }

    /// The manifests that are deleted after the first `skipped` steps, each with the revision of its first deletion.
    pub(super) fn deletions(&self, skipped: usize) -> BTreeMap<EntryKey, u64> {
        let mut found = BTreeMap::new();
        for step in self.steps.iter().skip(skipped) {
            for entry in step.entries.iter().filter(|entry| entry.deletes_manifest()) {
                found.entry(entry.key()).or_insert(step.position.revision);
            }
        }
        found
    }

    /// Records what a comparison has found missing, so that the lag includes it.
    pub(super) fn set_compared<'a>(&mut self, entries: impl Iterator<Item = &'a OfferedEntry>) {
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

    /// Removes the first `count` steps and the result of a comparison, once they are applied.
    pub(super) fn finish(&mut self, count: usize) {
        let mut bytes = std::mem::take(&mut self.compared).bytes;
        for step in self.steps.drain(..count) {
            bytes += step.entries.iter().map(|entry| entry.bytes).sum::<u64>();
        }
        self.received = if self.steps.is_empty() { 0 } else { self.received.saturating_sub(bytes) };
        self.is_exact = true;
    }

    /// Sums up the lag, and the images that are on their way. Until the primary answers, the lag that an earlier Raft
    /// leader has `stored` stays.
    pub(super) fn summary(&self, stored: &FollowLag) -> BacklogSummary {
        let shown = self.reading_error.as_ref().or(self.applying_error.as_ref());
        let error = shown.map(|shown| shown.text.clone());
        let is_denied = shown.is_some_and(|shown| shown.needs_person);
        let Some(contact_ms) = self.contact_ms else {
            let lag = if error.is_some() { FollowLag { error, is_denied, ..stored.clone() } } else { stored.clone() };
            return BacklogSummary { lag, coming: None, missing: None };
        };

        let bytes = self.additions().map(|entry| entry.bytes).fold(self.compared.bytes, u64::saturating_add);
        let first_waiting = self.steps.iter().find(|step| !step.entries.is_empty());
        let last_waiting = self.steps.iter().rfind(|step| !step.entries.is_empty());
        let lag = FollowLag {
            contact_ms,
            waiting_until: last_waiting.map_or(0, |step| step.position.revision),
            waiting_since_ms: first_waiting.map_or(0, |step| step.made_ms),
            bytes: bytes.saturating_sub(self.received),
            error,
            is_denied,
        };
        BacklogSummary { lag, coming: Some(self.coming()), missing: Some(self.missing_tags()) }
    }

    /// The waiting entries that are not deletions, in order.
    fn additions(&self) -> impl Iterator<Item = &OfferedEntry> {
        self.steps.iter().flat_map(|step| &step.entries).filter(|entry| !entry.is_deleted)
    }

    /// The next images, each as the hash of its name and its revision at the primary. Images from a comparison have
    /// revision 0.
    fn coming(&self) -> Vec<(u64, u64)> {
        let compared = self.compared.hashes.iter().map(|hash| (*hash, 0));
        let queued = self.additions().map(|entry| (name_hash(&entry.name()), entry.revision));
        compared.chain(queued).take(COMING_MAX).collect()
    }

    /// The tags that a comparison has found missing, followed by the tags that wait in the steps.
    fn missing_tags(&self) -> MissingTags {
        let mut queued = BTreeSet::new();
        for entry in self.additions() {
            if let Some(tag) = &entry.tag {
                queued.insert((&entry.repository, tag));
            }
        }

        let mut missing = self.compared.tags.clone();
        missing.total += queued.len() as u64;
        missing.names.extend(queued.iter().take(NAMED_MAX).map(|(repository, tag)| format!("{repository}:{tag}")));
        missing.names.truncate(NAMED_MAX);
        missing
    }
}
