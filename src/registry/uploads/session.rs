//! One upload session: bytes that arrive in one request after another, and become a blob of its repository.
//!
//! The offset is the end of the last completed request. The bytes of an interrupted request are discarded, at the
//! latest when the next request begins. So the offset that a client gets only counts bytes that are really here.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_raft::command::INLINE_BODY_MAX;
use flotilla_raft::{Pin, Refusal, RepositoryName, actor};
use flotilla_storage::{Digest, StorageError};
use futures::Stream;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;
use uuid::Uuid;

use super::Uploads;
use crate::access::fairness::Holder;
use crate::access::fairness::crowding::Holding;
use crate::blobs::RoomFor;
use crate::blobs::{BodyError, Fanout, Pieces, StagingWriter};
use crate::http::memory::{Budget, Share};
use crate::process::blocking::blocking;

/// More than the bytes of an upload that have arrived, but do not count as stored yet.
const UNWRITTEN_MAX: u64 = 4 << 20;

/// How long a request waits for the previous request of its session, which may not have noticed yet that its connection
/// broke.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// The first of the 16 bytes of a session's id that are used to choose the nodes for its copies.
const PLACEMENT_KEY_START: usize = 8;

/// Why a request to an upload session failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UploadError {
    /// There is no such session in this repository: it has ended, or never existed.
    #[error("unknown upload session")]
    Unknown,
    /// Another request is using the session.
    #[error("another request for this upload is in progress")]
    Busy,
    /// The chunk does not begin where the session ends.
    #[error("the chunk must begin at byte {offset}")]
    OutOfOrder {
        /// The session's offset in bytes.
        offset: u64,
    },
    /// The body is not as long as its `Content-Range` says.
    #[error("the length of the body does not match its Content-Range")]
    WrongLength,
    /// The blob would exceed the size limit.
    #[error("a blob may have at most {limit} bytes; an administrator can raise `max_blob_size`")]
    TooLarge {
        /// The limit in bytes.
        limit: u64,
    },
    /// The announced bytes do not fit on this node.
    #[error("this node has no room for {length} more bytes within {limit}; pulls still work")]
    NoRoom {
        /// The announced size in bytes.
        length: u64,
        /// What limits the room.
        limit: &'static str,
    },
    /// The body did not arrive completely.
    #[error(transparent)]
    Body(#[from] BodyError),
    /// The bytes have another digest.
    #[error("the uploaded bytes do not match the digest {digest}")]
    DigestMismatch {
        /// The digest that the client named.
        digest: Digest,
    },
    /// The limit for open sessions on this node is reached.
    #[error("too many upload sessions are open")]
    TooMany,
    /// Too few nodes can be reached. The session stays open, and the request can be retried.
    #[error("too few nodes can be reached; try again later, or tell an administrator")]
    NoQuorum,
    /// The blob may have been linked or not. The request can be retried.
    #[error("it is unknown whether the upload was finished; try again")]
    OutcomeUnknown,
    /// The repository may not hold the blob. The session has ended.
    #[error(transparent)]
    Refused(Refusal),
    /// This node's disk failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// An upload session.
pub(crate) struct Session {
    /// The sessions of this node.
    pub(crate) uploads: Uploads,
    /// The id of the session. It is also the request id of the proposal that links the finished blob.
    pub(crate) id: Uuid,
    /// The repository that the blob will belong to.
    pub(crate) repository: RepositoryName,
    /// The client that opened the session.
    pub(super) actor: Arc<str>,
    /// The client that the session counts towards.
    pub(super) uploader: Holder,
    memory: Budget,
    content: Arc<tokio::sync::Mutex<SessionContent>>,
    offset: AtomicU64,
    cancelled: AtomicBool,
    /// When the session was opened or last received a body.
    touched: Mutex<Instant>,
    /// The digest that was proposed under this session's id.
    pub(super) proposed: OnceLock<Digest>,
}

/// Where the bytes of a session are.
pub(super) enum SessionContent {
    /// The bytes are in memory, because there are few. They become part of a log entry, or move to a file when more
    /// arrive.
    Memory(BufferedBytes),
    /// The bytes are in a staging file here, and in unfinished copies on other nodes.
    File(Box<OnDisk>),
    /// The bytes are in a durable file here. There are not enough copies yet, or the link has not been committed.
    Sealed {
        /// The blob's digest.
        digest: Digest,
        /// The blob's size in bytes.
        size: u64,
        /// Keeps the file from being collected until a repository links it.
        _pin: Pin,
    },
    /// The session is over.
    Gone,
}

/// A session's file and its copies.
pub(super) struct OnDisk {
    /// This node's file.
    pub(super) writer: StagingWriter,
    /// The other nodes' copies.
    pub(super) fanout: Fanout,
}

/// Bytes in memory, which count towards a budget.
pub(super) struct BufferedBytes {
    bytes: Vec<u8>,
    share: Share,
}

impl BufferedBytes {
    /// Appends a piece. Returns false and appends nothing if the bytes would not fit in a log entry or in the budget.
    fn extend(&mut self, piece: &[u8]) -> bool {
        let fits = (self.bytes.len() + piece.len()) as u64 <= INLINE_BODY_MAX && self.share.grow(piece.len());
        if fits {
            self.bytes.extend_from_slice(piece);
        }
        fits
    }

    fn truncate(&mut self, length: u64) {
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        self.bytes.truncate(length);
        self.share.shrink_to(self.bytes.len());
    }

    /// The bytes that have arrived.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

impl Session {
    pub(super) fn new(
        uploads: Uploads,
        id: Uuid,
        repository: RepositoryName,
        uploader: Holder,
        memory: Budget,
    ) -> Self {
        let buffer = BufferedBytes { bytes: Vec::new(), share: memory.share() };
        Self {
            uploads,
            id,
            repository,
            actor: actor::current(),
            uploader,
            memory,
            content: Arc::new(SessionContent::Memory(buffer).into()),
            offset: AtomicU64::new(0),
            cancelled: AtomicBool::new(false),
            touched: Mutex::new(Instant::now()),
            proposed: OnceLock::new(),
        }
    }

    /// The number of bytes of all completed requests.
    pub(crate) fn offset(&self) -> u64 {
        self.offset.load(Ordering::Acquire)
    }

    /// Waits for the previous request, if there is one, and excludes other requests until the guard is dropped.
    ///
    /// # Errors
    /// `Busy` if the previous request does not end in time, `Unknown` if the session has ended, and `Storage` if the
    /// bytes of an interrupted request cannot be discarded.
    pub(crate) async fn lock(self: &Arc<Self>) -> Result<SessionGuard, UploadError> {
        let lock = Arc::clone(&self.content).lock_owned();
        let content = timeout(LOCK_TIMEOUT, lock).await.map_err(|_| UploadError::Busy)?;
        let mut guard = SessionGuard { session: Arc::clone(self), content };
        guard.roll_back().await?;
        self.check_open()?;
        match *guard.content {
            SessionContent::Gone => Err(UploadError::Unknown),
            _ => Ok(guard),
        }
    }

    /// Cancels the session. A request in progress reads its body to the end, and then fails with `Unknown`.
    pub(crate) fn cancel(&self) {
        self.fail_request();
        self.uploads.close_session(self.id);
        if let Ok(mut content) = self.content.try_lock() {
            *content = SessionContent::Gone;
        }
    }

    /// Makes the request that is using the session fail with `Unknown`, once it has read its body.
    pub(super) fn fail_request(&self) {
        self.cancelled.store(true, Ordering::Release);
    }

    /// Ends the session unless a request is using it. Returns its bytes; dropping them may block.
    pub(super) fn end_if_idle(&self) -> Option<SessionContent> {
        let mut content = self.content.try_lock().ok()?;
        Some(std::mem::replace(&mut *content, SessionContent::Gone))
    }

    /// Whether the session keeps a file open although no request is using it.
    pub(super) fn has_idle_file(&self) -> bool {
        self.content.try_lock().is_ok_and(|content| matches!(*content, SessionContent::File(_)))
    }

    /// The facts that decide whether this session is ended to make room for another one.
    pub(super) fn as_holding(&self) -> Holding<'_> {
        let idle = if self.is_busy() { None } else { Some(self.idle()) };
        Holding { holder: &self.uploader, idle, is_empty: self.offset() == 0 }
    }

    /// Fails with `Unknown` if the session was cancelled.
    pub(super) fn check_open(&self) -> Result<(), UploadError> {
        if self.cancelled.load(Ordering::Acquire) { Err(UploadError::Unknown) } else { Ok(()) }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.content.try_lock().is_err()
    }

    pub(super) fn idle(&self) -> Duration {
        self.touched.lock().elapsed()
    }

    fn touch(&self) {
        *self.touched.lock() = Instant::now();
    }
}

/// A request's exclusive use of a session.
pub(crate) struct SessionGuard {
    pub(super) session: Arc<Session>,
    pub(super) content: OwnedMutexGuard<SessionContent>,
}

impl SessionGuard {
    /// The number of bytes of all completed requests.
    pub(crate) fn offset(&self) -> u64 {
        self.session.offset()
    }

    /// Whether the bytes are already durable here under their digest, and only copies and the link are missing.
    pub(crate) fn is_sealed(&self) -> bool {
        matches!(*self.content, SessionContent::Sealed { .. })
    }

    /// Receives a request's body, of `length` bytes if that is known. The bytes only count once
    /// [`SessionGuard::commit`] or [`SessionGuard::finish`] is called. After an error, the session is as it was before.
    pub(crate) async fn append<S, E>(&mut self, body: S, length: Option<u64>) -> Result<(), UploadError>
    where
        S: Stream<Item = Result<Bytes, E>> + Unpin,
    {
        let result = self.receive(body, length).await;
        self.session.touch();
        if let Err(error) = &result {
            self.session.uploads.note_failure(error);
            self.roll_back().await?;
        }
        result
    }

    async fn receive<S, E>(&mut self, body: S, length: Option<u64>) -> Result<(), UploadError>
    where
        S: Stream<Item = Result<Bytes, E>> + Unpin,
    {
        let config = self.session.uploads.blobs().config();
        let limit = config.max_blob_size.as_u64();
        let start = self.offset();
        let mut pieces = Pieces::new(body, config.body_timeout);
        let mut received = 0;
        while let Some(piece) = pieces.next().await {
            let piece = piece?;
            received += piece.len() as u64;
            if length.is_some_and(|length| received > length) {
                return Err(UploadError::WrongLength);
            }
            if start + received > limit {
                return Err(UploadError::TooLarge { limit });
            }
            // Many clients do not say how long their upload is.
            let blobs = self.session.uploads.blobs();
            if start + received > INLINE_BODY_MAX && blobs.disk().room_within_limit() < UNWRITTEN_MAX {
                Box::pin(blobs.wait_for_room(UNWRITTEN_MAX, RoomFor::Push)).await;
            }
            self.store_piece(piece).await?;
            self.session.touch();
        }
        match length {
            Some(length) if received != length => Err(UploadError::WrongLength),
            _ => Ok(()),
        }
    }

    async fn store_piece(&mut self, piece: Bytes) -> Result<(), UploadError> {
        if let SessionContent::Memory(buffer) = &mut *self.content {
            if buffer.extend(&piece) {
                return Ok(());
            }
            self.spill().await?;
        }
        match &mut *self.content {
            SessionContent::File(file) => Ok(file.push(piece).await?),
            SessionContent::Memory(_) | SessionContent::Sealed { .. } | SessionContent::Gone => {
                Err(UploadError::Unknown)
            }
        }
    }

    /// Moves the bytes from memory to a file, and begins the copies on other nodes.
    async fn spill(&mut self) -> Result<(), UploadError> {
        self.session.uploads.make_room_for_file();
        let blobs = self.session.uploads.blobs();
        let disk = blobs.disk().clone();
        let staging = blocking(move || disk.stage()).await??;

        // The digest is not known yet, so the end of the session's id, which is random, chooses the nodes for the
        // copies. Once the digest is known, the copies move to the nodes where they belong.
        let (_, key) = self.session.id.as_bytes().split_at(PLACEMENT_KEY_START);
        let wanted = blobs.redundancy(&self.session.repository);
        let peers = blobs.first_targets(key, wanted);
        let fanout = Fanout::begin(blobs, self.session.id, &peers, blobs.needed_others(wanted).max(1));

        let mut file = Box::new(OnDisk { writer: StagingWriter::new(staging), fanout });
        if let SessionContent::Memory(buffer) = &*self.content
            && !buffer.bytes.is_empty()
        {
            file.push(Bytes::copy_from_slice(&buffer.bytes)).await?;
            // The bytes stay in memory until they are written, because they belong to completed requests.
            file.writer.flush().await?;
        }
        *self.content = SessionContent::File(file);
        Ok(())
    }

    /// Keeps the bytes of the request. Returns the new offset.
    pub(crate) async fn commit(mut self) -> Result<u64, UploadError> {
        self.session.check_open()?;
        match &mut *self.content {
            SessionContent::Gone => return Err(UploadError::Unknown),
            // Nothing can be added to bytes that are already durable under their digest.
            SessionContent::Sealed { size, .. } => return Err(UploadError::OutOfOrder { offset: *size }),
            SessionContent::Memory(_) => {}
            SessionContent::File(file) => {
                if let Err(error) = file.writer.flush().await {
                    let error = error.into();
                    self.session.uploads.note_failure(&error);
                    self.roll_back().await?;
                    return Err(error);
                }
            }
        }
        let offset = self.content.len();
        self.session.offset.store(offset, Ordering::Release);
        Ok(offset)
    }

    /// Discards everything that arrived since the last completed request.
    pub(super) async fn roll_back(&mut self) -> Result<(), StorageError> {
        let offset = self.offset();
        if self.content.len() == offset {
            return Ok(());
        }
        match &mut *self.content {
            SessionContent::Memory(buffer) => buffer.truncate(offset),
            // A session without bytes has no file and no copies.
            SessionContent::File(_) if offset == 0 => {
                let buffer = BufferedBytes { bytes: Vec::new(), share: self.session.memory.share() };
                *self.content = SessionContent::Memory(buffer);
            }
            SessionContent::File(file) => {
                // Copies cannot be truncated, so they are dropped. The other nodes get the whole blob at the end.
                file.fanout = Fanout::default();
                file.writer.truncate(offset).await?;
            }
            SessionContent::Sealed { .. } | SessionContent::Gone => {}
        }
        Ok(())
    }

    /// Records that the file has become a blob here.
    pub(super) fn mark_sealed(&mut self, digest: Digest, size: u64) {
        let (_, pin) = self.session.uploads.blobs().consensus().promises().pin(&digest);
        *self.content = SessionContent::Sealed { digest, size, _pin: pin };
        self.session.offset.store(size, Ordering::Release);
    }
}

impl SessionContent {
    fn len(&self) -> u64 {
        match self {
            Self::Memory(buffer) => buffer.bytes.len() as u64,
            Self::File(file) => file.writer.len(),
            Self::Sealed { size, .. } => *size,
            Self::Gone => 0,
        }
    }
}

impl OnDisk {
    async fn push(&mut self, piece: Bytes) -> Result<(), StorageError> {
        let written = self.writer.write(piece.clone());
        let (written, ()) = futures::join!(written, self.fanout.push(&piece));
        written
    }
}
