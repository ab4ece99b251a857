//! What has happened to the clock of the state: gaps in which nothing ran, and resets after a date in the future
//! (docs/adr/0033). All times are milliseconds since the Unix epoch. Encoded by position.

use serde::{Deserialize, Serialize};

/// Two entries that are further apart than this have a gap between them. A leader writes at least one entry an hour.
pub const GAP_MIN_MS: u64 = 24 * 60 * 60 * 1000;

/// How long automatic deletions wait after a gap.
pub const GAP_PAUSE_MS: u64 = 60 * 60 * 1000;

/// A time that is further ahead of the clocks than this is in the future.
pub const AHEAD_MAX_MS: u64 = 10 * 60 * 1000;

/// The most gaps that are kept apart.
const GAPS_MAX: usize = 128;

/// The most resets that are remembered. A later reset also keeps the times before an earlier one out of the future.
const RESETS_MAX: usize = 16;

/// A time without any entry: the cluster had no power or no quorum, its disks were restored, or its clocks jumped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClockGap {
    /// The time of the last entry before the gap.
    pub from_ms: u64,
    /// The time of the first entry after the gap.
    pub until_ms: u64,
}

impl ClockGap {
    /// The gap between two entries, if there is one. A state without any entry has the time 0.
    pub fn between(from_ms: u64, until_ms: u64) -> Option<Self> {
        let gap = Self { from_ms, until_ms };
        if from_ms > 0 && gap.length_ms() > GAP_MIN_MS { Some(gap) } else { None }
    }

    /// How long the gap has lasted.
    pub fn length_ms(self) -> u64 {
        self.until_ms.saturating_sub(self.from_ms)
    }

    /// Until when automatic deletions wait.
    pub fn pause_ends_ms(self) -> u64 {
        self.until_ms.saturating_add(GAP_PAUSE_MS)
    }
}

/// An entry that has set the clock of the state back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClockReset {
    /// The revision of the entry.
    pub(crate) revision: u64,
    /// The clock before the entry.
    pub(crate) from_ms: u64,
    /// The clock after the entry.
    pub(crate) to_ms: u64,
}

/// A change to the clock of the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClockAction {
    /// Records gaps from the time before [`crate::level::CLOCKS`], which the state could not record by itself.
    RecordGaps(Vec<ClockGap>),
    /// Sets the clock back to the time of the proposal, and begins to correct the rows with later times. If there are
    /// too many for one entry, the answer is [`crate::Outcome::Unfinished`].
    Reset,
    /// Continues to correct the rows after a reset, and never begins one.
    Resume,
}

/// The gaps and the resets, each oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockHistory {
    gaps: Vec<ClockGap>,
    resets: Vec<ClockReset>,
}

impl ClockHistory {
    /// The gaps, oldest first. They do not overlap.
    pub fn gaps(&self) -> &[ClockGap] {
        &self.gaps
    }

    /// The times to which the clock was set back, in the order of the resets.
    pub fn reset_times_ms(&self) -> Vec<u64> {
        self.resets.iter().map(|reset| reset.to_ms).collect()
    }

    /// Adds a gap. Adding the same gap again changes nothing.
    pub(crate) fn add_gap(&mut self, gap: ClockGap) {
        self.gaps.push(gap);
        self.gaps.sort_unstable();
        self.gaps.dedup_by(|later, earlier| {
            let overlaps = later.from_ms <= earlier.until_ms;
            if overlaps {
                earlier.until_ms = earlier.until_ms.max(later.until_ms);
            }
            overlaps
        });
        if self.gaps.len() > GAPS_MAX {
            // The oldest gap moves up to the next one. That can only make an old pull look more recent.
            let oldest = self.gaps.remove(0);
            self.gaps[0].from_ms = self.gaps[0].from_ms.saturating_sub(oldest.length_ms());
        }
    }

    /// Adds a reset, and cuts the gaps off at the new time. What is left of a jump may have been a real gap.
    pub(crate) fn add_reset(&mut self, reset: ClockReset) {
        let gaps = std::mem::take(&mut self.gaps).into_iter();
        self.gaps = gaps.filter_map(|gap| ClockGap::between(gap.from_ms, gap.until_ms.min(reset.to_ms))).collect();
        self.resets.push(reset);
        if self.resets.len() > RESETS_MAX {
            self.resets.remove(0);
        }
    }

    /// The gap because of which automatic deletions wait at this time, if any.
    pub(crate) fn pausing_gap(&self, now_ms: u64) -> Option<ClockGap> {
        self.gaps.last().copied().filter(|gap| now_ms < gap.pause_ends_ms())
    }

    /// The latest time from which the clock was set back; 0 if it never was.
    pub fn highest_ms(&self) -> u64 {
        self.resets.iter().map(|reset| reset.from_ms).max().unwrap_or(0)
    }

    /// Corrects the time that was recorded at a revision: nothing can have happened after a later reset.
    pub fn corrected_ms(&self, revision: u64, time_ms: u64) -> u64 {
        let later_resets = self.resets.iter().filter(|reset| reset.revision > revision);
        later_resets.map(|reset| reset.to_ms).fold(time_ms, u64::min)
    }
}

