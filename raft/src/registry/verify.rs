//! Reads the whole state of a stopped node.

use flotilla_storage::{Digest, Keyspace, StorageError};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::Registry;
use crate::answer::Answer;
use crate::cursor::Place;
use crate::names::{DocumentName, RepositoryName, Tag};
use crate::other_clusters::{ReportHead, ReportedImage};
use crate::pull_counts::PullCounts;
use crate::records::{
    BlobRecord, Change, DocumentVersion, FormerManifest, LinkRecord, ManifestRecord, Parents, Referrer,
    RepositoryDeletion, RepositoryRecord, RulesRecord, ShelvedBlob, SpaceRecord, TagRecord, TagVersion, TotalSize,
};
use crate::second_site::{Era, FollowLag, MissingTags, ReplicaRecord};
use crate::second_site_records::FollowRecords;
use crate::secrets::{AccountSecret, Fingerprint, RevocationRecord};
use crate::state_machine::journal::envelopes;
use crate::state_machine::quota_counts::{CountedDigest, QuotaCount};
use crate::state_machine::{ClusterLayout, keys};
use crate::state_store::{AppliedRow, Checksum};

/// The length of the keyspace prefix at the start of every key.
const KEYSPACE_BYTES: usize = 1;

impl Registry {
    /// Reads and decodes every row, and compares all of them with the stored checksum. Returns the number of rows.
    ///
    /// # Errors
    /// Fails if the data is damaged. The message names the damaged row if that row can be read at all.
    pub fn verify(&self) -> Result<u64, StorageError> {
        Checksum::verify(&self.store)?;
        let mut rows = 0;
        for space in Keyspace::ALL {
            self.each_row(&[space.prefix()], |key, stored| {
                rows += 1;
                self.verify_row(space, key, stored).map_err(|error| match error {
                    StorageError::Corrupt { what } => {
                        StorageError::corrupt(format!("the row {} of the state: {what}", key.escape_ascii()))
                    }
                    other => other,
                })
            })?;
        }
        Ok(rows)
    }

    fn verify_row(&self, space: Keyspace, key: &[u8], stored: &[u8]) -> Result<(), StorageError> {
        match space {
            Keyspace::Meta => self.verify_meta(key, stored),
            Keyspace::Repository => {
                keys::text_after::<RepositoryName>(key, KEYSPACE_BYTES)?;
                self.verify_as::<RepositoryRecord>(key, stored)
            }
            Keyspace::Tag => {
                // A zero byte separates the repository from the tag.
                let separator = key.iter().position(|byte| *byte == 0);
                let tag_start = separator.map_or(key.len(), |separator| separator + 1);
                keys::text_after::<Tag>(key, tag_start)?;
                self.verify_as::<TagRecord>(key, stored)
            }
            Keyspace::Manifest => {
                keys::parse_held(key)?;
                self.verify_as::<ManifestRecord>(key, stored)
            }
            Keyspace::Link => {
                keys::parse_held(key)?;
                self.verify_as::<LinkRecord>(key, stored)
            }
            Keyspace::Former => {
                keys::parse_held(key)?;
                self.verify_as::<FormerManifest>(key, stored)
            }
            Keyspace::Child => {
                keys::parse_held(key)?;
                self.verify_as::<Parents>(key, stored)
            }
            Keyspace::Use | Keyspace::CondemnedUse | Keyspace::Untagged | Keyspace::Pulled | Keyspace::Postponed => {
                keys::parse_held(key)?;
                self.verify_as::<u64>(key, stored)
            }
            Keyspace::PullCount => {
                keys::parse_repository_of(key)?;
                self.verify_as::<PullCounts>(key, stored)
            }
            Keyspace::Shelf => {
                keys::parse_held(key)?;
                self.verify_as::<ShelvedBlob>(key, stored)
            }
            Keyspace::Reported => self.verify_as::<Vec<ReportedImage>>(key, stored),
            Keyspace::Quota if key.starts_with(&keys::quota_count("")) => self.verify_as::<QuotaCount>(key, stored),
            Keyspace::Quota if key == keys::last_count_number() || key.starts_with(&keys::dropped_counts()) => {
                self.verify_as::<u64>(key, stored)
            }
            Keyspace::Quota => self.verify_as::<CountedDigest>(key, stored),
            Keyspace::Fetched | Keyspace::Condemned => keys::parse_held(key).map(drop),
            Keyspace::Blob => self.verify_as::<BlobRecord>(key, stored),
            Keyspace::File | Keyspace::Pair | Keyspace::Folder => self.verify_as::<u64>(key, stored),
            Keyspace::Request => self.verify_envelopes::<(Uuid, Answer)>(stored),
            Keyspace::Change => self.verify_envelopes::<(Place, Change)>(stored),
            Keyspace::History => {
                keys::revision_of_version(key)?;
                self.verify_as::<TagVersion>(key, stored)
            }
            Keyspace::Document => {
                keys::name_of_version::<DocumentName>(key, KEYSPACE_BYTES)?;
                self.verify_as::<DocumentVersion>(key, stored)
            }
            Keyspace::Referrer => self.verify_as::<Referrer>(key, stored),
            Keyspace::Garbage => keys::parse_candidate(key).map(drop),
            Keyspace::Collected if key.starts_with(&keys::collections()) => keys::parse_collected_at(key).map(drop),
            Keyspace::Collected => self.verify_as::<u64>(key, stored),
            // Parts are read with the row that they belong to. `Tagged` and `Listing` rows have nothing but a key.
            Keyspace::Part | Keyspace::Tagged | Keyspace::Listing => Ok(()),
        }
    }

