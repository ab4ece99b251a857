//! The state of the cluster as one node sees it. This is the response to `GET /api/v1/cluster`.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};

use super::repositories::SizedRepository;
use crate::node::health::members::{NodeFitness, NodeStatus, Role, voters_to_spare};
use crate::node::health::tasks::TaskStatus;
use crate::process::problems::{Problem, ProblemKind};
use crate::second_site::FollowStatus;
use crate::values::timestamp::duration;

/// The state of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ClusterStatus {
    /// The id of the cluster, which it got when it was created.
    pub(crate) cluster_id: String,
    /// The state of the cluster in one word.
    pub(crate) verdict: Verdict,
    /// What is wrong, and what to do. Problems that change the verdict come first.
    #[serde(default)]
    pub(crate) problems: Vec<Problem>,
    /// The background tasks of all reachable nodes; only with `tasks=true`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) tasks: Vec<TaskStatus>,
    /// How many more nodes may fail at once without losing the majority or the last copy of a blob.
    pub(crate) failures_tolerated: usize,
    /// Whether the cluster keeps its majority and a copy of every blob if any one zone is lost; missing unless every node has a zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) survives_zone_loss: Option<bool>,
    /// The zones whose loss it would not survive; missing if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) critical_zones: Vec<String>,
    /// The blobs that nodes still have to fetch from each other; missing if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) moving: Option<Moving>,
    /// Whether the nodes were asked to count their blobs for this response. Missing without a quorum.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) counts_confirmed: bool,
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
    /// The other sites that it follows; missing if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) follows: Vec<FollowStatus>,
    /// Whether the registry has no repositories and has never had an account; missing otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_empty: bool,
}

/// Blobs that are being copied between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Moving {
    /// The number of copies that are still to be made.
    pub(crate) blobs: u64,
    /// Their size in bytes.
    pub(crate) bytes: u64,
    /// The minimum time that this takes, in seconds, at the maximum rate in the nodes' configuration.
    pub(crate) seconds: u64,
}

/// The leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Leader {
    /// Its node id.
    pub(crate) id: String,
    /// Its name.
    pub(crate) name: String,
}

/// The state of the cluster in one word.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum Verdict {
    /// All nodes that vote or store blobs work, no copy of a blob is missing, and all nodes accept pushes.
    Healthy,
    /// The cluster tolerates fewer failures than it should, a node refuses pushes, or two sites do not work together.
    Degraded,
    /// There is no majority or no leader, so nothing can be written.
    #[default]
    NoQuorum,
}

impl ClusterStatus {
    /// Creates a status and determines its verdict.
    pub(crate) fn new(
        cluster_id: String,
        term: u64,
        commit_index: u64,
        nodes: Vec<NodeStatus>,
        problems: Vec<Problem>,
        replicas: usize,
    ) -> Self {
        let (verdict, voters) = match voters_to_spare(&nodes) {
            None => (Verdict::NoQuorum, 0),
            Some(voters) if problems.iter().any(|problem| problem.degrades) => (Verdict::Degraded, voters),
            Some(voters) => (Verdict::Healthy, voters),
        };
        let leader = nodes.iter().find(|node| node.role == Role::Leader);
        let leader = leader.map(|node| Leader { id: node.id.clone(), name: node.name.clone() });
        let failures_tolerated = voters.min(copies_to_spare(&nodes, replicas));
        let moving = moving(&nodes);
        let critical_zones = critical_zones(&nodes, replicas);
        Self {
            survives_zone_loss: critical_zones.as_ref().map(Vec::is_empty),
            critical_zones: critical_zones.unwrap_or_default(),
            problems,
            cluster_id,
            verdict,
            failures_tolerated,
            moving,
            term,
            commit_index,
            leader,
            nodes,
            ..Self::default()
        }
    }

    /// The verdict about this cluster alone. Upgrades and drills must not wait for another site.
    pub(crate) fn own_verdict(&self) -> Verdict {
        if self.only_sites_degrade() { Verdict::Healthy } else { self.verdict }
    }

