//! Our own encodings of openraft's types. The next release of openraft may encode its types differently
//! (docs/adr/0010), so they are never written to disk or sent to another node. They are converted at the edges: in
//! `raft_log`, `state_store` and `network`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_storage::StorageError;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, Membership};
use serde::{Deserialize, Serialize};

use crate::command::Proposal;
use crate::member::{NodeId, NodeRecord};
use crate::types::{Entry, LogId, StoredMembership, TypeConfig, Vote};

/// A position in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogIdForm {
    /// The term in which the entry was proposed.
    pub(crate) term: u64,
    /// The leader that proposed the entry.
    pub(crate) leader: NodeId,
    /// The entry's index.
    pub(crate) index: u64,
}

impl From<LogId> for LogIdForm {
    fn from(log_id: LogId) -> Self {
        let LogId { leader_id, index } = log_id;
        Self { term: leader_id.term, leader: leader_id.node_id, index }
    }
}

impl From<LogIdForm> for LogId {
    fn from(form: LogIdForm) -> Self {
        Self::new(RaftLeaderId::new(form.term, form.leader), form.index)
    }
}

/// A vote for a candidate, or the vote by which a leader was elected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteForm {
    /// The term.
    pub(crate) term: u64,
    /// The candidate or leader.
    pub(crate) node: NodeId,
    /// Whether a majority has granted the vote.
    pub(crate) committed: bool,
}

impl From<Vote> for VoteForm {
    fn from(vote: Vote) -> Self {
        let Vote { leader_id, committed } = vote;
        Self { term: leader_id.term, node: leader_id.node_id, committed }
    }
}

impl From<VoteForm> for Vote {
    fn from(form: VoteForm) -> Self {
        Self { leader_id: RaftLeaderId::new(form.term, form.node), committed: form.committed }
    }
}

/// The members of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MembershipForm {
    /// The voters. During a joint change there are two sets.
    pub(crate) voters: Vec<BTreeSet<NodeId>>,
    /// All members, voters included.
    pub(crate) nodes: BTreeMap<NodeId, NodeRecord>,
}

impl From<&Membership<NodeId, NodeRecord>> for MembershipForm {
    fn from(membership: &Membership<NodeId, NodeRecord>) -> Self {
        let nodes = membership.nodes().map(|(id, record)| (*id, record.clone())).collect();
        Self { voters: membership.get_joint_config().clone(), nodes }
    }
}

impl TryFrom<MembershipForm> for Membership<NodeId, NodeRecord> {
    type Error = StorageError;

    fn try_from(form: MembershipForm) -> Result<Self, StorageError> {
        Self::new(form.voters, form.nodes)
            .map_err(|problem| StorageError::Corrupt { what: format!("a membership: {problem}") })
    }
}

/// A membership, with the position of its entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredMembershipForm {
    /// The position of the entry; `None` before the first membership.
    pub(crate) log_id: Option<LogIdForm>,
    /// The membership.
    pub(crate) membership: MembershipForm,
}

impl From<&StoredMembership> for StoredMembershipForm {
    fn from(stored: &StoredMembership) -> Self {
        Self { log_id: stored.log_id().map(LogIdForm::from), membership: stored.membership().into() }
    }
}

impl TryFrom<StoredMembershipForm> for StoredMembership {
    type Error = StorageError;

    fn try_from(form: StoredMembershipForm) -> Result<Self, StorageError> {
        Ok(Self::new(form.log_id.map(LogId::from), form.membership.try_into()?))
    }
}

/// An entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryForm {
    /// The entry's position.
    pub(crate) log_id: LogIdForm,
    /// The entry's content.
    pub(crate) payload: PayloadForm,
}

/// The content of an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PayloadForm {
    /// Nothing. A new leader starts its term with such an entry.
    Blank,
    /// A command.
    Proposal(Arc<Proposal>),
    /// The new membership.
    Membership(MembershipForm),
}

