//! The queue, and the log as it will be once the queue is written. Pure bookkeeping under one lock.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use super::rows::{LogBounds, LogContents, MAX_ENTRY_BYTES, MAX_META_BYTES, MetaRow, MetaRows};
use super::{Done, LogMeta};
use crate::error::StorageError;

/// The largest number of queued operations. Further callers block.
const MAX_QUEUED_OPERATIONS: usize = 4096;
/// The largest payload of queued operations, in bytes. Further callers block.
const MAX_QUEUED_BYTES: usize = 64 << 20;

/// What a caller requests.
pub(super) enum Operation {
    Append { entries: Vec<(u64, Bytes)>, done: Done },
    PutMeta { key: LogMeta, value: Vec<u8>, done: Done },
    Truncate { index: u64, done: Done },
    Purge { index: u64, purged: Vec<u8>, done: Done },
}

/// What the writer has to do.
pub(super) enum Work {
    Append(Vec<(u64, Bytes)>),
    PutMeta(LogMeta, MetaRow),
    /// Removes all entries from `index` on. `floor` is the lowest index that is not purged.
    Truncate {
        index: u64,
        floor: u64,
    },
    /// Stores `row` as the purge position, and removes all entries below `floor`.
    Purge {
        row: MetaRow,
        floor: u64,
    },
}

/// Queued work. Without `done`, it does not need its own sync.
pub(super) struct Queued {
    pub(super) sequence: u64,
    pub(super) work: Work,
    pub(super) done: Option<Done>,
    pub(super) bytes: usize,
}

/// A truncation that the writer has not finished yet.
struct QueuedTruncation {
    /// The sequence number of its work in the queue.
    sequence: u64,
    /// The first index that it removes.
    index: u64,
}

/// The queued work, and the state of the log once that work is written.
pub(super) struct Pending {
    pub(super) queue: VecDeque<Queued>,
    pub(super) queued_bytes: usize,
    /// The number of queued operations that a caller waits for.
    pub(super) waited_for: usize,
    pub(super) next_sequence: u64,
    /// Whether the store is shutting down. Queued work is still written.
    pub(super) closing: bool,
    /// Whether the store has failed. Nothing more is written or read.
    pub(super) closed: bool,
    pub(super) meta: MetaRows,
    /// The lowest index that is not purged.
    pub(super) floor: u64,
    pub(super) bounds: Option<LogBounds>,
    /// The entries below this index are in sled.
    pub(super) written_end: u64,
    /// The truncations that are not done yet, oldest first.
    truncations: VecDeque<QueuedTruncation>,
    /// The number of truncations and purges, so that a reader notices if entries were removed during its read.
    pub(super) removals: u64,
    /// Whether there has been a flush since the sentinel's thread last looked.
    pub(super) has_new_flush: bool,
}

