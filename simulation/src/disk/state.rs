//! Stands in for `MetadataStore`.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use flotilla_storage::{
    Install, Metadata, PresentRows, RowStream, Rows, StateDiskUsage, StorageError, WritePosition, stored_row_bytes,
};
use parking_lot::Mutex;

use super::{Disk, Table, put_rows};
use crate::history::{Event, History};
use crate::power::Power;

/// The rows in a chunk of a copy. They are few, so that even a small state needs several calls.
const CHUNK_ROWS: usize = 200;

/// The state of a running process. Clones share it.
#[derive(Clone)]
pub(crate) struct OpenState {
    disk: Arc<Mutex<Disk>>,
    power: Power,
    history: History,
    current: Arc<Mutex<Generation>>,
}

struct Generation {
    number: u64,
    /// The number of the last install that has begun.
    begun: u64,
    batches: u64,
    rows: Arc<Mutex<Table>>,
}

impl OpenState {
    pub(crate) fn open(disk: Arc<Mutex<Disk>>, power: Power, history: History) -> Self {
        let rows = Arc::new(Mutex::new(disk.lock().rows.clone()));
        Self {
            disk,
            power,
            history,
            current: Arc::new(Mutex::new(Generation { number: 1, begun: 1, batches: 0, rows })),
        }
    }

    fn rows(&self) -> Arc<Mutex<Table>> {
        self.current.lock().rows.clone()
    }
}

impl Metadata for OpenState {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        Ok(self.rows().lock().get(key).cloned())
    }

    fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Result<PresentRows, StorageError> {
        let rows = self.rows();
        let rows = rows.lock();
        Ok(scan_table(&rows, prefix, after, limit))
    }

    fn write(&self, rows: &Rows) -> Result<(), StorageError> {
        put_rows(&mut self.rows().lock(), rows);
        self.current.lock().batches += 1;
        if self.power.step() {
            self.disk.lock().unsynced_rows.push(rows.clone());
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), StorageError> {
        if self.power.step() {
            self.disk.lock().sync_rows();
        }
        Ok(())
    }

    fn unflushed_bytes(&self) -> u64 {
        0
    }

    fn stream(&self) -> Result<Box<dyn RowStream>, StorageError> {
        Ok(Box::new(Differences { rows: self.rows(), sent: Some(Table::new()) }))
    }

    fn begin_install(&self) -> Result<Box<dyn Install>, StorageError> {
        let mut current = self.current.lock();
        current.begun += 1;
        Ok(Box::new(IncomingRows { state: self.clone(), number: current.begun, rows: Table::new() }))
    }

    fn busy_for(&self) -> Result<Duration, StorageError> {
        Ok(Duration::ZERO)
    }

    fn write_position(&self) -> WritePosition {
        let current = self.current.lock();
        WritePosition { generation: current.number, batches: current.batches }
    }

    fn close(&self, reason: &StorageError) {
        self.history.record(Event::Panicked(format!("the state of {} is damaged: {reason}", self.disk.lock().id)));
    }

    fn generation(&self) -> u64 {
        self.current.lock().number
    }

    /// These rows have no files that could grow, so they are never rewritten.
    fn disk_usage(&self) -> Result<StateDiskUsage, StorageError> {
        Ok(StateDiskUsage::default())
    }
}

fn scan_table(rows: &Table, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> PresentRows {
    let start = after.filter(|after| *after >= prefix).map_or(Bound::Included(prefix), Bound::Excluded);
    let found = rows.range::<[u8], _>((start, Bound::Unbounded)).take_while(|(key, _)| key.starts_with(prefix));
    found.take(limit).map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Returns the rows that differ from those sent so far, until they fit into one chunk. So the reader gets the state at
/// the end of the copy, as it does from the real store.
struct Differences {
    rows: Arc<Mutex<Table>>,
    /// `None` after the last chunk.
    sent: Option<Table>,
}

impl RowStream for Differences {
    fn next_chunk(&mut self, _max_bytes: usize) -> Result<Option<Rows>, StorageError> {
        let Some(mut sent) = self.sent.take() else { return Ok(None) };
        let rows = self.rows.lock();
        let deleted = sent.keys().filter(|key| !rows.contains_key(*key)).map(|key| (key.clone(), None));
        let changed = rows.iter().filter(|(key, value)| sent.get(*key) != Some(value));
        let changed = changed.map(|(key, value)| (key.clone(), Some(value.clone())));
        let chunk: Rows = deleted.chain(changed).take(CHUNK_ROWS).collect();
        if chunk.len() == CHUNK_ROWS {
            put_rows(&mut sent, &chunk);
            self.sent = Some(sent);
        }
        Ok(Some(chunk).filter(|chunk| !chunk.is_empty()))
    }
}

struct IncomingRows {
    state: OpenState,
    number: u64,
    rows: Table,
}

impl Install for IncomingRows {
    fn generation(&self) -> u64 {
        self.number
    }

    fn put(&mut self, rows: &Rows) -> Result<(), StorageError> {
        put_rows(&mut self.rows, rows);
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        Ok(self.rows.get(key).cloned())
    }

    fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Result<PresentRows, StorageError> {
        Ok(scan_table(&self.rows, prefix, after, limit))
    }

    fn rows_bytes(&self) -> u64 {
        self.rows.iter().map(|(key, value)| stored_row_bytes(key, Some(value.as_slice()))).sum()
    }

    fn flush(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<(), StorageError> {
        let Self { state, number, rows } = *self;
        let mut current = state.current.lock();
        if number < current.number {
            return Err(StorageError::Superseded { generation: number });
        }
        if state.power.step() {
            let mut disk = state.disk.lock();
            (disk.rows, disk.unsynced_rows) = (rows.clone(), Vec::new());
            state.history.record(Event::InstalledCopy(disk.id));
        }
        (current.number, current.rows) = (number, Arc::new(Mutex::new(rows)));
        Ok(())
    }
}
