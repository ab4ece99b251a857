//! Decides which steps of the backlog a follower applies together. Nothing here does I/O.

use std::collections::BTreeMap;

use super::backlog::SourceStep;
use super::protocol::{EntryKey, SourceEntry};

/// How a follower works through its backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// It applies one revision at a time, so that its history becomes like that of the source.
    InOrder,
    /// It collects changes up to this revision of the source. Before that, they give no state that the source has had, or they need
    /// an image that the source has deleted since.
    Merging { until: u64 },
    /// It has merged changes, and does not wait for any further deleted image until it has caught up.
    Hurrying,
}

/// The net effect of the changes that a follower is about to apply.
pub(super) struct Batch {
    entries: BTreeMap<EntryKey, SourceEntry>,
    /// How many steps of the backlog it includes.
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

    /// How many steps of the backlog it includes.
    pub(super) fn steps(&self) -> usize {
        self.steps
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Adds a change that is not part of a step.
    pub(super) fn insert(&mut self, entry: SourceEntry) {
        self.entries.insert(entry.key(), entry);
    }

    /// Adds the next step. Returns whether the batch is to be applied now. `next` is the step after it, if that is known.
    pub(super) fn add(&mut self, step: &SourceStep, next: Option<&SourceStep>) -> bool {
        step.entries.iter().for_each(|entry| self.insert(entry.clone()));
        self.steps += 1;
        let is_incomplete = matches!(self.phase, Phase::Merging { until } if step.position.revision < until);
        // A step without changes needs no log entry of its own.
        !is_incomplete && !next.is_some_and(|next| next.entries.is_empty())
    }

    /// Lets it grow up to a revision of the source.
    pub(super) fn merge_until(&mut self, until: u64) {
        self.phase = Phase::Merging { until };
    }

    /// The changes, in the order in which to apply them. If that takes several log entries, signatures still precede their images,
    /// and deletions come last.
    pub(super) fn ordered(&self) -> Vec<&SourceEntry> {
        let mut entries = Vec::from_iter(self.entries.values());
        entries.sort_by_key(|entry| ApplyOrder::of(entry));
        entries
    }

    /// Forgets the changes, because they are applied.
    pub(super) fn clear(&mut self) {
        self.entries.clear();
    }

    /// Ends the batch at a position. Returns how many steps of the backlog are done.
    pub(super) fn finish(&mut self) -> usize {
        self.entries.clear();
        if matches!(self.phase, Phase::Merging { .. }) {
            self.phase = Phase::Hurrying;
        }
        std::mem::take(&mut self.steps)
    }

    /// The backlog has no further step.
    pub(super) fn catch_up(&mut self) {
        if self.phase == Phase::Hurrying {
            self.phase = Phase::InOrder;
        }
    }
}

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
    fn of(entry: &SourceEntry) -> Self {
        match (entry.tag.as_ref().map(|tag| tag.companion_of().is_some()), entry.is_deleted) {
            (None, false) => Self::PutManifest,
            (Some(true), false) => Self::PutSignatureTag,
            (Some(false), false) => Self::PutTag,
            (Some(false), true) => Self::DeleteTag,
            (Some(true), true) => Self::DeleteSignatureTag,
            (None, true) => Self::DeleteManifest,
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft::second_site::SourcePosition;
    use flotilla_storage::{Algorithm, Digest};

    use super::*;

    /// Each word is a manifest, or `TAG=MANIFEST`. A minus before it makes it a deletion.
    fn step(revision: u64, words: &str) -> SourceStep {
        let entry = |word: &str| {
            let name = word.trim_start_matches('-');
            let (tag, manifest) = name.split_once('=').map_or((None, name), |(tag, manifest)| (Some(tag), manifest));
            let mut entry =
                SourceEntry::new("app".parse().unwrap(), Digest::of(Algorithm::Sha256, manifest.as_bytes()), revision);
            entry.tag = tag.map(|tag| tag.parse().unwrap());
            entry.is_deleted = name != word;
            entry
        };
        let position = SourcePosition { revision, changed_ms: 0 };
        SourceStep { position, entries: words.split_whitespace().map(entry).collect(), made_ms: 0, hands_over: false }
    }

    fn names(entries: Vec<&SourceEntry>) -> Vec<(String, bool)> {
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
    fn junk_that_was_deleted_drops_out_of_a_merged_batch_and_the_follower_hurries_until_it_has_caught_up() {
        let mut batch = Batch::new();
        batch.add(&step(1, "junk live=junk"), None);
        batch.merge_until(3);
        assert!(!batch.add(&step(2, "live=good"), None));
        batch.catch_up();
        assert_eq!(batch.phase(), Phase::Merging { until: 3 });
        assert!(batch.add(&step(3, "-junk"), None));
        assert_eq!(names(batch.ordered()), names(step(3, "live=good -junk").entries.iter().collect()));
        assert_eq!((batch.finish(), batch.phase()), (3, Phase::Hurrying));
        batch.catch_up();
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
