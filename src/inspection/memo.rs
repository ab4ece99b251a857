//! Remembers results within a number of bytes.

use std::hash::Hash;
use std::sync::Arc;

use quick_cache::Weighter;
use quick_cache::sync::Cache;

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

    /// The value for a key. `make` returns it with the size of its texts in bytes, while others wait for the same key. Errors are
    /// not remembered.
    pub(super) fn get<E>(&self, key: &K, make: impl FnOnce() -> Result<(V, usize), E>) -> Result<Arc<V>, E> {
        Ok(self.0.get_or_insert_with(key, || make().map(|(value, bytes)| (Arc::new(value), bytes)))?.0)
    }

    pub(super) fn put(&self, key: K, value: V, bytes: usize) {
        self.0.insert(key, (Arc::new(value), bytes));
    }
}
