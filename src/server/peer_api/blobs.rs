//! Serves requests from other nodes for this node's blobs.

use std::ops::Range;

use actix_web::http::StatusCode;
use actix_web::http::header::{CONTENT_RANGE, RANGE};
use actix_web::{HttpRequest, HttpResponse, body, web};
use flotilla_raft::WholeState as _;
use flotilla_storage::{Digest, SealError, StorageError};
use serde::Deserialize;
use uuid::Uuid;

use crate::blobs::{BodyError, CopyError};
use crate::node::Node;
use crate::peers::client::{CHECKSUMS_HEADER, Checks, PROMISED_HEADER, Seal};
use crate::process::blocking::blocking;
use crate::process::problems::disk_errors;

#[derive(Deserialize)]
pub(super) struct GetQuery {
    /// Whether to send only bytes that have been verified against their checksums.
    #[serde(default)]
    checked: bool,
    /// Whether to send the checksums, too.
    #[serde(default)]
    checksums: bool,
}

impl GetQuery {
    fn checks(&self) -> Checks {
        match (self.checked, self.checksums) {
            (_, true) => Checks::ByBoth,
            (true, false) => Checks::ByHolder,
            (false, false) => Checks::IfPossible,
        }
    }
}

pub(super) async fn get_blob(
    node: web::Data<Node>,
    request: HttpRequest,
    path: web::Path<String>,
    query: web::Query<GetQuery>,
) -> HttpResponse {
    let Ok(digest) = path.parse::<Digest>() else { return HttpResponse::BadRequest().finish() };
    let size = match size(&node, digest).await {
        Ok(Some(size)) => size,
        Ok(None) => return HttpResponse::NotFound().finish(),
        Err(error) => return disk_failed(&error),
    };
    let range = match request.headers().get(RANGE).and_then(|range| range.to_str().ok()) {
        Some(requested) => parse_range(requested, size),
        None => Some(0..size),
    };
    let Some(range) = range else { return HttpResponse::RangeNotSatisfiable().finish() };
    let length = range.end - range.start;
    let local = match node.blobs.read_local(&digest, range.clone(), query.checks()).await {
        Ok(Some(local)) => local,
        Ok(None) => return HttpResponse::NotFound().finish(),
        Err(error) => return disk_failed(&error),
    };
    let mut response = HttpResponse::PartialContent();
    response.insert_header((CONTENT_RANGE, format!("bytes {}-{}/{size}", range.start, range.end.saturating_sub(1))));
    if let Some(checksums) = local.checksums {
        response.insert_header((CHECKSUMS_HEADER, checksums.to_hex()));
    }
    response.body(body::SizedStream::new(length, local.bytes))
}

#[derive(Deserialize)]
pub(super) struct HeadQuery {
    /// The revision of the layout according to which the blob belongs here.
    layout: Option<u64>,
}

pub(super) async fn head_blob(
    node: web::Data<Node>,
    path: web::Path<String>,
    query: web::Query<HeadQuery>,
) -> HttpResponse {
    let Ok(digest) = path.parse::<Digest>() else { return HttpResponse::BadRequest().finish() };
    if query.layout.is_some_and(|layout| layout != node.consensus.layout_revision()) {
        return HttpResponse::Conflict().finish();
    }
    // The promise must come before the lookup of the file: see `Promises`.
    let promised = node.consensus.promises().promise(&digest);
    match size(&node, digest).await {
        // The other node would rely on this copy, so an unreadable one counts as missing.
        Ok(Some(_)) if node.blobs.disk().is_unreadable(&digest) => HttpResponse::NotFound().finish(),
        Ok(Some(size)) => HttpResponse::Ok()
            .insert_header((PROMISED_HEADER, promised))
            .no_chunking(size)
            .body(body::SizedStream::new(size, futures::stream::empty::<std::io::Result<_>>())),
        Ok(None) => HttpResponse::NotFound().finish(),
        Err(error) => disk_failed(&error),
    }
}

/// Handles another node's report that this node's copy is damaged.
pub(super) async fn check_blob(node: web::Data<Node>, path: web::Path<String>) -> HttpResponse {
    let Ok(digest) = path.parse::<Digest>() else { return HttpResponse::BadRequest().finish() };
    node.blobs.suspect(digest);
    HttpResponse::Accepted().finish()
}

