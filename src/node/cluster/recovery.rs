//! What an operator asked a node to do with its own data at its next start.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use flotilla_raft::network::Dialer;
use flotilla_raft::{Consensus, NodeRecord, Registry, RepositoryName, Tasks, named_enum, recovery};
use flotilla_storage::{BlobStore, Digest, StorageError, data_dir, durable_file};

use crate::peers::node_id;
use crate::process::blocking::blocking;
use crate::registry::image::{ImageGraph, OmittedPart};

const FILE: &str = "next-start";

/// The end of the text if the node has begun to do it.
const BEGUN: &str = " begun";

/// After this time, a request no longer counts: the cluster may have a quorum again by then.
const VALID_FOR: Duration = Duration::from_secs(60 * 60);

/// How long a starting node looks for a majority of its old cluster. After a power cut, all nodes start at the same time.
const QUORUM_WITHIN: Duration = Duration::from_secs(10);

/// How often to check whether a request still makes sense.
const LOOK_EVERY: Duration = Duration::from_secs(2);

named_enum! {
    /// A change of a node's own data.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(crate) enum StartRequest {
        /// Form a new cluster from this data.
        Recover = "recover",
        /// Delete everything except blobs, to join a cluster as a new node.
        Rebuild = "rebuild",
    }
}

impl StartRequest {
    /// Has the node do this at its next start. Does blocking I/O.
    pub(crate) fn request(self, dir: &Path) -> anyhow::Result<()> {
        self.write(dir, "")
    }

    /// Withdraws a request. Does blocking I/O.
    pub(crate) fn cancel(dir: &Path) -> anyhow::Result<()> {
        Ok(durable_file::remove(&dir.join(FILE))?)
    }

    fn write(self, dir: &Path, suffix: &str) -> anyhow::Result<()> {
        let name = self.name();
        Ok(durable_file::write_atomically(&dir.join(FILE), format!("{name}{suffix}\n").as_bytes())?)
    }

    /// Whether the node was interrupted while it did this.
    fn has_begun(dir: &Path) -> anyhow::Result<bool> {
        Ok(durable_file::read(&dir.join(FILE))?.is_some_and(|text| text.trim_ascii_end().ends_with(BEGUN.as_bytes())))
    }

    fn requested(dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = dir.join(FILE);
        let Some(text) = durable_file::read(&path)? else { return Ok(None) };
        let text = String::from_utf8_lossy(&text);
        let begun = text.trim_end().strip_suffix(BEGUN);
        // Whatever has begun must be finished.
        if begun.is_none() && std::fs::metadata(&path)?.modified()?.elapsed().is_ok_and(|age| age > VALID_FOR) {
            tracing::warn!(
                "ignoring an old request to recover or rebuild this node: run the command again if it is needed"
            );
            Self::cancel(dir)?;
            return Ok(None);
        }
        let name = begun.unwrap_or(text.trim_end());
        let found = Self::ALL.into_iter().find(|task| task.name() == name);
        found.map(Some).with_context(|| format!("{} names no known task", path.display()))
    }
}

/// Whether this node will form a new cluster at its next start. Does blocking I/O.
pub(crate) fn is_recovery_requested(dir: &Path) -> bool {
    StartRequest::requested(dir).is_ok_and(|task| task == Some(StartRequest::Recover))
}

/// Withdraws a request to form a new cluster as soon as the old one has a quorum: there would be two clusters.
pub(crate) fn withdraw_once_healthy(tasks: &Tasks, consensus: Consensus, dir: PathBuf) {
    tasks.every("recovery request", Duration::ZERO, &(consensus, dir), |(consensus, dir)| async move {
        // The pause comes first: just after its start, a node does not know whom it reaches.
        tokio::time::sleep(LOOK_EVERY).await;
        let has_quorum = consensus.quorum_reachable() && consensus.leader().is_some();
        let withdraw = move || {
            if has_quorum && StartRequest::requested(&dir)? == Some(StartRequest::Recover) {
                StartRequest::cancel(&dir)?;
                tracing::warn!("ignoring the request to form a new cluster: the cluster has a quorum again");
            }
            anyhow::Ok(())
        };
        blocking(withdraw).await?
    });
}

