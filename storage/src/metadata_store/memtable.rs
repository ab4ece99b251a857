//! Rows that are written but not in sled yet, and how they are combined with the rows in sled.
//!
//! sled syncs twice for each batch, although this is not needed here. So batches are collected and written to sled many
//! at a time. A row that is changed often is only written once.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::ops::Bound;
use std::sync::Arc;

use crossbeam_utils::sync::WaitGroup;

use super::{PresentRows, Rows};

/// The approximate memory that a row uses in addition to its key and value, in bytes.
const ROW_OVERHEAD_BYTES: usize = 96;

/// The approximate memory that a row uses, in bytes.
fn row_memory_bytes(key: &[u8], value: Option<&[u8]>) -> usize {
    key.len() + value.map_or(0, <[u8]>::len) + ROW_OVERHEAD_BYTES
}

/// The last value of each key that was written, or `None` if it was deleted.
#[derive(Default)]
pub(super) struct Table {
    rows: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    bytes: usize,
}

impl Table {
    /// The rows in ascending order of their keys. Each key appears once.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.rows.iter().map(|(key, value)| (key.as_slice(), value.as_deref()))
    }

    /// The number of rows.
    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    /// The approximate memory that the table uses, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn into_rows(self) -> Rows {
        self.rows.into_iter().collect()
    }

    pub(super) fn insert(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        let key_bytes = key.len();
        self.bytes += row_memory_bytes(&key, value.as_deref());
        if let Some(old) = self.rows.insert(key, value) {
            self.bytes -= key_bytes + old.map_or(0, |old| old.len()) + ROW_OVERHEAD_BYTES;
        }
    }

    fn range(&self, start: Bound<&[u8]>) -> impl Iterator<Item = TableRow<'_>> {
        let rows = self.rows.range::<[u8], _>((start, Bound::Unbounded));
        rows.map(|(key, value)| (key.as_slice(), value.as_deref()))
    }
}

/// A key in a table with its value, or `None` if it was deleted. It hides the row with the same key in older tables and
/// in sled.
type TableRow<'a> = (&'a [u8], Option<&'a [u8]>);

/// The table that accepts writes, and the previous one while it is drained into sled.
#[derive(Default)]
pub(super) struct Memtable {
    active: Table,
    /// The table that is being drained. It hides sled's rows until all of its own rows are in sled, because a reader of
    /// sled may see a part of a batch.
    frozen: Option<Arc<Table>>,
    /// Held by all scans that have started since the last freeze.
    scans: WaitGroup,
}

impl Memtable {
    /// Adds a batch. Returns the size of the active table in bytes.
    pub(super) fn insert(&mut self, rows: Rows) -> usize {
        for (key, value) in rows {
            self.active.insert(key, value);
        }
        self.active.bytes
    }

    /// Freezes the active table so that it can be drained, and returns it with the scans that must end first, because
    /// they do not know all of its rows. The previous table must have been released.
    pub(super) fn freeze(&mut self) -> (Arc<Table>, WaitGroup) {
        assert!(self.frozen.is_none(), "one drain at a time");
        let frozen = Arc::new(std::mem::take(&mut self.active));
        self.frozen = Some(frozen.clone());
        (frozen, std::mem::take(&mut self.scans))
    }

    /// Drops the frozen table, because all its rows are in sled.
    pub(super) fn release(&mut self) {
        self.frozen = None;
    }

    #[cfg(test)]
    pub(super) fn is_frozen(&self) -> bool {
        self.frozen.is_some()
    }

    /// The value of a key: `Some(None)` if it was deleted, `None` if the tables do not know it and sled must be read.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<Vec<u8>>> {
        let frozen = || self.frozen.as_ref().and_then(|frozen| frozen.rows.get(key));
        self.active.rows.get(key).or_else(frozen).cloned()
    }

    /// Starts a scan for up to `limit` rows that begin with `prefix`, from `start` on.
    pub(super) fn scan<'a>(&self, prefix: &'a [u8], start: Bound<&[u8]>, limit: usize) -> Scan<'a> {
        let frozen = self.frozen.as_ref().map(|frozen| frozen.range(start)).into_iter().flatten();
        let rows = merge_tables(self.active.range(start).peekable(), frozen.peekable());
        let mut table_rows = Vec::new();
        let mut present = 0;
        for (key, value) in rows.take_while(|(key, _)| key.starts_with(prefix)) {
            if present == limit {
                break;
            }
            if value.is_some() {
                present += 1;
            }
            table_rows.push((key.to_vec(), value.map(<[u8]>::to_vec)));
        }
        Scan { prefix, limit, table_rows, _holds_next_drain: self.scans.clone() }
    }
}

/// A scan that sees the rows as of its start.
///
/// The scan copies at most one page from the tables, so that no lock is held while sled is read. sled must not get
/// newer rows in the meantime, so the next drain waits for the scan. Writes and other reads continue.
pub(super) struct Scan<'a> {
    prefix: &'a [u8],
    limit: usize,
    table_rows: Rows,
    _holds_next_drain: WaitGroup,
}

impl Scan<'_> {
    /// Returns the page: the rows copied from the tables, merged with `sled_rows`, which must begin at the same key.
    pub(super) fn merge<K: AsRef<[u8]>, E>(
        self,
        sled_rows: impl Iterator<Item = Result<(K, K), E>>,
    ) -> Result<PresentRows, E> {
        let mut page = Page { rows: Vec::new(), limit: self.limit };
        if page.limit == 0 {
            return Ok(page.rows);
        }
        let mut table_rows = self.table_rows.iter().map(|(key, value)| (key.as_slice(), value.as_deref())).peekable();
        for row in sled_rows {
            let (key, value) = row?;
            let key = key.as_ref();
            let value = value.as_ref();
            if !key.starts_with(self.prefix) {
                break;
            }
            while let Some((table_key, table_value)) = table_rows.next_if(|(table_key, _)| *table_key < key) {
                if page.push(table_key, table_value) {
                    return Ok(page.rows);
                }
            }
            // A row in the tables hides sled's row with the same key.
            let newest_value = match table_rows.next_if(|(table_key, _)| *table_key == key) {
                Some((_, table_value)) => table_value,
                None => Some(value),
            };
            if page.push(key, newest_value) {
                return Ok(page.rows);
            }
        }
        for (key, value) in table_rows {
            if page.push(key, value) {
                break;
            }
        }
        Ok(page.rows)
    }
}

/// Merges the rows of two tables in key order. If both tables have a key, only the newer row is returned.
fn merge_tables<'a>(
    mut newer: Peekable<impl Iterator<Item = TableRow<'a>>>,
    mut older: Peekable<impl Iterator<Item = TableRow<'a>>>,
) -> impl Iterator<Item = TableRow<'a>> {
    std::iter::from_fn(move || {
        let Some((key, _)) = newer.peek() else {
            return older.next();
        };
        if let Some(before) = older.next_if(|(older_key, _)| older_key < key) {
            return Some(before);
        }
        // Skip the older row with the same key.
        older.next_if(|(older_key, _)| older_key == key);
        newer.next()
    })
}

struct Page {
    rows: PresentRows,
    limit: usize,
}

impl Page {
    /// Adds the next row, unless it is a deletion. Returns `true` if the page is full.
    fn push(&mut self, key: &[u8], value: Option<&[u8]>) -> bool {
        if let Some(value) = value {
            self.rows.push((key.to_vec(), value.to_vec()));
        }
        self.rows.len() == self.limit
    }
}
