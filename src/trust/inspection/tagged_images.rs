//! The tags of a repository, grouped by the images that they point at.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use flotilla_raft::Tag;
use flotilla_storage::{Digest, StorageError};

use super::Examiner;
use super::release::visit_tags;
use crate::registry::view::Repository;
use crate::values::version::{ReleaseOrder, TagByVersion};

/// About how much memory a tag needs without its text, in bytes.
const TAG_BYTES: usize = 32;

/// The manifests of a repository that have tags. Each list begins with the one that was tagged last.
pub(crate) struct ImagesByTags {
    /// The result of [`Examiner::unchanged_since`] before the tags were read.
    revision: u64,
    pub(crate) images: Vec<ImageWithTags>,
    /// What the tags of attachments point at.
    pub(crate) attachments: Vec<ImageWithTags>,
    /// False if the repository has more tags than are read.
    pub(crate) is_complete: bool,
}

/// A manifest with its tags.
pub(crate) struct ImageWithTags {
    pub(crate) digest: Digest,
    /// At least one. The highest versions come first, and then the newest of the other tags.
    pub(crate) tags: Vec<Tag>,
    /// The tag that was pushed last.
    pub(crate) newest: Tag,
    /// The time and the revision of that push.
    pub(crate) pushed: (u64, u64),
    /// Its place if the list is sorted by [`Self::version`], from 0 for the highest.
    pub(crate) place_by_version: usize,
}

impl ImageWithTags {
    /// Its first tag, by which it is sorted among other versions.
    pub(crate) fn version(&self) -> TagByVersion {
        TagByVersion::of(self.tags.first().map_or("", Tag::as_str))
    }
}

/// A tag with the time and the revision of its push.
struct DatedTag {
    tag: Tag,
    pushed: (u64, u64),
}

impl Examiner {
    /// The images of a repository with their tags. They are remembered until the repository changes.
    pub(crate) fn images_by_tags(&self, repository: &Repository) -> Result<Arc<ImagesByTags>, StorageError> {
        let name = repository.name();
        let revision = self.unchanged_since(name)?;
        if let Some(known) = self.shared.images_by_tags.known(name)
            && known.revision == revision
        {
            return Ok(known);
        }

        let mut images = HashMap::<Digest, Vec<DatedTag>>::new();
        let mut attachments = HashMap::new();
        let mut bytes = 0;
        let is_complete = visit_tags(repository, |tag, record| {
            let is_attachment = repository.images().is_attachment_tag(&tag, &record.digest)?;
            let group = if is_attachment { &mut attachments } else { &mut images };
            bytes += TAG_BYTES + tag.as_str().len();
            let pushed = (record.time_ms, record.pushed_revision());
            group.entry(record.digest).or_insert_with(|| Vec::with_capacity(1)).push(DatedTag { tag, pushed });
            Ok(())
        })?;
        bytes += (images.len() + attachments.len()) * size_of::<ImageWithTags>();
        let found = ImagesByTags { revision, images: sorted(images), attachments: sorted(attachments), is_complete };
        let found = Arc::new(found);
        self.shared.images_by_tags.put_shared(name.clone(), found.clone(), bytes);
        Ok(found)
    }
}

fn sorted(groups: HashMap<Digest, Vec<DatedTag>>) -> Vec<ImageWithTags> {
    let order = ReleaseOrder::for_tags(groups.values().flatten().map(|one| one.tag.as_str()));
    let mut images = Vec::with_capacity(groups.len());
    for (digest, mut tags) in groups {
        tags.sort_by_cached_key(|one| Reverse((order.rank(one.tag.as_str()), one.pushed)));
        let Some(last) = tags.iter().max_by_key(|one| one.pushed) else { continue };
        let pushed = last.pushed;
        let newest = last.tag.clone();
        let tags = tags.into_iter().map(|one| one.tag).collect();
        images.push(ImageWithTags { digest, tags, newest, pushed, place_by_version: 0 });
    }
    images.sort_by(|one, other| (other.pushed, &one.newest).cmp(&(one.pushed, &other.newest)));

    let mut by_version = Vec::from_iter(&mut images);
    by_version.sort_by_cached_key(|image| Reverse(image.version()));
    for (place, image) in by_version.into_iter().enumerate() {
        image.place_by_version = place;
    }
    images
}
