//! How long an upstream has had an image. New ones can be held back, because malicious images are usually found within
//! days (`min_age`).

use std::collections::HashSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use flotilla_raft::clock::AHEAD_MAX_MS;
use flotilla_raft::{Command, RepositoryName, Tag, WholeState as _};
use flotilla_storage::{Algorithm, Digest, StorageError};
use serde::Deserialize;
use uuid::Uuid;

use super::attestations::has_only_statements;
use super::{Cached, Fetcher};
use crate::cache::client::RemoteError;
use crate::documents::upstreams::AgeFrom;
use crate::process::blocking::blocking;
use crate::registry::image::{Descent, Descriptor, ImageGraph, Manifest, Platform};
use crate::registry::oci::extract::Reference;
use crate::registry::oci::manifest_document;
use crate::values::timestamp::is_plausible;
use crate::values::{duration, timestamp};

/// The largest configuration of an image that is read for a date, in bytes.
const DATED_BYTES: usize = 4 << 20;

/// The most parts of an artifact, and images of an index, whose dates are read.
const DATED_MAX: usize = 20;

/// How long to wait until this node has applied a sighting.
const APPLIED_WITHIN: Duration = Duration::from_secs(2);

const CANNOT_RECORD: &str =
    "min_age counts from when this registry first saw an image, and it needs a quorum to record that";

/// The configuration of an image.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Config {
    created: Option<String>,
    rootfs: Option<RootFs>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RootFs {
    diff_ids: Vec<serde::de::IgnoredAny>,
}

/// A manifest whose age has been checked.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct AgeKey {
    repository: RepositoryName,
    digest: Digest,
    /// Decides which of its dates were read.
    age_from: AgeFrom,
}

impl AgeKey {
    fn of(cached: &Cached, digest: Digest) -> Self {
        Self { repository: cached.repository.clone(), digest, age_from: cached.upstream.age_from() }
    }
}

/// What a cluster knows about the age of an image without its upstream.
pub(crate) enum LocalAge {
    OldEnough,
    /// With the reason for the refusal.
    TooNew(String),
    Unknown,
    /// It is unknown, and there is no quorum.
    Unrecorded,
}

impl Fetcher {
    /// Checks that the upstream has had an image for long enough; of an index, all images that its `previous` version does
    /// not have.
    ///
    /// # Errors
    /// 403 if it is too new, and 503 if its first sighting cannot be recorded.
    pub(super) async fn check_age(
        &self,
        cached: &Cached,
        reference: &Reference,
        digest: Digest,
        body: Bytes,
        previous: Option<Digest>,
    ) -> Result<(), RemoteError> {
        if cached.upstream.min_age.is_zero() {
            return Ok(());
        }
        let manifest = &blocking(move || as_runtimes_read(&body)).await?;
        // A statement has no date, and its image was old enough.
        if is_trivy_database(manifest) || self.is_statement(cached, reference, digest, manifest).await? {
            return Ok(());
        }
        let mut uploaded = None;
        let mut is_unread = false;
        if cached.upstream.age_from() != AgeFrom::FirstSeen {
            match self.uploaded_since(cached, manifest, previous).await {
                Ok(date) => uploaded = date,
                Err(problem) if problem.is_temporary() => return Err(problem),
                // A worker node may get what is refused here, so the image waits until its dates can be read.
                Err(_) => is_unread = true,
            }
        }
        // A statement that was asked for too early must pass as soon as its image is here.
        if !is_unread && !has_only_statements(manifest) {
            self.0.manifests.uploaded.insert(AgeKey::of(cached, digest), uploaded);
        }
        // A platform without a date counts from the sighting of its index.
        if uploaded.is_none() || !manifest.manifests.is_empty() {
            self.record_sighting(cached, digest).await?;
        }
        let age = self.age(cached, digest, uploaded).await?;
        let checked = age.map_or_else(|| Err(RemoteError::unavailable(CANNOT_RECORD)), |age| age.check(cached, digest));
        self.unless_running(cached, digest, checked).await
    }

