//! The past: earlier versions of tags, deleted manifests, and the feed of changes.

use std::collections::BTreeMap;

use flotilla_storage::{Digest, Keyspace, StorageError};

use super::Registry;
use crate::cursor::Place;
use crate::names::{RepositoryName, Tag};
use crate::records::{Change, Changed, FormerManifest, ManifestRecord, TagVersion};
use crate::state_machine::journal::{CHANGES, envelopes};
use crate::state_machine::keys;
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
        let rows = self.store.scan(&prefix, after.as_deref(), limit)?;
        let version = |(key, value): (Vec<u8>, Vec<u8>)| Ok((keys::revision_of_version(&key)?, self.decoded(&value)?));
        rows.into_iter().map(version).collect()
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
        let then = self.tag_at(repository, tag, revision)?;
        if then.is_some_and(|(_, version)| version.digest.as_ref() == Some(digest)) {
            return Ok(true);
        }
        let since: Option<u64> = self.row(&keys::pair(repository, digest, tag))?;
        Ok(since.is_some_and(|since| since <= revision))
    }

    /// Up to `limit` tags that have left a manifest. They are known at least until the manifest is deleted.
    pub fn former_tags_of(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        limit: usize,
    ) -> Result<Vec<Tag>, StorageError> {
        let prefix = keys::pairs(repository, digest);
        self.store.scan(&prefix, None, limit)?.iter().map(|(key, _)| keys::text_after(key, prefix.len())).collect()
    }

    /// The next `limit` tags of a repository after `after`, in byte order, each with the digest that it pointed at when
    /// this revision was current. `None` if it did not exist then.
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
            && let Some((key, _)) = self.store.scan(&prefix, after.as_deref(), 1)?.pop()
        {
            let tag: Tag = keys::name_of_version(&key, prefix.len())?;
            after = Some(keys::after_versions(&prefix, tag.as_str()));
            let digest = self.tag_at(repository, &tag, revision)?.and_then(|(_, version)| version.digest);
            tags.push((tag, digest));
        }
        Ok(tags)
    }

    /// The next `limit` manifests of a repository after `after`, in key order, including deleted ones that are kept for
    /// history. Those that did not exist at this revision are `None`.
    ///
    /// A manifest that was deleted and pushed again after the revision counts as new. One that was deleted is missing if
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
            let after = after.map(|after| [prefix.clone(), after.to_key()].concat());
            for (key, stored) in self.store.scan(&prefix, after.as_deref(), limit)? {
                let digest = Digest::from_key(&key[prefix.len()..])
                    .ok_or_else(|| StorageError::Corrupt { what: "key of a manifest".into() })?;
                let record = match prefix[0] == Keyspace::Former.prefix() {
                    true => {
                        let former: Option<FormerManifest> = self.scanned(&key, &stored)?;
                        former.filter(|former| former.deleted_at > gone_until).map(|former| former.record)
                    }
                    false => self.scanned(&key, &stored)?,
                };
                found.insert(digest.to_key(), (digest, record.filter(|record| record.revision <= revision)));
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

    /// As [`Registry::blobs_of`], without the blobs that the repository got after a revision.
    pub fn blobs_at(
        &self,
        repository: &RepositoryName,
        manifest: &ManifestRecord,
        revision: u64,
    ) -> Result<Vec<(Digest, u64)>, StorageError> {
        let size = |digest| {
            let link = self.link(repository, &digest)?.filter(|link| link.revision <= revision);
            Ok(link.map(|link| (digest, link.size)))
        };
        manifest.named().into_iter().filter_map(|digest| size(digest).transpose()).collect()
    }

    /// The oldest revision at which changes and tags can still be read.
    pub fn history_floor(&self) -> Result<u64, StorageError> {
        Ok(self.row(&keys::history_floor())?.unwrap_or(0))
    }

    /// The revision of the last change that has been forgotten since [`crate::level::HOOKS`]; 0 if none has.
    pub fn changes_floor(&self) -> Result<u64, StorageError> {
        Ok(self.row(&keys::changes_floor())?.unwrap_or(0))
    }

    /// The revision of the last version of a block that has been forgotten since [`crate::level::BLOCKS_FLOOR`]; 0 if none has.
    pub fn blocks_floor(&self) -> Result<u64, StorageError> {
        Ok(self.row(&keys::blocks_floor())?.unwrap_or(0))
    }

    /// Up to `limit` changes after a position, in order.
    pub fn changes(&self, after: Place, limit: usize) -> Result<Vec<(Place, Change)>, StorageError> {
        self.changes_where(after, limit, |change| !matches!(change.what, Changed::TagRenew | Changed::LateBlob))
    }

    /// As [`Registry::changes`], including those that only followers are told of.
    pub fn all_changes(&self, after: Place, limit: usize) -> Result<Vec<(Place, Change)>, StorageError> {
        self.changes_where(after, limit, |_| true)
    }

    /// The last revision of which changes may be forgotten; 0 if none are.
    pub fn forgotten_until(&self) -> Result<u64, StorageError> {
        let oldest = self.all_changes(Place::default(), 1)?.pop();
        // The floor of the history also rises when a manifest is collected, and that of the changes is not known at all levels.
        let before_oldest =
            oldest.map_or(u64::MAX, |(place, _)| place.revision.saturating_sub(u64::from(place.number == 0)));
        Ok(self.history_floor()?.min(before_oldest))
    }

    fn changes_where(
        &self,
        after: Place,
        limit: usize,
        is_wanted: fn(&Change) -> bool,
    ) -> Result<Vec<(Place, Change)>, StorageError> {
        // The rows are read one after the other while apply continues. Of the changes made in the meantime, a later one
        // might be found and an earlier one missed, so they are left out.
        let applied: Option<AppliedRow> = self.row(&keys::applied())?;
        let applied = applied.and_then(|row| row.log_id).map_or(0, |log_id| log_id.index);
        let mut changes = Vec::new();
        let mut row_before = CHANGES.before(after.revision);
        loop {
            let rows = self.store.scan(&CHANGES.rows(), row_before.as_deref(), CHANGE_ROWS)?;
            for envelope in rows.iter().flat_map(|(_, row)| envelopes(row)) {
                let (place, change): (Place, Change) = self.decoded(self.sound(envelope)?)?;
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
}
