//! When a node may stop without harm: the others are a quorum without it, and pulls do not need its blobs.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use flotilla_raft::{Consensus, Member, NodeId};
use futures::future::join_all;

use crate::peers::client::PeerClient;

/// The shortest pause between two checks of the other nodes. The longest is twice that.
const LOOK_EVERY: Duration = Duration::from_millis(150);

/// How long another node may take to say whether it is leaving.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps two nodes that are told to stop at the same time from counting on each other.
///
/// A node answers pings until its last request has ended, so pings do not show that it is leaving. Instead, it announces
/// that first, and then asks the others. Of two nodes that do so, at least one sees the announcement of the other.
#[derive(Debug, Default)]
pub(crate) struct Departure {
    is_announced: AtomicBool,
}

impl Departure {
    /// Whether the other nodes must not count on this one.
    pub(crate) fn is_announced(&self) -> bool {
        self.is_announced.load(Ordering::SeqCst)
    }

    /// Tells the nodes that ask from now on that this one is leaving.
    pub(crate) fn announce(&self) {
        self.is_announced.store(true, Ordering::SeqCst);
    }

    /// Waits until the other nodes can do without this one.
    ///
    /// # Errors
    /// They still cannot after this time. The text says why.
    pub(crate) async fn wait_for_others(
        &self,
        consensus: &Consensus,
        peers: &PeerClient,
        limit: Duration,
    ) -> Result<(), String> {
        let began = Instant::now();
        // While clients push, some copies are always on their way. Those of blobs that this node acknowledged exist once a
        // node has had all of its blobs at some moment since.
        let mut complete = BTreeSet::new();
        let mut logged = String::new();
        loop {
            let reason = match needs_this_node(consensus, &mut complete) {
                Some(reason) => reason,
                None => match self.try_to_leave(consensus, peers).await {
                    Ok(()) => return Ok(()),
                    Err(reason) => {
                        // The node that goes first misses pushes, even if it is back before its pings are missed.
                        complete.clear();
                        reason
                    }
                },
            };
            if began.elapsed() > limit {
                return Err(reason);
            }
            if reason != logged {
                tracing::info!(reason, "waiting until the other nodes can do without this one");
                logged = reason;
            }
            // Two nodes that have both given way must not try again at the same time.
            tokio::time::sleep(LOOK_EVERY.mul_f64(rand::random_range(1.0..2.0))).await;
        }
    }

    /// Announces that this node is leaving, and takes that back unless a quorum stays.
    async fn try_to_leave(&self, consensus: &Consensus, peers: &PeerClient) -> Result<(), String> {
        self.announce();
        let members = consensus.members();
        let answers = join_all(other_voters(consensus, &members).map(|voter| stays(peers, voter))).await;
        let staying = answers.into_iter().filter(|stays| *stays).count();
        match lacks_quorum(&members, staying) {
            None => Ok(()),
            Some(reason) => {
                self.is_announced.store(false, Ordering::SeqCst);
                Err(reason)
            }
        }
    }
}

/// Whether a node says that it is not leaving.
async fn stays(peers: &PeerClient, member: &Member) -> bool {
    matches!(peers.read(member, "/leaving", ANSWER_TIMEOUT).await, Ok(false))
}

/// The other voters that answer pings, and do their work.
fn other_voters<'a>(consensus: &Consensus, members: &'a [Member]) -> impl Iterator<Item = &'a Member> {
    members.iter().filter(|member| member.voter && member.id != consensus.node_id() && consensus.is_working(member.id))
}

/// Why so many remaining voters are too few; `None` if they are a quorum, or if there is no other member.
fn lacks_quorum(members: &[Member], left: usize) -> Option<String> {
    let voters = members.iter().filter(|member| member.voter).count();
    if members.len() <= 1 || left > voters / 2 {
        return None;
    }
    Some(format!("only {left} of {voters} voters would be left, which is no quorum"))
}

/// Why the others still need this node, according to their pings; `None` if they do not.
fn needs_this_node(consensus: &Consensus, complete: &mut BTreeSet<NodeId>) -> Option<String> {
    // A node that is down misses the blobs that are pushed meanwhile.
    complete.retain(|id| consensus.reachable(*id));
    let members = consensus.members();
    if consensus.is_surplus(consensus.node_id()) {
        let own = members.iter().find(|member| member.id == consensus.node_id())?;
        if own.voter {
            return Some("it is surplus, and could not give up its vote".to_owned());
        }
        // Until then, the others do not know that they lack its blobs.
        if !own.seat.draining {
            return Some("it is surplus, and the others have not begun to copy its blobs".to_owned());
        }
    }
    if let Some(reason) = lacks_quorum(&members, other_voters(consensus, &members).count()) {
        return Some(reason);
    }
    for member in members.iter().filter(|member| member.id != consensus.node_id()) {
        let Some(pong) = consensus.pong_of(member.id) else { continue };
        if pong.blobs.missing == pong.blobs.nowhere && consensus.has_compared(&pong) {
            complete.insert(member.id);
        } else if !complete.contains(&member.id) {
            return Some(format!("{} has not copied all of its blobs yet", member.record.name));
        }
    }
    None
}
