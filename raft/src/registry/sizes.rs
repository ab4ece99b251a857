//! Sizes of repositories.

use flotilla_storage::{Digest, Keyspace, StorageError};

use super::Registry;
use crate::level;
use crate::names::RepositoryName;
use crate::records::{RepositoryRecord, RepositorySize, TotalSize};
use crate::state_machine::{all_measured, keys};

/// How many deletions of repositories one scan finds.
const DELETIONS_PAGE: usize = 100;

impl Registry {
    /// The level of the state.
    pub(super) fn level(&self) -> Result<u32, StorageError> {
        Ok(self.row(&keys::level())?.unwrap_or(level::FIRST))
    }

    /// Whether the sizes are complete. After an upgrade from a release that did not record sizes, it takes a while to
    /// add them up.
    pub fn is_measured(&self) -> Result<bool, StorageError> {
        Ok(self.row::<Vec<u8>>(&keys::measured())?.is_some_and(|last| last == all_measured()))
    }

    /// The size of everything that repositories hold.
    pub fn total_size(&self) -> Result<TotalSize, StorageError> {
        Ok(self.row(&keys::total_size())?.unwrap_or_default())
    }

    /// The repositories whose deletion has begun and not ended.
    pub fn deletions(&self) -> Result<Vec<RepositoryName>, StorageError> {
        self.stored_names(&keys::deletions(), None, DELETIONS_PAGE)
    }

    /// Up to `limit` repositories with their sizes, after `after` in byte order.
    pub fn repository_sizes(
        &self,
        after: Option<&RepositoryName>,
        limit: usize,
    ) -> Result<Vec<(RepositoryName, RepositorySize)>, StorageError> {
        let prefix = [Keyspace::Repository.prefix()];
        let rows = self.stored_rows(&prefix, after.map(keys::repository).as_deref(), limit)?;
        let mut sizes = Vec::with_capacity(rows.len());
        for (key, stored) in &rows {
            let record: Option<RepositoryRecord> = self.scanned(key, stored)?;
            let repository: RepositoryName = keys::text_after(key, prefix.len())?;
            let deleted_bytes = self.row(&keys::dormant_size(repository.as_str()))?.unwrap_or(0);
            sizes.push((repository, RepositorySize { deleted_bytes, ..record.unwrap_or_default().size }));
        }
        Ok(sizes)
    }

    /// The number of the tags, manifests and blobs of a repository. Walks all of them.
    pub fn count_content(&self, repository: &RepositoryName) -> Result<u64, StorageError> {
        let mut count = 0;
        for prefix in [keys::tags(repository), keys::manifests(repository), keys::links(repository)] {
            self.each_row(&prefix, |_, _| {
                count += 1;
                Ok(())
            })?;
        }
        Ok(count)
    }

    /// Whether a manifest came from another registry.
    pub fn is_fetched(&self, repository: &RepositoryName, digest: &Digest) -> Result<bool, StorageError> {
        Ok(self.stored(&keys::fetched(repository, digest))?.is_some())
    }

    /// Whether any manifest of the repository came from an upstream.
    pub fn has_fetched(&self, repository: &RepositoryName) -> Result<bool, StorageError> {
        Ok(self.walk_rows(&keys::all_fetched(repository)).next().transpose()?.is_some())
    }

    /// Whether a manifest of the repository names a blob that the repository does not have.
    pub fn lacks_blob(&self, repository: &RepositoryName, digest: &Digest) -> Result<bool, StorageError> {
        Ok(self.stored(&keys::uses(repository, digest))?.is_some())
    }

    /// When the rules about space were last set, in milliseconds since the Unix epoch; 0 if never.
    pub fn space_rules_since_ms(&self) -> Result<u64, StorageError> {
        Ok(self.row::<crate::records::SpaceRecord>(&keys::space_rules())?.map_or(0, |record| record.time_ms))
    }

    /// Whether the state has rules about space.
    pub fn has_space_rules(&self) -> Result<bool, StorageError> {
        Ok(self.stored(&keys::space_rules())?.is_some())
    }
}
