//! Stops a node whose state differs from that of the others although it has applied the same entries. The cause is a
//! bug, a fault of the machine, or an older disk that has voted. In the last case, this node is the one that is right.
//!
//! Also stops a node that has applied entries which the others have lost, because all disks were restored and its own
//! is the newest. openraft would confirm the leader's entries at those indexes without storing them.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::AppendEntriesRequest;

use super::serve::{ServeError, stopped};
use crate::consensus::Consensus;
use crate::network::Call;
use crate::types::{LogId, TypeConfig};

/// How often the states are compared. If a new release computes a wrong state, the first upgraded node must stop before
/// a rolling upgrade reaches the next one.
pub(super) const COMPARED_EVERY: Duration = Duration::from_secs(2);

/// How long another node may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// An applied log index at which another node has a different checksum than this node.
#[derive(Debug, PartialEq, Eq)]
enum Contradiction {
    /// More than half of the voters agree on the other checksum, so this node cannot go on with them.
    ByMajority { index: u64 },
    /// No checksum has a majority, so it is unknown whose state is wrong.
    WithoutMajority { index: u64 },
}

/// The last contradiction by a majority, or else the last one without a majority. `own` and each list in `others`
/// contain pairs of an applied log index and a checksum.
fn contradiction(own: &[(u64, u64)], others: &[Vec<(u64, u64)>], voters: usize) -> Option<Contradiction> {
    let mut node_counts = BTreeMap::<(u64, u64), usize>::new();
    for report in own.iter().chain(others.iter().flatten()) {
        *node_counts.entry(*report).or_default() += 1;
    }
    let is_majority = |nodes: usize| 2 * nodes > voters;
    // A checksum of this node that a majority shares cannot be contradicted.
    let unconfirmed: BTreeMap<u64, u64> =
        own.iter().copied().filter(|report| !is_majority(node_counts[report])).collect();

    let mut without_majority = None;
    for (&(index, checksum), &nodes) in node_counts.iter().rev() {
        let differs = unconfirmed.get(&index).is_some_and(|own| *own != checksum);
        if !differs {
            continue;
        }
        if is_majority(nodes) {
            return Some(Contradiction::ByMajority { index });
        }
        if without_majority.is_none() {
            without_majority = Some(Contradiction::WithoutMajority { index });
        }
    }
    without_majority
}

/// Whether other nodes have answered, and none of them has applied `index`.
fn are_all_behind(others: &[Vec<(u64, u64)>], index: u64) -> bool {
    let newest = others.iter().flatten().map(|(applied, _)| *applied).max();
    newest.is_some_and(|newest| newest < index)
}

/// The index of an entry that the leader has committed in the place of one that this node has applied.
fn replaced_index(request: &AppendEntriesRequest<TypeConfig>, applied: LogId) -> Option<u64> {
    let committed = request.leader_commit?;
    // Until a majority has confirmed an entry of this leader, the leader may be the one that differs.
    if committed.committed_leader_id() != request.vote.leader_id() {
        return None;
    }
    let sent = request.entries.iter().map(|entry| entry.log_id);
    let mut ids = sent.chain(request.prev_log_id).chain([committed]);
    // Ids are ordered by their leaders first. Within one history, an earlier entry never has a later leader.
    let replacement = ids.find(|id| id.index <= committed.index.min(applied.index) && *id > applied)?;
    Some(replacement.index)
}

/// The message with which a node stops if most nodes have another state at `index`.
fn reason(index: u64) -> String {
    format!(
        "the state of this node differs from that of most nodes at revision {index}. If the disk of another node was \
         restored from a snapshot, this node may have the only copy of some changes. Keep a copy of its data \
         directory, and see \"A node's state differs\" in the manual's page on recovery"
    )
}

impl Consensus {
    /// Refuses a call of the leader, and stops this node, if the leader's log has other entries than this node has
    /// applied.
    pub(super) fn check_same_history(&self, request: &AppendEntriesRequest<TypeConfig>) -> Result<(), ServeError> {
        let applied = self.inner.raft.metrics().borrow_watched().last_applied;
        let Some(index) = applied.and_then(|applied| replaced_index(request, applied)) else { return Ok(()) };
        self.stop_because(reason(index));
        Err(stopped(reason(index)))
    }

