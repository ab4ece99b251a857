//! The commands of imports and restores (docs/adr/0037). Encoded by position.

use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{AccountsChange, ManifestPut, PULLED_BYTES, TAG_CHANGE_BYTES, TagChange};
use crate::names::RepositoryName;
use crate::restore::BackupId;

/// A change of a tag that keeps its place in the order of pushes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportedTag {
    /// The change. It has a digest.
    pub change: TagChange,
    /// When the tag was pushed where it comes from, in milliseconds since the Unix epoch.
    pub pushed_ms: u64,
    /// Orders the tags that have the same time.
    pub rank: u64,
}

/// What an import says when it begins or continues a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreStart {
    /// The backup.
    pub backup: BackupId,
    /// When the backup was made, in milliseconds since the Unix epoch.
    pub made_ms: u64,
    /// The digest of the key with which the import logs in from now on.
    pub key: Digest,
    /// Whether to restore even a cluster that is not new.
    pub is_forced: bool,
    /// Whether backups, hooks and following stay off.
    pub is_rehearsal: bool,
}

/// The progress that an import reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestoreStep {
    /// These repositories become pending.
    Expect(Vec<RepositoryName>),
    /// The images come next.
    Open {
        /// Whether all documents have been loaded.
        has_documents: bool,
    },
    /// These repositories are complete. Without any, this only says that the import still runs.
    Complete(Vec<RepositoryName>),
    /// The import has tried everything.
    Finish {
        /// Whether something is missing.
        is_incomplete: bool,
    },
    /// The archive of an awaited restore is empty.
    NoBackup,
    /// An administrator gives up.
    Abandon,
}

/// A change that belongs to a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreAction {
    /// Gives a new cluster its id, and records when that was.
    Found {
        /// The cluster's id.
        cluster_id: Uuid,
        /// Whether the cluster waits for a restore.
        awaits: bool,
    },
    /// Begins or continues a restore.
    Begin(RestoreStart),
    /// Records progress. A step that ends the restore may be answered with [`crate::Outcome::Unfinished`].
    Step {
        /// Applied only if this equals [`crate::restore::RestoreRecord::run`].
        run: u64,
        /// The step.
        step: RestoreStep,
    },
    /// Loads documents or revoked secrets.
    Documents {
        /// The documents and records.
        change: Box<AccountsChange>,
        /// When the blocks among them were made, in milliseconds since the Unix epoch.
        made_ms: u64,
    },
    /// Stores a manifest in a pending repository.
    Manifest {
        /// The manifest.
        put: Box<ManifestPut>,
        /// When the repository first got it, in milliseconds since the Unix epoch.
        time_ms: u64,
        /// Whether it came from an upstream.
        is_fetched: bool,
        /// Whether the repository lacked some of what it names.
        is_partial: bool,
    },
    /// Sets tags in pending repositories, even immutable ones: all or none.
    Tags(Vec<ImportedTag>),
}

impl RestoreAction {
    pub(super) fn bulk_bytes(&self) -> usize {
        match self {
            Self::Step { step: RestoreStep::Expect(names) | RestoreStep::Complete(names), .. } => {
                names.len() * PULLED_BYTES
            }
            Self::Documents { change, .. } => change.bulk_bytes(),
            Self::Manifest { put, .. } => put.bulk_bytes(),
            Self::Tags(tags) => tags.len() * TAG_CHANGE_BYTES,
            Self::Found { .. } | Self::Begin(_) | Self::Step { .. } => 0,
        }
    }
}
