//! Which indexes list a manifest.

use flotilla_storage::{Digest, StorageError};

use super::{Registry, digest_after};
use crate::names::RepositoryName;
use crate::records::Parents;
use crate::state_machine::{ALL_LISTED, keys};

impl Registry {
    /// Whether a manifest is deleted, and so is an index that lists it. Both are still kept for history.
    pub fn was_deleted_with_index(&self, repository: &RepositoryName, digest: &Digest) -> Result<bool, StorageError> {
        let parents: Parents = self.row(&keys::child(repository, digest))?.unwrap_or_default();
        Ok(parents.former > 0 && self.readable_former(repository, digest)?.is_some())
    }

    /// Whether an index of the repository lists a manifest.
    pub fn is_in_index(&self, repository: &RepositoryName, digest: &Digest) -> Result<bool, StorageError> {
        Ok(self.row::<Parents>(&keys::child(repository, digest))?.is_some_and(|parents| parents.present > 0))
    }

    /// Up to `limit` indexes of the repository that list a manifest, in key order. Until the upgrade to
    /// [`crate::level::LISTINGS`] is complete, this walks the repository if any index lists the manifest.
    pub fn indexes_with(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        limit: usize,
    ) -> Result<Vec<Digest>, StorageError> {
        if !self.is_in_index(repository, digest)? {
            return Ok(Vec::new());
        }
        if !self.is_listed()? {
            return self.manifests_where(repository, limit, |record| record.children().contains(digest));
        }
        let prefix = keys::listings(repository, digest);
        let rows = self.stored_rows(&prefix, None, limit)?;
        rows.iter().map(|(key, _)| digest_after(key, prefix.len(), "key of an index's entry")).collect()
    }

    /// Whether all indexes have their listing rows, by which they are found from the manifests that they list.
    pub(super) fn is_listed(&self) -> Result<bool, StorageError> {
        Ok(self.row::<Vec<u8>>(&keys::listed())?.is_some_and(|last| last == ALL_LISTED))
    }
}
