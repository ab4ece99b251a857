//! Where the state machine reads its rows.

use flotilla_storage::{PresentRows, StorageError};

/// The source of the stored rows.
pub(crate) trait Reader {
    /// Reads one row.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError>;
    /// Reads up to `limit` rows with the prefix, in key order after `after`.
    fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Result<PresentRows, StorageError>;
}
