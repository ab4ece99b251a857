//! How far this site has followed others.

use flotilla_storage::{Digest, Keyspace, StorageError};

use super::Registry;
use crate::follow::{FollowLag, FollowRecord};
use crate::names::{DocumentName, RepositoryName};
use crate::state_machine::keys;

impl Registry {
    /// The state of all `follow` documents, including deleted ones that had taken over.
    ///
    /// # Errors
    /// Damaged data.
    pub fn follows(&self) -> Result<Vec<FollowRecord>, StorageError> {
        Ok(self.row(&keys::follows())?.unwrap_or_default())
    }

    /// The state of one of them.
    ///
    /// # Errors
    /// Damaged data.
    pub fn follow(&self, name: &DocumentName) -> Result<Option<FollowRecord>, StorageError> {
        Ok(self.follows()?.into_iter().find(|record| record.name == *name))
    }

    /// The one that makes a repository read-only.
    ///
    /// # Errors
    /// Damaged data.
    pub fn follow_of(&self, repository: &RepositoryName) -> Result<Option<FollowRecord>, StorageError> {
        let Some(record) = self.follows()?.into_iter().find(|record| record.refusal(repository).is_some()) else {
            return Ok(None);
        };
        Ok(self.store.scan(&keys::all_fetched(repository), None, 1)?.is_empty().then_some(record))
    }

    /// The work that is left for one.
    ///
    /// # Errors
    /// Damaged data.
    pub fn follow_lag(&self, name: &DocumentName) -> Result<FollowLag, StorageError> {
        Ok(self.row(&keys::follow_lag(name.name()))?.unwrap_or_default())
    }

    /// Hashes of the names of the images that are on their way, each with its revision at the source.
    ///
    /// # Errors
    /// Damaged data.
    pub fn follow_coming(&self, name: &DocumentName) -> Result<Vec<(u64, u64)>, StorageError> {
        Ok(self.row(&keys::follow_coming(name.name()))?.unwrap_or_default())
    }

    /// The documents that its source had when they were last copied, with the digests of their texts.
    ///
    /// # Errors
    /// Damaged data.
    pub fn follow_copied(&self, name: &DocumentName) -> Result<Vec<(DocumentName, Digest)>, StorageError> {
        Ok(self.row(&keys::follow_copied(name.name()))?.unwrap_or_default())
    }

    /// The revision at which the deletion of a manifest was postponed, if it was.
    ///
    /// # Errors
    /// Damaged data.
    pub fn postponed_at(&self, repository: &RepositoryName, digest: &Digest) -> Result<Option<u64>, StorageError> {
        self.row(&keys::postponed(repository, digest))
    }

    /// Up to `limit` manifests whose deletion a follower has postponed in its present role.
    ///
    /// # Errors
    /// Damaged data.
    pub fn postponed(
        &self,
        record: &FollowRecord,
        limit: usize,
    ) -> Result<Vec<(RepositoryName, Digest)>, StorageError> {
        let mut found = Vec::new();
        self.each_row(&[Keyspace::Postponed.prefix()], |key, stored| {
            let (repository, digest) = keys::parse_held(key)?;
            if found.len() < limit
                && record.scope.covers(repository.as_str())
                && self.decoded::<u64>(stored)? > record.since
            {
                found.push((repository, digest));
            }
            Ok(())
        })?;
        Ok(found)
    }
}
