//! When caches first saw manifests, for `min_age`. The times outlast an eviction, and have a fixed amount of room.

use flotilla_storage::{Algorithm, Digest};
use serde::{Deserialize, Serialize};

use super::{Applied, State, keys};
use crate::answer::Outcome;
use crate::names::RepositoryName;

/// The number of rows.
const BUCKETS: u16 = 4096;

/// The most sightings in a row. The oldest is forgotten first.
const BUCKET_MAX: usize = 32;

/// Stands for a manifest in one repository. Having waited in another one says nothing about this one.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SightingId(Digest);

/// When a manifest was first seen.
#[derive(Serialize, Deserialize)]
pub(crate) struct Sighting {
    pub(crate) id: SightingId,
    pub(crate) time_ms: u64,
}

impl SightingId {
    pub(crate) fn of(repository: &RepositoryName, digest: &Digest) -> Self {
        Self(Digest::of(Algorithm::Sha256, format!("{repository}@{digest}").as_bytes()))
    }

    /// The key of its row.
    pub(crate) fn key(&self) -> Vec<u8> {
        let hash = self.0.as_bytes();
        keys::sightings(u16::from_be_bytes([hash[0], hash[1]]) % BUCKETS)
    }
}

pub(super) fn record(state: &mut State<'_>, repository: &RepositoryName, digest: &Digest) -> Applied {
    let id = SightingId::of(repository, digest);
    let time_ms = state.time_ms();
    let mut row: Vec<Sighting> = state.get(&id.key())?.unwrap_or_default();
    match row.iter_mut().find(|known| known.id == id) {
        // The clock may have been reset from a date in the future.
        Some(known) => known.time_ms = known.time_ms.min(time_ms),
        // It is served already, and is about to be evicted.
        None if state.exists(&keys::manifest(repository, digest))? => row.push(Sighting { id, time_ms: 0 }),
        None => row.push(Sighting { id, time_ms }),
    }
    if row.len() > BUCKET_MAX {
        row.remove(0);
    }
    state.replace(id.key(), &row)?;
    Ok(Ok(Outcome::Done))
}
