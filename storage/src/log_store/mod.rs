//! The ordered log: opaque entries by index, and three meta rows, in the sled database `raft/`.
//!
//! A single writer thread does all writes, in order: it takes everything that is queued, writes it, flushes once, and
//! then answers all callers. This is group commit without an added delay. Entries can be read once they are durable.
//!
//! After the first error, the store stays closed and every call fails. The node must then stop, because it is unknown
//! what a failed sync has left on disk.

mod pending;
mod probe;
mod queue;
mod rows;
mod sentinel;
mod writer;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;

use crate::database::{Database, Options};
use crate::error::StorageError;
use crate::latency::Latency;
use pending::Operation;
use probe::DiskProbe;
use queue::Shared;
use sentinel::Sentinel;

const CACHE_BYTES: u64 = 1 << 20;
const FOLDER: &str = "raft";

/// A row with a single value, stored next to the entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum LogMeta {
    /// The last vote. If it is lost, the next start detects this.
    Vote,
    /// The position up to which the log is known to be committed.
    Committed,
    /// The position up to which entries were purged. Only [`Log::purge_through`] writes it.
    Purged,
}

/// The callback of a write. It is called exactly once with the result, on the writer thread (or on the caller's thread,
/// if the store is already closed).
///
/// The callback must be short, because all other answers wait for it. It must not wait for another write to the same
/// store.
pub type Done = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// An open log: a [`LogStore`], or its stand-in in the simulation.
pub trait Log: Send + Sync {
    /// Queues entries that follow the last one, in ascending order of their index. `done` is called once they are durable
    /// and can be read. An entry may have up to 64 MiB.
    ///
    /// Waits while the store [is full](Self::is_full).
    fn append(&self, entries: Vec<(u64, Bytes)>, done: Done);

    /// Whether 4096 operations or 64 MiB are queued. Further operations then block.
    fn is_full(&self) -> bool;

    /// Queues a meta row. It can be read immediately; `done` is called once it is durable.
    fn put_meta(&self, key: LogMeta, value: Vec<u8>, done: Done);

    /// Queues a meta row that is written with the next operation that needs a sync. It can be read immediately.
    ///
    /// A value of more than about 4,000 bytes closes the store, because there is no caller to report the error to.
    fn put_meta_unsynced(&self, key: LogMeta, value: Vec<u8>);

    /// Removes all entries from `index` on, beginning with the last. They can no longer be read from now on; `done` is
    /// called once the removal is durable.
    fn truncate_from(&self, index: u64, done: Done);

    /// Removes all entries up to and including `index`. They can no longer be read from now on.
    ///
    /// `purged` is stored as [`LogMeta::Purged`], and `done` is called once that row is durable. The entries themselves
    /// are removed afterwards, in steps between other writes, even across a restart. If `index` is that of the last
    /// entry or higher, the log becomes empty.
    fn purge_through(&self, index: u64, purged: Vec<u8>, done: Done);

    /// The last value of a meta row, durable or not.
    fn get_meta(&self, key: LogMeta) -> Result<Option<Vec<u8>>, StorageError>;

    /// Durable entries with `start <= index < end` in ascending order, up to `max_bytes` of payload, but at least one if
    /// there is any.
    ///
    /// Entries before the first or after the last are simply missing from the result.
    ///
    /// # Errors
    /// Returns `Corrupt` for a damaged or missing entry. Never treat an error as «no entries».
    fn read(&self, start: u64, end: u64, max_bytes: u64) -> Result<Vec<(u64, Bytes)>, StorageError>;

    /// The index of the last entry, durable or not; `None` for an empty log.
    fn last_index(&self) -> Result<Option<u64>, StorageError>;

    /// The approximate payload size of the entries on disk, in bytes. After a purge, it shrinks step by step.
    fn size_bytes(&self) -> u64;

    /// The number of flushes since the log was opened.
    fn sync_count(&self) -> u64;

    /// How long the flushes take.
    fn sync_times(&self) -> Latency;

    /// How long the disk takes for a sync now, even if the log is idle. Never blocks.
    fn current_sync_time(&self) -> Duration;

    /// How long the current write to the disk has taken so far; zero if there is none. Never blocks.
    ///
    /// # Errors
    /// Returns the first error of any read or write. The store is then closed, and the node must stop.
    fn busy_for(&self) -> Result<Duration, StorageError>;
}

/// The log of one node. Clones share it. When the last clone is dropped, everything queued is written and the log is
/// closed.
#[derive(Clone)]
pub struct LogStore {
    handle: Arc<Handle>,
}

struct Handle {
    shared: Arc<Shared>,
    writer: Option<JoinHandle<()>>,
    sentinel: Option<JoinHandle<()>>,
    probe: Option<JoinHandle<()>>,
}

