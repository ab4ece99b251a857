//! Upload sessions over HTTP: open, send bytes, query, finish, cancel.
//!
//! A session belongs to the node that opened it, unless another one takes it over ([`take_over`]). Requests
//! that reach any other node are forwarded to the owner as a stream ([`forward`]), and arrive here again through the
//! peer port.

pub(super) mod content_range;
mod forward;
mod take_over;

use std::sync::Arc;

use actix_web::http::header::{CONTENT_LENGTH, CONTENT_RANGE, HeaderName, HeaderValue, LOCATION, RANGE};
use actix_web::http::{Method, StatusCode};
use actix_web::{HttpRequest, HttpResponse, HttpResponseBuilder, ResponseError as _, web};
use flotilla_raft::RepositoryName;
use flotilla_storage::{Algorithm, Digest};
use uuid::Uuid;

use super::DOCKER_CONTENT_DIGEST;
use crate::access::fairness::PoolClient;
use crate::blobs::BodyError;
use crate::http::FLOTILLA_REVISION;
use crate::http::error::{Code, HttpError};
use crate::http::request::{header, query, query_all};
use crate::http::{checked, decimal};
use crate::registry::uploads::{OneRequest, Session, SessionGuard, UploadError, Uploads, upload_id};
use content_range::ChunkRange;
use take_over::TakeOver;

/// The session's id, for clients that do not read it from `Location`.
const DOCKER_UPLOAD_UUID: HeaderName = HeaderName::from_static("docker-upload-uuid");

/// `POST /v2/<name>/blobs/uploads/`: opens a session, or stores the whole blob at once with `?digest=`. The caller has
/// already tried to mount the blob.
///
/// # Errors
/// 503 without a quorum or without disk space, because the upload could not be finished. [`http_error`] lists the
/// errors of the upload itself.
pub(crate) async fn start(
    uploads: &Uploads,
    request: &HttpRequest,
    repository: RepositoryName,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    // The algorithm is only validated. Bytes are hashed with sha256 while they arrive, and again at the end if the
    // digest uses another algorithm.
    announced_algorithm(request)?;
    let digest = digest(request)?;
    if !uploads.blobs().consensus().is_in_touch() {
        return Err(HttpError::unavailable(
            "no quorum: uploads cannot be finished until most nodes are running again; try again later",
        ));
    }
    uploads.blobs().require_room().await?;

    let uploader = PoolClient::current().ok_or_else(HttpError::internal)?.holder;
    let session = uploads.open_session(&repository, uploader).await.map_err(|error| http_error(error, None))?;
    let Some(digest) = digest else { return Ok(progress(StatusCode::ACCEPTED, &session)) };

    let session = OneRequest(session);
    let uploaded = async {
        let mut guard = session.0.lock().await?;
        guard.check_room(content_length(request).unwrap_or(0), Some(digest)).await?;
        guard.append(payload.into_inner(), None).await?;
        guard.finish(digest).await
    };
    let revision = uploaded.await.map_err(|error| http_error(error, None))?;
    Ok(created(&repository, &digest, revision))
}

/// `PATCH`, `PUT`, `GET`, `HEAD` and `DELETE` of `/v2/<name>/blobs/uploads/<id>`, for a session on any node.
///
/// # Errors
/// 503 if the session's node cannot be reached. [`http_error`] lists the errors of the upload itself.
pub(crate) async fn session(
    uploads: &Uploads,
    request: &HttpRequest,
    repository: RepositoryName,
    id: &str,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let id = id.parse().map_err(|_| unknown())?;
    let id = uploads.successor_of(id).unwrap_or(id);
    match take_over::attempt(uploads, request, &repository, id).await? {
        TakeOver::None => serve_at_owner(uploads, request, &repository, id, payload).await,
        TakeOver::Agreed(id) => serve_locally(uploads, request, &repository, id, payload).await,
        TakeOver::Orphan(id) => match serve_locally(uploads, request, &repository, id, payload).await {
            // If the digest does not match, the lost node had the first bytes.
            Err(error) if error.status_code() == StatusCode::BAD_REQUEST && request.method() == Method::PUT => {
                finish_retry(uploads, request, &repository, lost()).await
            }
            response => response,
        },
    }
}