/// The size of this node's copy; `None` if there is none, or if its size is wrong.
async fn size(node: &Node, digest: Digest) -> Result<Option<u64>, StorageError> {
    let disk = node.blobs.disk().clone();
    let registry = node.consensus.registry().clone();
    let lookup = blocking(move || Ok::<_, StorageError>((disk.size(&digest)?, registry.file_blob(&digest)?)));
    let (on_disk, expected) = lookup.await??;
    if let Some(on_disk) = on_disk
        && let Some(expected) = expected
        && on_disk != expected
    {
        node.blobs.suspect(digest);
        return Ok(None);
    }
    Ok(on_disk)
}

/// Stores a whole blob. 201 means that it is durable.
pub(super) async fn put_blob(node: web::Data<Node>, path: web::Path<String>, payload: web::Payload) -> HttpResponse {
    let Ok(digest) = path.parse::<Digest>() else { return HttpResponse::BadRequest().finish() };
    match node.blobs.receive_blob(digest, payload.into_inner()).await {
        Ok(promised) => HttpResponse::Created().insert_header((PROMISED_HEADER, promised)).finish(),
        Err(error) => refused(&error),
    }
}

#[derive(Deserialize)]
pub(super) struct CopyQuery {
    /// The ids of the nodes that get the bytes from this one, separated by commas.
    #[serde(default)]
    next: String,
}

pub(super) async fn receive_copy(
    node: web::Data<Node>,
    path: web::Path<Uuid>,
    query: web::Query<CopyQuery>,
    payload: web::Payload,
) -> HttpResponse {
    let next: Vec<_> = query.next.split(',').filter_map(|id| id.parse().ok()).collect();
    match node.blobs.receive_copy(*path, &next, payload.into_inner()).await {
        Ok(_) => HttpResponse::Ok().finish(),
        Err(error) => refused(&error),
    }
}

/// Turns a copy into a blob. 200 means that it is durable.
pub(super) async fn seal_copy(node: web::Data<Node>, path: web::Path<Uuid>, seal: web::Query<Seal>) -> HttpResponse {
    let promised = node.consensus.promises().promise(&seal.digest);
    match node.blobs.seal_copy(*path, *seal).await {
        Ok(()) => HttpResponse::Ok().insert_header((PROMISED_HEADER, promised)).finish(),
        Err(error) => refused(&error),
    }
}

fn refused(error: &CopyError) -> HttpResponse {
    let status = match error {
        CopyError::Unknown => StatusCode::NOT_FOUND,
        CopyError::TooMany => StatusCode::TOO_MANY_REQUESTS,
        CopyError::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        CopyError::Body(BodyError::Stalled) => StatusCode::REQUEST_TIMEOUT,
        CopyError::Body(BodyError::Broken) => StatusCode::BAD_REQUEST,
        CopyError::Seal(SealError::DigestMismatch { .. }) => StatusCode::UNPROCESSABLE_ENTITY,
        CopyError::Storage(StorageError::Full { .. })
        | CopyError::Seal(SealError::Storage(StorageError::Full { .. })) => StatusCode::INSUFFICIENT_STORAGE,
        CopyError::Seal(SealError::Storage(_)) | CopyError::Storage(_) => return disk_failed(error),
    };
    tracing::debug!(%error, %status, "refused a copy");
    HttpResponse::new(status)
}

fn disk_failed(error: &dyn std::error::Error) -> HttpResponse {
    disk_errors::note(&error);
    failed(error)
}

/// Logs an error and responds with 500. The other node does not learn the reason.
pub(super) fn failed(error: &dyn std::error::Error) -> HttpResponse {
    tracing::error!(error = %error, "a request from another node failed");
    HttpResponse::InternalServerError().finish()
}

/// Parses `bytes=a-b` or `bytes=a-`; nodes send no other form. `None` if the range is not within the blob.
pub(crate) fn parse_range(text: &str, size: u64) -> Option<Range<u64>> {
    let (first, last) = text.strip_prefix("bytes=")?.split_once('-')?;
    let start: u64 = first.parse().ok()?;
    let end = if last.is_empty() { size } else { last.parse::<u64>().ok()?.checked_add(1)?.min(size) };
    (start < end).then_some(start..end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_of_peers_are_read() {
        assert_eq!(parse_range("bytes=0-", 10), Some(0..10));
        assert_eq!(parse_range("bytes=3-5", 10), Some(3..6));
        assert_eq!(parse_range("bytes=3-99", 10), Some(3..10));
        for bad in ["bytes=10-", "bytes=5-4", "bytes=-3", "bytes=0-18446744073709551615", "3-5", "bytes=a-b"] {
            assert_eq!(parse_range(bad, 10), None, "{bad}");
        }
    }
}
