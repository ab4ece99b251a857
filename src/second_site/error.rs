//! Why a replica cannot continue.

use flotilla_raft::{ProposeError, ReadError, Refusal};
use flotilla_storage::{SealError, StorageError};

use crate::blobs::BlobError;
use crate::http::error::HttpError;

/// An error while following another site. The variant decides what the replica does next.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FollowError {
    /// Something has failed that may work next time. The replica retries.
    #[error("{0}")]
    Temporary(String),
    /// This site has no quorum, or could not confirm a change. The replica retries.
    #[error(transparent)]
    Unconfirmed(#[from] ProposeError),
    /// Apply has refused a change. The replica retries.
    #[error("this site refuses the next change: {}", HttpError::from(.0.clone()).message())]
    Refused(Refusal),
    /// Somebody has to grant a permission or change a role. The replica retries until then.
    #[error("{0}")]
    Denied(String),
    /// The primary no longer has a manifest or blob. The replica retries until it reads the change that deleted it.
    #[error("{0}")]
    Gone(String),
    /// The changes after the replica's position cannot be applied in order. The replica compares everything again.
    #[error("the primary has forgotten changes that are missing here")]
    Gap,
    /// Continuing could lose data. The replica stops until a person decides.
    #[error("{0}")]
    Undecidable(String),
    /// The state that the work was based on has changed. The worker starts again from the stored state.
    #[error("{0}")]
    Outdated(String),
}

impl FollowError {
    /// Whether the same work may succeed later.
    pub(super) fn is_temporary(&self) -> bool {
        !matches!(self, Self::Gap | Self::Undecidable(_) | Self::Outdated(_))
    }

    /// The text that operators see, cut to 600 characters.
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

/// Converts each of the listed error types into [`FollowError::Temporary`].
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

/// Trouble with the other site becomes 409. A 503 would make the command line wait for this cluster to recover.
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
