//! The HTTP API for garbage collection: shows what is unused and when it will be deleted, and starts a collection.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use actix_web::{HttpRequest, HttpResponse, get, post, web};
use flotilla_raft::rules::Rules;
use flotilla_raft::{Candidate, FormerManifest, Holding};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};

use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::registry::maintenance::{CollectError, CollectionRun, UntaggedSearch};
use crate::registry::view::View;
use crate::values::timestamp::rfc3339;

/// The maximum number of entries in a plan.
const PLAN_MAX: usize = 1000;

/// The maximum number of repositories that an explanation lists, and of manifests for each of them.
const PLACES_MAX: usize = 20;

/// Since when something has been unused, and when it will be deleted.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Unused {
    /// The time since which it has been unused, in RFC 3339 format.
    pub(crate) unused_since: String,
    /// The earliest time at which it will be deleted, in RFC 3339 format.
    pub(crate) due_at: String,
}

/// The data that is unused.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct GcPlan {
    pub(crate) unused: Vec<GcCandidate>,
    /// Whether there is more than this list contains.
    pub(crate) more: bool,
    /// The images without a tag. They are not in `unused`, because they can still be pulled by digest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) untagged: Option<UntaggedImages>,
    /// Missing unless automatic deletions are paused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pause: Option<DeletionPause>,
    /// The time by the clocks of the nodes, in RFC 3339 format. A collection deletes what is due by then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) now: Option<String>,
}

/// The images without a tag.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct UntaggedImages {
    pub(crate) images: u64,
    /// The approximate size of what only these images need, in bytes. What several repositories have counts in each.
    pub(crate) bytes: u64,
    /// How many of the images are in repositories in which nothing deletes them.
    pub(crate) images_without_rule: u64,
    /// Up to 1,000 repositories that have such images, the largest first.
    pub(crate) repositories: Vec<UntaggedInRepository>,
    /// Whether there may be more images, because the search ends after a few seconds, and at 10,000 in a repository.
    pub(crate) is_incomplete: bool,
}

/// The images without a tag in one repository.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct UntaggedInRepository {
    pub(crate) repository: String,
    pub(crate) images: u64,
    /// The approximate size of what only these images need, in bytes.
    pub(crate) bytes: u64,
    pub(crate) deleted_by: UntaggedDeleter,
    /// When a rule may delete the first of them, in RFC 3339 format; null if no rule does. An image stays for as long as
    /// it runs, is blocked or is kept by `keep_pulled`.
    pub(crate) due_at: Option<String>,
}

/// What deletes the images without a tag in a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum UntaggedDeleter {
    /// A retention rule, or `collect_untagged`.
    Rule,
    /// The site that the repository follows.
    Source,
    /// The eviction from a cache, once it reaches a quota.
    Eviction,
    /// They stay.
    Nothing,
}

/// A time in which nothing is deleted automatically, because the registry's time has jumped or is in the future.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct DeletionPause {
    /// When it ends, in RFC 3339 format; null if it lasts until the registry's time has been reset.
    pub(crate) until: Option<String>,
}

/// An unused manifest, blob or file.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct GcCandidate {
    pub(crate) kind: GarbageKind,
    /// The repository; null for a file.
    pub(crate) repository: Option<String>,
    pub(crate) digest: String,
    #[serde(flatten)]
    pub(crate) unused: Unused,
}

/// The kind of unused data.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum GarbageKind {
    /// A deleted manifest that the history of a tag refers to.
    Manifest,
    /// A blob that no manifest of its repository refers to.
    Blob,
    /// Content that is in no repository.
    File,
}

/// The result of a garbage collection.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct GcReport {
    /// Deleted manifests that had no tag.
    pub(crate) untagged_manifests: u64,
    /// Manifests that had been deleted earlier, but were kept for the history of a tag.
    pub(crate) former_manifests: u64,
    /// Blobs that were removed from their repositories.
    pub(crate) blobs: u64,
    /// Blobs whose files were deleted on all nodes, because they were in no repository.
    pub(crate) files: u64,
    /// The size of these files in bytes, counted once and not for each node.
    pub(crate) bytes: u64,
    /// Files that never belonged to a repository, such as those of abandoned uploads.
    pub(crate) orphans: u64,
    /// Why images without a tag were left out; missing unless they were.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) untagged_error: Option<String>,
}

/// The uses of a digest.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct DigestUse {
    pub(crate) digest: String,
    pub(crate) size: u64,
    /// When it will be deleted; null if it is in a repository.
    pub(crate) unused: Option<Unused>,
    pub(crate) repositories: Vec<RepositoryUse>,
    /// Whether there may be more repositories.
    pub(crate) more: bool,
}

