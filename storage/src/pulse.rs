//! Shows whether a writer thread makes progress: how long it has been busy with its current work.
//!
//! The value is read without a lock, because a caller that checks for a hanging disk must not hang as well.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// When a writer thread started its current work. Only that thread updates the value; any thread can read it.
pub(crate) struct Pulse {
    created: Instant,
    /// When the current work started, on the clock of [`Pulse::now_ms`]; 0 while the thread is idle.
    since_ms: AtomicU64,
}

impl Default for Pulse {
    fn default() -> Self {
        Pulse { created: Instant::now(), since_ms: AtomicU64::new(0) }
    }
}

impl Pulse {
    /// Records that the thread starts some work.
    pub(crate) fn begin(&self) {
        self.since_ms.store(self.now_ms(), Ordering::Relaxed);
    }

    /// Records that the thread has finished its work.
    pub(crate) fn end(&self) {
        self.since_ms.store(0, Ordering::Relaxed);
    }

    /// How long the thread has been busy; zero while it is idle.
    pub(crate) fn busy_for(&self) -> Duration {
        match self.since_ms.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            since_ms => Duration::from_millis(self.now_ms().saturating_sub(since_ms)),
        }
    }

    /// The milliseconds since this was created, plus 1, because 0 means idle.
    fn now_ms(&self) -> u64 {
        1 + self.created.elapsed().as_millis() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_is_busy_from_the_beginning_of_a_piece_to_its_end() {
        let pulse = Pulse { created: Instant::now() - Duration::from_secs(60), since_ms: AtomicU64::new(0) };
        assert_eq!(pulse.busy_for(), Duration::ZERO);
        pulse.begin();
        assert!(pulse.busy_for() < Duration::from_secs(50), "the time before does not count");
        pulse.since_ms.store(1, Ordering::Relaxed);
        assert!(pulse.busy_for() >= Duration::from_secs(59));
        pulse.end();
        assert_eq!(pulse.busy_for(), Duration::ZERO);
    }
}