    fn only_sites_degrade(&self) -> bool {
        let mut causes = self.problems.iter().filter(|problem| problem.degrades).peekable();
        self.verdict == Verdict::Degraded
            && causes.peek().is_some()
            && causes.all(|problem| problem.is(ProblemKind::FollowStopped))
    }

    /// The verdict, followed by the problems that cause it.
    pub(crate) fn summary(&self) -> String {
        let causes = self.problems.iter().filter(|problem| problem.degrades && !problem.is(ProblemKind::NoQuorum));
        causes.fold(self.sentence(), |text, problem| format!("{text} {problem}."))
    }

    /// The verdict as text: how many nodes the cluster can lose, and what is on the move.
    pub(crate) fn sentence(&self) -> String {
        let state = if self.verdict == Verdict::Healthy { "Healthy" } else { "Degraded" };
        let causes = || self.problems.iter().filter(|problem| problem.degrades);
        let refusing: BTreeSet<_> = causes().flat_map(|problem| &problem.nodes).map(String::as_str).collect();
        let mut sentence = match (self.verdict, self.failures_tolerated) {
            (Verdict::NoQuorum, _) if causes().any(|problem| problem.is(ProblemKind::MoveWaiting)) => {
                "No quorum: nodes that have moved serve nothing until they are accepted.".to_owned()
            }
            (Verdict::NoQuorum, _) if self.nodes.iter().any(|node| node.fitness == Some(NodeFitness::Unfit)) => {
                "No quorum at this node, but a majority works without it: ask another node.".to_owned()
            }
            (Verdict::NoQuorum, _) => "No quorum: images can be pulled, but nothing can be written.".to_owned(),
            _ if self.only_sites_degrade() => {
                "Degraded: the nodes work, but a replica site needs attention.".to_owned()
            }
            (Verdict::Degraded, _) if !refusing.is_empty() => {
                format!("Degraded: pushes to {} are refused.", Vec::from_iter(refusing).join(", "))
            }
            (Verdict::Degraded, _) if causes().all(|problem| problem.is(ProblemKind::CopiesUnchecked)) => {
                "Checking the copies after a change; `flotilla status --wait 10m` waits for the result.".to_owned()
            }
            (Verdict::Degraded, _)
                if causes().all(|cause| cause.is(ProblemKind::Restoring) || cause.is(ProblemKind::RestoreStalled)) =>
            {
                "Degraded: the nodes work, but the restore is not complete.".to_owned()
            }
            (Verdict::Healthy, 0) if self.nodes.len() == 1 => "Healthy, but there is only one node.".to_owned(),
            (Verdict::Healthy, 0) => "Healthy, but the cluster cannot survive the loss of a node.".to_owned(),
            (_, 0) => format!("{state}: the cluster cannot survive the loss of another node."),
            (_, 1) => format!("{state}: the cluster survives the loss of 1 node."),
            (_, more) => format!("{state}: the cluster survives the loss of {more} nodes."),
        };
        if self.verdict != Verdict::NoQuorum {
            sentence += &self.zone_sentence();
        }
        if let Some(Moving { blobs, bytes, seconds }) = self.moving {
            let _ = write!(sentence, " Blobs still to be copied: {blobs} ({})", ByteSize::b(bytes));
            if seconds > 0 {
                let _ = write!(sentence, ", which takes at least {}", duration(Duration::from_secs(seconds)));
            }
            sentence.push('.');
        }
        let growing =
            |one: &SizedRepository| format!("{} {}", one.repository, ByteSize(one.growth_bytes.unsigned_abs()));
        if !self.growing.is_empty() {
            let growing: Vec<_> = self.growing.iter().map(growing).collect();
            let _ = write!(sentence, " Growth since yesterday: {}.", growing.join(", "));
        }
        for node in &self.nodes {
            if node.has_left() {
                let _ = write!(sentence, " {} is no longer wanted, and waits to be removed.", node.name);
            } else if node.draining {
                let state = match node.blobs {
                    Some(blobs) if blobs.is_drained() => "is drained".to_owned(),
                    Some(blobs) => format!("is being drained (blobs left: {})", blobs.held + blobs.surplus),
                    None => "is being drained".to_owned(),
                };
                let _ = write!(sentence, " {} {state}.", node.name);
            }
        }
        sentence
    }

