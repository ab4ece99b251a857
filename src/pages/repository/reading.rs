//! Reads what the page of a repository shows.

use std::sync::Arc;

use actix_web::HttpRequest;
use flotilla_raft::rules::Rules;
use flotilla_raft::{RepositoryDeletion, Tag};
use flotilla_storage::{Digest, StorageError};

use super::deleted_tags::DeletedTagRows;
use super::images::{ImageFilter, ImageList, ImageRows};
use super::origin::RepositoryOrigin;
use super::rules::RepositoryRules;
use crate::cache::Fetcher;
use crate::documents::access::Permission;
use crate::http::request::query;
use crate::registry::image::Artifact;
use crate::registry::view::{Repository, View};
use crate::trust::inspection::{About, Examiner, ImageSummary, ImagesByTags, Wanted, WantedRows};

/// The tab that a request asks for.
pub(super) enum RepositoryTab {
    Images(ImageList),
    DeletedTags { after: Option<Tag> },
    Rules,
}

impl RepositoryTab {
    pub(super) fn of(request: &HttpRequest) -> Self {
        if let Some(after) = query(request, "deleted") {
            Self::DeletedTags { after: after.parse().ok() }
        } else if query(request, "attachments").is_some() {
            Self::Images(ImageList::Attachments)
        } else if query(request, "untagged").is_some() {
            Self::Images(ImageList::Untagged)
        } else if query(request, "tab").is_some_and(|tab| tab == "access") {
            Self::Rules
        } else {
            Self::Images(ImageList::Tagged)
        }
    }
}

/// What a tab shows.
pub(super) enum RepositoryTabContent {
    Images(ImageRows),
    DeletedTags(DeletedTagRows),
    Rules(RepositoryRules),
}

/// What a name turns out to be.
pub(super) enum RepositoryLookup {
    Found(Box<RepositoryContents>),
    /// A deleted repository that can be restored, and that the client may know about.
    Deleted(RepositoryDeletion),
    /// The path of other repositories.
    Path,
    Unknown,
}

/// The image that the pull command offers.
pub(super) struct OfferedImage {
    pub(super) tag: Tag,
    pub(super) digest: Digest,
    pub(super) artifact: Artifact,
}

/// A repository that exists, or whose deleted tags were asked for.
pub(super) struct RepositoryContents {
    pub(super) exists: bool,
    pub(super) about: Option<About>,
    pub(super) origin: RepositoryOrigin,
    pub(super) offered: Option<OfferedImage>,
    pub(super) tagged: Arc<ImagesByTags>,
    pub(super) tab: RepositoryTabContent,
}

/// A request for the page, with all that is needed to answer it on a blocking thread.
pub(super) struct RepositoryReader {
    pub(super) repository: Repository,
    pub(super) tab: RepositoryTab,
    pub(super) filter: ImageFilter,
    pub(super) view: View,
    pub(super) fetcher: Fetcher,
    pub(super) rules: Arc<Rules>,
    pub(super) now_ms: u64,
}

impl RepositoryReader {
    pub(super) fn read(&self, examiner: &Examiner) -> Result<RepositoryLookup, StorageError> {
        let repository = &self.repository;
        let exists = repository.exists()?;
        if !exists && !matches!(self.tab, RepositoryTab::DeletedTags { .. }) {
            return self.missing();
        }
        let tagged = examiner.images_by_tags(repository)?;
        let tab = match &self.tab {
            RepositoryTab::Images(list) => {
                RepositoryTabContent::Images(self.filter.read(examiner, repository, *list, &tagged)?)
            }
            RepositoryTab::DeletedTags { after } => {
                let deleted = DeletedTagRows::read(repository, after.clone())?;
                if !exists && deleted.is_empty() {
                    return self.missing();
                }
                RepositoryTabContent::DeletedTags(deleted)
            }
            RepositoryTab::Rules => {
                RepositoryTabContent::Rules(RepositoryRules::read(&self.view, &self.rules, repository.name())?)
            }
        };
        Ok(RepositoryLookup::Found(Box::new(RepositoryContents {
            exists,
            about: examiner.about_repository(repository)?,
            origin: RepositoryOrigin::of(&self.fetcher, self.view.client(), repository)?,
            offered: self.offered(examiner, &tab)?,
            tagged,
            tab,
        })))
    }

    /// The release. If that is blocked, the first image on the page that is not.
    fn offered(&self, examiner: &Examiner, tab: &RepositoryTabContent) -> Result<Option<OfferedImage>, StorageError> {
        let repository = &self.repository;
        let Some((tag, record)) = examiner.release(repository)? else { return Ok(None) };
        let release =
            examiner.inspect(repository, Some(&tag), record.digest, Wanted::Newest, &WantedRows::default())?;
        let offer = |tag: &Tag, digest: Digest| {
            Ok(OfferedImage { tag: tag.clone(), digest, artifact: ImageSummary::of(repository, &digest)?.artifact })
        };
        if release.blocked.is_none() {
            return offer(&tag, record.digest).map(Some);
        }
        let RepositoryTabContent::Images(ImageRows { list: ImageList::Tagged, rows, .. }) = tab else {
            return Ok(None);
        };
        let Some(row) = rows.iter().find(|row| row.image.blocked.is_none()) else { return Ok(None) };
        row.tags.first().map(|tag| offer(tag, row.image.digest)).transpose()
    }

    /// What the name stands for if there is no such repository.
    fn missing(&self) -> Result<RepositoryLookup, StorageError> {
        let name = self.repository.name();
        let client = self.view.client();
        let may_know = client.may(Permission::Audit, None) || client.may(Permission::Manage, Some(name));
        if may_know
            && let Some(deletion) = self.repository.deletion()?
            && deletion.kept_until_ms(name, &self.rules) > self.now_ms
        {
            return Ok(RepositoryLookup::Deleted(deletion));
        }
        let path = format!("{name}/");
        let is_path = self.view.catalog(Some(&path), 1)?.iter().any(|below| below.as_str().starts_with(&path));
        Ok(if is_path { RepositoryLookup::Path } else { RepositoryLookup::Unknown })
    }
}
