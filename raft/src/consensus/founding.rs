//! How an empty node finds its cluster.
//!
//! It asks all configured peers. If one of them belongs to a cluster, the node joins it. If all initial nodes respond
//! that they are empty, the first of them by name creates the cluster. Otherwise, the node waits. So a node that lost
//! its disk never creates a second cluster next to the existing one.
//!
//! A node has only joined for certain once it has applied the entry that adds it. Until then, it asks again whenever a
//! member does not know it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use openraft::async_runtime::WatchReceiver;
use uuid::Uuid;

use crate::command::{Command, RestoreAction};
use crate::consensus::{Consensus, ProposeError};
use crate::member::{NodeId, NodeRecord};
use crate::network::{Call, CallError, Identity, JoinReply, JoinRequest, Pong};

/// How long a peer may take to respond.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause between two checks whether the cluster has an id.
const CHECKED_EVERY: Duration = Duration::from_millis(50);

/// How often a node checks whether it has to ask again to be added.
pub(super) const REJOIN_EVERY: Duration = Duration::from_secs(2);

/// How many nodes a request to join is sent to in a row, each named as the leader by the one before.
const JOIN_ATTEMPTS: usize = 3;

/// The UUID version of the ids of new clusters. Releases before 0.13 used version 4.
const MARKED_VERSION: usize = 8;

/// How the search for a cluster ended.
#[derive(Debug, PartialEq, Eq)]
pub enum Search {
    /// This node is a member now.
    Joined,
    /// There is no cluster, and this node is the one to create it: see [`Consensus::found`].
    MayFound(BTreeMap<NodeId, NodeRecord>),
}

impl Consensus {
    /// Asks the peers once, and joins their cluster if they have one. A new cluster has `initial` nodes. `left_out` is
    /// the advice to give if this node is not among its own peers.
    ///
    /// # Errors
    /// Returns what this node is waiting for, if it can neither join nor create a cluster yet.
    pub async fn search_cluster(&self, initial: usize, left_out: Option<&str>) -> Result<Search, String> {
        let own = self.identity();
        // The node need not ask itself.
        let others = self.inner.options.peers.iter().filter(|peer| **peer != own.record.peer_address);
        let asked = others.map(|peer| async move { (peer, self.identity_of(peer, ASK_TIMEOUT).await) });
        let mut known = BTreeMap::from([(own.id, own.clone())]);
        let mut silent = Vec::new();
        let mut clusters = BTreeMap::<_, Vec<_>>::new();
        for (peer, answer) in join_all(asked).await {
            match answer {
                Ok(identity) => {
                    if let Some(cluster_id) = identity.cluster_id
                        && identity.id != own.id
                    {
                        clusters.entry(cluster_id).or_default().push(peer);
                    }
                    known.insert(identity.id, identity);
                }
                Err(problem) => silent.push((peer.as_str(), problem)),
            }
        }

        check_single_cluster(&clusters)?;
        if let Some((cluster_id, peers)) = clusters.pop_first() {
            let mut waiting = String::new();
            // Each peer is tried, because the first one may not reach the leader.
            for peer in peers {
                match self.join(peer, cluster_id).await {
                    Ok(()) => return Ok(Search::Joined),
                    Err(reason) => waiting = reason,
                }
            }
            return Err(waiting);
        }

        let known: Vec<Identity> = known.into_values().collect();
        self.check_own_address(&known).await?;
        check_all_answer(known.len(), &silent, initial, left_out)?;
        let checks = known.iter().filter(|other| other.id != own.id).map(|other| self.check_address(other));
        for checked in join_all(checks).await {
            checked?;
        }
        founders(&known, &own.record.name).map(Search::MayFound)
    }

    /// Checks that the others reach this node at the address that it advertises. Behind a NAT, the node may be unable
    /// to reach itself there.
    async fn check_own_address(&self, known: &[Identity]) -> Result<(), String> {
        let own = self.node_id();
        let address = &self.record().peer_address;
        let asked = known.iter().filter(|other| other.id != own).map(async |other| {
            let at = &other.record.peer_address;
            let name = &other.record.name;
            // If the node does not answer, a later check reports that.
            let found: Result<Identity, String> =
                self.inner.client.call(at, Some(other.id), Call::Reach, address, ASK_TIMEOUT).await.ok()?;
            let failure = match found {
                Ok(found) if found.id == own => return None,
                Ok(found) => format!("{} answers there", found.record.name),
                Err(failure) => failure,
            };
            Some(format!(
                "{name} cannot reach this node at its `peer_advertise` {address} ({failure}). Correct that \
                 setting, or check `peer_listen` and the firewall"
            ))
        });
        let failures = join_all(asked).await;
        match failures.into_iter().flatten().next() {
            Some(failure) => Err(failure),
            None => Ok(()),
        }
    }

