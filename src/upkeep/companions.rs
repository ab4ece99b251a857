//! Tags such as `sha256-….sig`, which attach something to an image. They are not releases, and last as long as that image.

use flotilla_raft::{RepositoryName, Tag, WholeState as _};
use flotilla_storage::{Digest, StorageError};

use super::Upkeep;
use super::in_use::InUse;

/// The suffixes with which cosign attaches signatures, attestations and SBOMs.
const SUFFIXES: [&str; 3] = ["sig", "att", "sbom"];

/// What a tag is for. Tags only compete for a place among the newest with others of their role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TagRole {
    /// An ordinary tag.
    Release,
    /// It belongs to an image that exists, can be restored, or is in another registry.
    Companion,
    /// It belongs to an image that is gone, or has not arrived yet.
    Orphan,
    /// It is named like an orphan, but may be an image: build tools also name images by a hash of their sources.
    Lookalike,
}

impl Upkeep {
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
        // cosign can put signatures into another repository, and a cached index names platforms that are not here yet.
        if in_use.holds_signatures(repository)
            || in_use.has_digest(repository, &image)
            || registry.manifest_exists(&image)?
            || registry.is_in_index(repository, &image)?
        {
            return Ok(TagRole::Companion);
        }
        let is_attachment = match tag.as_str().split_once('.') {
            Some((_, suffix)) => SUFFIXES.contains(&suffix),
            None => self.is_index_of_referrers(repository, digest)?,
        };
        Ok(if is_attachment { TagRole::Orphan } else { TagRole::Lookalike })
    }

    /// Whether an orphan has waited long enough for its image, because a signature may be pushed first. `moved_ms` is when
    /// it last moved, in milliseconds since the Unix epoch.
    pub(super) fn has_waited(&self, repository: &RepositoryName, moved_ms: u64) -> bool {
        let rules = self.consensus.rules();
        let arrived_ms = moved_ms.saturating_add(rules.garbage_grace_ms());
        let due_ms = rules.untagged_due_ms(repository, moved_ms).map(|due_ms| due_ms.max(arrived_ms));
        due_ms.is_some_and(|due_ms| due_ms <= self.consensus.now_ms())
    }

    fn is_index_of_referrers(&self, repository: &RepositoryName, digest: &Digest) -> Result<bool, StorageError> {
        let registry = self.consensus.registry();
        // An image has at least a config.
        let Some(index) = registry.manifest(repository, digest)?.filter(|record| record.blobs.is_empty()) else {
            return Ok(false);
        };
        for child in &index.manifests {
            if registry.manifest(repository, child)?.is_some_and(|child| child.subject.is_none()) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
