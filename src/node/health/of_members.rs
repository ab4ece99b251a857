//! Problems that every node can tell from its pings.

use super::members::{Blobs, NodeStatus, Role, voters_to_spare};
use crate::process::problems::{Problem, ProblemKind};

/// A node that is more than this many log entries behind the leader counts as fallen behind.
pub(crate) const MAX_LAG_ENTRIES: u64 = 1_000;

/// The largest clock difference that is accepted, in milliseconds. Beyond it, garbage collection stops, and the node
/// cannot join.
pub(crate) const CLOCK_OFF_MS: u64 = 5_000;

const WAIT: &str = "Run `flotilla status --wait 10m` before you stop a node";

/// The problems of these members. A node that is in no cluster yet has none.
pub(crate) fn of_members(nodes: &[NodeStatus]) -> Vec<Problem> {
    let mut found = Vec::new();
    if !nodes.is_empty() && voters_to_spare(nodes).is_none() {
        let message = "there is no leader with a majority of the voters, so nothing can be written";
        let remedy =
            "Bring back the unreachable nodes. Only if they are lost for good, see `flotilla cluster recover --help`";
        found.push(Problem::new(ProblemKind::NoQuorum, "", message, remedy).degrading());
    }
    for node in nodes.iter().filter(|node| !node.has_left()) {
        // A learner that is away or catching up does not reduce the number of failures that are tolerated. But blobs
        // that it lacks are copies that the cluster relies on.
        let name = &node.name;
        let votes = node.role != Role::Learner;
        found.extend(absence(node, nodes).map(|problem| Problem { degrades: votes, ..problem }));
        found.extend(node.blobs.and_then(|blobs| copies(name, blobs)));
        if let Some(lag) = node.lag.filter(|lag| votes && *lag > MAX_LAG_ENTRIES) {
            let remedy = format!("{WAIT}. If it does not catch up, check its disk and its network");
            found.push(
                Problem::new(ProblemKind::NodeBehind, name, format!("{name} is {lag} log entries behind"), remedy)
                    .degrading(),
            );
        }
        if let Some(off_ms @ CLOCK_OFF_MS..) = node.clock_off_ms {
            let message = format!("the clock of {name} differs by {} s from that of this node", off_ms / 1000);
            found.push(Problem::new(
                ProblemKind::ClockDiffers,
                name,
                message,
                "Synchronize the clocks: `timedatectl set-ntp true`",
            ));
        }
    }
    let mut secrets = nodes.iter().filter_map(|node| node.secret.as_ref());
    if secrets.next().is_some_and(|first| secrets.any(|other| other != first)) {
        let remedy = "Copy the newest file to all nodes. `flotilla status` shows the fingerprint of each";
        found.push(Problem::new(
            ProblemKind::SecretsDiffer,
            "",
            "the nodes do not all have the same secret file",
            remedy,
        ));
    }
    found
}

/// Replaces the advice for nodes that do not answer at all. In Kubernetes, their addresses are right, and no person starts them.
pub(super) fn advise_on_pods(problems: &mut [Problem], nodes: &[NodeStatus]) {
    for problem in problems.iter_mut().filter(|problem| problem.is(ProblemKind::NodeAway)) {
        let mut named = nodes.iter().filter(|node| node.name == problem.subject);
        let (Some(node), None) = (named.next(), named.next()) else { continue };
        if node.is_surplus {
            "It gives up its vote once the other voters are a quorum. If they do not return, raise `replicas` again"
                .clone_into(&mut problem.remedy);
        } else if !node.absence.as_ref().is_some_and(|absence| absence.is_running) {
            problem.remedy = format!(
                "Check `replicas`, `kubectl describe pod {}` and its machine. Keep its volume: it may have the only copy of images",
                node.name
            );
        }
    }
}

fn absence(node: &NodeStatus, nodes: &[NodeStatus]) -> Option<Problem> {
    let name = &node.name;
    let is_successor = |other: &NodeStatus| other.reachable && other.role == Role::Learner && other.name == *name;
    let (kind, what, remedy) = if !node.reachable && nodes.iter().any(is_successor) {
        (
            ProblemKind::DiskLost,
            "came back without its data",
            format!(
                "If its `data_dir` is wrong or its disk is not mounted, correct that and restart it. If the data is lost, run `flotilla node replace {name}`"
            ),
        )
    } else if !node.reachable
        && node.role == Role::Learner
        && nodes.iter().any(|other| other.reachable && other.name == *name)
    {
        let remedy = format!("Remove it with `flotilla node remove {}`", node.id);
        return Some(Problem::new(
            ProblemKind::NodeAway,
            name,
            format!("{name} is listed twice, because it once started without its data"),
            remedy,
        ));
    } else if node.outdated_disk {
        let remedy = "Run `flotilla node rebuild` on its machine, and restart it".to_owned();
        (ProblemKind::DiskLost, "lost data, because its disk is an older copy", remedy)
    } else if !node.reachable {
        let first = node.absence.as_ref().map_or("Start it, or check the network", |absence| absence.remedy);
        let mut remedy = format!("{first}. Keep its data: it may have the only copy of images");
        if voters_to_spare(nodes).is_some() && !node.absence.as_ref().is_some_and(|absence| absence.is_running) {
            remedy += &format!(
                ". If its disk is lost, start a new node with its name and run `flotilla node replace {name}`, or shrink \
                 the cluster with `flotilla node remove {name}`"
            );
        }
        (ProblemKind::NodeAway, "is unreachable", remedy)
    } else {
        return None;
    };
    let reason = match &node.unreachable_because {
        Some(reason) if kind == ProblemKind::NodeAway => format!(" at {}: {reason}", node.peer_address),
        _ => String::new(),
    };
    Some(Problem::new(kind, name, format!("{name} {what}{reason}"), remedy))
}

/// The problem of a node that lacks blobs, or may do so.
pub(crate) fn copies(name: &str, Blobs { missing, nowhere, compared, .. }: Blobs) -> Option<Problem> {
    if missing == 0 {
        let message = format!("{name} is checking which blobs it should have");
        return (!compared).then(|| Problem::new(ProblemKind::CopiesUnchecked, name, message, WAIT).degrading());
    }
    let mut message = format!("{name} is missing {missing} {}", if missing == 1 { "blob" } else { "blobs" });
    let mut remedy = format!("It copies them by itself if its disk has room. {WAIT}");
    if nowhere > 0 {
        message += &format!(", and no reachable node has {nowhere} of them");
        remedy = "Bring back the unreachable nodes, or push the images again. Its log lists the blobs".to_owned();
    }
    Some(Problem::new(ProblemKind::CopiesMissing, name, message, remedy).degrading())
}
