//! The history of a repository, without anything that was deleted together with the whole repository (invariant I42).
//! The name of a deleted repository may be in use again, by people who have nothing to do with the earlier images.

use flotilla_raft::restore::BackupId;
use flotilla_raft::{Actor, FormerManifest, ManifestRecord, Tag, TagVersion, actor};
use flotilla_storage::Digest;
use uuid::Uuid;

use super::repository::{Read, Repository};

impl Repository {
    /// Up to `limit` versions of a tag from before a revision, newest first, each with the revision at which it began.
    /// Only clients that may restore the repository or audit see the versions from before its deletion.
    pub(crate) fn tag_history(&self, tag: &Tag, before: Option<u64>, limit: usize) -> Read<Vec<(u64, TagVersion)>> {
        let mut versions = self.registry.tag_history(self.name(), tag, before, limit)?;
        let hidden_until = self.history_hidden_until()?;
        if hidden_until > 0 {
            let current = self.current_version(tag)?;
            versions.retain(|(began, _)| *began > hidden_until || Some(*began) == current);
        }
        Ok(versions)
    }

    /// Whether a rollback to this manifest would return a tag to its place in the order of pushes.
    pub(crate) fn rollback_keeps_place(&self, tag: &Tag, digest: &Digest) -> Read<bool> {
        self.registry.rollback_keeps_place(self.name(), tag, digest)
    }

    /// Why a tag may be of no use once it has returned to this manifest. `keeps_place` says whether it also returns to its
    /// place in the order of pushes.
    pub(crate) fn return_warnings(&self, tag: &Tag, digest: &Digest, keeps_place: bool) -> Read<Vec<String>> {
        let mut warnings = Vec::new();
        if self.registry.blocked_by(digest)?.is_some() {
            warnings.push(format!("the earlier image of {tag} is blocked, so it cannot be pulled"));
        }
        if keeps_place
            && let Some((_, newest)) = self.tag_history(tag, None, 1)?.pop()
            && Actor::parse(actor::original(&newest.actor)) == Actor::Retention
        {
            warnings.push(format!("retention has deleted {tag}, and the same rule would delete it again"));
        }
        Ok(warnings)
    }

    /// The tag that a manifest has lost last, unless that may be in a part of the history that the client may not see.
    pub(crate) fn last_tag(&self, digest: &Digest) -> Read<Option<Tag>> {
        if self.history_hidden_until()? > 0 { Ok(None) } else { self.registry.last_tag(self.name(), digest) }
    }

    /// The version of a tag at a revision, with the revision at which that version began. `None` if the repository was
    /// deleted since.
    pub(crate) fn tag_at(&self, tag: &Tag, revision: u64) -> Read<Option<(u64, TagVersion)>> {
        let Some((began, version)) = self.registry.tag_at(self.name(), tag, revision)? else { return Ok(None) };
        if revision < self.deleted_until()? && self.current_version(tag)? != Some(began) {
            return Ok(None);
        }
        Ok(Some((began, version)))
    }

    /// The next `limit` tags after `after` that have a [history](Self::tag_history), with what they pointed at
    /// [at a revision](Self::tag_at).
    pub(crate) fn tags_at(&self, revision: u64, after: Option<&Tag>, limit: usize) -> Read<Vec<(Tag, Option<Digest>)>> {
        let mut page = self.registry.tags_at(self.name(), revision, after, limit)?;
        // The deletion is read after the page, so that a deletion in between is noticed.
        if self.deleted_until()? == 0 {
            return Ok(page);
        }

        let mut visible = Vec::new();
        while let Some((last, _)) = page.last().cloned() {
            for (tag, _) in page {
                if self.tag_history(&tag, None, 1)?.is_empty() {
                    continue;
                }
                let digest = self.tag_at(&tag, revision)?.and_then(|(_, version)| version.digest);
                visible.push((tag, digest));
                if visible.len() == limit {
                    return Ok(visible);
                }
            }
            page = self.registry.tags_at(self.name(), revision, Some(&last), limit)?;
        }
        Ok(visible)
    }

