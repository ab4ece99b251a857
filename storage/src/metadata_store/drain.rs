//! Collects writes in a memtable, which the thread `state-writer` drains into sled.
//!
//! A drain is one atomic batch of complete writes, in order. So after a crash, sled has the state after some write,
//! which includes at least everything that was flushed. The Raft log restores the rest.
//!
//! Lock order: `control`, then `tables` or what is gathered for a stream. A drain holds none of these while sled is
//! working.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crossbeam_utils::sync::WaitGroup;
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use super::cleaner::Cleaner;
use super::gathered::GatheredRows;
use super::memtable::{Memtable, Table};
use super::{Rows, check_size, stored_row_bytes};
use crate::database::Database;
use crate::error::StorageError;
use crate::pulse::Pulse;

/// A drain starts when the active table uses this much memory, in bytes.
const DRAIN_BYTES: usize = 256 << 10;
/// A drain starts at the latest this long after the first row was written to the active table.
const DRAIN_AFTER: Duration = Duration::from_millis(200);
/// Writes wait while the active table uses this much memory, in bytes.
const MAX_ACTIVE_BYTES: usize = 4 << 20;

/// A database, with the writes that are not in it yet.
pub(super) struct BufferedDatabase {
    pub(super) database: Database,
    pub(super) pulse: Pulse,
    pub(super) tables: RwLock<Memtable>,
    control: Mutex<Control>,
    /// Wakes the writer thread.
    work: Condvar,
    /// Wakes the waiting callers when a drain has started or ended, or the store has failed.
    progress: Condvar,
    unflushed_bytes: AtomicU64,
}

#[derive(Default)]
struct Control {
    /// The number of the last batch that was written.
    written: u64,
    /// The number of the last batch that is in sled.
    drained: u64,
    /// The number of the last batch that a caller wants to be in sled.
    wanted: u64,
    /// The memory that the active table uses, in bytes.
    active_bytes: usize,
    /// When the active table must be drained; `None` while it is empty.
    due: Option<Instant>,
    /// Streams that also get everything that is written.
    streams: Vec<Weak<Mutex<GatheredRows>>>,
    closing: bool,
    failed: Option<StorageError>,
}

/// One drain for the writer thread to perform.
struct DrainJob {
    /// The frozen table to write to sled.
    table: Arc<Table>,
    /// The scans that must end before sled is changed.
    scans: WaitGroup,
    /// The number of the last batch in the table.
    last_batch: u64,
}

impl Control {
    fn must_drain(&self) -> bool {
        let is_urgent = self.closing || self.wanted > self.drained || self.active_bytes >= DRAIN_BYTES;
        self.due.is_some_and(|due| is_urgent || due <= Instant::now())
    }
}

impl BufferedDatabase {
    pub(super) fn new(database: Database) -> Self {
        BufferedDatabase {
            database,
            pulse: Pulse::default(),
            tables: RwLock::default(),
            control: Mutex::default(),
            work: Condvar::new(),
            progress: Condvar::new(),
            unflushed_bytes: AtomicU64::new(0),
        }
    }

    /// Adds one batch to the memtable. Waits while it is full.
    pub(super) fn write(&self, rows: &Rows) -> Result<(), StorageError> {
        let bytes = check_sizes(rows)?;
        let new_rows = rows.clone();

        let mut control = self.control.lock();
        while control.failed.is_none() && control.active_bytes >= MAX_ACTIVE_BYTES {
            self.progress.wait(&mut control);
        }
        self.check_not_failed(&control)?;
        if rows.is_empty() {
            return Ok(());
        }

        control.active_bytes = self.tables.write().insert(new_rows);
        // Passes the rows to each stream, and forgets the streams that were dropped or have fallen too far behind.
        control.streams.retain(|stream| stream.upgrade().is_some_and(|gathered| gathered.lock().add(rows)));
        control.written += 1;
        self.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed);

