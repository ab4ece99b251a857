//! Garbage collection: which content is unused, and what uses the rest.

use flotilla_storage::{Digest, StorageError};

use super::{Registry, digest_after};
use crate::names::RepositoryName;
use crate::records::{BlobRecord, Candidate, FormerManifest, LinkRecord, ManifestRecord};
use crate::rules::{PUSH_MS, Quota, Rules};
use crate::state_machine::keys;
use crate::{Tag, level};

/// A manifest without a tag that a rule deletes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Untagged {
    /// The digest of the manifest.
    pub digest: Digest,
    /// Since when the manifest has had no tag, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// When the manifest may be deleted, in milliseconds since the Unix epoch.
    pub due_ms: u64,
}

/// Where a digest is in use.
#[derive(Debug, Clone)]
pub struct Whereabouts {
    /// The size of the content in bytes. `None` if the state does not know the digest.
    pub size: Option<u64>,
    /// If no repository holds the content: when it became unused, in milliseconds since the Unix epoch.
    pub unused_since_ms: Option<u64>,
    /// The repositories that hold the digest, up to a limit.
    pub places: Vec<Holding>,
    /// Whether there may be more repositories.
    pub more: bool,
}

/// How one repository holds a digest.
#[derive(Debug, Clone)]
pub struct Holding {
    /// The repository.
    pub repository: RepositoryName,
    /// The link, if the repository holds the digest as a blob.
    pub link: Option<LinkRecord>,
    /// Whether the repository holds the digest as a manifest.
    pub manifest: bool,
    /// If the digest is a manifest that no tag and no other manifest uses: since when it has been untagged, in
    /// milliseconds since the Unix epoch.
    pub untagged_since_ms: Option<u64>,
    /// See [`Registry::last_tag`].
    pub last_tag: Option<Tag>,
    /// The record of the manifest, if it was deleted and is kept for history.
    pub former: Option<FormerManifest>,
    /// Whether the digest is a deleted blob that is kept for deleted manifests.
    pub is_shelved: bool,
    /// The manifests that name the digest, up to a limit.
    pub named_by: Vec<Digest>,
}

impl Registry {
    /// Up to `limit` candidates for collection, each with the time since when it is unused, in milliseconds since the
    /// Unix epoch. Deleted manifests that are kept for history come first, then blobs of repositories, then stored
    /// bytes. Within each group, the oldest come first.
    pub fn garbage(&self, limit: usize) -> Result<Vec<(u64, Candidate)>, StorageError> {
        let mut found = Vec::new();
        for queue in [keys::Queue::Former, keys::Queue::Link, keys::Queue::Bytes] {
            let rows = self.stored_rows(&keys::garbage(queue), None, limit - found.len())?;
            for (key, _) in rows {
                found.push(keys::parse_candidate(&key)?);
            }
        }
        Ok(found)
    }

    /// Up to `limit` blobs that a quota covers and that have been unused for longer than a push may take, oldest first.
    /// Walks the unused blobs of all repositories.
    pub fn abandoned(
        &self,
        quota: &Quota,
        now_ms: u64,
        limit: usize,
    ) -> Result<Vec<(RepositoryName, Digest)>, StorageError> {
        let mut found = Vec::new();
        let prefix = keys::garbage(keys::Queue::Link);
        for row in self.walk_rows(&prefix) {
            let (key, _) = row?;
            let (since_ms, candidate) = keys::parse_candidate(&key)?;
            let is_too_recent = since_ms.saturating_add(PUSH_MS) > now_ms;
            if is_too_recent || found.len() == limit {
                break;
            }
            if let Candidate::Link(repository, digest) = candidate
                && quota.covers(&repository)
            {
                found.push((repository, digest));
            }
        }
        Ok(found)
    }

