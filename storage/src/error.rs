//! The error type of this crate. The variants tell the caller what to do, which is usually to stop the node.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Why bytes could not be stored or read back.
///
/// The error can be cloned, because every caller that waited for a failed sync gets the same one.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StorageError {
    /// An operating system error at a path.
    // Not a source, because the message already contains it.
    #[error("{}: {error}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        error: Arc<io::Error>,
    },
    /// sled failed or panicked. The store stays closed.
    #[error("{}: sled failed while {doing}: {message}", path.display())]
    Sled {
        /// The directory of the database.
        path: PathBuf,
        /// What this crate was doing, e.g. `flushing`.
        doing: &'static str,
        /// The message from sled.
        message: String,
    },
    /// The data that was read is not what was written. Never treat it as missing.
    #[error("damaged data: {what}")]
    Corrupt {
        /// What is damaged and how. The text must be understandable on its own.
        what: String,
    },
    /// The data is intact, but only another release of Flotilla can use it.
    #[error("{what}")]
    Incompatible {
        /// The releases or formats that do not match, and what to do.
        what: String,
    },
    /// The data directory is not empty, and was not created by Flotilla.
    #[error(
        "{} contains `{name}`, so it is neither empty nor a data directory of Flotilla. Use another directory",
        folder.display()
    )]
    Foreign {
        /// The directory.
        folder: PathBuf,
        /// The name of a file or directory that the data directory contains.
        name: String,
    },
    /// A flush would not reach the disk, because the program was linked so that sled calls the C library's function.
    #[error("sled's flush does not reach the disk in this build: refusing to store anything")]
    SyncNotDurable,
    /// The store was closed, either by its owner or after an earlier error.
    #[error("the store is closed")]
    Closed,
    /// A task has panicked, which is a bug.
    #[error("the work has panicked; the log has the reason")]
    Panicked,
    /// Entries or a vote that were durable are missing from the log. This node must not vote under its id.
    #[error("the end of the log is missing: {remembered} was durable, but the log now has {found}")]
    TailLost {
        /// What the sentinel recorded.
        remembered: String,
        /// What the log contains.
        found: String,
    },
    /// Too much was written between two chunks of a stream of rows. Read all rows again.
    #[error("the reader was too slow: too much was written in the meantime")]
    ReaderTooSlow,
    /// A newer generation became the current one while this one was being filled.
    #[error("generation {generation} was superseded by a newer one")]
    Superseded {
        /// The generation, which will never be used.
        generation: u64,
    },
    /// There is no room for blobs: either the rest of the disk is reserved for the log and the state, or the blobs have
    /// reached their size limit.
    #[error("{} {reason}", folder.display())]
    Full {
        /// A directory on the disk.
        folder: PathBuf,
        /// Which limit was reached, with the sizes.
        reason: String,
    },
    /// The caller should have split or refused this data.
    #[error("{what} has {bytes} bytes, but the limit is {limit}")]
    TooLarge {
        /// What is too large.
        what: &'static str,
        /// The actual size in bytes.
        bytes: u64,
        /// The limit in bytes.
        limit: u64,
    },
}

impl StorageError {
    /// An operating system error at a path.
    pub fn io(path: &Path, error: io::Error) -> Self {
        StorageError::Io { path: path.to_path_buf(), error: Arc::new(error) }
    }

    /// Whether the error means that too many files are open. That is temporary, and says nothing about the file itself.
    pub fn is_out_of_files(&self) -> bool {
        let codes = [rustix::io::Errno::MFILE, rustix::io::Errno::NFILE].map(|code| Some(code.raw_os_error()));
        matches!(self, StorageError::Io { error, .. } if codes.contains(&error.raw_os_error()))
    }

    /// An error for damaged data. `what` must be understandable on its own.
    pub fn corrupt(what: impl Into<String>) -> Self {
        StorageError::Corrupt { what: what.into() }
    }
}

/// The result of an operation on a file; `None` if there is no such file.
pub(crate) fn if_exists<T>(path: &Path, result: io::Result<T>) -> Result<Option<T>, StorageError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StorageError::io(path, error)),
    }
}

impl From<StorageError> for io::Error {
    fn from(error: StorageError) -> Self {
        let kind = match &error {
            StorageError::Io { error, .. } => error.kind(),
            StorageError::Foreign { .. } => io::ErrorKind::AlreadyExists,
            StorageError::Corrupt { .. } | StorageError::TailLost { .. } => io::ErrorKind::InvalidData,
            StorageError::Incompatible { .. } => io::ErrorKind::Unsupported,
            StorageError::Full { .. } => io::ErrorKind::StorageFull,
            StorageError::TooLarge { .. } => io::ErrorKind::InvalidInput,
            StorageError::Sled { .. }
            | StorageError::SyncNotDurable
            | StorageError::Closed
            | StorageError::Panicked
            | StorageError::ReaderTooSlow
            | StorageError::Superseded { .. } => io::ErrorKind::Other,
        };
        io::Error::new(kind, error)
    }
}
