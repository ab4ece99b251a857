//! Where manifests are stored, in any repository.

use std::collections::BTreeSet;

use flotilla_raft::{ManifestRecord, Registry, RepositoryName};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};

use crate::documents::former_tag::FormerTag;
use crate::registry::image::{ImageGraph, former_tags};

/// How many repositories are read at a time.
const PAGE: usize = 1000;

/// The most places in a plan, and the most tags and indexes of one manifest among them.
const PLACES_MAX: usize = 1000;
pub(crate) const NAMES_MAX: usize = 20;

/// A manifest in a repository that a block would stop.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct BlockedPlace {
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) repository: RepositoryName,
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) digest: Digest,
    pub(crate) tags: Vec<String>,
}

/// Finds the repositories of manifests. Its methods block.
pub(super) struct PlaceSearch {
    registry: Registry,
    /// The repository that the operator has named.
    named: Option<RepositoryName>,
    /// The repositories to search first, because they had an earlier manifest. The parts and versions of an image are
    /// usually in the same few.
    likely: Vec<RepositoryName>,
}

impl PlaceSearch {
    pub(super) fn new(registry: Registry, named: Option<RepositoryName>) -> Self {
        Self { registry, likely: Vec::from_iter(named.clone()), named }
    }

    /// The repositories that hold a manifest or keep it for history. The state counts them, so the search ends with the last.
    pub(super) fn of(&mut self, digest: &Digest) -> Result<Vec<(RepositoryName, ManifestRecord)>, StorageError> {
        let total = usize::try_from(self.registry.manifest_holders(digest)?).unwrap_or(usize::MAX);
        let mut found = Vec::new();
        let mut page = self.likely.clone();
        let mut last = None::<RepositoryName>;
        let searched = BTreeSet::from_iter(page.clone());
        while found.len() < total {
            for repository in page {
                if found.len() < total
                    && let Some(record) = ImageGraph::new(&self.registry, &repository).with_deleted().record(digest)?
                {
                    if !searched.contains(&repository) {
                        self.likely.push(repository.clone());
                    }
                    found.push((repository, record));
                }
            }
            if found.len() == total {
                break;
            }
            page = self.registry.repositories_with_deleted(last.as_ref(), PAGE)?;
            last = page.last().cloned();
            if last.is_none() {
                break;
            }
            page.retain(|repository| !searched.contains(repository));
        }
        Ok(found)
    }

    /// The tags that name or have named these manifests, or indexes that contain them.
    pub(super) fn tags(&mut self, digests: &[Digest]) -> Result<BTreeSet<FormerTag>, StorageError> {
        let mut tags = BTreeSet::new();
        for digest in digests {
            for repository in self.repositories(digest)? {
                tags.extend(former_tags(&self.registry, &repository, *digest)?);
            }
        }
        Ok(tags)
    }

    /// The repositories that hold a manifest, and the one that was named: a cached index lists platforms that nobody has pulled.
    fn repositories(&mut self, digest: &Digest) -> Result<BTreeSet<RepositoryName>, StorageError> {
        Ok(self.of(digest)?.into_iter().map(|(repository, _)| repository).chain(self.named.clone()).collect())
    }

    /// The places of these manifests, and of the indexes that contain them.
    pub(super) fn places(&mut self, digests: &BTreeSet<Digest>) -> Result<Vec<BlockedPlace>, StorageError> {
        let mut found = BTreeSet::new();
        for digest in digests {
            for repository in self.repositories(digest)? {
                let images = ImageGraph::new(&self.registry, &repository);
                let itself = images.with_deleted().record(digest)?.map(|_| *digest);
                let manifests = images.containers(*digest, NAMES_MAX)?.into_iter().chain(itself);
                found.extend(manifests.map(|digest| (repository.clone(), digest)));
            }
        }
        let with_tags = |(repository, digest)| {
            let tags = self.registry.tags_of(&repository, &digest, None, NAMES_MAX)?;
            Ok(BlockedPlace { repository, digest, tags: tags.into_iter().map(String::from).collect() })
        };
        found.into_iter().take(PLACES_MAX).map(with_tags).collect()
    }
}