    /// The next `limit` manifests after `after`. The record is `None` for a manifest that did not exist at the
    /// revision, or that was deleted together with the repository.
    pub(crate) fn manifests_at(
        &self,
        revision: u64,
        after: Option<&Digest>,
        limit: usize,
    ) -> Read<Vec<(Digest, Option<ManifestRecord>)>> {
        self.registry.manifests_at(self.name(), revision, after, limit)
    }

    /// A deleted manifest that is kept for history, unless the whole repository was deleted since.
    pub(crate) fn former_manifest(&self, digest: &Digest) -> Read<Option<FormerManifest>> {
        self.registry.readable_former(self.name(), digest)
    }

    /// Whether the retention rules made the changes of a revision, as far as the history still says so.
    pub(crate) fn is_change_by_retention(&self, revision: u64) -> Read<bool> {
        let changes = self.registry.changes_at(revision)?;
        let change = changes.iter().find(|change| change.repository == *self.name());
        Ok(change.is_some_and(|change| matches!(Actor::parse(actor::original(&change.actor)), Actor::Retention)))
    }

    /// Whether the history has the deletion of a manifest, or that of a tag which has pointed at it. A manifest
    /// that was pushed again elsewhere after its deletion, at `pushed_ms`, does not count.
    pub(crate) fn has_deleted(&self, tag: Option<&Tag>, digest: Option<&Digest>, pushed_ms: Option<u64>) -> Read<bool> {
        if let Some(digest) = digest
            && let Some(former) = self.registry.former_manifest(self.name(), digest)?
        {
            let is_visible = self.may_know_deleted() || self.former_manifest(digest)?.is_some();
            return Ok(is_visible && pushed_ms <= Some(former.deleted_ms));
        }
        let Some(tag) = tag else { return Ok(false) };
        let is_deleted = self.tag_history(tag, None, 1)?.pop().is_some_and(|(_, version)| version.digest.is_none());
        match digest {
            Some(digest) if is_deleted || self.history_hidden_until()? == 0 => {
                self.registry.tag_was(self.name(), tag, digest, u64::MAX)
            }
            _ => Ok(is_deleted),
        }
    }

    /// Whether a restore has brought everything here that a backup has of this repository.
    pub(crate) fn was_restored(&self, backup: Option<&BackupId>) -> Read<bool> {
        backup.map_or(Ok(false), |backup| self.registry.was_restored(self.name(), backup))
    }

    /// The time up to which all changes that another cluster has made to this repository were copied here, in milliseconds
    /// since the Unix epoch; `None` if it was never followed.
    pub(crate) fn copied_until_ms(&self, cluster: Option<Uuid>) -> Read<Option<u64>> {
        let mut follows = self.registry.follows()?;
        follows.retain(|follow| follow.is_exact && follow.primary == cluster && follow.covers(self.name()));
        Ok(follows.iter().filter_map(|follow| Some(follow.position?.changed_ms)).max())
    }

    /// A manifest that had been deleted by a revision, and that a block keeps as evidence.
    pub(crate) fn deleted_evidence(&self, digest: &Digest, revision: u64) -> Read<Option<ManifestRecord>> {
        let Some(former) = self.former_manifest(digest)? else { return Ok(None) };
        if former.deleted_at <= revision && self.images().with_deleted().has_blocked(*digest)? {
            return Ok(Some(former.record));
        }
        Ok(None)
    }

    /// The revision up to which this client may not see the history of tags; 0 if it may see all.
    fn history_hidden_until(&self) -> Read<u64> {
        if self.may_know_deleted() { Ok(0) } else { self.deleted_until() }
    }

    /// The revision up to which everything belongs to a deleted repository; 0 if nothing does.
    fn deleted_until(&self) -> Read<u64> {
        match self.deletion()? {
            Some(deletion) => Ok(deletion.ended),
            // A deletion leaves no record if it erases the repository, or once it is too old to be taken back.
            None if !self.exists()? && !self.may_know_deleted() => Ok(u64::MAX),
            None => Ok(0),
        }
    }

    /// The revision at which a tag began to point at its current manifest. That can be before the deletion of the
    /// repository, because a deletion that was refused halfway leaves tags behind.
    fn current_version(&self, tag: &Tag) -> Read<Option<u64>> {
        Ok(self.tag(tag)?.map(|record| record.revision))
    }
}