    /// Checks that another node answers at the address that it advertises.
    async fn check_address(&self, other: &Identity) -> Result<(), String> {
        let NodeRecord { name, peer_address, .. } = &other.record;
        let failure = match self.identity_of(peer_address, ASK_TIMEOUT).await {
            Ok(found) if found.id == other.id => return Ok(()),
            Ok(found) => format!("{} answers there", found.record.name),
            Err(failure) => failure.to_string(),
        };
        Err(format!(
            "{name} runs, but cannot be reached at its `peer_advertise` {peer_address} ({failure}). Correct \
             that setting on {name}, and restart it"
        ))
    }

    /// Creates a cluster of these nodes. All must be empty, and this node must be one of them. The first log entry
    /// names the nodes. [`Consensus::name_cluster`] gives the cluster its id.
    ///
    /// # Errors
    /// Fails if openraft refuses, for example because this node is not empty.
    pub async fn found(&self, nodes: BTreeMap<NodeId, NodeRecord>) -> Result<(), String> {
        self.inner.raft.initialize(nodes).await.map_err(|problem| problem.to_string())
    }

    /// Returns once the cluster has an id. Whichever node is the leader of a new cluster gives it one, so that it gets
    /// an id even if the node that created it fails before that.
    pub async fn name_cluster(&self) {
        loop {
            match self.inner.registry.cluster_id() {
                Ok(Some(cluster_id)) => return tracing::info!(%cluster_id, "this node belongs to a cluster"),
                Ok(None) if self.is_leader() && self.raise_to_floor().await => {
                    if let Err(problem) = self.propose_id().await {
                        tracing::debug!(error = %problem, "cannot give the cluster an id yet");
                    }
                }
                Ok(None) => {}
                Err(problem) => return tracing::error!(error = %problem, "cannot read the cluster's id"),
            }
            tokio::time::sleep(CHECKED_EVERY).await;
        }
    }

    /// Proposes an id for the cluster.
    async fn propose_id(&self) -> Result<(), ProposeError> {
        // If a founder is silent, the cluster begins at the floor, and completes this like any upgrade.
        let _ = self.upgrade().await;

        // A recovered cluster is as old as its data.
        let is_old = self.inner.options.former_cluster.is_some_and(|former| former.get_version_num() != MARKED_VERSION);
        let random = Uuid::new_v4();
        let cluster_id = if is_old { random } else { Uuid::new_v8(random.into_bytes()) };
        let is_new = self.inner.options.former_cluster.is_none();
        let command = if is_new {
            Command::Restore(Box::new(RestoreAction::Found { cluster_id, awaits: self.inner.options.awaits_restore }))
        } else {
            Command::Found { cluster_id }
        };
        self.propose(Uuid::new_v4(), command).await.map(drop)
    }

    /// Whether release 0.13 or a later one created this cluster. Only such clusters get the defaults that would
    /// surprise the operator of an upgraded one. The id of the cluster records this, because every member has the id,
    /// whichever release or level it began with.
    pub fn was_created_since_0_13(&self) -> bool {
        self.identity().cluster_id.is_some_and(|id| id.get_version_num() == MARKED_VERSION)
    }

    /// The ids and addresses of the other members. A node that has not applied its own membership yet takes them from
    /// its log, and from the answer to its request to join.
    pub(super) fn other_members(&self) -> Vec<(NodeId, String)> {
        let members =
            if self.is_member() { self.members().to_vec() } else { self.inner.members_at_join.lock().clone() };
        let mut others: BTreeMap<_, _> =
            members.into_iter().map(|other| (other.id, other.record.peer_address)).collect();
        if !self.is_member() {
            let logged = self.inner.raft.metrics().borrow_watched().membership_config.clone();
            others.extend(logged.nodes().map(|(id, record)| (*id, record.peer_address.clone())));
        }
        others.remove(&self.node_id());
        others.into_iter().collect()
    }

    fn is_member(&self) -> bool {
        self.members().iter().any(|member| member.id == self.node_id())
    }

    /// Asks again to be added if the first request had no effect, for example because the leader failed after it had
    /// sent its log, but before the entry was committed. The node is no longer empty then, and no leader knows it.
    pub(super) async fn rejoin(self) -> Result<(), String> {
        if self.is_member() {
            return Ok(());
        }

        let own = self.node_id();
        let client = &self.inner.client;
        let members = self.other_members();
        let mut addresses: BTreeSet<&String> = members.iter().map(|(_, address)| address).collect();
        if !members.is_empty() {
            // If the members have moved since, only the configuration has their addresses.
            addresses.extend(self.inner.options.peers.iter());
        }
        let asked = addresses.into_iter().map(async |address| {
            let pong: Pong = client.call(address, None, Call::Ping, &own, ASK_TIMEOUT).await.ok()?;
            // Only the cluster from which the log came has these ids.
            members.iter().any(|(id, _)| *id == pong.id).then_some((pong, address))
        });
        let newest = join_all(asked).await.into_iter().flatten().max_by_key(|(pong, _)| pong.applied_index);
        let Some((pong, address)) = newest else { return Ok(()) };
        if pong.knows_caller {
            return Ok(());
        }

        match client.call(address, Some(pong.id), Call::Identity, &(), ASK_TIMEOUT).await {
            Ok(Identity { cluster_id: Some(cluster_id), .. }) if !self.is_member() => {
                self.join(address, cluster_id).await
            }
            _ => Ok(()),
        }
    }