/// The uses of a digest in one repository.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RepositoryUse {
    pub(crate) repository: String,
    /// Whether it is a manifest of the repository.
    pub(crate) is_manifest: bool,
    /// Whether it is a manifest that no tag points at and no other manifest refers to.
    pub(crate) is_untagged: bool,
    /// When a rule will delete this untagged manifest, in RFC 3339 format; null if none does.
    pub(crate) untagged_due_at: Option<String>,
    /// Set if it is a deleted manifest that is kept for the history of a tag.
    pub(crate) former_manifest: Option<Unused>,
    /// Whether it is a deleted blob that is kept for deleted manifests.
    #[serde(default)]
    pub(crate) is_deleted_blob: bool,
    /// Set if it is a blob that no manifest refers to.
    pub(crate) unused_blob: Option<Unused>,
    /// The number of manifests that refer to it.
    pub(crate) uses: u64,
    /// Some of these manifests.
    pub(crate) used_by: Vec<String>,
}

impl From<CollectError> for HttpError {
    fn from(error: CollectError) -> Self {
        match error {
            CollectError::Propose(error) => error.into(),
            CollectError::Storage(error) => error.into(),
            CollectError::Restoring => Self::conflict(error.to_string()),
            CollectError::Kubernetes(_)
            | CollectError::Pulls(_)
            | CollectError::Document(_)
            | CollectError::Unreported(_) => Self::unavailable(error.to_string()),
        }
    }
}

fn unused(since_ms: u64, kept_ms: u64) -> Unused {
    Unused { unused_since: rfc3339(since_ms), due_at: rfc3339(since_ms.saturating_add(kept_ms)) }
}

/// How long a deleted manifest is kept for history.
fn kept(former: &FormerManifest, rules: &Rules) -> Unused {
    let due_ms = former.in_queue_ms().saturating_add(rules.history_ms());
    Unused { unused_since: rfc3339(former.deleted_ms), due_at: rfc3339(due_ms) }
}

/// The pause of automatic deletions, if there is one now.
pub(super) fn deletion_pause(node: &Node) -> Result<Option<DeletionPause>, StorageError> {
    let timeline = node.consensus.timeline()?;
    if timeline.is_ahead() || timeline.is_resetting {
        return Ok(Some(DeletionPause { until: None }));
    }
    Ok(timeline.pausing_gap().map(|gap| DeletionPause { until: Some(rfc3339(gap.pause_ends_ms())) }))
}

fn untagged_images(mut search: UntaggedSearch) -> UntaggedImages {
    search.repositories.sort_by_key(|count| Reverse(count.bytes));
    let mut all = UntaggedImages { is_incomplete: search.is_incomplete, ..UntaggedImages::default() };
    for count in search.repositories {
        let deleted_by = match count.due_ms {
            Some(_) => UntaggedDeleter::Rule,
            None if count.is_followed => UntaggedDeleter::Source,
            None if count.is_cached => UntaggedDeleter::Eviction,
            None => UntaggedDeleter::Nothing,
        };
        all.images += count.images;
        all.bytes += count.bytes;
        if deleted_by == UntaggedDeleter::Nothing {
            all.images_without_rule += count.images;
        }
        if all.repositories.len() < PLAN_MAX {
            all.repositories.push(UntaggedInRepository {
                repository: count.repository.into(),
                images: count.images,
                bytes: count.bytes,
                deleted_by,
                due_at: count.due_ms.map(rfc3339),
            });
        }
    }
    all
}

/// Lists unused data, and when it will be deleted. Also counts the images without a tag.
#[cfg_attr(test, utoipa::path(responses((status = 200, body = GcPlan, description = "The unused data"))))]
#[get("/api/v1/gc/plan")]
pub(super) async fn plan(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    let registry = View::of(&request)?.everything()?;
    let revision = node.consensus.applied_index();
    let rules = node.consensus.rules();
    let grace_ms = rules.garbage_grace_ms();
    let pause = deletion_pause(&node)?;
    let now = Some(rfc3339(node.consensus.agreed_now_ms()));
    let maintenance = node.maintenance.clone();
    let plan = blocking_http(move || {
        // Read one more than the limit, to find out whether there are more.
        let mut found = registry.garbage(PLAN_MAX + 1)?;
        let more = found.len() > PLAN_MAX;
        found.truncate(PLAN_MAX);
        let candidate = |(since_ms, candidate)| {
            let (kind, repository, digest, unused) = match candidate {
                Candidate::Former(repository, digest) => {
                    // It may have been collected since it was listed.
                    let Some(former) = registry.former_manifest(&repository, &digest)? else { return Ok(None) };
                    (GarbageKind::Manifest, Some(repository), digest, kept(&former, &rules))
                }
                Candidate::Link(repository, digest) => {
                    (GarbageKind::Blob, Some(repository), digest, unused(since_ms, grace_ms))
                }
                Candidate::Bytes(digest) => (GarbageKind::File, None, digest, unused(since_ms, grace_ms)),
            };
            let repository = repository.map(String::from);
            let digest = digest.to_string();
            Ok(Some(GcCandidate { kind, repository, digest, unused }))
        };
        let unused = found.into_iter().map(candidate).filter_map(Result::transpose);
        let unused = unused.collect::<Result<Vec<_>, StorageError>>()?;
        let untagged = Some(untagged_images(maintenance.search_untagged()?));
        Ok::<_, CollectError>(GcPlan { unused, more, untagged, pause, now })
    });
    Ok(at_revision(revision, freshness, &plan.await?))
}

