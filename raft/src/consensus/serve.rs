//! The server side of the peer port: takes and returns encoded bytes. `src/server/peer_api/raft.rs` mounts it.

use std::net::IpAddr;
use std::time::Duration;

use flotilla_storage::StorageError;
use futures::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::moving::ANSWER_TIMEOUT;
use super::{Consensus, Removal};
use crate::command::Proposal;
use crate::member::NodeId;
use crate::network::{Call, JoinReply, JoinRequest, ProposeReply, ReadIndexReply, RemoveReply};
use crate::types::TypeConfig;
use crate::wire::forms::{
    AppendForm, AppendedForm, ElectedForm, ElectionForm, TransferForm, TransferredForm, VoteForm,
};
use crate::wire::{self, Kind};

/// How long a caller may wait for an index to be applied.
const WAIT_APPLIED_MAX: Duration = Duration::from_secs(10);

/// Where a call comes from.
#[derive(Debug, Clone, Copy)]
pub struct Caller {
    /// The IP address of the other side.
    pub address: Option<IpAddr>,
    /// Tells the call's connection from all others. Report its end to [`Consensus::connection_closed`].
    pub connection: u64,
}

/// Why a request on the peer port has no answer.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The request cannot be decoded. HTTP 400.
    #[error("unreadable: {0}")]
    Unreadable(String),
    /// This node is stopping. HTTP 503.
    #[error("this node has stopped: {0}")]
    Stopped(String),
    /// This node has moved, and does not answer for its id yet. HTTP 503.
    #[error("it has another `peer_advertise` now, and is not accepted yet")]
    Held,
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, ServeError> {
    wire::decode(Kind::Request, body).map_err(unreadable)
}

pub(super) fn unreadable(problem: StorageError) -> ServeError {
    ServeError::Unreadable(problem.to_string())
}

fn encode<T: Serialize>(answer: &T) -> Result<Vec<u8>, ServeError> {
    wire::encode(Kind::Response, answer).map_err(|problem| ServeError::Stopped(problem.to_string()))
}

pub(super) fn stopped(problem: impl std::fmt::Display) -> ServeError {
    ServeError::Stopped(problem.to_string())
}

impl Consensus {
    /// Answers one call on the peer port.
    pub async fn serve(&self, call: Call, body: &[u8], from: Caller) -> Result<Vec<u8>, ServeError> {
        if !call.is_answered_while_held() && self.is_held() {
            return Err(ServeError::Held);
        }
        let raft = &self.inner.raft;
        match call {
            Call::Append => {
                self.called_by_leader();
                let request: AppendEntriesRequest<TypeConfig> =
                    decode::<AppendForm>(body)?.try_into().map_err(unreadable)?;
                self.check_same_history(&request)?;
                self.note_leader_call(request.vote, from.connection);
                encode(&AppendedForm::from(raft.append_entries(request).await.map_err(stopped)?))
            }
            Call::Vote => {
                let request = self.vote_request(body)?;
                encode(&ElectedForm::from(raft.vote(request).await.map_err(stopped)?))
            }
            Call::PreVote => {
                let request = self.vote_request(body)?;
                encode(&ElectedForm::from(raft.pre_vote(request).await.map_err(stopped)?))
            }
            Call::Transfer => {
                let request = decode::<TransferForm>(body)?.into();
                encode(&TransferredForm::from(raft.handle_transfer_leader(request).await.map_err(stopped)?))
            }
            Call::Propose => {
                let proposals: Vec<Proposal> = decode(body)?;
                let replies = join_all(proposals.into_iter().map(|proposal| self.propose_here(proposal))).await;
                encode::<Vec<ProposeReply>>(&replies)
            }
            Call::ReadIndex => encode::<ReadIndexReply>(&self.read_index_here().await),
            Call::Ping => {
                let caller = decode(body)?;
                self.note_call(caller);
                encode(&self.pong(caller))
            }
            Call::Vitals => {
                let (caller, vitals) = decode(body)?;
                self.note_call(caller);
                self.note_vitals(caller, vitals);
                encode(&(self.pong(caller), self.own_vitals()))
            }
            Call::Testify => encode(&self.testify(decode::<VoteForm>(body)?.into())),
            Call::LogReport => encode(&self.log_reported(decode(body)?)),
            Call::Checksums => encode(&self.checksums()),
            Call::WaitApplied => {
                let (index, limit_ms): (u64, u64) = decode(body)?;
                let limit = Duration::from_millis(limit_ms).min(WAIT_APPLIED_MAX);
                encode(&self.wait_applied(index, limit).await)
            }
            Call::Identity => encode(&self.identity()),
            Call::Introduce => encode(&self.introduced(decode(body)?, from.address).await),
            Call::Members => {
                let progress = self.inner.watches.progress.borrow().clone();
                encode(&(progress.index, progress.members.to_vec()))
            }
            Call::Reach => {
                let found = self.identity_of(&decode::<String>(body)?, ANSWER_TIMEOUT).await;
                encode(&found.map_err(|error| error.to_string()))
            }
            Call::Announce => encode(&self.announced(decode(body)?).await),
            Call::ConfirmMove => encode(&self.move_confirmed()),
            Call::Join => encode::<JoinReply>(&self.add_learner(decode::<JoinRequest>(body)?).await),
            Call::Remove => {
                let (id, how): (NodeId, Removal) = decode(body)?;
                encode::<RemoveReply>(&self.remove_here(id, how).await)
            }
            Call::CopyBegin => {
                let (copy, vote) = decode(body)?;
                encode(&self.begin_copy(copy, vote).await?)
            }
            Call::CopyRows => {
                self.called_by_leader();
                let (copy, number, rows) = decode(body)?;
                encode(&self.store_chunk(copy, number, rows).await?)
            }
            Call::CopyEnd => encode(&self.finish_copy(decode(body)?).await?),
        }
    }

    /// Decodes a request for a vote. A candidate that lacks a part of the log that it had confirmed counts as one
    /// without a log, so that it cannot win.
    fn vote_request(&self, body: &[u8]) -> Result<VoteRequest<TypeConfig>, ServeError> {
        let mut request: ElectionForm = decode(body)?;
        let confirmed = self.inner.confirmed.index(request.vote.node);
        request.last = request.last.filter(|last| last.index >= confirmed);
        let own = self.inner.raft.metrics().borrow_watched().vote;
        Ok(request.into_request(own))
    }
}
