//! The follower's side of a copy of the state. The leader's side is `network/snapshot_copy.rs`.

use flotilla_storage::{Install, Rows, StorageError};
use tokio::time::Instant;
use uuid::Uuid;

use super::Consensus;
use super::serve::{ServeError, stopped};
use crate::machine::{StateRows, spawn_blocking};
use crate::network::{COPY_SILENCE_MAX, CopyReply};
use crate::state_store::Applied;
use crate::state_store::snapshot::{Copy, Received, Snapshot};
use crate::types::Vote;
use crate::wire::forms::VoteForm;

/// The current or last copy.
#[derive(Default)]
pub(crate) struct Receiving(Option<Incoming>);

struct Incoming {
    copy: Uuid,
    /// The vote of the leader that sends the copy.
    vote: Vote,
    /// The number of the next chunk.
    next: u64,
    touched: Instant,
    rows: Taken,
}

enum Taken {
    Some(Box<dyn Install>),
    /// A step is running or has failed.
    Nothing,
    /// Everything is installed. This is the answer to the last call, which may be repeated.
    All(VoteForm),
}

impl Receiving {
    /// Abandons a copy if its leader went away, because it uses disk space.
    pub(crate) fn forget_broken(&mut self) {
        if self.0.as_ref().is_some_and(|incoming| incoming.touched.elapsed() > 2 * COPY_SILENCE_MAX) {
            self.forget();
        }
    }

    /// Drops the copy on another thread, because that deletes its files.
    fn forget(&mut self) {
        if let Some(incoming) = self.0.take() {
            spawn_blocking(move || drop(incoming));
        }
    }

    fn of(&mut self, copy: Uuid) -> Option<&mut Incoming> {
        let incoming = self.0.as_mut().filter(|incoming| incoming.copy == copy)?;
        incoming.touched = Instant::now();
        Some(incoming)
    }
}

impl Consensus {
    pub(super) async fn copy_begins(&self, copy: Uuid, vote: VoteForm) -> Result<CopyReply, ServeError> {
        let vote = Vote::from(vote);
        let mut receiving = self.receiving().lock().await;
        if receiving.of(copy).is_some() {
            return Ok(CopyReply::Taken);
        }
        // A leader may replace its own copy, and a newer leader that of an older one.
        if receiving.0.as_ref().is_some_and(|current| matches!(current.rows, Taken::Some(_)) && current.vote > vote) {
            return Ok(CopyReply::Other);
        }
        receiving.forget();
        let store: StateRows = self.metadata().clone();
        let install = spawn_blocking(move || store.begin_install()).await.map_err(stopped)?.map_err(stopped)?;
        let rows = Taken::Some(install);
        receiving.0 = Some(Incoming { copy, vote, next: 0, touched: Instant::now(), rows });
        Ok(CopyReply::Taken)
    }

    pub(super) async fn copy_goes_on(&self, copy: Uuid, number: u64, rows: Rows) -> Result<CopyReply, ServeError> {
        let mut receiving = self.receiving().lock().await;
        let Some(incoming) = receiving.of(copy) else { return Ok(CopyReply::Other) };
        if number < incoming.next {
            return Ok(CopyReply::Taken);
        }
        let Taken::Some(mut install) = std::mem::replace(&mut incoming.rows, Taken::Nothing) else {
            return Ok(CopyReply::Other);
        };
        if number > incoming.next {
            return Ok(CopyReply::Other);
        }
        let put = move || {
            install.put(&rows)?;
            Ok::<_, StorageError>(install)
        };
        let install = spawn_blocking(put).await.map_err(stopped)?.map_err(stopped)?;
        (incoming.rows, incoming.next) = (Taken::Some(install), number + 1);
        Ok(CopyReply::Taken)
    }

    pub(super) async fn copy_ends(&self, copy: Uuid) -> Result<CopyReply, ServeError> {
        let mut receiving = self.receiving().lock().await;
        let Some(incoming) = receiving.of(copy) else { return Ok(CopyReply::Other) };
        let install = match std::mem::replace(&mut incoming.rows, Taken::Nothing) {
            Taken::Some(install) => install,
            Taken::Nothing => return Ok(CopyReply::Other),
            Taken::All(vote) => {
                incoming.rows = Taken::All(vote);
                return Ok(CopyReply::Installed(vote));
            }
        };
        let vote = incoming.vote;
        let applied = move || Ok::<_, StorageError>((Applied::load(|key| install.get(key))?, install));
        let (applied, install) = spawn_blocking(applied).await.map_err(stopped)?.map_err(stopped)?;
        let received = Received::new(install);
        // The sender has lost its leadership during the copy and continued as a follower. openraft stops if a snapshot
        // is newer than the vote of its sender.
        if applied.log_id.is_some_and(|last| last.committed_leader_id() > vote.leader_id()) {
            return Ok(CopyReply::Other);
        }
        let snapshot = Snapshot { meta: applied.meta(), snapshot: Copy::Received(received) };
        let response = self.raft().install_full_snapshot(vote, snapshot).await.map_err(stopped)?;
        let vote = VoteForm::from(response.vote);
        incoming.rows = Taken::All(vote);
        incoming.touched = Instant::now();
        Ok(CopyReply::Installed(vote))
    }
}
