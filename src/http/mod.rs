//! The layer that every request on the client port passes through. [`route`] lists the paths with the permissions that
//! they need, [`guard`] identifies the client and checks its permission, [`record`] logs and counts the request, and
//! [`error`] turns errors into OCI codes. The other files handle connections, certificates, cookies and the headers of mirrors, and limit the time and memory of a request.
//!
//! It **never** calls a handler: `server/` connects them.

pub(crate) mod body;
pub(crate) mod certificate;
pub(crate) mod connection;
pub(crate) mod cookies;
pub(crate) mod error;
pub(crate) mod freshness;
pub(crate) mod guard;
pub(crate) mod handshake;
pub(crate) mod last_hour;
mod locations;
pub(crate) mod memory;
pub(crate) mod mirror;
pub(crate) mod operations;
mod origin;
pub(crate) mod progress;
mod read_ahead;
pub(crate) mod readiness;
pub(crate) mod record;
pub(crate) mod request;
pub(crate) mod revision;
pub(crate) mod route;
pub(crate) mod socket;
mod unsent;

use actix_web::http::header::{HeaderName, HeaderValue};

/// The digest of the content in a response, as the client named it.
pub(crate) const DOCKER_CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");

/// The log index at which the returned data last changed.
pub(crate) const FLOTILLA_REVISION: HeaderName = HeaderName::from_static("flotilla-revision");

/// Formats a number as a header value.
pub(crate) fn decimal(number: u64) -> HeaderValue {
    HeaderValue::from(number)
}

/// Formats a validated value, such as a name or a digest, as a header value. Panics if a header cannot contain it.
pub(crate) fn checked(text: impl std::fmt::Display) -> HeaderValue {
    HeaderValue::try_from(text.to_string()).expect("names, digests and media types are visible ASCII")
}
