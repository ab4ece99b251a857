//! The configuration of the Raft group.

use std::path::PathBuf;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};
use uuid::Uuid;

use crate::level::Levels;
use crate::member::{NodeId, NodeRecord};

/// The capacity of openraft's channels, in messages.
const CHANNEL_SIZE: u64 = 8192;

/// openraft's timeout for installing a snapshot, in milliseconds.
const INSTALL_SNAPSHOT_TIMEOUT_MS: u64 = 60_000;

/// The shortest interval at which openraft probes for a lost quorum, in milliseconds.
const QUORUM_PROBE_MIN_MS: u64 = 2000;

/// The configuration of this node's Raft group.
#[derive(Debug, Clone)]
pub struct Options {
    /// The directory with the log and the state.
    pub data_dir: PathBuf,
    /// The disk space that must stay free while the state is rewritten, in bytes.
    pub min_free_bytes: u64,
    /// This node's id.
    pub node_id: NodeId,
    /// This node's name and addresses.
    pub record: NodeRecord,
    /// The addresses of other nodes, to find the cluster.
    pub peers: Vec<String>,
    /// The id of the cluster, if it is known from outside the state. The id in the state reaches the disk later.
    pub cluster_id: Option<Uuid>,
    /// The cluster from which this one was recovered. Nodes that still belong to it are ignored.
    pub former_cluster: Option<Uuid>,
    /// Whether a cluster that this node founds waits for a restore.
    pub awaits_restore: bool,
    /// A snapshot is built after this many entries.
    pub snapshot_every: u64,
    /// How many entries stay in the log after a snapshot.
    pub keep: u64,
    /// The interval of the leader's heartbeats.
    pub heartbeat: Duration,
    /// The shortest election timeout.
    pub election_min: Duration,
    /// The longest election timeout.
    pub election_max: Duration,
    /// The largest number of voters. Other members stay learners.
    pub voters_max: usize,
    /// How many nodes keep a blob, unless a rule in the settings says otherwise.
    pub replicas: usize,
    /// How many copies must exist before a push is acknowledged.
    pub min_copies: usize,
    /// Whether a node that lost its disk replaces its old id automatically, whatever the settings say.
    pub replace_lost_nodes: bool,
    /// The version of the program, which this node reports to the others.
    pub version: String,
    /// An upgrade completes by itself once all nodes have run the new release for this long. `None`: only an operator
    /// completes it.
    pub upgrade_after: Option<Duration>,
    /// The supported levels of the state: [`Levels::SUPPORTED`], except in tests.
    pub levels: Levels,
}

impl Options {
    /// The value of `upgrade_after` outside tests. During this time, each node can return to the previous release.
    pub const UPGRADE_AFTER: Duration = Duration::from_secs(24 * 60 * 60);

    /// Converts these options to openraft's configuration.
    pub(super) fn raft_config(&self) -> Config {
        Config {
            cluster_name: "flotilla".into(),
            heartbeat_interval: self.heartbeat.as_millis() as u64,
            election_timeout_min: self.election_min.as_millis() as u64,
            election_timeout_max: self.election_max.as_millis() as u64,
            install_snapshot_timeout: INSTALL_SNAPSHOT_TIMEOUT_MS,
            max_payload_entries: 256,
            // `Consensus::build_snapshots` decides when to build a snapshot.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: self.keep,
            purge_batch_size: 256,
            enable_pre_vote: Some(true),
            // Enabled once it is certain that this node may take part.
            enable_elect: false,
            // A leader sends entries before it has synced them itself. If it restarted as the leader of the same term,
            // it could reuse the index of an entry that followers already have, and no node would notice.
            enable_leader_restore: Some(false),
            // openraft requires at least twice the election timeout.
            quorum_loss_probe_interval: Some(QUORUM_PROBE_MIN_MS.max(2 * self.election_max.as_millis() as u64)),
            // openraft allocates these channels when it starts: 30 MiB with its default.
            api_channel_size: Some(CHANNEL_SIZE),
            notification_channel_size: Some(CHANNEL_SIZE),
            ..Config::default()
        }
    }
}
