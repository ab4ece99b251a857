//! Finds the images that nobody has pulled or pushed for 30 days, and that nothing runs. It only lists them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use flotilla_raft::{ManifestRecord, Registry, RepositoryName, Tag, WholeState as _, paging};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};

use super::Maintenance;
use super::image_use::{ImageUse, UseEvidence};
use crate::access::fairness;
use crate::documents::access::Permission;
use crate::http::error::{HttpError, blocking_in_turn};
use crate::registry::image::{ImageGraph, Manifest};
use crate::registry::view::View;
use crate::values::timestamp::rfc3339;

/// The most images in a list.
const IMAGES_MAX: usize = 1000;

/// The most tags of an image that are named.
const TAGS_MAX: usize = 10;

/// How many tags are read at a time.
const TAGS_PAGE: usize = 100;

/// How long a search may read the state.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(20);

/// How the media types of the layers in signatures and attestations begin.
const ATTACHMENT_LAYERS: [&str; 3] =
    ["application/vnd.dev.cosign.simplesigning", "application/vnd.dsse.envelope", "application/vnd.in-toto"];

/// The images that nobody has pulled or pushed for 30 days and that nothing runs, or why that is not known.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct UnusedImages {
    /// The images; null if the registry cannot tell.
    pub(crate) unused: Option<UnusedList>,
    /// Why it cannot tell; empty if it can.
    pub(crate) cannot_tell: Vec<String>,
}

/// Unused images.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct UnusedList {
    /// Up to 1,000 of them, the largest first.
    pub(crate) images: Vec<UnusedImage>,
    /// The number of all of them.
    pub(crate) total: u64,
    /// The size of all of them, in bytes. What they share counts once in each repository. Deleting them does not free
    /// what other images need as well.
    pub(crate) bytes: u64,
}

/// An image that nobody uses.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct UnusedImage {
    pub(crate) repository: String,
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) digest: Digest,
    /// Up to 10 of its tags.
    pub(crate) tags: Vec<String>,
    /// The size of its blobs for all platforms, in bytes.
    pub(crate) bytes: u64,
    /// When it or one of its tags was last pushed, in RFC 3339 format.
    pub(crate) pushed: String,
    /// When it was last pulled, in RFC 3339 format; null if no pull has been counted.
    pub(crate) last_pulled: Option<String>,
}

impl UnusedList {
    fn keep_largest(&mut self) {
        self.images.sort_by_key(|image| Reverse(image.bytes));
        self.images.truncate(IMAGES_MAX);
    }
}

impl Maintenance {
    /// Finds the unused images in the repositories that `is_wanted` accepts. A client that may not audit only gets
    /// those in the paths of its teams. The search takes a turn of the client, so the caller must not have one.
    ///
    /// # Errors
    /// 429 if the client gets no turn, 503 without a quorum.
    pub(crate) async fn unused_images(
        &self,
        view: &View,
        is_wanted: impl Fn(&RepositoryName) -> bool + Send + 'static,
    ) -> Result<UnusedImages, HttpError> {
        let turn = fairness::turn().await?;
        let mut evidence = self.use_evidence(SEARCH_TIMEOUT).await?;
        let within = view.client().confined_to(Permission::Audit).map(|teams| teams.paths());
        let view = view.clone();
        let registry = self.consensus.registry().clone();

        blocking_in_turn(turn, move || {
            let may_audit = within.is_none();
            let mut repositories = Vec::new();
            for name in registry.walk_repositories() {
                let name = name?;
                if is_wanted(&name) && within.as_ref().is_none_or(|paths| paths.contains(&name) && view.sees(&name)) {
                    repositories.push(name);
                }
            }
            evidence
                .spots
                .retain(|spot| spot.applies_everywhere() || repositories.iter().any(|name| spot.applies_to(name)));
            if !evidence.spots.is_empty() {
                return Ok(UnusedImages { unused: None, cannot_tell: evidence.doubts(may_audit) });
            }
            let search = UnusedSearch { registry: &registry, evidence, deadline: Instant::now() + SEARCH_TIMEOUT };
            let Some(list) = search.list(&repositories)? else {
                let reason = "there are too many images to search in time: name fewer repositories";
                return Ok(UnusedImages { unused: None, cannot_tell: vec![reason.to_owned()] });
            };
            Ok::<_, StorageError>(UnusedImages { unused: Some(list), cannot_tell: Vec::new() })
        })
        .await
    }
}

