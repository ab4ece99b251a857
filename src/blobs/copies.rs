//! Copies of uploads that belong to other nodes. The bytes arrive while the client is still sending them to the owner.
//!
//! The owner says at which offset the bytes of a request begin. The bytes of a request are only kept if it was
//! completed. The owner does the same, so both agree after an interruption.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_storage::{BlobStore, Digest, SealError, StorageError};
use futures::Stream;
use parking_lot::Mutex;
use tokio::time::timeout;
use uuid::Uuid;

use super::pieces::{BodyError, Pieces};
use super::writer::StagingWriter;
use crate::blocking::blocking;

/// How long a request waits for the previous one, which may not have noticed yet that its connection broke.
const TURN_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a copy could not be written or sealed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyError {
    /// There is no copy, or it was sealed or removed.
    #[error("there is no copy of this upload")]
    Unknown,
    /// The limit for copies on this node is reached.
    #[error("too many copies of uploads")]
    TooMany,
    /// Another request is writing to it.
    #[error("another request is writing to the copy")]
    Busy,
    /// The copy ends at another offset.
    #[error("the copy has {length} bytes")]
    Offset {
        /// The length of the copy, in bytes.
        length: u64,
    },
    /// It would exceed the size limit for blobs.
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

/// The copies on this node.
pub(crate) struct UploadCopies {
    disk: BlobStore,
    limits: Limits,
    table: Mutex<HashMap<Uuid, Arc<UploadCopy>>>,
}

/// The limits for each copy, and for all of them.
pub(crate) struct Limits {
    /// The most copies at a time.
    pub(crate) copies: usize,
    /// The largest blob, in bytes.
    pub(crate) blob_size: u64,
    /// The longest pause within a body.
    pub(crate) stall: Duration,
}

struct UploadCopy {
    content: tokio::sync::Mutex<CopyContent>,
    touched: Mutex<Instant>,
}

struct CopyContent {
    /// `None` until the first byte, and after the seal.
    writer: Option<StagingWriter>,
    /// The end of the last complete request, in bytes.
    committed: u64,
    gone: bool,
}

impl UploadCopies {
    /// Starts without copies.
    pub(crate) fn new(disk: BlobStore, limits: Limits) -> Self {
        Self { disk, limits, table: Mutex::default() }
    }

    /// The number of copies.
    pub(crate) fn len(&self) -> usize {
        self.table.lock().len()
    }

    /// Appends the bytes of a request at `offset`. Returns the new length of the copy.
    pub(crate) async fn append<S, E>(&self, upload: Uuid, offset: u64, body: S) -> Result<u64, CopyError>
    where
        S: Stream<Item = Result<Bytes, E>> + Unpin,
    {
        let copy = self.find_or_begin(upload, offset)?;
        let mut content = timeout(TURN_TIMEOUT, copy.content.lock()).await.map_err(|_| CopyError::Busy)?;
        if content.gone {
            return Err(CopyError::Unknown);
        }
        content.go_to(offset).await?;
        let result = self.receive(&copy, &mut content, body).await;
        copy.touch();
        match result {
            Ok(()) => {
                content.committed = content.len();
                Ok(content.committed)
            }
            Err(error) => {
                content.go_to(offset).await?;
                Err(error)
            }
        }
    }

    async fn receive<S, E>(&self, copy: &UploadCopy, content: &mut CopyContent, body: S) -> Result<(), CopyError>
    where
        S: Stream<Item = Result<Bytes, E>> + Unpin,
    {
        let mut pieces = Pieces::new(body, self.limits.stall);
        while let Some(piece) = pieces.next().await {
            let piece = piece?;
            if content.len() + piece.len() as u64 > self.limits.blob_size {
                return Err(CopyError::TooLarge);
            }
            if content.writer.is_none() {
                let disk = self.disk.clone();
                content.writer = Some(StagingWriter::new(blocking(move || disk.stage_copy()).await??));
            }
            if let Some(writer) = &mut content.writer {
                writer.write(piece).await?;
            }
            copy.touch();
        }
        match &mut content.writer {
            Some(writer) => Ok(writer.flush().await?),
            None => Ok(()),
        }
    }

    /// Turns the copy into a durable blob of `size` bytes whose checksums have the digest `sums`. Releases before 0.8
    /// do not send that. The copy is removed even if this fails, unless its length differs.
    pub(crate) async fn seal(
        &self,
        upload: Uuid,
        digest: Digest,
        size: u64,
        sums: Option<Digest>,
    ) -> Result<(), CopyError> {
        let copy = self.find(upload).ok_or(CopyError::Unknown)?;
        let mut content = timeout(TURN_TIMEOUT, copy.content.lock()).await.map_err(|_| CopyError::Busy)?;
        if content.gone {
            return Err(CopyError::Unknown);
        }
        if content.committed != size || content.len() != size {
            return Err(CopyError::Offset { length: content.committed });
        }
        content.gone = true;
        self.table.lock().remove(&upload);
        let writer = content.writer.take().ok_or(CopyError::Unknown)?;
        match sums {
            Some(sums) => writer.seal_copy(digest, sums).await?,
            None => writer.seal(digest).await?,
        };
        Ok(())
    }

    /// Removes a copy and its bytes. Returns false if there is none.
    pub(crate) fn remove(&self, upload: Uuid) -> bool {
        let copy = self.table.lock().remove(&upload);
        let Some(copy) = copy else { return false };
        // A request that is writing holds the lock. It has the last reference, so the bytes are dropped when it ends.
        if let Ok(mut content) = copy.content.try_lock() {
            content.gone = true;
            content.writer = None;
        }
        true
    }

    /// The copies that were not written to for `idle`.
    pub(crate) fn idle(&self, idle: Duration) -> Vec<Uuid> {
        let table = self.table.lock();
        table.iter().filter(|(_, copy)| copy.touched.lock().elapsed() >= idle).map(|(upload, _)| *upload).collect()
    }

    /// Whether a copy of `size` bytes was written to within `recent`. Then a blob of that size is probably being
    /// pushed.
    pub(crate) fn is_arriving(&self, size: u64, recent: Duration) -> bool {
        let table = self.table.lock();
        table.values().any(|copy| {
            // A locked copy is being written or sealed right now.
            let may_fit = copy.content.try_lock().map_or(true, |content| content.len() == size);
            may_fit && copy.touched.lock().elapsed() < recent
        })
    }

    fn find(&self, upload: Uuid) -> Option<Arc<UploadCopy>> {
        self.table.lock().get(&upload).cloned()
    }

    fn find_or_begin(&self, upload: Uuid, offset: u64) -> Result<Arc<UploadCopy>, CopyError> {
        let mut table = self.table.lock();
        if let Some(copy) = table.get(&upload) {
            return Ok(Arc::clone(copy));
        }
        if offset != 0 {
            return Err(CopyError::Offset { length: 0 });
        }
        if table.len() >= self.limits.copies {
            return Err(CopyError::TooMany);
        }
        let content = CopyContent { writer: None, committed: 0, gone: false };
        let copy = Arc::new(UploadCopy { content: content.into(), touched: Mutex::new(Instant::now()) });
        table.insert(upload, Arc::clone(&copy));
        Ok(copy)
    }
}

impl UploadCopy {
    fn touch(&self) {
        *self.touched.lock() = Instant::now();
    }
}

impl CopyContent {
    fn len(&self) -> u64 {
        self.writer.as_ref().map_or(0, StagingWriter::len)
    }

    /// Goes back to `offset`. This discards what an interrupted request left, or what the owner has discarded.
    async fn go_to(&mut self, offset: u64) -> Result<(), CopyError> {
        if offset > self.committed {
            return Err(CopyError::Offset { length: self.committed });
        }
        self.committed = offset;
        if let Some(writer) = &mut self.writer
            && writer.len() != offset
        {
            writer.truncate(offset).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::Algorithm;
    use futures::stream;

    use super::*;

    fn copies(folder: &tempfile::TempDir) -> UploadCopies {
        let limits = Limits { copies: 2, blob_size: 10, stall: Duration::from_secs(1) };
        UploadCopies::new(BlobStore::open(folder.path(), 0).unwrap(), limits)
    }

    fn body(chunks: &[Result<&'static str, ()>]) -> impl Stream<Item = Result<Bytes, ()>> + Unpin {
        stream::iter(chunks.iter().map(|chunk| chunk.map(Bytes::from)).collect::<Vec<_>>())
    }

    #[tokio::test]
    async fn a_copy_becomes_a_blob() {
        let folder = tempfile::tempdir().unwrap();
        let copies = copies(&folder);
        let upload = Uuid::from_u128(1);
        assert_eq!(copies.append(upload, 0, body(&[Ok("ab"), Ok("c")])).await.unwrap(), 3);
        assert_eq!(copies.append(upload, 3, body(&[Ok("d")])).await.unwrap(), 4);
        let digest = Digest::of(Algorithm::Sha256, b"abcd");
        copies.seal(upload, digest, 4, None).await.unwrap();
        assert_eq!(copies.disk.size(&digest).unwrap(), Some(4));
        assert!(matches!(copies.seal(upload, digest, 4, None).await, Err(CopyError::Unknown)));
    }

    #[tokio::test]
    async fn an_interrupted_request_leaves_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let copies = copies(&folder);
        let upload = Uuid::from_u128(1);
        copies.append(upload, 0, body(&[Ok("ab")])).await.unwrap();
        assert!(matches!(copies.append(upload, 2, body(&[Ok("x"), Err(())])).await, Err(CopyError::Body(_))));
        assert_eq!(copies.append(upload, 2, body(&[Ok("cd")])).await.unwrap(), 4);
        copies.seal(upload, Digest::of(Algorithm::Sha256, b"abcd"), 4, None).await.unwrap();
    }

    #[tokio::test]
    async fn the_owner_may_go_back_but_not_ahead() {
        let folder = tempfile::tempdir().unwrap();
        let copies = copies(&folder);
        let upload = Uuid::from_u128(1);
        copies.append(upload, 0, body(&[Ok("abcd")])).await.unwrap();
        assert_eq!(copies.append(upload, 1, body(&[Ok("x")])).await.unwrap(), 2);
        assert!(matches!(copies.append(upload, 3, body(&[Ok("x")])).await, Err(CopyError::Offset { length: 2 })));
    }

    #[tokio::test]
    async fn limits_hold() {
        let folder = tempfile::tempdir().unwrap();
        let copies = copies(&folder);
        assert!(matches!(
            copies.append(Uuid::from_u128(1), 0, body(&[Ok("12345678901")])).await,
            Err(CopyError::TooLarge)
        ));
        copies.append(Uuid::from_u128(2), 0, body(&[])).await.unwrap();
        assert!(matches!(copies.append(Uuid::from_u128(3), 0, body(&[])).await, Err(CopyError::TooMany)));
        assert_eq!(copies.idle(Duration::ZERO).len(), 2);
        assert!(copies.remove(Uuid::from_u128(1)));
        assert!(!copies.remove(Uuid::from_u128(1)));
    }
}
