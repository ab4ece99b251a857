//! Reads the changes that this node applies and sends them to its watchers. Each change is read and serialized only
//! once.

pub(crate) mod event;
pub(crate) mod subscribers;

use std::time::Duration;

use flotilla_raft::{Consensus, Place, Task, Tasks, WholeState as _};
use flotilla_storage::StorageError;
use tokio_util::sync::CancellationToken;

use crate::process::blocking::blocking;
use subscribers::Subscribers;

/// The maximum number of changes in a batch.
pub(crate) const BATCH_MAX: usize = 500;

/// How long to wait for new log entries before checking again.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(15);

/// The pause after a storage error. Such an error also stops the node.
const ERROR_PAUSE: Duration = Duration::from_secs(1);

/// The source of changes for watchers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Watches {
    pub(crate) subscribers: Subscribers,
    /// The token that is cancelled when the node stops.
    pub(crate) stop: CancellationToken,
}

impl Watches {
    /// Follows the applied log. The streams of watchers end when `stop` is cancelled.
    pub(crate) fn start(consensus: Consensus, tasks: &Tasks, stop: CancellationToken) -> Self {
        let watches = Self { subscribers: Subscribers::default(), stop };
        tasks.spawn("watchers", |task| watches.clone().follow(consensus, task));
        watches
    }

    /// Publishes changes as this node applies them. Never returns.
    async fn follow(self, consensus: Consensus, task: Task) {
        let mut place = Place::after(consensus.applied_index());
        let mut applied = place.revision;
        task.succeeded();
        loop {
            if !consensus.wait_applied(applied + 1, ENTRY_TIMEOUT).await {
                continue;
            }
            applied = consensus.applied_index();
            if self.subscribers.skip_to(Place::after(applied)) {
                place = Place::after(applied);
            } else if let Err(error) = self.publish_changes(&consensus, &mut place, Place::after(applied)).await {
                task.report(Err(error));
                tokio::time::sleep(ERROR_PAUSE).await;
                continue;
            }
            task.succeeded();
        }
    }

    /// Sends the changes from `place` up to `applied`, and possibly newer changes. Advances `place`.
    async fn publish_changes(
        &self,
        consensus: &Consensus,
        place: &mut Place,
        applied: Place,
    ) -> Result<(), StorageError> {
        loop {
            let registry = consensus.registry().clone();
            let from = *place;
            // Read the floor after the changes, because some may have been deleted in the meantime.
            let read = move || {
                let changes = registry.changes(from, BATCH_MAX)?;
                let floor = Place::after(registry.history_floor()?);
                Ok::<_, StorageError>((changes, floor))
            };
            let (changes, floor) = blocking(read).await??;
            let is_last_batch = changes.len() < BATCH_MAX;
            if from < floor {
                // The next changes have been deleted from the history, for example because the node was down for a long
                // time.
                self.subscribers.interrupt();
            }
            for (at, change) in changes {
                self.subscribers.publish(at, change);
                *place = at;
            }
            if is_last_batch {
                *place = applied.max(*place);
                self.subscribers.advance_to(*place);
                return Ok(());
            }
        }
    }
}
