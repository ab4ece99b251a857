//! The members of the cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The id of a node: 48 random bits, never zero, created once and stored with the node's data. A node that lost its
/// disk is a new node with a new id. Shown to people and in JSON as 12 hexadecimal digits.
pub type NodeId = u64;

/// A node's entry in the membership, which is part of the log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The node's configured name, such as `n1`.
    pub name: String,
    /// Where other nodes reach the node: `host:port`.
    pub peer_address: String,
    /// Where clients reach the node: an http(s) URL without a trailing slash.
    pub url: String,
}

/// A member of the cluster: its id, its record, and whether it votes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node's id.
    pub id: NodeId,
    /// The member's name and addresses.
    pub record: NodeRecord,
    /// Whether the member votes; `false` for a learner.
    pub voter: bool,
    /// Decides which blobs are placed on the member.
    pub seat: Seat,
}

impl Member {
    /// Whether the cluster relies on the member's vote or on its copies.
    pub fn is_relied_on(&self) -> bool {
        self.voter || !self.seat.draining
    }
}

/// How many members must have a blob before a push is acknowledged, if `min_copies` of `replicas` are configured. This
/// is at most the number of members that are not draining. If `min_copies` is at most a majority of the replicas, it is
/// also at most a majority of those that can exist. With a single voter it is one, because that voter alone
/// acknowledges the metadata.
pub(crate) fn copies_needed(members: &[Member], replicas: usize, min_copies: usize) -> usize {
    let voters = members.iter().filter(|member| member.voter).count();
    if voters < 2 {
        return 1;
    }
    let staying = members.iter().filter(|member| !member.seat.draining).count();
    let majority_of = |nodes: usize| nodes / 2 + 1;
    let limit = if min_copies > majority_of(replicas) { staying } else { majority_of(replicas.min(staying)) };
    min_copies.min(limit).min(staying).max(1)
}

/// A member's role in the placement of blobs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seat {
    /// The name of the group of nodes that may fail together with this member, such as `eu-1a`. Copies of a blob are
    /// spread over several zones. Empty if the node has no zone.
    pub zone: String,
    /// Whether the member is being drained: its blobs are moved to other nodes, and its copies no longer count.
    pub draining: bool,
}

/// A member that the cluster is meant to do without, because it should have fewer nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurplusRecord {
    /// When the member became surplus, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// Whether an operator also drains the member. It then stays drained if it is wanted again.
    pub is_drained_by_hand: bool,
}

/// The surplus members. Some may have been removed since they were recorded.
pub type SurplusRecords = BTreeMap<NodeId, SurplusRecord>;

/// The maximum length of a zone's name, in bytes.
pub const ZONE_MAX: usize = 63;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_needed_as_there_are_members_for_them() {
        // `V` votes, `L` is a learner, `d` votes and is being drained.
        let members = |text: &str| -> Vec<Member> {
            let member = |(kind, id)| Member {
                id,
                record: NodeRecord::default(),
                voter: kind != 'L',
                seat: Seat { draining: kind == 'd', ..Seat::default() },
            };
            text.chars().zip(1..).map(member).collect()
        };
        let needed = |text, replicas, min_copies| copies_needed(&members(text), replicas, min_copies);
        let of_three = |text| needed(text, 3, 2);
        assert_eq!([of_three("V"), of_three("VL"), of_three("VLL")], [1, 1, 1]);
        assert_eq!([of_three("VV"), of_three("VVV"), of_three("VVVL"), of_three("VVVVV")], [2, 2, 2, 2]);
        assert_eq!([of_three("Vdd"), of_three("ddd"), of_three(""), needed("VVV", 3, 1)], [1, 1, 1, 1]);
        // A majority of five replicas becomes a majority of three if there are only three nodes, so that one of them
        // may fail.
        assert_eq!([needed("VVV", 5, 3), needed("VVVV", 5, 3), needed("VVVVV", 5, 3)], [2, 3, 3]);
        assert_eq!([needed("VVV", 3, 3), needed("VVVVV", 3, 3)], [3, 3], "who wants more gets more");
    }
}