        let is_first = control.due.is_none();
        if is_first {
            control.due = Some(Instant::now() + DRAIN_AFTER);
        }
        if is_first || control.active_bytes >= DRAIN_BYTES {
            self.work.notify_one();
        }
        Ok(())
    }

    /// Writes rows directly into sled, for a generation that is not in use yet. Returns by how much the
    /// [`stored_row_bytes`] of all rows have changed.
    ///
    /// The rows are inserted one by one. sled frees replaced pages during later writes, a few for each, and a batch
    /// counts as one write. With batches of thousands of rows, sled would use several times as much memory as all the
    /// rows that are loaded.
    pub(super) fn load(&self, rows: &Rows) -> Result<i64, StorageError> {
        let bytes = check_sizes(rows)?;
        self.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.database.run("loading rows", |db| {
            let mut change_bytes = 0_i64;
            for (key, value) in rows {
                let former = match value {
                    Some(value) => db.insert(key, value.as_slice())?,
                    None => db.remove(key)?,
                };
                change_bytes += stored_row_bytes(key, value.as_deref()) as i64;
                change_bytes -= stored_row_bytes(key, former.as_deref()) as i64;
            }
            Ok(change_bytes)
        })
    }

    /// Makes everything that was written before the call durable.
    pub(super) fn flush(&self) -> Result<(), StorageError> {
        let mut control = self.control.lock();
        let before = self.unflushed_bytes.load(Ordering::Relaxed);
        self.drain_all(&mut control)?;
        drop(control);
        self.database.flush_checked("flushing rows")?;
        // Two concurrent flushes may both subtract. The count is only a hint, but it must not wrap.
        let subtract = |bytes: u64| Some(bytes.saturating_sub(before));
        let _ = self.unflushed_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, subtract);
        Ok(())
    }

    /// How many batches have been written.
    pub(super) fn written(&self) -> u64 {
        self.control.lock().written
    }

    pub(super) fn unflushed_bytes(&self) -> u64 {
        self.unflushed_bytes.load(Ordering::Relaxed)
    }

    /// Passes a copy of all further writes to `stream`, until it is dropped.
    pub(super) fn gather_for(&self, stream: &Arc<Mutex<GatheredRows>>) {
        self.control.lock().streams.push(Arc::downgrade(stream));
    }

    /// Takes the rows gathered for `stream` if they have at least `at_least_bytes`. Otherwise returns an empty table.
    pub(super) fn take_gathered(
        &self,
        stream: &Mutex<GatheredRows>,
        at_least_bytes: usize,
    ) -> Result<Table, StorageError> {
        // The lock excludes a batch that is in the memtable, but not gathered yet: a scan may have seen part of it.
        let _no_write = self.control.lock();
        stream.lock().take(at_least_bytes)
    }

    /// Waits until everything written so far is in sled.
    fn drain_all(&self, control: &mut MutexGuard<'_, Control>) -> Result<(), StorageError> {
        let last = control.written;
        control.wanted = control.wanted.max(last);
        self.work.notify_one();
        while control.failed.is_none() && control.drained < last {
            self.progress.wait(control);
        }
        self.check_not_failed(control)
    }

    fn check_not_failed(&self, control: &Control) -> Result<(), StorageError> {
        match &control.failed {
            Some(error) => Err(error.clone()),
            None => self.database.check_open(),
        }
    }

    /// The loop of the writer thread: drains until the store is closed or fails.
    pub(super) fn run(&self, mut cleaner: Cleaner) {
        while let Some(DrainJob { table, scans, last_batch }) = self.next_drain() {
            self.pulse.begin();
            scans.wait();
            if let Err(error) = self.drain(&table).and_then(|()| cleaner.step(&self.database)) {
                return self.fail(error);
            }
            self.pulse.end();
            let mut control = self.control.lock();
            self.tables.write().release();
            control.drained = last_batch;
            self.progress.notify_all();
        }
    }

    /// Waits until a drain is due, and freezes the active table for it. Returns `None` once the store has failed, or is
    /// closing and has nothing left to drain.
    fn next_drain(&self) -> Option<DrainJob> {
        let mut control = self.control.lock();
        while control.failed.is_none() {
            if control.must_drain() {
                let (table, scans) = self.tables.write().freeze();
                control.due = None;
                control.active_bytes = 0;
                self.progress.notify_all();
                return Some(DrainJob { table, scans, last_batch: control.written });
            }
            if control.closing {
                return None;
            }
            match control.due {
                Some(due) => {
                    self.work.wait_until(&mut control, due);
                }
                None => self.work.wait(&mut control),
            }
        }
        None
    }

    fn drain(&self, table: &Table) -> Result<(), StorageError> {
        self.database.apply("writing rows", || batch_of(table), table.len())
    }

    #[cfg(test)]
    pub(super) fn is_draining(&self) -> bool {
        self.tables.read().is_frozen()
    }

    /// Closes the store. All waiting and later calls get this error.
    pub(super) fn fail(&self, error: StorageError) {
        let mut control = self.control.lock();
        self.database.close(error.clone());
        control.failed.get_or_insert(error);
        self.work.notify_one();
        self.progress.notify_all();
    }

    /// Lets the writer thread end after a last drain.
    pub(super) fn close(&self) {
        self.control.lock().closing = true;
        self.work.notify_one();
    }
}

fn batch_of(table: &Table) -> sled::Batch {
    let mut batch = sled::Batch::default();
    for (key, value) in table.iter() {
        match value {
            Some(value) => batch.insert(key, value),
            None => batch.remove(key),
        }
    }
    batch
}

/// Fails with `TooLarge` if a key or a value exceeds its limit. Returns the size of all keys and values in bytes.
fn check_sizes(rows: &Rows) -> Result<u64, StorageError> {
    let mut bytes = 0;
    for (key, value) in rows {
        bytes += check_size(key, value.as_deref())?;
    }
    Ok(bytes)
}
