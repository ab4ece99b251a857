//! Reads request bodies into memory, within limits for size and time.

use std::time::Duration;

use actix_web::HttpRequest;
use actix_web::error::PayloadError;
use actix_web::http::header::CONTENT_LENGTH;
use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt};

use crate::access::fairness::pace::Pace;
use crate::http::error::HttpError;
use crate::http::guard::check_again;
use crate::http::memory::Share;
use crate::http::request;

/// The most memory, in bytes, that is reserved because of a client's `Content-Length` alone.
const PREALLOCATION_MAX: u64 = 64 * 1024;

/// Reads a whole request body, with or without a `Content-Length`.
///
/// # Errors
/// - 413 if the body is larger than `limit` bytes; at once if `Content-Length` says so.
/// - 408 if no byte arrives for `pause`, or if the whole body arrives too slowly.
/// - 400 if the body ends early.
/// - 429 if the bodies of other requests use up the budget that `share` is taken from.
/// - 401 or 403 if the client lost its permission in the meantime.
pub(crate) async fn read_body<S>(
    request: &HttpRequest,
    mut chunks: S,
    limit: u64,
    pause: Duration,
    share: &mut Share,
) -> Result<Bytes, HttpError>
where
    S: Stream<Item = Result<Bytes, PayloadError>> + Unpin,
{
    let body = read_whole(request, &mut chunks, limit, pause, share).await?;
    check_again(request).await?;
    Ok(body)
}

async fn read_whole<S>(
    request: &HttpRequest,
    chunks: &mut S,
    limit: u64,
    pause: Duration,
    share: &mut Share,
) -> Result<Bytes, HttpError>
where
    S: Stream<Item = Result<Bytes, PayloadError>> + Unpin,
{
    let content_length: Option<u64> = request::header(request, CONTENT_LENGTH).and_then(|length| length.parse().ok());
    if content_length.is_some_and(|length| length > limit) {
        return Err(HttpError::too_large(limit));
    }

    let mut body = BytesMut::new();
    let mut pace = Pace::in_memory(pause);
    while let Some(chunk) = pace.wait(pause, chunks.next()).await.ok_or_else(HttpError::stalled)? {
        let chunk = chunk?;
        pace.stored(chunk.len());
        if !share.grow(chunk.len()) {
            return Err(HttpError::busy("too many request bodies are in memory; try again later"));
        }
        if content_length == Some(chunk.len() as u64) {
            // Copied, because the chunk would keep the connection's whole buffer alive for as long as the body is kept.
            return Ok(Bytes::copy_from_slice(&chunk));
        }
        if (body.len() + chunk.len()) as u64 > limit {
            return Err(HttpError::too_large(limit));
        }
        if body.is_empty() {
            body.reserve(content_length.unwrap_or_default().min(PREALLOCATION_MAX) as usize);
        }
        body.extend_from_slice(&chunk);
    }

    match content_length {
        Some(length) if length != body.len() as u64 => Err(HttpError::cut_short()),
        _ => Ok(body.freeze()),
    }
}

#[cfg(test)]
mod tests {
    use actix_web::http::StatusCode;
    use actix_web::{ResponseError, test::TestRequest};
    use futures::stream;

    use super::*;
    use crate::http::memory::Budget;

    const PAUSE: Duration = Duration::from_millis(20);

    fn share(bytes: usize) -> Share {
        Budget::new(bytes * 4).share()
    }

    async fn read(length: Option<u64>, chunks: Vec<&'static str>) -> Result<Bytes, StatusCode> {
        let mut request = TestRequest::default();
        if let Some(length) = length {
            request = request.insert_header((CONTENT_LENGTH, length));
        }
        let chunks = stream::iter(chunks.into_iter().map(|chunk| Ok(Bytes::from(chunk))));
        read_body(&request.to_http_request(), chunks, 5, PAUSE, &mut share(6))
            .await
            .map_err(|error| error.status_code())
    }

    #[actix_web::test]
    async fn a_body_comes_with_or_without_a_length() {
        assert_eq!(read(Some(5), vec!["abcde"]).await.unwrap(), "abcde");
        assert_eq!(read(Some(5), vec!["ab", "cde"]).await.unwrap(), "abcde");
        assert_eq!(read(None, vec!["ab", "", "cde"]).await.unwrap(), "abcde");
        assert_eq!(read(None, vec![]).await.unwrap(), "");
    }

    #[actix_web::test]
    async fn limits_hold() {
        assert_eq!(read(Some(6), vec![]).await, Err(StatusCode::PAYLOAD_TOO_LARGE));
        assert_eq!(read(None, vec!["abc", "def"]).await, Err(StatusCode::PAYLOAD_TOO_LARGE));
        assert_eq!(read(Some(5), vec!["abc"]).await, Err(StatusCode::BAD_REQUEST));
    }

    #[actix_web::test]
    async fn bodies_of_all_requests_are_bounded_together() {
        let request = TestRequest::default().to_http_request();
        let chunks = || stream::iter([Ok(Bytes::from("abc"))]);
        // Three quarters are for large bodies, one quarter is for small ones.
        let budget = Budget::new(4);
        let mut one = budget.share();
        let mut other = budget.share();
        assert_eq!(read_body(&request, chunks(), 5, PAUSE, &mut one).await.unwrap(), "abc");
        let refused = read_body(&request, chunks(), 5, PAUSE, &mut other).await.unwrap_err();
        assert_eq!(refused.status_code(), StatusCode::TOO_MANY_REQUESTS);
    }

    #[actix_web::test]
    async fn a_body_that_stands_still_is_given_up() {
        let request = TestRequest::default().to_http_request();
        let error = read_body(&request, stream::pending(), 5, PAUSE, &mut share(6)).await.unwrap_err();
        assert_eq!(error.status_code(), StatusCode::REQUEST_TIMEOUT);
    }
}