/// Deletes the data that is due now, on every node.
#[cfg_attr(test, utoipa::path(responses(
    (status = 200, body = GcReport, description = "What was deleted"),
    (status = 503, description = "No quorum"),
)))]
#[post("/api/v1/gc/run")]
pub(super) async fn collect(node: web::Data<Node>) -> Result<HttpResponse, HttpError> {
    let CollectionRun { collected, revision, untagged_error } = node.maintenance.collect().await?;
    // The client may check the result next, possibly on another node.
    node.consensus.wait_applied_everywhere(revision).await;
    let report = GcReport {
        untagged_manifests: collected.untagged,
        former_manifests: collected.manifests,
        blobs: collected.links,
        files: collected.blobs,
        bytes: collected.bytes,
        orphans: collected.orphans,
        untagged_error: untagged_error.map(|error| error.to_string()),
    };
    Ok(at_revision(revision, Freshness::Current, &report))
}

/// Explains what uses a digest, or when it will be deleted.
#[cfg_attr(test, utoipa::path(
    params(("digest" = String, Path)),
    responses(
        (status = 200, body = DigestUse, description = "The uses of the digest"),
        (status = 404, description = "This registry does not have it"),
    )
))]
#[get("/api/v1/gc/blobs/{digest}")]
pub(super) async fn explain(
    node: web::Data<Node>,
    request: HttpRequest,
    digest: web::Path<String>,
) -> Result<HttpResponse, HttpError> {
    let digest: Digest = digest.parse()?;
    let freshness = node.catch_up().await?;
    let registry = View::of(&request)?.everything()?;
    let revision = node.consensus.applied_index();
    let rules = node.consensus.rules();
    let (found, due_times_ms) = blocking_http({
        let maintenance = node.maintenance.clone();
        let rules = rules.clone();
        move || {
            let found = registry.whereabouts(&digest, PLACES_MAX)?;
            let mut due_times_ms = BTreeMap::new();
            for Holding { repository, untagged_since_ms, last_tag, .. } in &found.places {
                if let Some(since_ms) = *untagged_since_ms
                    && let Some(due_ms) = rules.untagged_due_ms(repository, since_ms, last_tag.as_ref())
                {
                    due_times_ms.insert(
                        repository.clone(),
                        maintenance.postponed_by_pulls(repository, &digest, due_ms, &rules)?,
                    );
                }
            }
            Ok::<_, StorageError>((found, due_times_ms))
        }
    })
    .await?;
    let unknown = || {
        let message = format!("{digest} is not in any repository");
        HttpError::not_found(Code::BlobUnknown, message).revision(revision)
    };
    let size = found.size.ok_or_else(|| freshness.missing(unknown()))?;
    let unused_since = found.unused_since_ms;
    let grace_ms = rules.garbage_grace_ms();
    let repository_use = |place: Holding| {
        let uses = place.link.as_ref().map_or(0, |link| link.uses);
        let unused_blob = place.link.filter(|link| link.uses == 0);
        let untagged_due_ms = due_times_ms.get(&place.repository).copied();
        RepositoryUse {
            is_untagged: place.untagged_since_ms.is_some(),
            untagged_due_at: untagged_due_ms.map(rfc3339),
            repository: place.repository.into(),
            is_manifest: place.manifest,
            is_deleted_blob: place.is_shelved,
            former_manifest: place.former.map(|former| kept(&former, &rules)),
            unused_blob: unused_blob.map(|link| unused(link.unused_since_ms, grace_ms)),
            uses,
            used_by: place.named_by.iter().map(ToString::to_string).collect(),
        }
    };
    let document = DigestUse {
        digest: digest.to_string(),
        size,
        unused: unused_since.map(|since_ms| unused(since_ms, grace_ms)),
        repositories: found.places.into_iter().map(repository_use).collect(),
        more: found.more,
    };
    Ok(at_revision(revision, freshness, &document))
}
