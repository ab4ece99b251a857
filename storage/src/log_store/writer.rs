//! The thread that writes the log.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;

use super::Done;
use super::LogMeta;
use super::pending::{Queued, Work};
use super::probe::PROBED_EVERY;
use super::queue::Shared;
use super::rows::{self, MetaRow};
use super::sentinel::{self, Checkpoint};
use crate::database::apply_whole;
use crate::error::StorageError;
use crate::planted::Bug;
use crate::sled_lock::flushing;

/// How many rows one batch of a truncation removes.
const TRUNCATE_BATCH_ROWS: usize = 1024;

/// The fewest rows of purged entries that are removed after each group of writes. The number is small, so that the
/// removal does not delay the writes.
const PURGE_BATCH_ROWS: usize = 64;

/// Writes until the store is closed or fails.
pub(super) fn run(shared: &Shared) {
    // Set before the first `done` can be called.
    let _ = shared.writer.set(std::thread::current().id());
    let mut writer =
        Writer { shared, checkpoint: shared.initial_mark, purge_floor: shared.initial_purge_floor, rows: Vec::new() };
    while let Some(taken) = shared.take(writer.purge_floor.is_some()) {
        shared.pulse.begin();
        if !writer.write_group(taken) {
            return;
        }
        shared.pulse.end();
    }
}

struct Writer<'a> {
    shared: &'a Shared,
    /// The position that the log will have once everything written is flushed.
    checkpoint: Checkpoint,
    /// The floor of an unfinished purge: the entries below this index are purged, but not all are removed yet.
    purge_floor: Option<u64>,
    /// The rows to write, in this order.
    rows: Vec<(Vec<u8>, Vec<u8>)>,
}

/// What one batch of a truncation or a purge has removed.
#[derive(Default)]
struct RemovedRows {
    count: usize,
    payload_bytes: u64,
}

