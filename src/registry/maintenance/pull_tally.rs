//! Counts in memory how often clients ask this node for each manifest, and adds that to the state from time to time.
//! People see these counts. Retention and eviction never use them.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use flotilla_raft::pull_counts::{ManifestRequests, PullReport, RequestedManifest};
use flotilla_raft::{Command, Consensus, Registry, RepositoryName, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::process::blocking::blocking;
use crate::registry::image::ImageGraph;

/// The most manifests whose requests are remembered until the next report.
const MANIFESTS_MAX: usize = 100_000;

/// The most manifests in one log entry, because other entries wait while it is applied.
const ONE_ENTRY: usize = 200;

/// Who has sent a request, as far as a node can tell.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Requester {
    /// The name of the account; empty for a client that has not logged in.
    pub(crate) account: Arc<str>,
    pub(crate) address: IpAddr,
}

/// The pulls of an image.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ImagePulls {
    /// The number of pulls in the last 30 days.
    pub(crate) count: u64,
    /// The time of the last pull, in milliseconds since the Unix epoch.
    pub(crate) last_ms: Option<u64>,
}

/// The requests that the state does not have yet.
#[derive(Default)]
pub(crate) struct PullTally {
    manifests: Mutex<HashMap<(RepositoryName, Digest), UnreportedRequests>>,
    /// The entries of a report that has begun. It is finished before the next one begins.
    unconfirmed: tokio::sync::Mutex<Vec<TallyEntry>>,
}

/// The requests for one manifest.
struct UnreportedRequests {
    all: ManifestRequests,
    last_requester: Requester,
    /// The latest of `all`, if they came from `last_requester` and are not part of a report yet.
    of_last_requester: ManifestRequests,
}

/// The content of one log entry.
struct TallyEntry {
    /// Stays the same when the entry is proposed again, so that it only counts once.
    request_id: Uuid,
    time_ms: u64,
    manifests: Vec<RequestedManifest>,
}

impl PullTally {
    /// Counts requests for a manifest.
    pub(crate) fn add(
        &self,
        repository: &RepositoryName,
        digest: Digest,
        requester: Requester,
        requests: ManifestRequests,
    ) {
        let key = (repository.clone(), digest);
        let mut manifests = self.manifests.lock();
        if let Some(known) = manifests.get_mut(&key) {
            if known.last_requester != requester {
                known.last_requester = requester;
                known.of_last_requester = ManifestRequests::default();
            }
            known.all = known.all.plus(requests);
            known.of_last_requester = known.of_last_requester.plus(requests);
        } else if manifests.len() < MANIFESTS_MAX {
            let first = UnreportedRequests { all: requests, last_requester: requester, of_last_requester: requests };
            manifests.insert(key, first);
        }
    }

    /// Stops counting the latest requests of a client for these manifests, because they seem to belong to a push. That
    /// is only a guess, so their time still counts as that of the last pull.
    pub(crate) fn take_back(&self, repository: &RepositoryName, digests: &[Digest], requester: &Requester) {
        let mut manifests = self.manifests.lock();
        for digest in digests {
            let key = (repository.clone(), *digest);
            if let Some(known) = manifests.get_mut(&key)
                && known.last_requester == *requester
            {
                known.all = known.all.minus(std::mem::take(&mut known.of_last_requester));
            }
        }
    }

    /// The pulls of the image with these manifests, including the latest ones from this node. A platform can be pulled
    /// without its index, so the manifest with the most pulls decides.
    pub(crate) fn of_image(
        &self,
        registry: &Registry,
        repository: &RepositoryName,
        parts: &[Digest],
        now_ms: u64,
    ) -> Result<ImagePulls, StorageError> {
        let mut pulls = ImagePulls::default();
        for part in parts {
            let unreported = self.manifests.lock().get(&(repository.clone(), *part)).map(|known| known.all);
            let mut counts = registry.pull_counts(repository, part)?;
            if let Some(requests) = unreported {
                counts.add_requests(now_ms, requests);
            }
            pulls.count = pulls.count.max(counts.total(now_ms));
            pulls.last_ms = pulls.last_ms.max(counts.last_ms());
        }
        Ok(pulls)
    }

