//! Snapshots: the flushed state is the snapshot (docs/adr/0002). Building one is a flush, not a copy. The rows are only
//! read when a follower needs them, while more entries are applied (docs/adr/0011).

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use flotilla_storage::{Install, StorageError};
use openraft::RaftSnapshotBuilder;
use tokio::sync::{mpsc, oneshot};

use super::{Counters, Job};
use crate::machine::{StateRows, spawn_blocking, spawn_thread};
use crate::types::{SnapshotMeta, TypeConfig};

/// A snapshot as openraft passes it on.
pub(crate) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotRows>;

/// The data of a snapshot.
pub(crate) enum SnapshotRows {
    /// This node's state, at the snapshot's log id or a later one.
    State(StateRows),
    /// Rows from the leader that are to be installed.
    Received(Received),
}

/// Rows from the leader that are not installed yet. Deleting them takes time, and openraft may drop them on its own
/// task, so a separate thread deletes them.
pub(crate) struct Received(Option<Box<dyn Install>>);

impl Received {
    pub(crate) fn new(install: Box<dyn Install>) -> Self {
        Self(Some(install))
    }

    pub(crate) fn into_install(mut self) -> Result<Box<dyn Install>, StorageError> {
        self.0.take().ok_or(StorageError::Closed)
    }
}

impl Drop for Received {
    fn drop(&mut self) {
        if let Some(install) = self.0.take() {
            // If no thread can be started, the rows are deleted on this one.
            let _ = spawn_thread("copy-given-up", move || drop(install));
        }
    }
}

/// Makes the applied entries durable, so that the log can be purged.
pub(crate) struct Builder {
    pub(crate) store: StateRows,
    pub(crate) jobs: mpsc::Sender<Job>,
    pub(crate) meta: SnapshotMeta,
    pub(crate) counters: Arc<Counters>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotRows;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let (done, marked) = oneshot::channel();
        self.jobs.send(Job::MarkSnapshot { done }).await.map_err(|_| StorageError::Closed)?;
        marked.await.map_err(|_| StorageError::Closed)??;
        // After the flush, the disk has everything up to `meta`, and the marker. It may also have later entries.
        let store = self.store.clone();
        spawn_blocking(move || store.flush()).await.map_err(io::Error::other)??;
        self.counters.built.fetch_add(1, Ordering::Relaxed);
        Ok(Snapshot { meta: self.meta.clone(), snapshot: SnapshotRows::State(self.store.clone()) })
    }
}
