//! Limits the speed of work that no client waits for.

use std::num::NonZeroU32;

use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};

/// The unit of the limiter, in bytes. With this unit, a limit of up to four terabytes per second fits into its 32 bits.
const UNIT: u64 = 1024;

/// A limit in bytes per second for everything that shares it. Unused capacity is kept for one second.
#[derive(Debug)]
pub(crate) struct Rate {
    limiter: DefaultDirectRateLimiter,
    burst: u32,
}

impl Rate {
    /// Allows this many bytes per second, but at least [`UNIT`].
    pub(crate) fn new(bytes: u64) -> Self {
        let burst = NonZeroU32::new(units(bytes)).unwrap_or(NonZeroU32::MIN);
        Self { limiter: RateLimiter::direct(Quota::per_second(burst)), burst: burst.get() }
    }

    /// Waits until this many bytes are allowed.
    pub(crate) async fn wait(&self, bytes: usize) {
        let mut left = units(bytes as u64);
        while left > 0 {
            let batch = NonZeroU32::new(left.min(self.burst)).unwrap_or(NonZeroU32::MIN);
            // The limiter only refuses more than a second's worth, and a batch is never larger than that.
            let _ = self.limiter.until_n_ready(batch).await;
            left -= batch.get();
        }
    }
}

fn units(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(UNIT)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[tokio::test]
    async fn what_goes_beyond_a_seconds_worth_waits() {
        let rate = Rate::new(100 * UNIT);
        let began = Instant::now();
        rate.wait(100 * UNIT as usize).await;
        rate.wait(50 * UNIT as usize).await;
        assert!(began.elapsed().as_millis() >= 400, "{:?}", began.elapsed());
    }
}
