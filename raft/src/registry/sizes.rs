//! Sizes of repositories.

use flotilla_storage::{Digest, Keyspace, StorageError};

use super::Registry;
use crate::answer::Refusal;
use crate::level;
use crate::names::RepositoryName;
use crate::records::{LinkRecord, RepositoryRecord, RepositorySize, TotalSize};
use crate::rules::{Quota, Rules};
use crate::state_machine::quotas::Growth;
use crate::state_machine::{all_measured, exceeded, keys, used};

/// How many deletions of repositories one scan finds.
const DELETIONS_PAGE: usize = 100;

impl Registry {
    /// The size of a repository; `None` if it does not exist.
    pub fn repository_size(&self, repository: &RepositoryName) -> Result<Option<RepositorySize>, StorageError> {
        Ok(self.row::<RepositoryRecord>(&keys::repository(repository))?.map(|record| record.size))
    }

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
            sizes.push((repository, record.unwrap_or_default().size));
        }
        Ok(sizes)
    }

    /// How many repositories have this name or lie below it, and the sum of their sizes in bytes. Walks them.
    pub fn path_size(&self, path: &RepositoryName) -> Result<(u64, u64), StorageError> {
        let own = self.repository_size(path)?;
        let mut count = u64::from(own.is_some());
        let mut bytes = own.map_or(0, |size| size.bytes);
        let below = [keys::repository(path), b"/".to_vec()].concat();
        self.each_row(&below, |key, stored| {
            if let Some(record) = self.scanned::<RepositoryRecord>(key, stored)? {
                count += 1;
                bytes = bytes.saturating_add(record.size.bytes);
            }
            Ok(())
        })?;
        Ok((count, bytes))
    }

    /// The refusal if a quota forbids a repository to hold a blob of `size` bytes, as far as this node knows. The state
    /// machine makes the final decision.
    pub fn over_quota(
        &self,
        rules: &Rules,
        repository: &RepositoryName,
        digest: &Digest,
        size: u64,
    ) -> Result<Option<Refusal>, StorageError> {
        let growth = Growth { new_bytes: size, ..Growth::default() };
        let refusal = exceeded(rules, repository, growth, |key| self.row(key), |key| self.row(key))?;
        // A blob that the repository already holds needs no more room, and a restore meets no quota.
        if refusal.is_some() && (self.link(repository, digest)?.is_some() || self.is_pending(repository)?) {
            return Ok(None);
        }
        Ok(refusal)
    }

    /// Whether a repository may hold a part of a signature with this size in bytes, as far as this node knows.
    pub fn has_room_for_signature(
        &self,
        rules: &Rules,
        repository: &RepositoryName,
        size: u64,
    ) -> Result<bool, StorageError> {
        let growth = Growth { new_bytes: size, may_be_signature: true, ..Growth::default() };
        let refusal = exceeded(rules, repository, growth, |key| self.row(key), |key| self.row(key))?;
        Ok(refusal.is_none())
    }

    /// Whether a repository holds a blob of this size in bytes, or a larger one. Walks its blobs.
    pub fn has_blob_of_at_least(&self, repository: &RepositoryName, size: u64) -> Result<bool, StorageError> {
        let mut is_found = false;
        self.each_row(&keys::links(repository), |key, value| {
            if !is_found {
                is_found = self.scanned::<LinkRecord>(key, value)?.is_some_and(|link| link.size >= size);
            }
            Ok(())
        })?;
        Ok(is_found)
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

    /// How many bytes count towards a quota.
    pub fn used_bytes(&self, quota: &Quota) -> Result<u64, StorageError> {
        self.used_bytes_after(quota, 0)
    }

    /// How many bytes would count towards a quota if some of its deleted content came back.
    pub fn used_bytes_after(&self, quota: &Quota, returning_bytes: u64) -> Result<u64, StorageError> {
        let others = used(quota, returning_bytes, |key| self.row(key), |key| self.row(key))?;
        Ok(others.saturating_add(returning_bytes))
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
