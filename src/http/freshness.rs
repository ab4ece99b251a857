//! Whether a response from local state may be stale.

use actix_web::http::header::{HeaderName, HeaderValue, WARNING};
use flotilla_raft::{Consensus, ReadError};

use crate::http::error::HttpError;

/// The `Warning` header of a response from a node without a quorum.
pub(crate) const STALE_WARNING: &str = "299 - \"no quorum: this answer may be stale\"";

/// Whether local state was up to date for a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    /// The state is at least as new as the request.
    Current,
    /// The state may be older than the request, because there was no quorum.
    Stale,
}

impl Freshness {
    /// Waits until local state is as new as this call. Returns [`Self::Stale`] if there is no quorum. Local state can
    /// still be read then.
    ///
    /// # Errors
    /// 503 if the node is stopping.
    pub(crate) async fn catch_up(consensus: &Consensus) -> Result<Self, HttpError> {
        match consensus.read_barrier().await {
            Ok(()) => Ok(Self::Current),
            Err(ReadError::NoQuorum) => Ok(Self::Stale),
            Err(error @ ReadError::Stopped) => Err(error.into()),
        }
    }

    /// The `Warning` header of a stale response.
    pub(crate) fn warning(self) -> Option<(HeaderName, HeaderValue)> {
        match self {
            Self::Current => None,
            Self::Stale => Some((WARNING, HeaderValue::from_static(STALE_WARNING))),
        }
    }

    /// The error for a lookup that found nothing. In stale state that proves nothing, so the client gets 503 instead.
    pub(crate) fn missing(self, error: HttpError) -> HttpError {
        match self {
            Self::Current => error,
            Self::Stale => ReadError::NoQuorum.into(),
        }
    }
}
