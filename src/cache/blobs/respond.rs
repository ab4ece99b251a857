//! Responds to a client with a blob while it arrives.

use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use actix_web::body::SizedStream;
use actix_web::http::StatusCode;
use actix_web::http::header as response_header;
use actix_web::{HttpRequest, HttpResponse, HttpResponseBuilder};
use bytes::Bytes;
use flotilla_storage::Digest;
use futures::stream::{self};

use super::ahead::RangeAhead;
use super::{PAUSE, WantedBy};
use crate::cache::client::{Fault, RemoteError};
use crate::cache::{Cached, Fetcher};
use crate::http::error::{Code, HttpError};
use crate::http::request;
use crate::http::{DOCKER_CONTENT_DIGEST, checked};
use crate::registry::oci::content::ranges::{self, RequestedRanges};

/// How long a client waits for a free download slot.
const PLACE_WITHIN: Duration = Duration::from_secs(300);

impl Fetcher {
    /// The response with a blob that is not in the repository yet; `None` if it is there.
    pub(in crate::cache) async fn blob(
        &self,
        request: &HttpRequest,
        cached: &Cached,
        digest: Digest,
    ) -> Result<Option<HttpResponse>, HttpError> {
        if self.has(cached, &digest).await? {
            return Ok(None);
        }
        let is_arriving = self.0.arrivals.lock().contains_key(&(cached.repository.clone(), digest));
        if request.method() == "HEAD" && !is_arriving {
            match self.remote(cached)?.find_blob(&digest).await {
                // It may have been stored a moment ago.
                Err(_) if self.0.consensus.read_barrier().await.is_ok() && self.has(cached, &digest).await? => {
                    return Ok(None);
                }
                // Another node may know it.
                Err(problem) if problem.fault() == Fault::Node => {}
                answer => {
                    let length = self.blob_size(cached, &digest, answer.map_err(blob_error)?).await?;
                    let mut response = HttpResponse::Ok();
                    response
                        .insert_header((DOCKER_CONTENT_DIGEST, checked(digest)))
                        .content_type("application/octet-stream");
                    return Ok(Some(response.body(SizedStream::new(length, stream::empty::<io::Result<Bytes>>()))));
                }
            }
        }
        let began = Instant::now();
        let (arrival, size) = loop {
            match self.arrival(cached, digest, WantedBy::Client) {
                Err(_) if began.elapsed() < PLACE_WITHIN => {}
                arrival => {
                    let arrival = arrival?;
                    match arrival.size().await {
                        // This node did not ask the others, because one of them had asked it.
                        Err(problem)
                            if problem.fault() == Fault::Node && arrival.for_peer && began.elapsed() < PLACE_WITHIN => {
                        }
                        size => break (arrival, size.map_err(blob_error)?),
                    }
                }
            }
            tokio::time::sleep(PAUSE).await;
        };
        let Some(size) = size else { return Ok(None) };
        let (mut response, range) = response(request, digest, size)?;
        let length = range.end - range.start;
        Ok(Some(match range.start {
            0 => response.body(SizedStream::new(length, arrival.read(range))),
            _ => response
                .body(SizedStream::new(length, RangeAhead::new(self, cached, digest, arrival, size).read(range))),
        }))
    }
}

/// The head of the response, and the bytes that it announces.
fn response(request: &HttpRequest, digest: Digest, size: u64) -> Result<(HttpResponseBuilder, Range<u64>), HttpError> {
    let wanted = match request::header(request, response_header::RANGE) {
        Some(asked) if request.method() == "GET" => ranges::parse(asked, size),
        _ => RequestedRanges::Whole,
    };
    let mut response = HttpResponse::Ok();
    response
        .insert_header((DOCKER_CONTENT_DIGEST, checked(digest)))
        .insert_header((response_header::ETAG, checked(format_args!("\"{digest}\""))))
        .insert_header((response_header::ACCEPT_RANGES, "bytes"))
        .content_type("application/octet-stream");
    let range = match wanted {
        RequestedRanges::Unsatisfiable => return Err(HttpError::range_not_satisfiable(size)),
        RequestedRanges::Parts(parts) if parts.len() == 1 => {
            let part = parts[0].clone();
            let place = format!("bytes {}-{}/{size}", part.start, part.end - 1);
            response.status(StatusCode::PARTIAL_CONTENT).insert_header((response_header::CONTENT_RANGE, place));
            part
        }
        // A client must accept the whole content instead of several ranges.
        RequestedRanges::Parts(_) | RequestedRanges::Whole => 0..size,
    };
    Ok((response, range))
}

fn blob_error(problem: RemoteError) -> HttpError {
    if problem.is_missing() { HttpError::not_found(Code::BlobUnknown, problem.to_string()) } else { problem.into() }
}
