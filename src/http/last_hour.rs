//! Counts events in each minute of the last hour.

use parking_lot::Mutex;

use crate::values::timestamp::now;

/// The length of an hour in minutes.
pub(crate) const MINUTES: usize = 60;

/// The number of events in each of the last 60 minutes.
pub(crate) struct LastHour(Mutex<Counts>);

struct Counts {
    /// The count of each minute, the oldest first.
    counts: [u32; MINUTES],
    /// The minute that the last count belongs to, in minutes since the Unix epoch.
    newest: u64,
}

impl Default for LastHour {
    fn default() -> Self {
        Self(Mutex::new(Counts { counts: [0; MINUTES], newest: 0 }))
    }
}

impl LastHour {
    /// Counts an event that happens now.
    pub(crate) fn add(&self) {
        let mut counts = self.0.lock();
        counts.advance(this_minute());
        counts.counts[MINUTES - 1] += 1;
    }

    /// The counts, the oldest first. The last one is the current minute.
    pub(crate) fn counts(&self) -> Vec<u32> {
        let mut counts = self.0.lock();
        counts.advance(this_minute());
        counts.counts.to_vec()
    }
}

impl Counts {
    /// Shifts the counts so that the last one belongs to `minute`. Does nothing if the clock was set back.
    fn advance(&mut self, minute: u64) {
        let passed = minute.saturating_sub(self.newest).min(MINUTES as u64) as usize;
        self.counts.rotate_left(passed);
        self.counts[MINUTES - passed..].fill(0);
        self.newest = self.newest.max(minute);
    }
}

fn this_minute() -> u64 {
    now().as_secs() / 60
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_move_back_and_disappear_after_an_hour() {
        let mut counts = Counts { counts: [0; MINUTES], newest: 0 };
        counts.advance(1_000_000);
        counts.counts[MINUTES - 1] = 3;
        counts.advance(1_000_002);
        assert_eq!((counts.counts[MINUTES - 3], counts.counts[MINUTES - 1]), (3, 0));
        counts.advance(1_000_001);
        assert_eq!(counts.counts[MINUTES - 3], 3, "the clock was set back");
        counts.advance(1_000_060);
        assert_eq!(counts.counts, [0; MINUTES]);
    }
}