impl LogStore {
    /// Opens the log in a data directory, or creates an empty one.
    ///
    /// # Errors
    /// Returns `TailLost` if entries or a vote that were durable are missing: this node must not vote under its old id.
    /// Returns `Corrupt` for damaged data, and `SyncNotDurable` if the program was linked incorrectly.
    pub fn open(dir: &Path) -> Result<Self, StorageError> {
        let database = Database::open(&dir.join(FOLDER), Options { cache_bytes: CACHE_BYTES })?;
        let contents = rows::load(&database)?;
        let sentinel = Sentinel::open(dir, contents.checkpoint())?;
        if let Some(torn) = contents.torn {
            rows::remove_torn(&database, torn)?;
        }

        let shared = Arc::new(Shared::new(database, sentinel, DiskProbe::new(dir), contents));
        let spawn = |name: &str, body: fn(&Shared)| {
            let shared = shared.clone();
            std::thread::Builder::new()
                .name(name.to_owned())
                .spawn(move || {
                    if catch_unwind(AssertUnwindSafe(|| body(&shared))).is_err() {
                        // Callers that wait for this thread would wait forever.
                        shared.fail(StorageError::Closed);
                    }
                })
                .map_err(|error| StorageError::io(dir, error))
        };
        let mut handle = Handle { shared: shared.clone(), writer: None, sentinel: None, probe: None };
        handle.probe = Some(spawn("disk-probe", writer::probe_disk)?);
        handle.sentinel = Some(spawn("log-sentinel", writer::update_sentinel)?);
        handle.writer = Some(spawn("log-writer", writer::run)?);
        Ok(LogStore { handle: Arc::new(handle) })
    }

    /// The index of the first entry; `None` for an empty log.
    pub fn first_index(&self) -> Result<Option<u64>, StorageError> {
        Ok(self.shared().bounds()?.map(|bounds| bounds.first))
    }

    fn shared(&self) -> &Shared {
        &self.handle.shared
    }
}

impl Log for LogStore {
    fn append(&self, entries: Vec<(u64, Bytes)>, done: Done) {
        self.shared().enqueue(Operation::Append { entries, done });
    }

    fn is_full(&self) -> bool {
        self.shared().is_full()
    }

    fn put_meta(&self, key: LogMeta, value: Vec<u8>, done: Done) {
        self.shared().enqueue(Operation::PutMeta { key, value, done });
    }

    fn put_meta_unsynced(&self, key: LogMeta, value: Vec<u8>) {
        self.shared().put_unsynced(key, value);
    }

    fn truncate_from(&self, index: u64, done: Done) {
        self.shared().enqueue(Operation::Truncate { index, done });
    }

    fn purge_through(&self, index: u64, purged: Vec<u8>, done: Done) {
        self.shared().enqueue(Operation::Purge { index, purged, done });
    }

    fn get_meta(&self, key: LogMeta) -> Result<Option<Vec<u8>>, StorageError> {
        self.shared().get_meta(key)
    }

    fn read(&self, start: u64, end: u64, max_bytes: u64) -> Result<Vec<(u64, Bytes)>, StorageError> {
        self.shared().read(start, end, max_bytes)
    }

    fn last_index(&self) -> Result<Option<u64>, StorageError> {
        Ok(self.shared().bounds()?.map(|bounds| bounds.last))
    }

    fn size_bytes(&self) -> u64 {
        self.shared().size_bytes.load(Ordering::Relaxed)
    }

    fn sync_count(&self) -> u64 {
        self.shared().sync_count.load(Ordering::Relaxed)
    }

    fn sync_times(&self) -> Latency {
        self.shared().sync_times.clone()
    }

    fn current_sync_time(&self) -> Duration {
        self.shared().probe.median()
    }

    fn busy_for(&self) -> Result<Duration, StorageError> {
        self.shared().database.failure()?;
        Ok(self.shared().pulse.busy_for().max(self.shared().probe.pulse.busy_for()))
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.close();
        for thread in [self.writer.take(), self.sentinel.take(), self.probe.take()].into_iter().flatten() {
            // A `done` may hold the last clone, and a thread cannot wait for itself.
            let is_this_thread = thread.thread().id() == std::thread::current().id();
            if !is_this_thread && thread.join().is_err() {
                tracing::error!("a thread of the log panicked");
            }
        }
        // The sentinel's thread may have ended before the writer's last flush.
        if !self.shared.is_closed()
            && let Err(error) = self.shared.sentinel.catch_up()
        {
            tracing::warn!(%error, "could not update the log's sentinel");
        }
    }
}

#[cfg(test)]
mod tests;
