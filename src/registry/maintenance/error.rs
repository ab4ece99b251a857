//! The error of garbage collection and retention.

use flotilla_raft::ProposeError;
use flotilla_storage::StorageError;

use crate::documents::in_force::DocumentError;

/// Why a collection failed. Everything that it collected before stays collected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CollectError {
    /// The entry was not committed, or its outcome is unknown.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// This node's disk failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// It is not known which images run in Kubernetes, so no image was deleted.
    #[error("cannot find out which images run in Kubernetes: {0:#}")]
    Kubernetes(anyhow::Error),
    /// These clusters have not said what they run, so no image was deleted.
    #[error(
        "retention is paused until these clusters report: {}. Check their reporters, or retire one with `flotilla delete cluster/NAME`",
        .0.join(", ")
    )]
    Unreported(Vec<String>),
    /// It is not known which images were pulled recently, so no image was deleted.
    #[error("cannot record which images were pulled: {0:#}")]
    Pulls(anyhow::Error),
    /// Images may still lack their tags, and rules may be missing.
    #[error("nothing is deleted while the registry is being restored: see `flotilla status`")]
    Restoring,
    /// It is not known what the rules keep, so nothing was deleted.
    #[error(transparent)]
    Document(#[from] DocumentError),
}
