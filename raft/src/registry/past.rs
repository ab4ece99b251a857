//! History: earlier versions of tags, deleted manifests, and the list of changes.

use std::collections::BTreeMap;

use flotilla_storage::{Digest, Keyspace, StorageError};
use uuid::Uuid;

use super::{Registry, digest_after};
use crate::answer::Answer;
use crate::cursor::Place;
use crate::names::{RepositoryName, Tag};
use crate::records::{Change, Changed, FormerManifest, ManifestRecord, TagVersion};
use crate::state_machine::journal::{CHANGES, REQUESTS, envelopes, leading_parts};
use crate::state_machine::{keys, undone_deletion};
use crate::state_store::AppliedRow;

/// How many rows of changes one scan reads. Each row contains up to about twenty changes.
const CHANGE_ROWS: usize = 16;

impl Registry {
    /// A deleted manifest that is kept for history.
    pub fn former_manifest(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<FormerManifest>, StorageError> {
        self.row(&keys::former(repository, digest))
    }

    /// The version of a tag at a revision, with the revision at which it began; `None` if the tag did not exist.
    ///
    /// The caller must make sure that the revision has been applied here and is not below [`Registry::history_floor`].
    pub fn tag_at(
        &self,
        repository: &RepositoryName,
        tag: &Tag,
        revision: u64,
    ) -> Result<Option<(u64, TagVersion)>, StorageError> {
        let versions = self.tag_history(repository, tag, revision.checked_add(1), 1)?;
        Ok(versions.into_iter().next().filter(|(_, version)| version.digest.is_some()))
    }

    /// Up to `limit` versions of a tag that began before revision `before`, newest first, with the revisions at which
    /// they began.
    pub fn tag_history(
        &self,
        repository: &RepositoryName,
        tag: &Tag,
        before: Option<u64>,
        limit: usize,
    ) -> Result<Vec<(u64, TagVersion)>, StorageError> {
        let prefix = keys::history(repository, tag);
        let after = before.map(|before| keys::version(repository, tag, before));
        let rows = self.stored_rows(&prefix, after.as_deref(), limit)?;
        let version = |(key, value): (Vec<u8>, Vec<u8>)| Ok((keys::revision_of_version(&key)?, self.decoded(&value)?));
        rows.into_iter().map(version).collect()
    }

    /// Whether a rollback to this manifest would return a tag to its place in the order of pushes. If not, it counts as
    /// a push.
    pub fn rollback_keeps_place(
        &self,
        repository: &RepositoryName,
        tag: &Tag,
        digest: &Digest,
    ) -> Result<bool, StorageError> {
        Ok(undone_deletion(self, self.level()?, repository, tag, digest)?.is_some())
    }

    /// Whether a tag pointed at a manifest of its repository at this revision or earlier. This is known at least until
    /// the manifest is deleted.
    pub fn tag_was(
        &self,
        repository: &RepositoryName,
        tag: &Tag,
        digest: &Digest,
        revision: u64,
    ) -> Result<bool, StorageError> {
        let version_then = self.tag_at(repository, tag, revision)?;
        if version_then.is_some_and(|(_, version)| version.digest.as_ref() == Some(digest)) {
            return Ok(true);
        }
        let since: Option<u64> = self.row(&keys::pair(repository, digest, tag))?;
        Ok(since.is_some_and(|since| since <= revision))
    }

    /// Up to `limit` tags that used to point at a manifest. They are known at least until the manifest is deleted.
    pub fn former_tags_of(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        limit: usize,
    ) -> Result<Vec<Tag>, StorageError> {
        self.stored_names(&keys::pairs(repository, digest), None, limit)
    }

    /// The next `limit` tags of a repository after `after`, in byte order, each with the digest that it pointed at when
    /// `revision` was current. The digest is `None` if the tag did not exist then.
    ///
    /// The caller must make sure that the revision has been applied here and is not below [`Registry::history_floor`].
    pub fn tags_at(
        &self,
        repository: &RepositoryName,
        revision: u64,
        after: Option<&Tag>,
        limit: usize,
    ) -> Result<Vec<(Tag, Option<Digest>)>, StorageError> {
        let prefix = keys::histories(repository);
        let mut tags = Vec::new();
        let mut after = after.map(|tag| keys::after_versions(&prefix, tag.as_str()));
        while tags.len() < limit
            && let Some((key, _)) = self.stored_rows(&prefix, after.as_deref(), 1)?.pop()
        {
            let tag: Tag = keys::name_of_version(&key, prefix.len())?;
            after = Some(keys::after_versions(&prefix, tag.as_str()));
            let digest = self.tag_at(repository, &tag, revision)?.and_then(|(_, version)| version.digest);
            tags.push((tag, digest));
        }
        Ok(tags)
    }

    /// The next `limit` manifests of a repository after `after`, in key order, including deleted manifests that are
    /// kept for history. The record is `None` if the manifest did not exist at `revision`.
    ///
    /// A manifest that was deleted and pushed again after the revision counts as new. A deleted manifest is missing if
    /// history does not keep it, or if its whole repository was deleted.
    pub fn manifests_at(
        &self,
        repository: &RepositoryName,
        revision: u64,
        after: Option<&Digest>,
        limit: usize,
    ) -> Result<Vec<(Digest, Option<ManifestRecord>)>, StorageError> {
        let mut found = BTreeMap::new();
        let gone_until = revision.max(self.hidden_until(repository)?);
        // In this order, a manifest that is deleted between the two scans is found by the second.
        for prefix in [keys::manifests(repository), keys::formers(repository)] {
            let lists_deleted = prefix.starts_with(&[Keyspace::Former.prefix()]);
            let after = after.map(|after| [prefix.clone(), after.to_key()].concat());
            for (key, stored) in self.stored_rows(&prefix, after.as_deref(), limit)? {
                let digest = digest_after(&key, prefix.len(), "key of a manifest")?;
                let record: Option<ManifestRecord> = if lists_deleted {
                    let former: Option<FormerManifest> = self.scanned(&key, &stored)?;
                    former.filter(|former| former.deleted_at > gone_until).map(|former| former.record)
                } else {
                    self.scanned(&key, &stored)?
                };
                let record = record.filter(|record| record.revision <= revision);
                found.insert(digest.to_key(), (digest, record));
            }
        }
        Ok(found.into_values().take(limit).collect())
    }

    /// The blobs that a manifest names, with their sizes in bytes, as far as the repository holds them.
    pub fn blobs_of(
        &self,
        repository: &RepositoryName,
        manifest: &ManifestRecord,
    ) -> Result<Vec<(Digest, u64)>, StorageError> {
        self.blobs_at(repository, manifest, u64::MAX)
    }

    /// The blobs that a manifest names, with their sizes in bytes, as far as the repository holds them and already had
    /// them at `revision`.
    pub fn blobs_at(
        &self,
        repository: &RepositoryName,
        manifest: &ManifestRecord,
        revision: u64,
    ) -> Result<Vec<(Digest, u64)>, StorageError> {
        let mut blobs = Vec::new();
        for digest in manifest.named() {
            if let Some(link) = self.link(repository, &digest)?
                && link.revision <= revision
            {
                blobs.push((digest, link.size));
            }
        }
        Ok(blobs)
    }

    /// The oldest revision at which changes and tags can still be read.
    pub fn history_floor(&self) -> Result<u64, StorageError> {
        Ok(self.row(&keys::history_floor())?.unwrap_or(0))
    }

    /// The revision of the last change that has been forgotten since [`crate::level::HOOKS`]; 0 if none has.
    pub fn changes_floor(&self) -> Result<u64, StorageError> {
        Ok(self.row(&keys::changes_floor())?.unwrap_or(0))
    }

    /// The revision of the last version of a block that has been forgotten since [`crate::level::BLOCKS_FLOOR`]; 0 if
    /// none has.
    pub fn blocks_floor(&self) -> Result<u64, StorageError> {
        Ok(self.row(&keys::blocks_floor())?.unwrap_or(0))
    }

    /// Up to `limit` changes after a position, in order. Leaves out the changes that are reported only to replicas.
    pub fn changes(&self, after: Place, limit: usize) -> Result<Vec<(Place, Change)>, StorageError> {
        let mut changes = self.changes_where(after, limit, is_reported)?;
        let clock_history = self.clock_history()?;
        for (place, change) in &mut changes {
            change.time_ms = clock_history.corrected_ms(place.revision, change.time_ms);
        }
        Ok(changes)
    }

    /// Up to `limit` changes after a position, in order, including the changes that are reported only to replicas.
    /// Replicas recognize the history by their times, so a reset of the clock does not correct these.
    pub fn all_changes(&self, after: Place, limit: usize) -> Result<Vec<(Place, Change)>, StorageError> {
        self.changes_where(after, limit, |_| true)
    }

    /// The changes of one revision, without those that are reported only to replicas.
    pub fn changes_at(&self, revision: u64) -> Result<Vec<Change>, StorageError> {
        let mut changes = Vec::new();
        let mut row_before = CHANGES.before(revision);
        while let Some((key, row)) = self.stored_rows(&CHANGES.rows(), row_before.as_deref(), 1)?.pop() {
            for envelope in envelopes(&row) {
                let (place, change): (Place, Change) = self.decoded(self.close_if_damaged(envelope)?)?;
                if place.revision > revision {
                    return Ok(changes);
                }
                if place.revision == revision && is_reported(&change) {
                    changes.push(change);
                }
            }
            row_before = Some(key);
        }
        Ok(changes)
    }

    /// The answers to at least the proposals that were applied after a revision, by request id; `None` if some of them
    /// are no longer remembered.
    pub fn answers_after(&self, revision: u64) -> Result<Option<BTreeMap<Uuid, Answer>>, StorageError> {
        let mut answers = BTreeMap::new();
        let mut row_before = REQUESTS.before(revision);
        while let Some((key, row)) = self.stored_rows(&REQUESTS.rows(), row_before.as_deref(), 1)?.pop() {
            for envelope in envelopes(&row) {
                let (id, answer): (Uuid, Answer) = self.decoded(self.close_if_damaged(envelope)?)?;
                answers.insert(id, answer);
            }
            row_before = Some(key);
        }
        let floor: u64 = self.row(&keys::request_floor())?.unwrap_or(0);
        Ok(if revision < floor { None } else { Some(answers) })
    }

    /// The last revision whose changes may have been forgotten; 0 if no change has been.
    pub fn forgotten_until(&self) -> Result<u64, StorageError> {
        let oldest = self.all_changes(Place::default(), 1)?.pop();
        // Neither floor alone gives the answer: the history floor also rises when a manifest is collected, and the
        // changes floor is not known at all levels.
        let before_oldest = match oldest {
            None => u64::MAX,
            // The first change of its revision is kept, so that revision is complete.
            Some((place, _)) if place.number == 0 => place.revision.saturating_sub(1),
            Some((place, _)) => place.revision,
        };
        Ok(self.history_floor()?.min(before_oldest))
    }

    fn changes_where(
        &self,
        after: Place,
        limit: usize,
        is_wanted: fn(&Change) -> bool,
    ) -> Result<Vec<(Place, Change)>, StorageError> {
        // The rows are read one after the other while entries are being applied. Of the changes made in the meantime, a
        // later one might be found and an earlier one missed, so they are all left out.
        let applied: Option<AppliedRow> = self.row(&keys::applied())?;
        let applied = applied.and_then(|row| row.log_id).map_or(0, |log_id| log_id.index);

        let mut changes = Vec::new();
        let mut row_before = self.row_before_changes(after)?;
        loop {
            let rows = self.stored_rows(&CHANGES.rows(), row_before.as_deref(), CHANGE_ROWS.min(limit).max(1))?;
            for envelope in rows.iter().flat_map(|(_, row)| envelopes(row)) {
                let envelope = self.close_if_damaged(envelope)?;
                let (place, change): (Place, Change) = self.decoded(envelope)?;
                if place.revision > applied {
                    return Ok(changes);
                }
                if place > after && is_wanted(&change) {
                    changes.push((place, change));
                }
                if changes.len() == limit {
                    return Ok(changes);
                }
            }
            row_before = rows.last().map(|(key, _)| key.clone());
            if row_before.is_none() {
                return Ok(changes);
            }
        }
    }

    /// The key after which a scan finds all changes after a position, and hardly any others. Transactions can fill a
    /// block with hundreds of rows, so a binary search finds the last row that begins at the position or earlier.
    fn row_before_changes(&self, after: Place) -> Result<Option<Vec<u8>>, StorageError> {
        let can_skip_through = |part: u32| -> Result<bool, StorageError> {
            let key = CHANGES.row(after.revision, part);
            let Some((_, next_row)) = self.stored_rows(&CHANGES.rows(), Some(&key), 1)?.pop() else { return Ok(false) };
            let Some(envelope) = envelopes(&next_row).next() else { return Ok(false) };
            let (first, _): (Place, Change) = self.decoded(self.close_if_damaged(envelope)?)?;
            Ok(first <= after)
        };
        Ok(match leading_parts(can_skip_through)?.checked_sub(1) {
            Some(part) => Some(CHANGES.row(after.revision, part)),
            None => CHANGES.before(after.revision),
        })
    }
}

/// Whether a change is also reported to others than replicas.
fn is_reported(change: &Change) -> bool {
    !matches!(change.what, Changed::TagRenew | Changed::LateBlob)
}