impl From<&Entry> for EntryForm {
    fn from(entry: &Entry) -> Self {
        let payload = match &entry.payload {
            EntryPayload::Blank => PayloadForm::Blank,
            EntryPayload::Normal(proposal) => PayloadForm::Proposal(proposal.clone()),
            EntryPayload::Membership(membership) => PayloadForm::Membership(membership.into()),
        };
        Self { log_id: entry.log_id.into(), payload }
    }
}

impl EntryForm {
    /// Converts this form to openraft's entry. This is not a `TryFrom`, which would conflict with one of openraft's
    /// implementations.
    pub(crate) fn into_entry(self) -> Result<Entry, StorageError> {
        let payload = match self.payload {
            PayloadForm::Blank => EntryPayload::Blank,
            PayloadForm::Proposal(proposal) => EntryPayload::Normal(proposal),
            PayloadForm::Membership(membership) => EntryPayload::Membership(membership.try_into()?),
        };
        Ok(Entry { log_id: self.log_id.into(), payload })
    }
}

/// Entries from the leader, or a heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppendForm {
    /// The leader's vote.
    pub(crate) vote: VoteForm,
    /// The position before the first of the entries.
    pub(crate) previous: Option<LogIdForm>,
    /// The entries. Empty for a heartbeat.
    pub(crate) entries: Vec<EntryForm>,
    /// The position up to which the log is committed.
    pub(crate) committed: Option<LogIdForm>,
}

impl From<&AppendEntriesRequest<TypeConfig>> for AppendForm {
    fn from(request: &AppendEntriesRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote.into(),
            previous: request.prev_log_id.map(LogIdForm::from),
            entries: request.entries.iter().map(EntryForm::from).collect(),
            committed: request.leader_commit.map(LogIdForm::from),
        }
    }
}

impl TryFrom<AppendForm> for AppendEntriesRequest<TypeConfig> {
    type Error = StorageError;

    fn try_from(form: AppendForm) -> Result<Self, StorageError> {
        Ok(Self {
            vote: form.vote.into(),
            prev_log_id: form.previous.map(LogId::from),
            entries: form.entries.into_iter().map(EntryForm::into_entry).collect::<Result<_, _>>()?,
            leader_commit: form.committed.map(LogId::from),
        })
    }
}

/// A follower's answer to [`AppendForm`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendedForm {
    /// The follower has stored all entries.
    All,
    /// The follower has stored the entries up to this position.
    UpTo(Option<LogIdForm>),
    /// The follower's log does not match at the position before the first entry.
    Conflict,
    /// The follower knows a newer leader or candidate.
    HigherVote(VoteForm),
}

impl From<AppendResult<TypeConfig>> for AppendedForm {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            // A follower takes all entries of a request or none.
            Ok(_) => Self::All,
            // Without the hint, the leader finds the last common entry by bisection.
            Err(AppendError::Conflict { log_id: _, hint: _ }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl AppendedForm {
    /// What this answer to `request` means to the leader; `None` if it cannot be an answer to that request.
    pub(crate) fn into_result(self, request: &AppendEntriesRequest<TypeConfig>) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            Self::All => Ok(request.entries.last().map(|last| last.log_id).or(request.prev_log_id)),
            Self::UpTo(log_id) => Ok(log_id.map(LogId::from)),
            Self::Conflict => Err(AppendError::Conflict { log_id: request.prev_log_id?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
        })
    }
}

/// A candidate's request for a vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ElectionForm {
    /// The candidate's vote.
    pub(crate) vote: VoteForm,
    /// The last position in the candidate's log.
    pub(crate) last: Option<LogIdForm>,
    /// Whether the leader has asked the candidate to take over.
    pub(crate) handed_over: bool,
}

impl From<VoteRequest<TypeConfig>> for ElectionForm {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote.into(),
            last: request.last_log_id.map(LogIdForm::from),
            handed_over: request.leadership_transfer_from.is_some(),
        }
    }
}

