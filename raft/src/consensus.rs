//! The interface for `src/`: propose, read, change the membership.

mod absence;
mod checkups;
mod contradiction;
mod errors;
mod forwarding;
mod founding;
mod handover;
mod introductions;
mod liveness;
mod membership;
mod moving;
mod older_disk;
mod options;
mod read_gate;
mod reads;
mod receiving;
mod recognition;
mod removal;
mod replacement;
mod retries;
mod serve;
mod snapshots;
mod succession;
mod surplus;
mod timeline;
mod upgrades;
mod voters;
mod vouching;
mod writes;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_storage::{Latency, StorageError};
use futures::future::{BoxFuture, join};
use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use parking_lot::RwLock;
use tokio::sync::{Mutex, broadcast};
use tokio::time::Instant;
use uuid::Uuid;

pub use self::absence::Absence;
pub use self::removal::{Removal, RemoveError};
pub use self::replacement::replaced_by;
pub use crate::network::BlobCounts;
pub use crate::state_store::{AppliedBlob, StateSpace};
pub use errors::{ProposeError, ReadError, StartError, Stopped};
pub use founding::Search;
pub use options::Options;
pub use serve::{Caller, ServeError};

use self::checkups::Checkups;
use self::forwarding::Forwarding;
use self::liveness::Liveness;
use self::moving::OwnMove;
use self::read_gate::ReadGate;
use self::receiving::Receiving;
use self::succession::LeaderWatch;
use self::vouching::HeldMember;
use crate::machine::{StateRows, now_ms, spawn_blocking, this_process};
use crate::member::{Member, NodeId, NodeRecord};
use crate::network::{CallError, Confirmed, Dialer, Identity, Network, Pong, RaftClient, Routes};
use crate::promises::Promises;
use crate::raft_log::RaftLog;
use crate::receipts::ReceiptObserver;
use crate::registry::Registry;
use crate::rules::Rules;
use crate::state_machine::REQUESTS_WINDOW;
use crate::state_store::{StateStore, StateWatches};
use crate::tasks::Tasks;
use crate::types::TypeConfig;

/// How long a write or a linearizable read waits for a leader while there is a quorum.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause between two attempts to reach the leader.
const RETRY_EVERY: Duration = Duration::from_millis(25);

/// How often to check whether openraft has stopped without closing its channels.
const STOP_CHECKED_EVERY: Duration = Duration::from_secs(5);

/// How long a stopping node waits for its last sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The largest lag, in log entries, with which a node may still give promises. This is half of the window in which
/// collections are remembered, so that a promise stays valid for a while.
const PROMISE_LAG_MAX: u64 = REQUESTS_WINDOW / 2;

/// A node keeps up while it lags by fewer log entries than this. A learner that once had all its blobs may also lack
/// this many blobs.
const LAG_MAX: u64 = 1000;

/// The Raft group as this node sees it.
#[derive(Debug, Clone)]
pub struct RaftStatus {
    /// The current term.
    pub term: u64,
    /// The last index known to be committed.
    pub commit_index: u64,
    /// The term of the last entry in the log, committed or not. The node with the highest such term and then the highest
    /// [`Self::log_index`] has every acknowledged change.
    pub log_term: u64,
    /// The index of the last entry in the log, committed or not.
    pub log_index: u64,
    /// The last applied index.
    pub applied_index: u64,
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// The index of the last snapshot.
    pub snapshot_index: u64,
    /// The approximate size of the log in bytes.
    pub log_bytes: u64,
    /// How often the log has been synced since the node started.
    pub log_syncs: u64,
    /// How many snapshots this node has built since it started.
    pub snapshots_built: u64,
    /// How many snapshots this node has sent since it started.
    pub snapshots_sent: u64,
    /// How many snapshots this node has installed since it started.
    pub snapshots_installed: u64,
}

/// How long the steps of the Raft group take on this node.
#[derive(Clone, Default)]
pub struct Latencies {
    /// How long syncs of the log take.
    pub log_sync: Latency,
    /// How long proposals take until they are applied or given up.
    pub proposal: Latency,
    /// How long read barriers take.
    pub read_barrier: Latency,
}

