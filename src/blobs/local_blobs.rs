//! The blobs that this node should hold, and those that it does hold: counts for operators, and lists for repair and
//! removal.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use flotilla_raft::BlobCounts;
use flotilla_storage::Digest;
use parking_lot::Mutex;

/// How many missing and how many surplus blobs are listed. When a list is empty, a scan finds the next ones.
const LISTED_MAX: usize = 20_000;

/// How long vanished files are reported. A job that deletes them every night should be seen by day.
const VANISHED_REPORTED_FOR: Duration = Duration::from_secs(24 * 60 * 60);

/// The result of looking for one blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    /// It belongs here and is here.
    Held,
    /// It belongs here, but is missing.
    Missing,
    /// It is here, but belongs to other nodes.
    Surplus,
    /// It belongs to other nodes, and is not here.
    Elsewhere,
}

/// The blobs that belong on this node, and those that are here without belonging here.
///
/// All of them are remembered, by [`Digest::hashed`].
#[derive(Default)]
pub(crate) struct LocalBlobs {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// With their sizes in bytes.
    held: HashMap<u64, u64>,
    missing: HashMap<u64, u64>,
    /// Missing blobs that no node could provide when they were last requested.
    nowhere: HashSet<u64>,
    surplus: HashSet<u64>,
    held_bytes: u64,
    missing_bytes: u64,
    listed_missing: HashMap<Digest, u64>,
    listed_surplus: HashSet<Digest>,
    compared: Compared,
    /// How many files something else has deleted, and when the last one was noticed.
    vanished: Option<(u64, Instant)>,
}

/// The revisions of the layout and of the settings that the last full comparison used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Compared {
    pub(crate) layout: u64,
    pub(crate) rules: u64,
}

/// The blobs that a full comparison has found.
#[derive(Default)]
pub(crate) struct ScannedBlobs(HashSet<u64>);

impl ScannedBlobs {
    /// Adds a blob.
    pub(crate) fn add(&mut self, digest: &Digest) {
        self.0.insert(digest.hashed());
    }
}

impl State {
    fn forget(&mut self, digest: &Digest) {
        let key = digest.hashed();
        self.held_bytes -= self.held.remove(&key).unwrap_or(0);
        self.missing_bytes -= self.missing.remove(&key).unwrap_or(0);
        self.nowhere.remove(&key);
        self.surplus.remove(&key);
        self.listed_missing.remove(digest);
        self.listed_surplus.remove(digest);
    }

    fn hold(&mut self, digest: &Digest, size: u64) {
        self.forget(digest);
        self.held.insert(digest.hashed(), size);
        self.held_bytes += size;
    }
}

impl LocalBlobs {
    /// The counts that other nodes receive.
    pub(crate) fn counts(&self) -> BlobCounts {
        let state = self.state.lock();
        let nowhere_bytes = state.nowhere.iter().filter_map(|key| state.missing.get(key)).sum();
        BlobCounts {
            layout_revision: state.compared.layout,
            rules_revision: state.compared.rules,
            held: state.held.len() as u64,
            held_bytes: state.held_bytes,
            missing: state.missing.len() as u64,
            missing_bytes: state.missing_bytes,
            nowhere: state.nowhere.len() as u64,
            nowhere_bytes,
            surplus: state.surplus.len() as u64,
            repair_rate: 0,
        }
    }

    /// Records the result of looking for a blob.
    pub(crate) fn record(&self, digest: &Digest, size: u64, found: Presence) {
        let mut state = self.state.lock();
        match found {
            Presence::Held => state.hold(digest, size),
            Presence::Missing => {
                let is_nowhere = state.nowhere.contains(&digest.hashed());
                state.forget(digest);
                if is_nowhere {
                    state.nowhere.insert(digest.hashed());
                }
                state.missing.insert(digest.hashed(), size);
                state.missing_bytes += size;
                // Blobs that no node can provide must not keep others off the list.
                if state.listed_missing.len() < LISTED_MAX + state.nowhere.len() {
                    state.listed_missing.insert(*digest, size);
                }
            }
            Presence::Surplus => {
                state.forget(digest);
                state.surplus.insert(digest.hashed());
                if state.listed_surplus.len() < LISTED_MAX {
                    state.listed_surplus.insert(*digest);
                }
            }
            Presence::Elsewhere => state.forget(digest),
        }
    }

