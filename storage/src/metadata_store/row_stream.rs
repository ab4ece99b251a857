//! Streams all rows to another node while writes continue.
//!
//! The rows are scanned in pages, each in its current state. Rows that are written in the meantime are gathered, and
//! follow the pages. A reader that applies everything in order has a consistent state: the one at the end of the scan.

use std::sync::Arc;

use parking_lot::Mutex;

use super::Rows;
use super::gathered::GatheredRows;
use super::generation::Generation;
use crate::error::StorageError;

/// Gathered rows are returned before the scan continues if they have at least this many bytes. Otherwise the scan
/// continues first, because it might never end if there are constant writes.
const GATHERED_BYTES: usize = 512 << 10;

/// How many rows one page of the scan has.
const PAGE_ROWS: usize = 256;

/// A stream of all rows, read in chunks. Once the stream is dropped, writes are no longer gathered for it.
pub trait RowStream: Send {
    /// The next rows, with about `max_bytes` of keys and values, but at least one row; `None` after the last. A key may
    /// appear more than once: the last value counts.
    ///
    /// # Errors
    /// Returns `ReaderTooSlow` if more than 64 MiB were written since the last chunk.
    fn next_chunk(&mut self, max_bytes: usize) -> Result<Option<Rows>, StorageError>;
}

pub(super) struct GenerationStream {
    generation: Arc<Generation>,
    /// The rows written during the scan; `None` once the scan has ended.
    gathered: Option<Arc<Mutex<GatheredRows>>>,
    /// Rows to return before more are read.
    ready: std::vec::IntoIter<(Vec<u8>, Option<Vec<u8>>)>,
    /// The last key that was scanned.
    after: Option<Vec<u8>>,
}

impl GenerationStream {
    pub(super) fn begin(generation: Arc<Generation>) -> Result<Self, StorageError> {
        let gathered = Arc::new(Mutex::new(GatheredRows::new()));
        generation.buffered()?.gather_for(&gathered);
        Ok(Self { generation, gathered: Some(gathered), ready: Rows::new().into_iter(), after: None })
    }

    /// Reads the rows to return next. Returns `false` at the end.
    fn refill(&mut self) -> Result<bool, StorageError> {
        let Some(gathered) = &self.gathered else { return Ok(false) };
        let buffered = self.generation.buffered()?;
        let mut rows = buffered.take_gathered(gathered, GATHERED_BYTES)?.into_rows();
        if rows.is_empty() {
            let page = self.generation.scan(b"", self.after.as_deref(), PAGE_ROWS)?;
            if let Some((last, _)) = page.last() {
                self.after = Some(last.clone());
                rows = page.into_iter().map(|(key, value)| (key, Some(value))).collect();
            } else {
                // The scan is finished. The last gathered rows are complete batches, and nothing follows them, so the
                // reader ends up with the state at this moment.
                rows = buffered.take_gathered(gathered, 0)?.into_rows();
                self.gathered = None;
            }
        }
        self.ready = rows.into_iter();
        Ok(true)
    }
}

impl RowStream for GenerationStream {
    fn next_chunk(&mut self, max_bytes: usize) -> Result<Option<Rows>, StorageError> {
        let mut chunk = Rows::new();
        let mut bytes = 0;
        while chunk.is_empty() || bytes < max_bytes {
            match self.ready.next() {
                Some((key, value)) => {
                    bytes += key.len() + value.as_ref().map_or(0, Vec::len);
                    chunk.push((key, value));
                }
                None => {
                    if !self.refill()? {
                        break;
                    }
                }
            }
        }
        Ok((!chunk.is_empty()).then_some(chunk))
    }
}
