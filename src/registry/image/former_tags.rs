//! Finds the tags under which machines may have an image.

use flotilla_raft::{Registry, RepositoryName};
use flotilla_storage::{Digest, StorageError};

use super::graph::ImageGraph;
use crate::documents::former_tag::FormerTag;

/// The most indexes that are found for one manifest.
const INDEXES_MAX: usize = 100;

/// The most current tags, and the most former tags, that are found for one manifest or index.
const TAGS_MAX: usize = 1000;

/// The tags that name or have named a manifest, or an index that contains it. Does blocking I/O.
pub(crate) fn former_tags(
    registry: &Registry,
    repository: &RepositoryName,
    digest: Digest,
) -> Result<Vec<FormerTag>, StorageError> {
    let images = ImageGraph::new(registry, repository).with_deleted();
    let indexes = images.containers(digest, INDEXES_MAX)?;
    let itself = images.record(&digest)?.map(|_| digest);
    let mut tags = Vec::new();
    for manifest in indexes.into_iter().chain(itself) {
        // Current tags are read first, so that a tag that moves in between is found among the former tags.
        tags.extend(registry.tags_of(repository, &manifest, None, TAGS_MAX)?);
        tags.extend(registry.former_tags_of(repository, &manifest, TAGS_MAX)?);
    }
    Ok(tags.into_iter().map(|tag| FormerTag { repository: repository.clone(), tag }).collect())
}
