//! When manifests were last pulled, and how often.

use flotilla_storage::{Digest, Keyspace, StorageError};

use super::Registry;
use crate::command::Pulled;
use crate::names::RepositoryName;
use crate::pull_counts::{COUNTED_DAYS, DAY_MS, PullCounts};
use crate::state_machine::keys;

impl Registry {
    /// When a manifest was last pulled, in milliseconds since the Unix epoch, as far as that is recorded.
    pub fn pulled_ms(&self, repository: &RepositoryName, digest: &Digest) -> Result<Option<u64>, StorageError> {
        self.row(&keys::pulled(repository, digest))
    }

    /// Visits the manifests that were last pulled at this time or later, in milliseconds since the Unix epoch.
    pub fn each_pull(&self, since_ms: u64, mut visit: impl FnMut(Pulled)) -> Result<(), StorageError> {
        self.each_row(&[Keyspace::Pulled.prefix()], |key, stored| {
            let time_ms = self.decoded(stored)?;
            if time_ms >= since_ms {
                let (repository, digest) = keys::parse_held(key)?;
                visit(Pulled { repository, digest, time_ms });
            }
            Ok(())
        })
    }

    /// Since when pulls are recorded, in milliseconds since the Unix epoch; `None` if they are not.
    pub fn pulls_recorded_since_ms(&self) -> Result<Option<u64>, StorageError> {
        self.row(&keys::pulls_recorded())
    }

    /// Since when pulls are counted, in milliseconds since the Unix epoch.
    pub fn pulls_counted_since_ms(&self) -> Result<u64, StorageError> {
        // Raising the level to the floor writes the row.
        Ok(self.row(&keys::pulls_counted())?.unwrap_or_else(crate::machine::now_ms))
    }

    /// How many days the counts of pulls cover, from 1 to [`COUNTED_DAYS`].
    pub fn counted_days(&self, now_ms: u64) -> Result<u64, StorageError> {
        Ok(now_ms.saturating_sub(self.pulls_counted_since_ms()?).div_ceil(DAY_MS).clamp(1, COUNTED_DAYS))
    }

    /// The pulls of a manifest. Unlike [`Self::pulled_ms`], they include no pushes and no copies.
    pub fn pull_counts(&self, repository: &RepositoryName, digest: &Digest) -> Result<PullCounts, StorageError> {
        Ok(self.row(&keys::pull_counts(repository, digest))?.unwrap_or_default())
    }

    /// The pulls of all images of a repository.
    pub fn repository_pull_counts(&self, repository: &RepositoryName) -> Result<PullCounts, StorageError> {
        Ok(self.row(&keys::repository_pull_counts(repository))?.unwrap_or_default())
    }

    /// Visits the counts of the manifests that were last pulled at this time or later, in milliseconds since the Unix
    /// epoch.
    pub fn each_pull_count(
        &self,
        since_ms: u64,
        mut visit: impl FnMut(RepositoryName, Digest, PullCounts),
    ) -> Result<(), StorageError> {
        self.each_row(&[Keyspace::PullCount.prefix()], |key, stored| {
            let counts: PullCounts = self.decoded(stored)?;
            if counts.last_ms() >= Some(since_ms)
                && key != keys::repository_pull_counts(&keys::parse_repository_of(key)?)
            {
                let (repository, digest) = keys::parse_held(key)?;
                visit(repository, digest, counts);
            }
            Ok(())
        })
    }
}
