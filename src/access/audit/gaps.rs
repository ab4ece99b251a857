//! The periods for which records may be missing. Nodes pass them on with their copies, so no gap is lost with a node.

use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// With more gaps, the older half becomes a single one.
const GAPS_MAX: usize = 500;

/// Gaps of one kind that are closer than this are joined, in milliseconds.
const JOINED_WITHIN_MS: u64 = 60_000;

/// Why records may be missing. The names are stored, so they never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum GapCause {
    /// Changes were older than `audit.max_age`.
    Expired,
    /// Changes did not fit into `audit.max_size`.
    Displaced,
    /// A node ran an earlier release, or without logins.
    NotRecorded,
    /// The registry was restored from a backup.
    Restored,
    /// Another site took the pushes.
    OtherSite,
    /// The clock of a node differed from the time of the registry, so records have a later date.
    WrongClock,
    /// A node could not record a change, or its effects.
    Unwritten,
    /// A file with changes is missing or unreadable.
    Damaged,
    /// A node has ended without completing its records.
    Crashed,
    /// A member has not answered the search.
    Unreachable,
    /// A node has deleted records other than changes.
    ReadsDeleted,
    /// A node could not write such records, or they were lost with its disk.
    ReadsLost,
    /// Several causes, or one of a later release.
    #[serde(other)]
    Other,
}

impl GapCause {
    /// Whether changes may be among the missing records.
    pub(super) fn concerns_changes(self) -> bool {
        !matches!(self, Self::ReadsDeleted | Self::ReadsLost)
    }
}

/// A period for which records may be missing. Times are in milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Gap {
    pub(super) cause: GapCause,
    /// Empty if it concerns all nodes.
    pub(super) node: String,
    /// Set if it only concerns one account.
    pub(super) account: Option<String>,
    /// 0 if it has no known beginning.
    pub(super) from_ms: u64,
    pub(super) until_ms: u64,
}

impl Gap {
    pub(super) fn new(cause: GapCause, node: &str, from_ms: u64, until_ms: u64) -> Self {
        // A clock may have gone back in between.
        Self {
            cause,
            node: node.to_owned(),
            account: None,
            from_ms: from_ms.min(until_ms),
            until_ms: until_ms.max(from_ms),
        }
    }

    /// Whether it says that anything before its end may be missing.
    fn is_total(&self) -> bool {
        self.from_ms == 0 && matches!(self.cause, GapCause::Expired | GapCause::Other)
    }

    fn touches(&self, other: &Self) -> bool {
        self.cause == other.cause
            && self.node == other.node
            && self.account == other.account
            && self.from_ms <= other.until_ms.saturating_add(JOINED_WITHIN_MS)
            && other.from_ms <= self.until_ms.saturating_add(JOINED_WITHIN_MS)
    }
}

/// A set of gaps that never shrinks. Cheap to clone; clones share the set.
#[derive(Clone, Default)]
pub(super) struct Gaps(Arc<Mutex<Vec<Gap>>>);

impl Gaps {
    pub(super) fn add(&self, mut new: Gap) {
        let mut gaps = self.0.lock();
        if gaps.iter().any(|known| *known == new || (known.is_total() && known.until_ms >= new.until_ms)) {
            return;
        }
        while let Some(position) = gaps.iter().position(|known| known.touches(&new)) {
            let known = gaps.remove(position);
            new.from_ms = new.from_ms.min(known.from_ms);
            new.until_ms = new.until_ms.max(known.until_ms);
        }
        if new.is_total() {
            gaps.retain(|known| known.until_ms > new.until_ms);
        }
        gaps.push(new);
        gaps.sort_by_key(|gap| gap.until_ms);
        if gaps.len() > GAPS_MAX {
            let older = Gap::new(GapCause::Other, "", 0, gaps[GAPS_MAX / 2].until_ms);
            gaps.splice(..=GAPS_MAX / 2, [older]);
        }
    }

    /// All gaps, in the order of their ends.
    pub(super) fn all(&self) -> Vec<Gap> {
        self.0.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_gaps_are_joined_but_none_is_forgotten() {
        let gaps = Gaps::default();
        let times = Vec::from_iter((1..=2 * GAPS_MAX as u64).map(|number| number * 10 * JOINED_WITHIN_MS));
        for time_ms in times.iter().chain(&times) {
            gaps.add(Gap::new(GapCause::Crashed, "n1", *time_ms, time_ms + 1));
        }
        let kept = gaps.all();
        assert!(kept.len() <= GAPS_MAX);
        assert!(times.iter().all(|time_ms| kept.iter().any(|gap| (gap.from_ms..gap.until_ms).contains(time_ms))));
    }
}
