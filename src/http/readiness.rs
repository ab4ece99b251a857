//! Whether this node should receive requests.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Whether a node is starting, ready or stopping, and which requests it has in progress. The probes, the client port
/// and the code that starts and stops the node share it. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Readiness {
    shared: Arc<ReadinessState>,
}

#[derive(Default)]
struct ReadinessState {
    started: AtomicBool,
    waits_for: Mutex<String>,
    caught_up: AtomicBool,
    stopping: CancellationToken,
    /// The number of requests in progress.
    requests: AtomicUsize,
    /// The number of requests that wait for their client to send more of the body or to accept more of the response.
    waiting: AtomicUsize,
    /// When a client last sent or accepted bytes.
    last_progress: Mutex<Option<Instant>>,
}

/// A request in progress, until this is dropped.
pub(crate) struct InFlight {
    readiness: Readiness,
    is_waiting: Cell<bool>,
}

impl InFlight {
    /// Records that the request waits for its client to send or accept more bytes.
    pub(crate) fn mark_waiting(&self) {
        if !self.is_waiting.replace(true) {
            self.readiness.shared.waiting.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Records that the client has sent something, which this node is processing.
    pub(crate) fn mark_working(&self) {
        if self.is_waiting.replace(false) {
            self.readiness.shared.waiting.fetch_sub(1, Ordering::AcqRel);
        }
        self.note_progress();
    }

    /// Records that the client has sent or accepted bytes.
    pub(crate) fn note_progress(&self) {
        *self.readiness.shared.last_progress.lock() = Some(Instant::now());
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.readiness.shared.requests.fetch_sub(1, Ordering::AcqRel);
        if self.is_waiting.get() {
            self.readiness.shared.waiting.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

impl Readiness {
    /// Records that this node serves requests: it has caught up once since its start, or found no majority for a while.
    /// Losing the majority later does not change this, because the node's state is still the best available.
    pub(crate) fn started(&self) {
        self.shared.started.store(true, Ordering::Release);
    }

    /// Records why this node is not in a cluster yet.
    pub(crate) fn set_wait_reason(&self, reason: String) {
        *self.shared.waits_for.lock() = reason;
    }

    /// The last reason why this node was not in a cluster. Empty if there was none.
    pub(crate) fn wait_reason(&self) -> String {
        self.shared.waits_for.lock().clone()
    }

    /// Records that this node's state has been up to date since its start.
    pub(crate) fn caught_up(&self) {
        self.shared.caught_up.store(true, Ordering::Release);
    }

    /// Whether this node's state has been up to date since its start.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.shared.caught_up.load(Ordering::Acquire)
    }

    /// Marks this node as stopping.
    pub(crate) fn stop(&self) {
        self.shared.stopping.cancel();
    }

    /// Whether this node has started to serve requests.
    pub(crate) fn is_started(&self) -> bool {
        self.shared.started.load(Ordering::Acquire)
    }

    /// Whether this node is stopping.
    pub(crate) fn is_stopping(&self) -> bool {
        self.shared.stopping.is_cancelled()
    }

    /// A token that is cancelled when this node begins to stop.
    pub(crate) fn stopping(&self) -> CancellationToken {
        self.shared.stopping.clone()
    }

    /// Whether this node should receive requests.
    pub(crate) fn is_ready(&self) -> bool {
        self.is_started() && !self.is_stopping()
    }

    /// Counts a request until the returned value is dropped.
    pub(crate) fn request(&self) -> InFlight {
        self.shared.requests.fetch_add(1, Ordering::AcqRel);
        InFlight { readiness: self.clone(), is_waiting: Cell::new(false) }
    }

    /// The number of requests in progress.
    pub(crate) fn in_flight(&self) -> usize {
        self.shared.requests.load(Ordering::Acquire)
    }

    /// Whether a stopping node should wait: a request is being processed, or a client sent or accepted bytes within
    /// `max_wait`. A slow client accepts many bytes at a time, and then none for some seconds.
    pub(crate) fn is_busy(&self, max_wait: Duration) -> bool {
        let requests = self.in_flight();
        let waiting = self.shared.waiting.load(Ordering::Acquire);
        let has_progress = || self.shared.last_progress.lock().is_some_and(|last| last.elapsed() < max_wait);
        requests > waiting || (requests > 0 && has_progress())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

    #[test]
    fn only_clients_that_still_move_are_waited_for() {
        let readiness = Readiness::default();
        assert!(!readiness.is_busy(IDLE_TIMEOUT));
        let stalled = readiness.request();
        let working = readiness.request();
        stalled.mark_waiting();
        *readiness.shared.last_progress.lock() = Instant::now().checked_sub(IDLE_TIMEOUT);
        assert!(readiness.is_busy(IDLE_TIMEOUT), "a request is being worked on");
        drop(working);
        assert!(!readiness.is_busy(IDLE_TIMEOUT));
        stalled.mark_working();
        stalled.mark_waiting();
        assert!(readiness.is_busy(IDLE_TIMEOUT));
        drop(stalled);
        assert!(!readiness.is_busy(IDLE_TIMEOUT) && readiness.in_flight() == 0);
    }
}
