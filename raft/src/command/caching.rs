//! What a cache has learned about its upstreams. Encoded by position.

use std::collections::BTreeMap;

use flotilla_storage::{Algorithm, Digest};
use serde::{Deserialize, Serialize};

use crate::names::RepositoryName;

/// What an upstream has answered to a request without credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamVisibility {
    /// The hash of the repository's URL at the upstream. The answer says nothing about any other URL.
    pub source: Digest,
    /// Whether it has served an image of the repository.
    pub is_public: bool,
}

impl UpstreamVisibility {
    /// For a repository that may be private. It belongs to no URL, so the upstream is still asked.
    pub fn assumed_private() -> Self {
        Self { source: Digest::of(Algorithm::Sha256, b""), is_public: false }
    }

    /// As [`Self::assumed_private`], for images that came from `source`. No other source can vouch for them as a whole.
    pub fn assumed_private_at(source: Digest) -> Self {
        Self { source: Digest::of(Algorithm::Sha256, format!("assumed at {source}").as_bytes()), is_public: false }
    }

    /// For images that are private at another site. They came from none of this site's upstreams.
    pub fn private_at_primary() -> Self {
        Self { source: Digest::of(Algorithm::Sha256, b"primary"), is_public: false }
    }
}

/// What a cache knows besides its images.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheNotes {
    /// Which repositories are public at their upstreams.
    pub visibilities: BTreeMap<RepositoryName, UpstreamVisibility>,
    /// When manifests were first seen.
    pub sightings: Vec<Sighting>,
}

impl CacheNotes {
    /// The notes about a single repository.
    pub fn for_repository(repository: RepositoryName, visibility: UpstreamVisibility) -> Self {
        Self { visibilities: BTreeMap::from([(repository, visibility)]), sightings: Vec::new() }
    }

    /// The number of all notes.
    pub fn count(&self) -> usize {
        self.visibilities.len() + self.sightings.len()
    }
}

/// Stands for a manifest in one repository. Having waited in another one says nothing about this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SightingId(pub(crate) Digest);

/// When a manifest was first seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sighting {
    pub(crate) id: SightingId,
    pub(crate) time_ms: u64,
}

impl Sighting {
    /// For a manifest that was cached, and therefore counts as old.
    pub fn of_cached(repository: &RepositoryName, digest: &Digest) -> Self {
        Self { id: SightingId::of(repository, digest), time_ms: 0 }
    }
}

impl SightingId {
    pub(crate) fn of(repository: &RepositoryName, digest: &Digest) -> Self {
        Self(Digest::of(Algorithm::Sha256, format!("{repository}@{digest}").as_bytes()))
    }
}
