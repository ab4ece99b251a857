//! Why another registry does not provide something, and whose fault that is.

use std::time::Duration;

use actix_web::http::StatusCode;
use actix_web::http::header::{HeaderValue, RETRY_AFTER};
use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};

use crate::http::error::{Code, HttpError};
use crate::values::timestamp::retry_after;

/// What a failure concerns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// One manifest, blob or list: name it, and go on with the rest.
    Item,
    /// The registry is away, refuses the login, or limits its clients.
    Registry,
    /// Perhaps only this node, for example its network or its credentials: ask through another one.
    Node,
}

/// Why another registry does not provide something. Nodes of different releases send this to each other.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub(crate) struct RemoteError {
    /// The status for the client.
    pub(super) status: u16,
    pub(super) message: String,
    /// When to try again, as the registry says it.
    pub(super) retry_after: Option<String>,
    #[serde(default)]
    pub(super) is_of_node: bool,
    /// Whether it concerns the whole registry, although waiting does not help.
    #[serde(default)]
    pub(super) is_of_registry: bool,
    /// Whether this registry keeps the image from its clients, because of a block or a cooldown.
    #[serde(default)]
    pub(super) is_withheld: bool,
    /// The status that the registry sent.
    #[serde(skip)]
    pub(super) answered: Option<u16>,
    /// Whether the registry says that no pulls are left.
    #[serde(skip)]
    pub(super) is_exhausted: bool,
}

impl RemoteError {
    /// The work for a request has panicked.
    pub(crate) fn panicked() -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "internal error; see the node's log")
    }

    pub(crate) fn new(status: impl Into<u16>, message: impl Into<String>) -> Self {
        Self { status: status.into(), message: message.into(), ..Self::default() }
    }

    /// 403 for an image that is blocked or in its cooldown.
    pub(crate) fn withheld(message: impl Into<String>) -> Self {
        Self { is_withheld: true, ..Self::new(StatusCode::FORBIDDEN, message) }
    }

    /// Whether this error is [`Self::withheld`].
    pub(crate) fn is_withheld(&self) -> bool {
        self.is_withheld
    }

    /// 502: the registry sent something that cannot be used.
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_GATEWAY, message)
    }

    /// 502 for every request, until somebody changes the settings or the registry.
    pub(super) fn misconfigured(message: impl Into<String>) -> Self {
        Self { is_of_registry: true, ..Self::invalid(message) }
    }

    /// 503
    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// 503, because of something that may only affect this node, such as its disk or its network.
    pub(crate) fn of_node(message: impl Into<String>) -> Self {
        Self { is_of_node: true, ..Self::unavailable(message) }
    }

    pub(crate) fn fault(&self) -> Fault {
        if self.is_of_node {
            Fault::Node
        } else if self.is_of_registry || self.is_temporary() {
            Fault::Registry
        } else {
            Fault::Item
        }
    }

    /// Whether another attempt right now would have the same result.
    pub(crate) fn is_final(&self) -> bool {
        self.status != StatusCode::SERVICE_UNAVAILABLE.as_u16()
    }

    /// Whether the registry may answer later.
    pub(crate) fn is_temporary(&self) -> bool {
        !self.is_final() || self.is_limit()
    }

    /// Whether the registry does not have it.
    pub(crate) fn is_missing(&self) -> bool {
        self.status == StatusCode::NOT_FOUND.as_u16()
    }

    pub(crate) fn is_conflict(&self) -> bool {
        self.status == StatusCode::CONFLICT.as_u16()
    }

    pub(crate) fn is_invalid(&self) -> bool {
        self.status == StatusCode::BAD_GATEWAY.as_u16()
    }

    /// Whether the registry limits how much a client may ask.
    pub(crate) fn is_limit(&self) -> bool {
        self.status == StatusCode::TOO_MANY_REQUESTS.as_u16()
    }

    /// How long the registry wants no requests, if it says so.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        retry_after(self.retry_after.as_ref()?)
    }

    /// Whether waiting for this long would be in vain. Docker Hub names no time, and counts pulls over hours.
    pub(crate) fn outlasts(&self, max_wait: Duration) -> bool {
        self.retry_after().map_or(self.is_exhausted, |pause| pause > max_wait)
    }
}

impl From<HttpError> for RemoteError {
    fn from(error: HttpError) -> Self {
        Self::of_node(error.message())
    }
}

impl From<StorageError> for RemoteError {
    fn from(error: StorageError) -> Self {
        HttpError::from(error).into()
    }
}

impl From<RemoteError> for HttpError {
    fn from(problem: RemoteError) -> Self {
        let RemoteError { status, message, retry_after, is_withheld, .. } = problem;
        let retry_after = retry_after.and_then(|value| HeaderValue::try_from(value).ok());
        let error = match status {
            403 if is_withheld => Self::withheld(message),
            403 => Self::forbidden(message),
            404 => Self::not_found(Code::ManifestUnknown, message),
            429 => Self::new(StatusCode::TOO_MANY_REQUESTS, Code::TooManyRequests, message),
            500 => Self::internal(),
            502 => Self::new(StatusCode::BAD_GATEWAY, Code::Unavailable, message),
            _ if retry_after.is_some() => Self::new(StatusCode::SERVICE_UNAVAILABLE, Code::Unavailable, message),
            _ => return Self::unavailable(message),
        };
        match retry_after {
            Some(value) => error.header(RETRY_AFTER, value),
            None => error,
        }
    }
}
