//! Makes room for fetched images where a quota is reached: those that were pulled longest ago are deleted first. They can
//! be fetched again. [`super::reserve`] does the same where the disk fills up.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};
use std::time::{Duration, Instant};

use flotilla_raft::rules::Quota;
use flotilla_raft::{Actor, Answer, Command, DocumentKind, Outcome, RepositoryName, WholeState as _, actor};
use flotilla_storage::{Digest, StorageError};
use uuid::Uuid;

use super::{Cached, Fetcher};
use crate::process::blocking::blocking;
use crate::registry::image::ImageGraph;
use crate::registry::maintenance::InUse;

/// The most images that are found at a time. If their space is not enough, the repositories are read again.
pub(super) const FOUND_MAX: usize = 1000;

/// This part of a quota is freed at least, so that not every pull has to look for images.
const FREED_PART: u64 = 20;

/// How long to wait until this node has applied an eviction.
const APPLIED_WITHIN: Duration = Duration::from_secs(2);

/// How long a quota counts as full after nothing could be deleted.
const FULL_FOR: Duration = Duration::from_secs(10);

/// How long a quota counts as full after nothing could be deleted, if each attempt lists all pods and workloads in
/// Kubernetes.
const FULL_FOR_IN_KUBERNETES: Duration = Duration::from_secs(60);

/// How long a pull waits for that list. After that, it is served without being stored, and room is made for the next one.
const LISTED_WITHIN: Duration = Duration::from_secs(3);

/// The quotas for which nothing could be deleted, and when.
pub(super) type Full = HashMap<String, Instant>;

/// What a repository needs room for.
#[derive(Clone)]
struct Shortage {
    quota: Quota,
    /// A manifest or blob, and its size in bytes.
    needed: Digest,
    size: u64,
}

pub(super) type Images = HashSet<(RepositoryName, Digest)>;

/// An image that can be deleted. The one that was pulled last is the greatest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Unneeded {
    used_ms: u64,
    pub(super) repository: RepositoryName,
    pub(super) digest: Digest,
}

/// Which images to look for.
pub(super) struct EvictionScope {
    /// Only those below this quota.
    pub(super) quota: Option<Quota>,
    /// Not those that name this blob.
    pub(super) needed: Option<Digest>,
    /// Not these.
    pub(super) spared: Images,
}

impl Fetcher {
    /// Whether an image of this size in bytes fits into the quotas of its repository if nothing else is there.
    pub(super) fn could_hold(&self, cached: &Cached, size: u64) -> bool {
        self.0.consensus.rules().quotas(&cached.repository).all(|quota| size <= quota.bytes)
    }

    /// Makes sure that a repository may hold `size` bytes more, for the manifest or blob `needed`. Returns whether that is
    /// possible.
    pub(super) async fn make_room(
        &self,
        repository: &RepositoryName,
        needed: &Digest,
        size: u64,
    ) -> Result<bool, StorageError> {
        let registry = self.0.consensus.registry();
        let rules = self.0.consensus.rules();
        let mut quotas: Vec<_> = rules.quotas(repository).collect();
        // Whatever is deleted for a narrow quota also makes room in the others.
        quotas.sort_by_key(|quota| Reverse((quota.path().len(), quota.folder().is_none(), !quota.covers_own_name())));
        let full_for = self.full_for();
        for quota in quotas {
            let shortage = Shortage { quota: quota.clone(), needed: *needed, size };
            // Until a quota is counted, it seems fuller than it is.
            if self.lacks(&shortage, size)? && registry.is_counting([quota])? {
                Box::pin(self.0.blobs.count_quotas(Some(quota))).await?;
            }
            if !self.lacks(&shortage, size)? {
                continue;
            }
            let mut full = self.0.full.lock().await;
            full.retain(|_, since| since.elapsed() < full_for);
            let may_evict = !full.contains_key(&quota.repositories);
            if may_evict && !self.evict_for(&shortage).await? {
                tokio::spawn(self.clone().evict_later(shortage.clone()));
            }
            if self.lacks(&shortage, size)? {
                // The first time stays. Otherwise, frequent pulls would put off the next attempt for ever.
                full.entry(quota.repositories.clone()).or_insert_with(Instant::now);
                // The state machine decides whether the blob belongs to a signature.
                return registry.has_room_for_signature(&rules, repository, needed, size);
            }
        }
        Ok(true)
    }

    /// Makes room for a push, if a cache shares one of the quotas of its repository.
    pub(super) async fn make_room_for_push(
        &self,
        repository: &RepositoryName,
        needed: &Digest,
        size: u64,
    ) -> Result<(), StorageError> {
        if self.shares_quota(repository).await? {
            self.make_room(repository, needed, size).await?;
        }
        Ok(())
    }

