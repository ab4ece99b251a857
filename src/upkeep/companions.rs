//! Tags such as `sha256-….sig`, which attach something to an image. They are no releases, and last as long as that image.

use flotilla_raft::{RepositoryName, Tag, WholeState as _};
use flotilla_storage::{Digest, StorageError};

use super::Upkeep;
use super::in_use::InUse;

impl Upkeep {
    /// Whether a tag belongs to an image that neither exists nor can be restored, and is old enough to be deleted.
    /// `moved_ms` is when it last moved, in milliseconds since the Unix epoch.
    pub(super) fn is_orphaned(
        &self,
        repository: &RepositoryName,
        tag: &Tag,
        moved_ms: u64,
        in_use: &InUse,
    ) -> Result<bool, StorageError> {
        let Some(image) = tag.companion_of() else { return Ok(false) };
        let rules = self.consensus.rules();
        // A signature may be pushed before its image.
        let arrived_ms = moved_ms.saturating_add(rules.garbage_grace_ms());
        let due_ms = rules.untagged_due_ms(repository, moved_ms).map(|due_ms| due_ms.max(arrived_ms));
        let is_due = due_ms.is_some_and(|due_ms| due_ms <= self.consensus.now_ms());
        if !is_due || in_use.holds_signatures(repository) || in_use.has_digest(repository, &image) {
            return Ok(false);
        }
        // cosign can put signatures into another repository, and a cached index names platforms that are not here yet.
        let registry = self.consensus.registry();
        Ok(!registry.manifest_exists(&image)? && !registry.is_in_index(repository, &image)?)
    }

    /// Whether a tag only looks like a companion. Without a suffix, a companion is an index of referrers; build tools
    /// also name images by a hash of their sources.
    pub(super) fn may_be_image(
        &self,
        repository: &RepositoryName,
        tag: &Tag,
        digest: &Digest,
    ) -> Result<bool, StorageError> {
        if tag.as_str().contains('.') {
            return Ok(false);
        }
        let registry = self.consensus.registry();
        // An image has at least a config.
        let Some(index) = registry.manifest(repository, digest)?.filter(|record| record.blobs.is_empty()) else {
            return Ok(true);
        };
        for child in &index.manifests {
            if registry.manifest(repository, child)?.is_some_and(|child| child.subject.is_none()) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