/// The registry's Raft group on this node. Cheap to clone.
#[derive(Clone)]
pub struct Consensus {
    inner: Arc<ConsensusInner>,
}

struct ConsensusInner {
    observer: OnceLock<ReceiptObserver>,
    options: Options,
    raft: Raft<TypeConfig, StateStore>,
    registry: Registry,
    metadata: StateRows,
    log: RaftLog,
    watches: StateWatches,
    liveness: Liveness,
    checkups: Checkups,
    leader_watch: LeaderWatch,
    /// The zone and the time of the last push, if its entry was only known to be in one of several zones.
    entry_in_one_zone: parking_lot::Mutex<Option<(String, Instant)>>,
    /// The id in the state, once it has been read.
    cluster_id: OnceLock<Uuid>,
    confirmed: Confirmed,
    client: RaftClient,
    /// `None` once this node is stopping.
    queues: RwLock<Option<Queues>>,
    receiving: Mutex<Receiving>,
    /// Locked while a member is removed.
    removing: Mutex<()>,
    /// Locked while a node is added.
    adding: Mutex<()>,
    /// The members that the leader listed when it accepted this node's request to join.
    members_at_join: parking_lot::Mutex<Vec<Member>>,
    /// When members last introduced themselves.
    introductions: parking_lot::Mutex<BTreeMap<NodeId, Instant>>,
    routes: Routes,
    own_move: parking_lot::Mutex<OwnMove>,
    /// The members that have moved and wait to be accepted at their new addresses.
    held_members: parking_lot::Mutex<BTreeMap<NodeId, HeldMember>>,
    /// The members that the cluster is meant to do without.
    surplus: parking_lot::Mutex<BTreeSet<NodeId>>,
    /// Why this node does not complete an upgrade by itself.
    upgrade_holds: parking_lot::Mutex<BTreeSet<&'static str>>,
    latencies: Latencies,
    blobs: parking_lot::Mutex<BlobCounts>,
    /// The fingerprint of the secrets in use.
    secret: AtomicU32,
    tasks: Tasks,
}

/// The queues in which requests wait to be sent to the leader in batches.
#[derive(Clone)]
struct Queues {
    reads: ReadGate,
    proposals: Forwarding,
}

/// The newest membership in the log of a starting node, and where that log ends.
#[derive(Debug)]
struct LoggedMembership {
    /// This node's record; `None` if the membership does not include it.
    own: Option<NodeRecord>,
    others: Vec<(NodeId, NodeRecord)>,
    /// The index of the last log entry; 0 if there is none.
    last_index: u64,
}

/// Reads the state without regard to any client's permissions. This is a trait so that code which answers clients
/// cannot use it by accident: such code does not import the trait.
pub trait WholeState {
    /// The applied state of this node.
    fn registry(&self) -> &Registry;
}

impl WholeState for Consensus {
    fn registry(&self) -> &Registry {
        &self.inner.registry
    }
}

