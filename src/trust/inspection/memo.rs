//! Remembers results within a number of bytes.

use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use quick_cache::Weighter;
use quick_cache::sync::{Cache, GuardResult};

use super::Unread;
use super::waiting::Waiter;

/// The memory of an entry without its texts, in bytes.
const ENTRY_BYTES: u64 = 400;

pub(super) struct Memo<K, V>(Cache<K, (Arc<V>, usize), ByBytes>);

#[derive(Clone)]
struct ByBytes;

impl<K, V> Weighter<K, (Arc<V>, usize)> for ByBytes {
    fn weight(&self, _: &K, (_, bytes): &(Arc<V>, usize)) -> u64 {
        ENTRY_BYTES + *bytes as u64
    }
}

impl<K: Eq + Hash + Clone, V> Memo<K, V> {
    pub(super) fn new(max_bytes: u64) -> Self {
        // With few expected items, the cache has one shard, in which the largest value fits.
        Self(Cache::with_weighter(16, max_bytes, ByBytes))
    }

    /// The value for a key. `make` returns it with the size of its texts in bytes. Others wait for the same key, each for as long
    /// as its `waiter` may. Errors are not remembered.
    pub(super) fn get<E: From<Unread>>(
        &self,
        key: &K,
        waiter: &Waiter,
        make: impl FnOnce() -> Result<(V, usize), E>,
    ) -> Result<Arc<V>, E> {
        let found = match self.0.get_value_or_guard(key, Some(Duration::ZERO)) {
            GuardResult::Timeout => self.0.get_value_or_guard(key, Some(waiter.step_aside())),
            found => found,
        };
        match found {
            GuardResult::Value((value, _)) => Ok(value),
            GuardResult::Guard(guard) => {
                let (value, bytes) = make()?;
                let value = Arc::new(value);
                // This fails if `put` has stored a value in the meantime.
                let _ = guard.insert((value.clone(), bytes));
                Ok(value)
            }
            GuardResult::Timeout => Err(Unread::late().into()),
        }
    }

    /// The value for a key, if it is remembered.
    pub(super) fn known(&self, key: &K) -> Option<Arc<V>> {
        self.0.get(key).map(|(value, _)| value)
    }

    pub(super) fn put(&self, key: K, value: V, bytes: usize) {
        self.0.insert(key, (Arc::new(value), bytes));
    }
}
