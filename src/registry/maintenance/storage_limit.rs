//! Keeps the blobs of this node within `storage_limit`, or within the size of its volume in Kubernetes. Some
//! provisioners ignore that size, and hand out a directory on the disk of the machine.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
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

/// The part of a machine's disk that should stay free, in percent. By default, the kubelet evicts pods below 10.
const SHARED_FREE: u64 = 15;

/// How much room the blobs of this node have.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StorageSize {
    /// The size of the volume in Kubernetes, in bytes.
    pub(crate) volume: Option<u64>,
    /// The size beyond which blobs are refused, in bytes.
    pub(crate) limit: Option<u64>,
    /// The disk on which the volume lies, if others use it, too.
    pub(crate) shared_disk: Option<SharedDisk>,
    /// Whether all this has been looked up at least once.
    pub(crate) is_known: bool,
}

/// A disk that a volume shares with its machine, or with other volumes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SharedDisk {
    /// Its size in bytes.
    pub(crate) capacity: u64,
}

impl SharedDisk {
    /// A file system that is much larger than the volume is shared, too. All sizes are in bytes.
    pub(crate) fn of(volume: u64, capacity: u64, is_of_kubelet: bool) -> Option<Self> {
        (is_of_kubelet || capacity / 2 > volume).then_some(Self { capacity })
    }

    /// How many bytes should stay free.
    pub(crate) fn free_min(self) -> u64 {
        self.capacity / 100 * SHARED_FREE
    }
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
            self.own.storage_size.lock().is_known = true;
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
        let maintenance = self.clone();
        let shared_disk = blocking(move || maintenance.shared_disk(volume)).await?;
        self.blobs.disk().set_passing_floor(shared_disk.map_or(0, SharedDisk::free_min));
        let is_known = asked.is_ok() || self.storage_size().is_known;
        *self.own.storage_size.lock() = StorageSize { volume, limit, shared_disk, is_known };
        asked.map(drop)
    }

    /// Does blocking I/O. If the disk does not tell its size, the task that holds its reserve fails.
    fn shared_disk(&self, volume: Option<u64>) -> Option<SharedDisk> {
        self.own.installation.as_ref()?;
        let capacity = self.blobs.disk().capacity_bytes().ok()?;
        SharedDisk::of(volume.unwrap_or(capacity), capacity, is_on_disk_of_kubelet(&self.config.data_dir))
    }
}

/// In a pod, `/etc/hosts` is a file in the kubelet's directory, whose disk the kubelet watches.
fn is_on_disk_of_kubelet(dir: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    device(dir).is_some_and(|own| Some(own) == device(Path::new("/etc/hosts")))
}
