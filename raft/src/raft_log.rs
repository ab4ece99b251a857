//! Implements openraft's log with that of the storage crate. Encodes the entries, and keeps the newest ones decoded in
//! memory, because replication and apply read them again a moment later.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::planted::Bug;
use flotilla_storage::{Done, Log, LogMeta, StorageError};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::level::Incompatibility;
use crate::machine::{StateRows, open_log, spawn_blocking};
use crate::state_store::Applied;
use crate::types::{Entry, LogId, TypeConfig, Vote};
use crate::wire::forms::{LogIdForm, VoteForm};
use crate::wire::{self, Kind};

/// The largest total size of entries that are kept in memory, in bytes.
const RECENT_MAX_BYTES: usize = 4 << 20;

/// The largest number of entries that are kept in memory.
const RECENT_MAX: usize = 8192;

/// The largest number of bytes that one read returns to replication, so that a batch fits into one request.
const BATCH_MAX_BYTES: usize = 1 << 20;

/// The largest number of entries that one read returns to replication.
const BATCH_MAX: usize = 512;

/// The log, the vote and the committed log id of this node.
#[derive(Clone)]
pub(crate) struct RaftLog {
    store: Arc<dyn Log>,
    recent: Arc<Mutex<Recent>>,
    /// Set if another release has written entries.
    pub(crate) incompatible: Incompatibility,
}

/// The newest entries, without gaps, up to the last one in the log. They always include those that are not on disk yet,
/// which cannot be read from anywhere else.
#[derive(Default)]
struct Recent {
    entries: VecDeque<(Entry, usize)>,
    bytes: usize,
    flushed: u64,
}

impl Recent {
    fn first(&self) -> Option<u64> {
        self.entries.front().map(|(entry, _)| entry.log_id.index)
    }

    fn last(&self) -> Option<LogId> {
        self.entries.back().map(|(entry, _)| entry.log_id())
    }

    fn push(&mut self, entry: Entry, size: usize) {
        self.bytes += size;
        self.entries.push_back((entry, size));
        while (self.bytes > RECENT_MAX_BYTES || self.entries.len() > RECENT_MAX)
            && self.first().is_some_and(|first| first <= self.flushed)
        {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        if let Some((_, size)) = self.entries.pop_front() {
            self.bytes -= size;
        }
    }

    fn truncate_from(&mut self, index: u64) {
        while self.entries.back().is_some_and(|(entry, _)| entry.log_id.index >= index) {
            if let Some((_, size)) = self.entries.pop_back() {
                self.bytes -= size;
            }
        }
        self.flushed = self.flushed.min(index.saturating_sub(1));
    }

    fn purge_through(&mut self, index: u64) {
        while self.first().is_some_and(|first| first <= index) {
            self.pop_front();
        }
    }

    /// Returns the entries of [start, end) that are in memory, up to the limits, but at least one if there is any.
    fn read(&self, start: u64, end: u64, max_bytes: usize, max: usize) -> Vec<Entry> {
        let Some(first) = self.first() else { return Vec::new() };
        let skip = start.saturating_sub(first) as usize;
        let mut bytes = 0;
        let wanted = self.entries.iter().skip(skip).take_while(|(entry, size)| {
            let fits = bytes == 0 || bytes + size <= max_bytes;
            bytes += size;
            fits && entry.log_id.index < end
        });
        wanted.take(max).map(|(entry, _)| entry.clone()).collect()
    }
}

impl RaftLog {
    /// Opens the log in `dir`. Does blocking I/O.
    ///
    /// # Errors
    /// The data is damaged, or synced entries at the end of the log are missing.
    pub(crate) fn open(dir: &Path) -> Result<Self, StorageError> {
        Ok(Self { store: open_log(dir)?, recent: Arc::default(), incompatible: Incompatibility::default() })
    }

    /// The index of the last entry; zero for an empty log. Does blocking I/O.
    pub(crate) fn last_index(&self) -> Result<u64, StorageError> {
        Ok(self.store.last_index()?.unwrap_or(0))
    }

