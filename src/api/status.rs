//! The state of the cluster as one node sees it. This is the response to `GET /api/v1/cluster`.

use std::fmt::Write as _;
use std::time::Duration;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::repositories::SizedRepository;
use crate::timestamp::duration;

/// A node that is more than this many log entries behind the leader counts as fallen behind.
pub(crate) const MAX_LAG_ENTRIES: u64 = 1_000;

/// The largest clock difference that is accepted, in milliseconds. Beyond it, garbage collection stops, and the node
/// cannot join.
pub(crate) const CLOCK_OFF_MS: u64 = 5_000;

/// The state of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct ClusterStatus {
    /// The id of the cluster, which it got when it was created.
    pub(crate) cluster_id: String,
    /// The state of the cluster in one word.
    pub(crate) verdict: Verdict,
    /// How many more nodes may fail at once without losing the majority or the last copy of a blob.
    pub(crate) failures_tolerated: usize,
    /// The blobs that nodes still have to fetch from each other; missing if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) moving: Option<Moving>,
    /// The Raft term of the node that responded.
    pub(crate) term: u64,
    /// The log index up to which entries are committed, as far as this node knows.
    pub(crate) commit_index: u64,
    /// The level of the state: the rules that all nodes use, whichever release each of them runs.
    #[serde(default)]
    pub(crate) level: u32,
    /// The id of the node that responded.
    #[serde(default)]
    pub(crate) responded: String,
    /// The term of the last entry in its log, committed or not.
    #[serde(default)]
    pub(crate) log_term: u64,
    /// The index of the last entry in its log, committed or not.
    #[serde(default)]
    pub(crate) log_index: u64,
    /// The time of the last change that this node knows.
    #[serde(default)]
    pub(crate) last_change: String,
    /// Whether the node that responded will form a new cluster at its next start, after `flotilla cluster recover`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) recovers: bool,
    /// What the upgrade to a new release waits for; missing if there is none. Until it is complete, each node can return to
    /// the release before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) upgrade: Option<String>,
    /// The leader; null if there is none.
    pub(crate) leader: Option<Leader>,
    /// All members.
    pub(crate) nodes: Vec<NodeStatus>,
    /// Up to three repositories that grew by more than 100 MiB, and by a tenth of everything stored, since the beginning of
    /// yesterday (UTC); missing if none did.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) growing: Vec<SizedRepository>,
}

/// Blobs that are being copied between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct Moving {
    /// The number of copies that are still to be made.
    pub(crate) blobs: u64,
    /// Their size in bytes.
    pub(crate) bytes: u64,
    /// The minimum time that this takes, in seconds, at the maximum rate in the nodes' configuration.
    pub(crate) seconds: u64,
}

/// The leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct Leader {
    /// Its node id.
    pub(crate) id: String,
    /// Its name.
    pub(crate) name: String,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct NodeStatus {
    /// Its node id, which is random and stored with its data.
    pub(crate) id: String,
    /// Its name.
    pub(crate) name: String,
    /// Its URL for clients.
    pub(crate) url: String,
    /// Its role in Raft.
    pub(crate) role: Role,
    /// Why a learner has no vote yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) waits_for: Option<String>,
    /// Whether the node that responded can reach it.
    pub(crate) reachable: bool,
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
    /// The approximate difference between its clock and the one of the node that responded, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) clock_off_ms: Option<u64>,
    /// A fingerprint of its cluster secret; missing while it is unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) secret: Option<String>,
}

/// The role of a node in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
    /// Whether it has checked which blobs it should have since the members of the cluster last changed.
    #[serde(default)]
    pub(crate) compared: bool,
}

impl Blobs {
    /// Whether nothing on a drained node is needed any more.
    pub(crate) fn is_drained(&self) -> bool {
        self.compared && self.held == 0 && self.surplus == 0
    }
}

