//! The follower's side of a copy of the state. The leader's side is `network/snapshot_copy.rs`.

use flotilla_storage::{Install, Rows, StorageError};
use tokio::time::Instant;
use uuid::Uuid;

use super::Consensus;
use super::serve::{ServeError, stopped};
use crate::machine::{StateRows, spawn_blocking};
use crate::network::{COPY_SILENCE_MAX, CopyReply};
use crate::state_store::Applied;
use crate::state_store::snapshot::{Received, Snapshot, SnapshotRows};
use crate::types::Vote;
use crate::wire::forms::VoteForm;

/// The copy of the state that this node is receiving, or has last received.
#[derive(Default)]
pub(crate) struct Receiving {
    current: Option<Incoming>,
}

struct Incoming {
    copy: Uuid,
    /// The vote of the leader that sends the copy.
    vote: Vote,
    /// The number of the next chunk.
    next_chunk: u64,
    /// When the copy was last active.
    touched: Instant,
    stage: CopyStage,
}

enum CopyStage {
    /// The copy accepts more rows.
    Open(Box<dyn Install>),
    /// A step is running or has failed.
    Unavailable,
    /// All rows are installed. The vote is the answer to the last call, which the leader may repeat.
    Installed(VoteForm),
}

impl Receiving {
    /// Abandons a copy if its leader went away, because it uses disk space.
    pub(crate) fn discard_if_stalled(&mut self) {
        if self.current.as_ref().is_some_and(|incoming| incoming.touched.elapsed() > 2 * COPY_SILENCE_MAX) {
            self.discard();
        }
    }

    /// Drops the copy on another thread, because that deletes its files.
    fn discard(&mut self) {
        if let Some(incoming) = self.current.take() {
            spawn_blocking(move || drop(incoming));
        }
    }

    /// Returns the current copy if it has this id, and records that it is still active.
    fn touch(&mut self, copy: Uuid) -> Option<&mut Incoming> {
        let incoming = self.current.as_mut().filter(|incoming| incoming.copy == copy)?;
        incoming.touched = Instant::now();
        Some(incoming)
    }
}

impl Consensus {
    /// Prepares to receive the rows of a copy. The leader may repeat this call.
    pub(super) async fn begin_copy(&self, copy: Uuid, vote: VoteForm) -> Result<CopyReply, ServeError> {
        let vote = Vote::from(vote);
        let mut receiving = self.inner.receiving.lock().await;
        if receiving.touch(copy).is_some() {
            return Ok(CopyReply::Taken);
        }
        // A leader may replace its own copy or that of an older leader, but not the open copy of a newer leader.
        if let Some(current) = &receiving.current
            && matches!(current.stage, CopyStage::Open(_))
            && current.vote > vote
        {
            return Ok(CopyReply::Other);
        }

        receiving.discard();
        let store: StateRows = self.inner.metadata.clone();
        let install = spawn_blocking(move || store.begin_install()).await.map_err(stopped)?.map_err(stopped)?;
        let stage = CopyStage::Open(install);
        receiving.current = Some(Incoming { copy, vote, next_chunk: 0, touched: Instant::now(), stage });
        Ok(CopyReply::Taken)
    }

    /// Stores the chunk with this number. A repeated chunk is ignored, and a gap in the numbers ends the copy.
    pub(super) async fn store_chunk(&self, copy: Uuid, number: u64, rows: Rows) -> Result<CopyReply, ServeError> {
        let mut receiving = self.inner.receiving.lock().await;
        let Some(incoming) = receiving.touch(copy) else { return Ok(CopyReply::Other) };
        if number < incoming.next_chunk {
            return Ok(CopyReply::Taken);
        }
        let CopyStage::Open(mut install) = std::mem::replace(&mut incoming.stage, CopyStage::Unavailable) else {
            return Ok(CopyReply::Other);
        };
        if number > incoming.next_chunk {
            return Ok(CopyReply::Other);
        }

        let put = move || {
            install.put(&rows)?;
            Ok::<_, StorageError>(install)
        };
        let install = spawn_blocking(put).await.map_err(stopped)?.map_err(stopped)?;
        incoming.stage = CopyStage::Open(install);
        incoming.next_chunk = number + 1;
        Ok(CopyReply::Taken)
    }

    /// Installs the received rows as this node's state.
    pub(super) async fn finish_copy(&self, copy: Uuid) -> Result<CopyReply, ServeError> {
        let mut receiving = self.inner.receiving.lock().await;
        let Some(incoming) = receiving.touch(copy) else { return Ok(CopyReply::Other) };
        let install = match std::mem::replace(&mut incoming.stage, CopyStage::Unavailable) {
            CopyStage::Open(install) => install,
            CopyStage::Unavailable => return Ok(CopyReply::Other),
            CopyStage::Installed(vote) => {
                incoming.stage = CopyStage::Installed(vote);
                return Ok(CopyReply::Installed(vote));
            }
        };

        let vote = incoming.vote;
        let load_applied = move || {
            let applied = Applied::load(|key| install.get(key))?;
            Ok::<_, StorageError>((applied, install))
        };
        let (applied, install) = spawn_blocking(load_applied).await.map_err(stopped)?.map_err(stopped)?;
        let received = Received::new(install);
        // openraft stops if a snapshot is newer than the vote of its sender. That happens if the sender has lost its
        // leadership during the copy, and has applied more entries as a follower.
        if applied.log_id.is_some_and(|last| last.committed_leader_id() > vote.leader_id()) {
            return Ok(CopyReply::Other);
        }

        let snapshot = Snapshot { meta: applied.meta(), snapshot: SnapshotRows::Received(received) };
        let response = self.inner.raft.install_full_snapshot(vote, snapshot).await.map_err(stopped)?;
        let vote = VoteForm::from(response.vote);
        incoming.stage = CopyStage::Installed(vote);
        incoming.touched = Instant::now();
        Ok(CopyReply::Installed(vote))
    }
}
