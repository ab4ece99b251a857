//! How far this site has followed others, and what its own replicas have reported.

use flotilla_storage::{Digest, Keyspace, StorageError};

use super::Registry;
use crate::names::{DocumentName, RepositoryName};
use crate::other_clusters::ReportedImage;
use crate::second_site::{ERAS_MAX, Era, FollowLag, FollowRecord, HistoryMark, MissingTags, ReplicaRecord};
use crate::second_site_records::FollowRecords;
use crate::state_machine::keys;

/// A manifest that the primary has deleted, and that is still here.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PostponedManifest {
    /// The repository that holds the manifest.
    pub repository: RepositoryName,
    /// The digest of the manifest.
    pub digest: Digest,
    /// The revision at which the deletion was postponed.
    pub revision: u64,
}

impl Registry {
    /// The records of all `follow` documents, including deleted documents that had taken over or followed.
    pub fn follows(&self) -> Result<Vec<FollowRecord>, StorageError> {
        Ok(self.row::<FollowRecords>(&keys::follows())?.unwrap_or_default().0)
    }

    /// The record of the `follow` document with this name.
    pub fn follow(&self, name: &DocumentName) -> Result<Option<FollowRecord>, StorageError> {
        Ok(self.follows()?.into_iter().find(|record| record.name == *name))
    }

    /// The record of the `follow` document that makes a repository read-only, if any.
    pub fn follow_of(&self, repository: &RepositoryName) -> Result<Option<FollowRecord>, StorageError> {
        let Some(record) = self.follows()?.into_iter().find(|record| record.is_read_only(repository)) else {
            return Ok(None);
        };
        // A record of level 7 does not list the caches, but only caches have fetched manifests.
        let is_cache = !record.knows_caches() && !self.stored_rows(&keys::all_fetched(repository), None, 1)?.is_empty();
        Ok(if is_cache { None } else { Some(record) })
    }

    /// How far a `follow` document is behind its primary.
    pub fn follow_lag(&self, name: &DocumentName) -> Result<FollowLag, StorageError> {
        Ok(self.row(&keys::follow_lag(name.name()))?.unwrap_or_default())
    }

    /// The images that are on their way from the primary of a `follow` document, each as the hash of its name and its
    /// revision at the primary.
    pub fn follow_coming(&self, name: &DocumentName) -> Result<Vec<(u64, u64)>, StorageError> {
        Ok(self.row(&keys::follow_coming(name.name()))?.unwrap_or_default())
    }

    /// Whether a record leads because of a take-over that warned its administrator that the other site would stop. Those from
    /// before the upgrade did not.
    pub fn is_announced(&self, record: &FollowRecord) -> Result<bool, StorageError> {
        let first: Option<u64> = self.row(&keys::first_announced())?;
        Ok(record.standing.lead.is_take_over && first.is_some_and(|first| record.advanced >= first))
    }

    /// The tags that are on their way from the primary of a `follow` document.
    pub fn follow_missing(&self, name: &DocumentName) -> Result<MissingTags, StorageError> {
        Ok(self.row(&keys::follow_missing(name.name()))?.unwrap_or_default())
    }

    /// The documents that the primary of a `follow` document had when they were last copied, with the digests of their
    /// texts; `None` if they have not been copied since this site began to follow.
    pub fn follow_copied(&self, name: &DocumentName) -> Result<Option<Vec<(DocumentName, Digest)>>, StorageError> {
        self.row(&keys::follow_copied(name.name()))
    }

    /// The revision at which the deletion of a manifest was postponed, if it was.
    pub fn postponed_at(&self, repository: &RepositoryName, digest: &Digest) -> Result<Option<u64>, StorageError> {
        self.row(&keys::postponed(repository, digest))
    }

