//! The members of the cluster, as this node knows them from its pings.

use flotilla_raft::{Absence, Ailment, BlobCounts, Consensus, Fitness, Member, NodeId};
use serde::{Deserialize, Serialize};

use crate::peers::node_id::node_id_text;

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct NodeStatus {
    /// Its node id, which is random and stored with its data.
    pub(crate) id: String,
    /// Its name.
    pub(crate) name: String,
    /// Its URL for clients.
    pub(crate) url: String,
    /// The address at which other nodes look for it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) peer_address: String,
    /// Its role in Raft.
    pub(crate) role: Role,
    /// Why a learner has no vote yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) waits_for: Option<String>,
    /// Whether the node that responded can reach it.
    pub(crate) reachable: bool,
    /// Why it cannot be reached, such as `connection refused`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unreachable_because: Option<String>,
    /// Why it cannot be reached, and what to do about it. Clients find that in the problem.
    #[serde(skip)]
    pub(crate) absence: Option<Absence>,
    /// How well it works. Missing if it is silent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) fitness: Option<NodeFitness>,
    /// Why it is not fit. Clients find that in the problem.
    #[serde(skip)]
    pub(crate) ailment: Option<Ailment>,
    /// The ids of the members that it does not reach, although the node that responded does.
    #[serde(skip)]
    pub(crate) unreached: Vec<String>,
    /// Whether it did not answer in time when it was asked for this status.
    #[serde(skip)]
    pub(crate) has_missed_report: bool,
    /// Whether its disk is an older copy that lacks changes which the node had confirmed. It does not count until it is
    /// rebuilt.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) outdated_disk: bool,
    /// Its version of Flotilla; null while it is unreachable.
    pub(crate) version: Option<String>,
    /// The log index that it has applied; null while it is unreachable.
    pub(crate) applied_index: Option<u64>,
    /// The number of log entries that it still has to apply; null while it is unreachable.
    pub(crate) lag: Option<u64>,
    /// Its blobs; null while it is unreachable.
    pub(crate) blobs: Option<Blobs>,
    /// Its zone. Nodes in the same zone may fail together.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) zone: String,
    /// Whether it is being drained.
    #[serde(default)]
    pub(crate) draining: bool,
    /// Whether `replicas` of its StatefulSet no longer includes it. It is removed once the others have all its blobs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_surplus: bool,
    /// The approximate difference between its clock and the one of the node that responded, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) clock_off_ms: Option<u64>,
    /// A fingerprint of its cluster secret; missing while it is unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) secret: Option<String>,
}

/// How well a node works.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum NodeFitness {
    /// Nothing is known to be wrong.
    Fit,
    /// It stays ready, but other nodes are preferred to it.
    Slow,
    /// It cannot do its work, and is not ready. A majority works without it.
    Unfit,
}

impl From<Fitness> for NodeFitness {
    fn from(fitness: Fitness) -> Self {
        match fitness {
            Fitness::Fit => Self::Fit,
            Fitness::Slow => Self::Slow,
            Fitness::Unfit => Self::Unfit,
        }
    }
}

/// The role of a node in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    /// The voter that orders all changes.
    Leader,
    /// A voter.
    Follower,
    /// Receives the log, but does not vote.
    Learner,
}

/// The blobs that a node has, and those that it should have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Blobs {
    /// The number of blobs that it should have and has.
    pub(crate) held: u64,
    /// Their size in bytes.
    #[serde(default)]
    pub(crate) held_bytes: u64,
    /// The number of blobs that it should have, but does not have yet.
    pub(crate) missing: u64,
    /// Their size in bytes.
    #[serde(default)]
    pub(crate) missing_bytes: u64,
    /// The number of missing blobs that no reachable node has.
    #[serde(default)]
    pub(crate) nowhere: u64,
    /// Their size in bytes.
    #[serde(default)]
    pub(crate) nowhere_bytes: u64,
    /// The number of blobs that it only keeps until the nodes that should have them have copied them.
    #[serde(default)]
    pub(crate) surplus: u64,
    /// The maximum rate at which it fetches missing blobs, in bytes per second.
    #[serde(default)]
    pub(crate) fetch_rate: u64,
    /// Whether these counts are complete: the node has caught up, and has checked which blobs it should have.
    #[serde(default)]
    pub(crate) compared: bool,
}

impl NodeStatus {
    /// Whether it answers and does its work, if only slowly.
    pub(crate) fn is_working(&self) -> bool {
        self.reachable && self.ailment.is_none_or(Ailment::is_slowness)
    }

    /// Whether the cluster relies on its vote or its copies.
    pub(crate) fn is_relied_on(&self) -> bool {
        self.role != Role::Learner || !self.draining
    }

