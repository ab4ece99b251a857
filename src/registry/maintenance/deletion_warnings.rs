//! What somebody should know before they delete images by hand. It **never** names a workload, so owners may read it.

use std::time::{Duration, Instant};

use flotilla_raft::{Registry, RepositoryName, Tag, WholeState};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};

use super::blind_spots::BlindSpot;
use super::image_use::{ImageUse, UseEvidence};
use super::{FreedSpace, Maintenance};
use crate::access::fairness;
use crate::documents::access::Permission;
use crate::http::error::{HttpError, blocking_in_turn};
use crate::registry::image::{ImageGraph, ShortDigest};
use crate::registry::view::View;
use crate::values::text::first_of;
use crate::values::timestamp::to_second;

/// How long the other nodes, Kubernetes and the search of a repository may each take.
const STEP_TIMEOUT: Duration = Duration::from_secs(4);

/// The most images that a warning names.
const NAMED_MAX: usize = 5;

/// What is to be deleted from a repository. Without tags and digests, that is the whole repository.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PlannedDeletion {
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    pub(crate) tags: Vec<Tag>,
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    pub(crate) digests: Vec<Digest>,
    /// Whether the repository loses its history, too. This is in the query, which older nodes ignore.
    #[serde(skip)]
    pub(crate) erases: bool,
}

impl Maintenance {
    /// The warnings about a deletion, and what it frees. The caller must have checked that the client may manage the repository.
    ///
    /// # Errors
    /// 429 if the client gets no turn, 503 without a quorum.
    pub(crate) async fn deletion_warnings(
        &self,
        view: &View,
        repository: &RepositoryName,
        deletion: PlannedDeletion,
    ) -> Result<(Vec<String>, FreedSpace), HttpError> {
        let turn = fairness::turn().await?;
        let may_audit = view.client().may(Permission::Audit, None);
        let in_force = self.documents().clone();
        let mut search = DeletionSearch {
            evidence: self.use_evidence(STEP_TIMEOUT).await?,
            registry: self.consensus.registry().clone(),
            repository: repository.clone(),
            found: DeletedInUse::default(),
        };
        let maintenance = self.clone();
        blocking_in_turn(turn, move || {
            let mut freed = if deletion.erases {
                maintenance.freed_by_erasure(&search.repository)?
            } else {
                maintenance.freed_by(&search.repository, &deletion.tags, &deletion.digests)?
            };
            if !may_audit {
                freed.hide_sharing();
            }
            search.add_all(&deletion)?;
            let mut warnings = Vec::new();
            let name = &search.repository;
            if name.holds_scans() {
                warnings.push(format!(
                    "the repository {name} holds the scanner's results. Without them, an image is judged as if it were new, \
                     and may be denied"
                ));
            }
            for signer in in_force.signers(&search.registry)? {
                if signer.repository.as_ref() == Some(name) {
                    let signer = if may_audit { format!("signer/{}", signer.name) } else { "a signer".to_owned() };
                    warnings.push(format!("the repository {name} holds the signatures of {signer}, which policies may require"));
                }
            }
            warnings.dedup();
            warnings.extend(search.warnings(may_audit));
            Ok::<_, StorageError>((warnings, freed))
        })
        .await
    }
}

/// Looks at each image of a deletion. Its methods block.
struct DeletionSearch {
    registry: Registry,
    repository: RepositoryName,
    evidence: UseEvidence,
    found: DeletedInUse,
}

/// The names of what others may miss.
#[derive(Default)]
struct DeletedInUse {
    running: Vec<String>,
    pulled: Vec<String>,
    attachments: Vec<String>,
    /// Whether a running image needs one of the attachments.
    has_needed_attachment: bool,
    /// When the oldest image was pushed that is not known to run, in milliseconds since the Unix epoch.
    oldest_ms: Option<u64>,
}

impl DeletionSearch {
    fn add_all(&mut self, PlannedDeletion { tags, digests, .. }: &PlannedDeletion) -> Result<(), StorageError> {
        let registry = self.registry.clone();
        let repository = self.repository.clone();
        for tag in tags {
            if let Some(record) = registry.tag(&repository, tag)? {
                self.add(Some(tag.clone()), record.digest)?;
            }
        }
        for digest in digests {
            self.add(registry.tags_of(&repository, digest, None, 1)?.pop(), *digest)?;
        }
        if !tags.is_empty() || !digests.is_empty() {
            return Ok(());
        }
        let deadline = Instant::now() + STEP_TIMEOUT;
        let images = ImageGraph::new(&registry, &repository);
        for manifest in registry.walk_manifests(&repository) {
            let (digest, Some(record)) = manifest? else { continue };
            if Instant::now() > deadline {
                self.evidence.spots.push(BlindSpot::everywhere("the repository is too large to search in time", ""));
                self.found.oldest_ms = Some(0);
                break;
            }
            let tag = registry.tags_of(&repository, &digest, None, 1)?.pop();
            let belongs_to_another = match record.subject.or_else(|| tag.as_ref()?.companion_of()) {
                Some(subject) if images.is_attachment(&digest)? => images.with_deleted().record(&subject)?.is_some(),
                _ => tag.is_none() && !images.containers(digest, 1)?.is_empty(),
            };
            if !belongs_to_another {
                self.add(tag, digest)?;
            }
        }
        Ok(())
    }

    fn add(&mut self, tag: Option<Tag>, digest: Digest) -> Result<(), StorageError> {
        let Self { registry, repository, evidence, found } = self;
        let images = ImageGraph::new(registry, repository);
        let Some(record) = images.record(&digest)? else { return Ok(()) };
        let name = match tag {
            Some(tag) => format!("{repository}:{tag}"),
            None => format!("{repository}@{}", ShortDigest::text_of(&digest)),
        };
        let image_use = evidence.use_of(registry, repository, digest)?;
        if images.is_attachment(&digest)? {
            found.has_needed_attachment |= matches!(image_use, ImageUse::Runs);
            found.attachments.push(name);
            return Ok(());
        }
        match image_use {
            ImageUse::Runs => {
                found.running.push(name);
                return Ok(());
            }
            ImageUse::PulledAt(time_ms) => found.pulled.push(format!("{name} at {}", to_second(time_ms / 1000))),
            ImageUse::Idle { .. } => {}
        }
        found.oldest_ms = Some(found.oldest_ms.unwrap_or(u64::MAX).min(record.time_ms));
        Ok(())
    }

    fn warnings(mut self, may_audit: bool) -> Vec<String> {
        let DeletedInUse { running, pulled, attachments, has_needed_attachment, oldest_ms } = self.found;
        let owners = if has_needed_attachment { "an image that runs" } else { "other images" };
        let mut warnings = Vec::new();
        for (names, what) in [
            (running, "what runs in Kubernetes, so new pods may fail to start"),
            (pulled, "what was pulled lately"),
            (attachments, &format!("signatures, scans or other attachments of {owners}")),
        ] {
            if !names.is_empty() {
                warnings.push(format!("this deletes {what}: {}", first_of(&names, NAMED_MAX)));
            }
        }
        let is_relevant =
            |spot: &BlindSpot| spot.applies_to(&self.repository) && oldest_ms.is_some_and(|it| it < spot.until_ms);
        self.evidence.spots.retain(is_relevant);
        if !self.evidence.spots.is_empty() {
            warnings.push(format!("this may be in use: {}", self.evidence.doubts(may_audit).join("; ")));
        }
        warnings
    }
}