    /// Up to `limit` manifests whose deletion was postponed, from the repositories that a record covers.
    pub fn postponed(&self, record: &FollowRecord, limit: usize) -> Result<Vec<PostponedManifest>, StorageError> {
        let mut found = Vec::new();
        self.each_row(&[Keyspace::Postponed.prefix()], |key, stored| {
            let (repository, digest) = keys::parse_held(key)?;
            if found.len() < limit && record.covers(&repository) {
                found.push(PostponedManifest { repository, digest, revision: self.decoded(stored)? });
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// The id of the era that contains a revision; 0 if there is none.
    pub fn era_at(&self, revision: u64) -> Result<u64, StorageError> {
        let eras: Vec<Era> = self.row(&keys::eras())?.unwrap_or_default();
        Ok(eras.iter().rfind(|era| era.began <= revision).map_or(0, |era| era.id))
    }

    /// Whether a mark is part of this cluster's history; `None` if the eras cannot tell. The revision of the mark must
    /// have been applied.
    pub fn has_history(&self, mark: HistoryMark) -> Result<Option<bool>, StorageError> {
        let eras: Vec<Era> = self.row(&keys::eras())?.unwrap_or_default();
        Ok(is_in_eras(&eras, mark))
    }

    /// The last reports of this site's replicas, with their keys.
    pub fn replica_sites(&self) -> Result<Vec<(String, ReplicaRecord)>, StorageError> {
        let prefix = keys::replica("");
        let mut found = Vec::new();
        self.each_row(&prefix, |key, stored| {
            if let Some(record) = self.scanned(key, stored)? {
                found.push((keys::text_after(key, prefix.len())?, record));
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// Whether the last report of the replica with this key may lack images that run there.
    pub fn is_replica_unsure(&self, key: &str) -> Result<bool, StorageError> {
        Ok(self.stored(&keys::replica_unsure(key))?.is_some())
    }

    /// The images in the last report of the replica with this key.
    pub fn replica_images(&self, key: &str) -> Result<Vec<ReportedImage>, StorageError> {
        let mut images = Vec::new();
        for bucket in 0..=u8::MAX {
            let stored: Option<Vec<ReportedImage>> = self.row(&keys::replica_images(key, bucket))?;
            images.extend(stored.unwrap_or_default());
        }
        Ok(images)
    }

    /// The revision at which all replicas were last asked for a report; 0 if never.
    pub fn replicas_asked(&self) -> Result<u64, StorageError> {
        Ok(self.row(&keys::replicas_asked())?.unwrap_or(0))
    }
}

/// Whether a mark belongs to the history that has these eras; `None` if the mark has no era, or is older than all eras
/// that are kept.
fn is_in_eras(eras: &[Era], mark: HistoryMark) -> Option<bool> {
    let begun = eras.partition_point(|era| era.began <= mark.position.revision);
    let (up_to_mark, after_mark) = eras.split_at(begun);
    let may_be_dropped = up_to_mark.is_empty() && eras.len() == ERAS_MAX;
    if mark.era == 0 || may_be_dropped {
        return None;
    }

    let is_same_era = up_to_mark.last().is_some_and(|era| era.id == mark.era);
    // An election takes up a few revisions before its era begins. Another history may have had a change among them.
    let precedes_next_era = after_mark.first().is_none_or(|next| mark.position.changed_ms <= next.previous_ms);
    Some(is_same_era && precedes_next_era)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::second_site::PrimaryPosition;

    #[test]
    fn a_mark_from_after_the_copy_of_a_disk_is_not_part_of_its_history() {
        // The copy was made at revision 20 and time 500. Its election has taken revision 21.
        let eras = [Era { began: 10, id: 7, previous_ms: 0 }, Era { began: 22, id: 8, previous_ms: 500 }];
        let has = |revision, changed_ms, era| {
            is_in_eras(&eras, HistoryMark { position: PrimaryPosition { revision, changed_ms }, era })
        };
        assert_eq!([has(20, 500, 7), has(21, 500, 7), has(30, 900, 8)], [Some(true); 3]);
        assert_eq!([has(21, 600, 7), has(30, 900, 7), has(30, 900, 9), has(5, 0, 7)], [Some(false); 4]);
        assert_eq!(has(30, 900, 0), None);
    }
}
