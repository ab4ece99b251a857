//! How an empty node finds its cluster.
//!
//! It asks all configured peers. If one of them belongs to a cluster, the node joins it. If all initial nodes respond
//! that they are empty, the first of them by name creates the cluster. Otherwise, the node waits, and logs for whom. So
//! a node that lost its disk never creates a second cluster next to the existing one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_raft::network::{Identity, JoinReply};
use flotilla_raft::{Command, Consensus, NodeId, NodeRecord};

use crate::config::{Config, LEFT_OUT};
use crate::http::readiness::Readiness;
use crate::kubernetes::{Installation, Notice};

/// How often the peers are asked.
const ASK_EACH: Duration = Duration::from_millis(500);

/// How long a node may wait for the same reason before this is reported to Kubernetes.
const REPORTED_AFTER: Duration = Duration::from_secs(30);

/// How long a peer may take to respond.
const ASK_LIMIT: Duration = Duration::from_secs(2);

/// Brings an empty node into a cluster. Returns at once if the node already has a log.
pub(crate) async fn join_or_found(
    consensus: &Consensus,
    config: &Config,
    readiness: &Readiness,
    installation: Option<&Installation>,
) {
    let (mut said, mut since, mut reported) = (String::new(), Instant::now(), false);
    while consensus.is_empty() {
        let waiting = match attempt(consensus, config, installation).await {
            Ok(()) => return,
            Err(waiting) => waiting,
        };
        if waiting != said {
            match config.is_left_out() {
                true => tracing::warn!("{waiting}"),
                false => tracing::info!("{waiting}"),
            }
            readiness.waits(waiting.clone());
            (said, since, reported) = (waiting, Instant::now(), false);
        }
        if let Some(installation) = installation.filter(|_| !reported && since.elapsed() > REPORTED_AFTER) {
            let notice = Notice::warning("NoCluster", format!("{}: {said}", consensus.record().name));
            // The log and the readiness probe say the same.
            reported = installation.report(&notice, consensus.now_ms()).await.is_ok();
        }
        tokio::time::sleep(ASK_EACH).await;
    }
}

/// One attempt. The error says what the node is waiting for.
async fn attempt(consensus: &Consensus, config: &Config, installation: Option<&Installation>) -> Result<(), String> {
    let own = consensus.identity();
    // The node need not ask itself.
    let others = config.peers.iter().filter(|peer| **peer != own.record.peer_address);
    let asked = others.map(|peer| async move { (peer, consensus.identity_of(peer, ASK_LIMIT).await) });
    let mut known = BTreeMap::from([(own.id, own.clone())]);
    let (mut silent, mut clusters) = (Vec::new(), BTreeMap::new());
    for (peer, answer) in futures::future::join_all(asked).await {
        match answer {
            Ok(identity) => {
                if let Some(cluster_id) = identity.cluster_id.filter(|_| identity.id != own.id) {
                    clusters.entry(cluster_id).or_insert(peer);
                }
                known.insert(identity.id, identity);
            }
            Err(problem) => {
                tracing::debug!(peer, error = %problem, "a peer does not respond");
                silent.push(peer.as_str());
            }
        }
    }
    // The address of a node that no longer exists may belong to another cluster by now.
    if let Some(((one, at), (other, there))) = clusters.iter().zip(clusters.iter().skip(1)).next() {
        return Err(format!(
            "the peers belong to different clusters ({at} to {one}, {there} to {other}): remove those from \
             `peers` that are not in this node's cluster"
        ));
    }
    if let Some((cluster_id, peer)) = clusters.pop_first() {
        return join(consensus, peer, cluster_id).await;
    }
    let known: Vec<Identity> = known.into_values().collect();
    found_if_first(consensus, config, &known, &silent, installation).await
}