/// Handles a request that another node has forwarded, or with `POST`, its request to take a session over.
pub(crate) async fn forwarded(
    uploads: Uploads,
    request: HttpRequest,
    path: web::Path<(String, Uuid)>,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let (repository, id) = path.into_inner();
    let repository = repository.parse()?;
    if request.method() == Method::POST {
        return take_over::answer(&uploads, &request, &repository, id);
    }
    serve_at_owner(&uploads, &request, &repository, uploads.successor_of(id).unwrap_or(id), payload).await
}

/// Handles a request here or forwards it, depending on who has its session now.
async fn serve_at_owner(
    uploads: &Uploads,
    request: &HttpRequest,
    repository: &RepositoryName,
    id: Uuid,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let owner = upload_id::owner(&id).ok_or_else(unknown)?;
    if owner == uploads.blobs().node_id() {
        return serve_locally(uploads, request, repository, id, payload).await;
    }
    if let Some(response) = forward::forward(uploads, request, repository, id, owner, payload).await? {
        return Ok(response);
    }
    if request.method() == Method::PUT { finish_retry(uploads, request, repository, lost()).await } else { Err(lost()) }
}

/// Handles a request for a session that belongs to this node.
async fn serve_locally(
    uploads: &Uploads,
    request: &HttpRequest,
    repository: &RepositoryName,
    id: Uuid,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let session = match uploads.find_session(repository, id) {
        Ok(session) => session,
        Err(_) if request.method() == Method::PUT => {
            return finish_retry(uploads, request, repository, unknown()).await;
        }
        Err(error) => return Err(http_error(error, None)),
    };
    match *request.method() {
        Method::GET | Method::HEAD => Ok(progress(StatusCode::NO_CONTENT, &session)),
        Method::PATCH => patch(request, &session, payload).await,
        Method::PUT => put(request, &session, payload).await,
        Method::DELETE => {
            session.cancel();
            Ok(HttpResponse::NoContent().finish())
        }
        _ => Err(HttpError::method_not_allowed("GET, HEAD, PATCH, PUT, DELETE")),
    }
}

async fn patch(
    request: &HttpRequest,
    session: &Arc<Session>,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let committed = async { append_body(request, session, None, payload).await?.commit().await };
    committed.await.map_err(|error| http_error(error, Some(session)))?;
    Ok(progress(StatusCode::ACCEPTED, session))
}

async fn put(request: &HttpRequest, session: &Arc<Session>, payload: web::Payload) -> Result<HttpResponse, HttpError> {
    let digest = closing_digest(request)?;
    let finished = async { append_body(request, session, Some(digest), payload).await?.finish(digest).await };
    match finished.await {
        Ok(revision) => Ok(created(&session.repository, &digest, revision)),
        // Usually a retry by a client that did not wait for its response. The first request is still in progress, or
        // has just ended the session.
        Err(UploadError::Busy) => {
            Err(HttpError::unavailable("another request for this upload is in progress; try again"))
        }
        Err(UploadError::Unknown) => finish_retry(&session.uploads, request, &session.repository, unknown()).await,
        Err(error) => Err(http_error(error, Some(session))),
    }
}

/// Appends the request's body to the session, if the body begins at the session's offset and there is room for it.
/// `digest` is given for a closing request.
async fn append_body(
    request: &HttpRequest,
    session: &Arc<Session>,
    digest: Option<Digest>,
    payload: web::Payload,
) -> Result<SessionGuard, UploadError> {
    let mut guard = session.lock().await?;
    // A repeated closing request sends bytes that are already durable here.
    if guard.is_sealed() {
        return Ok(guard);
    }
    let length = chunk_length(request, guard.offset())?;
    let announced_length = length.or_else(|| content_length(request)).unwrap_or(0);
    guard.check_room(announced_length, digest).await?;
    guard.append(payload.into_inner(), length).await?;
    Ok(guard)
}