    fn verify_meta(&self, key: &[u8], stored: &[u8]) -> Result<(), StorageError> {
        let is = |known: Vec<u8>| key == known;
        let number_keys = [
            keys::request_floor(),
            keys::history_floor(),
            keys::use_count(),
            keys::pulls_recorded(),
            keys::pulls_counted(),
            keys::changes_floor(),
            keys::blocks_floor(),
            keys::reports_requested(),
            keys::replicas_asked(),
            keys::first_announced(),
        ];
        if number_keys.iter().any(|known| key == known)
            || key.starts_with(&keys::kind_revisions())
            || key.starts_with(&keys::deleted_size(""))
            || key.starts_with(&keys::dormant_size(""))
        {
            self.verify_as::<u64>(key, stored)
        } else if is(keys::applied()) {
            self.verify_as::<AppliedRow>(key, stored)
        } else if is(keys::checksum()) {
            self.verify_as::<(u64, u64)>(key, stored)
        } else if is(keys::cluster_id()) {
            self.verify_as::<Uuid>(key, stored)
        } else if is(keys::level()) {
            self.verify_as::<u32>(key, stored)
        } else if is(keys::rules()) {
            self.verify_as::<RulesRecord>(key, stored)
        } else if is(keys::space_rules()) {
            self.verify_as::<SpaceRecord>(key, stored)
        } else if is(keys::later_patterns()) {
            self.verify_as::<crate::rules::LaterPatterns>(key, stored)
        } else if key.starts_with(&keys::last_tags()) {
            self.verify_as::<Tag>(key, stored)
        } else if key.starts_with(&keys::original("")) {
            self.verify_as::<RepositoryName>(key, stored)
        } else if is(keys::layout()) {
            self.verify_as::<ClusterLayout>(key, stored)
        } else if is(keys::total_size()) {
            self.verify_as::<TotalSize>(key, stored)
        } else if key.starts_with(&keys::cursors()) {
            self.verify_as::<crate::Cursor>(key, stored)
        } else if key.starts_with(&keys::all_deleted()) || key.starts_with(&keys::all_earlier_deletions()) {
            self.verify_as::<RepositoryDeletion>(key, stored)
        } else if key.starts_with(&keys::report_heads()) {
            self.verify_as::<ReportHead>(key, stored)
        } else if is(keys::follows()) {
            self.verify_as::<FollowRecords>(key, stored)
        } else if is(keys::eras()) {
            self.verify_as::<Vec<Era>>(key, stored)
        } else if is(keys::disabled_secrets()) {
            self.verify_as::<Vec<Fingerprint>>(key, stored)
        } else if key.starts_with(&keys::replica("")) {
            self.verify_as::<ReplicaRecord>(key, stored)
        } else if key.starts_with(&keys::follow_missing("")) {
            self.verify_as::<MissingTags>(key, stored)
        } else if key.starts_with(&keys::follow_lag("")) {
            self.verify_as::<FollowLag>(key, stored)
        } else if key.starts_with(&keys::follow_coming("")) {
            self.verify_as::<Vec<(u64, u64)>>(key, stored)
        } else if key.starts_with(&keys::follow_copied("")) {
            self.verify_as::<Vec<(DocumentName, Digest)>>(key, stored)
        } else if key.starts_with(&keys::all_blocks()) {
            self.verify_as::<Vec<Digest>>(key, stored)
        } else if key.starts_with(&keys::all_blocked()) {
            self.verify_as::<Vec<DocumentName>>(key, stored)
        } else if key.starts_with(&keys::all_held_secrets()) {
            self.verify_as::<Vec<AccountSecret>>(key, stored)
        } else if key.starts_with(&keys::revocation_record("")) {
            self.verify_as::<RevocationRecord>(key, stored)
        } else if is(keys::measured()) || is(keys::listed()) || is(keys::requeued()) {
            self.verify_as::<Vec<u8>>(key, stored)
        } else {
            // Marks, which have nothing but a key, and rows of earlier releases.
            Ok(())
        }
    }

    fn verify_as<T: DeserializeOwned>(&self, key: &[u8], stored: &[u8]) -> Result<(), StorageError> {
        self.scanned::<T>(key, stored).map(drop)
    }

    fn verify_envelopes<T: DeserializeOwned>(&self, stored: &[u8]) -> Result<(), StorageError> {
        envelopes(stored).try_for_each(|envelope| self.decoded::<T>(envelope?).map(drop))
    }
}

#[cfg(test)]
mod tests;
