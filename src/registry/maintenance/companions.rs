//! Tags such as `sha256-….sig`, which attach something to an image. They are not releases, and last as long as that
//! image.

use flotilla_raft::{RepositoryName, Tag, WholeState as _};
use flotilla_storage::planted::Bug;
use flotilla_storage::{Digest, StorageError};

use super::Maintenance;
use super::in_use::InUse;
use crate::registry::image::ImageGraph;

/// What a tag is for. Tags only compete for a place among the newest with others of their role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TagRole {
    /// An ordinary tag.
    Release,
    /// The tag belongs to an image that exists, can be restored, is in another registry, or has not arrived yet.
    Companion,
    /// The tag belongs to an image that was deleted here, and can no longer be restored.
    Orphan,
    /// The tag is named like an orphan, but may be an image: build tools also name images by a hash of their sources.
    Lookalike,
}

impl Maintenance {
    /// The role of a tag that points at `digest`.
    pub(super) fn role_of(
        &self,
        repository: &RepositoryName,
        tag: &Tag,
        digest: &Digest,
        in_use: &InUse,
    ) -> Result<TagRole, StorageError> {
        let Some(image) = tag.companion_of() else { return Ok(TagRole::Release) };
        let registry = self.consensus.registry();
        let images = ImageGraph::new(registry, repository);
        // cosign can put signatures into another repository, and a cached index names platforms that are not here yet.
        if in_use.holds_signatures(repository)
            || in_use.has_digest(repository, &image)
            || registry.manifest_exists(&image)?
            || images.is_listed(&image)?
        {
            return Ok(TagRole::Companion);
        }
        if !images.is_attachment_tag(tag, digest)? {
            return Ok(TagRole::Lookalike);
        }
        if Bug::CountOrphansAsReleases.is_planted() {
            return Ok(TagRole::Release);
        }
        Ok(if registry.is_orphaned(repository, digest)? { TagRole::Orphan } else { TagRole::Companion })
    }

    /// Whether an orphan has waited long enough for its image, because a signature may be pushed first. `moved_ms` is
    /// when the tag last moved, in milliseconds since the Unix epoch.
    pub(super) fn has_waited(
        &self,
        repository: &RepositoryName,
        tag: &Tag,
        digest: &Digest,
        moved_ms: u64,
    ) -> Result<bool, StorageError> {
        let of_image = self.consensus.registry().last_tag(repository, digest)?;
        let rules = self.consensus.rules();
        let arrived_ms = moved_ms.saturating_add(rules.garbage_grace_ms());
        let due_ms = rules.untagged_due_ms(repository, moved_ms, of_image.as_ref().or(Some(tag)));
        Ok(due_ms.is_some_and(|due_ms| due_ms.max(arrived_ms) <= self.consensus.agreed_now_ms()))
    }
}
