//! Lets one request do some work while all others wait for it.
//!
//! A mutex would let them continue one by one, each only after the previous one has run. On a worker that serves a thousand
//! downloads, that takes many seconds.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

/// The right to do some work.
#[derive(Default)]
pub(super) struct WorkLock {
    is_taken: AtomicBool,
    ended: Notify,
}

/// Dropping it ends the turn.
pub(super) struct WorkGuard<'a>(&'a WorkLock);

impl WorkLock {
    /// Takes the turn if it is free. Otherwise returns `None` when it has ended. The work may not be done by then, because
    /// it can fail or be cancelled.
    pub(super) async fn take_or_wait(&self) -> Option<WorkGuard<'_>> {
        let ended = self.ended.notified();
        if !self.is_taken.swap(true, Ordering::SeqCst) {
            return Some(WorkGuard(self));
        }
        ended.await;
        None
    }
}

impl Drop for WorkGuard<'_> {
    fn drop(&mut self) {
        self.0.is_taken.store(false, Ordering::SeqCst);
        self.0.ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn no_request_waits_for_another_one_that_has_only_waited() {
        let turn = WorkLock::default();
        let taken = turn.take_or_wait().now_or_never().flatten().expect("it is free");
        let mut first = Box::pin(turn.take_or_wait());
        let mut second = Box::pin(turn.take_or_wait());
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        drop(taken);
        assert!(matches!(second.now_or_never(), Some(None)));
        assert!(turn.take_or_wait().now_or_never().flatten().is_some());
    }
}
