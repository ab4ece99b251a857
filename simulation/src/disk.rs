//! A disk in memory. When the power fails, it keeps what was synced and the beginning of what was not, as the stores of
//! `storage/` do.

pub(crate) mod log;
pub(crate) mod state;

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_storage::{LogMeta, Rows};
use rand::RngExt;
use uuid::Uuid;

use crate::history::Id;

/// A node's data directory.
#[derive(Clone)]
pub(crate) struct Disk {
    pub(crate) id: Id,
    pub(crate) cluster_id: Option<Uuid>,
    /// The part of the log that is synced.
    pub(crate) log: LogContent,
    unsynced_log: Vec<LogWrite>,
    rows: Table,
    unsynced_rows: Vec<Rows>,
}

type Table = BTreeMap<Vec<u8>, Vec<u8>>;

/// The entries and meta rows of a log.
#[derive(Clone, Default)]
pub(crate) struct LogContent {
    entries: BTreeMap<u64, Bytes>,
    pub(crate) meta: BTreeMap<LogMeta, Vec<u8>>,
    purged: u64,
}

#[derive(Clone)]
enum LogWrite {
    Entry(u64, Bytes),
    Meta(LogMeta, Vec<u8>),
    Truncate(u64),
    Purge(u64, Vec<u8>),
}

impl Disk {
    pub(crate) fn new(id: Id) -> Self {
        let (log, rows) = Default::default();
        Self { id, cluster_id: None, log, unsynced_log: Vec::new(), rows, unsynced_rows: Vec::new() }
    }

    /// Loses some of the last writes that were not synced. The log and the state lose theirs independently.
    pub(crate) fn lose_power(&mut self, random: &mut impl RngExt) {
        self.sync_log(random.random_range(0..=self.unsynced_log.len()));
        self.unsynced_log.clear();
        self.unsynced_rows.truncate(random.random_range(0..=self.unsynced_rows.len()));
        self.sync_rows();
    }

    /// Whether a write to the log is on its way.
    pub(crate) fn is_busy(&self) -> bool {
        self.unsynced_log.iter().any(|write| !matches!(write, LogWrite::Meta(LogMeta::Committed, _)))
    }

    fn sync_log(&mut self, writes: usize) {
        self.unsynced_log.drain(..writes).for_each(|write| self.log.write(write));
    }

    fn sync_rows(&mut self) {
        self.unsynced_rows.drain(..).for_each(|rows| put_rows(&mut self.rows, &rows));
    }
}

impl LogContent {
    /// The index of the last entry, even if that was purged.
    pub(crate) fn end(&self) -> u64 {
        self.entries.keys().next_back().copied().unwrap_or(0).max(self.purged)
    }

    fn write(&mut self, write: LogWrite) {
        match write {
            LogWrite::Entry(index, entry) => drop(self.entries.insert(index, entry)),
            LogWrite::Meta(key, value) => drop(self.meta.insert(key, value)),
            LogWrite::Truncate(index) => drop(self.entries.split_off(&index)),
            LogWrite::Purge(index, row) => {
                (self.entries, self.purged) = (self.entries.split_off(&(index + 1)), index);
                self.meta.insert(LogMeta::Purged, row);
            }
        }
    }
}

fn put_rows(table: &mut Table, rows: &Rows) {
    for (key, value) in rows {
        match value {
            Some(value) => table.insert(key.clone(), value.clone()),
            None => table.remove(key),
        };
    }
}
