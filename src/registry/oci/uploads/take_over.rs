//! Moves a session to the node that gets its first bytes, if these are many. They then take no detour, and the upload no
//! longer depends on the node that opened it.

use actix_web::http::header::CONTENT_RANGE;
use actix_web::http::{Method, StatusCode};
use actix_web::{HttpRequest, HttpResponse};
use flotilla_raft::{Fitness, RepositoryName};
use uuid::Uuid;

use super::{chunk_length, content_length, forward, http_error, lost, unknown};
use crate::access::fairness::PoolClient;
use crate::http::error::HttpError;
use crate::http::guard;
use crate::http::request::query;
use crate::registry::uploads::{Uploads, upload_id};

/// A node takes over a session if its first body has this many bytes. A smaller one is forwarded as quickly.
const BODY_MIN_BYTES: u64 = 1 << 20;

/// The size that is assumed for a body without a length.
const STREAM_BYTES: u64 = 1 << 30;

/// Whether this node continues the session of another one, and under which id.
pub(super) enum TakeOver {
    None,
    /// The owner has ended its session, which had no bytes.
    Agreed(Uuid),
    /// The owner does not answer, but the request says that it begins with the blob's first byte, or has its digest.
    Orphan(Uuid),
}

/// Takes over the session of a request, if that gains anything.
///
/// # Errors
/// 503 if the owner does not answer, and may have the first bytes.
pub(super) async fn attempt(
    uploads: &Uploads,
    request: &HttpRequest,
    repository: &RepositoryName,
    id: Uuid,
) -> Result<TakeOver, HttpError> {
    let owner = upload_id::owner(&id).ok_or_else(unknown)?;
    let consensus = uploads.blobs().consensus();
    let is_closing = request.method() == Method::PUT;
    let has_bytes = (is_closing || request.method() == Method::PATCH) && forward::has_body(request);
    let may_be_first = has_bytes && chunk_length(request, 0).is_ok();
    if owner == consensus.node_id() || !may_be_first || guard::is_stopping(request) {
        return Ok(TakeOver::None);
    }
    let length = content_length(request).unwrap_or(STREAM_BYTES);
    let is_fit = consensus.fitness_of(consensus.node_id()) == Fitness::Fit;
    let gains = length >= BODY_MIN_BYTES && is_fit && uploads.has_disk_room(length).await?;
    if !gains && consensus.reachable(owner) {
        return Ok(TakeOver::None);
    }

    let uploader = PoolClient::current().ok_or_else(HttpError::internal)?.holder;
    let Ok(successor) = uploads.open_session(repository, uploader).await else { return Ok(TakeOver::None) };
    match forward::ask_for_session(uploads, repository, id, owner, successor.id).await {
        Some(StatusCode::NO_CONTENT) => Ok(TakeOver::Agreed(successor.id)),
        // An owner that was only paused may still agree, so the new session stays.
        None | Some(StatusCode::GONE) if is_closing || request.headers().contains_key(CONTENT_RANGE) => {
            Ok(TakeOver::Orphan(successor.id))
        }
        None => Err(lost()),
        Some(_) => {
            successor.cancel();
            Ok(TakeOver::None)
        }
    }
}

/// Answers a node that wants to take over a session of this one: 204 if it may, and 410 if a third node has done so, and
/// has died since.
pub(super) fn answer(
    uploads: &Uploads,
    request: &HttpRequest,
    repository: &RepositoryName,
    id: Uuid,
) -> Result<HttpResponse, HttpError> {
    let third = uploads.successor_of(id).and_then(|moved| upload_id::owner(&moved));
    if third.is_some_and(|third| !uploads.blobs().consensus().reachable(third)) {
        return Ok(HttpResponse::Gone().finish());
    }
    let successor = query(request, "successor").and_then(|id| id.parse().ok()).ok_or_else(unknown)?;
    let session = uploads.find_session(repository, id).map_err(|error| http_error(error, None))?;
    let status = if uploads.hand_over(&session, successor) { StatusCode::NO_CONTENT } else { StatusCode::CONFLICT };
    Ok(HttpResponse::new(status))
}
