//! Finds the current images of a repository: its newest release, `latest`, and the image that was pushed last.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use flotilla_raft::{Tag, TagRecord};
use flotilla_storage::StorageError;

use super::Examiner;
use crate::registry::image::Artifact;
use crate::registry::view::Repository;
use crate::values::version::ReleaseOrder;

/// How many tags are read at a time.
const TAGS_READ: usize = 1000;

/// The most pages of tags that are read of one repository.
const READS_MAX: usize = 100;

/// How many tags are tried before the best one is taken, whatever it points at.
const CANDIDATES_MAX: usize = 200;

/// The current images of a repository.
#[derive(Clone, Default)]
pub(super) struct CurrentTags {
    /// The result of [`Examiner::unchanged_since`] before the tags were read.
    revision: u64,
    /// `None` if the repository has no tags, or only those of attachments.
    pub(super) release: Option<(Tag, TagRecord)>,
    /// The container image that was pushed last, and `latest`, unless they are the same image or the release.
    pub(super) others: Vec<(Tag, TagRecord)>,
}

impl Examiner {
    /// The newest release of a repository, or else its newest tag; `None` if it has no tags, or only those of attachments.
    pub(crate) fn release(&self, repository: &Repository) -> Result<Option<(Tag, TagRecord)>, StorageError> {
        Ok(self.current_tags(repository)?.release)
    }

    /// The current images. They are remembered until the repository changes.
    pub(super) fn current_tags(&self, repository: &Repository) -> Result<CurrentTags, StorageError> {
        let name = repository.name();
        let revision = self.unchanged_since(name)?;
        if let Some(known) = self.shared.releases.known(name)
            && known.revision == revision
        {
            return Ok(CurrentTags::clone(&known));
        }
        let current = CurrentTags { revision, ..find_current(repository, ReleaseOrder::default())? };
        self.shared.releases.put(name.clone(), current.clone(), name.as_str().len());
        Ok(current)
    }
}

/// Visits the tags of a repository in alphabetical order, up to a limit. Returns whether those were all.
pub(super) fn visit_tags(
    repository: &Repository,
    mut visit: impl FnMut(Tag, TagRecord) -> Result<(), StorageError>,
) -> Result<bool, StorageError> {
    let mut after = None::<Tag>;
    for _ in 0..READS_MAX {
        let tags = repository.tag_records(after.as_ref(), TAGS_READ)?;
        let is_last_page = tags.len() < TAGS_READ;
        after = tags.last().map(|(tag, _)| tag.clone());
        for (tag, record) in tags {
            visit(tag, record)?;
        }
        if is_last_page {
            return Ok(true);
        }
    }
    Ok(repository.tag_records(after.as_ref(), 1)?.is_empty())
}

/// Ranks the tags by `assumed`, and reads them again if they call for another order.
fn find_current(repository: &Repository, assumed: ReleaseOrder) -> Result<CurrentTags, StorageError> {
    let mut order = assumed;
    let mut by_version = BestTags(BTreeMap::new());
    let mut by_push = BestTags(BTreeMap::new());
    let mut latest = None;
    visit_tags(repository, |tag, record| {
        if tag.as_str() == "latest" {
            latest = Some((tag.clone(), record.clone()));
        }
        if !repository.images().is_attachment_tag(&tag, &record.digest)? {
            let pushed = (record.time_ms, record.pushed_revision(), Reverse(tag.clone()));
            order.add_tag(tag.as_str());
            by_version.add((assumed.rank(tag.as_str()), pushed.clone()), &tag, &record);
            by_push.add(pushed, &tag, &record);
        }
        Ok(())
    })?;
    if order != assumed {
        return find_current(repository, order);
    }
    // A build cache or a file is only the release if there is nothing better.
    let release = by_version.best(repository, |artifact| !matches!(artifact, Artifact::Files | Artifact::Other))?;
    let release = release.or_else(|| by_version.0.into_values().next_back());
    let released = release.as_ref().map(|(_, record)| record.digest);
    let last_pushed = by_push.best(repository, |artifact| artifact == Artifact::Image)?;
    let mut others = Vec::from_iter(latest.into_iter().chain(last_pushed));
    others.retain(|(_, record)| Some(record.digest) != released);
    others.dedup_by_key(|(_, record)| record.digest);
    Ok(CurrentTags { revision: 0, release, others })
}

/// The tags with the greatest keys.
struct BestTags<K>(BTreeMap<K, (Tag, TagRecord)>);

impl<K: Ord> BestTags<K> {
    fn add(&mut self, key: K, tag: &Tag, record: &TagRecord) {
        self.0.insert(key, (tag.clone(), record.clone()));
        if self.0.len() > CANDIDATES_MAX {
            self.0.pop_first();
        }
    }

    fn best(
        &self,
        repository: &Repository,
        is_wanted: fn(Artifact) -> bool,
    ) -> Result<Option<(Tag, TagRecord)>, StorageError> {
        for (tag, record) in self.0.values().rev() {
            if is_wanted(repository.images().artifact(record.digest)?) {
                return Ok(Some((tag.clone(), record.clone())));
            }
        }
        Ok(None)
    }
}