    /// Checks that the log has every entry whose effect the state lacks. Entries are only deleted once their effect is on
    /// disk, so otherwise the state was lost, or replaced by an older one. Does blocking I/O.
    ///
    /// # Errors
    /// `Corrupt`.
    pub(crate) fn check_continues(&self, state: &StateRows) -> Result<(), StorageError> {
        let purged = stored_meta::<LogIdForm>(&self.store, LogMeta::Purged, Kind::LogId)?.map_or(0, |id| id.index);
        let applied = Applied::load(|key| state.get(key))?.log_id.map_or(0, |id| id.index);
        match purged > applied {
            true => Err(StorageError::corrupt(format!(
                "the state contains changes up to log index {applied}, but the log begins after {purged}"
            ))),
            false => Ok(()),
        }
    }

    /// Syncs the position up to which the log is committed. No other write waits for this, but a node that starts alone
    /// cannot ask the others.
    ///
    /// # Errors
    /// The store is closed.
    pub(crate) async fn sync_committed(&self) -> Result<(), io::Error> {
        let (done, synced) = awaited();
        let store = self.store.clone();
        blocking(move || {
            match store.get_meta(LogMeta::Committed)? {
                Some(committed) => store.put_meta(LogMeta::Committed, committed, done),
                None => done(Ok(())),
            }
            Ok(())
        })
        .await?;
        synced.await
    }

    /// The approximate size of the log's entries in bytes.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.store.size_bytes()
    }

    /// How long its syncs take.
    pub(crate) fn sync_times(&self) -> flotilla_storage::Latency {
        self.store.sync_times()
    }

    /// The number of syncs since the log was opened.
    pub(crate) fn sync_count(&self) -> u64 {
        self.store.sync_count()
    }

    /// How long the writer thread has been busy with its current write.
    pub(crate) fn busy_for(&self) -> Result<Duration, StorageError> {
        self.store.busy_for()
    }

    async fn read(&self, start: u64, end: u64, max_bytes: usize, max: usize) -> Result<Vec<Entry>, io::Error> {
        let in_memory = {
            let recent = self.recent.lock();
            recent.first().is_some_and(|first| first <= start).then(|| recent.read(start, end, max_bytes, max))
        };
        if let Some(entries) = in_memory {
            return Ok(entries);
        }
        let store = self.store.clone();
        let end_on_disk = self.recent.lock().first().unwrap_or(end).min(end);
        let mut entries = self
            .decoding(move || {
                let limit = end_on_disk.min(start.saturating_add(max as u64));
                let rows = store.read(start, limit, max_bytes as u64)?;
                rows.iter().map(|(_, bytes)| wire::decode_entry(bytes)).collect::<Result<Vec<_>, _>>()
            })
            .await?;
        // Entries that were in memory when the disk was read may have been dropped from there since. They are on disk
        // by then. A reader with limits asks again for the rest, and one without reads in a loop.
        let reached = entries.last().map_or(end_on_disk, |entry| entry.log_id.index + 1);
        if reached == end_on_disk && reached < end && entries.len() < max {
            let rest = self.recent.lock().read(reached, end, max_bytes, max - entries.len());
            if rest.first().is_some_and(|entry| entry.log_id.index == reached) {
                entries.extend(rest);
            }
        }
        Ok(entries)
    }

    /// Passes work to the writer thread. If its queue is full, this happens on another thread, because blocking would
    /// stop the worker on which openraft's core runs.
    async fn queue(&self, work: impl FnOnce(&Arc<dyn Log>) + Send + 'static) -> Result<(), io::Error> {
        if !self.store.is_full() {
            work(&self.store);
            return Ok(());
        }
        let store = self.store.clone();
        blocking(move || {
            work(&store);
            Ok(())
        })
        .await
    }

    /// Reads data that another release may have written.
    async fn decoding<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, io::Error> {
        let incompatible = self.incompatible.clone();
        blocking(move || read().map_err(|problem| incompatible.noted(problem))).await
    }

    async fn meta<T: serde::de::DeserializeOwned + Send + 'static>(
        &self,
        meta: LogMeta,
        kind: Kind,
    ) -> Result<Option<T>, io::Error> {
        let store = self.store.clone();
        self.decoding(move || stored_meta(&store, meta, kind)).await
    }
}

