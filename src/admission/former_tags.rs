//! Tags that have named a blocked image. A machine that pulled one then starts its copy again without asking the registry, so
//! a pod must not name such a tag without a digest.

use std::collections::HashMap;
use std::sync::Arc;

use flotilla_raft::{Registry, RepositoryName, Tag};
use flotilla_storage::StorageError;
use quick_cache::sync::Cache;

use crate::documents::block::{Block, Blocks};
use crate::documents::former_tag::FormerTag;
use crate::registry::image::{ImageGraph, former_tags};

/// For how many repositories the tags are remembered.
const REPOSITORIES_MAX: usize = 10_000;

/// How many versions of a tag are read. If it has moved more often, its repository is searched again.
const VERSIONS_MAX: usize = 20;

/// The tags for one set of blocks. The history of a tag is soon forgotten, but a blocked manifest is kept with its tags.
pub(super) struct FormerTags(Cache<RepositoryName, Arc<OfRepository>>);

struct OfRepository {
    /// It has every tag that had named a blocked image at this revision.
    revision: u64,
    tags: HashMap<Tag, Arc<Block>>,
}

impl Default for FormerTags {
    fn default() -> Self {
        Self(Cache::new(REPOSITORIES_MAX))
    }
}

impl FormerTags {
    /// The block of an image that a tag has named until an applied revision. Does blocking I/O.
    pub(super) fn block_of(
        &self,
        registry: &Registry,
        blocks: &Blocks,
        revision: u64,
        repository: &RepositoryName,
        tag: &Tag,
    ) -> Result<Option<Arc<Block>>, StorageError> {
        let search = || OfRepository::search(registry, blocks, revision, repository).map(Arc::new);
        let mut known = self.0.get_or_insert_with(repository, search)?;
        let mut versions = registry.tag_history(repository, tag, revision.checked_add(1), VERSIONS_MAX)?;
        versions.retain(|(began, _)| *began > known.revision);
        if versions.len() == VERSIONS_MAX || registry.history_floor()? > known.revision {
            known = search()?;
            self.0.insert(repository.clone(), known.clone());
        }
        if let Some(block) = known.tags.get(tag) {
            return Ok(Some(block.clone()));
        }
        let images = ImageGraph::new(registry, repository).with_deleted();
        for digest in versions.into_iter().filter_map(|(_, version)| version.digest) {
            if let Some(block) = images.digests(digest)?.iter().find_map(|part| blocks.of_digest(part)) {
                return Ok(Some(block.clone()));
            }
        }
        Ok(None)
    }
}

impl OfRepository {
    fn search(
        registry: &Registry,
        blocks: &Blocks,
        revision: u64,
        repository: &RepositoryName,
    ) -> Result<Self, StorageError> {
        let mut tags = HashMap::new();
        for block in &blocks.all {
            for digest in &block.digests {
                for FormerTag { tag, .. } in former_tags(registry, repository, *digest)? {
                    tags.entry(tag).or_insert_with(|| block.clone());
                }
            }
        }
        Ok(Self { revision, tags })
    }
}