    /// As [`Fetcher::check_age`], if the manifest has been checked before.
    pub(super) async fn check_known_age(&self, cached: &Cached, digest: Digest) -> Result<(), RemoteError> {
        let Some(uploaded) = self.0.manifests.uploaded.get(&AgeKey::of(cached, digest)) else { return Ok(()) };
        let checked = self.age(cached, digest, uploaded).await?.map_or(Ok(()), |age| age.check(cached, digest));
        self.unless_running(cached, digest, checked).await
    }

    /// Checks the age of an image by what this cluster knows, because its upstream cannot be asked. A worker node may still reach
    /// the upstream, so an unknown age is no pass. Without a quorum it is, because that may be a cold start.
    pub(crate) async fn age_without_upstream(&self, repository: &RepositoryName, reference: &str) -> LocalAge {
        let (Ok(Some(cached)), Ok(reference)) = (self.cached(repository), Reference::parse(reference)) else {
            return LocalAge::OldEnough;
        };
        if cached.upstream.min_age.is_zero() {
            return LocalAge::OldEnough;
        }
        let checked = match &reference {
            Reference::Tag(tag) => self.check_known_tag(&cached, tag).await,
            Reference::Digest(digest) => self.check_known_digest(&cached, *digest).await,
        };
        match checked {
            Ok(()) => LocalAge::OldEnough,
            Err(error) if error.is_withheld() => LocalAge::TooNew(error.to_string()),
            // A node remembers its leader long after the quorum is lost.
            Err(_) if !self.0.consensus.quorum_reachable() => LocalAge::Unrecorded,
            Err(_) => LocalAge::Unknown,
        }
    }

    async fn check_known_tag(&self, cached: &Cached, tag: &Tag) -> Result<(), RemoteError> {
        if self.0.consensus.registry().tag(&cached.repository, tag)?.is_some() {
            return Ok(());
        }
        let is_running = self.running_versions().await?.contains_tag(&cached.repository, tag);
        if is_running { Ok(()) } else { Err(cached.late()) }
    }

    async fn check_known_digest(&self, cached: &Cached, digest: Digest) -> Result<(), RemoteError> {
        let uploaded = self.0.manifests.uploaded.get(&AgeKey::of(cached, digest)).flatten();
        let age = self.age(cached, digest, uploaded).await?;
        let checked = age.map_or_else(|| Err(cached.late()), |age| age.check(cached, digest));
        self.unless_running(cached, digest, checked).await
    }

    /// Passes an image that pods already run, alone or in an index. Their replacements must be able to start.
    async fn unless_running(
        &self,
        cached: &Cached,
        digest: Digest,
        checked: Result<(), RemoteError>,
    ) -> Result<(), RemoteError> {
        if checked.is_ok() {
            return Ok(());
        }
        let registry = self.0.consensus.registry().clone();
        let repository = cached.repository.clone();
        let indexes =
            blocking(move || ImageGraph::new(&registry, &repository).containers(digest, ImageGraph::SIGNING_MAX));
        let indexes = indexes.await??;
        let running = self.running_versions().await?;
        if indexes.into_iter().chain([digest]).any(|image| running.contains(&cached.repository, image)) {
            return Ok(());
        }
        checked
    }

    /// Keeps a manifest that was cached without a sighting from having to wait after its eviction.
    pub(super) async fn remember_served(&self, repository: &RepositoryName, digest: Digest) {
        let consensus = &self.0.consensus;
        if let Ok(Some(cached)) = self.cached(repository)
            && !cached.upstream.min_age.is_zero()
        {
            // Without a quorum, the eviction fails as well.
            let _ = consensus
                .propose(Uuid::new_v4(), Command::RecordSighting { repository: cached.repository, digest })
                .await;
        }
    }

