//! The bytes of blobs. They are stored here and copied to enough nodes before their name is committed, and can be read
//! from any node that has them.
//!
//! This module **never** decides which blobs exist: the log does. Clients cannot see a file until the log names it. If
//! a named blob is stored on another node, it is served from there.
//!
//! A push: `registry/uploads/` → `writer` (this disk) and `fanout` → *network* → `server/peer_api/` → `copies`
//! (other disks) → `registry/uploads/finish.rs` → [`Replication::commit`].
//!
//! A pull: `registry/oci/blobs.rs` → `read` → `file`. Without a copy here: `read` → `passing` or `remote` → `holders`.

mod copies;
mod fanout;
mod file;
mod growing;
mod holders;
mod local_blobs;
mod passing;
mod pieces;
pub(crate) mod placement;
mod quota;
mod races;
mod read;
mod read_repair;
mod remote;
mod replication;
mod room;
mod targets;
mod traffic;
mod verified;
mod writer;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use flotilla_raft::command::INLINE_BODY_MAX;
use flotilla_raft::{BlobCounts, Consensus, NodeId, Replicas};
use flotilla_storage::{BlobStore, Digest, Latency, StorageError};
use futures::Stream;
use futures::stream::BoxStream;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{broadcast, mpsc};

use crate::peers::client::PeerClient;
use crate::process::blocking::blocking;
use crate::process::config::Config;
use copies::UploadCopies;
use local_blobs::LocalBlobs;
use passing::PassingCopies;
use races::Races;
use read_repair::Claims;
use traffic::CrossZoneBytes;

pub(crate) use copies::CopyError;
pub(crate) use fanout::Fanout;
pub(crate) use growing::{ByteLocation, GrowingFile};
pub(crate) use local_blobs::{Compared, Presence, ScannedBlobs};
pub(crate) use pieces::{BodyError, Pieces, Transfer};
pub(crate) use read_repair::DigestGuard;
pub(crate) use replication::{Redundancy, ReplicaSource, Replication};
pub(crate) use room::{RoomFor, RoomRequest};
pub(crate) use traffic::{Meter, Traffic};
pub(crate) use writer::StagingWriter;

/// How many files that may be damaged can wait to be verified. The scrub finds any others.
const SUSPECTED_MAX: usize = 16;

/// The bytes of a blob, in pieces.
pub(crate) type BlobStream = BoxStream<'static, std::io::Result<Bytes>>;

/// Why the bytes of a blob cannot be stored or read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BlobError {
    /// The bytes are not durable on enough nodes. This node keeps its own copy.
    #[error("too few nodes could store a copy; nothing was pushed")]
    TooFewCopies,
    /// There is no copy here, and no other node provides one.
    #[error("no node that holds the content can be reached")]
    Unreachable,
    /// This node's disk failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// The blobs of a cluster, as one node sees them. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Blobs {
    inner: Arc<BlobsInner>,
}

struct BlobsInner {
    consensus: Consensus,
    disk: BlobStore,
    config: Arc<Config>,
    peers: PeerClient,
    copies: UploadCopies,
    claims: Claims,
    local_blobs: LocalBlobs,
    passing: PassingCopies,
    races: Races,
    /// The zone and the time of the last push, if its copies were all in one zone although there are others.
    confirmed_in_one_zone: Mutex<Option<(String, Instant)>>,
    cross_zone: CrossZoneBytes,
    copy_times: Latency,
    /// The digests whose number of copies differs from the configuration.
    replicas: RwLock<Replicas>,
    suspected: broadcast::Sender<Digest>,
    /// Held during each step of counting quotas, so that many refused pushes do not fill the log with steps.
    counting: tokio::sync::Mutex<()>,
    /// `None` until the cache has started.
    room_requests: Mutex<Option<mpsc::Sender<RoomRequest>>>,
}

