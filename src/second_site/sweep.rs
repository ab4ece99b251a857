//! Keeps an image that the primary has deleted for as long as it runs here, and deletes it afterwards.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use flotilla_raft::command::FollowAction;
use flotilla_raft::second_site::FollowRecord;
use flotilla_raft::{PostponedManifest, RepositoryName, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use tokio::time::{Instant, sleep, timeout};

use super::SecondSites;
use super::backlog::WAITING_MAX;
use super::error::FollowError;
use crate::process::backoff::Backoff;
use crate::process::blocking::blocking;
use crate::registry::image::ImageGraph;

/// How often to look for newly postponed deletions.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The longest pause before asking again whether postponed images still run. Each such question lists all pods.
const ASK_EVERY: Duration = Duration::from_secs(10 * 60);

/// How long a deletion waits for the list of pods.
const LISTED_WITHIN: Duration = Duration::from_secs(5);

/// The pause after a sweep, as a multiple of the time that the sweep took.
const REST_FACTOR: u32 = 10;

/// The maximum number of manifests in one log entry.
const MANIFESTS_PER_ENTRY: usize = 200;

/// A set of manifests, each with its repository.
pub(super) type Manifests = BTreeSet<(RepositoryName, Digest)>;

impl SecondSites {
    /// Returns those of the `manifests` that belong to an image that runs here, according to the last reports.
    ///
    /// If the API server does not answer, all images count as running. An attachment never does, because it may be a
    /// signature that was withdrawn.
    pub(super) async fn running(&self, record: &FollowRecord, manifests: Manifests) -> Result<Manifests, StorageError> {
        if manifests.is_empty() {
            return Ok(manifests);
        }
        let in_use = timeout(LISTED_WITHIN, self.maintenance.recently_in_use_besides(record.primary)).await;
        let in_use = in_use.ok().and_then(Result::ok);
        let registry = self.consensus.registry().clone();
        blocking(move || {
            let repositories = HashSet::from_iter(manifests.iter().map(|(repository, _)| repository));
            let used = in_use.map(|in_use| in_use.images_in(&registry, &repositories)).transpose()?;
            let mut running = Manifests::new();
            for key @ (repository, digest) in &manifests {
                let is_attachment = ImageGraph::new(&registry, repository).subject_of(digest)?.is_some();
                if !is_attachment && used.as_ref().is_none_or(|used| used.contains(key)) {
                    running.insert(key.clone());
                }
            }
            Ok(running)
        })
        .await?
    }

    /// Deletes postponed manifests once they no longer run. Only returns if the state cannot be read.
    pub(super) async fn keep_sweeping(&self, record: &FollowRecord) -> FollowError {
        let mut known = Vec::new();
        let mut backoff = Backoff::new(LOOK_EVERY, ASK_EVERY);
        let mut asked = Instant::now();
        loop {
            sleep(LOOK_EVERY).await;
            let registry = self.consensus.registry().clone();
            let own = record.clone();
            let postponed = match blocking(move || registry.postponed(&own, WAITING_MAX)).await.flatten() {
                Ok(postponed) => postponed,
                Err(error) => return error.into(),
            };
            let is_unchanged = postponed == known;
            if postponed.is_empty() || (is_unchanged && asked.elapsed() < backoff.peek()) {
                continue;
            }

            if is_unchanged {
                backoff.advance();
            } else {
                backoff.reset();
            }
            known = postponed;
            asked = Instant::now();
            if let Err(error) = self.sweep(record, known.clone()).await {
                tracing::warn!(follow = record.name.name(), %error, "images that the other site has deleted stay for now");
            }
            // However often the primary deletes, the API servers get a rest.
            sleep(ASK_EVERY.min(REST_FACTOR * asked.elapsed())).await;
        }
    }

    /// Deletes the postponed manifests that do not run here, and that no tag, index or block needs.
    async fn sweep(&self, record: &FollowRecord, postponed: Vec<PostponedManifest>) -> Result<(), FollowError> {
        let registry = self.consensus.registry().clone();
        let role_since = record.since;
        let deletable = blocking(move || {
            let mut found = Manifests::new();
            for PostponedManifest { repository, digest, revision } in postponed {
                let images = ImageGraph::new(&registry, &repository);
                // An image that was postponed in an earlier role stays, as an ordinary image. An attachment is still
                // deleted, because a withdrawn signature must never count again.
                let is_due = revision > role_since || images.subject_of(&digest)?.is_some();
                let has_tag = !registry.tags_of(&repository, &digest, None, 1)?.is_empty();
                if is_due && !has_tag && !images.is_listed(&digest)? && !images.has_blocked(digest)? {
                    found.insert((repository, digest));
                }
            }
            Ok::<_, StorageError>(found)
        });
        let deletable = deletable.await??;
        let running = self.running(record, deletable.clone()).await?;
        let unused = Vec::from_iter(&deletable - &running);
        for chunk in unused.chunks(MANIFESTS_PER_ENTRY) {
            self.act(record, FollowAction::Sweep(chunk.to_vec())).await?;
        }
        Ok(())
    }
}