    /// Does nothing without a quorum.
    async fn record_sighting(&self, cached: &Cached, digest: Digest) -> Result<(), RemoteError> {
        let consensus = &self.0.consensus;
        let registry = consensus.registry().clone();
        let repository = cached.repository.clone();
        let now_ms = consensus.now_ms();
        let is_known = blocking(move || match registry.first_seen_ms(&repository, &digest)? {
            Some(seen_ms) => Ok(seen_ms <= now_ms + AHEAD_MAX_MS),
            None => Ok::<_, StorageError>(registry.manifest(&repository, &digest)?.is_some()),
        });
        let sighting = Command::RecordSighting { repository: cached.repository.clone(), digest };
        if !is_known.await??
            && let Ok(answer) = consensus.propose(Uuid::new_v4(), sighting).await
        {
            consensus.wait_applied(answer.revision, APPLIED_WITHIN).await;
        }
        Ok(())
    }

    /// `None` if the manifest has neither a date nor a sighting.
    async fn age(
        &self,
        cached: &Cached,
        digest: Digest,
        uploaded: Option<SystemTime>,
    ) -> Result<Option<ImageAge>, RemoteError> {
        let registry = self.0.consensus.registry().clone();
        let now_ms = self.0.consensus.agreed_now_ms();
        let Cached { repository, upstream, .. } = cached.clone();
        let age = blocking(move || {
            let mut manifests = ImageGraph::new(&registry, &repository).containers(digest, ImageGraph::SIGNING_MAX)?;
            manifests.push(digest);
            if manifests.iter().any(|manifest| upstream.has_released(manifest)) {
                return Ok(Some(ImageAge::Exempt));
            }
            if let Some(uploaded) = uploaded {
                return Ok(Some(ImageAge::AtUpstream(uploaded.elapsed().unwrap_or_default())));
            }
            let mut longest = None;
            for manifest in manifests {
                // What is cached counts as old. But an index with a sighting may have passed by the dates of its other
                // entries, so an entry without a date counts from that sighting.
                let first_seen_ms = registry.first_seen_ms(&repository, &manifest)?;
                if (manifest == digest || first_seen_ms.is_none())
                    && registry.manifest(&repository, &manifest)?.is_some()
                {
                    return Ok(Some(ImageAge::Exempt));
                }
                if let Some(seen_ms) = first_seen_ms
                    && seen_ms <= now_ms + AHEAD_MAX_MS
                {
                    longest = longest.max(Some(Duration::from_millis(now_ms.saturating_sub(seen_ms))));
                }
            }
            Ok::<_, StorageError>(longest.map(ImageAge::SinceFirstSeen))
        });
        Ok(age.await??)
    }

    /// When the newest image in a manifest was uploaded, apart from those in `previous`; `None` unless each has a plausible
    /// date. Refusing a single platform later would be no use, because a runtime then gets it from the origin.
    async fn uploaded_since(
        &self,
        cached: &Cached,
        manifest: &Manifest,
        previous: Option<Digest>,
    ) -> Result<Option<SystemTime>, RemoteError> {
        if images_in(manifest).next().is_none() {
            return self.uploaded(cached, manifest).await;
        }
        let previous = match previous {
            Some(digest) => HashSet::from_iter(images_in(&self.document(cached, &digest).await?)),
            None => HashSet::<Digest>::new(),
        };
        let mut descent = Descent::new(images_in(manifest).filter(|image| !previous.contains(image)));
        let has_previous = images_in(manifest).any(|image| previous.contains(&image));
        let mut newest = has_previous.then_some(UNIX_EPOCH);
        for _ in 0..DATED_MAX {
            let Some(digest) = descent.next() else { break };
            let body = match self.remote(cached)?.manifest(&Reference::Digest(digest)).await {
                Ok(found) => found.body,
                // The upstream may get this platform at any time.
                Err(problem) if problem.is_missing() => return Ok(None),
                Err(problem) => return Err(problem),
            };
            let part = blocking(move || as_runtimes_read(&body)).await?;
            if part.manifests.is_empty() {
                let Some(uploaded) = self.uploaded(cached, &part).await? else { return Ok(None) };
                newest = newest.max(Some(uploaded));
            }
            descent.add(images_in(&part));
        }
        Ok(if descent.next().is_none() { newest } else { None })
    }