impl ElectionForm {
    /// Converts this form to openraft's request, for a voter whose current vote is `own`.
    ///
    /// openraft only lets a handover override the lease of the leader that asked for it. The form does not name that
    /// leader, but it led the term before the candidate's. So a late request cannot depose a newer leader.
    pub(crate) fn into_request(self, own: Vote) -> VoteRequest<TypeConfig> {
        let is_next_term = own.leader_id.term.checked_add(1) == Some(self.vote.term);
        let leadership_transfer_from = if self.handed_over && is_next_term { Some(own) } else { None };
        VoteRequest { vote: self.vote.into(), last_log_id: self.last.map(LogId::from), leadership_transfer_from }
    }
}

/// A voter's answer to [`ElectionForm`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ElectedForm {
    /// The newest vote that the voter knows.
    pub(crate) vote: VoteForm,
    /// Whether the voter grants its vote to the candidate.
    pub(crate) granted: bool,
    /// The last position in the voter's log.
    pub(crate) last: Option<LogIdForm>,
}

impl From<VoteResponse<TypeConfig>> for ElectedForm {
    fn from(response: VoteResponse<TypeConfig>) -> Self {
        Self {
            vote: response.vote.into(),
            granted: response.vote_granted,
            last: response.last_log_id.map(LogIdForm::from),
        }
    }
}

impl From<ElectedForm> for VoteResponse<TypeConfig> {
    fn from(form: ElectedForm) -> Self {
        Self { vote: form.vote.into(), vote_granted: form.granted, last_log_id: form.last.map(LogId::from) }
    }
}

/// A leader's request to a voter to take over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TransferForm {
    /// The leader's vote.
    pub(crate) from: VoteForm,
    /// The voter that should take over.
    pub(crate) to: NodeId,
    /// The log position that the voter must have reached.
    pub(crate) last: Option<LogIdForm>,
}

impl From<&TransferLeaderRequest<TypeConfig>> for TransferForm {
    fn from(request: &TransferLeaderRequest<TypeConfig>) -> Self {
        Self {
            from: (*request.from_leader()).into(),
            to: *request.to_node_id(),
            last: request.last_log_id().copied().map(LogIdForm::from),
        }
    }
}

impl From<TransferForm> for TransferLeaderRequest<TypeConfig> {
    fn from(form: TransferForm) -> Self {
        Self::new(form.from.into(), form.to, form.last.map(LogId::from))
    }
}

/// A voter's answer to [`TransferForm`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TransferredForm {
    /// The voter starts an election.
    Accepted,
    /// The voter's current vote differs from the one in the request.
    VoteChanged {
        /// The vote in the request.
        expected: VoteForm,
        /// The voter's current vote.
        actual: VoteForm,
    },
    /// The voter does not have the leader's whole log yet.
    Behind {
        /// The last position in the leader's log.
        expected: Option<LogIdForm>,
        /// The last position in the voter's log.
        actual: Option<LogIdForm>,
    },
}

impl From<TransferLeaderResponse<TypeConfig>> for TransferredForm {
    fn from(response: TransferLeaderResponse<TypeConfig>) -> Self {
        match response {
            Ok(()) => Self::Accepted,
            Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                Self::VoteChanged { expected: expected.into(), actual: actual.into() }
            }
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
                Self::Behind { expected: expected.map(LogIdForm::from), actual: actual.map(LogIdForm::from) }
            }
        }
    }
}

impl From<TransferredForm> for TransferLeaderResponse<TypeConfig> {
    fn from(form: TransferredForm) -> Self {
        match form {
            TransferredForm::Accepted => Ok(()),
            TransferredForm::VoteChanged { expected, actual } => {
                Err(TransferLeaderError::VoteChanged { expected: expected.into(), actual: actual.into() })
            }
            TransferredForm::Behind { expected, actual } => Err(TransferLeaderError::LogNotFlushed {
                expected: expected.map(LogId::from),
                actual: actual.map(LogId::from),
            }),
        }
    }
}
