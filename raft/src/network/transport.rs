//! Implements openraft's network with calls to the peer port.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::snapshot_copy::Sender;
use super::{Call, CallError, Confirmed, RaftClient, Routes};
use crate::member::{NodeId, NodeRecord};
use crate::state_store::Counters;
use crate::state_store::snapshot::{Snapshot, SnapshotRows};
use crate::types::{TypeConfig, Vote};
use crate::wire::forms::{AppendForm, AppendedForm, ElectedForm, ElectionForm, TransferForm, TransferredForm};

/// How long a call with entries may take. It may have to wait for the follower's sync. openraft's own limit is the
/// heartbeat interval: one slow sync would cause everything to be sent again.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a heartbeat without an answer is sent within the shortest election timeout.
const HEARTBEAT_ATTEMPTS: u32 = 3;

/// After how many of the shortest election timeouts a heartbeat is given up.
const HEARTBEAT_TIMEOUT_FACTOR: u32 = 3;

/// How long a request for a vote or a handover may take. A vote waits for one sync on the other node.
const VOTE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long openraft waits before it retries an unreachable node.
const RETRY_EVERY: Duration = Duration::from_millis(200);

/// Creates connections for openraft.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) client: RaftClient,
    pub(crate) counters: Arc<Counters>,
    pub(crate) confirmed: Confirmed,
    pub(crate) routes: Routes,
    pub(crate) election_min: Duration,
}

/// The connection to one node.
pub(crate) struct Connection {
    network: Network,
    target: NodeId,
    record: NodeRecord,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: NodeId, node: &NodeRecord) -> Connection {
        Connection { network: self.clone(), target, record: node.clone() }
    }
}

impl Connection {
    async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        call: Call,
        request: &Q,
        limit: Duration,
    ) -> Result<A, RPCError<TypeConfig>> {
        let address = self.address();
        let answer =
            self.network.client.call(&address, Some(self.target), call, request, limit).await.map_err(rpc_error)?;
        if self.address() != address {
            // The process at the new address does not have what the one at the old address has confirmed.
            return Err(RPCError::Unreachable(Unreachable::from_string("it has moved during the call")));
        }
        Ok(answer)
    }

    /// Sends a call without entries. openraft sends no other heartbeat meanwhile, so one on a dead connection would
    /// cause an election. It is therefore repeated on other connections, but not cancelled: under load, its late answer
    /// is still the first.
    async fn heartbeat(&self, request: &AppendForm) -> Result<AppendedForm, RPCError<TypeConfig>> {
        let send = || self.call(Call::Append, request, self.network.election_min * HEARTBEAT_TIMEOUT_FACTOR);
        let mut first = pin!(send());
        let mut repeated = FuturesUnordered::new();
        loop {
            // Each repetition may open a connection, which an overloaded node can least afford.
            let may_repeat = repeated.len() + 1 < HEARTBEAT_ATTEMPTS as usize;
            tokio::select! {
                biased;
                answer = &mut first => return answer,
                Some(answer) = repeated.next() => if let Ok(appended) = answer {
                    return Ok(appended);
                },
                () = tokio::time::sleep(self.network.election_min / HEARTBEAT_ATTEMPTS), if may_repeat => repeated.push(send()),
            }
        }
    }

    fn address(&self) -> String {
        self.network.routes.address(self.target, &self.record)
    }

    /// The vote to pass to openraft after the target has answered this node's vote `sent` with `answered`.
    ///
    /// If `answered` is a different vote that names this node, a copy that has taken this node's place may have won it.
    /// openraft would go on leading in the copy's term, with its own log. So it gets a vote for another node in that
    /// term instead, and steps down.
    fn newer_vote(&self, sent: Vote, answered: Vote) -> Vote {
        if answered == sent || answered.leader_id.node_id != sent.leader_id.node_id {
            return answered;
        }
        Vote::new(answered.leader_id.term, self.target)
    }

    /// Asks for a vote. The vote of a node that lacks a part of the log that it had confirmed does not count: its log
    /// no longer shows which candidates have everything.
    async fn ask_for_vote(
        &self,
        call: Call,
        rpc: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        // Read before the call, because the node may confirm more in the meantime.
        let confirmed = self.network.confirmed.index(self.target);
        let mut elected = self.call::<_, ElectedForm>(call, &ElectionForm::from(rpc), VOTE_TIMEOUT).await?;
        if elected.last.map_or(0, |last| last.index) < confirmed {
            self.network.confirmed.set_lost(self.target, true);
            elected.granted = false;
        }
        Ok(elected.into())
    }
}

