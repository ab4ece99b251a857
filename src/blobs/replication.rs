//! Makes bytes durable on enough nodes before their name may be committed (invariant I3).

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use bytes::Bytes;
use flotilla_raft::{Answer, Body, Member, NodeId, Pin, Refusal, RepositoryName};
use flotilla_storage::{Digest, SealError, StorageError};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt, TryStreamExt as _, stream};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, timeout_at};

use super::copies::CopyError;
use super::file::local_file;
use super::races::RaceKind;
use super::{BlobError, Blobs, Traffic};
use crate::peers::client::PeerError;
use crate::process::blocking::blocking;
use crate::process::request_id;

/// How long to keep trying to make copies while a majority is reachable.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);

/// How often to check that a majority is still reachable, and to ask failed peers again.
const TICK: Duration = Duration::from_millis(250);

/// A copy is late if another one could have been sent in the meantime at this rate, which is about 1 Gbit/s.
const SENT_BYTES_PER_MS: u64 = 128 * 1024;

/// How many times a node of another zone is asked before a push does without it. If the push before had to do so, it is
/// asked once.
const ZONE_ATTEMPTS: usize = 3;

/// The smallest blob, in bytes, whose late copy suggests a slow link.
const CHALLENGED_FROM_BYTES: u64 = 512 << 10;

/// How many times a blob is proposed at most, if holders leave the cluster or collect the bytes in the meantime.
const PROPOSE_ATTEMPTS: usize = 3;

/// Where the bytes for other nodes are read from.
#[derive(Clone)]
pub(crate) enum ReplicaSource {
    /// Bytes in memory.
    Bytes(Bytes),
    /// This node's own durable copy.
    File,
}

/// The copies of one blob, while they are made on other nodes.
pub(crate) struct Replication {
    blobs: Blobs,
    digest: Digest,
    size: u64,
    source: ReplicaSource,
    /// This node's promise: the log index that it had applied when it received the bytes.
    promised: u64,
    /// Keeps the bytes on this node until they have a name.
    _pin: Pin,
    wanted: Redundancy,
    /// The copies that are durable on other nodes.
    done: Vec<DurableCopy>,
    /// The nodes that were asked, and have no copy yet.
    asked: HashMap<NodeId, Attempts>,
    /// The tasks that make copies. Each returns its node, and the promise unless it has failed.
    running: JoinSet<(NodeId, Option<u64>)>,
}

/// The attempts to make a copy on one node.
struct Attempts {
    count: usize,
    /// When the last one began.
    began: Instant,
    is_running: bool,
}

impl Attempts {
    fn failures(&self) -> usize {
        self.count - usize::from(self.is_running)
    }
}

/// A copy that another node has stored durably.
struct DurableCopy {
    node: NodeId,
    /// The log index that the node had applied when it promised to keep the copy.
    promised: u64,
}

/// How many copies the blobs of a repository have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Redundancy {
    /// How many copies a blob has once replication is complete.
    pub(crate) replicas: usize,
    /// How many copies must be durable before a push is acknowledged.
    pub(crate) min_copies: usize,
}

impl Blobs {
    /// Makes bytes durable here, and begins to replicate them.
    pub(crate) async fn store(
        &self,
        repository: &RepositoryName,
        bytes: Bytes,
        digest: &Digest,
    ) -> Result<Replication, StorageError> {
        let digest = *digest;
        let wanted = self.redundancy(repository);
        let mut replication =
            Replication::new(self, digest, bytes.len() as u64, ReplicaSource::Bytes(bytes.clone()), wanted);
        // Other nodes sync their disks while this one does.
        replication.count_or_send(Vec::new());
        self.store_locally(bytes, digest).await?;
        Ok(replication)
    }

    /// Reads a blob from any node, and begins to replicate it for a repository that needs more copies than it has.
    pub(crate) async fn store_again(
        &self,
        repository: &RepositoryName,
        digest: Digest,
        size: u64,
    ) -> Result<Replication, BlobError> {
        self.require_room().await?;
        let mut replication = Replication::new(self, digest, size, ReplicaSource::File, self.redundancy(repository));
        let content = self.read(&digest, size, 0..size).await?;
        match self.receive_blob(digest, content).await {
            Ok(_) => replication.count_or_send(Vec::new()),
            Err(CopyError::Storage(error) | CopyError::Seal(SealError::Storage(error))) => return Err(error.into()),
            Err(_) => return Err(BlobError::Unreachable),
        }
        Ok(replication)
    }

