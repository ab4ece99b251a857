//! Problems of a disk or a link that is too slow for the timing of Raft.

use flotilla_raft::Fitness;

use crate::node::Node;
use crate::process::problems::{Problem, ProblemKind};

/// The problems of this node's disk, and of its links to the others.
pub(super) fn of_speed(node: &Node) -> Vec<Problem> {
    let consensus = &node.consensus;
    let raft = &node.config.raft;
    let mut found = Vec::new();
    // An election waits for two syncs in a row: the candidate's and a voter's.
    let limit = raft.election_min / 2;
    let sync = consensus.sync_time();
    // A node that is slower than the others has a problem that says so.
    if sync > limit && consensus.fitness_of(consensus.node_id()) == Fitness::Fit {
        let sync_ms = sync.as_millis();
        let limit_ms = limit.as_millis();
        let message = format!("a sync of the log takes {sync_ms} ms; above {limit_ms} ms, elections may fail");
        let remedy = "Put `data_dir` on a faster disk, or take other load off it. Otherwise, raise `raft.election_min` and \
                      `raft.election_max` on all nodes";
        found.push(Problem::new(ProblemKind::DiskSlow, &node.config.name, message, remedy));
    }
    for member in consensus.members().iter() {
        let Some(trip) = consensus.round_trip_to(member.id).filter(|trip| *trip > raft.heartbeat) else { continue };
        let name = &member.record.name;
        let trip_ms = trip.as_millis();
        let limit_ms = raft.heartbeat.as_millis();
        let message = format!("{name} takes {trip_ms} ms to answer; above {limit_ms} ms, heartbeats are late");
        let remedy = "Check the network, and the processors of both nodes. If they are far apart, raise `raft.heartbeat`, \
                      `raft.election_min` and `raft.election_max` on all nodes";
        found.push(Problem::new(ProblemKind::LinkSlow, name, message, remedy));
    }
    found
}
