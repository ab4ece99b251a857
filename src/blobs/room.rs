//! Lets pushes wait while the cache makes room for them on this node's disk, or in a quota.

use std::time::Duration;

use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use tokio::sync::{mpsc, oneshot};

use super::Blobs;

/// The most requests that wait for room. Others go on without it.
const WAITING_MAX: usize = 1000;

/// How long a request waits. Many clients give up after 30 seconds.
const MADE_WITHIN: Duration = Duration::from_secs(20);

/// A request for room. Its sender goes on when this is dropped.
pub(crate) struct RoomRequest {
    pub(crate) bytes: u64,
    pub(crate) purpose: RoomFor,
    _waiting: oneshot::Sender<()>,
}

/// What needs room, and where.
pub(crate) enum RoomFor {
    /// A push, on this node's disk.
    Push,
    /// A blob that is being fetched, on this node's disk. Its images must stay.
    Fetched(Digest),
    /// A pushed blob or manifest, in the quotas of its repository.
    Quota(RepositoryName, Digest),
}

impl Blobs {
    /// Makes the caller the one that answers [`Blobs::wait_for_room`].
    pub(crate) fn room_requests(&self) -> mpsc::Receiver<RoomRequest> {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        *self.inner.room_requests.lock() = Some(sender);
        receiver
    }

    /// Waits until the cache has evicted what it can, so that `bytes` more fit. They may still not fit afterwards.
    pub(crate) async fn wait_for_room(&self, bytes: u64, purpose: RoomFor) {
        let Some(requests) = self.inner.room_requests.lock().clone() else { return };
        let (waiting, answered) = oneshot::channel();
        if requests.try_send(RoomRequest { bytes, purpose, _waiting: waiting }).is_ok() {
            let _ = tokio::time::timeout(MADE_WITHIN, answered).await;
        }
    }
}
