//! Fills a new generation while the current one is in use, and then switches to it.

use super::generation::Generation;
use super::{MetadataStore, PresentRows, Rows};
use crate::error::StorageError;

/// A new generation is flushed after this many bytes, so that the last flush is short and memory use is limited.
const FLUSH_BYTES: u64 = 8 << 20;

/// A new generation that is being filled. Dropping it without [`Install::finish`] deletes its directory.
pub trait Install: Send + Sync {
    /// The number of the new generation.
    fn generation(&self) -> u64;

    /// Adds rows in any order, and deletes those without a value. If a key appears more than once, the last value
    /// counts.
    ///
    /// # Errors
    /// Returns `TooLarge` if a key or value is too long. None of the rows is added then.
    fn put(&mut self, rows: &Rows) -> Result<(), StorageError>;

    /// The value of a row that was added.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError>;

    /// Reads the rows that were added, like [`Metadata::scan`](super::Metadata::scan).
    fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Result<PresentRows, StorageError>;

    /// The sum of the [`stored_row_bytes`](super::stored_row_bytes) of all rows. Reads none of them.
    fn rows_bytes(&self) -> u64;

    /// Writes the rows to the disk. Unlike an error of [`Self::finish`], an error here has no effect on the store.
    fn flush(&self) -> Result<(), StorageError>;

    /// Makes the rows durable, marks the generation as complete, and switches all clones of the store to it.
    ///
    /// The directory of the previous generation is deleted immediately, or after the last stream that reads it. There
    /// must be no writes in the meantime: they would wait, and then end up in the new generation.
    ///
    /// # Errors
    /// Returns `Superseded` if a later install finished first. After `Io` or `Sled`, the previous generation stays in
    /// use, but the node should stop, because the marker may or may not be on disk.
    fn finish(self: Box<Self>) -> Result<(), StorageError>;
}

pub(super) struct NewGeneration {
    store: MetadataStore,
    // `None` only after `finish` has taken it.
    generation: Option<Generation>,
    rows_bytes: u64,
}

impl NewGeneration {
    pub(super) fn begin(store: MetadataStore, number: u64) -> Result<Self, StorageError> {
        let generation = Generation::open(store.dir(), number)?;
        Ok(Self { store, generation: Some(generation), rows_bytes: 0 })
    }
}

impl Install for NewGeneration {
    fn generation(&self) -> u64 {
        self.generation.as_ref().map_or(0, Generation::number)
    }

    fn put(&mut self, rows: &Rows) -> Result<(), StorageError> {
        let generation = self.generation.as_ref().ok_or(StorageError::Closed)?;
        self.rows_bytes = self.rows_bytes.saturating_add_signed(generation.load(rows)?);
        if generation.unflushed_bytes() >= FLUSH_BYTES {
            generation.flush()?;
        }
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        self.generation.as_ref().ok_or(StorageError::Closed)?.get(key)
    }

    fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Result<PresentRows, StorageError> {
        self.generation.as_ref().ok_or(StorageError::Closed)?.scan(prefix, after, limit)
    }

    fn rows_bytes(&self) -> u64 {
        self.rows_bytes
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.generation.as_ref().ok_or(StorageError::Closed)?.flush()
    }

    fn finish(mut self: Box<Self>) -> Result<(), StorageError> {
        let generation = self.generation.take().ok_or(StorageError::Closed)?;
        if let Err(error) = generation.flush() {
            generation.retire();
            return Err(error);
        }
        self.store.switch_to(generation)
    }
}

impl Drop for NewGeneration {
    fn drop(&mut self) {
        if let Some(generation) = &self.generation {
            generation.retire();
        }
    }
}
