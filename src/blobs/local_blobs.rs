//! The blobs that this node should hold, and those that it does hold: counts for operators, and lists for repair and
//! removal.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use flotilla_raft::BlobCounts;
use flotilla_storage::Digest;
use parking_lot::Mutex;

/// How many missing and how many surplus blobs are listed. When a list is empty, a scan finds the next ones.
const LISTED_MAX: usize = 20_000;

/// How long vanished files are reported. If a job deletes files every night, operators should see that during the day.
const VANISHED_REPORTED_FOR: Duration = Duration::from_secs(24 * 60 * 60);

/// The result of looking for one blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    /// The blob belongs on this node and is here.
    Held,
    /// The blob belongs on this node, but is missing.
    Missing,
    /// The blob is here, but belongs on other nodes.
    Surplus,
    /// The blob belongs on other nodes, and is not here.
    Elsewhere,
}

/// The blobs that belong on this node, and those that are here without belonging here.
///
/// Every such blob is tracked by its [`Digest::hashed`]. Only a limited number is also listed with the full digest.
#[derive(Default)]
pub(crate) struct LocalBlobs {
    state: Mutex<LocalBlobsState>,
}

#[derive(Default)]
struct LocalBlobsState {
    /// The blobs that belong here and are here, with their sizes in bytes.
    held: HashMap<u64, u64>,
    /// The blobs that belong here but are missing, with their sizes in bytes.
    missing: HashMap<u64, u64>,
    /// Missing blobs that no node could provide when they were last requested.
    nowhere: HashSet<u64>,
    /// The blobs that are here, but belong on other nodes.
    surplus: HashSet<u64>,
    /// Blobs that arrived during a drain, and were confirmed without this node's copy.
    spare: HashSet<u64>,
    held_bytes: u64,
    missing_bytes: u64,
    /// The full digests of some missing blobs, with their sizes in bytes.
    listed_missing: HashMap<Digest, u64>,
    /// The full digests of some surplus blobs.
    listed_surplus: HashSet<Digest>,
    compared: Compared,
    vanished: Option<VanishedFiles>,
}

/// The blob files that something other than this node has deleted.
struct VanishedFiles {
    count: u64,
    last_noticed: Instant,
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

impl LocalBlobsState {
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

    /// How many files have vanished; 0 if the last one was noticed more than [`VANISHED_REPORTED_FOR`] ago.
    fn recently_vanished(&self) -> u64 {
        match &self.vanished {
            Some(vanished) if vanished.last_noticed.elapsed() < VANISHED_REPORTED_FOR => vanished.count,
            _ => 0,
        }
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
        let mut state = self.state.lock();
        let count = state.recently_vanished() + 1;
        state.vanished = Some(VanishedFiles { count, last_noticed: Instant::now() });
    }

    /// How many files have vanished; 0 if none has vanished within the last day.
    pub(crate) fn vanished(&self) -> u64 {
        self.state.lock().recently_vanished()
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
        let mut state = self.state.lock();
        state.forget(digest);
        state.spare.remove(&digest.hashed());
    }

    /// How many surplus blobs are not marked as spare.
    pub(crate) fn surplus_without_spare(&self) -> u64 {
        let state = self.state.lock();
        (state.surplus.len() - state.spare.intersection(&state.surplus).count()) as u64
    }

    /// Records that nothing depends on this node's copy of a blob, as long as the members stay the same.
    pub(crate) fn mark_spare(&self, digest: &Digest) {
        let mut state = self.state.lock();
        if state.spare.len() < LISTED_MAX {
            state.spare.insert(digest.hashed());
        }
    }

    /// Records that a missing blob is no longer needed. If a push has brought it in the meantime, it counts as held.
    pub(crate) fn forget_missing(&self, digest: &Digest) {
        let mut state = self.state.lock();
        if state.missing.contains_key(&digest.hashed()) {
            state.forget(digest);
        }
    }

    /// Whether a blob is known to be held.
    pub(crate) fn is_held(&self, digest: &Digest) -> bool {
        self.state.lock().held.contains_key(&digest.hashed())
    }

    /// Whether a blob is known to be missing.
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
        state.held_bytes = state.held.values().sum();
        state.missing_bytes = state.missing.values().sum();
        if state.compared != by {
            state.spare.clear();
        }
        state.compared = by;
    }

    /// Up to `limit` missing blobs with their sizes in bytes. Skips the blobs for which `except` returns true.
    pub(crate) fn missing(&self, limit: usize, except: impl Fn(&Digest) -> bool) -> Vec<(Digest, u64)> {
        let state = self.state.lock();
        let listed = state.listed_missing.iter().filter(|(digest, _)| !except(digest));
        listed.take(limit).map(|(digest, size)| (*digest, *size)).collect()
    }

