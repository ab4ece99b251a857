//! Why a call to the Raft group failed, and why a node stops.

use flotilla_storage::StorageError;

/// Why a proposal got no answer.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ProposeError {
    /// There is no quorum or no leader. Nothing was changed.
    #[error("there is no quorum; nothing was changed")]
    NoQuorum,
    /// The entry may have been committed, or may still be. Never report this as «not done».
    #[error("the outcome is unknown: the change may still take effect")]
    OutcomeUnknown,
}

/// Why a linearizable read is impossible.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ReadError {
    /// There is no quorum or no leader.
    #[error("there is no quorum")]
    NoQuorum,
    /// This node is stopping.
    #[error("this node is stopping")]
    Stopped,
}

/// Why the Raft group could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log or the state cannot be opened.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// What other nodes report shows that this node must not take part.
    #[error("{0}")]
    NotRecognised(String),
    /// openraft refuses its configuration or the contents of the log.
    #[error("raft: {0}")]
    Raft(String),
    /// The client for calls to other nodes cannot be set up.
    #[error("cannot set up the peer client: {0}")]
    Client(#[from] reqwest::Error),
}

/// Why a node has to stop.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Stopped {
    /// The cluster needs another release: this one cannot read the data or apply the log.
    #[error(transparent)]
    Incompatible(StorageError),
    /// A member that is at least as up to date says that this node is no longer one.
    #[error("{0}")]
    Removed(String),
    /// The log, the state or openraft failed, or the node must not take part.
    #[error("{0}")]
    Failed(String),
}