    async fn store_locally(&self, bytes: Bytes, digest: Digest) -> Result<(), StorageError> {
        let disk = self.disk().clone();
        let sealed = blocking(move || -> Result<u64, SealError> {
            let mut staging = disk.stage()?;
            staging.write(&bytes)?;
            staging.seal(&digest)
        });
        match sealed.await? {
            Ok(_) => {
                self.local_blobs().stored(&digest);
                Ok(())
            }
            Err(SealError::Storage(error)) => Err(error),
            Err(SealError::DigestMismatch { actual }) => Err(StorageError::corrupt(format!(
                "a body with the digest {digest} was stored with the digest {actual}"
            ))),
        }
    }

    /// How many copies the blobs of a repository have, by the settings or else by this node's configuration.
    pub(crate) fn redundancy(&self, repository: &RepositoryName) -> Redundancy {
        match self.consensus().rules().replicas(repository) {
            Some(replicas) => Redundancy { replicas, min_copies: min_copies_for(replicas) },
            None => Redundancy { replicas: self.config().replicas, min_copies: self.config().min_copies },
        }
    }

    /// How many nodes must have a blob durably.
    pub(super) fn needed(&self, wanted: Redundancy) -> usize {
        self.consensus().copies_needed(wanted.replicas, wanted.min_copies)
    }

    /// How many other nodes must have a blob durably. This node's own copy counts unless the node is drained.
    pub(crate) fn needed_others(&self, wanted: Redundancy) -> usize {
        let own = self.node_id();
        let members = self.consensus().members();
        let own_copy_counts = members.iter().any(|member| member.id == own && !member.seat.draining);
        self.needed(wanted) - usize::from(own_copy_counts)
    }

    fn is_draining(&self) -> bool {
        self.consensus().members().iter().any(|member| member.id == self.node_id() && member.seat.draining)
    }

    /// Records that a blob was linked with enough copies on other nodes. A drain of this node then need not wait for it,
    /// or it would only end in a pause between pushes.
    pub(crate) fn note_stored_elsewhere(&self, digest: &Digest, linked_with: Redundancy) {
        if self.is_draining() && linked_with.replicas >= self.copies_of(digest) {
            self.local_blobs().mark_spare(digest);
        }
    }

    /// Whether so many nodes are away that they may have all copies with which a push was confirmed.
    pub(super) fn may_lack_confirmed_copies(&self) -> bool {
        let members = self.consensus().members();
        let away = members.iter().filter(|member| !member.seat.draining && !self.consensus().is_working(member.id));
        away.count() >= self.consensus().copies_needed(self.config().replicas, self.fewest_min_copies())
    }

    /// The lowest number of copies with which a push to any repository is confirmed.
    fn fewest_min_copies(&self) -> usize {
        let fewest = self.consensus().rules().fewest_replicas().map_or(usize::MAX, min_copies_for);
        fewest.min(self.config().min_copies)
    }

    /// Whether the blobs of `from` are acknowledged with at least as many copies as `repository` requires. If `from` is
    /// `None`, this must hold for every repository.
    pub(crate) fn has_copies_for(&self, from: Option<&RepositoryName>, repository: &RepositoryName) -> bool {
        let source_min_copies = match from {
            Some(from) => self.redundancy(from).min_copies,
            None => self.fewest_min_copies(),
        };
        source_min_copies >= self.redundancy(repository).min_copies
    }
}

/// How many copies must exist before a push is acknowledged, if there will be `replicas` of them.
fn min_copies_for(replicas: usize) -> usize {
    replicas / 2 + 1
}

impl Replication {
    /// Creates a replication that has not started any copy. Call this before the node looks for its own copy or writes
    /// it, because the promise must come first.
    pub(crate) fn new(blobs: &Blobs, digest: Digest, size: u64, source: ReplicaSource, wanted: Redundancy) -> Self {
        let (promised, pin) = blobs.consensus().promises().pin(&digest);
        Self {
            promised,
            _pin: pin,
            wanted,
            blobs: blobs.clone(),
            digest,
            size,
            source,
            done: Vec::new(),
            asked: HashMap::new(),
            running: JoinSet::new(),
        }
    }