impl Pending {
    pub(super) fn new(contents: LogContents) -> Self {
        Self {
            queue: VecDeque::new(),
            queued_bytes: 0,
            waited_for: 0,
            next_sequence: 0,
            closing: false,
            closed: false,
            meta: contents.meta,
            floor: contents.floor,
            bounds: contents.bounds,
            written_end: contents.bounds.map_or(0, LogBounds::end),
            truncations: VecDeque::new(),
            removals: 0,
            has_new_flush: false,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.queue.len() >= MAX_QUEUED_OPERATIONS || self.queued_bytes >= MAX_QUEUED_BYTES
    }

    /// Refuses an operation that would leave a gap or overwrite an entry, or that is too large. Such an operation is a
    /// bug in the caller.
    pub(super) fn check(&self, operation: &Operation) -> Result<(), StorageError> {
        match operation {
            Operation::Append { entries, .. } => {
                let mut last = self.bounds.map(|bounds| bounds.last);
                for (index, payload) in entries {
                    let follows = last.is_none_or(|last| Some(*index) == last.checked_add(1));
                    if !follows || *index < self.floor {
                        let floor = self.floor;
                        let index = *index;
                        let what = format!("entry {index} may not follow {last:?} in a log that begins at {floor}");
                        return Err(StorageError::Corrupt { what });
                    }
                    if payload.len() > MAX_ENTRY_BYTES {
                        return Err(too_large("a log entry", payload.len(), MAX_ENTRY_BYTES));
                    }
                    last = Some(*index);
                }
                Ok(())
            }
            Operation::PutMeta { value, .. } | Operation::Purge { purged: value, .. } => {
                if value.len() > MAX_META_BYTES {
                    return Err(too_large("a meta row of the log", value.len(), MAX_META_BYTES));
                }
                Ok(())
            }
            Operation::Truncate { .. } => Ok(()),
        }
    }

    /// Queues an operation that has passed [`Pending::check`], and records its effect on the log.
    pub(super) fn accept(&mut self, operation: Operation) {
        match operation {
            Operation::Append { entries, done } => {
                let mut bytes = 0;
                for (index, payload) in &entries {
                    bytes += payload.len();
                    let first = self.bounds.map_or(*index, |bounds| bounds.first);
                    self.bounds = Some(LogBounds { first, last: *index });
                }
                self.push(Work::Append(entries), Some(done), bytes);
            }
            Operation::PutMeta { key, value, done } => {
                let row = self.set_meta(key, value);
                self.push(Work::PutMeta(key, row), Some(done), 0);
            }
            Operation::Truncate { index, done } => {
                self.removals += 1;
                self.written_end = self.written_end.min(index);
                self.truncations.push_back(QueuedTruncation { sequence: self.next_sequence, index });
                self.bounds = match self.bounds {
                    Some(LogBounds { first, last }) if index > first => {
                        Some(LogBounds { first, last: last.min(index - 1) })
                    }
                    _ => None,
                };
                self.push(Work::Truncate { index, floor: self.floor }, Some(done), 0);
            }
            Operation::Purge { index, purged, done } => {
                self.removals += 1;
                let floor = index.saturating_add(1);
                // A purge below an earlier one changes nothing, but is still answered in order.
                let row = match self.meta.purged.clone() {
                    Some(row) if self.floor > floor => row,
                    _ => MetaRow { counter: index, value: purged },
                };
                self.meta.purged = Some(row.clone());
                self.floor = self.floor.max(floor);
                self.bounds = match self.bounds {
                    Some(LogBounds { first, last }) if last >= self.floor => {
                        Some(LogBounds { first: first.max(self.floor), last })
                    }
                    _ => None,
                };
                self.push(Work::Purge { row, floor: self.floor }, Some(done), 0);
            }
        }
    }

    pub(super) fn push(&mut self, work: Work, done: Option<Done>, bytes: usize) {
        if done.is_some() {
            self.waited_for += 1;
        }
        self.queued_bytes += bytes;
        self.queue.push_back(Queued { sequence: self.next_sequence, work, done, bytes });
        self.next_sequence += 1;
    }

    pub(super) fn set_meta(&mut self, key: LogMeta, value: Vec<u8>) -> MetaRow {
        let before = self.meta.get(key).map_or(0, |row| row.counter);
        // The vote's number shows which of two votes is newer, without decoding them.
        let counter = if key == LogMeta::Vote { before + 1 } else { before };
        let row = MetaRow { counter, value };
        self.meta.set(key, row.clone());
        row
    }

    /// Records that all work up to `sequence` is in sled, and that the log in sled ends before the index `end`.
    pub(super) fn settle(&mut self, sequence: u64, end: u64) {
        while self.truncations.front().is_some_and(|truncation| truncation.sequence <= sequence) {
            self.truncations.pop_front();
        }
        // Truncations that are still queued have already taken effect for readers.
        self.written_end = self.truncations.iter().map(|truncation| truncation.index).fold(end, u64::min);
    }

    /// The part of `start..end` that can be read from sled. It may be empty.
    pub(super) fn readable(&self, start: u64, end: u64) -> Result<Range<u64>, StorageError> {
        if self.closed {
            return Err(StorageError::Closed);
        }
        let Some(bounds) = self.bounds else { return Ok(0..0) };
        let start = start.max(bounds.first);
        let end = end.min(bounds.end()).min(self.written_end);
        Ok(start..end)
    }
}

pub(super) fn too_large(what: &'static str, bytes: usize, limit: usize) -> StorageError {
    StorageError::TooLarge { what, bytes: bytes as u64, limit: limit as u64 }
}
