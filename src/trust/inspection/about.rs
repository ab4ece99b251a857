//! What a repository is, according to its newest image.

use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};

use super::Examiner;
use crate::registry::image::Artifact;
use crate::registry::view::Repository;

/// How many tags are read at a time, and how often.
const TAGS_READ: usize = 1000;
const READS_MAX: usize = 100;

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

    /// What the image with the newest tag says; `None` if there are only attachments, or no tags.
    pub(crate) fn about_repository(&self, repository: &Repository) -> Result<Option<About>, StorageError> {
        let size = self.registry().repository_size(repository.name())?.unwrap_or_default();
        let key = (repository.name().clone(), size.bytes, size.pushed_ms);
        let known = self.shared.newest_tags.known(&key);
        let mut record = match known.as_deref() {
            Some(None) => return Ok(None),
            Some(Some(tag)) => repository.tag(tag)?,
            None => None,
        };
        // A known tag may be gone: deleting it changes neither the size nor the time.
        if record.is_none() {
            let tag = newest_tag(repository)?;
            self.shared.newest_tags.put(key, tag.clone(), repository.name().as_str().len());
            record = tag.map(|tag| repository.tag(&tag)).transpose()?.flatten();
        }
        Ok(record.map(|record| self.about(repository.name(), &record.digest)))
    }

    pub(super) fn about(&self, repository: &RepositoryName, image: &Digest) -> About {
        let outlines = self.outlines(repository, image);
        let first = |texts: Vec<&String>| texts.into_iter().find(|text| !text.is_empty()).cloned().unwrap_or_default();
        About {
            artifact: outlines.last().map(|outline| outline.artifact).unwrap_or_default(),
            description: first(outlines.iter().map(|outline| &outline.description).collect()),
            source: first(outlines.iter().filter_map(|outline| Some(&outline.build.as_ref()?.source)).collect()),
        }
    }
}

fn newest_tag(repository: &Repository) -> Result<Option<Tag>, StorageError> {
    let mut newest = None;
    let mut after = None::<Tag>;
    for _ in 0..READS_MAX {
        let tags = repository.tag_records(after.as_ref(), TAGS_READ)?;
        after = tags.last().map(|(tag, _)| tag.clone()).filter(|_| tags.len() == TAGS_READ);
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