fn content_length(request: &HttpRequest) -> Option<u64> {
    header(request, CONTENT_LENGTH)?.parse().ok()
}

/// The length that the body must have, if there is a `Content-Range`.
fn chunk_length(request: &HttpRequest, offset: u64) -> Result<Option<u64>, UploadError> {
    if !request.headers().contains_key(CONTENT_RANGE) {
        return Ok(None);
    }
    let range = header(request, CONTENT_RANGE).and_then(ChunkRange::parse);
    let range = range.filter(|range| range.first == offset).ok_or(UploadError::OutOfOrder { offset })?;
    match content_length(request) {
        // Checked before the body is read.
        Some(length) if length != range.length => Err(UploadError::WrongLength),
        _ => Ok(Some(range.length)),
    }
}

/// Handles a closing request whose session is gone, which may be a retry after the first response was lost. The request
/// succeeds if the repository holds the digest, whoever pushed it, and any node can check that. If the repository does
/// not hold the digest, the error is `if_missing`.
async fn finish_retry(
    uploads: &Uploads,
    request: &HttpRequest,
    repository: &RepositoryName,
    if_missing: HttpError,
) -> Result<HttpResponse, HttpError> {
    let digest = closing_digest(request)?;
    uploads.blobs().consensus().read_barrier().await?;
    let revision = uploads.finished_at(repository, &digest)?.ok_or(if_missing)?;
    Ok(created(repository, &digest, revision))
}

/// The `digest` parameter. Several digests are always refused: they contradict each other, or the client made a
/// mistake.
fn digest(request: &HttpRequest) -> Result<Option<Digest>, HttpError> {
    match query_all(request, "digest").as_slice() {
        [] => Ok(None),
        [digest] => Ok(Some(digest.parse()?)),
        _ => Err(HttpError::bad_request(Code::DigestInvalid, "more than one digest parameter")),
    }
}

fn closing_digest(request: &HttpRequest) -> Result<Digest, HttpError> {
    digest(request)?.ok_or_else(|| HttpError::bad_request(Code::DigestInvalid, "the digest parameter is missing"))
}

fn announced_algorithm(request: &HttpRequest) -> Result<Option<Algorithm>, HttpError> {
    let Some(name) = query(request, "digest-algorithm") else { return Ok(None) };
    let algorithm = Algorithm::ALL.into_iter().find(|algorithm| algorithm.name() == name);
    let unsupported = || HttpError::bad_request(Code::DigestInvalid, "the digest algorithm is not supported");
    algorithm.map(Some).ok_or_else(unsupported)
}

/// A response that reports the state of a session in its headers.
fn progress(status: StatusCode, session: &Session) -> HttpResponse {
    let mut response = HttpResponseBuilder::new(status);
    for header in session_headers(session) {
        response.insert_header(header);
    }
    response.finish()
}

fn session_headers(session: &Session) -> [(HeaderName, HeaderValue); 3] {
    // The location is always a path, so that no proxy, port or scheme in it can be wrong.
    let location = format!("/v2/{}/blobs/uploads/{}", session.repository, session.id);
    [
        (LOCATION, checked(location)),
        (RANGE, checked(received_range(session.offset()))),
        (DOCKER_UPLOAD_UUID, checked(session.id)),
    ]
}

/// The `Range` header of a session: `0-<last byte>`. This form cannot express an empty range, so all registries send
/// `0-0` for an empty session.
fn received_range(offset: u64) -> String {
    format!("0-{}", offset.saturating_sub(1))
}

pub(super) fn created(repository: &RepositoryName, digest: &Digest, revision: u64) -> HttpResponse {
    HttpResponse::Created()
        .insert_header((LOCATION, checked(format!("/v2/{repository}/blobs/{digest}"))))
        .insert_header((DOCKER_CONTENT_DIGEST, checked(digest)))
        .insert_header((FLOTILLA_REVISION, decimal(revision)))
        .finish()
}

