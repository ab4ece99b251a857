//! Keeps the blobs of this node within `storage_limit`, or within the size of its volume in Kubernetes. Some
//! provisioners ignore that size, and hand out a directory on the disk of the machine.

use std::time::{Duration, Instant};

use flotilla_raft::Tasks;
use tokio::sync::oneshot;

use super::Maintenance;
use crate::process::blocking::blocking;

/// How often to ask whether the volume was enlarged.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// How often the sizes of all files are added up. In between, the store counts what it adds and removes.
const MEASURE_EVERY: Duration = Duration::from_secs(60 * 60);

/// How long the start of a node waits for its limit. Pulls must not depend on the API server, or on the number of
/// files.
const KNOWN_WITHIN: Duration = Duration::from_secs(2);

/// How much room the blobs of this node have.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StorageSize {
    /// The size of the volume in Kubernetes, in bytes.
    pub(crate) volume: Option<u64>,
    /// The size beyond which blobs are refused, in bytes.
    pub(crate) limit: Option<u64>,
}

impl Maintenance {
    /// How much room the blobs have. Once a size is known, the store has measured the blobs.
    pub(crate) fn storage_size(&self) -> StorageSize {
        *self.own.storage_size.lock()
    }

    /// Starts the task that sets the limit, and waits briefly for the first result. The cluster must already have its
    /// id.
    pub(crate) async fn limit_storage(&self, tasks: &Tasks) {
        if self.config.storage_limit.is_none() && self.own.installation.is_none() {
            return;
        }
        let maintenance = self.clone();
        let (first_round, ended) = oneshot::channel::<()>();
        tasks.spawn("storage limit", |task| async move {
            let mut measured = None;
            task.report(maintenance.update_limit(&mut measured).await);
            drop(first_round);
            loop {
                tokio::time::sleep(LOOK_EVERY).await;
                task.report(maintenance.update_limit(&mut measured).await);
            }
        });
        let _ = tokio::time::timeout(KNOWN_WITHIN, ended).await;
    }

    async fn update_limit(&self, measured: &mut Option<Instant>) -> anyhow::Result<()> {
        let asked = match &self.own.installation {
            Some(installation) => installation.volume_bytes(&self.config.name).await,
            None => Ok(None),
        };
        // The last size stays while the API server is down, or the StatefulSet is being replaced.
        let volume = asked.as_ref().ok().copied().flatten().or(self.storage_size().volume);
        // An upgraded cluster may have outgrown its volumes long ago, and must not begin to refuse pushes.
        let default = if volume.is_some() && self.consensus.was_created_since_0_13() { volume } else { None };
        let limit = self.config.storage_limit.map(|limit| limit.as_u64()).or(default);
        if limit.or(volume).is_some() && measured.is_none_or(|at| at.elapsed() > MEASURE_EVERY) {
            let disk = self.blobs.disk().clone();
            blocking(move || disk.measure()).await??;
            *measured = Some(Instant::now());
        }
        self.blobs.disk().set_limit(limit);
        *self.own.storage_size.lock() = StorageSize { volume, limit };
        asked.map(drop)
    }
}