    /// Asks `peer`, or the leader that it names, to add this node to the cluster.
    async fn join(&self, peer: &str, cluster_id: Uuid) -> Result<(), String> {
        let id = self.node_id();
        let record = self.record().clone();
        let levels = self.inner.options.levels;
        let request = JoinRequest { id, record, cluster_id, levels };
        let mut address = peer.to_owned();
        // A follower names the leader, which may change in the meantime.
        for _ in 0..JOIN_ATTEMPTS {
            match self.inner.client.call(&address, None, Call::Join, &request, ASK_TIMEOUT).await {
                Ok(JoinReply::Member(members)) => {
                    tracing::info!(%cluster_id, members = members.len(), "joined the cluster");
                    *self.inner.members_at_join.lock() = members;
                    return Ok(());
                }
                Ok(JoinReply::NotLeader(Some(leader))) => address = leader.peer_address,
                Ok(JoinReply::NotLeader(None)) => break,
                Ok(JoinReply::Refused(reason)) => {
                    return Err(format!("cluster {cluster_id} refuses this node: {reason}"));
                }
                Err(problem) => return Err(format!("waiting for {address} ({problem}). {}", problem.remedy())),
            }
        }
        Err(format!("waiting for cluster {cluster_id} to elect a leader, for which a majority of its nodes must run"))
    }
}

/// Checks that the peers, which are listed by the id of their cluster, do not belong to different clusters. The address
/// of a node that no longer exists may belong to another cluster by now.
fn check_single_cluster(clusters: &BTreeMap<Uuid, Vec<&String>>) -> Result<(), String> {
    let mut clusters = clusters.iter();
    let Some((one, peers_of_one)) = clusters.next() else { return Ok(()) };
    let Some((other, peers_of_other)) = clusters.next() else { return Ok(()) };
    let one_peer = peers_of_one[0];
    let other_peer = peers_of_other[0];
    Err(format!(
        "the peers belong to different clusters ({one_peer} to {one}, {other_peer} to {other}): remove those from \
         `peers` that are not in this node's cluster"
    ))
}

/// Checks that exactly the initial nodes respond. `known` is the number of nodes that do, including this one.
fn check_all_answer(
    known: usize,
    silent: &[(&str, CallError)],
    initial: usize,
    left_out: Option<&str>,
) -> Result<(), String> {
    if let Some((_, first)) = silent.first() {
        let all: Vec<_> = silent.iter().map(|(address, error)| format!("{address} ({error})")).collect();
        let waiting = format!(
            "waiting for {} of the {} initial nodes: {}. {}",
            all.len(),
            initial.max(known + all.len()),
            all.join(", "),
            first.remedy()
        );
        return match left_out {
            Some(advice) => Err(format!("{waiting}. {advice}")),
            None => Err(waiting),
        };
    }
    if known < initial {
        let more = initial - known;
        return Err(format!(
            "waiting for {more} more initial nodes: {known} of {initial} respond; are all of them in `peers`?"
        ));
    }
    if known == initial {
        return Ok(());
    }
    match left_out {
        Some(advice) => Err(format!("No cluster yet: {advice}")),
        None => Err(format!(
            "{known} nodes respond, but `initial_cluster_size` is {initial}: waiting for a cluster to join. To create \
             one, set it to {known} on all nodes"
        )),
    }
}

/// The members of the new cluster, if the node called `own` is the one to create it.
fn founders(known: &[Identity], own: &str) -> Result<BTreeMap<NodeId, NodeRecord>, String> {
    if let Some(busy) = known.iter().find(|node| !node.empty) {
        return Err(format!("waiting for {}, which is joining a cluster", busy.record.name));
    }
    let mut names: Vec<&str> = known.iter().map(|node| node.record.name.as_str()).collect();
    names.sort_unstable();
    if let Some(twice) = names.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(format!("two nodes have the name {}: give each its own `name`", twice[0]));
    }
    match names.first() {
        Some(first) if *first != own => Err(format!("waiting for {first} to create the cluster")),
        _ => Ok(known.iter().map(|node| (node.id, node.record.clone())).collect()),
    }
}
