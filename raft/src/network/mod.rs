//! Calls to other nodes: the requests and answers of the peer port. Every request contains the version of the peer
//! protocol ([`PROTOCOL`]). A request with another version is refused with an error that names both, and never misread.

pub mod client;
mod confirmed;
mod failure;
mod hints;
mod routes;
mod snapshot_copy;
mod transport;

use flotilla_storage::format::RELEASE;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use client::{CallError, Carrier, Dialer, RaftClient, peer_url};
pub(crate) use confirmed::Confirmed;
pub use failure::ConnectionFailure;
pub(crate) use hints::{Hints, port_of_name};
pub(crate) use routes::Routes;
pub(crate) use snapshot_copy::{COPY_SILENCE_MAX, CopyReply};
pub(crate) use transport::Network;

use crate::answer::Answer;
use crate::fitness::Fitness;
use crate::level::Levels;
use crate::member::{Member, NodeId, NodeRecord};
use crate::named_enum;
use crate::wire::forms::LogIdForm;

/// The header with the id of the intended node, as 12 hexadecimal digits, because its address may now belong to another
/// node.
pub const TO_HEADER: &str = "flotilla-to";

/// The peer protocol of this release. It changes with every message or route of the peer port that the previous release
/// would misread. `releases.toml` lists the protocols of all releases.
pub const PROTOCOL: u32 = 2;

/// The header that contains [`PROTOCOL`]. All releases use this header, and answer another version with
/// [`OTHER_PROTOCOL`] and a text for people.
pub const PROTOCOL_HEADER: &str = "flotilla-protocol";

/// The HTTP status with which a node refuses another peer protocol: 426 Upgrade Required.
pub const OTHER_PROTOCOL: u16 = 426;

/// Why a request with this value of [`PROTOCOL_HEADER`] is refused; `None` if it is accepted.
pub fn other_protocol(value: Option<&str>) -> Option<String> {
    if value.and_then(|value| value.parse().ok()) == Some(PROTOCOL) {
        return None;
    }
    let other = value.map_or_else(|| "no number".to_owned(), |value| format!("protocol {value}"));
    Some(format!(
        "Flotilla {RELEASE} uses peer protocol {PROTOCOL}, but the request has {other}: run the same release on all \
         nodes (stop all of them, then start them again)"
    ))
}

/// The common path of each [`Call`]: `POST {PREFIX}/{name of the call}`.
pub const PREFIX: &str = "/peer/v1/raft";

named_enum! {
    /// The calls of the peer port that this crate serves. The name of each is the last segment of its path.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum Call {
        /// openraft's AppendEntries.
        Append = "append",
        /// openraft's RequestVote.
        Vote = "vote",
        /// openraft's pre-vote.
        PreVote = "pre-vote",
        /// openraft's TransferLeader.
        Transfer = "transfer",
        /// Forwards proposals from a follower to the leader. The replies are in the same order.
        Propose = "propose",
        /// Asks for the leader's read index.
        ReadIndex = "read-index",
        /// Asks whether the node runs, how far it has applied the log, and whether the caller is a member.
        Ping = "ping",
        /// Reports how far the caller has confirmed the log, and asks for the highest index that the called node remembers
        /// for the caller.
        LogReport = "log-report",
        /// Asks for the last checksums of the state.
        Checksums = "checksums-2",
        /// Waits until an index is applied.
        WaitApplied = "wait-applied",
        /// Asks for the identity of the node and of its cluster.
        Identity = "identity",
        /// Adds a new node as a learner.
        Join = "join",
        /// Removes a member.
        Remove = "remove",
        /// Starts a copy of the leader's state.
        CopyBegin = "copy-begin",
        /// Sends a chunk of rows of a copy of the state.
        CopyRows = "copy-rows",
        /// Ends a copy of the state: the follower installs the rows.
        CopyEnd = "copy-end",
        /// Shows the caller's IP address, and asks who answers at the address that it advertises.
        Introduce = "introduce",
        /// Asks for the applied members, and their revision.
        Members = "members",
        /// Asks for the identity of the node that the called node reaches at an address.
        Reach = "reach",
        /// Announces the caller's name and addresses, which the cluster may not have.
        Announce = "announce",
        /// Passes on an operator's confirmation that the called node has moved.
        ConfirmMove = "confirm-move",
        /// A [`Call::Ping`] with which both nodes also tell each other how fit they are.
        Vitals = "vitals",
        /// Asks whether the called node has lost its leader, too.
        Testify = "testify",
    }
}

impl Call {
    /// Whether a node that is held after a move answers this call. Such a node answers nothing that would make it count
    /// as the member.
    pub(crate) fn is_answered_while_held(self) -> bool {
        matches!(self, Self::Identity | Self::Members | Self::Reach | Self::Announce | Self::ConfirmMove)
    }

    /// The call with this name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|call| call.name() == name)
    }
}

/// The outcome of a forwarded proposal. The answer to [`Call::Propose`] has one for each proposal.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ProposeReply {
    /// The proposal was applied.
    Answered(Answer),
    /// The called node is not the leader. The proposal may or may not be in the log.
    NotLeader(Option<NodeId>),
    /// The called node lost its leadership or its quorum before it knew the outcome.
    Unknown,
}

/// The answer to a request for a read index.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ReadIndexReply {
    /// A read that began before the request may use any state that has applied this index.
    Index(u64),
    /// The called node is not the leader.
    NotLeader(Option<NodeId>),
    /// There is no quorum.
    NoQuorum,
}

