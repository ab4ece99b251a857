//! Sends an upload to other nodes while it arrives, so that their disks work at the same time as ours.
//!
//! The nodes form chains: each one passes the bytes on to the next, so the link of this node carries them only
//! once (ADR 0016). A chain gets all bytes in one request, and then the seal. A chain that fails or falls behind is
//! given up, and its nodes get the whole blob later.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_raft::{Member, NodeId};
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use uuid::Uuid;

use super::races::{LOOK_EVERY, RaceKind, WaitBudget};
use super::{Blobs, Traffic};
use crate::peers::client::Seal;
use crate::process::request_id;

/// How many pieces may wait for one chain. All chains and the local writer share their bytes.
const QUEUED_PIECES: usize = 4;

/// How long to wait for a chain of one node if its queue is full.
const FULL_QUEUE_WAIT: Duration = Duration::from_millis(1500);

/// How much longer to wait for each further node. So the node just before a slow one gives up first, and the part of
/// the chain before it stays intact.
const WAIT_PER_HOP: Duration = Duration::from_millis(500);

/// The most chains that this node feeds at a time. Each holds connections and buffers on all its nodes, even while its
/// session is idle. Further uploads are sent when they are complete.
const CHAINS_MAX: usize = 256;

/// One permit for each chain that may still be started, out of [`CHAINS_MAX`].
static CHAIN_PERMITS: Semaphore = Semaphore::const_new(CHAINS_MAX);

/// The copies of one upload on other nodes. They are discarded if this is dropped.
#[derive(Default)]
pub(crate) struct Fanout {
    chains: Vec<Chain>,
}

/// A chain of nodes that receive a copy of an upload, as the sending node sees it.
struct Chain {
    /// The node that gets the bytes from this node.
    first: NodeId,
    /// How long to wait if the queue of pieces is full.
    max_wait: Duration,
    budget: WaitBudget,
    pieces: mpsc::Sender<Bytes>,
    seal: oneshot::Sender<Seal>,
    /// The task that sends the copy. It returns the promise of the first node, or `None` if the copy failed.
    promise: JoinHandle<Option<u64>>,
}

impl Fanout {
    /// Begins an empty copy on each of `nodes`. The first `direct` of them get the bytes from this node, and pass them
    /// on to the others.
    pub(crate) fn begin(blobs: &Blobs, upload: Uuid, nodes: &[Member], direct: usize) -> Self {
        let chains = nodes.iter().take(direct).enumerate().filter_map(|(position, first)| {
            // The remaining nodes are dealt out to the chains in turn.
            let next = nodes.iter().skip(position + direct).step_by(direct).map(|node| node.id).collect();
            Chain::begin(blobs, upload, first.clone(), next)
        });
        Self { chains: chains.collect() }
    }

    /// Sends a piece to every chain, and gives up each chain that does not accept it in time.
    pub(crate) async fn push(&mut self, piece: &Bytes) {
        for mut chain in std::mem::take(&mut self.chains) {
            if chain.push(piece).await {
                self.chains.push(chain);
            }
        }
    }

    /// Turns the copies into durable blobs, in the background. Returns the promise of the first node of each chain.
    pub(crate) fn seal(self, seal: Seal) -> Vec<(NodeId, JoinHandle<Option<u64>>)> {
        let send_seal = |chain: Chain| {
            chain.seal.send(seal).ok()?;
            Some((chain.first, chain.promise))
        };
        self.chains.into_iter().filter_map(send_seal).collect()
    }
}

impl Chain {
    /// Starts to send a copy to `first`, which passes it on to `next`. Returns `None` if there are too many chains.
    fn begin(blobs: &Blobs, upload: Uuid, first: Member, next: Vec<NodeId>) -> Option<Self> {
        let permit = CHAIN_PERMITS.try_acquire().ok()?;
        let (pieces, queued) = mpsc::channel(QUEUED_PIECES);
        let (seal, sealed) = oneshot::channel();
        let max_wait = FULL_QUEUE_WAIT + WAIT_PER_HOP * u32::try_from(next.len()).unwrap_or(0);
        let first_id = first.id;
        let budget = WaitBudget::new(blobs, first_id, RaceKind::Send);
        let blobs = blobs.clone();
        let sealed = sealed.shared();

        // Without a seal, the body ends with an error. That breaks the connection, so the node discards its copy.
        let seal_dropped = sealed.clone().into_stream().filter_map(async |seal| seal.err());
        let abort = seal_dropped.map(|_| Err(ErrorKind::ConnectionAborted.into()));
        let meter = blobs.meter(&first, Traffic::Push);
        let body = ReceiverStream::new(queued).inspect(move |piece: &Bytes| meter.count(piece)).map(Ok).chain(abort);

        let promise = tokio::spawn(request_id::keep(async move {
            let _permit = permit;
            let sent = blobs.peers().copy(&first, upload, &next, body, blobs.copy_stall()).await;
            let promised = match sent {
                Ok(()) => blobs.peers().seal(&first, upload, sealed.await.ok()?).await,
                // This node has dropped the upload, so the failure is expected.
                Err(_) if matches!(sealed.now_or_never(), Some(Err(_))) => return None,
                Err(error) => Err(error),
            };
            promised
                .inspect_err(|error| tracing::warn!(%error, %upload, "gave up the copy of an upload on another node"))
                .ok()
        }));
        Some(Self { first: first_id, max_wait, budget, pieces, seal, promise })
    }

    /// Queues a piece. Returns `false` if the chain has failed, or is too slow.
    async fn push(&mut self, piece: &Bytes) -> bool {
        let began = Instant::now();
        while began.elapsed() < self.max_wait && !self.budget.should_leave() {
            let looked = Instant::now();
            match self.pieces.send_timeout(piece.clone(), LOOK_EVERY).await {
                Ok(()) => {
                    self.budget.spend(looked.elapsed(), piece.len());
                    return !self.promise.is_finished();
                }
                Err(SendTimeoutError::Timeout(_)) => self.budget.spend(LOOK_EVERY, 0),
                // The chain's task has logged the reason.
                Err(SendTimeoutError::Closed(_)) => return false,
            }
        }
        tracing::warn!(
            node_id = format!("{:012x}", self.first),
            "a node is too slow to store its copy of an upload; it will get the blob later"
        );
        false
    }
}
