//! Deleted repositories that can be restored.

use flotilla_storage::{Digest, StorageError};

use super::Registry;
use crate::answer::Refusal;
use crate::names::RepositoryName;
use crate::records::{FormerManifest, RepositoryDeletion};
use crate::rules::Rules;
use crate::state_machine::{EARLIER_DELETIONS_MAX, keys, revival_refusal};

impl Registry {
    /// The last deletion of a repository, unless it was restored, erased or forgotten since.
    pub fn deletion(&self, repository: &RepositoryName) -> Result<Option<RepositoryDeletion>, StorageError> {
        self.row(&keys::deleted(repository))
    }

    /// The deletions of a repository before its last one, newest first. An earlier deletion applies again once the
    /// later deletions are undone.
    pub fn earlier_deletions(&self, repository: &RepositoryName) -> Result<Vec<RepositoryDeletion>, StorageError> {
        let rows = self.stored_rows(&keys::earlier_deletions(repository), None, EARLIER_DELETIONS_MAX)?;
        rows.iter().rev().map(|(_, stored)| self.decoded(stored)).collect()
    }

    /// Up to `limit` repositories with a [`Registry::deletion`], after `after` in byte order.
    pub fn deleted_repositories(
        &self,
        after: Option<&RepositoryName>,
        limit: usize,
    ) -> Result<Vec<(RepositoryName, RepositoryDeletion)>, StorageError> {
        let prefix = keys::all_deleted();
        let rows = self.stored_rows(&prefix, after.map(keys::deleted).as_deref(), limit)?;
        rows.iter().map(|(key, stored)| Ok((keys::text_after(key, prefix.len())?, self.decoded(stored)?))).collect()
    }

    /// Up to `limit` repositories after `after` in byte order, including deleted repositories.
    pub fn repositories_with_deleted(
        &self,
        after: Option<&RepositoryName>,
        limit: usize,
    ) -> Result<Vec<RepositoryName>, StorageError> {
        let mut names = self.repositories(after.map(RepositoryName::as_str), limit)?;
        names.extend(self.deleted_repositories(after, limit)?.into_iter().map(|(name, _)| name));
        names.sort();
        names.dedup();
        names.truncate(limit);
        Ok(names)
    }

    /// The size of the deleted blobs and manifests that a repository keeps, in bytes.
    pub fn deleted_bytes(&self, repository: &RepositoryName) -> Result<u64, StorageError> {
        Ok(self.row(&keys::deleted_size(repository.as_str()))?.unwrap_or(0))
    }

    /// A deleted manifest that is kept for history and that clients may read. The manifests of a deleted repository are
    /// left out.
    pub fn readable_former(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<FormerManifest>, StorageError> {
        let former = self.former_manifest(repository, digest)?;
        let hidden_until = self.hidden_until(repository)?;
        Ok(former.filter(|former| former.deleted_at > hidden_until))
    }

    /// Why the state machine would refuse to restore a deleted manifest now; `None` if it would restore it.
    pub fn revival_refusal(
        &self,
        rules: &Rules,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<Refusal>, StorageError> {
        let Some(former) = self.former_manifest(repository, digest)? else { return Ok(Some(Refusal::ManifestUnknown)) };
        revival_refusal(rules, repository, digest, &former, |key| Ok(self.stored(key)?.is_some()))
    }

    /// The revision up to which deleted content belongs to a deleted repository, and is hidden; 0 if the repository has
    /// no deletion.
    pub(super) fn hidden_until(&self, repository: &RepositoryName) -> Result<u64, StorageError> {
        Ok(self.deletion(repository)?.map_or(0, |deletion| deletion.ended))
    }
}