/// The blobs of a node, as of its last comparison with what it should have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobCounts {
    /// The revision of the layout used for the last complete comparison; 0 before the first one.
    pub layout_revision: u64,
    /// The revision of the settings used for the last complete comparison.
    pub rules_revision: u64,
    /// The number of blobs that belong on the node and that it has.
    pub held: u64,
    /// The size of the `held` blobs in bytes.
    pub held_bytes: u64,
    /// The number of blobs that belong on the node and that it still lacks.
    pub missing: u64,
    /// The size of the `missing` blobs in bytes.
    pub missing_bytes: u64,
    /// The number of missing blobs that no reachable node has.
    pub nowhere: u64,
    /// The size of the `nowhere` blobs in bytes.
    pub nowhere_bytes: u64,
    /// The number of blobs that the node has, but that belong on other nodes, which may not all have them yet.
    pub surplus: u64,
    /// How fast the node may fetch missing blobs, in bytes per second.
    pub repair_rate: u64,
}

/// A node's report about itself: the answer to a ping.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pong {
    /// The node's id.
    pub id: NodeId,
    /// The last log index that the node has applied.
    pub applied_index: u64,
    /// The version of the node's program.
    pub version: String,
    /// The counts of the node's blobs.
    pub blobs: BlobCounts,
    /// The node's clock, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Whether the caller is a member as of `applied_index`.
    pub knows_caller: bool,
    /// The fingerprint of the secrets that the node uses.
    pub secret: u32,
    /// Distinguishes the node's process from another with the same id.
    pub process: Uuid,
    /// The level of the node's state.
    pub level: u32,
    /// The levels of the state that the node's release supports.
    pub levels: Levels,
}

/// The answer to [`Call::Testify`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Testimony {
    /// Whether the node follows the leader in question, and has found that it is gone.
    pub(crate) is_gone: bool,
    /// Whether the node would stand for election.
    pub(crate) could_lead: bool,
    pub(crate) fitness: Fitness,
    /// The last position in the node's log.
    pub(crate) last_log: Option<LogIdForm>,
}

/// A member's report about its log. The answer is the highest index that the member had confirmed, as far as the called
/// node remembers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogReport {
    /// The node's id.
    pub(crate) id: NodeId,
    /// The highest committed index that the node has on its disk; 0 if it does not know this yet.
    pub(crate) index: u64,
    /// Whether the node lacks entries that it had confirmed.
    pub(crate) is_lost: bool,
}

/// What a node says about itself, so that others can reach it before DNS has its IP address. The answer is the [`Pong`]
/// of a process that has the same id and answers at the same address, unless that is known to be the caller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Introduction {
    /// The node's id.
    pub(crate) id: NodeId,
    /// The address that the node advertises.
    pub(crate) address: String,
    /// Distinguishes the node's process from another with the same id, like [`Pong::process`].
    pub(crate) process: Uuid,
}

/// Whether a node may take part at the address that it advertises.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MoveState {
    /// The node takes part. As far as it knows, the cluster has its current address.
    Settled,
    /// The node has a new address, and does not take part.
    Held,
    /// The node has a new address, and takes part because an operator has confirmed the move.
    Confirmed,
}

/// A member's name and addresses, with the term and the log index that show whether the caller has the member's current
/// data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Announcement {
    /// The node's id.
    pub(crate) id: NodeId,
    /// The name and addresses in the node's configuration.
    pub(crate) record: NodeRecord,
    /// Whether the node takes part.
    pub(crate) state: MoveState,
    /// The term of the node's vote.
    pub(crate) term: u64,
    /// The index of the node's last log entry.
    pub(crate) log_end: u64,
}

/// The answer to an [`Announcement`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AnnounceReply {
    /// The called node has nothing to decide. It may know the address of the leader.
    NotLeader(Option<String>),
    /// The cluster has another address, so the caller must stop taking part before it is checked.
    Hold,
    /// The cluster has this record now.
    Accepted,
    /// The caller has to wait, for this reason.
    NotYet(String),
    /// The caller is a copy, and must stop with this message.
    Stop(String),
}

/// The identity of a node, which need not be a member yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The node's id.
    pub id: NodeId,
    /// The node's name and addresses.
    pub record: NodeRecord,
    /// The id of the node's cluster; `None` if it does not know one.
    pub cluster_id: Option<Uuid>,
    /// Whether the node's log is empty. A node with a log does not take part in creating a cluster.
    pub empty: bool,
    /// The node's clock, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

/// A node's request to become a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JoinRequest {
    /// The node's id.
    pub(crate) id: NodeId,
    /// The node's name and addresses.
    pub(crate) record: NodeRecord,
    /// The cluster that the node wants to join.
    pub(crate) cluster_id: Uuid,
    /// The levels of the state that the node's release supports.
    pub(crate) levels: Levels,
}

/// The answer to a request to join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum JoinReply {
    /// The node is now a member. Lists all members.
    Member(Vec<Member>),
    /// The node to ask instead: the leader, or `None` if there is none.
    NotLeader(Option<NodeRecord>),
    /// The request was refused, for this reason.
    Refused(String),
}

/// The answer to a request to remove a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RemoveReply {
    /// The member was removed. After a forced removal, the text says what may have been lost.
    Removed(Option<String>),
    /// There is no such member.
    Unknown,
    /// The called node is not the leader, or has just lost its leadership.
    NotLeader,
    /// The request was refused, for this reason.
    Refused(String),
}
