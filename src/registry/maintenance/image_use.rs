//! Whether an image is in use. The list of unused images and every deletion by hand get this one answer, which errs
//! towards yes.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use flotilla_raft::second_site::FollowScope;
use flotilla_raft::{Registry, RepositoryName, WholeState};
use flotilla_storage::{Digest, StorageError};

use super::blind_spots::{BlindSpot, UNUSED_AFTER_MS};
use super::{CollectError, Maintenance};
use crate::http::error::HttpError;
use crate::process::blocking::blocking;
use crate::registry::image::ImageGraph;

/// What this site knows about the use of images.
pub(super) struct UseEvidence {
    /// What it does not know.
    pub(super) spots: Vec<BlindSpot>,
    /// A pull after this time is a use, in milliseconds since the Unix epoch.
    pub(super) since_ms: u64,
    /// The manifests that running images need.
    running: HashSet<(RepositoryName, Digest)>,
    /// The repositories that other sites follow.
    followed: Vec<FollowScope>,
}

/// What is known about the use of one image. Times are in milliseconds since the Unix epoch.
pub(super) enum ImageUse {
    Runs,
    PulledAt(u64),
    Idle { last_pull_ms: Option<u64> },
}

impl Maintenance {
    /// The manifests that running images need.
    pub(crate) async fn running_manifests(&self) -> Result<HashSet<(RepositoryName, Digest)>, CollectError> {
        let in_use = self.recently_in_use().await?;
        let registry = self.consensus.registry().clone();
        Ok(blocking(move || in_use.manifests(&registry)).await??)
    }

    /// Asks the other nodes and Kubernetes. Whatever does not answer within `timeout` becomes a blind spot.
    pub(super) async fn use_evidence(&self, timeout: Duration) -> Result<UseEvidence, HttpError> {
        const UNREPORTED: &str = "a node has not reported its latest pulls";
        const LATE: &str = "no answer in time";
        let mut spots = Vec::new();
        // A node that is cut off still serves pulls, and only has their counts in memory.
        for member in self.consensus.members().iter().filter(|member| !self.consensus.reachable(member.id)) {
            spots.push(BlindSpot::everywhere(UNREPORTED, member.record.name.clone()));
        }
        match tokio::time::timeout(timeout, self.report_pulls()).await {
            Ok(Ok(())) => {}
            Ok(Err(CollectError::Pulls(error))) => spots.push(BlindSpot::everywhere(UNREPORTED, format!("{error:#}"))),
            Ok(Err(error)) => return Err(error.into()),
            Err(_) => spots.push(BlindSpot::everywhere(UNREPORTED, LATE)),
        }
        let mut running = HashSet::new();
        match tokio::time::timeout(timeout, self.running_manifests()).await {
            Ok(Ok(found)) => running = found,
            Ok(Err(error)) => spots.push(BlindSpot::of_kubernetes(format!("{:#}", anyhow::Error::from(error)))),
            Err(_) => spots.push(BlindSpot::of_kubernetes(LATE.to_owned())),
        }
        let replicas = self.replicas().states().await?;
        spots.extend(self.blind_spots_of_others(&replicas).await?);
        spots.extend(self.blind_spots_of_counts().await?);
        Ok(UseEvidence {
            spots,
            since_ms: self.consensus.agreed_now_ms().saturating_sub(UNUSED_AFTER_MS),
            running,
            followed: replicas.into_iter().map(|replica| replica.scope).collect(),
        })
    }
}

impl UseEvidence {
    /// The use of an image or of any of its platforms. Does blocking I/O.
    pub(super) fn use_of(
        &self,
        registry: &Registry,
        repository: &RepositoryName,
        image: Digest,
    ) -> Result<ImageUse, StorageError> {
        let is_followed = self.followed.iter().any(|scope| scope.covers(repository.as_str()));
        let mut last_pull_ms: Option<u64> = None;
        for part in ImageGraph::new(registry, repository).digests(image)? {
            if self.running.contains(&(repository.clone(), part)) {
                return Ok(ImageUse::Runs);
            }
            last_pull_ms = last_pull_ms.max(registry.pull_counts(repository, &part)?.last_ms());
            // A replica may not have counted for 30 days, but every replica reports its last pulls for retention.
            if is_followed {
                last_pull_ms = last_pull_ms.max(registry.pulled_ms(repository, &part)?);
            }
        }
        Ok(match last_pull_ms {
            Some(time_ms) if time_ms > self.since_ms => ImageUse::PulledAt(time_ms),
            _ => ImageUse::Idle { last_pull_ms },
        })
    }

    /// The blind spots in words. Only clients that may audit get the details.
    pub(super) fn doubts(&self, may_audit: bool) -> Vec<String> {
        let mut reasons = BTreeSet::new();
        for BlindSpot { reason, detail, .. } in &self.spots {
            reasons.insert(if may_audit && !detail.is_empty() {
                format!("{reason} ({detail})")
            } else {
                reason.clone()
            });
        }
        reasons.into_iter().collect()
    }
}
