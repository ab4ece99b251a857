//! Stops a node whose state differs from that of the others although it has applied the same entries. Only a mistake in the
//! program or a fault of the machine can cause this.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;

use crate::consensus::Consensus;
use crate::network::Call;

/// A rolling upgrade must not reach the next node before a mistake of the new release stops the first one.
pub(super) const COMPARED_EACH: Duration = Duration::from_secs(2);

/// How long another node may take to answer.
const LIMIT: Duration = Duration::from_secs(5);

/// The last index at which another node has another checksum than this one, and whether more than half of the voters agree
/// on it. `None` if they agree with this node. A checksum comes with the index up to which the log was applied.
fn contradiction(own: &[(u64, u64)], others: &[Vec<(u64, u64)>], voters: usize) -> Option<(u64, bool)> {
    let mut nodes = BTreeMap::<(u64, u64), usize>::new();
    own.iter().chain(others.iter().flatten()).for_each(|known| *nodes.entry(*known).or_default() += 1);
    let is_majority = |nodes: usize| 2 * nodes > voters;
    let own: BTreeMap<u64, u64> = own.iter().copied().filter(|known| !is_majority(nodes[known])).collect();
    let against = nodes.iter().filter(|((index, checksum), _)| own.get(index).is_some_and(|own| own != checksum));
    let last = |by_most: bool| {
        let found = against.clone().rfind(|(_, nodes)| is_majority(**nodes) || !by_most);
        found.map(|((index, _), _)| (*index, by_most))
    };
    last(true).or_else(|| last(false))
}

impl Consensus {
    /// Compares the state of this node with those of the others.
    pub(crate) async fn compare_states(self) -> Result<(), String> {
        let members = self.members();
        let voters = members.iter().filter(|member| member.voter);
        let others = voters.clone().filter(|voter| voter.id != self.node_id());
        let asked = others
            .map(|other| self.client().call(&other.record.peer_address, Some(other.id), Call::Checksums, &(), LIMIT));
        // A release with other checksums, or without any, refuses the call.
        let answers: Vec<Vec<(u64, u64)>> = join_all(asked).await.into_iter().flatten().collect();
        match contradiction(&self.checksums(), &answers, voters.count()) {
            Some((index, true)) => self.stop_because(format!(
                "the state of this node is wrong: at revision {index}, most nodes have another one. Copy it from them: \
                     flotilla node rebuild"
            )),
            Some((index, false)) => {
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
    use super::*;

    #[test]
    fn only_a_majority_with_the_same_state_at_the_same_index_is_right() {
        let own = [(5, 50), (7, 70)];
        let at = |others: &[&[(u64, u64)]], voters| {
            contradiction(&own, &others.iter().map(|other| other.to_vec()).collect::<Vec<_>>(), voters)
        };
        assert_eq!(at(&[&[(5, 50), (7, 70)], &[(7, 70)]], 3), None);
        assert_eq!(at(&[&[(5, 50), (7, 71)], &[(7, 71)]], 3), Some((7, true)));
        assert_eq!(at(&[&[(7, 71)], &[(7, 72)]], 3), Some((7, false)), "they disagree with each other, too");
        assert_eq!(at(&[&[(7, 71)], &[(6, 61)]], 3), Some((7, false)), "one node is no majority");
        assert_eq!(at(&[&[(7, 71)], &[(7, 71)]], 5), Some((7, false)), "two of five are no majority");
        assert_eq!(at(&[&[(7, 70)], &[(7, 71)]], 3), None, "the third one is wrong");
        assert_eq!(at(&[], 1), None);
    }
}