/// Forms a new cluster if this was requested and the old one has no majority. If this is interrupted, the next start begins
/// again. Does blocking I/O.
pub(crate) fn recover_if_requested(
    dir: &Path,
    record: NodeRecord,
    blobs: &BlobStore,
    dialer: impl FnOnce() -> anyhow::Result<Dialer>,
) -> anyhow::Result<()> {
    if StartRequest::requested(dir)? != Some(StartRequest::Recover) {
        return Ok(());
    }
    if !StartRequest::has_begun(dir)? {
        let own = node_id::load_or_make(dir)?;
        let dialer = dialer()?;
        tracing::info!("before forming a new cluster, waiting {QUORUM_WITHIN:?} for a majority of the old one");
        let majority = recovery::majority_runs(dir, own, &dialer, QUORUM_WITHIN);
        if tokio::runtime::Handle::current().block_on(majority).context("cannot recover the cluster")? {
            tracing::warn!("ignoring the request to form a new cluster: a majority of the old one is running again");
            return StartRequest::cancel(dir);
        }
        StartRequest::Recover.write(dir, BEGUN)?;
    }
    // Lost nodes that come back know the old id. If this node answered to it, they could outvote it.
    let id = node_id::renew(dir)?;
    let registry = tokio::runtime::Handle::current().block_on(recovery::secede(dir, id, record));
    let registry = registry.context("cannot recover the cluster")?;
    let lost = report_lost(&registry, blobs)?;
    node_id::leave_cluster(dir)?;
    tracing::warn!(images_without_all_blobs = lost, "formed a new cluster from the data of this node");
    StartRequest::cancel(dir)
}

/// Deletes everything except blobs if this was requested and one of the `peers` has a cluster to join. If this is
/// interrupted, the next start begins again. Reads nothing that may be damaged. Does blocking I/O.
pub(crate) fn rebuild_if_requested(
    dir: &Path,
    peers: &[String],
    dialer: impl FnOnce() -> anyhow::Result<Dialer>,
) -> anyhow::Result<()> {
    if StartRequest::requested(dir)? != Some(StartRequest::Rebuild) {
        return Ok(());
    }
    if !StartRequest::has_begun(dir)? {
        let dialer = dialer()?;
        if !tokio::runtime::Handle::current().block_on(recovery::cluster_runs(peers, &dialer, QUORUM_WITHIN))? {
            // This may be the last node that knows the images.
            tracing::error!(
                "not deleting the log and the state: no node in `peers` answers. Start one, and restart this node"
            );
            return Ok(());
        }
        StartRequest::Rebuild.write(dir, BEGUN)?;
    }
    // First, so that a node with the old id never has an empty log: it would have forgotten its votes.
    node_id::renew(dir)?;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name == "raft" || name.starts_with("state-") {
            std::fs::remove_dir_all(entry.path())?;
        } else if name == "raft.sentinel" {
            std::fs::remove_file(entry.path())?;
        }
    }
    durable_file::sync_folder(dir)?;
    node_id::forget_cluster(dir)?;
    data_dir::repair(dir)?;
    tracing::warn!("deleted everything except blobs, to join the cluster as a new node");
    StartRequest::cancel(dir)
}

/// Logs each tag whose image is not complete on this disk. Returns their number.
fn report_lost(registry: &Registry, disk: &BlobStore) -> Result<u64, StorageError> {
    let mut missing = HashSet::new();
    for blob in registry.walk_file_blobs() {
        let (digest, _) = blob?;
        if disk.size(&digest)?.is_none() {
            missing.insert(digest);
        }
    }
    incomplete_images(registry, &missing, &mut |image, digest| {
        tracing::error!(image, %digest, "this node lacks a part of an image");
    })
}

/// Reports each tag whose image needs one of the missing digests, with that digest, and each such manifest without a tag.
/// Returns their number.
pub(crate) fn incomplete_images(
    registry: &Registry,
    missing: &HashSet<Digest>,
    report: &mut dyn FnMut(&str, Digest),
) -> Result<u64, StorageError> {
    let mut incomplete = 0;
    for name in registry.walk_repositories() {
        let name = name?;
        for tag in registry.walk_tags(&name) {
            let (tag, record) = tag?;
            if let Some(digest) = lacks(registry, &name, record.digest, missing)? {
                incomplete += 1;
                report(&format!("{name}:{tag}"), digest);
            }
        }
        for manifest in registry.walk_manifests(&name) {
            let (digest, record) = manifest?;
            if record.is_none() || !registry.tags_of(&name, &digest, None, 1)?.is_empty() {
                continue;
            }
            if let Some(needed) = lacks(registry, &name, digest, missing)? {
                incomplete += 1;
                report(&format!("{name}@{digest}"), needed);
            }
        }
    }
    Ok(incomplete)
}

/// A missing digest that an image needs.
fn lacks(
    registry: &Registry,
    repository: &RepositoryName,
    image: Digest,
    missing: &HashSet<Digest>,
) -> Result<Option<Digest>, StorageError> {
    let images = ImageGraph::new(registry, repository);
    let parts = images.parts(images.digests(image)?)?;
    // An index may name manifests that were deleted, but a tag may not.
    if parts.gaps.contains(&OmittedPart::Manifest(image)) {
        return Ok(Some(image));
    }
    Ok(parts.held.into_iter().find(|part| missing.contains(part)))
}
