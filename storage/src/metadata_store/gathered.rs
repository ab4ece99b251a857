//! The rows that are written while all rows are streamed to another node.

use super::Rows;
use super::memtable::Table;
use crate::error::StorageError;

/// The largest size of the rows that are gathered while the reader is busy, in bytes.
const GATHERED_MAX_BYTES: usize = 64 << 20;

/// Rows that were written but not returned yet; `None` if there were too many.
pub(super) struct Gathered(pub(super) Option<Table>);

impl Gathered {
    /// Adds a batch. Returns `false` if the next one is not needed.
    pub(super) fn add(&mut self, rows: &Rows) -> bool {
        let Some(table) = &mut self.0 else { return false };
        rows.iter().for_each(|(key, value)| table.insert(key.clone(), value.clone()));
        if table.bytes() > GATHERED_MAX_BYTES {
            self.0 = None;
        }
        self.0.is_some()
    }

    /// Takes all rows if they have at least this many bytes, otherwise none.
    pub(super) fn take(&mut self, at_least_bytes: usize) -> Result<Table, StorageError> {
        let table = self.0.as_mut().ok_or(StorageError::ReaderTooSlow)?;
        Ok(if table.bytes() >= at_least_bytes { std::mem::take(table) } else { Table::default() })
    }
}
