//! Implements openraft's log with the log of the storage crate. Encodes the entries, and keeps the newest ones decoded
//! in memory, because replication and apply read them again a moment later.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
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

/// The least memory that an entry is assumed to need in addition to its encoding, in bytes.
const DECODED_MIN_BYTES: usize = 256;

/// The log, the vote and the committed log id of this node.
#[derive(Clone)]
pub(crate) struct RaftLog {
    pub(crate) store: Arc<dyn Log>,
    recent: Arc<Mutex<Recent>>,
    /// Set if another release has written entries.
    pub(crate) incompatible: Incompatibility,
}

/// The newest entries, without gaps, up to the last one in the log. They always include those that are not on disk yet,
/// which cannot be read from anywhere else.
#[derive(Default)]
struct Recent {
    entries: VecDeque<RecentEntry>,
    /// The total size of `entries`.
    bytes: usize,
    /// The index up to which the entries are on disk.
    flushed: u64,
}

struct RecentEntry {
    entry: Entry,
    /// The approximate memory that the entry needs, in bytes.
    size: usize,
}

impl Recent {
    fn first_index(&self) -> Option<u64> {
        self.entries.front().map(|first| first.entry.log_id.index)
    }

    fn last_log_id(&self) -> Option<LogId> {
        self.entries.back().map(|last| last.entry.log_id())
    }

    /// Appends an entry, and evicts the oldest entries that exceed the limits, as far as they are on disk.
    fn push(&mut self, entry: Entry, size: usize) {
        self.bytes += size;
        self.entries.push_back(RecentEntry { entry, size });
        while (self.bytes > RECENT_MAX_BYTES || self.entries.len() > RECENT_MAX)
            && self.first_index().is_some_and(|first| first <= self.flushed)
        {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        if let Some(removed) = self.entries.pop_front() {
            self.bytes -= removed.size;
        }
    }

    fn truncate_from(&mut self, index: u64) {
        while self.last_log_id().is_some_and(|last| last.index >= index) {
            if let Some(removed) = self.entries.pop_back() {
                self.bytes -= removed.size;
            }
        }
        self.flushed = self.flushed.min(index.saturating_sub(1));
    }

    fn purge_through(&mut self, index: u64) {
        while self.first_index().is_some_and(|first| first <= index) {
            self.pop_front();
        }
    }

    /// Returns the entries of [start, end) that are in memory, up to the limits, but at least one if there is any.
    fn read(&self, start: u64, end: u64, max_bytes: usize, max: usize) -> Vec<Entry> {
        let Some(first) = self.first_index() else { return Vec::new() };
        let skip = start.saturating_sub(first) as usize;
        let mut entries = Vec::new();
        let mut bytes: usize = 0;
        for RecentEntry { entry, size } in self.entries.iter().skip(skip).take(max) {
            let fits = bytes == 0 || bytes + size <= max_bytes;
            if !fits || entry.log_id.index >= end {
                break;
            }
            bytes += size;
            entries.push(entry.clone());
        }
        entries
    }
}

impl RaftLog {
    /// Opens the log in `dir`. Does blocking I/O.
    ///
    /// # Errors
    /// Fails if the data is damaged, or if synced entries at the end of the log are missing.
    pub(crate) fn open(dir: &Path) -> Result<Self, StorageError> {
        Ok(Self { store: open_log(dir)?, recent: Arc::default(), incompatible: Incompatibility::default() })
    }

    /// The index of the last entry; zero for an empty log. Does blocking I/O.
    pub(crate) fn last_index(&self) -> Result<u64, StorageError> {
        Ok(self.store.last_index()?.unwrap_or(0))
    }

    /// Checks that the log has every entry whose effect the state lacks. Does blocking I/O.
    ///
    /// # Errors
    /// Returns `Corrupt` if entries are missing. Entries are only purged once their effect is on disk, so the state was
    /// then lost, or replaced by an older one.
    pub(crate) fn check_continues(&self, state: &StateRows) -> Result<(), StorageError> {
        let purged = stored_meta::<LogIdForm>(&self.store, LogMeta::Purged, Kind::LogId)?.map_or(0, |id| id.index);
        let applied = Applied::load(|key| state.get(key))?.log_id.map_or(0, |id| id.index);
        if purged > applied {
            return Err(StorageError::corrupt(format!(
                "the state contains changes up to log index {applied}, but the log begins after {purged}"
            )));
        }
        Ok(())
    }