    /// Whether it is surplus, has given up its vote and has stopped.
    pub(crate) fn has_left(&self) -> bool {
        self.is_surplus && self.role == Role::Learner && !self.reachable
    }
}

impl Blobs {
    pub(super) fn new(counts: BlobCounts, compared: bool) -> Self {
        let BlobCounts { held, held_bytes, missing, missing_bytes, nowhere, nowhere_bytes, surplus, .. } = counts;
        let fetch_rate = counts.repair_rate;
        Self { held, held_bytes, missing, missing_bytes, nowhere, nowhere_bytes, surplus, fetch_rate, compared }
    }

    /// Whether nothing on a drained node is needed any more.
    pub(crate) fn is_drained(&self) -> bool {
        self.compared && self.held == 0 && self.surplus == 0
    }
}

/// All members, sorted by name.
pub(crate) fn members(consensus: &Consensus) -> Vec<NodeStatus> {
    let raft = consensus.status();
    let members = consensus.members();
    // An unreachable leader remains known until the next election, but should not be reported.
    let leader = raft.leader.filter(|leader| consensus.reachable(*leader) && has_quorum(consensus, &members));
    let mut nodes: Vec<_> =
        members.iter().map(|member| node_status(consensus, member, leader, raft.commit_index)).collect();
    nodes.sort_by(|one, other| (&one.name, &one.id).cmp(&(&other.name, &other.id)));
    nodes
}

/// A node that has moved does not count until it is accepted.
fn has_quorum(consensus: &Consensus, members: &[Member]) -> bool {
    let voters = || members.iter().filter(|member| member.voter);
    let others = voters().filter(|voter| voter.id != consensus.node_id() && consensus.reachable(voter.id));
    consensus.quorum_reachable() && (!consensus.is_held() || 2 * others.count() > voters().count())
}

/// How many more voters may fail without losing the majority; `None` without a majority or a leader.
pub(crate) fn voters_to_spare(nodes: &[NodeStatus]) -> Option<usize> {
    let voters = nodes.iter().filter(|node| node.role != Role::Learner);
    let majority = voters.clone().count() / 2 + 1;
    let leader = nodes.iter().find(|node| node.role == Role::Leader)?;
    let working: Vec<&NodeStatus> = voters.filter(|node| node.is_working()).collect();
    // It still commits the changes of its own clients.
    if leader.ailment == Some(Ailment::NotCalled) {
        return Some(0);
    }
    // Of two voters that do not reach each other, only one may be of use after the next failure.
    let is_cut =
        |one: &NodeStatus, other: &NodeStatus| one.unreached.contains(&other.id) || other.unreached.contains(&one.id);
    let cut = working.iter().filter(|one| working.iter().any(|other| other.id < one.id && is_cut(one, other))).count();
    let late = working.iter().filter(|node| node.has_missed_report).count();
    Some(working.len().checked_sub(majority)?.saturating_sub(cut + late))
}

fn node_status(consensus: &Consensus, member: &Member, leader: Option<NodeId>, commit_index: u64) -> NodeStatus {
    let pong = consensus.pong_of(member.id);
    let absence = if pong.is_none() { consensus.absence_of(member) } else { None };
    let diagnosis = consensus.diagnosis_of(member.id);
    let role = match member.voter {
        true if leader == Some(member.id) => Role::Leader,
        true => Role::Follower,
        false => Role::Learner,
    };
    NodeStatus {
        id: node_id_text(member.id),
        name: member.record.name.clone(),
        url: member.record.url.clone(),
        peer_address: member.record.peer_address.clone(),
        unreachable_because: absence.as_ref().map(|absence| absence.reason.clone()),
        absence,
        has_missed_report: false,
        fitness: diagnosis.map(|diagnosis| diagnosis.fitness.into()),
        ailment: diagnosis.and_then(|diagnosis| diagnosis.ailment),
        unreached: consensus.unreached_by(member.id).into_iter().map(node_id_text).collect(),
        role,
        waits_for: consensus.waits_for(member),
        reachable: pong.is_some(),
        outdated_disk: consensus.has_lost_log(member.id),
        version: pong.as_ref().map(|pong| pong.version.clone()),
        applied_index: pong.as_ref().map(|pong| pong.applied_index),
        lag: pong.as_ref().map(|pong| commit_index.saturating_sub(pong.applied_index)),
        blobs: pong.as_ref().map(|pong| Blobs::new(pong.blobs, consensus.has_compared(pong))),
        zone: member.seat.zone.clone(),
        draining: member.seat.draining,
        is_surplus: consensus.is_surplus(member.id),
        clock_off_ms: consensus.clock_off_ms(member.id),
        secret: pong.map(|pong| format!("{:08x}", pong.secret)),
    }
}
