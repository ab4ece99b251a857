//! How long an operation takes: as a histogram for metrics, and as the recent median for problems.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

/// How many of the latest measurements count for the median.
const RECENT_MAX: usize = 50;

/// How long a measurement counts for the median.
const RECENT_FOR: Duration = Duration::from_secs(60);

/// The fewest measurements that give a meaningful median.
const RECENT_MIN: usize = 5;

/// The durations of one kind of operation. Clones share them.
#[derive(Clone)]
pub struct Latency {
    histogram: Histogram,
    recent: Arc<Mutex<VecDeque<LatencySample>>>,
}

/// The measurement of one operation.
#[derive(Clone, Copy)]
struct LatencySample {
    recorded_at: Instant,
    duration: Duration,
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
        recent.push_back(LatencySample { recorded_at: Instant::now(), duration });
    }

    /// The durations of all operations so far, in seconds.
    pub fn histogram(&self) -> Histogram {
        self.histogram.clone()
    }

    /// The median of the last operations; `None` if there were too few in the last minute.
    pub fn recent_median(&self) -> Option<Duration> {
        let recent = self.recent.lock().clone();
        let unexpired = recent.into_iter().filter(|sample| sample.recorded_at.elapsed() < RECENT_FOR);
        let mut durations: Vec<_> = unexpired.map(|sample| sample.duration).collect();
        if durations.len() < RECENT_MIN {
            return None;
        }
        durations.sort_unstable();
        Some(durations[durations.len() / 2])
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
