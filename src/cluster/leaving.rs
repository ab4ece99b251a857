//! When a node may stop without harm: the others are a quorum without it, and pulls do not need its blobs.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flotilla_raft::{Consensus, NodeId, level};

/// How often to check the other nodes.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Waits until the other nodes can do without this one.
///
/// # Errors
/// They still cannot after this time. The text says why.
pub(crate) async fn wait_for_others(consensus: &Consensus, limit: Duration) -> Result<(), String> {
    let began = Instant::now();
    // While clients push, some copies are always on their way. Those of blobs that this node acknowledged exist once a
    // node has had all of its blobs at some moment since.
    let mut complete = BTreeSet::new();
    while let Some(reason) = needs_this_node(consensus, &mut complete) {
        if began.elapsed() > limit {
            return Err(reason);
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    Ok(())
}

/// Why the others still need this node; `None` if they do not.
fn needs_this_node(consensus: &Consensus, complete: &mut BTreeSet<NodeId>) -> Option<String> {
    let members = consensus.members();
    if consensus.is_surplus(consensus.node_id()) {
        let own = members.iter().find(|member| member.id == consensus.node_id())?;
        if own.voter {
            return Some("it is surplus, and could not give up its vote".to_owned());
        }
        // Until then, the others do not know that they lack its blobs.
        if !own.seat.draining && consensus.level() >= level::SURPLUS_NODES {
            return Some("it is surplus, and the others have not begun to copy its blobs".to_owned());
        }
    }
    let others = || members.iter().filter(|member| member.id != consensus.node_id());
    let voters = members.iter().filter(|member| member.voter).count();
    let left = others().filter(|member| member.voter && consensus.reachable(member.id)).count();
    if others().next().is_some() && left <= voters / 2 {
        return Some(format!("only {left} of {voters} voters would be left, which is no quorum"));
    }
    for member in others() {
        let Some(pong) = consensus.pong_of(member.id) else { continue };
        if pong.blobs.missing == pong.blobs.nowhere && consensus.has_compared(&pong) {
            complete.insert(member.id);
        } else if !complete.contains(&member.id) {
            return Some(format!("{} has not copied all of its blobs yet", member.record.name));
        }
    }
    None
}