    /// Adds the requests to the state. Writes nothing if there were none. A report may fail or be dropped at any time.
    ///
    /// # Errors
    /// Fails without a quorum, or if this node's disk fails.
    pub(super) async fn report(&self, consensus: &Consensus) -> anyhow::Result<()> {
        let mut unconfirmed = self.unconfirmed.lock().await;
        self.propose(consensus, &mut unconfirmed).await?;
        *unconfirmed = self.next_entries(consensus.agreed_now_ms());
        self.propose(consensus, &mut unconfirmed).await
    }

    /// Divides all requests into log entries. They can no longer be taken back.
    fn next_entries(&self, time_ms: u64) -> Vec<TallyEntry> {
        let mut requested = Vec::new();
        for ((repository, digest), known) in self.manifests.lock().iter_mut() {
            known.of_last_requester = ManifestRequests::default();
            requested.push(RequestedManifest { repository: repository.clone(), digest: *digest, requests: known.all });
        }
        let entry =
            |part: &[RequestedManifest]| TallyEntry { request_id: Uuid::new_v4(), time_ms, manifests: part.to_vec() };
        requested.chunks(ONE_ENTRY).map(entry).collect()
    }

    /// Proposes entries, and removes each one once the cluster has answered.
    async fn propose(&self, consensus: &Consensus, entries: &mut Vec<TallyEntry>) -> anyhow::Result<()> {
        while let Some(entry) = entries.last() {
            let registry = consensus.registry().clone();
            let requested = entry.manifests.clone();
            let manifests = blocking(move || without_attachments(&registry, requested)).await??;
            if !manifests.is_empty() {
                let report = PullReport::Node { time_ms: entry.time_ms, manifests };
                // It is only refused if it has waited for so long that it may have been applied.
                consensus.propose(entry.request_id, Command::CountPulls(report)).await?;
            }
            self.forget(&entry.manifests);
            entries.pop();
        }
        Ok(())
    }

    /// Subtracts requests that have been reported.
    fn forget(&self, reported: &[RequestedManifest]) {
        let mut manifests = self.manifests.lock();
        for RequestedManifest { repository, digest, requests } in reported {
            let key = (repository.clone(), *digest);
            let Some(known) = manifests.get_mut(&key) else { continue };
            known.all = known.all.minus(*requests);
            if known.all.pulls() == 0 {
                manifests.remove(&key);
            }
        }
        if manifests.is_empty() {
            manifests.shrink_to_fit();
        }
    }
}

/// Leaves out signatures and the like, which clients read as a part of pulling an image. Does blocking I/O.
fn without_attachments(
    registry: &Registry,
    requested: Vec<RequestedManifest>,
) -> Result<Vec<RequestedManifest>, StorageError> {
    let mut images = Vec::new();
    for manifest in requested {
        if !ImageGraph::new(registry, &manifest.repository).is_attachment(&manifest.digest)? {
            images.push(manifest);
        }
    }
    Ok(images)
}

#[cfg(test)]
mod tests {
    use flotilla_storage::Algorithm;

    use super::*;

    const GET: ManifestRequests = ManifestRequests { gets: 1, heads: 0 };

    #[test]
    fn a_push_only_takes_back_what_its_client_has_asked_since_the_last_report_began() {
        let app: RepositoryName = "app".parse().unwrap();
        let digest = Digest::of(Algorithm::Sha256, b"");
        let requester = |name: &str| Requester { account: name.into(), address: IpAddr::from([10, 0, 0, 1]) };
        let tally = PullTally::default();
        let gets = || tally.manifests.lock().get(&(app.clone(), digest)).map(|known| known.all.gets);

        for name in ["kubelet", "ci", "ci"] {
            tally.add(&app, digest, requester(name), GET);
        }
        tally.take_back(&app, &[digest], &requester("other"));
        assert_eq!(gets(), Some(3));
        tally.take_back(&app, &[digest], &requester("ci"));
        assert_eq!(gets(), Some(1));

        tally.add(&app, digest, requester("ci"), GET);
        let entries = tally.next_entries(5);
        tally.take_back(&app, &[digest], &requester("ci"));
        tally.add(&app, digest, requester("kubelet"), GET);
        assert_eq!(gets(), Some(3));
        tally.forget(&entries[0].manifests);
        assert_eq!(gets(), Some(1));
        tally.take_back(&app, &[digest], &requester("kubelet"));
        assert_eq!(tally.next_entries(6)[0].manifests[0].requests.pulls(), 0, "only the time is reported");
    }
}