    /// Compares the state of this node with those of the others.
    pub(crate) async fn compare_states(self) -> Result<(), String> {
        let applied = self.applied_index();
        let members = self.members();
        let voters = members.iter().filter(|member| member.voter);
        let others = voters.clone().filter(|voter| voter.id != self.node_id());
        let asked = others.map(|other| {
            self.inner.client.call(&other.record.peer_address, Some(other.id), Call::Checksums, &(), ANSWER_TIMEOUT)
        });
        // A release with other checksums, or without any, refuses the call.
        let answers: Vec<Vec<(u64, u64)>> = join_all(asked).await.into_iter().flatten().collect();
        match contradiction(&self.checksums(), &answers, voters.count()) {
            Some(Contradiction::ByMajority { index }) => self.stop_because(reason(index)),
            Some(Contradiction::WithoutMajority { index }) => {
                return Err(format!(
                    "the nodes have different states at revision {index}, and no majority agrees on one"
                ));
            }
            None => {}
        }
        // Restored disks can elect the same leader in the same term again, so that even the ids of the entries are
        // equal. But a read index includes all that was committed before.
        if are_all_behind(&answers, applied) && self.read_index().await.is_ok_and(|index| index < applied) {
            self.stop_because(reason(applied));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::Contradiction::{ByMajority, WithoutMajority};
    use super::*;
    use crate::wire::forms::{LogIdForm, VoteForm};

    /// What a node that has applied index 50 of term 2 makes of a heartbeat in term 3. Ids are terms with indexes.
    fn replaced_by_heartbeat(previous: (u64, u64), committed: (u64, u64)) -> Option<u64> {
        let id = |(term, index): (u64, u64)| LogId::from(LogIdForm { term, leader: 1, index });
        let request = AppendEntriesRequest::<TypeConfig> {
            vote: VoteForm { term: 3, node: 1, committed: true }.into(),
            prev_log_id: Some(id(previous)),
            entries: Vec::new(),
            leader_commit: Some(id(committed)),
        };
        replaced_index(&request, id((2, 50)))
    }

    #[test]
    fn only_a_committed_entry_of_a_later_leader_replaces_an_applied_one() {
        assert_eq!(replaced_by_heartbeat((2, 10), (3, 20)), Some(20));
        assert_eq!(replaced_by_heartbeat((3, 50), (3, 90)), Some(50), "the others have overtaken this node");
        assert_eq!(replaced_by_heartbeat((3, 20), (2, 19)), None, "no majority follows this leader");
        assert_eq!(replaced_by_heartbeat((2, 50), (3, 51)), None);
        assert_eq!(replaced_by_heartbeat((1, 10), (3, 90)), None);
    }

    #[test]
    fn a_node_is_only_ahead_if_no_other_has_applied_as_much() {
        assert!(are_all_behind(&[vec![(5, 50), (6, 60)], vec![(5, 50)]], 7));
        assert!(!are_all_behind(&[vec![(5, 50), (7, 70)], vec![(5, 50)]], 7));
        assert!(!are_all_behind(&[], 7));
    }

    #[test]
    fn only_a_majority_with_the_same_state_at_the_same_index_is_right() {
        let own = [(5, 50), (7, 70)];
        let at = |others: &[&[(u64, u64)]], voters| {
            contradiction(&own, &others.iter().map(|other| other.to_vec()).collect::<Vec<_>>(), voters)
        };
        assert_eq!(at(&[&[(5, 50), (7, 70)], &[(7, 70)]], 3), None);
        assert_eq!(at(&[&[(5, 50), (7, 71)], &[(7, 71)]], 3), Some(ByMajority { index: 7 }));
        assert_eq!(
            at(&[&[(7, 71)], &[(7, 72)]], 3),
            Some(WithoutMajority { index: 7 }),
            "they disagree with each other, too"
        );
        assert_eq!(at(&[&[(7, 71)], &[(6, 61)]], 3), Some(WithoutMajority { index: 7 }), "one node is no majority");
        assert_eq!(at(&[&[(7, 71)], &[(7, 71)]], 5), Some(WithoutMajority { index: 7 }), "two of five are no majority");
        assert_eq!(at(&[&[(7, 70)], &[(7, 71)]], 3), None, "the third one is wrong");
        assert_eq!(at(&[], 1), None);
    }
}
