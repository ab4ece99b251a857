//! Decides which steps of the backlog a replica applies together. Nothing here does I/O.

use std::collections::BTreeMap;

use super::backlog::PrimaryStep;
use super::protocol::{EntryKey, OfferedEntry};

/// How a replica works through its backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// The replica applies one revision at a time, so that its history resembles that of the primary.
    InOrder,
    /// The replica merges all changes up to the primary's revision `until` into one batch. Stopping earlier would give
    /// a state that the primary never had, or would need an image that the primary has deleted since.
    Merging { until: u64 },
    /// The replica has applied a merged batch. Until it reaches the end of the backlog, it skips deleted images
    /// without waiting for them first.
    CatchingUp,
}

/// The net effect of the changes that a replica is about to apply.
pub(super) struct Batch {
    /// The last change of each tag and manifest.
    entries: BTreeMap<EntryKey, OfferedEntry>,
    /// How many steps at the front of the backlog the batch includes.
    steps: usize,
    phase: Phase,
}

impl Batch {
    pub(super) fn new() -> Self {
        Self { entries: BTreeMap::new(), steps: 0, phase: Phase::InOrder }
    }

    pub(super) fn phase(&self) -> Phase {
        self.phase
    }

    /// How many steps at the front of the backlog the batch includes.
    pub(super) fn steps(&self) -> usize {
        self.steps
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Adds a single change, which replaces any earlier change of the same tag or manifest.
    pub(super) fn insert(&mut self, entry: OfferedEntry) {
        self.entries.insert(entry.key(), entry);
    }

    /// Adds a step, and returns whether the batch is ready to be applied. `next` is the following step, if it is known.
    pub(super) fn add(&mut self, step: &PrimaryStep, next: Option<&PrimaryStep>) -> bool {
        for entry in &step.entries {
            self.insert(entry.clone());
        }
        self.steps += 1;

        let is_incomplete = matches!(self.phase, Phase::Merging { until } if step.position.revision < until);
        // A step without changes needs no log entry of its own, so it joins this batch.
        let is_next_empty = next.is_some_and(|next| next.entries.is_empty());
        !is_incomplete && !is_next_empty
    }

    /// Keeps the batch open until it includes the primary's revision `until`.
    pub(super) fn merge_until(&mut self, until: u64) {
        self.phase = Phase::Merging { until };
    }

    /// The changes, in the order in which to apply them. Even if that takes several log entries, the tags of signatures
    /// precede the tags of their images, and deletions come last.
    pub(super) fn ordered(&self) -> Vec<&OfferedEntry> {
        let mut entries = Vec::from_iter(self.entries.values());
        entries.sort_by_key(|entry| ApplyOrder::of(entry));
        entries
    }

    /// Forgets the changes once they are applied. The count of steps stays.
    pub(super) fn clear(&mut self) {
        self.entries.clear();
    }

    /// Ends the batch once it is applied. Returns how many steps of the backlog are done.
    pub(super) fn finish(&mut self) -> usize {
        self.entries.clear();
        if matches!(self.phase, Phase::Merging { .. }) {
            self.phase = Phase::CatchingUp;
        }
        std::mem::take(&mut self.steps)
    }

    /// Notes that the backlog has no further step, which ends [`Phase::CatchingUp`].
    pub(super) fn reach_end_of_backlog(&mut self) {
        if self.phase == Phase::CatchingUp {
            self.phase = Phase::InOrder;
        }
    }
}

/// The sort key of a change within a batch. Earlier variants are applied first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ApplyOrder {
    PutManifest,
    PutSignatureTag,
    PutTag,
    DeleteTag,
    DeleteSignatureTag,
    DeleteManifest,
}

impl ApplyOrder {
    fn of(entry: &OfferedEntry) -> Self {
        let Some(tag) = &entry.tag else {
            return if entry.is_deleted { Self::DeleteManifest } else { Self::PutManifest };
        };
        let is_signature = tag.companion_of().is_some();
        match (entry.is_deleted, is_signature) {
            (false, true) => Self::PutSignatureTag,
            (false, false) => Self::PutTag,
            (true, false) => Self::DeleteTag,
            (true, true) => Self::DeleteSignatureTag,
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft::second_site::PrimaryPosition;
    use flotilla_storage::{Algorithm, Digest};

    use super::*;

    /// Each word is a manifest, or `TAG=MANIFEST`. A minus before it makes it a deletion.
    fn step(revision: u64, words: &str) -> PrimaryStep {
        let entry = |word: &str| {
            let name = word.trim_start_matches('-');
            let (tag, manifest) = name.split_once('=').map_or((None, name), |(tag, manifest)| (Some(tag), manifest));
            let mut entry =
                OfferedEntry::new("app".parse().unwrap(), Digest::of(Algorithm::Sha256, manifest.as_bytes()), revision);
            entry.tag = tag.map(|tag| tag.parse().unwrap());
            entry.is_deleted = name != word;
            entry
        };
        let position = PrimaryPosition { revision, changed_ms: 0 };
        PrimaryStep { position, entries: words.split_whitespace().map(entry).collect(), made_ms: 0, hands_over: false }
    }

    fn names(entries: Vec<&OfferedEntry>) -> Vec<(String, bool)> {
        entries.iter().map(|entry| (entry.name(), entry.is_deleted)).collect()
    }

    #[test]
    fn each_revision_is_applied_alone_but_takes_an_empty_step_along() {
        let mut batch = Batch::new();
        assert!(batch.add(&step(1, "one v1=one"), Some(&step(2, "two"))));
        assert_eq!((batch.finish(), batch.phase()), (1, Phase::InOrder));
        assert!(!batch.add(&step(2, "two"), Some(&step(3, ""))));
        assert!(batch.add(&step(3, ""), None));
        assert_eq!(batch.finish(), 2);
    }

    #[test]
    fn junk_that_was_deleted_drops_out_of_a_merged_batch_and_the_replica_skips_such_images_until_it_has_caught_up() {
        let mut batch = Batch::new();
        batch.add(&step(1, "junk live=junk"), None);
        batch.merge_until(3);
        assert!(!batch.add(&step(2, "live=good"), None));
        batch.reach_end_of_backlog();
        assert_eq!(batch.phase(), Phase::Merging { until: 3 });
        assert!(batch.add(&step(3, "-junk"), None));
        assert_eq!(names(batch.ordered()), names(step(3, "live=good -junk").entries.iter().collect()));
        assert_eq!((batch.finish(), batch.phase()), (3, Phase::CatchingUp));
        batch.reach_end_of_backlog();
        assert_eq!(batch.phase(), Phase::InOrder);
    }

    #[test]
    fn signatures_come_before_their_images_and_leave_after_them() {
        let [old, new] = ["a", "b"].map(|digit| format!("sha256-{}.sig", digit.repeat(64)));
        let expected = step(1, &format!("image {new}=s v2=image -v1=old -{old}=t -old"));
        let mut batch = Batch::new();
        batch.add(&expected, None);
        assert_eq!(names(batch.ordered()), names(expected.entries.iter().collect()));
    }
}