/// What decides whether an image is unused. Its methods block.
struct UnusedSearch<'a> {
    registry: &'a Registry,
    evidence: UseEvidence,
    deadline: Instant,
}

/// An unused image, and the sizes of its blobs in bytes.
struct ImageWithBlobs {
    image: UnusedImage,
    blobs: BTreeMap<Digest, u64>,
}

impl UnusedSearch<'_> {
    /// The unused images of some repositories; `None` if the time is up.
    fn list(&self, repositories: &[RepositoryName]) -> Result<Option<UnusedList>, StorageError> {
        let mut list = UnusedList::default();
        for repository in repositories {
            let mut counted = HashSet::new();
            for manifest in self.registry.walk_manifests(repository) {
                if Instant::now() > self.deadline {
                    return Ok(None);
                }
                let (digest, Some(record)) = manifest? else { continue };
                if record.time_ms > self.evidence.since_ms || !self.is_image(repository, &digest)? {
                    continue;
                }
                let Some(ImageWithBlobs { image, blobs }) = self.if_unused(repository, digest)? else { continue };
                for (blob, bytes) in blobs {
                    if counted.insert(blob) {
                        list.bytes += bytes;
                    }
                }
                list.total += 1;
                list.images.push(image);
                if list.images.len() >= 2 * IMAGES_MAX {
                    list.keep_largest();
                }
            }
        }
        list.keep_largest();
        Ok(Some(list))
    }

    /// Whether a manifest stands for itself, and is neither a part of an image nor attached to one.
    fn is_image(&self, repository: &RepositoryName, digest: &Digest) -> Result<bool, StorageError> {
        let graph = ImageGraph::new(self.registry, repository);
        if graph.is_listed(digest)? || graph.is_attachment(digest)? {
            return Ok(false);
        }
        if !self.registry.tags_of(repository, digest, None, 1)?.is_empty() {
            return Ok(true);
        }
        // When cosign adds a signature, the manifest with the earlier ones loses its tag.
        let Some(body) = self.registry.body(digest)? else { return Ok(true) };
        let layers = Manifest::read(&body).layers;
        let is_attached = |media_type: &str| ATTACHMENT_LAYERS.iter().any(|prefix| media_type.starts_with(prefix));
        Ok(layers.is_empty() || !layers.iter().all(|layer| is_attached(&layer.media_type)))
    }

    /// Describes an image, unless it or one of its platforms is in use.
    fn if_unused(&self, repository: &RepositoryName, digest: Digest) -> Result<Option<ImageWithBlobs>, StorageError> {
        let ImageUse::Idle { last_pull_ms } = self.evidence.use_of(self.registry, repository, digest)? else {
            return Ok(None);
        };
        let mut pushed_ms: u64 = 0;
        let mut blobs = BTreeMap::<Digest, u64>::new();
        for (part, record) in ImageGraph::new(self.registry, repository).manifests(digest)? {
            let Some(record) = record else { continue };
            pushed_ms = pushed_ms.max(self.pushed_ms(repository, &part, &record)?);
            if pushed_ms > self.evidence.since_ms {
                return Ok(None);
            }
            blobs.extend(self.registry.blobs_of(repository, &record)?);
        }

        let image = UnusedImage {
            repository: repository.to_string(),
            digest,
            tags: self.registry.tags_of(repository, &digest, None, TAGS_MAX)?.into_iter().map(String::from).collect(),
            bytes: blobs.values().sum(),
            pushed: rfc3339(pushed_ms),
            last_pulled: last_pull_ms.map(rfc3339),
        };
        Ok(Some(ImageWithBlobs { image, blobs }))
    }

    /// When a manifest or one of its tags was last pushed, in milliseconds since the Unix epoch.
    fn pushed_ms(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        record: &ManifestRecord,
    ) -> Result<u64, StorageError> {
        let mut pushed_ms = record.time_ms;
        for tag in paging::rows(|last: Option<&Tag>| self.registry.tags_of(repository, digest, last, TAGS_PAGE)) {
            if let Some(tag) = self.registry.tag(repository, &tag?)? {
                pushed_ms = pushed_ms.max(tag.time_ms);
            }
        }
        Ok(pushed_ms)
    }
}