impl Writer<'_> {
    /// Makes one group durable with a single flush, and answers the callers. Returns `false` after an error, which ends
    /// the thread.
    fn write_group(&mut self, taken: Vec<Queued>) -> bool {
        let mut waiting: Vec<Done> = Vec::with_capacity(taken.len());
        let mut last_sequence = None;
        let mut result = Ok(());
        for Queued { sequence, work, done, .. } in taken {
            waiting.extend(done);
            last_sequence = Some(sequence);
            if result.is_ok() {
                result = self.write(work);
            }
        }
        let written_rows = self.rows.len();
        let result = result.and_then(|()| self.finish_group(last_sequence));

        if let Err(error) = &result {
            // First make sure that no caller can queue or read any more.
            self.shared.fail(error.clone());
        }
        for done in waiting {
            let answer = result.clone();
            if catch_unwind(AssertUnwindSafe(|| done(answer))).is_err() {
                // A caller will never get its answer. Continuing would hide this.
                self.shared.fail(StorageError::Closed);
            }
        }
        if result.is_err() {
            return false;
        }

        // Purged entries are removed only after all callers have their answers.
        if let Err(error) = self.purge_batch(written_rows) {
            self.shared.fail(error);
            return false;
        }
        true
    }

    /// Writes the collected rows, flushes, and makes the entries readable. An empty group has no `last_sequence`, and
    /// is not flushed.
    fn finish_group(&mut self, last_sequence: Option<u64>) -> Result<(), StorageError> {
        self.insert_rows()?;
        let Some(last_sequence) = last_sequence else {
            return Ok(());
        };
        let began = std::time::Instant::now();
        if !Bug::AcknowledgeBeforeSync.is_planted() {
            self.shared.database.run("flushing the log", |db| flushing(|| db.flush()))?;
        }
        self.shared.sync_times.observe(began.elapsed());
        self.shared.probe.observe(began.elapsed());
        self.shared.sync_count.fetch_add(1, Ordering::Relaxed);
        self.shared.sentinel.advance(self.checkpoint);
        self.shared.settle(last_sequence, self.checkpoint.next_index);
        Ok(())
    }

    fn write(&mut self, work: Work) -> Result<(), StorageError> {
        match work {
            Work::Append(entries) => {
                for (index, payload) in entries {
                    self.rows.extend(rows::entry_rows(index, &payload));
                    self.checkpoint.next_index = index.saturating_add(1);
                    self.shared.size_bytes.fetch_add(payload.len() as u64, Ordering::Relaxed);
                }
            }
            Work::PutMeta(key, row) => self.put_meta(key, &row),
            Work::Truncate { index, floor } => {
                // The rows to remove must be in sled first.
                self.insert_rows()?;
                self.truncate(index, floor)?;
            }
            Work::Purge { row, floor } => {
                self.put_meta(LogMeta::Purged, &row);
                self.checkpoint.next_index = self.checkpoint.next_index.max(floor);
                // The entries are removed only after the row is written. Otherwise a restart in between would find a
                // log that begins too late, with no purge to explain it.
                self.purge_floor = Some(floor);
            }
        }
        Ok(())
    }

    fn put_meta(&mut self, key: LogMeta, row: &MetaRow) {
        if key == LogMeta::Vote {
            self.checkpoint.votes = row.counter;
            self.checkpoint.vote_crc = crc32c::crc32c(&row.value);
        }
        self.rows.push(rows::meta_row(key, row));
    }

    /// Inserts the collected rows one by one, because sled syncs twice for a batch. Nothing is acknowledged before the
    /// flush. After a crash, sled recovers a prefix of the rows: complete entries, and perhaps one entry at the end
    /// without its part 0.
    fn insert_rows(&mut self) -> Result<(), StorageError> {
        let rows = std::mem::take(&mut self.rows);
        self.shared.database.run("writing the log", |db| {
            for (key, value) in rows {
                db.insert(key, value)?;
            }
            Ok(())
        })
    }

    /// Removes entries from the end backwards, so that a power cut never leaves a gap.
    fn truncate(&mut self, index: u64, floor: u64) -> Result<(), StorageError> {
        self.checkpoint.next_index = self.checkpoint.next_index.min(index.max(floor));
        self.shared.sentinel.lower(self.checkpoint.next_index)?;
        let start = rows::entry_key(index, 0);
        while self.truncate_batch(&start)? {}
        Ok(())
    }

    /// Removes some rows of purged entries from the front. This runs once after each group. If a power cut restores
    /// rows, they are below the floor and are removed again.
    fn purge_batch(&mut self, written_rows: usize) -> Result<(), StorageError> {
        let Some(floor) = self.purge_floor else {
            return Ok(());
        };
        let start = rows::entry_key(0, 0);
        let end = rows::entry_key(floor, 0);
        // Remove twice as many rows as were written, so that the backlog shrinks.
        let limit = PURGE_BATCH_ROWS.max(2 * written_rows);
        // The rows are removed one by one, as they are inserted. A power cut may leave a part of an entry, but
        // everything below the floor is removed later.
        let removed = self.shared.database.run("purging the log", |db| {
            let mut removed = RemovedRows::default();
            for row in db.range(start..end).take(limit) {
                let (key, value) = row?;
                let part = rows::parse_entry_key(&key).map_or(0, |parsed| parsed.part);
                removed.payload_bytes += rows::stored_bytes(part, value.len());
                removed.count += 1;
                db.remove(key)?;
            }
            Ok(removed)
        })?;
        self.shared.size_bytes.fetch_sub(removed.payload_bytes, Ordering::Relaxed);
        if removed.count < limit {
            self.purge_floor = None;
        }
        Ok(())
    }

    /// Removes one batch of rows from the end of the log, but none before the key `start`. Returns whether more rows
    /// may be left to remove.
    fn truncate_batch(&self, start: &[u8]) -> Result<bool, StorageError> {
        let removed = self.shared.database.run("truncating the log", |db| {
            let mut batch = sled::Batch::default();
            let mut removed = RemovedRows::default();
            for row in db.range::<&[u8], _>(start..&rows::entries_end()[..]).rev() {
                let (key, value) = row?;
                let part = rows::parse_entry_key(&key).map_or(0, |parsed| parsed.part);
                removed.count += 1;
                removed.payload_bytes += rows::stored_bytes(part, value.len());
                batch.remove(key);
                // Never stop within an entry: its part 0 would be left, although other parts are missing.
                if removed.count >= TRUNCATE_BATCH_ROWS && part == 0 {
                    break;
                }
            }
            if removed.count > 0 {
                apply_whole(db, || batch.clone())?;
            }
            Ok(removed)
        })?;
        self.shared.size_bytes.fetch_sub(removed.payload_bytes, Ordering::Relaxed);
        Ok(removed.count >= TRUNCATE_BATCH_ROWS)
    }
}

/// The loop of the thread that updates the sentinel. It has its own thread, so that no append waits for it.
pub(super) fn update_sentinel(shared: &Shared) {
    loop {
        let closing = shared.wait_for_flush(sentinel::INTERVAL);
        if let Err(error) = shared.sentinel.catch_up() {
            shared.fail(error);
            return;
        }
        if closing {
            return;
        }
    }
}

/// The loop of the thread that probes the disk. While the log is in use, its own syncs show how fast the disk is.
pub(super) fn probe_disk(shared: &Shared) {
    let mut file = None;
    loop {
        let syncs_before = shared.sync_count.load(Ordering::Relaxed);
        if shared.closes_within(PROBED_EVERY) {
            return;
        }
        let is_idle = shared.sync_count.load(Ordering::Relaxed) == syncs_before && shared.pulse.busy_for().is_zero();
        let duration = shared.probe.run(&mut file);
        if is_idle {
            shared.probe.observe(duration);
        }
    }
}
