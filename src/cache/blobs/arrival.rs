//! A blob that is on its way: clients and other nodes read it while it arrives, from a file that grows.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use actix_web::http::StatusCode;
use bytes::Bytes;
use futures::{Stream, stream};
use tokio::sync::watch;

use crate::blobs::{ByteLocation, GrowingFile, Transfer};
use crate::cache::client::RemoteError;
use crate::process::blocking::blocking;

/// The number of the next [`Arrival`].
static NEXT: AtomicU64 = AtomicU64::new(0);

/// A blob that is being fetched. Cheap to clone.
#[derive(Clone)]
pub(in crate::cache) struct Arrival {
    pub(super) registry: Arc<str>,
    progress: watch::Receiver<Progress>,
    /// Whether another node relies on this one to ask the upstream.
    pub(super) for_peer: bool,
    /// Whether this node first asked a holder to relay the blob. It then relays it to no other node.
    pub(in crate::cache) has_relay: bool,
    /// Later ones have higher numbers.
    pub(super) number: u64,
}

/// How much of a blob has arrived.
#[derive(Default)]
pub(super) struct Progress {
    /// Whether this node reads the blob from another one, not from the upstream.
    pub(super) is_relayed: bool,
    /// The blob's size in bytes, once it is known.
    pub(super) size: Option<u64>,
    pub(super) bytes: GrowingFile,
    /// The file with all bytes, once it exists.
    pub(super) file: Option<Arc<File>>,
    /// Whether the blob will be stored. Otherwise it is only passed on.
    pub(super) is_kept: bool,
    /// How many bytes may be read. The last one only follows when the digest has been verified.
    pub(super) readable: u64,
    pub(super) end: Option<Result<(), RemoteError>>,
}

impl Arrival {
    /// A blob of which nothing has arrived yet, and the sender for its progress.
    pub(super) fn begin(registry: Arc<str>, for_peer: bool, has_relay: bool) -> (watch::Sender<Progress>, Self) {
        // Until it is known, other nodes must not wait for this one: it may be about to wait for them.
        let (sender, progress) = watch::channel(Progress { is_relayed: !for_peer, ..Progress::default() });
        (sender, Self { registry, progress, for_peer, has_relay, number: NEXT.fetch_add(1, Ordering::Relaxed) })
    }

    /// Whether this node reads the blob from another one, not from the upstream.
    pub(in crate::cache) fn is_relayed(&self) -> bool {
        self.progress.borrow().is_relayed
    }

    /// Whether the blob will be stored, once its size is known.
    pub(in crate::cache) fn is_kept(&self) -> bool {
        self.progress.borrow().is_kept
    }

    /// As [`Arrival::size`], for a node that must not wait for one that waits for it.
    ///
    /// # Errors
    /// 409 if this node reads the blob from another one.
    pub(in crate::cache) async fn size_for_peer(&self) -> Result<Option<u64>, RemoteError> {
        let relayed = self.until(|progress| {
            let message = "this node reads the blob from another one";
            progress.is_relayed.then(|| Err(RemoteError::new(StatusCode::CONFLICT, message)))
        });
        tokio::select! {
            // Both end when the blob has arrived.
            biased;
            size = self.size() => size,
            relayed = relayed => relayed,
        }
    }

    /// The blob's size in bytes; `None` if the blob turns out to be in the repository.
    pub(in crate::cache) async fn size(&self) -> Result<Option<u64>, RemoteError> {
        self.until(|progress| match (progress.size, &progress.end) {
            (Some(size), Some(Err(problem))) if progress.readable < size => Some(Err(problem.clone())),
            (Some(size), _) => Some(Ok(Some(size))),
            (None, Some(end)) => Some(end.clone().map(|()| None)),
            (None, None) => None,
        })
        .await
    }

    /// Waits until the blob has arrived, and has been stored if there is room.
    pub(in crate::cache) async fn end(&self) -> Result<(), RemoteError> {
        self.until(|progress| progress.end.clone()).await
    }

    async fn until<T>(&self, look: impl Fn(&Progress) -> Option<Result<T, RemoteError>>) -> Result<T, RemoteError> {
        let mut progress = self.progress.clone();
        loop {
            if let Some(found) = look(&progress.borrow_and_update()) {
                return found;
            }
            if progress.changed().await.is_err() {
                return Err(RemoteError::unavailable("the blob is no longer being fetched; try again"));
            }
        }
    }

    /// How many bytes can be read.
    pub(super) fn readable(&self) -> u64 {
        self.progress.borrow().readable
    }

    /// Waits until the byte at an offset can be read, or never will be.
    pub(super) async fn reaches(&self, offset: u64) {
        let _ = self.progress.clone().wait_for(|progress| progress.readable > offset || progress.end.is_some()).await;
    }

    /// Streams a part of the blob.
    pub(in crate::cache) fn read(&self, range: Range<u64>) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
        stream::unfold((self.clone(), range, Transfer::begin()), |(arrival, range, transfer)| async move {
            if range.is_empty() {
                return None;
            }
            let read = arrival.piece(&range, &transfer).await;
            let next = range.start + read.as_ref().map_or(0, |piece| piece.len() as u64);
            Some((read, (arrival, next..range.end, transfer)))
        })
    }

    /// The first bytes of a range, fewer while many transfers run.
    pub(super) async fn piece(&self, range: &Range<u64>, transfer: &Transfer) -> io::Result<Bytes> {
        let piece_end = range.end.min(range.start + transfer.piece_size() as u64);
        let ready =
            self.until(|progress| match progress.bytes.locate(&(range.start..piece_end.min(progress.readable))) {
                Some(location) => Some(Ok((location, progress.file.clone()))),
                None => progress.end.clone()?.err().map(Err),
            });
        let (range, file) = match ready.await.map_err(io::Error::other)? {
            (ByteLocation::Memory(piece), _) => return Ok(piece),
            (ByteLocation::File(range), file) => (range, file.ok_or(io::ErrorKind::NotFound)?),
        };
        let read = blocking(move || {
            let mut piece = vec![0; usize::try_from(range.end - range.start).unwrap_or_default()];
            file.read_exact_at(&mut piece, range.start).map(|()| piece.into())
        });
        read.await.map_err(io::Error::other)?
    }
}