    /// Whether the loss of a zone is survived, with a leading space; empty without zones.
    fn zone_sentence(&self) -> String {
        match self.survives_zone_loss {
            None => String::new(),
            Some(true) => " It survives the loss of a zone.".to_owned(),
            Some(false) => format!(" It cannot survive the loss of zone {}.", self.critical_zones.join(" or ")),
        }
    }
}

/// The zones without which there would be no majority, or perhaps no copy of some blob. `None` unless every node has a
/// zone.
fn critical_zones(nodes: &[NodeStatus], replicas: usize) -> Option<Vec<String>> {
    let present = || nodes.iter().filter(|node| !node.has_left());
    let zones: BTreeSet<&str> = present().map(|node| node.zone.as_str()).collect();
    if zones.is_empty() || zones.contains("") {
        return None;
    }
    let voters = || nodes.iter().filter(|node| node.role != Role::Learner);
    let keepers = || present().filter(|node| !node.draining);
    // Placement puts the copies of a blob into as many zones as possible.
    let zones_with_copy = replicas.min(keepers().map(|node| &node.zone).collect::<BTreeSet<_>>().len());
    let is_survived = |lost: &str| {
        let votes = voters().filter(|node| node.is_working() && node.zone != lost).count();
        let mut failed: BTreeSet<&str> =
            keepers().filter(|node| may_lack_blobs(node)).map(|node| &*node.zone).collect();
        if keepers().any(|node| node.zone == lost) {
            failed.insert(lost);
        }
        votes > voters().count() / 2 && failed.len() < zones_with_copy
    };
    Some(zones.into_iter().filter(|zone| !is_survived(zone)).map(str::to_owned).collect())
}

fn may_lack_blobs(node: &NodeStatus) -> bool {
    !node.is_working() || node.has_missed_report || node.blobs.is_none_or(|blobs| blobs.missing > 0 || !blobs.compared)
}

