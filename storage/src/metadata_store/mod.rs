//! The rows of the registry's state: ordered, written in atomic batches, read by many threads.
//!
//! The rows are stored in a sled database `state-<generation>`. A snapshot from another node is installed as a new
//! generation while the current one is in use. sled reuses the space of deleted rows, but does not give it back, so a
//! new generation is also the only way to free disk space.
//!
//! Writes first go to a memtable, and some hundred milliseconds later to sled, many at a time. sled syncs for each
//! batch, but no row needs to be durable before the next flush, since the Raft log is replayed after a crash.

mod cleaner;
mod drain;
mod gathered;
mod generation;
mod install;
mod memtable;
mod row_stream;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

use crate::database;
use crate::error::StorageError;
use crate::reserve;
use drain::BufferedDatabase;
use generation::Generation;
pub use install::Install;
use install::NewGeneration;
use row_stream::GenerationStream;
pub use row_stream::RowStream;

/// The rows of one atomic batch: a key with its new value, or `None` to delete it. If a key appears more than once, the
/// last value counts.
pub type Rows = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// Existing rows: a key with its value.
pub type PresentRows = Vec<(Vec<u8>, Vec<u8>)>;

/// The longest value in bytes. Callers split longer ones into several rows.
pub const MAX_VALUE_BYTES: usize = database::MAX_VALUE_BYTES;

/// The longest key in bytes.
pub const MAX_KEY_BYTES: usize = 2048;

/// About how many bytes sled stores with each row, besides its key and value.
const STORED_ROW_OVERHEAD_BYTES: u64 = 32;

/// About how many bytes sled needs to store a row once; 0 if there is no such row.
pub fn stored_row_bytes(key: &[u8], value: Option<&[u8]>) -> u64 {
    value.map_or(0, |value| (key.len() + value.len()) as u64 + STORED_ROW_OVERHEAD_BYTES)
}

/// The disk space of a store.
#[derive(Debug, Clone, Copy, Default)]
pub struct StateDiskUsage {
    /// The size of the files of the current generation.
    pub used_bytes: u64,
    /// The free space of their disk.
    pub free_bytes: u64,
}

/// How far a store has been written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WritePosition {
    /// The number of the current generation.
    pub generation: u64,
    /// The number of batches that have been written to that generation.
    pub batches: u64,
}

/// The rows of an open state: a [`MetadataStore`], or its stand-in in the simulation.
pub trait Metadata: Send + Sync {
    /// The value of a key.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError>;

    /// Up to `limit` rows whose keys begin with `prefix` and come after the full key `after`, in ascending order.
    ///
    /// The result is consistent, and other reads and writes continue. But only 4 MiB of writes fit into memory until
    /// the scan ends, so request at most some thousand rows at a time.
    fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Result<PresentRows, StorageError>;

    /// Writes one atomic batch. It can be read immediately, and is durable after the next [`Self::flush`].
    ///
    /// After a crash, the store has the state after some write, which includes at least everything before the last
    /// flush. Waits while more than 4 MiB are not in sled yet.
    ///
    /// # Errors
    /// Returns `TooLarge` if a key or value is too long; nothing is written then. Also fails if an earlier write has
    /// failed in the background.
    fn write(&self, rows: &Rows) -> Result<(), StorageError>;

    /// Makes everything written so far durable. Other threads may write in the meantime.
    ///
    /// # Errors
    /// After an error, treat nothing as durable that was not durable before the call.
    fn flush(&self) -> Result<(), StorageError>;

    /// The size of the keys and values that were written since the last flush began, in bytes.
    fn unflushed_bytes(&self) -> u64;

    /// Streams all rows while writes continue. The stream stays valid after an install.
    fn stream(&self) -> Result<Box<dyn RowStream>, StorageError>;

    /// Starts a new, empty generation. The current one stays in use.
    fn begin_install(&self) -> Result<Box<dyn Install>, StorageError>;

    /// How long the writer thread of the current generation has been busy with its current write; zero if it is idle.
    /// Never blocks for long.
    ///
    /// # Errors
    /// Returns the first error of any read or write. The store is then closed, and the node must stop.
    fn busy_for(&self) -> Result<Duration, StorageError>;

    /// How far the store has been written. This changes with each write and each install.
    fn write_position(&self) -> WritePosition;

    /// Closes the store, because a row that was read is damaged. From then on, [`Self::busy_for`] returns this
    /// reason.
    fn close(&self, reason: &StorageError);

    /// The number of the current generation.
    fn generation(&self) -> u64;

    /// The disk space that the store uses, and how much is free. Reads no rows.
    fn disk_usage(&self) -> Result<StateDiskUsage, StorageError>;
}

