//! Describes a repository by its newest release.

use flotilla_raft::RepositoryName;
use flotilla_storage::{Digest, StorageError};

use super::{Examiner, Wanted};
use crate::registry::image::Artifact;
use crate::registry::view::Repository;

/// What an image says about itself. Texts that it lacks are empty.
#[derive(Debug, Clone, Default)]
pub(crate) struct About {
    pub(crate) artifact: Artifact,
    pub(crate) description: String,
    /// The URL of its source code.
    pub(crate) source: String,
}

impl Examiner {
    /// Whether there is still time to read something.
    pub(crate) fn has_time(&self) -> bool {
        tokio::time::Instant::now() < self.waiter.deadline
    }

    /// What the [release](Self::release) of a repository says about itself.
    pub(crate) fn about_repository(&self, repository: &Repository) -> Result<Option<About>, StorageError> {
        Ok(self.release(repository)?.map(|(_, record)| self.about(repository.name(), &record.digest)))
    }

    /// The signers who vouch for anything that is attached to an image.
    pub(crate) fn signers_of(&self, repository: Option<&RepositoryName>, image: Digest) -> Vec<String> {
        self.attachments(repository, image, Wanted::Newest)
            .all
            .into_iter()
            .flat_map(|placed| placed.file.signers)
            .collect()
    }

    /// What an image says about itself.
    pub(crate) fn about(&self, repository: &RepositoryName, image: &Digest) -> About {
        let outlines = self.outlines(repository, image);
        let mut descriptions = outlines.iter().map(|outline| &outline.description);
        let mut sources = outlines.iter().filter_map(|outline| outline.build.as_ref()).map(|build| &build.source);
        About {
            artifact: outlines.last().map(|outline| outline.artifact).unwrap_or_default(),
            description: descriptions.find(|text| !text.is_empty()).cloned().unwrap_or_default(),
            source: sources.find(|url| !url.is_empty()).cloned().unwrap_or_default(),
        }
    }
}
