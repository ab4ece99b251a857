//! Limits the requests to another registry, and sends fewer at a time while it reports a rate limit.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

/// How many requests wait for a response at a time.
const REQUESTS: u32 = 64;

/// How many do so after the registry has reported a rate limit.
const SLOWED_REQUESTS: u32 = 4;

/// For how long after the last report that applies.
const SLOWED_FOR: Duration = Duration::from_secs(60);

/// Decides when a request may begin.
pub(super) struct Pace {
    /// Only the first request in the queue asks for its share, so that a rate limit also applies to those that wait already.
    queue: tokio::sync::Mutex<()>,
    shares: Semaphore,
    limited_at: Mutex<Option<Instant>>,
}

impl Pace {
    pub(super) fn new() -> Self {
        Self { queue: Default::default(), shares: Semaphore::new(REQUESTS as usize), limited_at: Mutex::default() }
    }

    /// Waits until a request may begin. A request that keeps its turn while it is repeated goes before all new ones.
    pub(super) async fn turn(&self) -> SemaphorePermit<'_> {
        let _first = self.queue.lock().await;
        let is_slowed = self.limited_at.lock().is_some_and(|at| at.elapsed() < SLOWED_FOR);
        let share = if is_slowed { REQUESTS / SLOWED_REQUESTS } else { 1 };
        self.shares.acquire_many(share).await.expect("the semaphore is never closed")
    }

    /// Notes that the registry has refused a request because of a rate limit.
    pub(super) fn slow_down(&self) {
        *self.limited_at.lock() = Some(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_rate_limit_leaves_only_a_few_requests_at_a_time() {
        let pace = Pace::new();
        let count_turns = || Vec::from_iter(std::iter::from_fn(|| pace.turn().now_or_never())).len() as u32;
        assert_eq!(count_turns(), REQUESTS);
        pace.slow_down();
        assert_eq!(count_turns(), SLOWED_REQUESTS);
    }
}
