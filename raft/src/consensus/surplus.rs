//! Members that the cluster is meant to do without, because it should have fewer nodes (docs/adr/0031).
//!
//! Each node is told which members are surplus. That needs no entry in the log, so these members also give up their
//! votes during an upgrade.

use std::collections::BTreeSet;

use super::Consensus;
use crate::member::{Member, NodeId};

impl Consensus {
    /// Replaces the set of surplus members. While this node leads, it takes their votes away.
    pub fn set_surplus(&self, nodes: BTreeSet<NodeId>) {
        *self.inner.surplus.lock() = nodes;
    }

    /// Whether the cluster is meant to do without this member.
    pub fn is_surplus(&self, node: NodeId) -> bool {
        self.inner.surplus.lock().contains(&node)
    }

    /// Whether a surplus member has given up its vote and has stopped, so that it only waits to be removed.
    pub fn has_left(&self, member: &Member) -> bool {
        self.is_surplus(member.id) && !member.voter && !self.reachable(member.id)
    }
}