/// The clock of the state, compared with the clocks of the nodes at one moment.
#[derive(Debug, Clone)]
pub struct Timeline {
    /// The time by the clocks of a majority, or by this node's clock if they are not known.
    pub now_ms: u64,
    /// The clock of the state.
    pub state_ms: u64,
    /// Whether rows are still being corrected after a reset.
    pub is_resetting: bool,
    /// Includes a gap that lasts until now, and that no entry has ended yet.
    history: ClockHistory,
}

impl Timeline {
    pub(crate) fn new(now_ms: u64, state_ms: u64, is_resetting: bool, mut history: ClockHistory) -> Self {
        if let Some(gap) = ClockGap::between(state_ms, now_ms) {
            history.add_gap(gap);
        }
        Self { now_ms, state_ms, is_resetting, history }
    }

    /// Whether the clock of the state is in the future.
    pub fn is_ahead(&self) -> bool {
        self.state_ms > self.now_ms.saturating_add(AHEAD_MAX_MS)
    }

    /// The gap because of which automatic deletions wait, if any.
    pub fn pausing_gap(&self) -> Option<ClockGap> {
        self.history.pausing_gap(self.now_ms)
    }

    /// The last gap, if there has been any.
    pub fn last_gap(&self) -> Option<ClockGap> {
        self.history.gaps.last().copied()
    }

    /// Whether things may be deleted automatically because of their age.
    pub fn allows_deletions(&self) -> bool {
        !self.is_ahead() && !self.is_resetting && self.pausing_gap().is_none()
    }

    /// The latest time that is unlikely to come from a jump of the clocks.
    pub fn trusted_ms(&self) -> u64 {
        match self.pausing_gap() {
            Some(gap) => gap.from_ms.min(self.now_ms),
            // Without a state, there is nothing to compare this node's clock with.
            None if self.state_ms == 0 => 0,
            None => self.now_ms,
        }
    }

    /// For how long the cluster has been running since a time, in milliseconds.
    pub fn running_since_ms(&self, since_ms: u64) -> u64 {
        let overlap_ms = |gap: &ClockGap| gap.until_ms.min(self.now_ms).saturating_sub(gap.from_ms.max(since_ms));
        let gaps_ms: u64 = self.history.gaps.iter().map(overlap_ms).sum();
        self.now_ms.saturating_sub(since_ms).saturating_sub(gaps_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = GAP_MIN_MS;

    fn history(gaps: &[(u64, u64)]) -> ClockHistory {
        let mut history = ClockHistory::default();
        for (from, until) in gaps {
            history.add_gap(ClockGap { from_ms: from * DAY, until_ms: until * DAY });
        }
        history
    }

    #[test]
    fn days_in_gaps_do_not_count_as_running() {
        let timeline = Timeline::new(100 * DAY, 90 * DAY, false, history(&[(10, 50), (60, 62), (10, 50), (40, 52)]));
        let running_days = |since| timeline.running_since_ms(since * DAY) / DAY;
        assert_eq!([5, 20, 61, 89, 95, 200].map(running_days), [41, 36, 28, 1, 0, 0]);
    }

    #[test]
    fn deletions_wait_from_the_moment_of_a_jump_until_an_hour_after_its_first_entry() {
        let allows = |now_ms, state_ms, gaps| Timeline::new(now_ms, state_ms, false, history(gaps)).allows_deletions();
        assert!(allows(11 * DAY, 10 * DAY, &[]));
        assert!(!allows(50 * DAY, 10 * DAY, &[]), "no entry has recorded the gap yet");
        assert!(!allows(50 * DAY + GAP_PAUSE_MS - 1, 50 * DAY, &[(10, 50)]));
        assert!(allows(50 * DAY + GAP_PAUSE_MS, 50 * DAY, &[(10, 50)]));
        assert!(!allows(10 * DAY, 10 * DAY + 2 * AHEAD_MAX_MS, &[]), "the state is ahead");
    }

    #[test]
    fn the_time_before_a_gap_is_trusted_until_the_pause_ends() {
        let trusted = |now_ms, state_ms| Timeline::new(now_ms, state_ms, false, history(&[(10, 50)])).trusted_ms();
        assert_eq!(trusted(50 * DAY + 5, 50 * DAY), 10 * DAY);
        assert_eq!(trusted(11 * DAY, 50 * DAY), 10 * DAY);
        assert_eq!(trusted(51 * DAY + 5, 51 * DAY), 51 * DAY + 5);
    }

    #[test]
    fn no_day_of_a_gap_is_forgotten_at_the_limit() {
        let weekends = Vec::from_iter((1..=300).map(|week| (7 * week, 7 * week + 2)));
        let history = history(&weekends);
        assert_eq!(history.gaps().len(), GAPS_MAX);
        assert_eq!(history.gaps().iter().map(|gap| gap.length_ms()).sum::<u64>(), 600 * DAY);
    }

    #[test]
    fn a_reset_cuts_off_the_gaps_and_the_times_before_it() {
        let mut history = history(&[(1, 3), (10, 400), (500, 900)]);
        history.add_reset(ClockReset { revision: 7, from_ms: 900 * DAY, to_ms: 50 * DAY });
        assert_eq!(history.gaps(), self::history(&[(1, 3), (10, 50)]).gaps());
        assert_eq!(history.corrected_ms(6, 400 * DAY), 50 * DAY);
        assert_eq!(history.corrected_ms(6, 9 * DAY), 9 * DAY);
        assert_eq!(history.corrected_ms(8, 400 * DAY), 400 * DAY);
    }
}
