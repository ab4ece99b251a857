//! Fetches a blob from another site when no node of this one has it any more.

use std::collections::HashMap;
use std::time::Duration;

use flotilla_raft::{Registry, RepositoryName, Task, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use reqwest::Response;
use tokio::time::{Instant, sleep};

use super::error::FollowError;
use super::link::{SiteLink, interrupted};
use super::{Declared, SecondSites};
use crate::blobs::StagingWriter;
use crate::process::blocking::blocking;
use crate::registry::maintenance::Rate;

/// How often a node looks for lost blobs.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The pause before a node asks again for a blob that it could not fetch.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(10);

/// How many blobs are asked for in one round.
const BLOBS_PER_ROUND: usize = 20;

/// How many repositories are read at a time.
const PAGE: usize = 1000;

/// The maximum number of repositories through which the other site is asked for one blob.
const HOLDERS_MAX: usize = 3;

impl SecondSites {
    /// Keeps fetching lost blobs from other sites. Runs on every node, until its task is stopped.
    pub(super) async fn keep_repairing(self, task: Task) {
        let mut failed = HashMap::<Digest, Instant>::new();
        loop {
            task.succeeded();
            sleep(LOOK_EVERY).await;
            failed.retain(|_, at| at.elapsed() < PAUSE_AFTER_FAILURE);
            for (digest, size) in self.blobs.local_blobs().lost(BLOBS_PER_ROUND, |digest| failed.contains_key(digest)) {
                if let Err(error) = self.repair(digest, size).await {
                    tracing::debug!(%digest, %error, "cannot fetch a lost blob from another site");
                    failed.insert(digest, Instant::now());
                }
            }
        }
    }

    /// Tries the other site of each `follow` document until one of them delivers the blob. Otherwise returns the last
    /// error.
    async fn repair(&self, digest: Digest, size: u64) -> Result<(), FollowError> {
        let this = self.clone();
        let mut result = Err(FollowError::Temporary("no other site has its repositories".to_owned()));
        for Declared { follow, .. } in blocking(move || this.declared()).await?? {
            let registry = self.consensus.registry().clone();
            let document = follow.content.clone();
            let found = blocking(move || holders(&registry, |name| document.scope.covers(name.as_str()), digest));
            for repository in found.await?? {
                let link = self.link(follow.content.clone()).await?;
                result = self.fetch_lost(&link, &repository, digest, size).await;
                if result.is_ok() {
                    tracing::info!(%digest, follow = link.follow.name, "fetched a lost blob from another site");
                    return result;
                }
            }
        }
        result
    }

    /// Downloads a blob, or a manifest that is stored as a file, onto this node's disk.
    async fn fetch_lost(
        &self,
        link: &SiteLink,
        repository: &RepositoryName,
        digest: Digest,
        size: u64,
    ) -> Result<(), FollowError> {
        let is_blob = self.consensus.registry().link(repository, &digest)?.is_some();
        let mut response: Response =
            if is_blob { link.blob(repository, &digest, 0).await? } else { link.manifest(repository, &digest).await? };

        let disk = self.blobs.disk().clone();
        let staging = blocking(move || disk.require_within_limit(size).and_then(|()| disk.stage())).await??;
        let mut writer = StagingWriter::new(staging);
        let rate = link.follow.rate.map(Rate::new);
        while writer.len() <= size
            && let Some(piece) = response.chunk().await.map_err(interrupted)?
        {
            if let Some(rate) = &rate {
                rate.wait(piece.len()).await;
            }
            writer.write(piece).await?;
        }
        writer.seal(digest).await?;
        self.blobs.local_blobs().stored(&digest);
        Ok(())
    }
}

/// Up to [`HOLDERS_MAX`] of the wanted repositories that hold a digest. Does blocking I/O.
fn holders(
    registry: &Registry,
    is_wanted: impl Fn(&RepositoryName) -> bool,
    digest: Digest,
) -> Result<Vec<RepositoryName>, StorageError> {
    let mut found = Vec::new();
    let mut page = registry.repositories(None, PAGE)?;
    while let Some(last) = page.last().cloned() {
        for repository in page.into_iter().filter(&is_wanted) {
            if registry.link(&repository, &digest)?.is_some() || registry.manifest(&repository, &digest)?.is_some() {
                found.push(repository);
            }
            if found.len() == HOLDERS_MAX {
                return Ok(found);
            }
        }
        page = registry.repositories(Some(last.as_str()), PAGE)?;
    }
    Ok(found)
}
