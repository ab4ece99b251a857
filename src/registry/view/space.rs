//! What takes the space of a path, as far as a client may know.

use flotilla_raft::rules::{Quota, Rules};
use flotilla_raft::{PathSpace, QuotaContent, RepositoryName};
use flotilla_storage::StorageError;

use super::View;
use crate::documents::access::Permission;

impl View {
    /// What counts towards a quota on a repository. That includes other repositories, so it is `None` unless the quota
    /// limits this client, or the client may audit.
    pub(crate) fn quota_content(
        &self,
        quota: &Quota,
        repository: &RepositoryName,
    ) -> Result<Option<QuotaContent>, StorageError> {
        let may_know = self.client.may(Permission::Audit, None) || self.client.may(Permission::Push, Some(repository));
        if !may_know {
            return Ok(None);
        }
        self.registry.quota_content(quota).map(Some)
    }

    /// The repositories with a name or below it whose sizes the client may know, and how many of them exist. The others
    /// only hold deleted images.
    pub(crate) fn holders_in(&self, path: &RepositoryName) -> Result<(Vec<RepositoryName>, u64), StorageError> {
        let may_audit = self.client.may(Permission::Audit, None);
        let mut holders = Vec::new();
        let mut existing = 0;
        for name in self.registry.holders_in(path)? {
            let exists = self.registry.repository_exists(&name)?;
            let needed = if exists { Permission::Pull } else { Permission::Manage };
            if may_audit || self.client.may(needed, Some(&name)) {
                existing += u64::from(exists);
                holders.push(name);
            }
        }
        Ok((holders, existing))
    }

    /// The space of some [holders](Self::holders_in). Reads up to `rows_max` of their tags, manifests and blobs.
    pub(crate) fn space(
        &self,
        rules: &Rules,
        holders: Vec<RepositoryName>,
        rows_max: usize,
    ) -> Result<PathSpace, StorageError> {
        self.registry.space(rules, holders.into_iter().filter(|name| self.may_know_size(name)), rows_max)
    }

    /// The sum of the sizes of some [holders](Self::holders_in) without deleted images, in bytes. What they share counts in
    /// each, but this is much faster than [`Self::space`].
    pub(crate) fn summed_bytes(&self, holders: &[RepositoryName]) -> Result<u64, StorageError> {
        let mut bytes = 0_u64;
        for name in holders.iter().filter(|name| self.may_know_size(name)) {
            bytes = bytes.saturating_add(self.registry.present_bytes(name)?);
        }
        Ok(bytes)
    }

    fn may_know_size(&self, repository: &RepositoryName) -> bool {
        self.client.may(Permission::Audit, None) || self.sees(repository)
    }
}