/// The state of one node. Clones share the store.
///
/// Any number of threads can read while one writes. A scan sees each batch completely or not at all. After any error of
/// sled, the store stays closed, and the node must stop.
#[derive(Clone)]
pub struct MetadataStore {
    inner: Arc<MetadataStoreInner>,
}

struct MetadataStoreInner {
    dir: std::path::PathBuf,
    current: RwLock<Arc<Generation>>,
    /// Locked while another generation is made durable and becomes the current one.
    switching: Mutex<()>,
    /// The number of the next install.
    next_generation: AtomicU64,
}

impl MetadataStore {
    /// Opens the newest complete generation in a data directory and deletes all others. Creates generation 1 if there
    /// is none.
    ///
    /// # Errors
    /// Returns `SyncNotDurable` if the program was linked incorrectly, and `Corrupt` if the marker of a generation is
    /// damaged.
    pub fn open(dir: &Path) -> Result<Self, StorageError> {
        let current = generation::open_newest(dir)?;
        let next_generation = AtomicU64::new(current.number() + 1);
        let current = RwLock::new(Arc::new(current));
        let switching = Mutex::default();
        Ok(MetadataStore {
            inner: Arc::new(MetadataStoreInner { dir: dir.to_path_buf(), current, switching, next_generation }),
        })
    }

    fn current(&self) -> Arc<Generation> {
        self.inner.current.read().clone()
    }

    fn dir(&self) -> &Path {
        &self.inner.dir
    }

    /// Marks a filled generation as complete and switches to it. The previous generation is deleted when its last
    /// stream is dropped.
    fn switch_to(&self, generation: Generation) -> Result<(), StorageError> {
        let _switching = self.inner.switching.lock();
        if generation.number() < self.current().number() {
            // After a restart, the highest complete generation is used, so a lower one must not become complete later.
            let number = generation.number();
            generation.retire();
            return Err(StorageError::Superseded { generation: number });
        }
        if let Err(error) = generation.mark_complete() {
            generation.retire();
            return Err(error);
        }
        let previous = std::mem::replace(&mut *self.inner.current.write(), Arc::new(generation));
        previous.retire();
        Ok(())
    }
}

impl Metadata for MetadataStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        self.current().get(key)
    }

    fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Result<PresentRows, StorageError> {
        self.current().scan(prefix, after, limit)
    }

    fn write(&self, rows: &Rows) -> Result<(), StorageError> {
        // The lock is held for the whole batch. Otherwise, during a switch, the batch could end up in the old
        // generation.
        let current = self.inner.current.read();
        current.write(rows)
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.current().flush()
    }

    fn unflushed_bytes(&self) -> u64 {
        self.current().unflushed_bytes()
    }

    fn stream(&self) -> Result<Box<dyn RowStream>, StorageError> {
        Ok(Box::new(GenerationStream::begin(self.current())?))
    }

    fn begin_install(&self) -> Result<Box<dyn Install>, StorageError> {
        let number = self.inner.next_generation.fetch_add(1, Ordering::Relaxed);
        Ok(Box::new(NewGeneration::begin(self.clone(), number)?))
    }

    fn busy_for(&self) -> Result<Duration, StorageError> {
        self.current().busy_for()
    }

    fn write_position(&self) -> WritePosition {
        let current = self.current();
        WritePosition { generation: current.number(), batches: current.buffered().map_or(0, BufferedDatabase::written) }
    }

    fn close(&self, reason: &StorageError) {
        if let Ok(buffered) = self.current().buffered() {
            tracing::error!(error = %reason, "the state is closed");
            buffered.fail(reason.clone());
        }
    }

    fn generation(&self) -> u64 {
        self.current().number()
    }

    fn disk_usage(&self) -> Result<StateDiskUsage, StorageError> {
        let used_bytes = self.current().file_bytes()?;
        let free_bytes = reserve::free_bytes(self.dir())?;
        Ok(StateDiskUsage { used_bytes, free_bytes })
    }
}

/// Fails with `TooLarge` if the key or the value exceeds its limit. Returns their combined size in bytes.
fn check_size(key: &[u8], value: Option<&[u8]>) -> Result<u64, StorageError> {
    let value_bytes = value.map_or(0, <[u8]>::len);
    let too_large = |what, bytes: usize, limit: usize| {
        Err(StorageError::TooLarge { what, bytes: bytes as u64, limit: limit as u64 })
    };
    if key.len() > MAX_KEY_BYTES {
        return too_large("a row's key", key.len(), MAX_KEY_BYTES);
    }
    if value_bytes > MAX_VALUE_BYTES {
        return too_large("a row's value", value_bytes, MAX_VALUE_BYTES);
    }
    Ok((key.len() + value_bytes) as u64)
}

#[cfg(test)]
mod tests;
