//! Writes a staging file on the blocking pool while the next pieces are still arriving.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_storage::{Algorithm, Digest, SealError, Staging, StorageError};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::task::JoinHandle;

use crate::process::blocking::blocking;

/// How many bytes of one file may wait for the disk before the sender has to wait.
const QUEUED_MAX: usize = 2 * 1024 * 1024;

/// How many bytes of all files together may wait for the disk.
const ALL_QUEUED_MAX: usize = 32 * 1024 * 1024;

/// The free part of [`ALL_QUEUED_MAX`]. It only depends on the disk, never on a client: queued pieces are written even
/// if their sender pauses.
static ROOM: Semaphore = Semaphore::const_new(ALL_QUEUED_MAX);

/// A staging file, and the pieces that are still being written to it.
///
/// Every wait can be cancelled. Pieces that were accepted are still written, and the next call continues after them.
pub(crate) struct StagingWriter {
    /// `None` while pieces are being written, and after a panic during that.
    staging: Option<Staging>,
    running: Option<JoinHandle<(Staging, Result<(), StorageError>)>>,
    queue: Arc<Mutex<Queue>>,
    /// The free part of [`QUEUED_MAX`].
    room: Arc<Semaphore>,
    length: u64,
}

#[derive(Default)]
struct Queue {
    pieces: Vec<Piece>,
    /// Whether a task is writing, and will check the queue again.
    is_watched: bool,
}

struct Piece {
    bytes: Bytes,
    _room: (OwnedSemaphorePermit, SemaphorePermit<'static>),
}

impl StagingWriter {
    /// Continues at the end of `staging`.
    pub(crate) fn new(staging: Staging) -> Self {
        let length = staging.len();
        let room = Arc::new(Semaphore::new(QUEUED_MAX));
        Self { staging: Some(staging), running: None, queue: Arc::default(), room, length }
    }

    /// The number of bytes accepted so far, written or not.
    pub(crate) fn len(&self) -> u64 {
        self.length
    }

    /// Accepts a piece. Only waits while too much is queued, for this file or for all files together.
    pub(crate) async fn write(&mut self, piece: Bytes) -> Result<(), StorageError> {
        self.length += piece.len() as u64;
        let size = u32::try_from(piece.len().min(QUEUED_MAX)).unwrap_or(u32::MAX);
        let own = Arc::clone(&self.room).acquire_many_owned(size).await.map_err(|_| StorageError::Closed)?;
        let all = ROOM.acquire_many(size).await.map_err(|_| StorageError::Closed)?;
        let piece = Piece { bytes: piece, _room: (own, all) };
        {
            let mut queue = self.queue.lock();
            if queue.is_watched && self.running.as_ref().is_some_and(|running| !running.is_finished()) {
                queue.pieces.push(piece);
                return Ok(());
            }
        }
        // Nothing may be awaited between queuing the piece and starting the task: a piece that is queued but never
        // written would keep its room.
        self.join().await?;
        self.queue.lock().pieces.push(piece);
        self.start()
    }

    /// Waits until every accepted piece is in the file, though not yet durable.
    pub(crate) async fn flush(&mut self) -> Result<(), StorageError> {
        self.join().await?;
        if !self.queue.lock().pieces.is_empty() {
            self.start()?;
            self.join().await?;
        }
        Ok(())
    }

    /// Discards everything from `length` on, even after an error.
    pub(crate) async fn truncate(&mut self, length: u64) -> Result<(), StorageError> {
        self.queue.lock().pieces.clear();
        // Any failure was past `length`: the bytes before it were flushed at the end of their request.
        let _ = self.join().await;
        let mut staging = self.take()?;
        // Runs like a batch of pieces, so that the file is not lost if the caller is cancelled.
        self.running = Some(tokio::task::spawn_blocking(move || {
            let result = staging.truncate(length);
            (staging, result)
        }));
        self.length = length.min(self.length);
        self.join().await
    }

    /// The digest of all accepted bytes, and that of their checksums.
    ///
    /// # Errors
    /// A piece could not be written, or the file could not be read again.
    pub(crate) async fn digests(&mut self, algorithm: Algorithm) -> Result<(Digest, Digest), StorageError> {
        self.flush().await?;
        let staging = self.take()?;
        let (staging, digests) = blocking(move || {
            let digests = staging.digests(algorithm);
            (staging, digests)
        })
        .await?;
        self.staging = Some(staging);
        digests
    }

    /// Makes the content durable under its digest. Returns its size in bytes.
    ///
    /// # Errors
    /// It has another digest, or the disk failed. The file is removed in both cases.
    pub(crate) async fn seal(mut self, digest: Digest) -> Result<u64, SealError> {
        self.flush().await?;
        let staging = self.take()?;
        blocking(move || staging.seal(&digest)).await?
    }

    /// [`StagingWriter::seal`] for a copy. It is not hashed if its checksums have the digest `sums`.
    pub(crate) async fn seal_copy(mut self, digest: Digest, sums: Digest) -> Result<u64, SealError> {
        self.flush().await?;
        let staging = self.take()?;
        blocking(move || staging.seal_copy(&digest, &sums)).await?
    }

