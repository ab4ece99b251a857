//! The images of upstreams that pods run. They count as old, so that a cooldown never keeps their replacements from starting.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_raft::{DocumentKind, RepositoryName, Tag, WholeState as _};
use flotilla_storage::{Digest, StorageError};

use super::Fetcher;
use crate::cache::client::RemoteError;
use crate::documents::image_reference::ImageReference;
use crate::kubernetes::Age;
use crate::process::blocking::blocking;

/// How often the manifests that run are cached, while the settings stay the same.
const CACHE_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// For how long a list is used. Every refused pull asks for one.
const LISTED_FOR: Duration = Duration::from_secs(10);

/// How long a pull waits for the API server. The list is still completed for the next one.
const LISTED_WITHIN: Duration = Duration::from_secs(10);

/// The manifests that pods run, in the cluster around this registry and in those that report.
#[derive(Default)]
pub(super) struct RunningVersions {
    digests: HashSet<(RepositoryName, Digest)>,
    /// What worker nodes got for tags. Reports do not count here, because a reporter must not choose where a tag points.
    tags: HashMap<(RepositoryName, Tag), Digest>,
    /// The tags that pods run in the clusters that report.
    reported_tags: HashSet<(RepositoryName, Tag)>,
}

/// The last list, and when it was made.
pub(super) type LastRunning = tokio::sync::Mutex<Option<(Instant, Arc<RunningVersions>)>>;

impl RunningVersions {
    pub(super) fn contains(&self, repository: &RepositoryName, digest: Digest) -> bool {
        self.digests.contains(&(repository.clone(), digest))
    }

    /// Whether pods in any cluster run a version of a tag.
    pub(super) fn contains_tag(&self, repository: &RepositoryName, tag: &Tag) -> bool {
        let key = (repository.clone(), tag.clone());
        self.tags.contains_key(&key) || self.reported_tags.contains(&key)
    }

    /// A version of a tag that pods run.
    pub(super) fn version_of(&self, repository: &RepositoryName, tag: &Tag) -> Option<Digest> {
        self.tags.get(&(repository.clone(), tag.clone())).copied()
    }
}

impl Fetcher {
    /// What runs. A cluster that cannot be asked adds nothing, or a missing permission would switch the cooldown off.
    pub(super) async fn running_versions(&self) -> Result<Arc<RunningVersions>, RemoteError> {
        let mut last = self.0.running.lock().await;
        if let Some((at, running)) = &*last
            && at.elapsed() < LISTED_FOR
        {
            return Ok(running.clone());
        }
        let maintenance = &self.0.maintenance;
        let workloads = match maintenance.kubernetes() {
            Some(kubernetes) => tokio::time::timeout(LISTED_WITHIN, kubernetes.workloads(Age::Recent)).await.ok(),
            None => None,
        };
        let workloads = workloads.and_then(Result::ok);
        let reporters = maintenance.reporters().all().await.map_err(crate::http::error::HttpError::from)?;
        let registry = self.0.consensus.registry().clone();
        let documents = maintenance.documents().clone();
        let running = blocking(move || {
            let rules = documents.image_rules(&documents.settings(&registry).unwrap_or_default());
            let cached = |text: &str| {
                let image = ImageReference::parse(text).ok()?;
                let repository = rules.repository_of(&image.registry, &image.repository)?;
                rules.has_cooldown(Some(&repository)).then_some((repository, image.tag))
            };
            let mut running = RunningVersions::default();
            let survey = workloads.as_ref().and_then(|workloads| workloads.survey().ok());
            for (text, usage) in survey.into_iter().flat_map(|survey| &survey.images) {
                let Some((repository, tag)) = cached(text) else { continue };
                running.digests.extend(usage.digests.iter().map(|digest| (repository.clone(), *digest)));
                if let (Some(tag), Some(digest)) = (tag, usage.resolved.first()) {
                    running.tags.insert((repository, tag), *digest);
                }
            }
            for reporter in reporters {
                for entry in registry.reported_images(&reporter.name)? {
                    let Some(((repository, tag), digest)) = cached(&entry.image).zip(entry.digest) else { continue };
                    running.digests.insert((repository.clone(), digest));
                    if let Some(tag) = tag {
                        running.reported_tags.insert((repository, tag));
                    }
                }
            }
            Ok::<_, StorageError>(Arc::new(running))
        });
        let running = running.await??;
        *last = Some((Instant::now(), running.clone()));
        Ok(running)
    }

    /// Lets the leader cache the manifests that run. After a drain, the last pod is gone before its replacement is checked.
    pub(super) async fn cache_running_manifests(&self) -> Result<(), RemoteError> {
        let consensus = &self.0.consensus;
        let registry = consensus.registry();
        let settings = registry.kind_revision(DocumentKind::Settings)?;
        let last_round = *self.0.running_cached.lock();
        let is_due = last_round.is_none_or(|(at, revision)| revision != settings || at.elapsed() >= CACHE_INTERVAL);
        let leads = consensus.is_leader() && consensus.quorum_reachable();
        if !is_due || !leads || self.0.upstreams.all(registry)?.iter().all(|upstream| upstream.min_age.is_zero()) {
            return Ok(());
        }
        *self.0.running_cached.lock() = Some((Instant::now(), settings));

        // The last list may have been made for other settings.
        *self.0.running.lock().await = None;
        let running = self.running_versions().await?;
        let mut missing = Vec::new();
        for (repository, tag) in running.tags.keys() {
            if registry.tag(repository, tag)?.is_none() {
                missing.push((repository, tag.to_string()));
            }
        }
        for (repository, digest) in &running.digests {
            if registry.manifest(repository, digest)?.is_none() {
                missing.push((repository, digest.to_string()));
            }
        }

        let mut failing_upstreams = HashSet::new();
        for (repository, reference) in missing {
            let Some(cached) = self.cached(repository)? else { continue };
            let upstream = cached.upstream.registry().to_owned();
            if !failing_upstreams.contains(&upstream)
                && self.manifest(&cached, &reference).await.is_err_and(|error| error.is_temporary())
            {
                failing_upstreams.insert(upstream);
            }
        }
        Ok(())
    }
}
