//! Linearizable reads with the leader's read index (Raft dissertation, §6.4).

use flotilla_storage::planted::Bug;
use openraft::errors::RaftError;
use openraft::raft::ReadPolicy;
use tokio::time::Instant;

use super::retries::Retries;
use super::{Consensus, ELECTION_TIMEOUT, ReadError};
use crate::network::{Call, ReadIndexReply};

impl Consensus {
    /// Returns once the local state contains everything that was committed before the call.
    ///
    /// # Errors
    /// Returns [`ReadError::NoQuorum`] at once if there is no quorum or this node is cut off from it, and after ten
    /// seconds without a leader.
    pub async fn read_barrier(&self) -> Result<(), ReadError> {
        if !self.is_in_touch() {
            return Err(ReadError::NoQuorum);
        }
        if Bug::ReadWithoutBarrier.is_planted() {
            return Ok(());
        }

        let gate = self.inner.queues.read().clone().ok_or(ReadError::Stopped)?.reads;
        let barrier = async {
            let index = gate.index().await?;
            if self.wait_applied(index, ELECTION_TIMEOUT).await { Ok(()) } else { Err(ReadError::NoQuorum) }
        };
        let began = Instant::now();
        let passed = tokio::select! {
            result = tokio::time::timeout(ELECTION_TIMEOUT, barrier) => result.unwrap_or(Err(ReadError::NoQuorum)),
            () = self.touch_lost() => Err(ReadError::NoQuorum),
        };
        self.inner.latencies.read_barrier.observe(began.elapsed());
        passed
    }

    /// Gets a read index from the leader, which may be this node.
    pub(super) async fn read_index(&self) -> Result<u64, ReadError> {
        let attempts = async {
            let mut retries = Retries::new(self);
            while self.is_in_touch() {
                if let Some(index) = self.ask_read_index().await {
                    return Ok(index);
                }
                retries.pause().await;
            }
            Err(ReadError::NoQuorum)
        };
        tokio::time::timeout(ELECTION_TIMEOUT, attempts).await.unwrap_or(Err(ReadError::NoQuorum))
    }

    async fn ask_read_index(&self) -> Option<u64> {
        let leader = self.leader()?;
        let reply = if leader == self.node_id() {
            self.read_index_here().await
        } else {
            self.ask_leader(leader, Call::ReadIndex, &()).await.ok()?
        };
        match reply {
            ReadIndexReply::Index(index) => Some(index),
            ReadIndexReply::NotLeader(_) | ReadIndexReply::NoQuorum => None,
        }
    }

    /// The read index, if this node is the leader. A majority confirms its leadership after the call has begun.
    pub(crate) async fn read_index_here(&self) -> ReadIndexReply {
        match self.inner.raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(linearizer) => ReadIndexReply::Index(linearizer.read_log_id().index()),
            Err(RaftError::APIError(openraft::errors::LinearizableReadError::ForwardToLeader(forward))) => {
                ReadIndexReply::NotLeader(forward.leader_id)
            }
            Err(_) => ReadIndexReply::NoQuorum,
        }
    }
}
