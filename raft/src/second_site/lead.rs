//! Which site led last (docs/adr/0030). Encoded by position.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// A period in which one site takes the pushes. Every take-over and hand-over begins a new lead.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lead {
    /// A counter that every take-over and hand-over raises. It is 0 for the first site, and for a site that took over
    /// with release 0.14.
    pub number: u64,
    /// Whether the lead began without the consent of the other site.
    pub is_take_over: bool,
    /// When the lead began, in milliseconds since the Unix epoch; 0 for the first site.
    pub time_ms: u64,
    /// The id of the cluster at which the lead began.
    pub site: Uuid,
    /// The account that took over; empty after a hand-over.
    pub by: String,
}

impl Lead {
    /// Whether this lead replaces `other`. Both sites compare the same values, so wrong clocks cannot make them
    /// disagree.
    pub fn is_after(&self, other: &Self) -> bool {
        self.rank() > other.rank()
    }

    /// Returns the later of two leads, or `self` if neither is later.
    pub fn later(self, other: Self) -> Self {
        if other.is_after(&self) { other } else { self }
    }

    /// The sort key of leads: the number decides first, then a take-over wins, then the later time.
    fn rank(&self) -> (u64, bool, u64) {
        (self.number, self.is_take_over, self.time_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_decides_first_then_a_take_over_and_then_the_time() {
        let lead = |number, is_take_over, time_ms| Lead { number, is_take_over, time_ms, ..Lead::default() };
        let ordered = [lead(0, false, 0), lead(0, true, 9), lead(1, false, 8), lead(1, true, 2), lead(1, true, 3)];
        for pair in ordered.windows(2) {
            assert!(pair[1].is_after(&pair[0]) && !pair[0].is_after(&pair[1]), "{pair:?}");
        }
        assert!(!ordered[3].is_after(&ordered[3]));
    }
}