fn unknown() -> HttpError {
    HttpError::not_found(
        Code::BlobUploadUnknown,
        "no such upload session in this repository: it may have expired or been ended to make room; start the upload again",
    )
}

/// The answer for a session whose node has died. Clients would take a 404 as final.
fn lost() -> HttpError {
    HttpError::unavailable("the node that has this upload does not answer; start the upload again")
}

/// Converts the error of an upload. If the session is busy or a chunk has the wrong offset, the response also reports
/// the state of the session.
fn http_error(error: UploadError, session: Option<&Arc<Session>>) -> HttpError {
    let message = error.to_string();
    match error {
        UploadError::Unknown => unknown(),
        UploadError::Busy | UploadError::OutOfOrder { .. } => {
            let mut error = HttpError::new(StatusCode::RANGE_NOT_SATISFIABLE, Code::BlobUploadInvalid, message);
            if let Some(session) = session {
                for (name, value) in session_headers(session) {
                    error = error.header(name, value);
                }
            }
            error
        }
        UploadError::WrongLength => HttpError::bad_request(Code::SizeInvalid, message),
        UploadError::TooLarge { .. } => HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, Code::SizeInvalid, message),
        UploadError::Body(BodyError::Stalled) => HttpError::stalled(),
        UploadError::Body(BodyError::Broken) => HttpError::cut_short(),
        UploadError::DigestMismatch { .. } => HttpError::bad_request(Code::DigestInvalid, message),
        UploadError::TooMany => HttpError::busy(message),
        UploadError::NoQuorum | UploadError::OutcomeUnknown | UploadError::NoRoom { .. } => {
            HttpError::unavailable(message)
        }
        UploadError::Refused(refusal) => refusal.into(),
        UploadError::Storage(error) => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use actix_web::test::TestRequest;

    use super::*;

    fn request(uri: &str) -> HttpRequest {
        TestRequest::with_uri(uri).to_http_request()
    }

    #[test]
    fn the_range_counts_inclusively() {
        assert_eq!(received_range(0), "0-0");
        assert_eq!(received_range(10), "0-9");
    }

    #[test]
    fn one_digest_in_any_encoding_and_only_one() {
        let hex = "0".repeat(64);
        let plain = request(&format!("/u?digest=sha256:{hex}"));
        let encoded = request(&format!("/u?_state=x&digest=sha256%3A{hex}"));
        assert_eq!(closing_digest(&plain).unwrap(), closing_digest(&encoded).unwrap());
        assert!(closing_digest(&request(&format!("/u?digest=sha256:{hex}&digest=sha256:{hex}"))).is_err());
        assert!(closing_digest(&request(&format!("/u?digest=sha256:{hex}?digest=sha256:{hex}"))).is_err());
        assert!(closing_digest(&request("/u")).is_err());
    }

    #[test]
    fn algorithms_are_announced_by_name() {
        assert_eq!(announced_algorithm(&request("/u")).unwrap(), None);
        assert_eq!(announced_algorithm(&request("/u?digest-algorithm=sha512")).unwrap(), Some(Algorithm::Sha512));
        assert!(announced_algorithm(&request("/u?digest-algorithm=md5")).is_err());
    }

    #[test]
    fn a_chunk_must_begin_at_the_offset_and_have_its_length() {
        let chunk = |range: &str, length: u64| {
            let request = TestRequest::default().insert_header((CONTENT_RANGE, range));
            request.insert_header((CONTENT_LENGTH, length.to_string())).to_http_request()
        };
        assert!(matches!(chunk_length(&chunk("10-19", 10), 10), Ok(Some(10))));
        assert!(matches!(chunk_length(&chunk("0-9", 10), 10), Err(UploadError::OutOfOrder { offset: 10 })));
        assert!(matches!(chunk_length(&chunk("", 10), 0), Err(UploadError::OutOfOrder { offset: 0 })));
        assert!(matches!(chunk_length(&chunk("0-10", 10), 0), Err(UploadError::WrongLength)));
        assert!(matches!(chunk_length(&request("/u"), 7), Ok(None)));
    }
}
