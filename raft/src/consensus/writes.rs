//! Proposes changes to the leader, and waits until they are applied.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ClientWriteError, RaftError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use uuid::Uuid;

use super::retries::Retries;
use super::{Consensus, ELECTION_TIMEOUT, ProposeError, WholeState as _};
use crate::actor;
use crate::answer::{Answer, Refusal};
use crate::command::{Command, Proposal};
use crate::level;
use crate::machine::spawn_blocking;
use crate::marks;
use crate::member::NodeId;
use crate::network::{Call, CallError, ProposeReply};
use crate::receipts::{OpenReceipt, Receipt, ReceiptObserver};
use crate::rules::Quota;

/// How often to check, during a call to the leader, whether it is still reachable.
const LEADER_WATCHED_EVERY: Duration = Duration::from_millis(100);

/// How long to wait for a higher level. A new cluster reaches it within a few seconds.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a delete waits for the reachable nodes to apply it.
const APPLIED_EVERYWHERE_TIMEOUT: Duration = Duration::from_secs(2);

impl Consensus {
    /// Reports the proposals of this node from now on. Only the first call has an effect.
    pub fn observe_proposals(&self, observer: ReceiptObserver) {
        let _ = self.inner.observer.set(observer);
    }

    /// Proposes a command to the leader, which may be this node. Retries under the same request id until the command is
    /// applied, for up to ten seconds. Gives up after two seconds without a quorum.
    pub async fn propose(&self, request_id: Uuid, command: Command) -> Result<Answer, ProposeError> {
        let level = command.level().min(level::FLOOR);
        // Waiting is of no use if an operator has to act, and the nodes that ask this one for cached images would wait too.
        if self.level() < level && (self.why_below_floor().is_some() || !self.reaches_level(level).await) {
            return Err(ProposeError::NoQuorum);
        }
        let proposal = Arc::new(Proposal {
            request_id: marks::marked_id(request_id, &command),
            base_index: self.applied_index(),
            time_ms: 0,
            actor: actor::current().to_string(),
            command,
        });
        let mut open = OpenReceipt::new(&self.inner.observer, &proposal);
        let mut sent = false;
        let began = Instant::now();
        let attempts = async {
            let mut retries = Retries::new(self);
            while self.is_in_touch() {
                if let Some(answer) = self.attempt(&proposal, &mut sent).await {
                    return Some(answer);
                }
                retries.pause().await;
            }
            None
        };
        let answer = tokio::select! {
            answer = tokio::time::timeout(ELECTION_TIMEOUT, attempts) => answer.ok().flatten(),
            () = self.touch_lost() => None,
        };
        match &answer {
            Some(Answer { revision, result: Ok(_) }) => {
                open.receipt = Some(Receipt::Applied(*revision));
                marks::note_accepted(proposal.request_id, *revision);
            }
            None if sent => {}
            _ => open.receipt = None,
        }
        drop(open);
        self.inner.latencies.proposal.observe(began.elapsed());
        if let Some(Answer { revision, result: Ok(_) }) = &answer
            && !self.wait_for_second_zone(&proposal.command, *revision).await
        {
            return Err(ProposeError::OutcomeUnknown);
        }
        let mut answer = answer.ok_or(if sent { ProposeError::OutcomeUnknown } else { ProposeError::NoQuorum })?;
        if let Err(refusal) = answer.result {
            answer.result = Err(self.explained(refusal).await);
        }
        Ok(answer)
    }

    /// Adds to the refusal by a quota when there will be room, if only waiting helps. Other refusals are returned as
    /// they are.
    pub async fn explained(&self, mut refusal: Refusal) -> Refusal {
        if let Refusal::QuotaExceeded { repositories, limit_bytes, needed_bytes, expected_room, .. } = &mut refusal {
            let quota = Quota { repositories: repositories.clone(), bytes: *limit_bytes };
            let registry = self.registry().clone();
            let rules = self.rules();
            let needed_bytes = *needed_bytes;
            let now_ms = self.now_ms();
            let search = spawn_blocking(move || registry.expected_room(&rules, &quota, needed_bytes, now_ms));
            // The refusal holds without the time.
            *expected_room = search.await.ok().and_then(Result::ok).flatten();
        }
        refusal
    }

    /// Makes one attempt to propose a command. `None` means that the caller should retry. Sets `sent` once the proposal
    /// may have reached a leader.
    async fn attempt(&self, proposal: &Arc<Proposal>, sent: &mut bool) -> Option<Answer> {
        let leader = self.leader()?;
        if leader == self.node_id() {
            *sent = true;
            return match self.propose_here(Proposal::clone(proposal)).await {
                ProposeReply::Answered(answer) => Some(answer),
                ProposeReply::NotLeader(_) | ProposeReply::Unknown => None,
            };
        }

        let proposals = self.inner.queues.read().clone()?.proposals;
        // Set before the call, because this future may be dropped while the proposal is on its way.
        let was_sent = *sent;
        *sent = true;
        match proposals.submit(proposal.clone()).await {
            Ok(ProposeReply::Answered(answer)) => Some(answer),
            Ok(ProposeReply::NotLeader(_) | ProposeReply::Unknown)
            | Err(CallError::NoAnswer(_) | CallError::Unreadable(_)) => None,
            Err(CallError::Unreachable(_) | CallError::Refused { .. }) => {
                *sent = was_sent;
                None
            }
        }
    }

