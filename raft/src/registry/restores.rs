//! The last restore, and the repositories that wait for it.

use flotilla_storage::StorageError;

use super::Registry;
use crate::names::RepositoryName;
use crate::restore::{BackupId, RestoreRecord};
use crate::state_machine::keys;

impl Registry {
    /// The last restore.
    pub fn restore(&self) -> Result<RestoreRecord, StorageError> {
        Ok(self.row(&keys::restore())?.unwrap_or_default())
    }

    /// Whether the running restore has named a repository, and has not completed it.
    pub fn is_pending(&self, repository: &RepositoryName) -> Result<bool, StorageError> {
        Ok(self.stored(&keys::pending(repository.as_str()))?.is_some() && self.restore()?.is_running())
    }

    /// Whether a repository has been restored completely from this backup, or from a later one of its branch.
    pub fn was_restored(&self, repository: &RepositoryName, backup: &BackupId) -> Result<bool, StorageError> {
        let restore = self.restore()?;
        Ok(restore.is_listed
            && restore.backup.is_some_and(|used| used.branch == backup.branch && used.revision >= backup.revision)
            && self.stored(&keys::pending(repository.as_str()))?.is_none())
    }

    /// Up to `limit` repositories that the last restore has not completed, and whose names follow `after`.
    pub fn pending(&self, after: &str, limit: usize) -> Result<Vec<RepositoryName>, StorageError> {
        self.stored_names(&keys::pending(""), Some(&keys::pending(after)), limit)
    }
}
