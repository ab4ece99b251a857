//! The sessions that have been ended by logging out. Sessions themselves are signed, and not stored.

use serde::{Deserialize, Serialize};

use super::{Applied, State, keys};
use crate::answer::Outcome;

/// How many ended sessions of one account are told apart from its other sessions.
const LISTED_MAX: usize = 64;

/// The ended sessions of one account. A session is named by the time at which it began, in milliseconds since the Unix
/// epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Logouts {
    /// The sessions that were ended last, in that order.
    listed: Vec<u64>,
    /// Every session that began before this time has ended. It covers those that no longer fit into the list.
    before_ms: u64,
}

impl Logouts {
    /// Whether a session has ended.
    pub fn has_ended(&self, issued_ms: u64) -> bool {
        issued_ms < self.before_ms || self.listed.contains(&issued_ms)
    }

    /// The first time from `now_ms` on that names no ended session. It is only later if a clock was ahead.
    pub fn first_unused_ms(&self, now_ms: u64) -> u64 {
        let mut issued_ms = now_ms.max(self.before_ms);
        while self.listed.contains(&issued_ms) {
            issued_ms += 1;
        }
        issued_ms
    }

    fn add(&mut self, issued_ms: u64) {
        if !self.has_ended(issued_ms) {
            self.listed.push(issued_ms);
        }
        if self.listed.len() > LISTED_MAX {
            self.before_ms = self.before_ms.max(self.listed.remove(0).saturating_add(1));
        }
    }
}

pub(super) fn record(state: &mut State<'_>, account: &str, issued_ms: u64) -> Applied {
    let mut logouts: Logouts = state.get(&keys::logouts(account))?.unwrap_or_default();
    logouts.add(issued_ms);
    state.put(keys::logouts(account), &logouts)?;
    Ok(Ok(Outcome::Done))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn sample() -> Logouts {
        Logouts { listed: vec![7, 9], before_ms: 5 }
    }

    #[test]
    fn an_ended_session_never_returns_and_a_new_one_always_works() {
        let mut logouts = Logouts::default();
        let mut ended = Vec::new();
        // The clock also runs backwards.
        for now_ms in (1000..1100).chain((500..600).rev()) {
            let issued_ms = logouts.first_unused_ms(now_ms);
            assert!(!logouts.has_ended(issued_ms));
            logouts.add(issued_ms);
            ended.push(issued_ms);
            assert!(ended.iter().all(|issued_ms| logouts.has_ended(*issued_ms)));
            assert!(logouts.listed.len() <= LISTED_MAX);
        }
    }

    #[test]
    fn logging_out_leaves_the_other_sessions() {
        let mut logouts = Logouts::default();
        logouts.add(20);
        assert!(!logouts.has_ended(10) && !logouts.has_ended(30));
    }
}
