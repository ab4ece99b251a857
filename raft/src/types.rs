//! openraft's type parameters, and short names for the types that depend on them.

use std::sync::Arc;

use crate::answer::Answer;
use crate::command::Proposal;
use crate::member::{NodeId, NodeRecord};

openraft::declare_raft_types!(
    /// The types of the registry's Raft group.
    pub TypeConfig:
        D = Arc<Proposal>,
        R = Answer,
        NodeId = NodeId,
        Node = NodeRecord,
);

pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
