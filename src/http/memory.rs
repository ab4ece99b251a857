//! A memory budget that many requests share, so that their total use is limited.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::access::fairness::{Holder, PoolClient, PoolUsage};
use crate::http::error::HttpError;

/// How long a request waits for memory that other requests hold.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(10);

/// Shares of up to this many bytes, such as those of ordinary manifests, do not wait behind large ones. A quarter of
/// each budget is reserved for small shares, so that a few clients that send or read slowly do not block all others.
/// One client gets at most a quarter of that reserve.
const SMALL_MAX: usize = 128 << 10;

/// A number of bytes from which [`Share`]s are taken. Cheap to clone; clones use the same budget.
#[derive(Debug, Clone)]
pub(crate) struct Budget {
    /// The free bytes of the reserve for small shares.
    small: Arc<Semaphore>,
    /// The free bytes of the rest of the budget.
    large: Arc<Semaphore>,
    /// The size of the budget without the reserve, in bytes.
    large_max: usize,
    /// How many bytes of the reserve each client holds.
    reserved: Arc<Mutex<PoolUsage>>,
    /// How many bytes of the reserve one client may hold.
    reserved_max: usize,
}

impl Budget {
    /// A budget of `max` bytes, all of them free.
    pub(crate) fn new(max: usize) -> Self {
        let small_max = max / 4;
        let large_max = max - small_max;
        Self {
            small: Arc::new(Semaphore::new(small_max)),
            large: Arc::new(Semaphore::new(large_max)),
            large_max,
            reserved: Arc::default(),
            reserved_max: small_max / 4,
        }
    }

    /// Creates an empty share. It counts towards the client of the current task, if there is one.
    pub(crate) fn share(&self) -> Share {
        let reserved = self.reserved.clone();
        let reserved_max = self.reserved_max;
        let holder = PoolClient::current().map(|pool_client| pool_client.holder);
        Share {
            small: HeldPermits::of(&self.small),
            large: HeldPermits::of(&self.large),
            holder,
            reserved,
            reserved_max,
        }
    }

    /// Waits until `bytes` are free and takes them, but never more than the budget has for large shares.
    ///
    /// # Errors
    /// 429 if the bytes are not free within [`MEMORY_TIMEOUT`].
    pub(crate) async fn wait(&self, bytes: usize) -> Result<Share, HttpError> {
        let bytes = u32::try_from(bytes.min(self.large_max)).unwrap_or(u32::MAX);
        match timeout(MEMORY_TIMEOUT, Arc::clone(&self.large).acquire_many_owned(bytes)).await {
            Ok(Ok(permits)) => {
                let mut share = self.share();
                share.large.permits = Some(permits);
                Ok(share)
            }
            _ => Err(HttpError::busy("other requests use too much memory; try again later")),
        }
    }
}

/// The bytes of a [`Budget`] that one request holds. They are returned when this is dropped.
#[derive(Debug)]
pub(crate) struct Share {
    small: HeldPermits,
    large: HeldPermits,
    holder: Option<Holder>,
    reserved: Arc<Mutex<PoolUsage>>,
    reserved_max: usize,
}

/// The bytes that a share holds of one part of a budget: of the reserve for small shares, or of the rest.
#[derive(Debug)]
struct HeldPermits {
    free: Arc<Semaphore>,
    permits: Option<OwnedSemaphorePermit>,
}

impl HeldPermits {
    fn of(free: &Arc<Semaphore>) -> Self {
        Self { free: Arc::clone(free), permits: None }
    }

    fn bytes(&self) -> usize {
        self.permits.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    fn grow(&mut self, bytes: usize) -> bool {
        let Ok(bytes) = u32::try_from(bytes) else { return false };
        let Ok(taken) = Arc::clone(&self.free).try_acquire_many_owned(bytes) else { return false };
        match &mut self.permits {
            Some(permits) => permits.merge(taken),
            None => self.permits = Some(taken),
        }
        true
    }

    fn shrink_to(&mut self, bytes: usize) {
        if let Some(permits) = &mut self.permits {
            let excess = permits.num_permits().saturating_sub(bytes);
            drop(permits.split(excess));
        }
    }
}

impl Share {
    /// Takes `bytes` more. Returns false and takes nothing if the budget does not have them.
    pub(crate) fn grow(&mut self, bytes: usize) -> bool {
        let is_small = self.small.bytes() + self.large.bytes() + bytes <= SMALL_MAX;
        (is_small && self.grow_small(bytes)) || self.large.grow(bytes)
    }