    /// The manifests of a repository without a tag that a rule deletes, now or later. Walks the repository.
    pub fn untagged(&self, repository: &RepositoryName, rules: &Rules) -> Result<Vec<Untagged>, StorageError> {
        let prefix = keys::manifests(repository);
        let mut found = Vec::new();
        self.each_row(&prefix, |key, value| {
            let digest = digest_after(key, prefix.len(), "key of a manifest")?;
            let Some(record) = self.scanned::<ManifestRecord>(key, value)? else { return Ok(()) };
            let since_ms = self.untagged_since_ms(repository, &digest, &record)?;
            let due_ms = rules.untagged_due_ms(repository, since_ms, self.last_tag(repository, &digest)?.as_ref());
            if let Some(due_ms) = due_ms
                && self.is_untagged(repository, &digest, &record)?
                && self.blocked_by(&digest)?.is_none()
            {
                found.push(Untagged { digest, since_ms, due_ms });
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// Since when a manifest has been untagged, in milliseconds since the Unix epoch; `None` if it has a tag, is in an
    /// index, or has an existing subject.
    pub fn without_tag_since_ms(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        record: &ManifestRecord,
    ) -> Result<Option<u64>, StorageError> {
        if !self.is_untagged(repository, digest, record)? {
            return Ok(None);
        }
        self.untagged_since_ms(repository, digest, record).map(Some)
    }

    /// The tag that a manifest lost last, or that it has from a deleted image that it belonged to.
    pub fn last_tag(&self, repository: &RepositoryName, digest: &Digest) -> Result<Option<Tag>, StorageError> {
        self.row(&keys::last_tag(repository, digest))
    }

    /// Whether a manifest is attached to an image that this repository has deleted, and can no longer restore.
    pub fn is_orphaned(&self, repository: &RepositoryName, digest: &Digest) -> Result<bool, StorageError> {
        Ok(self.stored(&keys::orphaned(repository, digest))?.is_some())
    }

    /// When a manifest last lost a tag, or else the time in its record, in milliseconds since the Unix epoch.
    pub(super) fn untagged_since_ms(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        record: &ManifestRecord,
    ) -> Result<u64, StorageError> {
        let since_ms: u64 = self.row(&keys::untagged(repository, digest))?.unwrap_or(record.time_ms);
        Ok(since_ms.max(self.restore()?.restored_ms()))
    }

    /// Whether the manifest has no tag, is not in an index, and has no existing subject.
    fn is_untagged(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        record: &ManifestRecord,
    ) -> Result<bool, StorageError> {
        let is_tagged = !self.tags_of(repository, digest, None, 1)?.is_empty();
        let is_child = self.is_in_index(repository, digest)?;
        let subject_exists = match &record.subject {
            Some(subject) => self.stored(&keys::manifest(repository, subject))?.is_some(),
            None => false,
        };
        Ok(!is_tagged && !is_child && !subject_exists)
    }

    /// Calls `visit` with the key and the stored value of every row whose key starts with `prefix`.
    pub(super) fn each_row(
        &self,
        prefix: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        for row in self.walk_rows(prefix) {
            let (key, value) = row?;
            visit(&key, &value)?;
        }
        Ok(())
    }

    /// Whether a collection at the time `now_ms` would delete anything.
    pub fn garbage_due(&self, rules: &Rules, now_ms: u64) -> Result<bool, StorageError> {
        let level = self.level()?;
        // A collection also continues the work that an upgrade has left to do.
        if level >= level::SIZES && !self.is_measured()? {
            return Ok(true);
        }
        if level >= level::LISTINGS && !self.is_listed()? {
            return Ok(true);
        }
        if self.row::<Vec<u8>>(&keys::requeued())?.is_some() {
            return Ok(true);
        }
        for (queue, age_ms) in keys::Queue::aged(rules) {
            let Some((oldest_key, _)) = self.stored_rows(&keys::garbage(queue), None, 1)?.pop() else { continue };
            let (since_ms, _) = keys::parse_candidate(&oldest_key)?;
            if since_ms.saturating_add(age_ms) <= now_ms {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Everything that uses a digest. Walks all repositories, so this is only for operators.
    pub fn whereabouts(&self, digest: &Digest, limit: usize) -> Result<Whereabouts, StorageError> {
        let blob: Option<BlobRecord> = self.row(&keys::blob(digest))?;
        let mut found = Whereabouts {
            size: blob.as_ref().map(|blob| blob.size),
            unused_since_ms: blob.filter(BlobRecord::is_unused).map(|blob| blob.unused_since_ms),
            places: Vec::new(),
            more: false,
        };
        for repository in self.walk_repositories_with_deleted() {
            let repository = repository?;
            let manifest = self.manifest(&repository, digest)?;
            let untagged_since_ms = match &manifest {
                Some(record) => self.without_tag_since_ms(&repository, digest, record)?,
                None => None,
            };
            let holding = Holding {
                link: self.link(&repository, digest)?,
                manifest: manifest.is_some(),
                last_tag: self.last_tag(&repository, digest)?,
                untagged_since_ms,
                former: self.former_manifest(&repository, digest)?,
                is_shelved: self.stored(&keys::shelved(&repository, digest))?.is_some(),
                named_by: Vec::new(),
                repository,
            };

            let is_held = holding.link.is_some() || holding.manifest || holding.former.is_some() || holding.is_shelved;
            if !is_held {
                continue;
            }
            if found.places.len() == limit {
                found.more = true;
                return Ok(found);
            }
            let named_by = match &holding.link {
                Some(link) if link.uses > 0 => {
                    self.manifests_where(&holding.repository, limit, |record| record.named().contains(digest))?
                }
                _ => Vec::new(),
            };
            found.places.push(Holding { named_by, ..holding });
        }
        Ok(found)
    }

    /// Up to `limit` manifests of the repository that meet a condition.
    pub(super) fn manifests_where(
        &self,
        repository: &RepositoryName,
        limit: usize,
        is_wanted: impl Fn(&ManifestRecord) -> bool,
    ) -> Result<Vec<Digest>, StorageError> {
        let prefix = keys::manifests(repository);
        let mut found = Vec::new();
        self.each_row(&prefix, |key, value| {
            if found.len() == limit {
                return Ok(());
            }
            let Some(record) = self.scanned::<ManifestRecord>(key, value)? else { return Ok(()) };
            if is_wanted(&record) {
                found.push(digest_after(key, prefix.len(), "key of a manifest")?);
            }
            Ok(())
        })?;
        Ok(found)
    }
}
