//! Receives bytes from other nodes: whole blobs, and copies of their uploads. A copy arrives in one request, while the
//! client is still sending it to the owner. A second request seals it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_raft::NodeId;
use flotilla_storage::{Digest, SealError, StorageError};
use futures::Stream;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use uuid::Uuid;

use super::Blobs;
use super::fanout::Fanout;
use super::pieces::{BodyError, Pieces};
use super::writer::StagingWriter;
use crate::peers::client::Seal;
use crate::process::blocking::blocking;

/// Repair waits for an arriving copy or blob only if it has at least this many bytes. Smaller blobs cost little if they
/// arrive twice, and under load one of them is always arriving.
const WORTH_WAITING_BYTES: u64 = 1 << 20;

/// Why a copy could not be written or sealed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyError {
    /// There is no complete copy of the upload with the expected size.
    #[error("there is no copy of this upload")]
    Unknown,
    /// The limit for copies on this node is reached.
    #[error("too many copies of uploads")]
    TooMany,
    /// The copy would exceed the size limit for blobs.
    #[error("larger than the size limit for blobs")]
    TooLarge,
    /// The body did not arrive completely.
    #[error(transparent)]
    Body(#[from] BodyError),
    /// The bytes do not match the digest, or the disk failed.
    #[error(transparent)]
    Seal(#[from] SealError),
    /// The disk failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// The copies of other nodes' uploads on this node.
pub(crate) struct UploadCopies {
    limit: usize,
    /// One permit for each copy that may still be started, out of `limit`.
    room: Arc<Semaphore>,
    /// The copies that have arrived completely and wait for their seal.
    complete: Mutex<HashMap<Uuid, UploadCopy>>,
    /// When a large copy or blob was last written to.
    last_large_write: Mutex<Option<Instant>>,
}

/// A complete copy that waits for its seal.
struct UploadCopy {
    writer: StagingWriter,
    /// The rest of the chain, to which this node has passed the bytes on.
    onward: Fanout,
    completed: Instant,
    _room: OwnedSemaphorePermit,
}

impl UploadCopies {
    /// Creates an empty set with room for `limit` copies at a time.
    pub(super) fn new(limit: usize) -> Self {
        let limit = limit.min(Semaphore::MAX_PERMITS);
        Self {
            limit,
            room: Arc::new(Semaphore::new(limit)),
            complete: Mutex::default(),
            last_large_write: Mutex::default(),
        }
    }

    /// The number of copies, complete or not.
    pub(crate) fn len(&self) -> usize {
        self.limit - self.room.available_permits()
    }

    /// Removes the copies that have waited for their seal for longer than `limit`.
    pub(crate) fn expire(&self, limit: Duration) {
        self.complete.lock().retain(|_, copy| copy.completed.elapsed() < limit);
    }

    /// Whether a blob of `size` bytes may be arriving: the blob is large, and a large copy or blob was written to
    /// within `recent`.
    pub(crate) fn is_arriving(&self, size: u64, recent: Duration) -> bool {
        size >= WORTH_WAITING_BYTES && self.last_large_write.lock().is_some_and(|at| at.elapsed() < recent)
    }
}

impl Blobs {
    /// How long the bytes of a copy may pause. The node that owns the upload ends a stalled body itself, so this is
    /// longer than that node's timeout.
    pub(crate) fn copy_stall(&self) -> Duration {
        self.config().body_timeout * 2
    }

    /// Receives a whole blob and makes it durable. Returns this node's promise.
    pub(crate) async fn receive_blob<S, E>(&self, digest: Digest, body: S) -> Result<u64, CopyError>
    where
        S: Stream<Item = Result<Bytes, E>> + Unpin,
    {
        let disk = self.disk().clone();
        let mut writer = StagingWriter::new(blocking(move || disk.stage()).await??);
        self.receive(self.pieces(body), &mut writer, &mut Fanout::default()).await?;
        let promised = self.consensus().promises().promise(&digest);
        writer.seal(digest).await?;
        self.local_blobs().stored(&digest);
        Ok(promised)
    }

    /// Receives a copy, and passes it on to the chain `next`. Returns its length in bytes.
    pub(crate) async fn receive_copy<S, E>(&self, upload: Uuid, next: &[NodeId], body: S) -> Result<u64, CopyError>
    where
        S: Stream<Item = Result<Bytes, E>> + Unpin,
    {
        let copies = self.copies();
        let disk = self.disk().clone();
        let room = Arc::clone(&copies.room).try_acquire_owned().map_err(|_| CopyError::TooMany)?;
        let mut writer = StagingWriter::new(blocking(move || disk.stage_copy()).await??);
        let members = self.consensus().members();
        let next = members.iter().filter(|member| next.contains(&member.id) && self.is_preferred(member.id));
        let next: Vec<_> = next.cloned().collect();
        let mut onward = Fanout::begin(self, upload, &next, 1);
        self.receive(Pieces::new(body, self.copy_stall()), &mut writer, &mut onward).await?;
        let length = writer.len();
        copies.complete.lock().insert(upload, UploadCopy { writer, onward, completed: Instant::now(), _room: room });
        Ok(length)
    }

    /// Turns a copy into a durable blob. The copy is removed even if this fails.
    pub(crate) async fn seal_copy(&self, upload: Uuid, seal: Seal) -> Result<(), CopyError> {
        let copy = self.copies().complete.lock().remove(&upload);
        let copy = copy.filter(|copy| copy.writer.len() == seal.size).ok_or(CopyError::Unknown)?;
        // No acknowledgement waits for the rest of the chain.
        drop(copy.onward.seal(seal));
        copy.writer.seal_copy(seal.digest, seal.sums).await?;
        self.local_blobs().stored(&seal.digest);
        Ok(())
    }

    /// Writes a body to `writer`, and passes each piece on to `onward`.
    async fn receive<S, E>(
        &self,
        mut body: Pieces<S>,
        writer: &mut StagingWriter,
        onward: &mut Fanout,
    ) -> Result<(), CopyError>
    where
        S: Stream<Item = Result<Bytes, E>> + Unpin,
    {
        while let Some(piece) = body.next().await.transpose()? {
            if writer.len() + piece.len() as u64 > self.config().max_blob_size.as_u64() {
                return Err(CopyError::TooLarge);
            }
            onward.push(&piece).await;
            writer.write(piece).await?;
            if writer.len() >= WORTH_WAITING_BYTES {
                *self.copies().last_large_write.lock() = Some(Instant::now());
            }
        }
        Ok(())
    }
}