fn stored_meta<T: serde::de::DeserializeOwned>(
    store: &Arc<dyn Log>,
    meta: LogMeta,
    kind: Kind,
) -> Result<Option<T>, StorageError> {
    store.get_meta(meta)?.map(|bytes| wire::decode(kind, &bytes)).transpose()
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, io::Error> {
    match spawn_blocking(work).await {
        Ok(result) => result.map_err(io::Error::from),
        Err(problem) => Err(io::Error::other(problem)),
    }
}

/// A callback for the storage crate, and a future that waits for it.
fn awaited() -> (Done, impl Future<Output = Result<(), io::Error>>) {
    let (done, waits) = oneshot::channel();
    let callback: Done = Box::new(move |result| {
        // If the receiver was dropped, the write still happened.
        let _ = done.send(result);
    });
    (callback, async move {
        match waits.await {
            Ok(result) => result.map_err(io::Error::from),
            Err(_) => Err(StorageError::Closed.into()),
        }
    })
}

impl RaftLogReader<TypeConfig> for RaftLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (mut start, end) = limits(&range);
        let mut entries = Vec::new();
        while start < end {
            let more = self.read(start, end, usize::MAX, usize::MAX).await?;
            let Some(last) = more.last() else { break };
            start = last.log_id.index + 1;
            entries.extend(more);
        }
        Ok(entries)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(start, end, BATCH_MAX_BYTES, BATCH_MAX).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.meta::<VoteForm>(LogMeta::Vote, Kind::Vote).await?.map(Vote::from))
    }
}

fn limits(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index + 1,
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogStorage<TypeConfig> for RaftLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let store = self.store.clone();
        let newest = self.recent.lock().last();
        self.decoding(move || {
            let purged = stored_meta::<LogIdForm>(&store, LogMeta::Purged, Kind::LogId)?.map(LogId::from);
            let stored = || {
                let Some(index) = store.last_index()? else { return Ok(None) };
                let entries = store.read(index, index + 1, u64::MAX)?;
                entries.first().map(|(_, bytes)| Ok(wire::decode_entry(bytes)?.log_id())).transpose()
            };
            let last_log_id = newest.map_or_else(stored, |newest| Ok(Some(newest)))?.or(purged);
            Ok(LogState { last_purged_log_id: purged, last_log_id })
        })
        .await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        if Bug::ForgetVote.is_planted() {
            return Ok(());
        }
        let (done, synced) = awaited();
        let vote = wire::encode(Kind::Vote, &VoteForm::from(*vote))?;
        self.queue(move |store| store.put_meta(LogMeta::Vote, vote, done)).await?;
        synced.await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        if let Some(committed) = committed {
            self.store.put_meta_unsynced(LogMeta::Committed, wire::encode(Kind::LogId, &LogIdForm::from(committed))?);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.meta::<LogIdForm>(LogMeta::Committed, Kind::LogId).await?.map(LogId::from))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut encoded = Vec::new();
        let mut decoded = Vec::new();
        for entry in entries {
            let bytes = Bytes::from(wire::encode_entry(&entry)?);
            decoded.push((entry.clone(), bytes.len() + body_bytes(&entry)));
            encoded.push((entry.log_id.index, bytes));
        }
        let Some(last) = encoded.last().map(|(index, _)| *index) else {
            callback.io_completed(Ok(()));
            return Ok(());
        };
        {
            let mut recent = self.recent.lock();
            decoded.into_iter().for_each(|(entry, size)| recent.push(entry, size));
        }
        let recent = self.recent.clone();
        let done: Done = Box::new(move |result| {
            if result.is_ok() {
                let mut recent = recent.lock();
                // A truncation that was requested in the meantime comes after this write in the queue, but has already
                // lowered `flushed`. So it must not rise above the newest entry that is left.
                let newest = recent.entries.back().map_or(0, |(entry, _)| entry.log_id.index);
                recent.flushed = recent.flushed.max(last.min(newest));
            }
            callback.io_completed(result.map_err(io::Error::from));
        });
        self.queue(move |store| store.append(encoded, done)).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let from = last_log_id.map_or(0, |log_id| log_id.index + 1);
        self.recent.lock().truncate_from(from);
        let (done, synced) = awaited();
        self.queue(move |store| store.truncate_from(from, done)).await?;
        synced.await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.recent.lock().purge_through(log_id.index);
        let (done, synced) = awaited();
        let purged = wire::encode(Kind::LogId, &LogIdForm::from(log_id))?;
        self.queue(move |store| store.purge_through(log_id.index, purged, done)).await?;
        synced.await
    }
}

/// The approximate memory that an entry needs in addition to its encoding, in bytes.
fn body_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.command.bulk_bytes().max(256),
        _ => 256,
    }
}
