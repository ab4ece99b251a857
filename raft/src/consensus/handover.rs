//! Hands leadership over to another node, for example before this one stops.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;

use crate::consensus::Consensus;
use crate::member::NodeId;

/// How long each attempt to hand over leadership may take.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);

/// How many times a leader tries to hand over leadership.
const HAND_OVER_ATTEMPTS: usize = 2;

/// How many times a leader looks for a voter that has the whole log.
const SUCCESSOR_CHECKS: usize = 20;

/// The pause between two checks for a voter that has the whole log.
const SUCCESSOR_CHECKED_EVERY: Duration = Duration::from_millis(10);

impl Consensus {
    /// Hands over leadership, if this node leads, to a voter that has the whole log: openraft requires that of the
    /// target, and the leader accepts no proposals in the meantime. Gives up after two attempts; then an election
    /// follows.
    pub async fn hand_over(&self) {
        for _ in 0..HAND_OVER_ATTEMPTS {
            let Some(successor) = self.successor().await else { return };
            if self.raft().trigger().transfer_leader(successor).await.is_err() {
                return;
            }
            let mut watched = self.raft().metrics();
            let own = self.node_id();
            let changed = watched.wait_until(|metrics| metrics.current_leader.is_some_and(|leader| leader != own));
            if matches!(tokio::time::timeout(HAND_OVER_TIMEOUT, changed).await, Ok(Ok(_))) {
                tracing::info!(node_id = format!("{successor:012x}"), "leadership handed over");
                return;
            }
        }
    }

    /// The voter to hand over to: one that has the last entry, or after a short wait the one that has the most. `None`
    /// if this node does not lead or no other voter answers.
    async fn successor(&self) -> Option<NodeId> {
        let mut best = None;
        for _ in 0..SUCCESSOR_CHECKS {
            let metrics = self.raft().metrics().borrow_watched().clone();
            if metrics.current_leader != Some(self.node_id()) {
                return None;
            }

            let replication = metrics.replication.unwrap_or_default();
            let matched = |id: &NodeId| replication.get(id).copied().flatten().map(|log_id| log_id.index);
            let voters: Vec<NodeId> = metrics.membership_config.membership().voter_ids().collect();
            let others = voters.into_iter().filter(|id| *id != self.node_id() && self.reachable(*id));
            let members = self.members();
            let stays = |id: &NodeId| {
                !self.is_surplus(*id) && members.iter().any(|member| member.id == *id && !member.seat.draining)
            };
            best = others.max_by_key(|id| (stays(id), matched(id)));
            if best.as_ref().is_none_or(|best| matched(best) == metrics.last_log_index) {
                break;
            }
            tokio::time::sleep(SUCCESSOR_CHECKED_EVERY).await;
        }
        best
    }
}
