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
    /// It tries again. This site has no quorum, or could not confirm a change.
    #[error(transparent)]
    Unconfirmed(#[from] ProposeError),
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

temporary!(StorageError, SealError, BlobError, ReadError, anyhow::Error);

/// Trouble with the other site is not 503, which would make the command wait for this cluster.
impl From<FollowError> for HttpError {
    fn from(error: FollowError) -> Self {
        match error {
            // The change may still take effect, so this must not look like a refusal.
            FollowError::Unconfirmed(error) => error.into(),
            other => Self::conflict(other.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use actix_web::ResponseError as _;
    use actix_web::http::StatusCode;

    use super::*;

    #[test]
    fn a_change_of_role_with_an_unknown_outcome_is_not_a_conflict() {
        let status = |error: FollowError| HttpError::from(error).error_response().status();
        assert_eq!(status(ProposeError::OutcomeUnknown.into()), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(status(Refusal::FollowConflict("it has changed".into()).into()), StatusCode::CONFLICT);
    }
}