async fn found_if_first(
    consensus: &Consensus,
    config: &Config,
    known: &[Identity],
    silent: &[&str],
    installation: Option<&Installation>,
) -> Result<(), String> {
    let initial = config.initial_cluster_size;
    if !silent.is_empty() {
        let waiting = format!("waiting for {} of the {initial} initial nodes: {}", silent.len(), silent.join(", "));
        return Err(if config.is_left_out() { format!("{waiting}. {LEFT_OUT}") } else { waiting });
    }
    if known.len() < initial {
        return Err(format!(
            "waiting for {} more initial nodes: {} of {initial} respond; are all of them in `peers`?",
            initial - known.len(),
            known.len()
        ));
    }
    if known.len() > initial && config.is_left_out() {
        return Err(format!("No cluster yet: {LEFT_OUT}"));
    }
    if known.len() > initial {
        return Err(format!(
            "{} nodes respond, but `initial_cluster_size` is {initial}: waiting for a cluster to join",
            known.len()
        ));
    }
    if let Some(busy) = known.iter().find(|node| !node.empty) {
        return Err(format!("waiting for {}, which is joining a cluster", busy.record.name));
    }
    let mut names: Vec<&str> = known.iter().map(|node| node.record.name.as_str()).collect();
    names.sort_unstable();
    if let Some(twice) = names.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(format!("two nodes have the name {}: give each its own `name`", twice[0]));
    }
    if names.first() != Some(&consensus.record().name.as_str()) {
        return Err(format!("waiting for {} to create the cluster", names[0]));
    }
    if let Some(installation) = installation {
        match installation.cluster().await {
            Ok(None) => {}
            Ok(Some(cluster)) => {
                return Err(format!(
                    "the disks of all nodes are empty, but this installation had a cluster before ({cluster}): restore \
                     the volumes, or delete the ConfigMap whose name ends with -cluster to begin with an empty registry"
                ));
            }
            Err(error) => return Err(format!("waiting for the API server of Kubernetes: {error:#}")),
        }
    }
    let nodes: BTreeMap<NodeId, NodeRecord> = known.iter().map(|node| (node.id, node.record.clone())).collect();
    tracing::info!(nodes = names.join(", "), "creating a cluster");
    consensus.found(nodes).await.map_err(|problem| format!("cannot create the cluster: {problem}"))
}

async fn join(consensus: &Consensus, peer: &str, cluster_id: uuid::Uuid) -> Result<(), String> {
    let mut address = peer.to_owned();
    // A follower names the leader, which may change in the meantime.
    for _ in 0..3 {
        match consensus.ask_to_join(&address, cluster_id, ASK_LIMIT).await {
            Ok(JoinReply::Member(members)) => {
                tracing::info!(cluster_id = %cluster_id, members = members.len(), "joined the cluster");
                return Ok(());
            }
            Ok(JoinReply::NotLeader(Some(leader))) => address = leader.peer_address,
            Ok(JoinReply::NotLeader(None)) => {
                return Err(no_leader(cluster_id));
            }
            Ok(JoinReply::Refused(reason)) => {
                return Err(format!("cluster {cluster_id} refuses this node: {reason}"));
            }
            Err(problem) => return Err(format!("waiting for {address}: {problem}")),
        }
    }
    Err(no_leader(cluster_id))
}

fn no_leader(cluster_id: uuid::Uuid) -> String {
    format!("waiting for cluster {cluster_id} to elect a leader, for which a majority of its nodes must run")
}

/// Records this node's zone in the cluster, unless it is already there.
pub(crate) async fn take_seat(consensus: Consensus, zone: String, task: flotilla_raft::Task) {
    loop {
        let members = consensus.members();
        match members.iter().find(|member| member.id == consensus.node_id()) {
            Some(own) if own.seat.zone == zone => return task.succeeded(),
            Some(_) => {
                let (node, zone) = (consensus.node_id(), zone.clone());
                let placed = consensus.propose(uuid::Uuid::new_v4(), Command::PlaceNode { node, zone }).await;
                task.report(placed.map(drop));
            }
            // This node has joined, but has not applied that yet.
            None => {}
        }
        tokio::time::sleep(ASK_EACH).await;
    }
}

/// Gives a new cluster its id. Whichever node is the leader does this, so that the cluster gets an id even if the node
/// that created it fails before that.
pub(crate) async fn name_cluster(consensus: &Consensus) {
    loop {
        match consensus.registry().cluster_id() {
            Ok(Some(cluster_id)) => return tracing::info!(cluster_id = %cluster_id, "this node belongs to a cluster"),
            Ok(None) if consensus.leader() == Some(consensus.node_id()) => {
                if let Err(problem) = consensus.name_cluster(uuid::Uuid::new_v4()).await {
                    tracing::debug!(error = %problem, "cannot give the cluster an id yet");
                }
            }
            Ok(None) => {}
            Err(problem) => return tracing::error!(error = %problem, "cannot read the cluster's id"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
