//! The rows that are written while all rows are streamed to another node.

use super::Rows;
use super::memtable::Table;
use crate::error::StorageError;

/// The largest size of the rows that are gathered while the reader is busy, in bytes.
const GATHERED_MAX_BYTES: usize = 64 << 20;

/// The rows that were written during a stream, and that the stream has not returned yet.
pub(super) struct GatheredRows {
    /// `None` once the rows have exceeded [`GATHERED_MAX_BYTES`].
    table: Option<Table>,
}

impl GatheredRows {
    pub(super) fn new() -> Self {
        Self { table: Some(Table::default()) }
    }

    /// Adds a batch. Returns `false` if the limit is exceeded, so that further batches need not be added.
    pub(super) fn add(&mut self, rows: &Rows) -> bool {
        let Some(table) = &mut self.table else { return false };
        for (key, value) in rows {
            table.insert(key.clone(), value.clone());
        }
        if table.bytes() > GATHERED_MAX_BYTES {
            self.table = None;
        }
        self.table.is_some()
    }

    /// Takes all rows if they have at least `at_least_bytes`. Otherwise returns an empty table.
    pub(super) fn take(&mut self, at_least_bytes: usize) -> Result<Table, StorageError> {
        let table = self.table.as_mut().ok_or(StorageError::ReaderTooSlow)?;
        if table.bytes() < at_least_bytes {
            return Ok(Table::default());
        }
        Ok(std::mem::take(table))
    }
}