    /// Records that the file of a blob is gone, although this node has not deleted it.
    pub(crate) fn note_vanished(&self) {
        let vanished = &mut self.state.lock().vanished;
        *vanished = Some((recent(*vanished) + 1, Instant::now()));
    }

    /// How many files have vanished, if the last one did so within a day.
    pub(crate) fn vanished(&self) -> u64 {
        recent(self.state.lock().vanished)
    }

    /// Records that a blob was made durable here. A blob that no repository names yet is counted later.
    pub(crate) fn stored(&self, digest: &Digest) {
        let mut state = self.state.lock();
        if let Some(size) = state.missing.get(&digest.hashed()).copied() {
            state.hold(digest, size);
        }
    }

    /// Records that no reachable node could provide a missing blob.
    pub(crate) fn nowhere(&self, digest: &Digest) {
        let mut state = self.state.lock();
        if state.missing.contains_key(&digest.hashed()) {
            state.nowhere.insert(digest.hashed());
        }
    }

    /// Records that a blob is no longer here, and need not be.
    pub(crate) fn forget(&self, digest: &Digest) {
        self.state.lock().forget(digest);
    }

    /// Records that a missing blob is no longer needed. If a push has brought it in the meantime, it counts as held.
    pub(crate) fn forget_missing(&self, digest: &Digest) {
        let mut state = self.state.lock();
        if state.missing.contains_key(&digest.hashed()) {
            state.forget(digest);
        }
    }

    /// Whether it is known to be held.
    pub(crate) fn is_held(&self, digest: &Digest) -> bool {
        self.state.lock().held.contains_key(&digest.hashed())
    }

    /// Whether it is known to be missing.
    pub(crate) fn is_missing(&self, digest: &Digest) -> bool {
        self.state.lock().missing.contains_key(&digest.hashed())
    }

    /// Records a full comparison, and forgets the blobs that it did not find.
    pub(crate) fn compared(&self, seen: &ScannedBlobs, by: Compared) {
        let mut state = self.state.lock();
        state.held.retain(|key, _| seen.0.contains(key));
        state.missing.retain(|key, _| seen.0.contains(key));
        state.nowhere.retain(|key| seen.0.contains(key));
        state.surplus.retain(|key| seen.0.contains(key));
        state.listed_missing.retain(|digest, _| seen.0.contains(&digest.hashed()));
        state.listed_surplus.retain(|digest| seen.0.contains(&digest.hashed()));
        (state.held_bytes, state.missing_bytes) = (state.held.values().sum(), state.missing.values().sum());
        state.compared = by;
    }

    /// Some missing blobs with their sizes in bytes, without those for which `except` returns true.
    pub(crate) fn missing(&self, limit: usize, except: impl Fn(&Digest) -> bool) -> Vec<(Digest, u64)> {
        let state = self.state.lock();
        let listed = state.listed_missing.iter().filter(|(digest, _)| !except(digest));
        listed.take(limit).map(|(digest, size)| (*digest, *size)).collect()
    }

    /// Some of the blobs that no reachable node could provide, with their sizes in bytes.
    pub(crate) fn lost(&self, limit: usize, except: impl Fn(&Digest) -> bool) -> Vec<(Digest, u64)> {
        let state = self.state.lock();
        let listed = state.listed_missing.iter();
        let lost = listed.filter(|(digest, _)| state.nowhere.contains(&digest.hashed()) && !except(digest));
        lost.take(limit).map(|(digest, size)| (*digest, *size)).collect()
    }

    /// All missing blobs with their sizes in bytes; `None` if there are more than `limit`, or no node has one of them.
    pub(crate) fn all_missing(&self, limit: usize) -> Option<HashMap<Digest, u64>> {
        let state = self.state.lock();
        let are_listed = state.listed_missing.len() == state.missing.len();
        (are_listed && state.missing.len() <= limit && state.nowhere.is_empty()).then(|| state.listed_missing.clone())
    }