    /// Waits until the bytes are durable on enough nodes, and only then lets `propose` give them a name. This is the
    /// only source of a [`Body::File`], so every acknowledged file has passed through here.
    ///
    /// The state machine refuses the name if a holder has left or has collected the bytes in the meantime. The bytes
    /// are then replicated again.
    ///
    /// # Errors
    /// Returns `TooFewCopies` if too few nodes stored a copy, and passes on the errors of `propose`.
    pub(crate) async fn commit<E, F>(mut self, propose: impl Fn(Body) -> F) -> Result<Answer, E>
    where
        E: From<BlobError>,
        F: Future<Output = Result<Answer, E>>,
    {
        for _ in 0..PROPOSE_ATTEMPTS {
            let began = Instant::now();
            let copied = self.wait().await;
            self.blobs.copy_times().observe(began.elapsed());
            copied?;
            let was_draining = self.blobs.is_draining();
            let answer = propose(self.body()).await?;
            match answer.result {
                Err(Refusal::HoldersGone) => self.forget_departed_holders(),
                Err(Refusal::PromiseExpired) => self.promise_again(),
                Err(_) => return Ok(answer),
                Ok(_) => {
                    if was_draining {
                        self.blobs.note_stored_elsewhere(&self.digest, self.wanted);
                    }
                    self.finish_in_background();
                    return Ok(answer);
                }
            }
        }
        Err(BlobError::TooFewCopies.into())
    }

    /// Tracks the peers that are sealing their own copies of the upload. If there are none, sends the file to the
    /// nodes that should get it first.
    pub(crate) fn count_or_send(&mut self, promises: Vec<(NodeId, JoinHandle<Option<u64>>)>) {
        if promises.is_empty() {
            for peer in self.blobs.first_targets(self.digest.as_bytes(), self.wanted) {
                self.send_to(peer);
            }
        }
        for (node, promise) in promises {
            self.track(node, Box::pin(async { promise.await.ok().flatten() }));
        }
    }

    /// The blob's size in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Forgets holders that are drained or have left the cluster.
    fn forget_departed_holders(&mut self) {
        let members = self.blobs.consensus().members();
        self.done.retain(|copy| members.iter().any(|member| member.id == copy.node && !member.seat.draining));
    }

    /// Asks all nodes again, because the bytes may have been collected since they were promised.
    fn promise_again(&mut self) {
        self.promised = self.blobs.consensus().promises().promise(&self.digest);
        self.done.clear();
        self.asked.clear();
        self.running.detach_all();
    }

    fn send_to(&mut self, peer: Member) {
        let node = peer.id;
        let blobs = self.blobs.clone();
        let source = self.source.clone();
        let digest = self.digest;
        let size = self.size;
        let is_retrying = self.asked.contains_key(&node);
        let sending = Box::pin(request_id::keep(async move {
            let sent = blobs.send(&peer, &digest, size, source).await;
            if let Err(error) = &sent
                && !is_retrying
            {
                tracing::warn!(%digest, %error, name = peer.record.name, "cannot copy a blob to another node");
            }
            sent.ok()
        }));
        self.track(node, sending);
    }

    /// Records that a task makes a copy on a node.
    fn track(&mut self, node: NodeId, promise: BoxFuture<'static, Option<u64>>) {
        let count = self.attempts_at(node) + 1;
        self.asked.insert(node, Attempts { count, began: Instant::now(), is_running: true });
        // After a panic, the node must not count as receiving for ever.
        self.running.spawn(async move { (node, AssertUnwindSafe(promise).catch_unwind().await.ok().flatten()) });
    }

    fn attempts_at(&self, node: NodeId) -> usize {
        self.asked.get(&node).map_or(0, |attempts| attempts.count)
    }

    /// Sends the blob to more of `nodes`, until `wanted` of them are receiving it. Nodes that have failed come last.
    fn keep_sending(&mut self, nodes: &[NodeId], wanted: usize) {
        let receiving = nodes.iter().filter(|id| self.asked.get(id).is_some_and(|attempts| attempts.is_running));
        let missing = wanted.saturating_sub(receiving.count());
        if missing == 0 {
            return;
        }
        let is_due = |attempts: &Attempts| !attempts.is_running && attempts.began.elapsed() >= TICK;
        let mut peers = self.blobs.replication_targets(self.digest.as_bytes(), self.wanted.replicas);
        peers.retain(|peer| nodes.contains(&peer.id) && self.asked.get(&peer.id).is_none_or(is_due));
        peers.sort_by_key(|peer| self.attempts_at(peer.id));
        for peer in peers.into_iter().take(missing) {
            self.send_to(peer);
        }
    }

    /// The other nodes that pass a test, have no copy yet, and can store one.
    fn able_nodes(&self, test: impl Fn(&Member) -> bool) -> Vec<NodeId> {
        let has_copy = |id: NodeId| id == self.blobs.node_id() || self.done.iter().any(|copy| copy.node == id);
        let members = self.blobs.consensus().members();
        let able = members.iter().filter(|member| !has_copy(member.id) && test(member) && self.blobs.can_store(member));
        able.map(|member| member.id).collect()
    }

