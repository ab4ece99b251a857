//! Stops a node whose state differs from that of the others although it has applied the same entries. The cause is a
//! bug, a fault of the machine, or an older disk that has voted. In the last case, this node is the one that is right.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;

use crate::consensus::Consensus;
use crate::network::Call;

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

impl Consensus {
    /// Compares the state of this node with those of the others.
    pub(crate) async fn compare_states(self) -> Result<(), String> {
        let members = self.members();
        let voters = members.iter().filter(|member| member.voter);
        let others = voters.clone().filter(|voter| voter.id != self.node_id());
        let asked = others.map(|other| {
            self.inner.client.call(&other.record.peer_address, Some(other.id), Call::Checksums, &(), ANSWER_TIMEOUT)
        });
        // A release with other checksums, or without any, refuses the call.
        let answers: Vec<Vec<(u64, u64)>> = join_all(asked).await.into_iter().flatten().collect();
        match contradiction(&self.checksums(), &answers, voters.count()) {
            Some(Contradiction::ByMajority { index }) => self.stop_because(format!(
                "the state of this node differs from that of most nodes at revision {index}. If the disk of another node was \
                 restored from a snapshot, this node may have the only copy of some changes. Keep a copy of its data \
                 directory, and see \"A node's state differs\" in the manual's page on recovery"
            )),
            Some(Contradiction::WithoutMajority { index }) => {
                return Err(format!(
                    "the nodes have different states at revision {index}, and no majority agrees on one"
                ));
            }
            None => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::Contradiction::{ByMajority, WithoutMajority};
    use super::*;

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