    /// Some blobs that belong to other nodes.
    pub(crate) fn surplus(&self) -> Vec<Digest> {
        self.state.lock().listed_surplus.iter().copied().collect()
    }

    /// Whether a list is empty although more blobs are missing or surplus, so that a scan has to find them.
    pub(crate) fn needs_scan(&self) -> bool {
        let state = self.state.lock();
        let is_worked_off = |listed: bool, all: bool| listed && !all;
        is_worked_off(state.listed_missing.is_empty(), state.missing.is_empty())
            || is_worked_off(state.listed_surplus.is_empty(), state.surplus.is_empty())
    }
}

fn recent(vanished: Option<(u64, Instant)>) -> u64 {
    vanished.filter(|(_, last)| last.elapsed() < VANISHED_REPORTED_FOR).map_or(0, |(count, _)| count)
}

#[cfg(test)]
mod tests {
    use flotilla_storage::Algorithm;

    use super::*;

    fn digest(number: u8) -> Digest {
        Digest::of(Algorithm::Sha256, &[number])
    }

    fn counts(tally: &LocalBlobs) -> [u64; 5] {
        let counts = tally.counts();
        [counts.held, counts.held_bytes, counts.missing, counts.missing_bytes, counts.surplus]
    }

    #[test]
    fn counts_follow_what_comes() {
        let tally = LocalBlobs::default();
        tally.record(&digest(1), 10, Presence::Held);
        tally.record(&digest(2), 20, Presence::Missing);
        tally.record(&digest(2), 20, Presence::Missing);
        tally.record(&digest(3), 30, Presence::Surplus);
        assert_eq!(counts(&tally), [1, 10, 1, 20, 1]);
        assert_eq!(tally.missing(10, |_| false), [(digest(2), 20)]);
        assert_eq!(tally.surplus(), [digest(3)]);
        tally.stored(&digest(2));
        tally.forget(&digest(3));
        assert_eq!(counts(&tally), [2, 30, 0, 0, 0]);
        assert!(tally.missing(10, |_| false).is_empty() && tally.surplus().is_empty());
        tally.record(&digest(1), 10, Presence::Elsewhere);
        assert_eq!(counts(&tally), [1, 20, 0, 0, 0]);
    }

    #[test]
    fn what_is_nowhere_is_told_until_it_comes() {
        let tally = LocalBlobs::default();
        let counts =
            |tally: &LocalBlobs| (tally.counts().missing, tally.counts().nowhere, tally.counts().nowhere_bytes);
        tally.nowhere(&digest(1));
        assert_eq!(counts(&tally), (0, 0, 0));
        tally.record(&digest(1), 10, Presence::Missing);
        tally.nowhere(&digest(1));
        tally.record(&digest(1), 10, Presence::Missing);
        tally.record(&digest(2), 20, Presence::Missing);
        assert_eq!(counts(&tally), (2, 1, 10));
        tally.stored(&digest(1));
        tally.forget_missing(&digest(1));
        assert_eq!((tally.is_held(&digest(1)), counts(&tally)), (true, (1, 0, 0)));
        tally.nowhere(&digest(2));
        tally.compared(&ScannedBlobs::default(), Compared::default());
        assert_eq!(counts(&tally), (0, 0, 0));
    }

    #[test]
    fn what_a_comparison_does_not_see_is_forgotten() {
        let tally = LocalBlobs::default();
        tally.record(&digest(1), 10, Presence::Held);
        tally.record(&digest(2), 20, Presence::Missing);
        let mut seen = ScannedBlobs::default();
        seen.add(&digest(1));
        tally.compared(&seen, Compared { layout: 7, rules: 8 });
        assert_eq!(counts(&tally), [1, 10, 0, 0, 0]);
        assert_eq!((tally.counts().layout_revision, tally.counts().rules_revision), (7, 8));
    }

    #[test]
    fn a_blob_that_no_repository_names_yet_is_not_counted() {
        let tally = LocalBlobs::default();
        tally.stored(&digest(1));
        assert_eq!(counts(&tally), [0; 5]);
    }
}
