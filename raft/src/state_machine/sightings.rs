//! When caches first saw manifests, for `min_age`. The times outlast an eviction, and have a fixed amount of room.

use flotilla_storage::{Digest, StorageError};

use super::{Applied, State, keys};
use crate::answer::Outcome;
use crate::command::{Sighting, SightingId};
use crate::names::RepositoryName;

/// The number of rows.
pub(crate) const BUCKETS: u16 = 4096;

/// The most sightings in a row. The oldest is forgotten first.
const BUCKET_MAX: usize = 32;

impl SightingId {
    /// The key of its row.
    pub(crate) fn key(&self) -> Vec<u8> {
        let hash = self.0.as_bytes();
        keys::sightings(u16::from_be_bytes([hash[0], hash[1]]) % BUCKETS)
    }
}

pub(super) fn record(state: &mut State<'_>, repository: &RepositoryName, digest: &Digest) -> Applied {
    let id = SightingId::of(repository, digest);
    let row: Vec<Sighting> = state.get(&id.key())?.unwrap_or_default();
    // Such a manifest is served already, and is about to be evicted.
    let is_served = row.iter().all(|known| known.id != id) && state.exists(&keys::manifest(repository, digest))?;
    let time_ms = if is_served { 0 } else { state.time_ms() };
    add(state, Sighting { id, time_ms })?;
    Ok(Ok(Outcome::Done))
}

/// Adds a sighting, unless an earlier one is known.
pub(super) fn add(state: &mut State<'_>, Sighting { id, time_ms }: Sighting) -> Result<(), StorageError> {
    // The clock may have been reset from a date in the future.
    let time_ms = time_ms.min(state.time_ms());
    let mut row: Vec<Sighting> = state.get(&id.key())?.unwrap_or_default();
    match row.iter_mut().find(|known| known.id == id) {
        Some(known) => known.time_ms = known.time_ms.min(time_ms),
        None => row.push(Sighting { id, time_ms }),
    }
    if row.len() > BUCKET_MAX {
        row.remove(0);
    }
    state.replace(id.key(), &row)
}
