//! Whether the images that name a blob are all deleted or blocked.

use std::collections::BTreeMap;

use flotilla_storage::{Digest, StorageError};

use super::{Registry, digest_after};
use crate::document_kind::DocumentKind;
use crate::names::RepositoryName;
use crate::records::{LinkRecord, RepositoryRecord};
use crate::state_machine::keys;

/// Changes whenever the [`Registry::blocked_uses`] of a repository may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockedUsesVersion {
    blocks_revision: u64,
    manifests: u64,
    pushed_ms: u64,
    bytes: u64,
}

impl Registry {
    /// Whether a blob has belonged to images, and all of them are deleted.
    pub fn is_only_deleted(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        link: &LinkRecord,
    ) -> Result<bool, StorageError> {
        if link.uses > 0 {
            return Ok(link.uses == link.former_uses);
        }
        // The blob outlasts the history of its images by the grace time.
        Ok(self.stored(&keys::dormant(repository, digest))?.is_some())
    }

    /// How many manifests of a repository name a blob, without the deleted ones. The blob need not be here.
    pub fn present_uses(&self, repository: &RepositoryName, digest: &Digest) -> Result<u64, StorageError> {
        match self.link(repository, digest)? {
            Some(link) => Ok(link.uses.saturating_sub(link.former_uses)),
            None => Ok(self.row(&keys::uses(repository, digest))?.unwrap_or(0)),
        }
    }

    /// How many blocked manifests of a repository name each blob. Walks all blocked digests.
    pub fn blocked_uses(&self, repository: &RepositoryName) -> Result<BTreeMap<Digest, u64>, StorageError> {
        let prefix = keys::all_blocked();
        let mut uses = BTreeMap::new();
        self.each_row(&prefix, |key, _| {
            let digest = digest_after(key, prefix.len(), "key of a blocked digest")?;
            for blob in self.manifest(repository, &digest)?.iter().flat_map(|record| record.named()) {
                *uses.entry(blob).or_default() += 1;
            }
            Ok(())
        })?;
        Ok(uses)
    }

    /// The version of [`Self::blocked_uses`]; `None` if the cluster has never had a block.
    pub fn blocked_uses_version(
        &self,
        repository: &RepositoryName,
    ) -> Result<Option<BlockedUsesVersion>, StorageError> {
        let blocks_revision = self.kind_revision(DocumentKind::Block)?;
        if blocks_revision == 0 {
            return Ok(None);
        }
        let RepositoryRecord { manifests, size, .. } = self.row(&keys::repository(repository))?.unwrap_or_default();
        Ok(Some(BlockedUsesVersion { blocks_revision, manifests, pushed_ms: size.pushed_ms, bytes: size.bytes }))
    }
}
