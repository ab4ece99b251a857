//! What the state knows about a restore from a backup (docs/adr/0037). Encoded by position.

use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Why a cluster is not restored from its own backup. Nothing says whether a tag is newer here or there.
pub const OWN_BACKUP: &str = "a cluster cannot be restored from its own backup. Restore into a new cluster with new \
                              volumes, and keep the old volumes until you have checked the result. To bring back \
                              single repositories, import them without --restore";

/// Identifies a backup within its archive.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BackupId {
    /// The series of backups that it belongs to. Usually, this is the id of the cluster that has made it.
    pub branch: String,
    /// The revision of that cluster.
    pub revision: u64,
}

impl BackupId {
    /// Whether this cluster has made the backup.
    pub fn is_of(&self, cluster: &Uuid) -> bool {
        self.branch.starts_with(&cluster.to_string())
    }
}

/// How far the last restore has got.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestoreStage {
    /// There has been no restore.
    #[default]
    None,
    /// The cluster was founded to be restored, and no import has begun.
    Awaited,
    /// The import names its repositories, and loads revoked secrets, blocks, roles and documents.
    Documents,
    /// The import copies the pending repositories.
    Images,
    /// The import has tried everything.
    Finished,
    /// An administrator has given up.
    Abandoned,
    /// The cluster was founded to be restored, but the archive was empty.
    NoBackup,
}

impl RestoreStage {
    /// Whether a restore at this stage has yet to end.
    pub fn is_running(self) -> bool {
        matches!(self, Self::Awaited | Self::Documents | Self::Images)
    }

    /// See [`RestoreRecord::pauses_deletions`].
    pub fn pauses_deletions(self, has_documents: bool) -> bool {
        self.is_running() || (self == Self::Finished && !has_documents)
    }
}

/// The last restore of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRecord {
    /// How far it has got.
    pub stage: RestoreStage,
    /// When the cluster was founded, in milliseconds since the Unix epoch; 0 if that was below level 10.
    pub founded_ms: u64,
    /// Whether the cluster was founded for this restore.
    pub was_awaited: bool,
    /// The backup; `None` until an import has begun.
    pub backup: Option<BackupId>,
    /// Whether backups, hooks and following stay off afterwards.
    pub is_rehearsal: bool,
    /// The revision at which the restore of this backup first began.
    pub began: u64,
    /// Whether all documents of the backup have been loaded.
    pub has_documents: bool,
    /// Whether the import has named all repositories that lacked something.
    pub is_listed: bool,
    /// The revision at which the current import began. Apply refuses the steps of an earlier one.
    pub run: u64,
    /// The account that started the current import.
    pub by: String,
    /// The digest of the key with which the current import logs in.
    pub key: Option<Digest>,
    /// When the import last reported, or when the restore ended, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// How many repositories are complete.
    pub complete: u64,
    /// How many repositories are still to come.
    pub pending: u64,
    /// Whether the import has finished without some of the backup.
    pub is_incomplete: bool,
}

impl RestoreRecord {
    /// Whether the cluster is being restored, or waits for that.
    pub fn is_running(&self) -> bool {
        self.stage.is_running()
    }

    /// Whether nothing is deleted automatically, because images may lack their tags, or the rules that keep them.
    pub fn pauses_deletions(&self) -> bool {
        self.stage.pauses_deletions(self.has_documents)
    }

    /// Whether only the cluster secret logs in, and every repository counts as pending.
    pub fn is_locked(&self) -> bool {
        self.was_awaited && matches!(self.stage, RestoreStage::Awaited | RestoreStage::Documents)
    }

    /// The last time at which restored content may have arrived, in milliseconds since the Unix epoch; 0 if none has.
    pub fn restored_ms(&self) -> u64 {
        if self.backup.is_some() { self.time_ms } else { 0 }
    }
}