/// The state of the cluster in one word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Verdict {
    /// All voters are reachable and up to date, and no copy of a blob is missing.
    Healthy,
    /// Everything works, but the cluster tolerates fewer failures than it should.
    Degraded,
    /// There is no majority or no leader, so nothing can be written.
    NoQuorum,
}

impl ClusterStatus {
    /// Creates a status and determines its verdict.
    pub(crate) fn new(
        cluster_id: String,
        term: u64,
        commit_index: u64,
        leader: Option<Leader>,
        nodes: Vec<NodeStatus>,
        replicas: usize,
    ) -> Self {
        let (verdict, voters) = judge(leader.is_some(), &nodes);
        let failures_tolerated = voters.min(copies_to_spare(&nodes, replicas));
        let moving = moving(&nodes);
        Self {
            recovers: false,
            cluster_id,
            verdict,
            failures_tolerated,
            moving,
            term,
            commit_index,
            level: 0,
            responded: String::new(),
            log_term: 0,
            log_index: 0,
            last_change: String::new(),
            upgrade: None,
            leader,
            nodes,
            growing: Vec::new(),
        }
    }

    /// The verdict as text: what is wrong, and how many nodes the cluster can lose.
    pub(crate) fn sentence(&self) -> String {
        let state = if self.verdict == Verdict::Healthy { "Healthy" } else { "Degraded" };
        let mut sentence = match (self.verdict, self.failures_tolerated) {
            (Verdict::NoQuorum, _) => "No quorum: images can be pulled, but nothing can be written.".to_owned(),
            (Verdict::Healthy, 0) if self.nodes.len() == 1 => "Healthy, but there is only one node.".to_owned(),
            (Verdict::Healthy, 0) => "Healthy, but the cluster cannot survive the loss of a node.".to_owned(),
            (_, 0) => format!("{state}: the cluster cannot survive the loss of another node."),
            (_, 1) => format!("{state}: the cluster survives the loss of 1 node."),
            (_, more) => format!("{state}: the cluster survives the loss of {more} nodes."),
        };
        if let Some(Moving { blobs, bytes, seconds }) = self.moving {
            let _ = write!(sentence, " Blobs still to be copied: {blobs} ({})", ByteSize::b(bytes));
            if seconds > 0 {
                let _ = write!(sentence, ", which takes at least {}", duration(Duration::from_secs(seconds)));
            }
            sentence.push('.');
        }
        let mut secrets = self.nodes.iter().filter_map(|node| node.secret.as_ref());
        if secrets.next().is_some_and(|first| secrets.any(|other| other != first)) {
            sentence += " The nodes do not all have the same secret file.";
        }
        let growing =
            |one: &SizedRepository| format!("{} {}", one.repository, ByteSize(one.growth_bytes.unsigned_abs()));
        if !self.growing.is_empty() {
            let growing: Vec<_> = self.growing.iter().map(growing).collect();
            let _ = write!(sentence, " Growth since yesterday: {}.", growing.join(", "));
        }
        if let Some(reason) = &self.upgrade {
            let _ = write!(sentence, " An upgrade is under way: {reason}.");
        }
        for node in &self.nodes {
            if node.draining {
                let state = match node.blobs {
                    Some(blobs) if blobs.is_drained() => "is drained".to_owned(),
                    Some(blobs) => format!("is being drained (blobs left: {})", blobs.held + blobs.surplus),
                    None => "is being drained".to_owned(),
                };
                let _ = write!(sentence, " {} {state}.", node.name);
            }
            let is_successor = |other: &NodeStatus| other.reachable && !other.is_voter() && other.name == node.name;
            if !node.reachable && self.nodes.iter().any(is_successor) {
                let _ =
                    write!(sentence, " {0} came back without its data: run `flotilla node replace {0}`.", node.name);
            } else if let Some(complaint) = node.complaint() {
                // Writing to a String cannot fail.
                let _ = write!(sentence, " {} {complaint}.", node.name);
            }
        }
        sentence
    }
}

