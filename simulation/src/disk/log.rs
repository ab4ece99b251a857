//! Stands in for `LogStore`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::planted::Bug;
use flotilla_storage::{Done, Latency, Log, LogMeta, StorageError};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::{Disk, LogContent, LogWrite};
use crate::power::Power;

/// The log of a running process.
pub(crate) struct OpenLog {
    disk: Arc<Mutex<Disk>>,
    power: Power,
    /// With everything that is queued.
    content: Mutex<LogContent>,
    waiting: mpsc::UnboundedSender<Done>,
    syncs: Arc<Mutex<SyncTimes>>,
}

#[derive(Default)]
struct SyncTimes {
    last: Duration,
    running_since: Option<Instant>,
}

impl OpenLog {
    /// `sync_time` says how long the next sync takes, unless `sync_min_ms` is more.
    pub(crate) fn open(
        disk: Arc<Mutex<Disk>>,
        power: Power,
        sync_min_ms: Arc<AtomicU64>,
        sync_time: impl Fn() -> Duration + Send + 'static,
    ) -> Self {
        let (waiting, mut queue) = mpsc::unbounded_channel::<Done>();
        let log = Self {
            content: Mutex::new(disk.lock().log.clone()),
            disk: disk.clone(),
            power: power.clone(),
            waiting,
            syncs: Arc::default(),
        };
        let syncs = log.syncs.clone();
        tokio::spawn(async move {
            let mut batch = Vec::new();
            while queue.recv_many(&mut batch, usize::MAX).await > 0 {
                let writes = disk.lock().unsynced_log.len();
                let began = Instant::now();
                syncs.lock().running_since = Some(began);
                tokio::time::sleep(sync_time()).await;
                while began.elapsed() < Duration::from_millis(sync_min_ms.load(Ordering::Relaxed)) {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                *syncs.lock() = SyncTimes { last: began.elapsed(), running_since: None };
                if !power.step() {
                    return;
                }
                disk.lock().sync_log(writes);
                batch.drain(..).for_each(|done| done(Ok(())));
            }
        });
        log
    }

    fn queue(&self, write: LogWrite) {
        self.content.lock().write(write.clone());
        if self.power.step() {
            self.disk.lock().unsynced_log.push(write);
        }
    }

    fn sync(&self, mut done: Done) {
        if Bug::AcknowledgeBeforeSync.is_planted() {
            std::mem::replace(&mut done, Box::new(drop))(Ok(()));
        }
        // The receiver only ends without power.
        let _ = self.waiting.send(done);
    }
}

impl Log for OpenLog {
    fn append(&self, entries: Vec<(u64, Bytes)>, done: Done) {
        entries.into_iter().for_each(|(index, entry)| self.queue(LogWrite::Entry(index, entry)));
        self.sync(done);
    }

    fn is_full(&self) -> bool {
        false
    }

    fn put_meta(&self, key: LogMeta, value: Vec<u8>, done: Done) {
        self.queue(LogWrite::Meta(key, value));
        self.sync(done);
    }

    fn put_meta_unsynced(&self, key: LogMeta, value: Vec<u8>) {
        self.queue(LogWrite::Meta(key, value));
    }

    fn truncate_from(&self, index: u64, done: Done) {
        self.queue(LogWrite::Truncate(index));
        self.sync(done);
    }

    fn purge_through(&self, index: u64, purged: Vec<u8>, done: Done) {
        self.queue(LogWrite::Purge(index, purged));
        self.sync(done);
    }

    fn get_meta(&self, key: LogMeta) -> Result<Option<Vec<u8>>, StorageError> {
        Ok(self.content.lock().meta.get(&key).cloned())
    }

    fn read(&self, start: u64, end: u64, _max_bytes: u64) -> Result<Vec<(u64, Bytes)>, StorageError> {
        let content = self.content.lock();
        let disk = self.disk.lock();
        let wanted = content.entries.range(start..end.max(start));
        let synced = wanted.take_while(|(index, entry)| disk.log.entries.get(index) == Some(entry));
        Ok(synced.map(|(index, entry)| (*index, entry.clone())).collect())
    }

    fn last_index(&self) -> Result<Option<u64>, StorageError> {
        Ok(self.content.lock().entries.keys().next_back().copied())
    }

    fn size_bytes(&self) -> u64 {
        0
    }

    fn sync_count(&self) -> u64 {
        0
    }

    fn sync_times(&self) -> Latency {
        Latency::default()
    }

    fn current_sync_time(&self) -> Duration {
        self.syncs.lock().last
    }

    fn busy_for(&self) -> Result<Duration, StorageError> {
        Ok(self.syncs.lock().running_since.map_or(Duration::ZERO, |since| since.elapsed()))
    }
}
