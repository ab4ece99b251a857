//! The state that callers and the writer thread share, with waiting and closing.

use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::thread::ThreadId;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use super::LogMeta;
use super::pending::{Operation, Pending, Queued, Work, slot, too_large};
use super::rows::{self, Contents, MAX_META_BYTES};
use super::sentinel::{Mark, Sentinel};
use crate::database::Database;
use crate::error::StorageError;
use crate::latency::Latency;
use crate::pulse::Pulse;

/// The largest payload that is written with one flush, in bytes, so that a batch is small compared to sled's cache.
const MAX_GROUP_BYTES: usize = 8 << 20;
/// How many rows without their own sync may wait for one.
const MAX_IDLE_ROWS: usize = 64;
/// How long they may wait if nothing else is written.
const MAX_IDLE: Duration = Duration::from_millis(500);

pub(super) struct Shared {
    pub(super) database: Database,
    pub(super) sentinel: Sentinel,
    pub(super) size_bytes: AtomicU64,
    pub(super) sync_count: AtomicU64,
    pub(super) sync_times: Latency,
    /// For the writer: what was durable at the start, and the floor of an unfinished purge.
    pub(super) start: (Mark, Option<u64>),
    pub(super) writer: OnceLock<ThreadId>,
    pub(super) pulse: Pulse,
    state: Mutex<Pending>,
    work_queued: Condvar,
    room: Condvar,
    closing: Condvar,
}

impl Shared {
    pub(super) fn new(database: Database, sentinel: Sentinel, contents: Contents) -> Self {
        let start = (contents.mark(), contents.leftovers.then_some(contents.floor));
        Shared {
            database,
            sentinel,
            size_bytes: AtomicU64::new(contents.size_bytes),
            sync_count: AtomicU64::new(0),
            sync_times: Latency::default(),
            start,
            writer: OnceLock::new(),
            pulse: Pulse::default(),
            state: Mutex::new(Pending::new(contents)),
            work_queued: Condvar::new(),
            room: Condvar::new(),
            closing: Condvar::new(),
        }
    }

    pub(super) fn enqueue(&self, operation: Operation) {
        let mut state = self.state.lock();
        // A `done` may queue more. If the writer waited for space here, it would wait for itself.
        while state.is_full() && !state.closed && self.writer.get() != Some(&std::thread::current().id()) {
            self.room.wait(&mut state);
        }
        let refused = if state.closed { Err(StorageError::Closed) } else { state.check(&operation) };
        if let Err(error) = refused {
            drop(state);
            let (Operation::Append { done, .. }
            | Operation::PutMeta { done, .. }
            | Operation::Truncate { done, .. }
            | Operation::Purge { done, .. }) = operation;
            return done(Err(error));
        }
        state.accept(operation);
        self.work_queued.notify_one();
    }

    pub(super) fn put_unsynced(&self, key: LogMeta, value: Vec<u8>) {
        if value.len() > MAX_META_BYTES {
            return self.fail(too_large("a meta row of the log", value.len(), MAX_META_BYTES));
        }
        let mut state = self.state.lock();
        if state.closed {
            return;
        }
        let row = state.set_meta(key, value);
        match state.queue.back_mut() {
            // There is nothing between them, so the newer value replaces the older one.
            Some(Queued { work: Work::PutMeta(last, old), done: None, .. }) if *last == key => *old = row,
            _ => state.push(Work::PutMeta(key, row), None, 0),
        }
        // Also for the first row, so that the writer starts to measure the time.
        if state.queue.len() >= MAX_IDLE_ROWS || state.queue.len() == 1 {
            self.work_queued.notify_one();
        }
    }

