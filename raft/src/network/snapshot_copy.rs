//! Sends a copy of the state to a follower, as a series of calls with checksums: first the leader's vote, then numbered
//! chunks of rows, then the end. A call that fails is repeated, so an interrupted copy continues where it stopped. A
//! new leader starts a new copy.
//!
//! The leader continues to apply entries in the meantime, so the copy ends at a later log id than the one that openraft
//! asked for (docs/adr/0011). One of the rows contains this log id.

use std::fmt::Display;
use std::time::Duration;

use flotilla_storage::planted::Bug;
use openraft::raft::SnapshotResponse;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use uuid::Uuid;

use super::{Call, CallError, Pong, RaftClient};
use crate::machine::{StateRows, spawn_blocking};
use crate::member::NodeId;
use crate::types::{TypeConfig, Vote};
use crate::wire::forms::VoteForm;

/// The size of a chunk of rows, in bytes.
const CHUNK_BYTES: usize = 512 << 10;

/// How long one call may take. The follower syncs from time to time.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// How long the follower may take to sync all rows and install them.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// How long a node may be silent before a copy to it is abandoned.
pub(crate) const COPY_SILENCE_MAX: Duration = Duration::from_secs(60);

/// The pause before a failed call is repeated.
const RETRY_EVERY: Duration = Duration::from_millis(200);

/// The interval at which a node that did not accept a copy is pinged.
const PING_EVERY: Duration = Duration::from_secs(1);

/// The follower's answer to a call.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum CopyReply {
    /// The follower has stored what was sent.
    Taken,
    /// All rows are installed as the follower's state.
    Installed(VoteForm),
    /// The follower is receiving, or has received, a copy from another leader.
    Other,
}

/// The leader's side of a copy to one node.
pub(crate) struct Sender<'a> {
    pub(crate) client: &'a RaftClient,
    pub(crate) address: &'a str,
    pub(crate) to: NodeId,
}

impl Sender<'_> {
    /// Sends all rows and waits until the node has installed them.
    pub(crate) async fn send(&self, vote: Vote, state: &StateRows) -> Result<SnapshotResponse<TypeConfig>, CallError> {
        let copy = Uuid::new_v4();
        let address = self.address;
        let to = Some(self.to);
        let begin = (copy, VoteForm::from(vote));
        let begun = self.client.call(address, to, Call::CopyBegin, &begin, CALL_TIMEOUT).await;
        if !matches!(begun, Ok(CopyReply::Taken)) {
            // openraft would retry immediately, and each attempt costs a flush.
            self.wait_until_it_answers().await;
            return Err(begun.err().unwrap_or_else(other_copy));
        }

        tracing::info!(node_id = format!("{:012x}", self.to), "sending a snapshot");
        let unreadable =
            |problem: &dyn Display| CallError::NoAnswer(format!("the state cannot be read: {problem}").as_str().into());
        let mut rows = state.stream().map_err(|problem| unreadable(&problem))?;
        for number in 0_u64.. {
            let read = spawn_blocking(move || (rows.next_chunk(CHUNK_BYTES), rows));
            let (chunk, remaining_rows) = read.await.map_err(|problem| unreadable(&problem))?;
            rows = remaining_rows;
            let Some(mut chunk) = chunk.map_err(|problem| unreadable(&problem))? else { break };
            if Bug::SkipRow.is_planted() {
                chunk.pop();
            }
            self.call(Call::CopyRows, &(copy, number, chunk), CALL_TIMEOUT).await?;
        }

        match self.call(Call::CopyEnd, &copy, INSTALL_TIMEOUT).await? {
            CopyReply::Installed(vote) => Ok(SnapshotResponse::new(vote.into())),
            CopyReply::Taken | CopyReply::Other => Err(CallError::NoAnswer("the copy was not installed".into())),
        }
    }

    /// Waits until the node answers a ping: at least [`PING_EVERY`], at most [`COPY_SILENCE_MAX`].
    async fn wait_until_it_answers(&self) {
        let answers = async {
            loop {
                tokio::time::sleep(PING_EVERY).await;
                let caller = NodeId::default();
                let pong: Result<Pong, CallError> =
                    self.client.call(self.address, Some(self.to), Call::Ping, &caller, PING_EVERY).await;
                if pong.is_ok() {
                    return;
                }
            }
        };
        let _ = tokio::time::timeout(COPY_SILENCE_MAX, answers).await;
    }

    /// Makes one call of the copy. Retries connection failures for up to [`COPY_SILENCE_MAX`].
    async fn call<Q: Serialize>(&self, call: Call, request: &Q, limit: Duration) -> Result<CopyReply, CallError> {
        let mut failing_since = None;
        loop {
            let reply = self.client.call(self.address, Some(self.to), call, request, limit).await;
            match reply {
                Ok(CopyReply::Other) => return Err(other_copy()),
                Ok(reply) => return Ok(reply),
                Err(problem @ (CallError::Refused { .. } | CallError::Unreadable(_))) => return Err(problem),
                Err(problem) => {
                    let failing_for = failing_since.get_or_insert_with(Instant::now).elapsed();
                    if failing_for > COPY_SILENCE_MAX {
                        return Err(problem);
                    }
                    tracing::debug!(error = %problem, "a copy of the state was interrupted; resuming it");
                    tokio::time::sleep(RETRY_EVERY).await;
                }
            }
        }
    }
}

fn other_copy() -> CallError {
    CallError::NoAnswer("the node is receiving a copy from another leader".into())
}
