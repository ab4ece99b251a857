//! Tags that name or have named a blocked image, so that machines may have it under them. The state knows them from its history.
//! A backup has none, so it lists them, and an import writes them into the block.

use std::fmt;

use flotilla_raft::{Registry, RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};

use crate::image::ImageGraph;

/// The most indexes that contain a blocked manifest, and the most tags of each, that are found.
const INDEXES_MAX: usize = 100;
const TAGS_MAX: usize = 1000;

/// `REPOSITORY:TAG` in this registry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct FormerTag {
    pub(crate) repository: RepositoryName,
    pub(crate) tag: Tag,
}

impl FormerTag {
    /// Those of a manifest in a repository, and of the indexes that contain it. Blocks.
    ///
    /// # Errors
    /// Damaged data.
    pub(crate) fn of(
        registry: &Registry,
        repository: &RepositoryName,
        digest: Digest,
    ) -> Result<Vec<Self>, StorageError> {
        let (images, mut tags) = (ImageGraph::new(registry, repository).with_deleted(), Vec::new());
        for manifest in
            images.containers(digest, INDEXES_MAX)?.into_iter().chain(images.record(&digest)?.map(|_| digest))
        {
            // In this order, a tag that moves in between is found by the second.
            tags.extend(registry.tags_of(repository, &manifest, None, TAGS_MAX)?);
            tags.extend(registry.former_tags_of(repository, &manifest, TAGS_MAX)?);
        }
        Ok(tags.into_iter().map(|tag| Self { repository: repository.clone(), tag }).collect())
    }
}

impl TryFrom<String> for FormerTag {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let parsed = || {
            let (repository, tag) = text.split_once(':')?;
            Some(Self { repository: repository.parse().ok()?, tag: tag.parse().ok()? })
        };
        parsed().ok_or_else(|| format!("{text:.300} must be REPOSITORY:TAG, without a registry or a digest"))
    }
}

impl From<FormerTag> for String {
    fn from(name: FormerTag) -> Self {
        name.to_string()
    }
}

impl fmt::Display for FormerTag {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}", self.repository, self.tag)
    }
}
