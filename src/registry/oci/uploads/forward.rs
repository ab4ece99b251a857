//! Forwards a request to the node that has its session, as a stream in both directions. Clients never see a redirect.

use std::time::Duration;

use actix_web::http::header::{
    CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, HeaderMap, HeaderName, LOCATION, RANGE, RETRY_AFTER,
};
use actix_web::http::{Method, StatusCode};
use actix_web::{HttpRequest, HttpResponse, HttpResponseBuilder, web};
use bytes::Bytes;
use flotilla_raft::{Member, NodeId, RepositoryName, actor};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use uuid::Uuid;

use super::super::DOCKER_CONTENT_DIGEST;
use super::DOCKER_UPLOAD_UUID;
use crate::blobs::{BodyError, Meter, Pieces, Traffic};
use crate::http::FLOTILLA_REVISION;
use crate::http::error::{Code, HttpError};
use crate::http::guard::FLOTILLA_ACTOR;
use crate::peers::client::{PeerError, UploadTarget};
use crate::registry::uploads::{UploadError, Uploads};

/// How many pieces may wait for the other node.
const QUEUED_PIECES: usize = 2;

/// How often to check that the other node is still reachable.
const REACHABILITY_EVERY: Duration = Duration::from_millis(200);

/// A node that has just started may open a session before it has answered a ping of this one.
const FIRST_PING_WITHIN: Duration = Duration::from_millis(500);

/// The largest response body that is relayed, in bytes. The owner's responses are empty or contain an error.
const RESPONSE_MAX: u64 = 64 * 1024;

/// How long the body of the owner's response may take to arrive.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The request headers that the other node needs.
const REQUEST_HEADERS: [HeaderName; 3] = [CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE];

/// The response headers that the client needs.
const RESPONSE_HEADERS: [HeaderName; 7] =
    [LOCATION, RANGE, DOCKER_UPLOAD_UUID, DOCKER_CONTENT_DIGEST, FLOTILLA_REVISION, CONTENT_TYPE, RETRY_AFTER];

/// Forwards a request to the owner of the session, and returns its response. `None` if the owner is not a member or does
/// not answer. It may have processed the request nevertheless.
///
/// # Errors
/// The client's body or the owner's response did not arrive completely.
pub(super) async fn forward(
    uploads: &Uploads,
    request: &HttpRequest,
    repository: &RepositoryName,
    upload: Uuid,
    owner: NodeId,
    payload: web::Payload,
) -> Result<Option<HttpResponse>, HttpError> {
    let members = uploads.blobs().consensus().members();
    let Some(owner) = members.iter().find(|member| member.id == owner) else { return Ok(None) };
    let target = UploadTarget { repository, upload, query: request.query_string() };
    let response = tokio::select! {
        response = exchange(uploads, request, &target, owner, payload) => response?,
        () = until_unreachable(uploads, owner.id) => return Ok(None),
    };
    match response {
        Ok(response) => relay(response).await.map(Some),
        Err(error) => {
            tracing::debug!(%error, %upload, "cannot forward a request to the node of its upload");
            Ok(None)
        }
    }
}

/// Asks the owner of a session to end it, because this node continues it under the id `successor`. Returns the status of
/// its response; `None` if it is not a member or does not answer.
pub(super) async fn ask_for_session(
    uploads: &Uploads,
    repository: &RepositoryName,
    upload: Uuid,
    owner: NodeId,
    successor: Uuid,
) -> Option<StatusCode> {
    let members = uploads.blobs().consensus().members();
    let owner = members.iter().find(|member| member.id == owner)?;
    let target = UploadTarget { repository, upload, query: &format!("successor={successor}") };
    let headers = with_actor(reqwest::header::HeaderMap::new());
    let response = tokio::select! {
        response = uploads.blobs().peers().forward_upload(owner, reqwest::Method::POST, &target, headers, None) => response,
        () = until_unreachable(uploads, owner.id) => return None,
    };
    StatusCode::from_u16(response.ok()?.status().as_u16()).ok()
}

/// Adds the name of the client, because only the client that has opened a session may use it.
fn with_actor(mut headers: reqwest::header::HeaderMap) -> reqwest::header::HeaderMap {
    if let Ok(actor) = reqwest::header::HeaderValue::from_bytes(actor::current().as_bytes()) {
        headers.insert(reqwest::header::HeaderName::from_static(FLOTILLA_ACTOR), actor);
    }
    headers
}