    /// Waits until enough nodes have stored the blob durably, in two zones if that is possible. If some nodes fail or
    /// are late, asks other nodes.
    async fn wait(&mut self) -> Result<(), BlobError> {
        let deadline = Instant::now() + COPY_TIMEOUT;
        let failures_max = if self.blobs.only_zone_of_last_push().is_some() { 1 } else { ZONE_ATTEMPTS };
        let late_from = Instant::now() + TICK + Duration::from_millis(self.size / SENT_BYTES_PER_MS);
        loop {
            // Members may join, leave or be drained in the meantime.
            let missing = self.blobs.needed_others(self.wanted).saturating_sub(self.done.len());
            let only_zone = self.blobs.only_zone(self.wanted, self.done.iter().map(|copy| copy.node));
            let elsewhere = self.able_nodes(|member| {
                only_zone.as_ref().is_some_and(|zone| member.seat.zone != *zone)
                    && self.asked.get(&member.id).is_none_or(|attempts| attempts.failures() < failures_max)
            });
            if missing == 0 && elsewhere.is_empty() {
                if self.blobs.needed(self.wanted) >= 2 {
                    self.blobs.note_zone_of_push(only_zone);
                }
                return Ok(());
            }

            // Once the copies are late, one more node is asked than is needed.
            let is_late = Instant::now() >= late_from;
            if is_late {
                self.challenge_late_nodes();
            }
            self.keep_sending(&elsewhere, 1 + usize::from(is_late));
            let may_retry = Instant::now() < deadline;
            if missing > 0 {
                let is_open = |attempts: &Attempts| attempts.is_running || may_retry;
                let nodes = self.able_nodes(|member| self.asked.get(&member.id).is_none_or(is_open));
                self.keep_sending(&nodes, missing + usize::from(is_late));
                if self.running.is_empty() && !may_retry {
                    return Err(BlobError::TooFewCopies);
                }
            }

            let tick = Instant::now() + TICK;
            match timeout_at(tick, self.running.join_next()).await {
                Ok(Some(Ok((node, promised)))) => self.record_finished(node, promised),
                _ if !self.blobs.consensus().is_in_touch() => return Err(BlobError::TooFewCopies),
                _ => tokio::time::sleep_until(tick).await,
            }
        }
    }

    /// A blob that fits into the buffers of a connection never holds up its chain. Only its copy is late.
    fn challenge_late_nodes(&self) {
        for (node, attempts) in &self.asked {
            if self.size >= CHALLENGED_FROM_BYTES && attempts.is_running && attempts.began.elapsed() >= TICK {
                self.blobs.challenge(*node, RaceKind::Send);
            }
        }
    }

    /// Records the result of a task, which has no promise if it failed.
    fn record_finished(&mut self, node: NodeId, promised: Option<u64>) {
        if let Some(promised) = promised {
            self.asked.remove(&node);
            self.done.push(DurableCopy { node, promised });
        } else if let Some(attempts) = self.asked.get_mut(&node) {
            attempts.is_running = false;
        }
    }

    /// Finishes the remaining copies in the background. A node that gets none fetches the blob later.
    fn finish_in_background(mut self) {
        if !self.running.is_empty() {
            tokio::spawn(async move { while self.running.join_next().await.is_some() {} });
        }
    }

    /// The body for the log entry. Its holders include this node.
    fn body(&self) -> Body {
        let mut holders = vec![self.blobs.consensus().node_id()];
        holders.extend(self.done.iter().map(|copy| copy.node));
        let min_copies = u32::try_from(self.blobs.needed(self.wanted)).unwrap_or(u32::MAX);
        let promised = self.done.iter().map(|copy| copy.promised).fold(self.promised, u64::min);
        Body::File { holders, min_copies, promised }
    }
}

impl Blobs {
    /// Sends a blob to a peer, unless it already has it. Returns the peer's promise.
    async fn send(&self, peer: &Member, digest: &Digest, size: u64, source: ReplicaSource) -> Result<u64, PeerError> {
        if let Some((held_size, promised)) = self.peers().promise(peer, digest).await?
            && held_size == size
        {
            return Ok(promised);
        }
        let body: BoxStream<'static, std::io::Result<Bytes>> = match source {
            ReplicaSource::Bytes(bytes) => stream::once(async { Ok(bytes) }).boxed(),
            ReplicaSource::File => local_file(self.disk().clone(), *digest, 0..size).boxed(),
        };
        let meter = self.meter(peer, Traffic::Push);
        self.peers().put(peer, digest, size, body.inspect_ok(move |piece| meter.count(piece))).await
    }
}