    /// Whether one of the quotas of a repository also covers a cache.
    pub(crate) async fn shares_quota(&self, repository: &RepositoryName) -> Result<bool, StorageError> {
        if !self.has_upstreams() {
            return Ok(false);
        }
        let fetcher = self.clone();
        let pushed = repository.clone();
        blocking(move || {
            let rules = fetcher.0.consensus.rules();
            for other in fetcher.0.consensus.registry().walk_repositories() {
                let other = other?;
                if rules.quotas(&pushed).any(|quota| quota.covers(&other)) && fetcher.cached(&other)?.is_some() {
                    return Ok(true);
                }
            }
            Ok(false)
        })
        .await?
    }

    /// How long to wait after nothing could be deleted.
    pub(super) fn full_for(&self) -> Duration {
        if self.0.maintenance.asks_kubernetes() { FULL_FOR_IN_KUBERNETES } else { FULL_FOR }
    }

    /// Whether the needed content would exceed the quota if it had `size` bytes.
    fn lacks(&self, Shortage { quota, needed, .. }: &Shortage, size: u64) -> Result<bool, StorageError> {
        Ok(!self.0.consensus.registry().fits(quota, needed, size)?)
    }

    /// Deletes images until there is room, if that is possible. Returns false if Kubernetes takes too long to say what runs.
    async fn evict_for(&self, shortage: &Shortage) -> Result<bool, StorageError> {
        let Shortage { quota, needed, size } = shortage;
        let maintenance = &self.0.maintenance;
        let max_wait = if maintenance.asks_kubernetes() { LISTED_WITHIN } else { Duration::MAX };
        let wanted = (quota.bytes / FREED_PART).max(*size);
        let mut is_useful = true;
        while is_useful && self.lacks(shortage, wanted)? {
            is_useful = false;
            let Ok(in_use) = tokio::time::timeout(max_wait, self.in_use()).await else { return Ok(false) };
            let Some(in_use) = in_use else { break };
            let scope = EvictionScope { quota: Some(quota.clone()), needed: Some(*needed), spared: Images::new() };
            let (images, bytes) = self.unneeded(scope, in_use).await?;
            let used = self.0.consensus.registry().used_bytes(quota)?;
            // They would be deleted in vain.
            if images.len() < FOUND_MAX && used.saturating_add(*size) > quota.bytes.saturating_add(bytes) {
                break;
            }
            for image in images {
                if !self.lacks(shortage, wanted)? {
                    break;
                }
                is_useful |= self.evict(image).await;
            }
        }
        Ok(true)
    }

    /// Makes room once Kubernetes has said what runs. No pull waits in the meantime.
    async fn evict_later(self, shortage: Shortage) {
        if self.in_use().await.is_none() {
            return;
        }
        let mut full = self.0.full.lock().await;
        match self.evict_for(&shortage).await.and_then(|_| self.lacks(&shortage, shortage.size)) {
            Ok(true) => drop(full.insert(shortage.quota.repositories, Instant::now())),
            Ok(false) => drop(full.remove(&shortage.quota.repositories)),
            Err(error) => tracing::warn!(%error, "cannot make room for images of other registries"),
        }
    }

    /// `None` if it is not known what runs, so that nothing may be deleted.
    pub(super) async fn in_use(&self) -> Option<InUse> {
        let in_use = self.0.maintenance.recently_in_use().await;
        in_use.inspect_err(|error| tracing::warn!(%error, "cannot make room for images of other registries")).ok()
    }

    /// The fetched images that were pulled longest ago, oldest first, and their size in bytes. Leaves out those that are or may
    /// be in use, or have an immutable tag or one that somebody set.
    pub(super) async fn unneeded(
        &self,
        scope: EvictionScope,
        in_use: InUse,
    ) -> Result<(Vec<Unneeded>, u64), StorageError> {
        let EvictionScope { quota, needed, spared } = scope;
        let fetcher = self.clone();
        blocking(move || {
            let registry = fetcher.0.consensus.registry();
            let mut oldest = BinaryHeap::new();
            let mut kept = in_use.manifests(registry)?;
            kept.extend(spared);
            let mut indexes = HashMap::new();
            for repository in registry.walk_repositories() {
                let repository = &repository?;
                if quota.as_ref().is_none_or(|quota| quota.covers(repository)) && fetcher.cached(repository)?.is_some()
                {
                    fetcher.keep_tagged(repository, &mut kept)?;
                    let evidence = ImageGraph::new(registry, repository).whole(fetcher.blocked_in(repository)?)?;
                    kept.extend(evidence.into_iter().map(|digest| (repository.clone(), digest)));
                    fetcher.each_unneeded(repository, needed, &kept, &mut indexes, |image| {
                        oldest.push(image);
                        if oldest.len() > FOUND_MAX {
                            oldest.pop();
                        }
                    })?;
                }
            }
            let mut oldest = oldest.into_vec();
            for image in &mut oldest {
                let of_index = indexes.get(&(image.repository.clone(), image.digest)).copied().unwrap_or_default();
                image.used_ms = image.used_ms.max(of_index);
            }
            oldest.retain(|image| !in_use.may_miss(image.used_ms));
            oldest.sort();
            let bytes = fetcher.bytes_of(&oldest)?;
            Ok((oldest, bytes))
        })
        .await?
    }

