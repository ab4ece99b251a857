//! Problems that every node can tell from its pings.

use flotilla_raft::Ailment;

use super::members::{Blobs, NodeFitness, NodeStatus, Role, voters_to_spare};
use crate::process::problems::{Problem, ProblemKind};

/// A node that is more than this many log entries behind the leader counts as fallen behind.
pub(crate) const MAX_LAG_ENTRIES: u64 = 1_000;

/// The largest clock difference that is accepted, in milliseconds. Beyond it, garbage collection stops, and the node
/// cannot join.
pub(crate) const CLOCK_OFF_MS: u64 = 5_000;

const CHECK_LINKS: &str = "Check that firewalls and network policies allow the peer port in both directions, and that `peer_advertise` leads to `peer_listen`";

const WAIT: &str = "Run `flotilla status --wait 10m` before you stop a node";

/// The problems of these members. A node that is in no cluster yet has none.
pub(crate) fn of_members(nodes: &[NodeStatus]) -> Vec<Problem> {
    let mut found = Vec::new();
    // A node is only unfit while a majority works, whatever this node sees of it.
    let has_unfit = nodes.iter().any(|node| node.fitness == Some(NodeFitness::Unfit));
    if !nodes.is_empty() && voters_to_spare(nodes).is_none() && !has_unfit {
        let message = "there is no leader with a majority of the voters, so nothing can be written";
        let remedy =
            "Bring back the unreachable nodes. Only if they are lost for good, see `flotilla cluster recover --help`";
        found.push(Problem::new(ProblemKind::NoQuorum, "", message, remedy).degrading());
    }
    for node in nodes.iter().filter(|node| !node.has_left()) {
        let name = &node.name;
        let votes = node.role != Role::Learner;
        found.extend(sickness(node));
        let absence = absence(node, nodes).or_else(|| partial_absence(node, nodes));
        found.extend(absence.map(|problem| Problem { degrades: node.is_relied_on(), ..problem }));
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
        } else if !node.reachable && !node.absence.as_ref().is_some_and(|absence| absence.is_running) {
            problem.remedy = format!(
                "Check `replicas`, `kubectl describe pod {}` and its worker node. Keep its volume: it may have the only copy of images",
                node.name
            );
        }
    }
}

/// The problem of a node that is slow or unfit.
fn sickness(node: &NodeStatus) -> Option<Problem> {
    let name = &node.name;
    let ailment = node.ailment?;
    let (kind, remedy) = match ailment {
        Ailment::SlowDisk => (ProblemKind::DiskSlow, "Check whether its volume is throttled, or has other load"),
        Ailment::SlowLink => (ProblemKind::LinkSlow, "Check its network and its disk. Transfers avoid it meanwhile"),
        Ailment::StorageHangs => (ProblemKind::NodeUnfit, "Check its volume and the kernel's log. Keep its data"),
        Ailment::Stuck => (
            ProblemKind::NodeUnfit,
            "Wait if it is receiving a copy of the state. Otherwise, check its log, and the MTU of the network",
        ),
        Ailment::NotCalled | Ailment::NotCalledByLeader | Ailment::CannotCallLeader | Ailment::NoLeader => {
            (ProblemKind::NodeUnfit, CHECK_LINKS)
        }
    };
    let state = match node.fitness {
        Some(NodeFitness::Unfit) => "is unfit and not ready",
        _ if ailment.is_slowness() => "is slow",
        _ => "cannot do its work",
    };
    let mut message = format!("{name} {state}, because {ailment}");
    if matches!(ailment, Ailment::NotCalled | Ailment::NotCalledByLeader) {
        message += &format!(" at {}", node.peer_address);
    }
    Some(Problem {
        degrades: (!ailment.is_slowness() || node.fitness == Some(NodeFitness::Unfit)) && node.is_relied_on(),
        ..Problem::new(kind, name, message, remedy)
    })
}

/// The problem of a node that works, but that another working node does not reach.
fn partial_absence(node: &NodeStatus, nodes: &[NodeStatus]) -> Option<Problem> {
    let callers = nodes.iter().filter(|other| other.is_working() && other.unreached.contains(&node.id));
    let callers: Vec<&str> = callers.map(|caller| caller.name.as_str()).collect();
    if callers.is_empty() || !node.is_working() {
        return None;
    }
    let message = format!("{} is unreachable at {} for {}", node.name, node.peer_address, callers.join(", "));
    Some(Problem::new(ProblemKind::NodeAway, &node.name, message, CHECK_LINKS))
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
        let remedy =
            "Keep a copy of its data directory. Then run `flotilla node rebuild` on its machine, and restart it"
                .to_owned();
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
        remedy = "Bring back any unreachable nodes, run `flotilla import --repair` with a backup, or push the images again. \
                  Its log lists the blobs".to_owned();
    }
    Some(Problem::new(ProblemKind::CopiesMissing, name, message, remedy).degrading())
}