    /// Syncs the position up to which the log is committed. That position is otherwise written without a sync, but a
    /// node that starts alone needs it, because it cannot ask the others.
    pub(crate) async fn sync_committed(&self) -> Result<(), io::Error> {
        let (done, synced) = completion();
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

    /// How long the writer thread has been busy with its current write.
    pub(crate) fn busy_for(&self) -> Result<Duration, StorageError> {
        self.store.busy_for()
    }

    /// Reads entries of [start, end) from memory, from the disk or from both. The limits may cut the result short.
    async fn read(&self, start: u64, end: u64, max_bytes: usize, max: usize) -> Result<Vec<Entry>, io::Error> {
        {
            let recent = self.recent.lock();
            if recent.first_index().is_some_and(|first| first <= start) {
                return Ok(recent.read(start, end, max_bytes, max));
            }
        }

        let store = self.store.clone();
        let end_on_disk = self.recent.lock().first_index().unwrap_or(end).min(end);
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

    /// Runs a blocking read, and remembers if it fails because another release has written the data.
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

/// The id of the last entry on disk. Does blocking I/O.
fn last_stored_log_id(store: &Arc<dyn Log>) -> Result<Option<LogId>, StorageError> {
    let Some(index) = store.last_index()? else { return Ok(None) };
    let entries = store.read(index, index + 1, u64::MAX)?;
    let Some((_, bytes)) = entries.first() else { return Ok(None) };
    Ok(Some(wire::decode_entry(bytes)?.log_id()))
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
fn completion() -> (Done, impl Future<Output = Result<(), io::Error>>) {
    let (sender, receiver) = oneshot::channel();
    let callback: Done = Box::new(move |result| {
        // If the receiver was dropped, the write still happened.
        let _ = sender.send(result);
    });
    let completed = async move {
        match receiver.await {
            Ok(result) => result.map_err(io::Error::from),
            Err(_) => Err(StorageError::Closed.into()),
        }
    };
    (callback, completed)
}

impl RaftLogReader<TypeConfig> for RaftLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let Range { mut start, end } = half_open(&range);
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

/// Converts any range of indexes to one that includes its start and excludes its end.
fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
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
    start..end
}

impl RaftLogStorage<TypeConfig> for RaftLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let store = self.store.clone();
        let newest = self.recent.lock().last_log_id();
        self.decoding(move || {
            let purged = stored_meta::<LogIdForm>(&store, LogMeta::Purged, Kind::LogId)?.map(LogId::from);
            let last = match newest {
                Some(newest) => Some(newest),
                None => last_stored_log_id(&store)?,
            };
            Ok(LogState { last_purged_log_id: purged, last_log_id: last.or(purged) })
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
        let (done, synced) = completion();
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
            let size = bytes.len() + decoded_bytes(&entry);
            decoded.push(RecentEntry { entry: entry.clone(), size });
            encoded.push((entry.log_id.index, bytes));
        }
        let Some(last) = encoded.last().map(|(index, _)| *index) else {
            callback.io_completed(Ok(()));
            return Ok(());
        };
        {
            let mut recent = self.recent.lock();
            for RecentEntry { entry, size } in decoded {
                recent.push(entry, size);
            }
        }

        let recent = self.recent.clone();
        let done: Done = Box::new(move |result| {
            if result.is_ok() {
                let mut recent = recent.lock();
                // A truncation that was requested in the meantime comes after this write in the queue, but has already
                // lowered `flushed`. So `flushed` must not rise above the newest entry that is left.
                let newest = recent.last_log_id().map_or(0, |log_id| log_id.index);
                recent.flushed = recent.flushed.max(last.min(newest));
            }
            callback.io_completed(result.map_err(io::Error::from));
        });
        self.queue(move |store| store.append(encoded, done)).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let from = last_log_id.map_or(0, |log_id| log_id.index + 1);
        self.recent.lock().truncate_from(from);
        let (done, synced) = completion();
        self.queue(move |store| store.truncate_from(from, done)).await?;
        synced.await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.recent.lock().purge_through(log_id.index);
        let (done, synced) = completion();
        let purged = wire::encode(Kind::LogId, &LogIdForm::from(log_id))?;
        self.queue(move |store| store.purge_through(log_id.index, purged, done)).await?;
        synced.await
    }
}

/// The approximate memory that an entry needs in addition to its encoding, in bytes.
fn decoded_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.command.bulk_bytes().max(DECODED_MIN_BYTES),
        _ => DECODED_MIN_BYTES,
    }
}
