//! Writes a staging file on the blocking pool while the next pieces are still arriving.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_storage::{Algorithm, Digest, SealError, StagedDigests, Staging, StorageError};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::task::JoinHandle;

use crate::process::blocking::blocking;

/// How many bytes of one file may wait for the disk before the sender has to wait.
const QUEUED_MAX: usize = 2 * 1024 * 1024;

/// How many bytes of all files together may wait for the disk.
const ALL_QUEUED_MAX: usize = 32 * 1024 * 1024;

/// One permit for each byte of [`ALL_QUEUED_MAX`] that is not in use. Permits return as fast as the disk writes, and
/// never depend on a client: queued pieces are written even if their sender pauses.
static ROOM: Semaphore = Semaphore::const_new(ALL_QUEUED_MAX);

/// A staging file, and the pieces that are still being written to it.
///
/// Every wait can be cancelled. Pieces that were accepted are still written, and the next call continues after them.
pub(crate) struct StagingWriter {
    /// The file; `None` while a task is writing to it, and after that task has panicked.
    staging: Option<Staging>,
    /// The task that is writing. It hands the file back with its result.
    running: Option<JoinHandle<(Staging, Result<(), StorageError>)>>,
    queue: Arc<Mutex<Queue>>,
    /// One permit for each byte of [`QUEUED_MAX`] that is not in use.
    room: Arc<Semaphore>,
    length: u64,
}

#[derive(Default)]
struct Queue {
    pieces: Vec<Piece>,
    /// Whether a task is writing, and will check the queue again.
    has_active_writer: bool,
}

/// Queued bytes, with the permits that they hold until they are written.
struct Piece {
    bytes: Bytes,
    _file_room: OwnedSemaphorePermit,
    _shared_room: SemaphorePermit<'static>,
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
        let file_room = Arc::clone(&self.room).acquire_many_owned(size).await.map_err(|_| StorageError::Closed)?;
        let shared_room = ROOM.acquire_many(size).await.map_err(|_| StorageError::Closed)?;
        let piece = Piece { bytes: piece, _file_room: file_room, _shared_room: shared_room };

        {
            let mut queue = self.queue.lock();
            if queue.has_active_writer && self.running.as_ref().is_some_and(|running| !running.is_finished()) {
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
        // An error of the running task can be ignored, because it concerns bytes past `length`: the bytes before were
        // flushed at the end of their request.
        let _ = self.join().await;
        let mut staging = self.take_staging()?;
        // Runs like a batch of pieces, so that the file is not lost if the caller is cancelled.
        self.running = Some(tokio::task::spawn_blocking(move || {
            let result = staging.truncate(length);
            (staging, result)
        }));
        self.length = length.min(self.length);
        self.join().await
    }

    /// Returns the digest of all accepted bytes, and the digest of their checksums.
    ///
    /// # Errors
    /// Fails if a piece could not be written, or if the file could not be read again.
    pub(crate) async fn digests(&mut self, algorithm: Algorithm) -> Result<StagedDigests, StorageError> {
        self.flush().await?;
        let staging = self.take_staging()?;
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
    /// Fails if the content has another digest, or if the disk failed. The file is removed in both cases.
    pub(crate) async fn seal(mut self, digest: Digest) -> Result<u64, SealError> {
        self.flush().await?;
        let staging = self.take_staging()?;
        blocking(move || staging.seal(&digest)).await?
    }

    /// Seals a copy, like [`StagingWriter::seal`]. The content is not hashed if its checksums have the digest `sums`.
    pub(crate) async fn seal_copy(mut self, digest: Digest, sums: Digest) -> Result<u64, SealError> {
        self.flush().await?;
        let staging = self.take_staging()?;
        blocking(move || staging.seal_copy(&digest, &sums)).await?
    }

    /// Waits for the running task, if there is one, and takes the file back from it.
    async fn join(&mut self) -> Result<(), StorageError> {
        let Some(running) = &mut self.running else { return Ok(()) };
        let joined = running.await;
        self.running = None;
        let (staging, result) = joined.map_err(|_| StorageError::Closed)?;
        self.staging = Some(staging);
        result
    }

    /// Starts a task that writes the queued pieces.
    fn start(&mut self) -> Result<(), StorageError> {
        let mut staging = self.take_staging()?;
        let queue = Arc::clone(&self.queue);
        queue.lock().has_active_writer = true;
        self.running = Some(tokio::task::spawn_blocking(move || {
            let result = write_queued(&mut staging, &queue);
            if result.is_err() {
                *queue.lock() = Queue::default();
            }
            (staging, result)
        }));
        Ok(())
    }

    fn take_staging(&mut self) -> Result<Staging, StorageError> {
        self.staging.take().ok_or(StorageError::Closed)
    }
}

/// Writes until the queue is empty.
fn write_queued(staging: &mut Staging, queue: &Mutex<Queue>) -> Result<(), StorageError> {
    loop {
        let pieces = {
            let mut queue = queue.lock();
            queue.has_active_writer = !queue.pieces.is_empty();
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
        assert_eq!(writer.digests(Algorithm::Sha512).await.unwrap().content, digest);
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
        assert_eq!(
            writer.digests(Algorithm::Sha256).await.unwrap().content,
            Digest::of(Algorithm::Sha256, b"firstsecond")
        );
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
        assert_eq!(writer.digests(Algorithm::Sha256).await.unwrap().content, Digest::of(Algorithm::Sha256, b"kept"));
    }
}
