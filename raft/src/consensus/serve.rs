//! The server side of the peer port: takes and returns encoded bytes. `src/node/cluster` mounts it.

use std::net::IpAddr;
use std::time::Duration;

use flotilla_storage::StorageError;
use futures::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::VoteRequest;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::moving::ANSWER_LIMIT;
use super::{Consensus, Removal};
use crate::command::Proposal;
use crate::member::NodeId;
use crate::network::{Call, JoinReply, JoinRequest, ProposeReply, ReadIndexReply, RemoveReply};
use crate::types::TypeConfig;
use crate::wire::forms::{AppendForm, AppendedForm, ElectedForm, ElectionForm, TransferForm, TransferredForm};
use crate::wire::{self, Kind};

/// How long a caller may wait for an index to be applied.
const WAIT_APPLIED_MAX: Duration = Duration::from_secs(10);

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

fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, ServeError> {
    wire::decode(Kind::Request, body).map_err(unreadable)
}

pub(super) fn unreadable(problem: StorageError) -> ServeError {
    ServeError::Unreadable(problem.to_string())
}

fn written<T: Serialize>(answer: &T) -> Result<Vec<u8>, ServeError> {
    wire::encode(Kind::Response, answer).map_err(|problem| ServeError::Stopped(problem.to_string()))
}

pub(super) fn stopped(problem: impl std::fmt::Display) -> ServeError {
    ServeError::Stopped(problem.to_string())
}

impl Consensus {
    /// Answers one call on the peer port. `from` is where its connection comes from.
    pub async fn serve(&self, call: Call, body: &[u8], from: Option<IpAddr>) -> Result<Vec<u8>, ServeError> {
        if !call.is_answered_while_held() && self.is_held() {
            return Err(ServeError::Held);
        }
        let raft = self.raft();
        match call {
            Call::Append => {
                self.called_by_leader();
                let request = read::<AppendForm>(body)?.try_into().map_err(unreadable)?;
                written(&AppendedForm::from(raft.append_entries(request).await.map_err(stopped)?))
            }
            Call::Vote => {
                let request = self.election(body)?;
                written(&ElectedForm::from(raft.vote(request).await.map_err(stopped)?))
            }
            Call::PreVote => {
                let request = self.election(body)?;
                written(&ElectedForm::from(raft.pre_vote(request).await.map_err(stopped)?))
            }
            Call::Transfer => {
                let request = read::<TransferForm>(body)?.into();
                written(&TransferredForm::from(raft.handle_transfer_leader(request).await.map_err(stopped)?))
            }
            Call::Propose => {
                let proposals: Vec<Proposal> = read(body)?;
                written::<Vec<ProposeReply>>(&join_all(proposals.into_iter().map(|one| self.propose_here(one))).await)
            }
            Call::ReadIndex => written::<ReadIndexReply>(&self.read_index_here().await),
            Call::Ping => written(&self.pong(read(body)?)),
            Call::LogReport => written(&self.log_reported(read(body)?)),
            Call::Checksums => written(&self.checksums()),
            Call::WaitApplied => {
                let (index, limit_ms): (u64, u64) = read(body)?;
                written(&self.wait_applied(index, Duration::from_millis(limit_ms).min(WAIT_APPLIED_MAX)).await)
            }
            Call::Identity => written(&self.identity()),
            Call::Introduce => written(&self.introduced(read(body)?, from).await),
            Call::Members => {
                let progress = self.inner.watches.progress.borrow().clone();
                written(&(progress.index, progress.members.to_vec()))
            }
            Call::Reach => {
                let found = self.identity_of(&read::<String>(body)?, ANSWER_LIMIT).await;
                written(&found.map_err(|error| error.to_string()))
            }
            Call::Announce => written(&self.announced(read(body)?).await),
            Call::ConfirmMove => written(&self.move_confirmed()),
            Call::Join => written::<JoinReply>(&self.take_in(read::<JoinRequest>(body)?).await),
            Call::Remove => {
                let (id, how): (NodeId, Removal) = read(body)?;
                written::<RemoveReply>(&self.remove_here(id, how).await)
            }
            Call::CopyBegin => {
                let (copy, head) = read(body)?;
                written(&self.copy_begins(copy, head).await?)
            }
            Call::CopyRows => {
                self.called_by_leader();
                let (copy, number, rows) = read(body)?;
                written(&self.copy_goes_on(copy, number, rows).await?)
            }
            Call::CopyEnd => written(&self.copy_ends(read(body)?).await?),
        }
    }

    /// A request for a vote. A candidate that lacks a part of the log that it had confirmed counts as one without a log, so
    /// that it cannot win.
    fn election(&self, body: &[u8]) -> Result<VoteRequest<TypeConfig>, ServeError> {
        let mut request: ElectionForm = read(body)?;
        let confirmed = self.inner.confirmed.index(request.vote.node);
        request.last = request.last.filter(|last| last.index >= confirmed);
        let own = self.raft().metrics().borrow_watched().vote;
        Ok(request.into_request(own))
    }
}
