//! Why a follower cannot continue.

use flotilla_raft::{ProposeError, ReadError, Refusal};
use flotilla_storage::{SealError, StorageError};

use crate::blobs::BlobError;
use crate::http::error::HttpError;

/// The variants say what the follower does about it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FollowError {
    /// It tries again.
    #[error("{0}")]
    Temporary(String),
    /// It tries again, but somebody has to grant a permission first.
    #[error("{0}")]
    Denied(String),
    /// It waits for the change that has deleted this.
    #[error("the source no longer has {0}")]
    Gone(String),
    /// It compares everything again.
    #[error("the source has forgotten changes that are missing here")]
    Gap,
    /// It stops until a person decides.
    #[error("{0}")]
    Undecidable(String),
    /// It begins again from the stored state.
    #[error("{0}")]
    Outdated(String),
}

impl From<Refusal> for FollowError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::FollowConflict(reason) => Self::Outdated(reason),
            other => {
                Self::Temporary(format!("this site refuses the next change: {}", HttpError::from(other).message()))
            }
        }
    }
}

impl From<HttpError> for FollowError {
    fn from(error: HttpError) -> Self {
        Self::Temporary(error.message())
    }
}

macro_rules! temporary {
    ($($error:ty),+) => {$(
        impl From<$error> for FollowError {
            fn from(error: $error) -> Self {
                Self::Temporary(format!("{error:#}"))
            }
        }
    )+};
}

temporary!(StorageError, SealError, BlobError, ProposeError, ReadError, anyhow::Error);

/// Not 503, which would make the command wait for this cluster.
impl From<FollowError> for HttpError {
    fn from(error: FollowError) -> Self {
        Self::conflict(error.to_string())
    }
}