    /// Sends proposals to the leader if it is another node. The replies are in the same order.
    pub(super) async fn forward(&self, proposals: Vec<Arc<Proposal>>) -> Result<Vec<ProposeReply>, CallError> {
        let leader = self.leader().filter(|leader| *leader != self.node_id());
        let leader = leader.ok_or_else(|| CallError::Unreachable("no other node leads".into()))?;
        let proposals: Vec<&Proposal> = proposals.iter().map(Arc::as_ref).collect();
        self.ask_leader(leader, Call::Propose, &proposals).await
    }

    /// Calls the leader. Gives up if it becomes unreachable or another node takes over.
    pub(super) async fn ask_leader<Q: Serialize, A: DeserializeOwned>(
        &self,
        leader: NodeId,
        call: Call,
        request: &Q,
    ) -> Result<A, CallError> {
        let address = self.address_of(leader).ok_or_else(|| CallError::Unreachable("not a member".into()))?;
        let unreachable = async {
            while self.reachable(leader) {
                tokio::time::sleep(LEADER_WATCHED_EVERY).await;
            }
        };
        let mut roles = self.inner.raft.server_metrics();
        let deposed = roles.wait_until(|roles| roles.current_leader != Some(leader));
        tokio::select! {
            answer = self.inner.client.call(&address, Some(leader), call, request, ELECTION_TIMEOUT) => answer,
            () = unreachable => Err(CallError::NoAnswer("the leader became unreachable".into())),
            _ = deposed => Err(CallError::NoAnswer("the leader changed".into())),
        }
    }

    /// Proposes a command if this node is the leader.
    pub(crate) async fn propose_here(&self, mut proposal: Proposal) -> ProposeReply {
        let Some(time_ms) = self.stamp_ms() else { return ProposeReply::NotLeader(None) };
        proposal.time_ms = time_ms;
        match self.inner.raft.client_write(Arc::new(proposal)).await {
            Ok(written) => ProposeReply::Answered(written.data),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                ProposeReply::NotLeader(forward.leader_id)
            }
            Err(problem) => {
                tracing::debug!(error = %problem, "the outcome of a proposal is unknown");
                ProposeReply::Unknown
            }
        }
    }

    fn address_of(&self, id: NodeId) -> Option<String> {
        self.members().iter().find(|member| member.id == id).map(|member| member.record.peer_address.clone())
    }

    /// Waits until this node has applied an index. Returns `false` if that takes longer than `limit`.
    pub async fn wait_applied(&self, index: u64, limit: Duration) -> bool {
        let mut progress = self.inner.watches.progress.clone();
        let applied = progress.wait_for(|progress| progress.index >= index);
        matches!(tokio::time::timeout(limit, applied).await, Ok(Ok(_)))
    }

    /// Waits until the state has at least this level. Returns `false` if some members do not support it.
    pub async fn reaches_level(&self, level: u32) -> bool {
        let mut progress = self.inner.watches.progress.clone();
        let reached = progress.wait_for(|progress| progress.level >= level);
        matches!(tokio::time::timeout(LEVEL_TIMEOUT, reached).await, Ok(Ok(_)))
    }

    /// Waits up to two seconds until every reachable member has applied an index. Returns the names of the members that
    /// did not confirm it.
    ///
    /// Deletes need this: no node may still find the content afterwards, and a lookup by digest that succeeds locally
    /// asks no other node. Changes of permissions need it for the same reason.
    pub async fn wait_applied_everywhere(&self, index: u64) -> Vec<String> {
        let members = self.members();
        let limit_ms = APPLIED_EVERYWHERE_TIMEOUT.as_millis() as u64;
        let asked = members.iter().map(|member| async move {
            if member.id == self.node_id() {
                return self.wait_applied(index, APPLIED_EVERYWHERE_TIMEOUT).await;
            }
            if !self.reachable(member.id) {
                return self.has_left(member);
            }
            let address = &member.record.peer_address;
            let request = (index, limit_ms);
            let reply: Result<bool, CallError> = self
                .inner
                .client
                .call(address, Some(member.id), Call::WaitApplied, &request, APPLIED_EVERYWHERE_TIMEOUT)
                .await;
            let has_applied = matches!(reply, Ok(true));
            if !has_applied {
                tracing::warn!(
                    node_id = format!("{:012x}", member.id),
                    log_index = index,
                    "a node did not apply a change in time"
                );
            }
            has_applied
        });
        let confirmed = futures::future::join_all(asked).await;
        let silent = members.iter().zip(confirmed).filter(|(_, has_confirmed)| !has_confirmed);
        silent.map(|(member, _)| member.record.name.clone()).collect()
    }
}