    /// Up to `limit` blobs that no reachable node could provide, with their sizes in bytes. Skips the blobs for which
    /// `except` returns true.
    pub(crate) fn lost(&self, limit: usize, except: impl Fn(&Digest) -> bool) -> Vec<(Digest, u64)> {
        let state = self.state.lock();
        let listed = state.listed_missing.iter();
        let lost = listed.filter(|(digest, _)| state.nowhere.contains(&digest.hashed()) && !except(digest));
        lost.take(limit).map(|(digest, size)| (*digest, *size)).collect()
    }

    /// All missing blobs with their sizes in bytes. Returns `None` if there are more than `limit`, if not all are
    /// listed, or if no node could provide one of them.
    pub(crate) fn all_missing(&self, limit: usize) -> Option<HashMap<Digest, u64>> {
        let state = self.state.lock();
        let are_all_listed = state.listed_missing.len() == state.missing.len();
        if !are_all_listed || state.missing.len() > limit || !state.nowhere.is_empty() {
            return None;
        }
        Some(state.listed_missing.clone())
    }

    /// The listed blobs that are here, but belong on other nodes. There may be more.
    pub(crate) fn surplus(&self) -> Vec<Digest> {
        self.state.lock().listed_surplus.iter().copied().collect()
    }

    /// Whether a list is empty although more blobs are missing or surplus, so that a scan has to find them.
    pub(crate) fn needs_scan(&self) -> bool {
        let state = self.state.lock();
        let must_list_missing = state.listed_missing.is_empty() && !state.missing.is_empty();
        let must_list_surplus = state.listed_surplus.is_empty() && !state.surplus.is_empty();
        must_list_missing || must_list_surplus
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::Algorithm;

    use super::*;

    fn digest(number: u8) -> Digest {
        Digest::of(Algorithm::Sha256, &[number])
    }

    fn counts(blobs: &LocalBlobs) -> [u64; 5] {
        let counts = blobs.counts();
        [counts.held, counts.held_bytes, counts.missing, counts.missing_bytes, counts.surplus]
    }

    #[test]
    fn counts_follow_what_comes() {
        let blobs = LocalBlobs::default();
        blobs.record(&digest(1), 10, Presence::Held);
        blobs.record(&digest(2), 20, Presence::Missing);
        blobs.record(&digest(2), 20, Presence::Missing);
        blobs.record(&digest(3), 30, Presence::Surplus);
        assert_eq!(counts(&blobs), [1, 10, 1, 20, 1]);
        assert_eq!(blobs.missing(10, |_| false), [(digest(2), 20)]);
        assert_eq!(blobs.surplus(), [digest(3)]);
        blobs.stored(&digest(2));
        blobs.forget(&digest(3));
        assert_eq!(counts(&blobs), [2, 30, 0, 0, 0]);
        assert!(blobs.missing(10, |_| false).is_empty() && blobs.surplus().is_empty());
        blobs.record(&digest(1), 10, Presence::Elsewhere);
        assert_eq!(counts(&blobs), [1, 20, 0, 0, 0]);
    }

    #[test]
    fn what_is_nowhere_is_told_until_it_comes() {
        let blobs = LocalBlobs::default();
        let counts =
            |blobs: &LocalBlobs| (blobs.counts().missing, blobs.counts().nowhere, blobs.counts().nowhere_bytes);
        blobs.nowhere(&digest(1));
        assert_eq!(counts(&blobs), (0, 0, 0));
        blobs.record(&digest(1), 10, Presence::Missing);
        blobs.nowhere(&digest(1));
        blobs.record(&digest(1), 10, Presence::Missing);
        blobs.record(&digest(2), 20, Presence::Missing);
        assert_eq!(counts(&blobs), (2, 1, 10));
        blobs.stored(&digest(1));
        blobs.forget_missing(&digest(1));
        assert_eq!((blobs.is_held(&digest(1)), counts(&blobs)), (true, (1, 0, 0)));
        blobs.nowhere(&digest(2));
        blobs.compared(&ScannedBlobs::default(), Compared::default());
        assert_eq!(counts(&blobs), (0, 0, 0));
    }

    #[test]
    fn what_a_comparison_does_not_see_is_forgotten() {
        let blobs = LocalBlobs::default();
        blobs.record(&digest(1), 10, Presence::Held);
        blobs.record(&digest(2), 20, Presence::Missing);
        let mut seen = ScannedBlobs::default();
        seen.add(&digest(1));
        blobs.compared(&seen, Compared { layout: 7, rules: 8 });
        assert_eq!(counts(&blobs), [1, 10, 0, 0, 0]);
        assert_eq!((blobs.counts().layout_revision, blobs.counts().rules_revision), (7, 8));
    }

    #[test]
    fn a_blob_that_no_repository_names_yet_is_not_counted() {
        let blobs = LocalBlobs::default();
        blobs.stored(&digest(1));
        assert_eq!(counts(&blobs), [0; 5]);
    }
}
