//! How far each member had confirmed the log. Votes and answers of a node whose log is shorter than that do not count.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::member::{Member, NodeId};

/// What this node remembers about the logs of the other members. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Confirmed(Arc<Mutex<BTreeMap<NodeId, ConfirmedLog>>>);

#[derive(Clone, Default)]
struct ConfirmedLog {
    /// The node's address, once that is known.
    address: Option<String>,
    /// A revision since which the address has not changed. Reports of a lower index may come from the process at the
    /// old address.
    moved_at: u64,
    /// The highest index that was committed and that the node had on its disk.
    index: u64,
    matched: MatchedLog,
    /// Whether the node lacks a part of the log that it had confirmed.
    is_lost: bool,
}

/// How far a follower's log matched this node's, committed or not. Ordered by term, then by index.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct MatchedLog {
    /// The last term in which this node was the follower's leader.
    term: u64,
    /// The index up to which the logs matched in that term.
    index: u64,
}

impl Confirmed {
    /// The highest committed index that the node had on its disk, as far as this process knows.
    pub(crate) fn index(&self, id: NodeId) -> u64 {
        self.0.lock().get(&id).map_or(0, |known| known.index)
    }

    /// Whether the node lacks a part of the log that it had confirmed.
    pub(crate) fn is_lost(&self, id: NodeId) -> bool {
        self.0.lock().get(&id).is_some_and(|known| known.is_lost)
    }

    /// Records that the node has the log up to this index, which is committed.
    pub(crate) fn advance(&self, id: NodeId, index: u64) {
        let mut nodes = self.0.lock();
        let known = nodes.entry(id).or_default();
        if index >= known.moved_at {
            known.index = known.index.max(index);
        }
    }

    /// Updates the addresses from the members as of a revision. Forgets former members, and what a node had confirmed
    /// before its move: a majority has all of that (ADR 0019).
    pub(crate) fn follow(&self, members: &[Member], revision: u64) {
        let mut nodes = self.0.lock();
        nodes.retain(|id, _| members.iter().any(|member| member.id == *id));
        for Member { id, record, .. } in members {
            let known = nodes.entry(*id).or_default();
            match known.address.replace(record.peer_address.clone()) {
                // After a restart, it is not known when the node last moved.
                None => known.moved_at = revision,
                Some(former) if former == record.peer_address => {}
                Some(_) => {
                    known.index = 0;
                    known.moved_at = revision;
                    known.is_lost = false;
                }
            }
        }
    }

    /// Records that the follower's log matches up to `index`, while this node leads in `term`.
    pub(crate) fn matched(&self, id: NodeId, term: u64, index: u64) {
        let mut nodes = self.0.lock();
        let known = nodes.entry(id).or_default();
        known.matched = known.matched.max(MatchedLog { term, index });
    }

    /// The index up to which the follower's log must match, while this node leads in `term`.
    pub(crate) fn expected(&self, id: NodeId, term: u64) -> u64 {
        let Some(ConfirmedLog { index, matched, .. }) = self.0.lock().get(&id).cloned() else { return 0 };
        if matched.term == term { index.max(matched.index) } else { index }
    }

    /// The last term in which the node has followed this one.
    pub(crate) fn term(&self, id: NodeId) -> u64 {
        self.0.lock().get(&id).map_or(0, |known| known.matched.term)
    }

    /// Sets whether the node lacks a part of the log that it had confirmed.
    pub(crate) fn set_lost(&self, id: NodeId, is_lost: bool) {
        let mut nodes = self.0.lock();
        let known = nodes.entry(id).or_default();
        if is_lost && !known.is_lost {
            tracing::error!(
                node_id = format!("{id:012x}"),
                log_index = known.index,
                "a node lacks log entries that it had confirmed, because its disk is an older copy. It does not count \
                 until it is rebuilt: keep a copy of its data directory, and run `flotilla node rebuild` there"
            );
        }
        known.is_lost = is_lost;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::{NodeRecord, Seat};

    #[test]
    fn a_node_that_reports_less_after_a_restart_is_still_known_to_have_confirmed_more() {
        let confirmed = Confirmed::default();
        confirmed.advance(1, 70);
        confirmed.advance(1, 0);
        assert_eq!((confirmed.index(1), confirmed.index(2)), (70, 0));
        confirmed.set_lost(1, true);
        assert!(confirmed.is_lost(1) && !confirmed.is_lost(2));
        // Its newer disk is back.
        confirmed.set_lost(1, false);
        assert!(!confirmed.is_lost(1));
        // It was rebuilt, and has another id.
        confirmed.follow(&[], 80);
        assert_eq!(confirmed.index(1), 0);
    }

    #[test]
    fn what_a_node_has_confirmed_at_its_old_address_no_longer_counts() {
        let at = |address: &str| {
            let record = NodeRecord { peer_address: address.into(), ..NodeRecord::default() };
            [Member { id: 1, record, voter: true, seat: Seat::default() }]
        };
        let confirmed = Confirmed::default();
        confirmed.advance(1, 70);
        confirmed.follow(&at("old:7000"), 5);
        assert_eq!(confirmed.index(1), 70);
        confirmed.follow(&at("new:7000"), 80);
        confirmed.advance(1, 79);
        assert_eq!(confirmed.index(1), 0);
        confirmed.advance(1, 80);
        assert_eq!(confirmed.index(1), 80);
    }
}