impl Blobs {
    /// Some blobs are missing, or the node has not checked them since the layout changed.
    fn may_lack(self) -> bool {
        self.missing > 0 || !self.compared
    }
}

impl NodeStatus {
    fn is_voter(&self) -> bool {
        self.role != Role::Learner
    }

    /// The problem of this node, if it has one.
    fn complaint(&self) -> Option<String> {
        if self.outdated_disk {
            return Some("lost data, because its disk is an older copy: run `flotilla node rebuild` there".to_owned());
        }
        if !self.reachable {
            return Some("is unreachable".to_owned());
        }
        if let Some(Blobs { missing: missing @ 1.., nowhere, .. }) = self.blobs {
            let blobs = if missing == 1 { "blob" } else { "blobs" };
            let mut complaint = format!("is missing {missing} {blobs}");
            if nowhere > 0 {
                // Writing to a String cannot fail.
                let _ = write!(
                    complaint,
                    ", and no reachable node has {nowhere} of them (listed in its log): bring back the unreachable nodes, or push again"
                );
            }
            return Some(complaint);
        }
        if self.blobs.is_some_and(|blobs| !blobs.compared) {
            return Some("is checking which blobs it should have".to_owned());
        }
        if let Some(off_ms @ CLOCK_OFF_MS..) = self.clock_off_ms {
            return Some(format!("has a clock that is off by {} s", off_ms / 1000));
        }
        self.lag.filter(|lag| *lag > MAX_LAG_ENTRIES).map(|lag| format!("is {lag} log entries behind"))
    }
}

/// How many nodes may fail at once without losing the last copy of a blob. Nodes that miss blobs or are unreachable
/// count as failed.
fn copies_to_spare(nodes: &[NodeStatus], replicas: usize) -> usize {
    let keepers = nodes.iter().filter(|node| !node.draining);
    let lacking = |node: &&NodeStatus| node.blobs.is_none_or(Blobs::may_lack);
    replicas.min(keepers.clone().count()).saturating_sub(1 + keepers.filter(lacking).count())
}

fn moving(nodes: &[NodeStatus]) -> Option<Moving> {
    let moving =
        nodes.iter().filter_map(|node| node.blobs).fold(Moving { blobs: 0, bytes: 0, seconds: 0 }, |sum, blobs| {
            let bytes = blobs.missing_bytes.saturating_sub(blobs.nowhere_bytes);
            Moving {
                blobs: sum.blobs + blobs.missing.saturating_sub(blobs.nowhere),
                bytes: sum.bytes + bytes,
                seconds: sum.seconds.max(bytes / blobs.fetch_rate.max(1)),
            }
        });
    (moving.blobs > 0).then_some(moving)
}

