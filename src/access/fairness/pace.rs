//! Limits how slowly a body may be sent or read. Otherwise, a slow or stalled client would hold its connection, and
//! everything that belongs to it, forever.

use std::time::Duration;

use futures::FutureExt as _;
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use crate::process::platform;

/// The minimum average rate of an upload in bytes per second, once its first pause is used up. Far below any link in
/// use.
const RATE_MIN: u64 = 1024;

/// The minimum rate, in bytes per second, of a body that is held in memory until it is complete. Such a body must not
/// stay there for long.
const MEMORY_RATE_MIN: u64 = 64 * 1024;

/// The time spent waiting for one body, compared with the bytes that arrived.
#[derive(Debug)]
pub(crate) struct Pace {
    pause: Duration,
    rate_min: u64,
    waited: Duration,
    bytes: u64,
}

impl Pace {
    /// For a body that may stall for `pause` and must otherwise arrive at [`RATE_MIN`] or faster.
    pub(crate) fn new(pause: Duration) -> Self {
        Self { pause, rate_min: RATE_MIN, waited: Duration::ZERO, bytes: 0 }
    }

    /// For a body that is held in memory and must arrive at [`MEMORY_RATE_MIN`] or faster.
    pub(crate) fn in_memory(pause: Duration) -> Self {
        Self { rate_min: MEMORY_RATE_MIN, ..Self::new(pause) }
    }

    /// Waits for the next part of the body, for at most `limit`. Returns `None` if that took too long.
    pub(crate) async fn wait<T>(&mut self, limit: Duration, part: impl Future<Output = T>) -> Option<T> {
        if limit.is_zero() {
            // A timer takes at least a millisecond.
            return part.now_or_never();
        }
        let earned = self.pause + Duration::from_secs(self.bytes / self.rate_min);
        let began = Instant::now();
        let came = timeout(limit.min(self.pause).min(earned.saturating_sub(self.waited)), part).await;
        self.waited += began.elapsed();
        came.ok()
    }

    /// Counts bytes that arrived.
    pub(crate) fn stored(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
    }
}

/// Makes the kernel close a connection if its client accepts no data for three times `pause` while there is some to
/// send. actix-web has no limit of its own for that.
///
/// Three times, because a client that reads slowly but steadily can look stalled: its kernel only asks for more when
/// much of its buffer is free.
pub(crate) fn end_when_stalled(connection: &TcpStream, pause: Duration) {
    if let Err(error) = platform::limit_stall(&SockRef::from(connection), pause * 3) {
        tracing::warn!(%error, "cannot set the timeout for a client that stops reading");
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn a_body_that_trickles_is_ended_and_a_slow_one_is_not() {
        let pause = Duration::from_millis(40);
        let between = Duration::from_millis(5);
        for (bytes, is_ended) in [(1, true), (100_000, false)] {
            let mut pace = Pace::new(pause);
            let mut ended = false;
            for _ in 0..20 {
                ended |= pace.wait(pause, tokio::time::sleep(between)).await.is_none();
                pace.stored(bytes);
            }
            assert_eq!(ended, is_ended, "{bytes} bytes at a time");
        }
        assert!(Pace::new(between).wait(pause, pending::<()>()).await.is_none());
    }
}