/// Sends the request with its body. Returns the response as soon as it arrives, even before the end of the body.
///
/// The outer error concerns the client's body, and the inner error concerns the connection to the owner.
async fn exchange(
    uploads: &Uploads,
    request: &HttpRequest,
    target: &UploadTarget<'_>,
    owner: &Member,
    payload: web::Payload,
) -> Result<Result<reqwest::Response, PeerError>, HttpError> {
    let method = reqwest_method(request.method());
    let headers = with_actor(reqwest_headers(request.headers(), &REQUEST_HEADERS));
    if !has_body(request) {
        return Ok(uploads.blobs().peers().forward_upload(owner, method, target, headers, None).await);
    }

    let (pieces, queued) = mpsc::channel(QUEUED_PIECES);
    let body = reqwest::Body::wrap_stream(ReceiverStream::new(queued));
    let sent = uploads.blobs().peers().forward_upload(owner, method, target, headers, Some(body));
    let mut sent = std::pin::pin!(sent);
    let meter = uploads.blobs().meter(owner, Traffic::Push);
    tokio::select! {
        response = &mut sent => Ok(response),
        pumped = pump(uploads.blobs().pieces(payload.into_inner()), pieces, meter) => match pumped {
            Ok(()) => Ok(sent.await),
            Err(error) => Err(super::http_error(UploadError::Body(error), None)),
        },
    }
}

/// Passes the client's body on. If the body breaks off, the forwarded request fails too, and the owner discards the
/// bytes that have arrived.
async fn pump<S, E>(
    mut body: Pieces<S>,
    pieces: mpsc::Sender<std::io::Result<Bytes>>,
    meter: Meter,
) -> Result<(), BodyError>
where
    S: futures::Stream<Item = Result<Bytes, E>> + Unpin,
{
    while let Some(piece) = body.next().await {
        let piece = match piece {
            Ok(piece) => piece,
            Err(error) => {
                let _ = pieces.send(Err(std::io::Error::other(error))).await;
                return Err(error);
            }
        };
        meter.count(&piece);
        if pieces.send(Ok(piece)).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// Returns when the node is no longer reachable.
async fn until_unreachable(uploads: &Uploads, node: NodeId) {
    let consensus = uploads.blobs().consensus();
    if !consensus.reachable(node) {
        sleep(FIRST_PING_WITHIN).await;
    }
    while consensus.reachable(node) {
        sleep(REACHABILITY_EVERY).await;
    }
}

/// Turns the owner's response into the response for the client.
async fn relay(response: reqwest::Response) -> Result<HttpResponse, HttpError> {
    let broken = || {
        HttpError::new(StatusCode::SERVICE_UNAVAILABLE, Code::Unavailable, "lost the connection to the upload's node")
    };
    let status = StatusCode::from_u16(response.status().as_u16()).unwrap_or(StatusCode::SERVICE_UNAVAILABLE);
    let mut relayed = HttpResponseBuilder::new(status);
    for name in &RESPONSE_HEADERS {
        if let Some(value) = response.headers().get(name.as_str()) {
            relayed.insert_header((name.clone(), value.as_bytes()));
        }
    }
    if response.content_length().is_none_or(|length| length > RESPONSE_MAX) {
        return Ok(relayed.finish());
    }

    let Ok(Ok(body)) = timeout(RESPONSE_TIMEOUT, response.bytes()).await else { return Err(broken()) };
    Ok(if body.is_empty() { relayed.finish() } else { relayed.body(body) })
}

/// Whether a request has a body. It has none without a length and without chunks (RFC 9112).
pub(super) fn has_body(request: &HttpRequest) -> bool {
    let headers = request.headers();
    let empty = headers.get(CONTENT_LENGTH).is_none_or(|length| length == "0");
    !empty || headers.contains_key(actix_web::http::header::TRANSFER_ENCODING)
}

/// Converts a method for reqwest. actix-web and reqwest use different versions of the `http` crate.
fn reqwest_method(method: &Method) -> reqwest::Method {
    reqwest::Method::from_bytes(method.as_str().as_bytes()).unwrap_or_default()
}

/// Copies the headers with these names into a header map for reqwest.
fn reqwest_headers(headers: &HeaderMap, names: &[HeaderName]) -> reqwest::header::HeaderMap {
    let mut copied = reqwest::header::HeaderMap::new();
    for name in names {
        if let Some(value) = headers.get(name)
            && let Ok(value) = reqwest::header::HeaderValue::from_bytes(value.as_bytes())
            && let Ok(name) = reqwest::header::HeaderName::from_bytes(name.as_str().as_bytes())
        {
            copied.insert(name, value);
        }
    }
    copied
}
