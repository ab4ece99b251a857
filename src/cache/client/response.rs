//! Reads the responses of other registries, with limits.

use std::time::Duration;

use bytes::Bytes;
use flotilla_raft::network::ConnectionFailure;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use reqwest::header::RETRY_AFTER;
use reqwest::{Response, StatusCode};

use super::RemoteError;
use super::proxies;
use crate::documents::upstreams::Upstream;
use crate::process::outgoing;
use crate::process::outgoing::header;
use crate::values::lenient;

/// How long a registry may take to begin its response, and to continue it.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The largest response with a token or an error, in bytes.
pub(super) const ANSWER_MAX: usize = 64 << 10;

/// How much of an error's text is repeated to clients, in characters.
const REASON_MAX: usize = 200;

/// The number of pulls that Docker Hub still allows. It writes `76;w=21600`.
pub(super) fn remaining_pulls(answer: &Response) -> Option<u64> {
    header::<String>(answer, "ratelimit-remaining")?.split(';').next()?.trim().parse().ok()
}

/// Reads a body of at most `limit` bytes.
pub(super) async fn read(answer: Response, upstream: &Upstream, limit: usize) -> Result<Bytes, RemoteError> {
    let because = |reason: &str| format!("the response of {} cannot be read: {reason}", upstream.registry());
    match tokio::time::timeout(RESPONSE_TIMEOUT, Limited::new(reqwest::Body::from(answer), limit).collect()).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(RemoteError::invalid(because("it is too large"))),
        Ok(Err(_)) => Err(RemoteError::unavailable(because("it ends early"))),
        Err(_) => Err(RemoteError::unavailable(because("it stalls"))),
    }
}

/// The response if it has what was asked for.
pub(super) async fn accepted(answer: Response, upstream: &Upstream, repository: &str) -> Result<Response, RemoteError> {
    if answer.status().is_success() {
        return Ok(answer);
    }
    let mut error = refused(&answer, upstream, repository);
    error.message += &reason(&read(answer, upstream, ANSWER_MAX).await.unwrap_or_default());
    Err(error)
}

/// The error behind the status and the headers of a response.
pub(super) fn refused(answer: &Response, upstream: &Upstream, repository: &str) -> RemoteError {
    let registry = upstream.registry();
    let status = answer.status();
    let (status, message) = match status {
        StatusCode::NOT_FOUND => (status, format!("{registry} has no such image in {repository}")),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            let message = format!("{registry} refuses access to {repository}, or it does not exist there");
            (StatusCode::FORBIDDEN, message)
        }
        StatusCode::PROXY_AUTHENTICATION_REQUIRED => {
            let message = format!("{registry} cannot be reached: the proxy wants a login{}", proxies::advice());
            return RemoteError::of_node(message);
        }
        StatusCode::TOO_MANY_REQUESTS => (status, format!("{registry} limits requests")),
        status => {
            // Other client errors would not go away.
            let is_final = status.is_client_error() && status != StatusCode::REQUEST_TIMEOUT;
            let is_final = is_final || status == StatusCode::NOT_IMPLEMENTED;
            let own = if is_final { StatusCode::BAD_GATEWAY } else { StatusCode::SERVICE_UNAVAILABLE };
            (own, format!("{registry} answers {status}"))
        }
    };
    RemoteError {
        retry_after: header(answer, RETRY_AFTER),
        answered: Some(answer.status().as_u16()),
        is_exhausted: status == StatusCode::TOO_MANY_REQUESTS && remaining_pulls(answer) == Some(0),
        ..RemoteError::new(status, message)
    }
}

/// The error of a request that got no response.
pub(super) fn unreachable(upstream: &Upstream, error: reqwest::Error) -> RemoteError {
    // Without a connection, the cause may be the network of this node. Otherwise, other nodes would not get an answer either.
    let address = error.url().map(|url| url.origin().ascii_serialization()).unwrap_or_default();
    let is_of_node = error.is_connect();
    let failure = ConnectionFailure::of(&error);
    if failure == ConnectionFailure::NotHttps {
        return RemoteError::misconfigured(format!("{} does not use HTTPS; try http://", upstream.registry()));
    }
    // hyper does not export the type of this error.
    let message = match causes(error).split_once("tunnel error: ") {
        Some((_, reason)) => {
            format!(
                "{} cannot be reached through the proxy: {reason} ({address}){}",
                upstream.registry(),
                proxies::advice()
            )
        }
        None => format!("{} cannot be reached: {} ({address})", upstream.registry(), outgoing::explain(&failure)),
    };
    RemoteError { is_of_node, ..RemoteError::unavailable(message) }
}

/// The message in an error response, after a colon; empty if there is none.
fn reason(body: &[u8]) -> String {
    let body = lenient::json(body);
    let message = lenient::text(&lenient::field(&body, "errors")[0], "message");
    let message = message.or(lenient::text(&body, "details")).unwrap_or_default();
    let message: String = message.chars().filter(|letter| !letter.is_control()).take(REASON_MAX).collect();
    if message.is_empty() { message } else { format!(": {message}") }
}

/// An error with its causes, but without the URL, which may contain a signature.
pub(super) fn causes(error: reqwest::Error) -> String {
    format!("{:#}", anyhow::Error::new(error.without_url()))
}
