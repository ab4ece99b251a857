//! The state that callers and the writer thread share, and how they wait for each other and close the store.

use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::thread::ThreadId;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use super::LogMeta;
use super::pending::{Operation, Pending, Queued, Work, too_large};
use super::probe::DiskProbe;
use super::rows::{self, LoadedEntries, LogBounds, LogContents, MAX_META_BYTES};
use super::sentinel::{Checkpoint, Sentinel};
use crate::database::Database;
use crate::error::StorageError;
use crate::latency::Latency;
use crate::pulse::Pulse;

/// The largest payload that is written with one flush, in bytes, so that a batch is small compared to sled's cache.
const MAX_GROUP_BYTES: usize = 8 << 20;
/// How many rows that need no sync of their own may be queued before they are written anyway.
const MAX_UNSYNCED_ROWS: usize = 64;
/// How long a row that needs no sync of its own may stay queued if nothing else is written.
const MAX_UNSYNCED_WAIT: Duration = Duration::from_millis(500);

pub(super) struct Shared {
    pub(super) database: Database,
    pub(super) sentinel: Sentinel,
    pub(super) size_bytes: AtomicU64,
    pub(super) sync_count: AtomicU64,
    pub(super) sync_times: Latency,
    /// What was durable when the log was opened.
    pub(super) initial_mark: Checkpoint,
    /// The floor of a purge that was unfinished when the log was opened.
    pub(super) initial_purge_floor: Option<u64>,
    /// The id of the writer thread.
    pub(super) writer: OnceLock<ThreadId>,
    pub(super) pulse: Pulse,
    pub(super) probe: DiskProbe,
    state: Mutex<Pending>,
    /// Wakes the writer thread.
    work_queued: Condvar,
    /// Wakes the callers that wait for room in the queue.
    room: Condvar,
    /// Ends the pauses of the sentinel and the probe when the store closes.
    closing: Condvar,
    /// Wakes the sentinel's thread if it waits for a flush.
    flushed: Condvar,
}

impl Shared {
    pub(super) fn new(database: Database, sentinel: Sentinel, probe: DiskProbe, contents: LogContents) -> Self {
        Shared {
            database,
            sentinel,
            size_bytes: AtomicU64::new(contents.size_bytes),
            sync_count: AtomicU64::new(0),
            sync_times: Latency::default(),
            initial_mark: contents.checkpoint(),
            initial_purge_floor: contents.has_unfinished_purge.then_some(contents.floor),
            writer: OnceLock::new(),
            pulse: Pulse::default(),
            probe,
            state: Mutex::new(Pending::new(contents)),
            work_queued: Condvar::new(),
            room: Condvar::new(),
            closing: Condvar::new(),
            flushed: Condvar::new(),
        }
    }

