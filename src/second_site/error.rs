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
    /// It tries again. Apply has refused a change.
    #[error("this site refuses the next change: {}", HttpError::from(.0.clone()).message())]
    Refused(Refusal),
    /// It tries again, but somebody has to grant a permission or change a role first.
    #[error("{0}")]
    Denied(String),
    /// It tries again, until it reads the change that has deleted this.
    #[error("{0}")]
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

impl FollowError {
    /// Whether the same work may succeed later.
    pub(super) fn is_temporary(&self) -> bool {
        !matches!(self, Self::Gap | Self::Undecidable(_) | Self::Outdated(_))
    }

    /// The text that operators see.
    pub(super) fn shown(&self) -> String {
        format!("{:.600}", self.to_string())
    }
}

impl From<Refusal> for FollowError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::FollowConflict(reason) => Self::Outdated(reason),
            other => Self::Refused(other),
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
            FollowError::Refused(refusal) => refusal.into(),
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