    fn grow_small(&mut self, bytes: usize) -> bool {
        let Some(holder) = &self.holder else { return self.small.grow(bytes) };
        let mut reserved = self.reserved.lock();
        let fits = reserved.of(holder) + bytes <= self.reserved_max && self.small.grow(bytes);
        if fits && bytes > 0 {
            reserved.add(holder, bytes);
        }
        fits
    }

    /// Returns all but `bytes` to the budget.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        if let Some(holder) = &self.holder
            && self.small.bytes() > bytes
        {
            self.reserved.lock().remove(holder, self.small.bytes() - bytes);
        }
        self.small.shrink_to(bytes);
        self.large.shrink_to(bytes - self.small.bytes());
    }

    /// Counts `bytes` towards the budget until nothing uses them any more, for example until a response has been sent.
    ///
    /// # Errors
    /// 429 if the budget has no room for the bytes.
    pub(crate) fn hold(mut self, bytes: Vec<u8>) -> Result<Bytes, HttpError> {
        if !self.grow(bytes.len()) {
            return Err(HttpError::busy("too many responses are waiting for slow clients; try again later"));
        }
        Ok(Bytes::from_owner(BudgetedBytes { bytes, _share: self }))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

/// Bytes that count towards a budget until they are dropped.
struct BudgetedBytes {
    bytes: Vec<u8>,
    _share: Share,
}

impl AsRef<[u8]> for BudgetedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn shares_are_bounded_together_and_come_back() {
        let budget = Budget::new(4 * MIB);
        let mut one = budget.share();
        let mut other = budget.share();
        assert!(one.grow(2 * MIB));
        assert!(!other.grow(2 * MIB));
        assert!(other.grow(MIB));
        one.shrink_to(MIB);
        assert!(other.grow(MIB));
        assert!(!other.grow(MIB));
        drop(one);
        assert!(other.grow(MIB));
    }

    #[test]
    fn small_shares_do_not_wait_behind_large_ones() {
        let budget = Budget::new(4 * MIB);
        let mut large = budget.share();
        assert!(large.grow(3 * MIB) && !large.grow(1));
        let mut small: Vec<_> = (0..9).map(|_| budget.share()).collect();
        let fit = small.iter_mut().map(|share| share.grow(SMALL_MAX)).filter(|fits| *fits).count();
        assert_eq!(fit, 8, "a quarter of the budget");
    }

    #[tokio::test]
    async fn one_client_cannot_take_the_reserve_for_small_shares() {
        let budget = Budget::new(4 * MIB);
        let fill = async |name: &str| {
            let shares =
                async { (0..99).filter_map(|_| budget.share().hold(vec![0; SMALL_MAX]).ok()).collect::<Vec<_>>() };
            PoolClient { holder: Holder::Account(name.into()), turns: None }.scope(shares).await
        };
        let first = fill("ci").await;
        let second = fill("alice").await;
        assert_eq!((first.len(), second.len()), (24 + 2, 2));
        drop(first);
        assert_eq!(fill("ci").await.len(), 24 + 2);
    }

    #[tokio::test]
    async fn an_answer_counts_until_its_last_user_is_done() {
        let budget = Budget::new(4 * MIB);
        let bytes = budget.share().hold(vec![0; 2 * MIB]).unwrap();
        let copy = bytes.clone();
        drop(bytes);
        assert!(budget.share().hold(vec![0; 2 * MIB]).is_err());
        let mut waiting = std::pin::pin!(budget.wait(100 * MIB));
        assert!(futures::poll!(&mut waiting).is_pending());
        drop(copy);
        assert!(waiting.await.is_ok());
    }
}
