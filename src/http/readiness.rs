//! Whether this node should receive requests.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Shared by the probes, the client port and the code that starts and stops a node. Cheap to clone.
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
    /// Requests in progress. `waiting` counts those that wait for their client to send more of the body or to accept
    /// more of the response.
    requests: AtomicUsize,
    waiting: AtomicUsize,
    /// When a client last sent or accepted bytes.
    moved: Mutex<Option<Instant>>,
}

/// A request in progress, until this is dropped.
pub(crate) struct InFlight {
    readiness: Readiness,
    waits: Cell<bool>,
}

impl InFlight {
    /// The request now waits for its client to send or accept more.
    pub(crate) fn waits(&self) {
        if !self.waits.replace(true) {
            self.readiness.shared.waiting.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// The client sent something that is now being processed.
    pub(crate) fn works(&self) {
        if self.waits.replace(false) {
            self.readiness.shared.waiting.fetch_sub(1, Ordering::AcqRel);
        }
        self.moved();
    }

    /// The client sent or accepted bytes.
    pub(crate) fn moved(&self) {
        *self.readiness.shared.moved.lock() = Some(Instant::now());
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.readiness.shared.requests.fetch_sub(1, Ordering::AcqRel);
        if self.waits.get() {
            self.readiness.shared.waiting.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

impl Readiness {
    /// This node serves requests from now on: it has caught up once since its start, or found no majority for a while.
    /// Losing the majority later does not change this, because the node's state is still the best available.
    pub(crate) fn started(&self) {
        self.shared.started.store(true, Ordering::Release);
    }

    /// Records why this node is not in a cluster yet.
    pub(crate) fn waits(&self, reason: String) {
        *self.shared.waits_for.lock() = reason;
    }

    /// The last reason why this node was not in a cluster. Empty if there was none.
    pub(crate) fn waits_for(&self) -> String {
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

    /// Whether it serves requests.
    pub(crate) fn is_started(&self) -> bool {
        self.shared.started.load(Ordering::Acquire)
    }

    /// Whether it is stopping.
    pub(crate) fn is_stopping(&self) -> bool {
        self.shared.stopping.is_cancelled()
    }

    /// A token that is cancelled when this node begins to stop.
    pub(crate) fn stopping(&self) -> CancellationToken {
        self.shared.stopping.clone()
    }

    /// Whether it should receive requests.
    pub(crate) fn is_ready(&self) -> bool {
        self.is_started() && !self.is_stopping()
    }

    /// Counts a request until the returned value is dropped.
    pub(crate) fn request(&self) -> InFlight {
        self.shared.requests.fetch_add(1, Ordering::AcqRel);
        InFlight { readiness: self.clone(), waits: Cell::new(false) }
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
        let moves = || self.shared.moved.lock().is_some_and(|moved| moved.elapsed() < max_wait);
        requests > waiting || (requests > 0 && moves())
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
        stalled.waits();
        *readiness.shared.moved.lock() = Instant::now().checked_sub(IDLE_TIMEOUT);
        assert!(readiness.is_busy(IDLE_TIMEOUT), "a request is being worked on");
        drop(working);
        assert!(!readiness.is_busy(IDLE_TIMEOUT));
        stalled.works();
        stalled.waits();
        assert!(readiness.is_busy(IDLE_TIMEOUT));
        drop(stalled);
        assert!(!readiness.is_busy(IDLE_TIMEOUT) && readiness.in_flight() == 0);
    }
}