    /// When the newest part of a manifest was uploaded; `None` if one has no plausible date.
    async fn uploaded(&self, cached: &Cached, dated: &Manifest) -> Result<Option<SystemTime>, RemoteError> {
        let Some(config) = &dated.config else { return Ok(None) };
        let answer = self.remote(cached)?.blob(&config.digest, 0).await?;
        let mut newest = answer.modified.filter(is_plausible);
        let config: Config =
            serde_json::from_slice(&answer.read(&cached.upstream, DATED_BYTES).await?).unwrap_or_default();
        // The configuration of an image contains the digests of its layers, so its date is enough.
        if !dated.layers.is_empty() && config.rootfs.is_some_and(|rootfs| rootfs.diff_ids.len() == dated.layers.len()) {
            let created = if cached.upstream.age_from() == AgeFrom::Image { config.created } else { None };
            return Ok(newest.or_else(|| duration::plausible_date(&created?)));
        }
        if dated.layers.len() > DATED_MAX {
            return Ok(None);
        }
        for layer in &dated.layers {
            let answer = self.remote(cached)?.blob(&layer.digest, 0).await?;
            let Some(modified) = answer.modified.filter(is_plausible) else { return Ok(None) };
            newest = newest.max(Some(modified));
        }
        Ok(newest)
    }
}

/// How old an image is, for `min_age`.
enum ImageAge {
    Exempt,
    AtUpstream(Duration),
    SinceFirstSeen(Duration),
}

impl ImageAge {
    fn check(self, cached: &Cached, digest: Digest) -> Result<(), RemoteError> {
        let min_age = cached.upstream.min_age;
        let registry = cached.upstream.registry();
        let text = |age: Duration| timestamp::duration(Duration::from_secs(age.as_secs()));
        let reason = match self {
            Self::AtUpstream(age) if age < min_age => {
                format!("this image has only been at {registry} for {}", text(age))
            }
            Self::SinceFirstSeen(age) if age < min_age => {
                format!("this image was first seen at {registry} {} ago", text(age))
            }
            _ => return Ok(()),
        };
        let message = format!(
            "{reason}, but min_age is {}; wait, use an older version, or ask an administrator to add {digest} to `released` of the upstream",
            text(min_age)
        );
        Err(RemoteError::withheld(message))
    }
}

/// A manifest; an empty one, which has no date, if a runtime could read another image from the same bytes.
fn as_runtimes_read(body: &[u8]) -> Manifest {
    if manifest_document::is_unambiguous(body) { Manifest::read(body) } else { Manifest::default() }
}

/// The entries of an index that a runtime could choose. It only looks at their platforms, whatever their annotations say.
fn images_in(index: &Manifest) -> impl Iterator<Item = Digest> {
    let can_be_chosen = |entry: &&Descriptor| !entry.platform.as_ref().is_some_and(Platform::is_unknown);
    index.manifests.iter().filter(can_be_chosen).map(|entry| entry.digest)
}

/// Such a database is of no use once it is old, and no runtime can start it.
fn is_trivy_database(manifest: &Manifest) -> bool {
    let is_of_trivy = |blob: &Descriptor| blob.media_type.starts_with("application/vnd.aquasec.trivy.");
    let has_empty_config =
        manifest.config.as_ref().is_some_and(|config| config.digest == Digest::of(Algorithm::Sha256, b"{}"));
    has_empty_config
        && manifest.manifests.is_empty()
        && !manifest.layers.is_empty()
        && manifest.layers.iter().all(is_of_trivy)
}
