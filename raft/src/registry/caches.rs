//! What caches have learned about their upstreams.

use flotilla_storage::{Digest, StorageError};

use super::Registry;
use crate::command::{Sighting, SightingId, UpstreamVisibility};
use crate::names::RepositoryName;
use crate::state_machine::keys;
use crate::state_machine::sightings::BUCKETS;

impl Registry {
    /// When a cache first saw a manifest, in milliseconds since the Unix epoch.
    pub fn first_seen_ms(&self, repository: &RepositoryName, digest: &Digest) -> Result<Option<u64>, StorageError> {
        let id = SightingId::of(repository, digest);
        let row: Vec<Sighting> = self.row(&id.key())?.unwrap_or_default();
        Ok(row.iter().find(|known| known.id == id).map(|known| known.time_ms))
    }

    /// The sightings in the rows from `first` on, until there are `limit`. Also returns the next row, if there is one.
    pub fn sightings(&self, first: u16, limit: usize) -> Result<(Vec<Sighting>, Option<u16>), StorageError> {
        let mut found = Vec::new();
        for bucket in first..BUCKETS {
            if found.len() >= limit {
                return Ok((found, Some(bucket)));
            }
            found.extend(self.row::<Vec<Sighting>>(&keys::sightings(bucket))?.unwrap_or_default());
        }
        Ok((found, None))
    }

    /// Whether the upstream of a repository serves it without credentials; `None` if that has not been recorded.
    pub fn visibility(&self, repository: &RepositoryName) -> Result<Option<UpstreamVisibility>, StorageError> {
        self.row(&keys::visibility(repository))
    }

    /// Whether a repository has images that were fetched with credentials, whatever has become of its upstream.
    pub fn was_private(&self, repository: &RepositoryName) -> Result<bool, StorageError> {
        Ok(self.visibility(repository)?.is_some_and(|stored| !stored.is_public))
    }

    /// Whether any repository [was private](Self::was_private). Does blocking I/O.
    pub fn has_private_repository(&self) -> Result<bool, StorageError> {
        for row in self.walk_rows(&keys::visibilities()) {
            let (_, value) = row?;
            if !self.decoded::<UpstreamVisibility>(&value)?.is_public {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Up to `limit` recorded visibilities, of the repositories after `after`.
    pub fn visibilities(
        &self,
        after: Option<&RepositoryName>,
        limit: usize,
    ) -> Result<Vec<(RepositoryName, UpstreamVisibility)>, StorageError> {
        let prefix = keys::visibilities();
        let rows = self.stored_rows(&prefix, after.map(keys::visibility).as_deref(), limit)?;
        rows.iter().map(|(key, value)| Ok((keys::text_after(key, prefix.len())?, self.decoded(value)?))).collect()
    }
}
