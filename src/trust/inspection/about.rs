//! Describes a repository by its newest image.

use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};

use super::Examiner;
use crate::registry::image::Artifact;
use crate::registry::view::Repository;

/// How many tags are read at a time.
const TAGS_READ: usize = 1000;

/// The most pages of tags that are searched for the newest tag.
const READS_MAX: usize = 100;

/// What an image says about itself. Texts that it lacks are empty.
#[derive(Debug, Clone, Default)]
pub(crate) struct About {
    pub(crate) artifact: Artifact,
    pub(crate) description: String,
    /// The URL of its source code.
    pub(crate) source: String,
}

/// A repository at one point in time. A push changes the key, so that the newest tag is looked up again.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct NewestTagKey {
    repository: RepositoryName,
    /// The size of the repository.
    bytes: u64,
    /// The time of the last push to the repository.
    pushed_ms: u64,
}

impl Examiner {
    /// Whether there is still time to read something.
    pub(crate) fn has_time(&self) -> bool {
        tokio::time::Instant::now() < self.waiter.deadline
    }

    /// What the image with the newest tag says about itself; `None` if the repository has only attachments, or no tags.
    pub(crate) fn about_repository(&self, repository: &Repository) -> Result<Option<About>, StorageError> {
        let size = self.registry().repository_size(repository.name())?.unwrap_or_default();
        let key = NewestTagKey { repository: repository.name().clone(), bytes: size.bytes, pushed_ms: size.pushed_ms };
        let known = self.shared.newest_tags.known(&key);
        let mut record = match known.as_deref() {
            Some(None) => return Ok(None),
            Some(Some(tag)) => repository.tag(tag)?,
            None => None,
        };
        // The remembered tag may have been deleted, which changes neither the size nor the time of the last push.
        if record.is_none() {
            let tag = newest_tag(repository)?;
            self.shared.newest_tags.put(key, tag.clone(), repository.name().as_str().len());
            if let Some(tag) = tag {
                record = repository.tag(&tag)?;
            }
        }
        Ok(record.map(|record| self.about(repository.name(), &record.digest)))
    }

    pub(super) fn about(&self, repository: &RepositoryName, image: &Digest) -> About {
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

/// Finds the tag that was pushed last, leaving out the tags of attachments.
fn newest_tag(repository: &Repository) -> Result<Option<Tag>, StorageError> {
    let mut newest = None;
    let mut after = None::<Tag>;
    for _ in 0..READS_MAX {
        let tags = repository.tag_records(after.as_ref(), TAGS_READ)?;
        let is_full_page = tags.len() == TAGS_READ;
        after = if is_full_page { tags.last().map(|(tag, _)| tag.clone()) } else { None };
        for (tag, record) in tags {
            let position = Some((record.time_ms, record.pushed_revision(), tag.clone()));
            if position > newest && !repository.images().is_attachment_tag(&tag, &record.digest)? {
                newest = position;
            }
        }
        if after.is_none() {
            break;
        }
    }
    Ok(newest.map(|(.., tag)| tag))
}
