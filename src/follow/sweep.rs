//! Deletes the manifests that the source has deleted, once nothing here needs them. Its retention does not see this site's pods.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_raft::RepositoryName;
use flotilla_raft::command::FollowAction;
use flotilla_storage::{Digest, StorageError};
use tokio::time::Instant;

use super::backlog::WAITING_MAX;
use super::error::FollowError;
use super::follower::Follower;
use crate::blocking::blocking;
use crate::image::ImageGraph;
use crate::upkeep::LEADER_PATIENCE;

/// How often to look for new deletions, and at least how often to ask again whether the others still run. That lists all pods.
const LOOK_EVERY: Duration = Duration::from_secs(1);
const ASK_EVERY: Duration = Duration::from_secs(10 * 60);

/// The most manifests in one log entry.
const ONE_ENTRY: usize = 200;

type Postponed = BTreeSet<(RepositoryName, Digest)>;

impl Follower {
    /// Runs until it is dropped.
    pub(super) async fn keep_sweeping(&self) -> Result<(), FollowError> {
        let (mut known, mut pause, mut asked) = (Postponed::new(), LOOK_EVERY, Instant::now());
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let (registry, record) = (self.here.registry.clone(), self.record.clone());
            let postponed = Postponed::from_iter(blocking(move || registry.postponed(&record, WAITING_MAX)).await??);
            if postponed.is_empty() || (postponed == known && asked.elapsed() < pause) {
                continue;
            }
            pause = if postponed == known { ASK_EVERY.min(2 * pause) } else { LOOK_EVERY };
            (known, asked) = (postponed, Instant::now());
            if let Err(error) = self.sweep(&known).await {
                tracing::warn!(follow = self.link.follow.name, %error, "images that the other site has deleted stay for now");
            }
            // However often the source deletes, the API servers get a rest.
            tokio::time::sleep(ASK_EVERY.min(10 * asked.elapsed())).await;
        }
    }

    async fn sweep(&self, postponed: &Postponed) -> anyhow::Result<()> {
        let mut unneeded = self.unneeded(postponed.clone()).await?;
        if !unneeded.is_empty() && self.site.upkeep.renew_reports(LEADER_PATIENCE).await? {
            unneeded = &unneeded & &self.unneeded(postponed.clone()).await?;
        }
        for some in Vec::from_iter(unneeded).chunks(ONE_ENTRY) {
            self.act(FollowAction::Sweep(some.to_vec())).await?;
        }
        Ok(())
    }

    async fn unneeded(&self, postponed: Postponed) -> anyhow::Result<Postponed> {
        let (in_use, registry) = (self.site.upkeep.in_use().await?, self.here.registry.clone());
        Ok(blocking(move || {
            let (used, mut unneeded) = (in_use.manifests(&registry)?, Postponed::new());
            for key @ (repository, digest) in &postponed {
                let images = ImageGraph::new(&registry, repository);
                // A signature that was withdrawn from an image which the source still has must not count here either.
                let is_withdrawn = images
                    .subject_of(digest)?
                    .is_some_and(|subject| !postponed.contains(&(repository.clone(), subject)));
                if (is_withdrawn || !used.contains(key))
                    && !images.is_listed(digest)?
                    && !images.has_blocked(*digest)?
                {
                    unneeded.insert(key.clone());
                }
            }
            Ok::<_, StorageError>(unneeded)
        })
        .await??)
    }
}