impl Consensus {
    /// Opens the log and the state, replays the committed entries and takes part in the Raft group if this node is a
    /// member of one. `dialer` connects to the other nodes.
    ///
    /// # Errors
    /// Fails if the data is damaged, openraft refuses the configuration, or this node must not take part.
    pub fn start(options: Options, dialer: &Dialer) -> BoxFuture<'_, Result<Self, StartError>> {
        // Boxed, so that this crate and not its user compiles openraft.
        Box::pin(Self::open(options, dialer))
    }

    async fn open(options: Options, dialer: &Dialer) -> Result<Self, StartError> {
        let dir = options.data_dir.clone();
        let levels = options.levels;
        let min_free_bytes = options.min_free_bytes;
        let opened = spawn_blocking(move || {
            let mut log = RaftLog::open(&dir)?;
            let opened_state = StateStore::open(&dir, levels, min_free_bytes)?;
            let (_, metadata, watches) = &opened_state;
            log.incompatible = watches.incompatible.clone();
            log.check_continues(metadata)?;
            let last_index = log.last_index()?;
            watches.promises.begin(last_index);
            Ok::<_, StorageError>((log, last_index, opened_state))
        });
        let (log, last_index, (state, metadata, watches)) =
            opened.await.map_err(|problem| StartError::Raft(problem.to_string()))??;

        let client = RaftClient::new(dialer)?;
        let registry = Registry::new(metadata.clone());
        let cluster = registry.cluster_id()?.or(options.cluster_id);
        let confirmed = Confirmed::default();
        let routes = Routes::default();
        let network = Network {
            client: client.clone(),
            counters: watches.counters.clone(),
            confirmed: confirmed.clone(),
            routes: routes.clone(),
            election_min: options.election_min,
        };
        let config =
            Arc::new(options.raft_config().validate().map_err(|problem| StartError::Raft(problem.to_string()))?);
        let raft = Raft::new(options.node_id, config, network, log.clone(), state).await.map_err(|problem| {
            // openraft has replayed the log, and reports errors only as text. The stores know the typed error.
            let store_failure = || log.busy_for().and_then(|_| metadata.busy_for()).err();
            match watches.incompatible.get().cloned().or_else(store_failure) {
                Some(problem) => StartError::Storage(problem),
                None => StartError::Raft(problem.to_string()),
            }
        })?;
        routes.follow(raft.server_metrics());

        let mut has_moved = false;
        // A node that has installed a snapshot may have members, but an empty log.
        if last_index > 0 || !watches.progress.borrow().members.is_empty() {
            has_moved = Self::check_may_take_part(&options, &raft, &client, &registry, cluster).await?;
        }
        raft.runtime_config().elect(!has_moved);

        let liveness = Liveness::new(options.node_id, confirmed.clone());
        let ping_client = RaftClient::new(dialer)?;

        let inner = ConsensusInner {
            observer: OnceLock::new(),
            options,
            raft,
            registry,
            metadata,
            latencies: Latencies { log_sync: log.store.sync_times(), ..Latencies::default() },
            log,
            watches,
            liveness,
            checkups: Checkups::default(),
            leader_watch: LeaderWatch::default(),
            entry_in_one_zone: parking_lot::Mutex::default(),
            cluster_id: OnceLock::new(),
            confirmed,
            client,
            queues: RwLock::new(None),
            receiving: Mutex::default(),
            removing: Mutex::default(),
            adding: Mutex::default(),
            members_at_join: parking_lot::Mutex::default(),
            introductions: parking_lot::Mutex::default(),
            routes,
            own_move: parking_lot::Mutex::new(OwnMove::new(has_moved)),
            held_members: parking_lot::Mutex::default(),
            surplus: parking_lot::Mutex::default(),
            upgrade_holds: parking_lot::Mutex::default(),
            blobs: parking_lot::Mutex::default(),
            secret: AtomicU32::new(0),
            tasks: Tasks::default(),
        };
        let consensus = Self { inner: Arc::new(inner) };
        *consensus.inner.queues.write() = Some(consensus.queues());

        let tasks = consensus.tasks();
        tasks.spawn("succession", |task| consensus.clone().watch_leader(ping_client.clone(), task));
        tasks.spawn("pings", |task| consensus.inner.liveness.clone().run(consensus.clone(), ping_client, task));
        tasks.spawn("leadership", |task| consensus.clone().watch_leadership(task));
        tasks.spawn("snapshots", |task| consensus.clone().build_snapshots(task));
        tasks.every("state comparison", contradiction::COMPARED_EVERY, &consensus, Self::compare_states);
        tasks.every("joining", founding::REJOIN_EVERY, &consensus, Self::rejoin);
        tasks.every("introductions", introductions::INTRODUCED_EVERY, &consensus, Self::introduce_itself);
        tasks.every("address hints", introductions::INTRODUCED_EVERY, &consensus, Self::check_hints);
        tasks.every("announcements", moving::ANNOUNCED_EVERY, &consensus, Self::announce_itself);
        tasks.spawn("log report", |task| consensus.clone().watch_log(task));
        tasks.spawn("voters", |task| consensus.clone().keep_voters(task));
        Ok(consensus)
    }

    /// Checks that a node with data is not a copy, is not among the nodes of another cluster, and has not lost a part
    /// of its log. Returns whether the node has moved to another address.
    async fn check_may_take_part(
        options: &Options,
        raft: &Raft<TypeConfig, StateStore>,
        client: &RaftClient,
        registry: &Registry,
        cluster: Option<Uuid>,
    ) -> Result<bool, StartError> {
        let own_id = options.node_id;
        let logged = raft.with_raft_state(move |state| {
            let members = state.membership_state.effective();
            let others = members.nodes().filter(|(id, _)| **id != own_id);
            LoggedMembership {
                others: others.map(|(id, other)| (*id, other.clone())).collect(),
                own: members.get_node(&own_id).cloned(),
                last_index: state.log_ids.last().map_or(0, |last| last.index),
            }
        });
        let LoggedMembership { own, others, last_index } =
            logged.await.map_err(|problem| StartError::Raft(problem.to_string()))?;
        recognition::check_not_mixed_up(options, own.as_ref(), &others).map_err(StartError::NotRecognised)?;

        let others: Vec<_> = others.into_iter().map(|(id, other)| (id, other.peer_address)).collect();
        let has_images = !registry.repositories(None, 1)?.is_empty();
        let has_moved = own.as_ref().is_some_and(|own| own.peer_address != options.record.peer_address);
        // A node that has moved may be a copy, whose report would discredit the original. The leader checks its log
        // instead.
        let witnesses = if has_moved { &[] } else { others.as_slice() };
        let identity_check = recognition::check(options, client, cluster, own.as_ref(), &others, has_images);
        let log_check = older_disk::check(client, options, witnesses, last_index);
        let (recognised, complete) = join(identity_check, log_check).await;
        recognised.and(complete).map_err(StartError::NotRecognised)?;
        Ok(has_moved)
    }

    /// Starts the queues for reads and proposals. Their tasks end when the queues are dropped. They hold weak
    /// references to `inner`, because strong ones would keep both alive forever.
    fn queues(&self) -> Queues {
        let reading = Arc::downgrade(&self.inner);
        let proposing = Arc::downgrade(&self.inner);
        let reads = ReadGate::start(move || {
            let reading = reading.upgrade();
            async move {
                match reading {
                    Some(inner) => Self { inner }.read_index().await,
                    None => Err(ReadError::Stopped),
                }
            }
        });
        let proposals = Forwarding::start(move |proposals| {
            let proposing = proposing.upgrade();
            async move {
                match proposing {
                    Some(inner) => Self { inner }.forward(proposals).await,
                    None => Err(CallError::Unreachable("this node is stopping".into())),
                }
            }
        });
        Queues { reads, proposals }
    }

    /// The background tasks of the Raft group. They run until [`Consensus::shutdown`].
    pub fn tasks(&self) -> &Tasks {
        &self.inner.tasks
    }

    /// This node's id.
    pub fn node_id(&self) -> NodeId {
        self.inner.options.node_id
    }

    /// This node's name and addresses.
    pub fn record(&self) -> &NodeRecord {
        &self.inner.options.record
    }

    /// The last log index that this node has applied.
    pub fn applied_index(&self) -> u64 {
        self.inner.watches.progress.borrow().index
    }

    /// The members of the cluster as of the last applied entry. Empty until the cluster exists.
    pub fn members(&self) -> Arc<[Member]> {
        self.inner.watches.progress.borrow().members.clone()
    }

    /// The leader, if one is known.
    pub fn leader(&self) -> Option<NodeId> {
        self.inner.raft.server_metrics().borrow_watched().current_leader
    }

    /// Whether this node takes itself for the leader.
    pub fn is_leader(&self) -> bool {
        self.leader() == Some(self.node_id())
    }

    /// How long ago a majority of the voters last answered, accurate to about a second.
    pub fn quorum_lost_for(&self) -> Duration {
        self.inner.liveness.quorum_lost_for()
    }

    /// Whether a majority of the voters answers pings. Without it, writes are refused and tags are read from the local
    /// state.
    pub fn quorum_reachable(&self) -> bool {
        self.inner.liveness.quorum()
    }

    /// Whether a node answers the pings of this one.
    pub fn reachable(&self, id: NodeId) -> bool {
        self.inner.liveness.reachable(id)
    }

    /// Whether a node has answered a ping within this time, and has not refused a connection since.
    pub fn answered_within(&self, id: NodeId, limit: Duration) -> bool {
        self.inner.liveness.answered_within(id, limit)
    }

    /// The last report of a reachable node about itself.
    pub fn pong_of(&self, id: NodeId) -> Option<Pong> {
        if id == self.node_id() { Some(self.pong(id)) } else { self.inner.liveness.pong(id) }
    }

    /// Subscribes to the blob files that newly applied commands name. Each is reported just before its command counts
    /// as applied.
    pub fn applied_blobs(&self) -> broadcast::Receiver<AppliedBlob> {
        self.inner.watches.blobs.subscribe()
    }

    /// The promises of this node to keep files, despite garbage collection.
    pub fn promises(&self) -> &Promises {
        &self.inner.watches.promises
    }

    /// The rules from the cluster's settings, as of the last applied entry. They are published just before the entry
    /// that sets them counts as applied.
    pub fn rules(&self) -> Arc<Rules> {
        self.inner.watches.rules.borrow().clone()
    }

    /// Whether this node's clock is within five seconds of the clocks of a majority. The leader does nothing that only
    /// depends on time until this is the case.
    pub fn clock_agrees(&self) -> bool {
        self.inner.liveness.clock_agrees(&self.members())
    }

    /// The timestamp that this node, as the leader, gives to an entry; `None` until it knows the clocks of a majority.
    /// Its own clock is not enough: a jump forward would advance the time of the state, which only a reset sets back.
    fn stamp_ms(&self) -> Option<u64> {
        self.inner.liveness.time_ms(&self.members())
    }

    /// How many copies of a blob must exist before a push is acknowledged, if `min_copies` of `replicas` are
    /// configured. This is lower in a cluster with fewer nodes or a single voter.
    pub fn copies_needed(&self, replicas: usize, min_copies: usize) -> usize {
        crate::member::copies_needed(&self.members(), replicas, min_copies)
    }

    /// Whether a node can give a promise now: it answers, and does not lag so far that the collections since its
    /// promise might no longer be remembered.
    pub fn may_promise(&self, id: NodeId) -> bool {
        self.pong_of(id).is_some_and(|pong| pong.applied_index + PROMISE_LAG_MAX >= self.applied_index())
    }

    /// This node's clock, in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> u64 {
        now_ms()
    }

    /// The log index at which the membership or the placement of blobs last changed.
    pub fn layout_revision(&self) -> u64 {
        self.inner.watches.progress.borrow().layout_revision
    }

    /// Sets what this node reports about its blobs to the others.
    pub fn set_blob_counts(&self, counts: BlobCounts) {
        // The first layout has the revision 0, which would mean that nothing was compared. Reporting 1 instead is safe,
        // because entry 1 never changes the layout.
        *self.inner.blobs.lock() = BlobCounts { layout_revision: counts.layout_revision.max(1), ..counts };
    }

    /// Sets what this node reports about its blobs, marked as incomplete: the node may lack blobs that it has not
    /// looked for yet.
    pub fn set_incomplete_blob_counts(&self, counts: BlobCounts) {
        *self.inner.blobs.lock() = BlobCounts { layout_revision: 0, ..counts };
    }

    /// Whether a node has compared all its blobs with the current layout, so that its count of missing blobs is valid.
    pub fn has_compared(&self, pong: &Pong) -> bool {
        pong.blobs.layout_revision >= self.layout_revision().max(1)
    }

    /// Sets the fingerprint of the secrets in use, which this node reports to the others.
    pub fn set_secret_fingerprint(&self, fingerprint: u32) {
        self.inner.secret.store(fingerprint, Ordering::Relaxed);
    }

    /// Resolves when this node has to stop, with the reason: openraft has stopped, for example after a storage error,
    /// or the node was removed from its cluster.
    pub async fn stopped(&self) -> Stopped {
        let reason = tokio::select! {
            reason = self.raft_stopped() => reason,
            reason = self.inner.liveness.dismissed() => reason,
        };
        match self.inner.watches.incompatible.get() {
            Some(problem) => Stopped::Incompatible(problem.clone()),
            None if self.inner.liveness.was_removed() => Stopped::Removed(reason),
            None => Stopped::Failed(reason),
        }
    }

    async fn raft_stopped(&self) -> String {
        let metrics = self.inner.raft.metrics();
        // The metrics change several times with each entry, and would wake this task as often. The vote rarely changes,
        // and its channel closes when openraft ends.
        let mut votes = self.inner.raft.watch_vote_progress();
        let mut is_closed = false;
        loop {
            if let Err(fatal) = &metrics.borrow_watched().running_state {
                return fatal.to_string();
            }
            if is_closed {
                return "the consensus has crashed: report this as a bug".to_owned();
            }
            let changed = tokio::time::timeout(STOP_CHECKED_EVERY, votes.changed()).await;
            is_closed = matches!(changed, Ok(Err(_)));
        }
    }

    /// Whether this node has neither log nor state. A node with either belongs to a cluster.
    pub fn is_empty(&self) -> bool {
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        metrics.last_log_index.is_none() && metrics.last_applied.is_none()
    }

    /// How long the writer threads of the log and the state have been busy with their current write; the longer of the
    /// two. Never blocks.
    ///
    /// # Errors
    /// Fails if one of the writer threads has ended, so that nothing more can be stored.
    pub fn storage_busy_for(&self) -> Result<Duration, StorageError> {
        Ok(self.inner.log.busy_for()?.max(self.inner.metadata.busy_for()?))
    }

    /// The disk space that this node's state uses, and how much it needs. Does blocking I/O, but reads no rows.
    pub fn state_space(&self) -> Result<StateSpace, StorageError> {
        self.inner.watches.space.measure(&self.inner.metadata)
    }

    /// The Raft group as this node sees it.
    pub fn status(&self) -> RaftStatus {
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let last_log_id = self.inner.raft.data_metrics().borrow_watched().last_log;
        let counters = &self.inner.watches.counters;
        RaftStatus {
            term: metrics.current_term,
            commit_index: metrics.cluster_committed.or(metrics.local_committed).map_or(0, |log_id| log_id.index),
            log_term: last_log_id.map_or(0, |last| last.leader_id.term),
            log_index: last_log_id.map_or(0, |last| last.index),
            applied_index: self.applied_index(),
            leader: metrics.current_leader,
            snapshot_index: metrics.snapshot.map_or(0, |log_id| log_id.index),
            log_bytes: self.inner.log.size_bytes(),
            log_syncs: self.inner.log.store.sync_count(),
            snapshots_built: counters.built.load(Ordering::Relaxed),
            snapshots_sent: counters.sent.load(Ordering::Relaxed),
            snapshots_installed: counters.installed.load(Ordering::Relaxed),
        }
    }

    /// How long the steps of the Raft group take.
    pub fn latencies(&self) -> &Latencies {
        &self.inner.latencies
    }

    /// The median time that a reachable member has recently taken to answer a ping.
    pub fn round_trip_to(&self, id: NodeId) -> Option<Duration> {
        self.inner.liveness.round_trip(id)
    }

    /// The approximate difference between the clock of a reachable member and that of this node, in milliseconds.
    pub fn clock_off_ms(&self, id: NodeId) -> Option<u64> {
        self.inner.liveness.clock_off_ms(id)
    }

    /// How many nodes keep a blob, unless a rule in the settings says otherwise.
    pub fn replicas(&self) -> usize {
        self.inner.options.replicas
    }

    /// The lowest number of nodes that keep any blob, by configuration or by a rule in the settings.
    pub fn fewest_replicas(&self) -> usize {
        self.rules().fewest_replicas().map_or(self.replicas(), |rule| rule.min(self.replicas()))
    }

    /// Stops this node, because it needs another release.
    pub(crate) fn dismiss(&self, incompatible: StorageError) {
        let reason = incompatible.to_string();
        self.inner.watches.incompatible.noted(incompatible);
        self.inner.liveness.dismiss(reason);
    }

    /// Stops this node for the given reason.
    pub(crate) fn stop_because(&self, reason: String) {
        self.inner.liveness.dismiss(reason);
    }

    /// The last checksums of the state, as pairs of the applied log index and the checksum.
    pub fn checksums(&self) -> Vec<(u64, u64)> {
        self.inner.watches.checksums.lock().iter().copied().collect()
    }

    /// Why other nodes refuse this one, if their release uses another peer protocol. Such a node must not report that
    /// it is ready.
    pub fn incompatible_peer(&self) -> Option<String> {
        self.inner.client.incompatible()
    }

    /// The level of this node's state.
    pub fn level(&self) -> u32 {
        self.inner.watches.progress.borrow().level
    }

    /// Whether openraft has stopped.
    pub(crate) fn has_ended(&self) -> bool {
        self.inner.raft.metrics().borrow_watched().running_state.is_err()
    }

    /// The answer to a ping from the node `caller`.
    pub(crate) fn pong(&self, caller: NodeId) -> Pong {
        let progress = self.inner.watches.progress.borrow().clone();
        Pong {
            id: self.node_id(),
            applied_index: progress.index,
            knows_caller: progress.members.iter().any(|member| member.id == caller),
            secret: self.inner.secret.load(Ordering::Relaxed),
            process: this_process(),
            version: self.inner.options.version.clone(),
            blobs: *self.inner.blobs.lock(),
            time_ms: now_ms(),
            level: progress.level,
            levels: self.inner.options.levels,
        }
    }

    /// This node's identity, as it reports it to other nodes.
    pub fn identity(&self) -> Identity {
        // Remembered, because a read of the state would block the peer port while the disk hangs.
        let cluster_id = self.inner.cluster_id.get().copied().or_else(|| {
            // A damaged row stops the node when apply reads it. Here it only hides the cluster's id.
            let stored = self.inner.registry.cluster_id().ok().flatten()?;
            Some(*self.inner.cluster_id.get_or_init(|| stored))
        });
        Identity {
            id: self.node_id(),
            record: self.inner.options.record.clone(),
            cluster_id,
            empty: self.is_empty(),
            time_ms: now_ms(),
        }
    }

    /// Stops the Raft group on this node.
    pub async fn shutdown(&self) {
        *self.inner.queues.write() = None;
        // The disk may be replaced by an older copy before the next start.
        self.report_log().await;
        if let Err(problem) = self.inner.raft.shutdown().await {
            tracing::warn!(error = %problem, "raft did not stop cleanly");
        }
        self.tasks().stop();

        // A disk that hangs must not keep the process from exiting.
        match tokio::time::timeout(SYNC_TIMEOUT, self.inner.log.sync_committed()).await {
            Ok(Ok(())) => {}
            Ok(Err(problem)) => tracing::warn!(error = %problem, "could not sync the log while stopping"),
            Err(_) => tracing::warn!("could not sync the log while stopping: the disk took too long"),
        }

        // Dropping the state would flush it too, but the process may exit first. Whatever is not flushed is replayed
        // from the log.
        let registry = self.registry().clone();
        let flushed = tokio::time::timeout(SYNC_TIMEOUT, spawn_blocking(move || registry.flush())).await;
        if let Ok(Ok(Err(problem))) = flushed {
            tracing::warn!(error = %problem, "could not flush the state while stopping");
        }
    }
}
