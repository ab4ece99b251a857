//! How long an operation takes: as a histogram for metrics, and as the recent median for problems.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

/// How many of the last measurements count for the median, and for how long.
const RECENT_MAX: usize = 50;
const RECENT_FOR: Duration = Duration::from_secs(60);

/// Fewer measurements say too little.
const RECENT_MIN: usize = 5;

/// The durations of one kind of operation. Clones share them.
#[derive(Clone)]
pub struct Latency {
    histogram: Histogram,
    recent: Arc<Mutex<VecDeque<(Instant, Duration)>>>,
}

impl Default for Latency {
    fn default() -> Self {
        // From half a millisecond to 16 seconds.
        Self { histogram: Histogram::new(exponential_buckets(0.0005, 2.0, 16)), recent: Arc::default() }
    }
}

impl Latency {
    /// Records one operation.
    pub fn observe(&self, duration: Duration) {
        self.histogram.observe(duration.as_secs_f64());
        let mut recent = self.recent.lock();
        if recent.len() == RECENT_MAX {
            recent.pop_front();
        }
        recent.push_back((Instant::now(), duration));
    }

    /// All operations so far, in seconds.
    pub fn histogram(&self) -> Histogram {
        self.histogram.clone()
    }

    /// The median of the last operations; `None` if there were too few in the last minute.
    pub fn recent_median(&self) -> Option<Duration> {
        let recent = self.recent.lock().clone();
        let mut durations: Vec<_> =
            recent.into_iter().filter(|(at, _)| at.elapsed() < RECENT_FOR).map(|(_, duration)| duration).collect();
        durations.sort_unstable();
        (durations.len() >= RECENT_MIN).then(|| durations[durations.len() / 2])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_needs_several_measurements_and_follows_the_last_ones() {
        let latency = Latency::default();
        let observe = |count, ms| (0..count).for_each(|_| latency.observe(Duration::from_millis(ms)));
        observe(RECENT_MIN - 1, 900);
        assert_eq!(latency.recent_median(), None);
        observe(1000, 900);
        observe(RECENT_MAX / 2 + 1, 2);
        assert_eq!(latency.recent_median(), Some(Duration::from_millis(2)));
    }
}