/// How many nodes may fail at once without losing the last copy of a blob. Nodes that miss blobs or do not work
/// count as failed.
fn copies_to_spare(nodes: &[NodeStatus], replicas: usize) -> usize {
    let keepers = nodes.iter().filter(|node| !node.draining);
    replicas.min(keepers.clone().count()).saturating_sub(1 + keepers.filter(|node| may_lack_blobs(node)).count())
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

#[cfg(test)]
mod tests {
    use flotilla_raft::Ailment;

    use super::*;
    use crate::node::health::members::Blobs;
    use crate::node::health::of_members::{MAX_LAG_ENTRIES, of_members};

    const DEGRADED: &str = "Degraded: the cluster survives the loss of 1 node.";

    fn node(name: &str, role: Role) -> NodeStatus {
        NodeStatus {
            id: format!("id-{name}"),
            name: name.to_owned(),
            url: format!("http://{name}:5000"),
            role,
            peer_address: String::new(),
            unreachable_because: None,
            absence: None,
            has_missed_report: false,
            fitness: None,
            ailment: None,
            unreached: Vec::new(),
            waits_for: None,
            reachable: true,
            outdated_disk: false,
            version: Some("0.1.0".to_owned()),
            applied_index: Some(7),
            lag: Some(0),
            blobs: Some(Blobs { held: 3, held_bytes: 30, fetch_rate: 10, compared: true, ..Blobs::default() }),
            zone: String::new(),
            draining: false,
            is_surplus: false,
            clock_off_ms: None,
            secret: Some("5ec1e700".to_owned()),
        }
    }

    fn three(change: impl FnOnce(&mut Vec<NodeStatus>)) -> ClusterStatus {
        let mut nodes = vec![node("n1", Role::Leader), node("n2", Role::Follower), node("n3", Role::Follower)];
        change(&mut nodes);
        let problems = of_members(&nodes);
        ClusterStatus::new("c".to_owned(), 2, 7, nodes, problems, 3)
    }

    fn verdict(status: &ClusterStatus) -> (Verdict, usize) {
        (status.verdict, status.failures_tolerated)
    }

    #[test]
    fn three_voters_in_step_tolerate_one_failure() {
        let status = three(|_| {});
        assert_eq!(verdict(&status), (Verdict::Healthy, 1));
        assert_eq!(status.summary(), "Healthy: the cluster survives the loss of 1 node.");
    }

    #[test]
    fn a_zone_is_critical_if_it_has_half_of_the_votes_or_the_only_copies() {
        // A capital letter is a voter in that zone, a small one a learner, and `!` makes the node before it lack a blob.
        let critical = |layout: &str, replicas| {
            let mut nodes: Vec<NodeStatus> = Vec::new();
            for letter in layout.chars() {
                if letter == '!' {
                    nodes.last_mut().unwrap().blobs.as_mut().unwrap().missing = 1;
                    continue;
                }
                let role = if letter.is_uppercase() { Role::Follower } else { Role::Learner };
                nodes.push(NodeStatus { zone: letter.to_lowercase().to_string().replace('-', ""), ..node("n", role) });
            }
            critical_zones(&nodes, replicas).map(|zones| zones.concat())
        };
        for (layout, replicas, zones) in [
            ("ABC", 3, ""),
            ("ABCABc", 2, ""),
            ("AAA", 3, "a"),
            ("AAB", 3, "a"),
            ("AAABCbc", 3, "a"),
            ("ABC", 1, "abc"),
            ("A!BC", 3, ""),
            ("A!BC", 2, "bc"),
        ] {
            assert_eq!(critical(layout, replicas).as_deref(), Some(zones), "{layout} with {replicas} copies");
        }
        assert_eq!(critical("ABC-", 3), None);
    }

    #[test]
    fn the_verdict_says_whether_the_loss_of_a_zone_is_survived() {
        let summary = |zones: [&str; 3]| {
            three(|nodes| nodes.iter_mut().zip(zones).for_each(|(node, zone)| node.zone = zone.to_owned())).summary()
        };
        assert!(summary(["a", "b", "c"]).ends_with("1 node. It survives the loss of a zone."));
        assert!(summary(["a", "a", "c"]).ends_with("1 node. It cannot survive the loss of zone a."));
    }

    #[test]
    fn a_node_with_another_secret_file_is_noticed() {
        let status = three(|nodes| nodes[1].secret = Some("0".to_owned()));
        assert!(status.problems[0].is(ProblemKind::SecretsDiffer));
    }

    #[test]
    fn one_voter_away_leaves_no_reserve() {
        let status = three(|nodes| nodes[2].reachable = false);
        assert_eq!(verdict(&status), (Verdict::Degraded, 0));
        assert_eq!(
            status.summary(),
            "Degraded: the cluster cannot survive the loss of another node. n3 is unreachable."
        );
    }

    #[test]
    fn a_node_with_an_older_copy_of_its_disk_must_be_rebuilt() {
        let status = three(|nodes| {
            nodes[2].reachable = false;
            nodes[2].outdated_disk = true;
        });
        assert_eq!(verdict(&status), (Verdict::Degraded, 0));
        assert_eq!(
            status.summary(),
            "Degraded: the cluster cannot survive the loss of another node. n3 lost data, because its disk is an older copy."
        );
    }

    #[test]
    fn two_voters_away_are_no_quorum() {
        let status = three(|nodes| nodes[1..].iter_mut().for_each(|node| node.reachable = false));
        assert_eq!(verdict(&status), (Verdict::NoQuorum, 0));
    }

    #[test]
    fn a_majority_without_a_leader_is_no_quorum() {
        let status = three(|nodes| nodes[0].role = Role::Follower);
        assert_eq!(verdict(&status), (Verdict::NoQuorum, 0));
    }

    #[test]
    fn a_cluster_of_one_is_healthy_and_tolerates_nothing() {
        let status = three(|nodes| nodes.truncate(1));
        assert_eq!(verdict(&status), (Verdict::Healthy, 0));
    }

    #[test]
    fn a_missing_blob_or_a_long_lag_degrades() {
        let lacks = Blobs { held: 2, missing: 1, missing_bytes: 2048, fetch_rate: 1024, ..Blobs::default() };
        let missing = three(|nodes| nodes[1].blobs = Some(lacks));
        assert_eq!(verdict(&missing), (Verdict::Degraded, 1));
        let moves = "Blobs still to be copied: 1 (2.0 KiB), which takes at least 2s.";
        assert_eq!(missing.summary(), format!("{DEGRADED} {moves} n2 is missing 1 blob."));
        let lost = Blobs { nowhere: 1, nowhere_bytes: 2048, ..lacks };
        let lost = three(|nodes| nodes[1].blobs = Some(lost));
        assert_eq!((lost.moving, verdict(&lost)), (None, (Verdict::Degraded, 1)));
        let says = "n2 is missing 1 blob, and no reachable node has 1 of them.";
        assert_eq!(lost.summary(), format!("{DEGRADED} {says}"));
        let behind = three(|nodes| nodes[1].lag = Some(MAX_LAG_ENTRIES + 1));
        assert_eq!(verdict(&behind), (Verdict::Degraded, 1));
        assert_eq!(verdict(&three(|nodes| nodes[1].lag = Some(MAX_LAG_ENTRIES))), (Verdict::Healthy, 1));
    }

    #[test]
    fn a_learner_that_is_away_degrades_unless_it_is_drained() {
        let status =
            three(|nodes| nodes.push(NodeStatus { reachable: false, blobs: None, ..node("n4", Role::Learner) }));
        assert_eq!(verdict(&status), (Verdict::Degraded, 1));
        assert!(status.problems[0].is(ProblemKind::NodeAway));
        let drained = NodeStatus { draining: true, ..status.nodes[3].clone() };
        assert_eq!(verdict(&three(|nodes| nodes.push(drained.clone()))), (Verdict::Healthy, 1));
    }

    #[test]
    fn an_unfit_node_counts_as_failed_and_a_slow_one_is_a_warning() {
        let with = |fitness, ailment| {
            three(|nodes| {
                nodes[2].fitness = Some(fitness);
                nodes[2].ailment = Some(ailment);
            })
        };
        let unfit = with(NodeFitness::Unfit, Ailment::StorageHangs);
        assert_eq!(verdict(&unfit), (Verdict::Degraded, 0));
        assert!(unfit.summary().ends_with("n3 is unfit and not ready, because its storage hangs."));
        let slow = with(NodeFitness::Slow, Ailment::SlowLink);
        assert_eq!(verdict(&slow), (Verdict::Healthy, 1));
        assert!(slow.problems[0].is(ProblemKind::LinkSlow));
    }

    #[test]
    fn two_followers_that_do_not_reach_each_other_cannot_replace_the_leader() {
        let status = three(|nodes| nodes[1].unreached = vec!["id-n3".to_owned()]);
        assert_eq!(verdict(&status), (Verdict::Degraded, 0));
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
            drained.summary(),
            "Healthy: the cluster survives the loss of 1 node. n3 is being drained (blobs left: 4)."
        );
        let changed = three(|nodes| nodes[1].blobs = Some(Blobs { held: 3, ..Blobs::default() }));
        assert!(changed.verdict == Verdict::Degraded && changed.summary().starts_with("Checking the copies"));
        let off = three(|nodes| nodes[1].clock_off_ms = Some(61_000));
        assert!(off.verdict == Verdict::Healthy && off.problems[0].is(ProblemKind::ClockDiffers));
    }

    #[test]
    fn json_has_the_documented_form() {
        let json = serde_json::to_value(three(|nodes| nodes.truncate(1))).expect("plain data");
        let expected = serde_json::json!({
            "cluster_id": "c", "verdict": "healthy", "failures_tolerated": 0, "term": 2, "commit_index": 7,
            "problems": [], "level": 0, "responded": "", "log_term": 0, "log_index": 0,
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