impl Blobs {
    /// Creates the blobs of a node. `disk` has this node's files, and `peers` reaches the files of the other nodes.
    pub(crate) fn new(consensus: Consensus, disk: BlobStore, config: Arc<Config>, peers: PeerClient) -> Self {
        let inner = BlobsInner {
            counting: tokio::sync::Mutex::default(),
            room_requests: Mutex::default(),
            peers,
            // Each of the other nodes may have as many open sessions as this one.
            copies: UploadCopies::new(config.max_uploads.saturating_mul(config.replicas)),
            claims: Claims::default(),
            local_blobs: LocalBlobs::default(),
            passing: PassingCopies::default(),
            races: Races::default(),
            confirmed_in_one_zone: Mutex::default(),
            cross_zone: CrossZoneBytes::default(),
            copy_times: Latency::default(),
            replicas: RwLock::default(),
            suspected: broadcast::Sender::new(SUSPECTED_MAX),
            consensus,
            disk,
            config,
        };
        Self { inner: Arc::new(inner) }
    }

    /// How long pushes wait for the copies on other nodes.
    pub(crate) fn copy_times(&self) -> &Latency {
        &self.inner.copy_times
    }

    /// This node's id.
    pub(crate) fn node_id(&self) -> NodeId {
        self.consensus().node_id()
    }

    /// Combines the chunks of a client's body into pieces, each of which must arrive within the configured time.
    pub(crate) fn pieces<S, E>(&self, body: S) -> Pieces<S>
    where
        S: Stream<Item = Result<Bytes, E>> + Unpin,
    {
        Pieces::new(body, self.config().body_timeout)
    }

    /// How many blobs are held, missing or surplus on this node.
    pub(crate) fn counts(&self) -> BlobCounts {
        let mut counts = self.local_blobs().counts();
        if counts.surplus > 0 && !self.may_lack_confirmed_copies() {
            counts.surplus = self.local_blobs().surplus_without_spare();
        }
        BlobCounts { repair_rate: self.config().repair_rate.as_u64(), ..counts }
    }

    /// How many nodes should store a digest.
    pub(crate) fn copies_of(&self, digest: &Digest) -> usize {
        self.replicas().read().of(digest, self.config().replicas)
    }

    /// Fails with `Full` unless this node's disk has room for new data.
    pub(crate) async fn require_room(&self) -> Result<(), StorageError> {
        let disk = self.disk().clone();
        blocking(move || disk.require_room()).await?
    }

    /// Fails with `Full` unless this node's disk has room for data that is only passed on.
    pub(crate) async fn require_free_space(&self) -> Result<(), StorageError> {
        let disk = self.disk().clone();
        blocking(move || disk.require_free_space()).await?
    }

    /// Whether this node may store a blob of `size` bytes. Small blobs are part of the state, which has no size limit.
    pub(crate) fn is_within_limit(&self, size: u64) -> bool {
        size <= INLINE_BODY_MAX || self.disk().require_within_limit(size).is_ok()
    }

    /// Reports that this node's copy of a blob may be damaged. It is verified soon.
    pub(crate) fn suspect(&self, digest: Digest) {
        // Nothing receives this before the node is ready. The scrub verifies the file later.
        let _ = self.inner.suspected.send(digest);
    }

    /// Subscribes to the digests that are passed to [`Blobs::suspect`] from now on.
    pub(crate) fn suspected(&self) -> broadcast::Receiver<Digest> {
        self.inner.suspected.subscribe()
    }

    /// The client for requests to other nodes.
    pub(crate) fn peers(&self) -> &PeerClient {
        &self.inner.peers
    }

    /// The consensus, to propose changes and to read the applied state.
    pub(crate) fn consensus(&self) -> &Consensus {
        &self.inner.consensus
    }

    /// The blob files on this node.
    pub(crate) fn disk(&self) -> &BlobStore {
        &self.inner.disk
    }

    /// The node's configuration.
    pub(crate) fn config(&self) -> &Arc<Config> {
        &self.inner.config
    }

    /// Copies of uploads that belong to other nodes.
    pub(crate) fn copies(&self) -> &UploadCopies {
        &self.inner.copies
    }

    /// The digests that are being fetched or verified.
    pub(crate) fn claims(&self) -> &Claims {
        &self.inner.claims
    }

    /// The blobs that this node should hold, and the blobs that it does hold.
    pub(crate) fn local_blobs(&self) -> &LocalBlobs {
        &self.inner.local_blobs
    }

    /// The digests whose number of copies differs from the configuration.
    pub(crate) fn replicas(&self) -> &RwLock<Replicas> {
        &self.inner.replicas
    }
}
