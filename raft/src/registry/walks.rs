//! Iterators over whole lists of the state. They read page by page, and do blocking I/O.

use flotilla_storage::{Digest, StorageError};

use super::{Registry, WALK_PAGE};
use crate::names::{RepositoryName, Tag};
use crate::paging;
use crate::records::{ManifestRecord, TagRecord};
use crate::state_machine::keys;

/// How many manifests are read at a time. Their records are larger than other rows.
const MANIFESTS_PAGE: usize = 500;

impl Registry {
    /// The keys and values of all rows with a prefix.
    pub(super) fn walk_rows(&self, prefix: &[u8]) -> impl Iterator<Item = Result<(Vec<u8>, Vec<u8>), StorageError>> {
        paging::rows(|last: Option<&(Vec<u8>, Vec<u8>)>| {
            self.stored_rows(prefix, last.map(|(key, _)| key.as_slice()), WALK_PAGE)
        })
    }

    /// All [repositories](Self::repositories).
    pub fn walk_repositories(&self) -> impl Iterator<Item = Result<RepositoryName, StorageError>> {
        paging::rows(|last: Option<&RepositoryName>| self.repositories(last.map(RepositoryName::as_str), WALK_PAGE))
    }

    /// All [repositories, including deleted ones](Self::repositories_with_deleted).
    pub fn walk_repositories_with_deleted(&self) -> impl Iterator<Item = Result<RepositoryName, StorageError>> {
        paging::rows(|last| self.repositories_with_deleted(last, WALK_PAGE))
    }

    /// Whether a repository was copied whole from another one.
    pub fn is_whole_copy(&self, repository: &RepositoryName) -> Result<bool, StorageError> {
        Ok(self.stored(&keys::original(repository.as_str()))?.is_some())
    }

    /// All [digests that are stored as files](Self::file_blobs), with their sizes in bytes.
    pub fn walk_file_blobs(&self) -> impl Iterator<Item = Result<(Digest, u64), StorageError>> {
        paging::rows(|last: Option<&(Digest, u64)>| {
            self.file_blobs(last.map(|(digest, _)| digest), WALK_PAGE).map(|page| page.blobs)
        })
    }

    /// All tags of a repository, with what they point at.
    pub fn walk_tags(
        &self,
        repository: &RepositoryName,
    ) -> impl Iterator<Item = Result<(Tag, TagRecord), StorageError>> {
        paging::rows(|last: Option<&(Tag, TagRecord)>| {
            self.tag_records(repository, last.map(|(tag, _)| tag), WALK_PAGE)
        })
    }

    /// All manifests of a repository, as [`Self::manifests_at`] lists them for the present.
    pub fn walk_manifests(
        &self,
        repository: &RepositoryName,
    ) -> impl Iterator<Item = Result<(Digest, Option<ManifestRecord>), StorageError>> {
        paging::rows(|last: Option<&(Digest, Option<ManifestRecord>)>| {
            self.manifests_at(repository, u64::MAX, last.map(|(digest, _)| digest), MANIFESTS_PAGE)
        })
    }
}
