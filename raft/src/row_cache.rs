//! Caches the rows that apply reads repeatedly. A lookup in the store searches sled's tree, and pushing a manifest
//! needs one for each of its layers.
//!
//! Only apply uses the cache, and only apply writes rows, on a single thread. So the cache is never stale.

use std::cell::RefCell;
use std::collections::BTreeSet;

use flotilla_storage::{Keyspace, PresentRows, Rows, StorageError};
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use crate::machine::StateRows;
use crate::state_machine::Reader;

/// The largest total size of keys and values, in bytes.
const CAPACITY_BYTES: u64 = 4 << 20;

/// The approximate number of rows that fit into [`CAPACITY_BYTES`].
const CAPACITY_ROWS: usize = 16 * 1024;

/// The cache of one node's state.
pub(crate) struct RowCache(Cache<Vec<u8>, Option<Vec<u8>>, BySize>);

#[derive(Clone)]
struct BySize;

impl Weighter<Vec<u8>, Option<Vec<u8>>> for BySize {
    fn weight(&self, key: &Vec<u8>, value: &Option<Vec<u8>>) -> u64 {
        (key.len() + value.as_ref().map_or(0, Vec::len)) as u64
    }
}

impl Default for RowCache {
    fn default() -> Self {
        Self(Cache::with_weighter(CAPACITY_ROWS, CAPACITY_BYTES, BySize))
    }
}

impl RowCache {
    /// Updates the cache after these rows were written.
    pub(crate) fn written(&self, rows: &Rows) {
        for (key, value) in rows {
            // Rows that were never read are not added: apply writes most rows once and never reads them.
            if self.0.peek(key).is_some() {
                self.0.insert(key.clone(), value.clone());
            }
        }
    }
}

/// A reader of the stored rows that uses the cache. Apply uses a new one for each batch of entries, and reads nothing
/// from it after it has written the batch.
pub(crate) struct Cached<'a> {
    store: &'a StateRows,
    cache: &'a RowCache,
    /// Rows that do not exist. A new row is looked up when a command checks it, and once more for the checksum.
    missing: RefCell<BTreeSet<Vec<u8>>>,
}

impl<'a> Cached<'a> {
    pub(crate) fn new(store: &'a StateRows, cache: &'a RowCache) -> Self {
        Self { store, cache, missing: RefCell::default() }
    }
}

/// Whether missing rows of this kind are looked up by every command, so that they are worth a place in the cache: the
/// few rows in `Meta`, and the next row of each journal.
fn is_often_missing(key: &[u8]) -> bool {
    let spaces = [Keyspace::Meta, Keyspace::Request, Keyspace::Change];
    spaces.iter().any(|space| key.first() == Some(&space.prefix()))
}

impl Reader for Cached<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        if let Some(known) = self.cache.0.get(key) {
            return Ok(known);
        }
        if self.missing.borrow().contains(key) {
            return Ok(None);
        }
        let found = self.store.get(key)?;
        if found.is_some() || is_often_missing(key) {
            self.cache.0.insert(key.to_vec(), found.clone());
        } else {
            self.missing.borrow_mut().insert(key.to_vec());
        }
        Ok(found)
    }

    fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Result<PresentRows, StorageError> {
        self.store.scan(prefix, after, limit)
    }
}

impl Reader for StateRows {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        (**self).get(key)
    }

    fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Result<PresentRows, StorageError> {
        (**self).scan(prefix, after, limit)
    }
}