/// The verdict, and how many more voters may fail without losing the majority.
fn judge(has_leader: bool, nodes: &[NodeStatus]) -> (Verdict, usize) {
    let voters = nodes.iter().filter(|node| node.is_voter());
    let majority = voters.clone().count() / 2 + 1;
    let reachable = voters.filter(|node| node.reachable).count();
    if !has_leader || reachable < majority {
        return (Verdict::NoQuorum, 0);
    }
    // A learner that is catching up or unreachable does not reduce the number of failures that are tolerated. But blobs
    // that it misses are copies that the cluster relies on.
    let in_order = nodes.iter().all(|node| match node.role {
        Role::Learner => node.blobs.is_none_or(|blobs| !blobs.may_lack()),
        Role::Leader | Role::Follower => node.complaint().is_none(),
    });
    let verdict = if in_order { Verdict::Healthy } else { Verdict::Degraded };
    (verdict, reachable - majority)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEGRADED: &str = "Degraded: the cluster survives the loss of 1 node.";

    fn node(name: &str, role: Role) -> NodeStatus {
        NodeStatus {
            id: format!("id-{name}"),
            name: name.to_owned(),
            url: format!("http://{name}:5000"),
            role,
            waits_for: None,
            reachable: true,
            outdated_disk: false,
            version: Some("0.1.0".to_owned()),
            applied_index: Some(7),
            lag: Some(0),
            blobs: Some(Blobs { held: 3, held_bytes: 30, fetch_rate: 10, compared: true, ..Blobs::default() }),
            zone: String::new(),
            draining: false,
            clock_off_ms: None,
            secret: Some("5ec1e700".to_owned()),
        }
    }

    fn three(change: impl FnOnce(&mut Vec<NodeStatus>)) -> ClusterStatus {
        let mut nodes = vec![node("n1", Role::Leader), node("n2", Role::Follower), node("n3", Role::Follower)];
        change(&mut nodes);
        let leader = Leader { id: "id-n1".to_owned(), name: "n1".to_owned() };
        ClusterStatus::new("c".to_owned(), 2, 7, Some(leader), nodes, 3)
    }

    fn verdict(status: &ClusterStatus) -> (Verdict, usize) {
        (status.verdict, status.failures_tolerated)
    }

    #[test]
    fn three_voters_in_step_tolerate_one_failure() {
        let status = three(|_| {});
        assert_eq!(verdict(&status), (Verdict::Healthy, 1));
        assert_eq!(status.sentence(), "Healthy: the cluster survives the loss of 1 node.");
    }

    #[test]
    fn a_node_with_another_secret_file_is_noticed() {
        let status = three(|nodes| nodes[1].secret = Some("0".to_owned()));
        assert!(status.sentence().contains("do not all have the same secret file"));
    }

    #[test]
    fn one_voter_away_leaves_no_reserve() {
        let status = three(|nodes| nodes[2].reachable = false);
        assert_eq!(verdict(&status), (Verdict::Degraded, 0));
        assert_eq!(
            status.sentence(),
            "Degraded: the cluster cannot survive the loss of another node. n3 is unreachable."
        );
    }

    #[test]
    fn a_node_with_an_older_copy_of_its_disk_must_be_rebuilt() {
        let status = three(|nodes| (nodes[2].reachable, nodes[2].outdated_disk) = (false, true));
        assert_eq!(verdict(&status), (Verdict::Degraded, 0));
        assert_eq!(
            status.sentence(),
            "Degraded: the cluster cannot survive the loss of another node. n3 lost data, because its disk is an older copy: \
             run `flotilla node rebuild` there."
        );
    }

    #[test]
    fn two_voters_away_are_no_quorum() {
        let status = three(|nodes| nodes[1..].iter_mut().for_each(|node| node.reachable = false));
        assert_eq!(verdict(&status), (Verdict::NoQuorum, 0));
    }

    #[test]
    fn a_majority_without_a_leader_is_no_quorum() {
        let nodes = vec![node("n1", Role::Follower), node("n2", Role::Follower)];
        let status = ClusterStatus::new("c".to_owned(), 2, 7, None, nodes, 3);
        assert_eq!(verdict(&status), (Verdict::NoQuorum, 0));
    }

    #[test]
    fn a_cluster_of_one_is_healthy_and_tolerates_nothing() {
        let leader = Leader { id: "id-n1".to_owned(), name: "n1".to_owned() };
        let status = ClusterStatus::new("c".to_owned(), 1, 1, Some(leader), vec![node("n1", Role::Leader)], 3);
        assert_eq!(verdict(&status), (Verdict::Healthy, 0));
    }

    #[test]
    fn a_missing_blob_or_a_long_lag_degrades() {
        let lacks = Blobs { held: 2, missing: 1, missing_bytes: 2048, fetch_rate: 1024, ..Blobs::default() };
        let missing = three(|nodes| nodes[1].blobs = Some(lacks));
        assert_eq!(verdict(&missing), (Verdict::Degraded, 1));
        let moves = "Blobs still to be copied: 1 (2.0 KiB), which takes at least 2s.";
        assert_eq!(missing.sentence(), format!("{DEGRADED} {moves} n2 is missing 1 blob."));
        let lost = Blobs { nowhere: 1, nowhere_bytes: 2048, ..lacks };
        let lost = three(|nodes| nodes[1].blobs = Some(lost));
        assert_eq!((lost.moving, verdict(&lost)), (None, (Verdict::Degraded, 1)));
        let says = "n2 is missing 1 blob, and no reachable node has 1 of them (listed in its log): bring back the unreachable nodes, or push again.";
        assert_eq!(lost.sentence(), format!("{DEGRADED} {says}"));
        let behind = three(|nodes| nodes[1].lag = Some(MAX_LAG_ENTRIES + 1));
        assert_eq!(verdict(&behind), (Verdict::Degraded, 1));
        assert_eq!(verdict(&three(|nodes| nodes[1].lag = Some(MAX_LAG_ENTRIES))), (Verdict::Healthy, 1));
    }

    #[test]
    fn a_learner_has_no_vote_and_its_absence_degrades_nothing() {
        let mut nodes = three(|_| {}).nodes;
        let mut learner = node("n4", Role::Learner);
        learner.reachable = false;
        learner.blobs = None;
        nodes.push(learner);
        let leader = Some(Leader { id: "id-n1".to_owned(), name: "n1".to_owned() });
        assert_eq!(verdict(&ClusterStatus::new("c".to_owned(), 1, 1, leader, nodes, 3)), (Verdict::Healthy, 1));
    }

    #[test]
    fn copies_count_among_what_may_fail() {
        // Two nodes miss blobs, so the third may have the only copies.
        let lacks = Some(Blobs { missing: 1, ..Blobs::default() });
        let status = three(|nodes| nodes[1..].iter_mut().for_each(|node| node.blobs = lacks));
        assert_eq!(status.failures_tolerated, 0);
        let drained = three(|nodes| {
            nodes[2].draining = true;
            nodes[2].blobs = Some(Blobs { surplus: 4, compared: true, ..Blobs::default() });
        });
        assert_eq!(verdict(&drained), (Verdict::Healthy, 1));
        assert_eq!(
            drained.sentence(),
            "Healthy: the cluster survives the loss of 1 node. n3 is being drained (blobs left: 4)."
        );
        let changed = three(|nodes| nodes[1].blobs = Some(Blobs { held: 3, ..Blobs::default() }));
        assert_eq!(changed.sentence(), format!("{DEGRADED} n2 is checking which blobs it should have."));
        let off = three(|nodes| nodes[1].clock_off_ms = Some(61_000));
        assert_eq!(off.sentence(), format!("{DEGRADED} n2 has a clock that is off by 61 s."));
    }

    #[test]
    fn json_has_the_documented_form() {
        let json = serde_json::to_value(three(|nodes| nodes.truncate(1))).expect("plain data");
        let expected = serde_json::json!({
            "cluster_id": "c", "verdict": "healthy", "failures_tolerated": 0, "term": 2, "commit_index": 7,
            "level": 0, "responded": "", "log_term": 0, "log_index": 0,
            "last_change": "", "leader": {"id": "id-n1", "name": "n1"},
            "nodes": [{
                "id": "id-n1", "name": "n1", "url": "http://n1:5000", "role": "leader", "reachable": true,
                "version": "0.1.0", "applied_index": 7, "lag": 0, "draining": false, "secret": "5ec1e700",
                "blobs": {
                    "held": 3, "held_bytes": 30, "missing": 0, "missing_bytes": 0, "nowhere": 0,
                    "nowhere_bytes": 0, "surplus": 0, "fetch_rate": 10, "compared": true
                }
            }]
        });
        assert_eq!(json, expected);
        assert_eq!(serde_json::to_value(Verdict::NoQuorum).expect("plain data"), "no_quorum");
    }
}