    async fn join(&mut self) -> Result<(), StorageError> {
        let Some(running) = &mut self.running else { return Ok(()) };
        let joined = running.await;
        self.running = None;
        let (staging, result) = joined.map_err(|_| StorageError::Closed)?;
        self.staging = Some(staging);
        result
    }

    fn start(&mut self) -> Result<(), StorageError> {
        let mut staging = self.take()?;
        let queue = Arc::clone(&self.queue);
        queue.lock().is_watched = true;
        self.running = Some(tokio::task::spawn_blocking(move || {
            let result = write_queued(&mut staging, &queue);
            if result.is_err() {
                *queue.lock() = Queue::default();
            }
            (staging, result)
        }));
        Ok(())
    }

    fn take(&mut self) -> Result<Staging, StorageError> {
        self.staging.take().ok_or(StorageError::Closed)
    }
}

/// Writes until the queue is empty.
fn write_queued(staging: &mut Staging, queue: &Mutex<Queue>) -> Result<(), StorageError> {
    loop {
        let pieces = {
            let mut queue = queue.lock();
            queue.is_watched = !queue.pieces.is_empty();
            std::mem::take(&mut queue.pieces)
        };
        if pieces.is_empty() {
            return Ok(());
        }
        for piece in pieces {
            staging.write(&piece.bytes)?;
        }
    }
}

impl Drop for StagingWriter {
    fn drop(&mut self) {
        // Removing a large file takes milliseconds, too long for an async thread. A running task drops its own file.
        if let (Some(staging), Ok(runtime)) = (self.staging.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn_blocking(move || drop(staging));
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::BlobStore;

    use super::*;

    #[tokio::test]
    async fn pieces_arrive_in_order_and_are_hashed() {
        let folder = tempfile::tempdir().unwrap();
        let disk = BlobStore::open(folder.path(), 0).unwrap();
        let mut writer = StagingWriter::new(disk.stage().unwrap());
        let content: Vec<u8> = (0..3_000_000u32).map(|number| (number % 251) as u8).collect();
        for piece in content.chunks(77_777) {
            writer.write(Bytes::copy_from_slice(piece)).await.unwrap();
        }
        let digest = Digest::of(Algorithm::Sha512, &content);
        assert_eq!(writer.digests(Algorithm::Sha512).await.unwrap().0, digest);
        assert_eq!(writer.seal(digest).await.unwrap(), content.len() as u64);
        assert_eq!(disk.size(&digest).unwrap(), Some(content.len() as u64));
    }

    #[tokio::test]
    async fn a_slow_disk_holds_senders_back_before_all_files_together_fill_the_memory() {
        let folder = tempfile::tempdir().unwrap();
        let disk = BlobStore::open(folder.path(), 0).unwrap();
        let mut writer = StagingWriter::new(disk.stage().unwrap());
        writer.write(Bytes::from_static(b"first")).await.unwrap();
        let others = ROOM.acquire_many(u32::try_from(ALL_QUEUED_MAX).unwrap()).await.unwrap();
        {
            let mut held_back = std::pin::pin!(writer.write(Bytes::from_static(b"second")));
            let waits = std::time::Duration::from_millis(50);
            assert!(tokio::time::timeout(waits, &mut held_back).await.is_err());
            drop(others);
            held_back.await.unwrap();
        }
        assert_eq!(writer.digests(Algorithm::Sha256).await.unwrap().0, Digest::of(Algorithm::Sha256, b"firstsecond"));
    }

    #[tokio::test]
    async fn what_is_queued_is_written_though_its_sender_pauses() {
        let folder = tempfile::tempdir().unwrap();
        let disk = BlobStore::open(folder.path(), 0).unwrap();
        let mut writer = StagingWriter::new(disk.stage().unwrap());
        for _ in 0..100 {
            writer.write(Bytes::from_static(&[7; 10_000])).await.unwrap();
        }
        let all = writer.room.acquire_many(u32::try_from(QUEUED_MAX).unwrap());
        drop(tokio::time::timeout(std::time::Duration::from_secs(30), all).await.unwrap().unwrap());
    }

    #[tokio::test]
    async fn what_is_cut_off_leaves_no_trace() {
        let folder = tempfile::tempdir().unwrap();
        let disk = BlobStore::open(folder.path(), 0).unwrap();
        let mut writer = StagingWriter::new(disk.stage().unwrap());
        writer.write(Bytes::from_static(b"kept")).await.unwrap();
        writer.flush().await.unwrap();
        writer.write(Bytes::from_static(b"lost")).await.unwrap();
        writer.truncate(4).await.unwrap();
        assert_eq!(writer.len(), 4);
        assert_eq!(writer.digests(Algorithm::Sha256).await.unwrap().0, Digest::of(Algorithm::Sha256, b"kept"));
    }
}
