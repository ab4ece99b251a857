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

    /// The deletions of a repository before its last one, newest first. Each counts again when the later ones are taken back.
    pub fn earlier_deletions(&self, repository: &RepositoryName) -> Result<Vec<RepositoryDeletion>, StorageError> {
        let rows = self.store.scan(&keys::earlier_deletions(repository), None, EARLIER_DELETIONS_MAX)?;
        rows.iter().rev().map(|(_, stored)| self.decoded(stored)).collect()
    }

    /// Up to `limit` repositories with a [`Registry::deletion`], after `after` in byte order.
    pub fn deleted_repositories(
        &self,
        after: Option<&RepositoryName>,
        limit: usize,
    ) -> Result<Vec<(RepositoryName, RepositoryDeletion)>, StorageError> {
        let prefix = keys::all_deleted();
        let rows = self.store.scan(&prefix, after.map(keys::deleted).as_deref(), limit)?;
        rows.iter().map(|(key, stored)| Ok((keys::text_after(key, prefix.len())?, self.decoded(stored)?))).collect()
    }

    /// As [`Registry::repositories`], including deleted ones.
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

    /// As [`Registry::former_manifest`], without those of a deleted repository, which no client may read.
    pub fn readable_former(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<FormerManifest>, StorageError> {
        let former = self.former_manifest(repository, digest)?;
        let hidden_until = self.hidden_until(repository)?;
        Ok(former.filter(|former| former.deleted_at > hidden_until))
    }

    /// Why apply would not bring a deleted manifest back now; `None` if it would.
    pub fn revival_refusal(
        &self,
        rules: &Rules,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<Refusal>, StorageError> {
        let Some(former) = self.former_manifest(repository, digest)? else { return Ok(Some(Refusal::ManifestUnknown)) };
        revival_refusal(rules, repository, digest, &former, |key| Ok(self.store.get(key)?.is_some()))
    }

    /// What was deleted up to this revision belongs to a deleted repository; 0 if nothing does.
    pub(super) fn hidden_until(&self, repository: &RepositoryName) -> Result<u64, StorageError> {
        Ok(self.deletion(repository)?.map_or(0, |deletion| deletion.ended))
    }
}
