//! The queue, and the log as it will be once the queue is written. Pure bookkeeping under one lock.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use super::rows::{ALL_META, Contents, MAX_ENTRY_BYTES, MAX_META_BYTES, MetaRow};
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
    /// The index from which on everything is removed, and the lowest index that is not purged.
    Truncate(u64, u64),
    /// The row to store, and the lowest index to keep.
    Purge(MetaRow, u64),
}

/// Queued work. Without `done`, it does not need its own sync.
pub(super) struct Queued {
    pub(super) sequence: u64,
    pub(super) work: Work,
    pub(super) done: Option<Done>,
    pub(super) bytes: usize,
}

pub(super) struct Pending {
    pub(super) queue: VecDeque<Queued>,
    pub(super) queued_bytes: usize,
    /// The number of queued operations that a caller waits for.
    pub(super) waited_for: usize,
    pub(super) next_sequence: u64,
    pub(super) closing: bool,
    pub(super) closed: bool,
    pub(super) meta: [Option<MetaRow>; 3],
    pub(super) floor: u64,
    pub(super) bounds: Option<(u64, u64)>,
    /// The entries below this index are in sled.
    pub(super) written_end: u64,
    /// Truncations that are not done yet: sequence number and index.
    pub(super) truncations: VecDeque<(u64, u64)>,
    /// The number of truncations and purges, so that a reader notices if entries were removed during its read.
    pub(super) removals: u64,
}

impl Pending {
    pub(super) fn new(contents: Contents) -> Self {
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
            written_end: contents.bounds.map_or(0, |(_, last)| last.saturating_add(1)),
            truncations: VecDeque::new(),
            removals: 0,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.queue.len() >= MAX_QUEUED_OPERATIONS || self.queued_bytes >= MAX_QUEUED_BYTES
    }

    /// Refuses operations that would leave a gap or overwrite an entry. These would be our own mistakes.
    pub(super) fn check(&self, operation: &Operation) -> Result<(), StorageError> {
        match operation {
            Operation::Append { entries, .. } => {
                let mut last = self.bounds.map(|(_, last)| last);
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

    pub(super) fn accept(&mut self, operation: Operation) {
        match operation {
            Operation::Append { entries, done } => {
                let mut bytes = 0;
                for (index, payload) in &entries {
                    bytes += payload.len();
                    self.bounds = Some(self.bounds.map_or((*index, *index), |(first, _)| (first, *index)));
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
                self.truncations.push_back((self.next_sequence, index));
                self.bounds = self.bounds.and_then(|(first, last)| match index.checked_sub(1) {
                    Some(before) if before >= first => Some((first, last.min(before))),
                    _ => None,
                });
                self.push(Work::Truncate(index, self.floor), Some(done), 0);
            }
            Operation::Purge { index, purged, done } => {
                self.removals += 1;
                let floor = index.saturating_add(1);
                // A purge below an earlier one changes nothing, but is still answered in order.
                let row = match self.meta[slot(LogMeta::Purged)].clone() {
                    Some(row) if self.floor > floor => row,
                    _ => MetaRow { counter: index, value: purged },
                };
                self.meta[slot(LogMeta::Purged)] = Some(row.clone());
                self.floor = self.floor.max(floor);
                self.bounds =
                    self.bounds.and_then(|(first, last)| (last >= self.floor).then_some((first.max(self.floor), last)));
                self.push(Work::Purge(row, self.floor), Some(done), 0);
            }
        }
    }

    pub(super) fn push(&mut self, work: Work, done: Option<Done>, bytes: usize) {
        self.waited_for += usize::from(done.is_some());
        self.queued_bytes += bytes;
        self.queue.push_back(Queued { sequence: self.next_sequence, work, done, bytes });
        self.next_sequence += 1;
    }

    pub(super) fn set_meta(&mut self, key: LogMeta, value: Vec<u8>) -> MetaRow {
        let place = &mut self.meta[slot(key)];
        let before = place.as_ref().map_or(0, |row| row.counter);
        // The vote's number shows which of two votes is newer, without decoding them.
        let counter = if key == LogMeta::Vote { before + 1 } else { before };
        let row = MetaRow { counter, value };
        *place = Some(row.clone());
        row
    }

    /// All work up to this sequence number is in sled, and the log there ends before `end`.
    pub(super) fn settle(&mut self, sequence: u64, end: u64) {
        while self.truncations.front().is_some_and(|(executed, _)| *executed <= sequence) {
            self.truncations.pop_front();
        }
        // Truncations that are still queued have already taken effect for readers.
        self.written_end = self.truncations.iter().fold(end, |end, (_, index)| end.min(*index));
    }

    /// The part of [start, end) that can be read from sled.
    pub(super) fn readable(&self, start: u64, end: u64) -> Result<Range<u64>, StorageError> {
        if self.closed {
            return Err(StorageError::Closed);
        }
        let (first, last) = self.bounds.unwrap_or((u64::MAX, 0));
        Ok(start.max(first)..end.min(last.saturating_add(1)).min(self.written_end))
    }
}

pub(super) fn slot(key: LogMeta) -> usize {
    ALL_META.iter().position(|candidate| *candidate == key).unwrap_or_default()
}

pub(super) fn too_large(what: &'static str, bytes: usize, limit: usize) -> StorageError {
    StorageError::TooLarge { what, bytes: bytes as u64, limit: limit as u64 }
}
