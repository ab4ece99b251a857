//! Counts the requests of a drill with `--through-url`, and finds out for how long they failed.
//!
//! A failure is dated by the start of its request. A request to a dead machine only ends when the client gives up, so
//! its end would measure the client's timeout and not the outage.

use std::time::{Duration, Instant};

use super::report::{FailingPeriod, MAX_EXAMPLES, Requests, millis};

/// Failures that are further apart belong to different periods. A proxy that retries hides an outage for some
/// seconds at a time, which must not split it.
const PERIOD_BREAK: Duration = Duration::from_secs(5);

/// The requests of the load.
#[derive(Debug)]
pub(crate) struct RequestTally {
    drill_began: Instant,
    /// `None` while nothing is measured.
    counts_from: Option<Instant>,
    sent: u64,
    /// When each failed request began. The fixed pace and the time limits of a drill bound their number.
    failures: Vec<Duration>,
    slowest: Duration,
}

impl RequestTally {
    pub(crate) fn new(drill_began: Instant) -> Self {
        Self { drill_began, counts_from: None, sent: 0, failures: Vec::new(), slowest: Duration::ZERO }
    }

    /// Counts the requests that begin from now on.
    pub(crate) fn open(&mut self, now: Instant) {
        self.counts_from = Some(now);
    }

    /// Stops counting.
    pub(crate) fn close(&mut self) {
        self.counts_from = None;
    }

    /// Records a request that has ended.
    pub(crate) fn add(&mut self, began: Instant, took: Duration, is_ok: bool) {
        if self.counts_from.is_none_or(|from| began < from) {
            return;
        }
        self.sent += 1;
        if is_ok {
            self.slowest = self.slowest.max(took);
        } else {
            self.failures.push(began.saturating_duration_since(self.drill_began));
        }
    }

    /// The results, for the report.
    pub(crate) fn shown(&self) -> Requests {
        let mut failures = self.failures.clone();
        failures.sort_unstable();
        let periods = failures.chunk_by(|earlier, later| later.saturating_sub(*earlier) <= PERIOD_BREAK);
        let periods = periods.filter_map(period);
        Requests {
            sent: self.sent,
            failed: failures.len() as u64,
            failing_for_ms: periods.clone().map(|period| period.last_at_ms - period.first_at_ms).fold(0.0, f64::max),
            slowest_ok_ms: millis(self.slowest),
            periods: periods.take(MAX_EXAMPLES).collect(),
        }
    }
}

fn period(sorted: &[Duration]) -> Option<FailingPeriod> {
    let (first, last) = sorted.first().zip(sorted.last())?;
    Some(FailingPeriod { first_at_ms: millis(*first), last_at_ms: millis(*last), failed: sorted.len() as u64 })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Measures from second 10 on. Each request has a start and a duration in seconds, and a result.
    fn tally(requests: &[(u64, u64, bool)]) -> Requests {
        let began = Instant::now();
        let mut tally = RequestTally::new(began);
        tally.open(began + Duration::from_secs(10));
        for (start, took, is_ok) in requests {
            tally.add(began + Duration::from_secs(*start), Duration::from_secs(*took), *is_ok);
        }
        tally.close();
        tally.add(began + Duration::from_secs(99), Duration::ZERO, false);
        tally.shown()
    }

    #[test]
    fn a_request_that_hangs_counts_from_its_start() {
        let seen = tally(&[(22, 0, false), (21, 2, true), (20, 5, false), (23, 5, false)]);
        assert_eq!((seen.sent, seen.failed, seen.failing_for_ms, seen.slowest_ok_ms), (4, 3, 3_000.0, 2_000.0));
        assert_eq!(seen.periods, [FailingPeriod { first_at_ms: 20_000.0, last_at_ms: 23_000.0, failed: 3 }]);
    }

    #[test]
    fn the_longest_period_of_failures_counts() {
        let seen =
            tally(&[(20, 0, false), (21, 0, false), (40, 0, false), (45, 0, false), (46, 0, false), (52, 0, false)]);
        assert_eq!((seen.failed, seen.failing_for_ms), (6, 6_000.0));
        assert_eq!(seen.periods.iter().map(|period| period.failed).collect::<Vec<_>>(), [2, 3, 1]);
    }

    #[test]
    fn requests_outside_of_the_measurement_do_not_count() {
        let seen = tally(&[(9, 5, false), (10, 1, true)]);
        assert_eq!((seen.sent, seen.failed, seen.failing_for_ms, seen.periods.len()), (1, 0, 0.0, 0));
    }
}
