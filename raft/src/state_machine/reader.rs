//! Where the state machine reads its rows.

use flotilla_storage::{PresentRows, StorageError};
use serde::de::DeserializeOwned;

/// The source of the stored rows.
pub(crate) trait Reader {
    /// Reads one row.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError>;
    /// Reads up to `limit` rows with the prefix, in key order after `after`.
    fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Result<PresentRows, StorageError>;
}

/// Where a rule reads its rows: in apply, or in the applied state of a node that predicts the decision.
pub(crate) trait RowSource {
    /// Reads and decodes a row.
    fn read<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, StorageError>;
    /// Reads the first `limit` rows with the prefix.
    fn first_rows(&self, prefix: &[u8], limit: usize) -> Result<PresentRows, StorageError>;
}
