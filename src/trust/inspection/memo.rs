//! A cache of results whose size is limited in bytes.

use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use quick_cache::Weighter;
use quick_cache::sync::{Cache, GuardResult};

use super::Unread;
use super::waiting::Waiter;

/// The memory of an entry without its texts, in bytes.
const ENTRY_BYTES: u64 = 400;

/// The number of entries that the cache is told to expect. With so few, it has one shard, in which the largest value
/// fits.
const EXPECTED_ENTRIES: usize = 16;

pub(super) struct Memo<K, V>(Cache<K, MemoEntry<V>, ByBytes>);

struct MemoEntry<V> {
    value: Arc<V>,
    /// The size of the texts in the value, in bytes.
    text_bytes: usize,
}

// A derived implementation would require `V: Clone`.
impl<V> Clone for MemoEntry<V> {
    fn clone(&self) -> Self {
        Self { value: self.value.clone(), text_bytes: self.text_bytes }
    }
}

#[derive(Clone)]
struct ByBytes;

impl<K, V> Weighter<K, MemoEntry<V>> for ByBytes {
    fn weight(&self, _: &K, entry: &MemoEntry<V>) -> u64 {
        ENTRY_BYTES + entry.text_bytes as u64
    }
}

impl<K: Eq + Hash + Clone, V> Memo<K, V> {
    pub(super) fn new(max_bytes: u64) -> Self {
        Self(Cache::with_weighter(EXPECTED_ENTRIES, max_bytes, ByBytes))
    }

    /// Returns the value for a key, and calls `make` if there is none. `make` returns the value with the size of its
    /// texts in bytes. Meanwhile, other requests for the same key wait, each for as long as its `waiter` allows. Errors
    /// are not remembered.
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
            GuardResult::Value(entry) => Ok(entry.value),
            GuardResult::Guard(guard) => {
                let (value, text_bytes) = make()?;
                let value = Arc::new(value);
                // This fails if `put` has stored a value in the meantime.
                let _ = guard.insert(MemoEntry { value: value.clone(), text_bytes });
                Ok(value)
            }
            GuardResult::Timeout => Err(Unread::late().into()),
        }
    }

    /// The value for a key, if it is remembered.
    pub(super) fn known(&self, key: &K) -> Option<Arc<V>> {
        self.0.get(key).map(|entry| entry.value)
    }

    pub(super) fn put(&self, key: K, value: V, text_bytes: usize) {
        self.put_shared(key, Arc::new(value), text_bytes);
    }

    /// As [`Self::put`], for a value that the caller still needs.
    pub(super) fn put_shared(&self, key: K, value: Arc<V>, text_bytes: usize) {
        self.0.insert(key, MemoEntry { value, text_bytes });
    }
}