    pub(super) fn enqueue(&self, operation: Operation) {
        let mut state = self.state.lock();
        // A `done` may queue more. If the writer waited for space here, it would wait for itself.
        while state.is_full() && !state.closed && !self.is_writer_thread() {
            self.room.wait(&mut state);
        }

        let checked = if state.closed { Err(StorageError::Closed) } else { state.check(&operation) };
        if let Err(error) = checked {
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

    fn is_writer_thread(&self) -> bool {
        self.writer.get() == Some(&std::thread::current().id())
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
            // The last queued work is an unsynced value of the same row, so the newer value replaces it.
            Some(Queued { work: Work::PutMeta(last, old), done: None, .. }) if *last == key => *old = row,
            _ => state.push(Work::PutMeta(key, row), None, 0),
        }
        // The first row also wakes the writer, so that it starts its timer.
        if state.queue.len() >= MAX_UNSYNCED_ROWS || state.queue.len() == 1 {
            self.work_queued.notify_one();
        }
    }

    /// Waits for work, and takes as much as one flush should make durable. Does not wait if `has_other_work` is set.
    /// Returns `None` once the store has failed, or is closing and the queue is empty.
    pub(super) fn take(&self, has_other_work: bool) -> Option<Vec<Queued>> {
        let mut state = self.state.lock();
        let mut timed_out = false;
        loop {
            if state.closed || (state.closing && state.queue.is_empty()) {
                return None;
            }
            let has_queued = !state.queue.is_empty();
            let is_urgent = state.closing || state.waited_for > 0 || state.queue.len() >= MAX_UNSYNCED_ROWS;
            if has_other_work || is_urgent || (has_queued && timed_out) {
                break;
            }
            if has_queued {
                timed_out = self.work_queued.wait_for(&mut state, MAX_UNSYNCED_WAIT).timed_out();
            } else {
                self.work_queued.wait(&mut state);
            }
        }

        let mut taken = Vec::new();
        let mut bytes = 0;
        while bytes < MAX_GROUP_BYTES
            && let Some(next) = state.queue.pop_front()
        {
            bytes += next.bytes;
            if next.done.is_some() {
                state.waited_for -= 1;
            }
            taken.push(next);
        }
        state.queued_bytes -= bytes;
        self.room.notify_all();
        Some(taken)
    }

    /// Records that all work up to `sequence` is in sled, and that the log in sled ends before the index `end`.
    pub(super) fn settle(&self, sequence: u64, end: u64) {
        let mut state = self.state.lock();
        state.settle(sequence, end);
        state.has_new_flush = true;
        self.flushed.notify_one();
    }

    /// Closes the store permanently, and reports the error to all waiting callers.
    pub(super) fn fail(&self, error: StorageError) {
        // The reason is recorded first, so that a caller that finds the store closed can learn why.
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
        self.flushed.notify_all();
        for done in abandoned.into_iter().filter_map(|queued| queued.done) {
            done(Err(error.clone()));
        }
    }

    /// Starts to close the store. Everything queued is still written.
    pub(super) fn close(&self) {
        self.state.lock().closing = true;
        self.work_queued.notify_all();
        self.closing.notify_all();
        self.flushed.notify_all();
    }

    /// Waits for `pause`, and then until there has been a flush since the last call. Returns `true` as soon as the store
    /// is closing or closed.
    pub(super) fn wait_for_flush(&self, pause: Duration) -> bool {
        self.closes_within(pause);
        let mut state = self.state.lock();
        while !state.closing && !state.closed && !state.has_new_flush {
            self.flushed.wait(&mut state);
        }
        state.has_new_flush = false;
        state.closing || state.closed
    }

    /// Waits for `pause`. Returns `true` as soon as the store is closing or closed.
    pub(super) fn closes_within(&self, pause: Duration) -> bool {
        let mut state = self.state.lock();
        if !state.closing && !state.closed {
            self.closing.wait_for(&mut state, pause);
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
        Ok(state.meta.get(key).map(|row| row.value.clone()))
    }

    pub(super) fn bounds(&self) -> Result<Option<LogBounds>, StorageError> {
        let state = self.state.lock();
        if state.closed { Err(StorageError::Closed) } else { Ok(state.bounds) }
    }

    pub(super) fn read(&self, start: u64, end: u64, max_bytes: u64) -> Result<Vec<(u64, Bytes)>, StorageError> {
        loop {
            let (range, removals) = {
                let state = self.state.lock();
                (state.readable(start, end)?, state.removals)
            };
            let found = self.read_without_gaps(range, max_bytes);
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

    /// Reads the entries of `range` from sled, up to `max_bytes`. Fails with `Corrupt` if an entry is missing.
    fn read_without_gaps(&self, range: Range<u64>, max_bytes: u64) -> Result<Vec<(u64, Bytes)>, StorageError> {
        let found = rows::read(&self.database, range.start, range.end, max_bytes)?;
        match first_missing(range, &found) {
            Some(missing) => Err(StorageError::corrupt(format!("the log has no entry {missing}"))),
            None => Ok(found.entries),
        }
    }
}

/// The first index of `range` that a read should have returned, but did not.
fn first_missing(range: Range<u64>, found: &LoadedEntries) -> Option<u64> {
    for (expected, (index, _)) in range.clone().zip(&found.entries) {
        if *index != expected {
            return Some(expected);
        }
    }
    let next = range.start.saturating_add(found.entries.len() as u64);
    let ends_early = next < range.end && !found.reached_limit;
    ends_early.then_some(next)
}