    /// The size of everything that these images name, in bytes.
    fn bytes_of(&self, images: &[Unneeded]) -> Result<u64, StorageError> {
        let registry = self.0.consensus.registry();
        let mut blobs = HashMap::new();
        for Unneeded { repository, digest, .. } in images {
            let Some(record) = registry.manifest(repository, digest)? else { continue };
            blobs.insert((repository, *digest), record.size);
            let named = registry.blobs_of(repository, &record)?;
            blobs.extend(named.into_iter().map(|(digest, size)| ((repository, digest), size)));
        }
        Ok(blobs.into_values().fold(0, u64::saturating_add))
    }

    /// Adds the images with an immutable tag or one that somebody set here, and the signatures of images that are here, each
    /// with everything that belongs to it.
    fn keep_tagged(&self, repository: &RepositoryName, kept: &mut Images) -> Result<(), StorageError> {
        let registry = self.0.consensus.registry();
        let rules = self.0.consensus.rules();
        for row in registry.walk_tags(repository) {
            let (tag, record) = &row?;
            let is_fetched = matches!(Actor::parse(&record.actor), Actor::Upstream(_));
            let is_set = !is_fetched || rules.immutable(repository, tag).is_some();
            if !is_set && !self.has_subject(repository, tag.companion_of())? {
                continue;
            }
            let whole = ImageGraph::new(registry, repository).whole([record.digest])?;
            kept.extend(whole.into_iter().map(|digest| (repository.clone(), digest)));
        }
        Ok(())
    }

    /// The manifests of a repository that are blocked, or contain one that is.
    fn blocked_in(&self, repository: &RepositoryName) -> Result<Vec<Digest>, StorageError> {
        let registry = self.0.consensus.registry();
        let mut blocked = Vec::new();
        if registry.kind_revision(DocumentKind::Block)? == 0 {
            return Ok(blocked);
        }
        for manifest in registry.walk_manifests(repository) {
            let (digest, _) = manifest?;
            if ImageGraph::new(registry, repository).has_blocked(digest)? {
                blocked.push(digest);
            }
        }
        Ok(blocked)
    }

    /// Calls `each` for every fetched image that can be deleted. A client that uses an index also uses its images, so
    /// `indexes` gets the time for each of these.
    fn each_unneeded(
        &self,
        repository: &RepositoryName,
        needed: Option<Digest>,
        kept: &Images,
        indexes: &mut HashMap<(RepositoryName, Digest), u64>,
        mut each: impl FnMut(Unneeded),
    ) -> Result<(), StorageError> {
        let registry = self.0.consensus.registry();
        let images = ImageGraph::new(registry, repository);
        for manifest in registry.walk_manifests(repository) {
            let (digest, Some(record)) = &manifest? else { continue };
            let recorded_ms = registry.pulled_ms(repository, digest)?.unwrap_or_default();
            let used_ms = self.used_ms(repository, digest).max(recorded_ms).max(record.time_ms);
            let below = if record.manifests.is_empty() { Vec::new() } else { images.digests(*digest)? };
            for child in below {
                let latest = indexes.entry((repository.clone(), child)).or_default();
                *latest = used_ms.max(*latest);
            }
            let is_kept = kept.contains(&(repository.clone(), *digest))
                || needed.is_some_and(|needed| record.blobs.contains(&needed));
            // An attachment is evicted after its image.
            if is_kept || self.has_subject(repository, images.subject_of(digest)?)? {
                continue;
            }
            // Somebody may have pushed it before the repository belonged to an upstream.
            if registry.is_fetched(repository, digest)? {
                each(Unneeded { used_ms, repository: repository.clone(), digest: *digest });
            }
        }
        Ok(())
    }

    /// Returns whether the image was deleted.
    pub(super) async fn evict(&self, Unneeded { repository, digest, .. }: Unneeded) -> bool {
        let consensus = &self.0.consensus;
        self.remember_served(&repository, digest).await;
        loop {
            let command = Command::EvictManifest { repository: repository.clone(), digest };
            let evicted = consensus.propose(Uuid::new_v4(), command);
            match actor::on_behalf_of(Actor::Eviction.into(), evicted).await {
                Ok(Answer { result: Ok(Outcome::Unfinished), .. }) => {}
                Ok(Answer { result: Ok(_), revision }) => {
                    tracing::info!(%repository, %digest, "deleted an image of another registry to make room");
                    // The size that this node sees must be the new one.
                    consensus.wait_applied(revision, APPLIED_WITHIN).await;
                    return true;
                }
                Ok(Answer { result: Err(refusal), .. }) => {
                    tracing::debug!(%repository, %digest, %refusal, "an image of another registry stays");
                    return false;
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot make room for images of other registries");
                    return false;
                }
            }
        }
    }
}