/// Converts the error of a call for openraft. A node that cannot be reached or refuses the call, for example because it
/// is not the intended one, counts as unreachable, so that openraft retries with pauses.
fn rpc_error(problem: CallError) -> RPCError<TypeConfig> {
    match problem {
        CallError::Unreachable(_) | CallError::Refused { .. } => RPCError::Unreachable(Unreachable::new(&problem)),
        CallError::NoAnswer(_) | CallError::Unreadable(_) => RPCError::Network(NetworkError::new(&problem)),
    }
}

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = SnapshotRows;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let term = rpc.vote.leader_id.term;
        let confirmed = self.network.confirmed.expected(self.target, term);
        let request = AppendForm::from(&rpc);
        let appended = if rpc.entries.is_empty() {
            self.heartbeat(&request).await?
        } else {
            self.call(Call::Append, &request, APPEND_TIMEOUT).await?
        };
        let previous = rpc.prev_log_id.map_or(0, |previous| previous.index);

        // The range begins at 1, because 0 means that nothing is known about the node's log.
        if appended == AppendedForm::Conflict && (1..=confirmed).contains(&previous) {
            // openraft would repeat the same request at once, forever.
            self.network.confirmed.set_lost(self.target, true);
            return Err(RPCError::Unreachable(Unreachable::from_string("it lacks log entries that it had confirmed")));
        }
        if appended == AppendedForm::All {
            let last_index = rpc.entries.last().map_or(previous, |last| last.log_id.index);
            self.network.confirmed.matched(self.target, term, last_index);
        }

        match appended.into_result(&rpc) {
            Some(Err(AppendError::HigherVote(vote))) => {
                Ok(Err(AppendError::HigherVote(self.newer_vote(rpc.vote, vote))))
            }
            Some(result) => Ok(result),
            None => Err(RPCError::Network(NetworkError::from_string("it reports a conflict before the first entry"))),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_for_vote(Call::Vote, rpc).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_for_vote(Call::PreVote, rpc).await
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self.call::<_, TransferredForm>(Call::Transfer, &TransferForm::from(&req), VOTE_TIMEOUT).await?.into())
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + openraft::OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotRows::State(state) = snapshot.snapshot else {
            return Err(StreamingError::Network(NetworkError::from_string("this snapshot has no rows to send")));
        };
        let address = self.address();
        // Ends the copy if the member moves. Otherwise, the copy would wait a minute for the old address.
        let moved = async {
            while self.address() == address {
                tokio::time::sleep(RETRY_EVERY).await;
            }
        };
        let sender = Sender { client: &self.network.client, address: &address, to: self.target };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            () = moved => Err(StreamingError::Unreachable(Unreachable::from_string("it has moved during the copy"))),
            sent = sender.send(vote, &state) => {
                let response = sent.map_err(|problem| StreamingError::from(rpc_error(problem)))?;
                let index = match snapshot.meta.last_log_id {
                    Some(last) if response.vote == vote => last.index,
                    _ => 0,
                };
                self.network.confirmed.matched(self.target, vote.leader_id.term, index);
                self.network.counters.sent.fetch_add(1, Ordering::Relaxed);
                Ok(SnapshotResponse::new(self.newer_vote(vote, response.vote)))
            }
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RETRY_EVERY)))
    }
}