    /// Waits for work, and takes as much as one flush should make durable. `None` if the queue is empty and closed. If
    /// `busy`, does not wait.
    pub(super) fn take(&self, busy: bool) -> Option<Vec<Queued>> {
        let mut state = self.state.lock();
        let mut waited_long = false;
        loop {
            if state.closed || (state.closing && state.queue.is_empty()) {
                return None;
            }
            let is_work = !state.queue.is_empty();
            let is_urgent = state.closing || state.waited_for > 0 || state.queue.len() >= MAX_IDLE_ROWS;
            if busy || is_urgent || (is_work && waited_long) {
                break;
            }
            match is_work {
                true => waited_long = self.work_queued.wait_for(&mut state, MAX_IDLE).timed_out(),
                false => self.work_queued.wait(&mut state),
            }
        }
        let mut taken = Vec::new();
        let mut bytes = 0;
        while bytes < MAX_GROUP_BYTES
            && let Some(next) = state.queue.pop_front()
        {
            bytes += next.bytes;
            state.waited_for -= usize::from(next.done.is_some());
            taken.push(next);
        }
        state.queued_bytes -= bytes;
        self.room.notify_all();
        Some(taken)
    }

    /// All work up to this sequence number is in sled, and the log there ends before `end`.
    pub(super) fn settle(&self, sequence: u64, end: u64) {
        self.state.lock().settle(sequence, end);
    }

    /// Closes the store permanently, and reports the error to all waiting callers.
    pub(super) fn fail(&self, error: StorageError) {
        // First, so that a caller who finds the store closed can learn why.
        self.database.close(error.clone());
        let abandoned: Vec<Queued> = {
            let mut state = self.state.lock();
            if !state.closed {
                tracing::error!(%error, "the log failed and is closed: nothing more will be stored");
            }
            state.closed = true;
            state.waited_for = 0;
            state.queued_bytes = 0;
            state.queue.drain(..).collect()
        };
        self.work_queued.notify_all();
        self.room.notify_all();
        self.closing.notify_all();
        for done in abandoned.into_iter().filter_map(|queued| queued.done) {
            done(Err(error.clone()));
        }
    }

    /// Starts to close the store. Everything queued is still written.
    pub(super) fn close(&self) {
        self.state.lock().closing = true;
        self.work_queued.notify_all();
        self.closing.notify_all();
    }

    /// Waits up to `timeout`. Returns `true` once the store is closing or closed.
    pub(super) fn wait_for_close(&self, timeout: Duration) -> bool {
        let mut state = self.state.lock();
        if !state.closing && !state.closed {
            self.closing.wait_for(&mut state, timeout);
        }
        state.closing || state.closed
    }

    pub(super) fn is_full(&self) -> bool {
        self.state.lock().is_full()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    pub(super) fn get_meta(&self, key: LogMeta) -> Result<Option<Vec<u8>>, StorageError> {
        let state = self.state.lock();
        if state.closed {
            return Err(StorageError::Closed);
        }
        Ok(state.meta[slot(key)].as_ref().map(|row| row.value.clone()))
    }

    pub(super) fn bounds(&self) -> Result<Option<(u64, u64)>, StorageError> {
        let state = self.state.lock();
        if state.closed { Err(StorageError::Closed) } else { Ok(state.bounds) }
    }

    pub(super) fn read(&self, start: u64, end: u64, max_bytes: u64) -> Result<Vec<(u64, Bytes)>, StorageError> {
        loop {
            let (range, removals) = {
                let state = self.state.lock();
                (state.readable(start, end)?, state.removals)
            };
            let found = rows::read(&self.database, range.start, range.end, max_bytes).and_then(|found| {
                let expected = range.clone().zip(&found.entries).find(|(expected, (index, _))| expected != index);
                let next = range.start.saturating_add(found.entries.len() as u64);
                match expected.map(|(expected, _)| expected).or((next < range.end && !found.full).then_some(next)) {
                    Some(missing) => Err(StorageError::corrupt(format!("the log has no entry {missing}"))),
                    None => Ok(found.entries),
                }
            });
            // Entries that were removed during the read look like damage, so read again what is left.
            let changed = self.state.lock().removals != removals;
            match found {
                Err(StorageError::Corrupt { .. }) if changed => {}
                Err(error @ StorageError::Corrupt { .. }) => {
                    self.fail(error.clone());
                    return Err(error);
                }
                found => return found,
            }
        }
    }
}
