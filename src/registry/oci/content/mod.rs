//! Sends content by digest over HTTP: conditional requests, ranges and bodies.

pub(crate) mod ranges;

use std::io;
use std::ops::Range;

use actix_web::body::SizedStream;
use actix_web::http::header;
use actix_web::http::{Method, StatusCode};
use actix_web::{HttpRequest, HttpResponse, HttpResponseBuilder};
use bytes::{Bytes, BytesMut};
use flotilla_storage::Digest;
use futures::{StreamExt, TryStreamExt, future, stream};
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};
use uuid::Uuid;

use ranges::RequestedRanges;

use super::{DOCKER_CONTENT_DIGEST, Oci};
use crate::blobs::{BlobError, Blobs};
use crate::http::checked;
use crate::http::error::HttpError;
use crate::http::request;
use crate::registry::view::Grant;

/// The most memory for cached bodies, in bytes.
const CACHE_BYTES: u64 = 32 * 1024 * 1024;

/// The largest body that is cached, in bytes. Larger ones are sent from their files, so that many slow clients do not
/// hold as many large bodies in memory.
const CACHED_BODY_MAX: u64 = 256 * 1024;

/// The memory that an entry of the cache takes in addition to its body, in bytes.
const ENTRY_OVERHEAD_BYTES: u64 = 256;

/// A cache of recently requested manifests and small blobs. They never change. Whether a repository holds them is
/// looked up in the state each time.
pub(super) struct BodyCache(Cache<Digest, Bytes, BySize>);

#[derive(Clone)]
struct BySize;

impl Weighter<Digest, Bytes> for BySize {
    fn weight(&self, _: &Digest, body: &Bytes) -> u64 {
        body.len() as u64 + ENTRY_OVERHEAD_BYTES
    }
}

impl BodyCache {
    /// An empty cache.
    pub(super) fn new() -> Self {
        let options = OptionsBuilder::new()
            .estimated_items_capacity(8 * 1024)
            .weight_capacity(CACHE_BYTES)
            // Each shard must be able to hold the largest body, whatever the number of cores.
            .shards(4)
            .build()
            .expect("all required options are set");
        Self(Cache::with_options(options, BySize, DefaultHashBuilder::default(), DefaultLifecycle::default()))
    }

    pub(super) fn get(&self, digest: &Digest) -> Option<Bytes> {
        self.0.get(digest)
    }

    pub(super) fn put(&self, digest: Digest, body: Bytes) {
        if body.len() as u64 <= CACHED_BODY_MAX {
            self.0.insert(digest, body);
        }
    }
}

/// Content that is known to be in a repository.
#[derive(Debug, Clone, Copy)]
pub(super) struct Content<'a> {
    pub(super) digest: Digest,
    pub(super) size: u64,
    /// Whether the bytes are stored in the state, not in a file.
    pub(super) is_inline: bool,
    pub(super) media_type: &'a str,
    /// Whether to cache the bytes even if they are stored in a file.
    pub(super) cache_file: bool,
}

impl<'a> Content<'a> {
    fn of(grant: &'a Grant) -> Self {
        Self {
            digest: grant.digest(),
            size: grant.size(),
            is_inline: grant.is_inline(),
            media_type: grant.media_type(),
            cache_file: grant.is_manifest(),
        }
    }

    /// Finds the source of the bytes. Content that may be cached is read into the cache.
    async fn load(&self, oci: &Oci) -> Result<ContentSource, HttpError> {
        if let Some(body) = oci.body_cache.get(&self.digest) {
            return Ok(ContentSource::Memory(body));
        }
        let is_cached_file = self.cache_file && self.size <= CACHED_BODY_MAX;
        if !self.is_inline && !is_cached_file {
            return Ok(ContentSource::File { blobs: oci.blobs.clone(), digest: self.digest, size: self.size });
        }
        let body = self.read(oci).await?;
        oci.body_cache.put(self.digest, body.clone());
        Ok(ContentSource::Memory(body))
    }

    /// Reads all bytes of the content into memory.
    pub(super) async fn read(&self, oci: &Oci) -> Result<Bytes, HttpError> {
        if self.is_inline {
            // The content was in the repository a moment ago, but may have been deleted since. A retry finds out.
            let body = oci.inline_body(&self.digest)?;
            return body.ok_or_else(|| HttpError::unavailable("the content was just deleted"));
        }

        let pieces = oci.blobs.read(&self.digest, self.size, 0..self.size).await?;
        let buffer = BytesMut::with_capacity(usize::try_from(self.size).unwrap_or_default());
        let body = pieces.try_fold(buffer, |mut body, piece| {
            body.extend_from_slice(&piece);
            future::ready(Ok(body))
        });
        let body = body.await.map_err(|_| HttpError::from(BlobError::Unreachable))?;
        if body.len() as u64 != self.size {
            return Err(BlobError::Unreachable.into());
        }
        Ok(body.freeze())
    }
}

/// Where the bytes are read from.
#[derive(Clone)]
enum ContentSource {
    Memory(Bytes),
    File { blobs: Blobs, digest: Digest, size: u64 },
}

impl ContentSource {
    /// Opens a range of the bytes, so that an error is found before the first byte of the response is sent.
    async fn open(&self, range: Range<u64>) -> Result<Pieces, HttpError> {
        match self {
            Self::Memory(body) => {
                let start = usize::try_from(range.start).map_err(|_| HttpError::internal())?;
                let end = usize::try_from(range.end).map_err(|_| HttpError::internal())?;
                let part = body.slice_ref(body.get(start..end).ok_or_else(HttpError::internal)?);
                Ok(stream::once(future::ready(Ok(part))).boxed_local())
            }
            Self::File { blobs, digest, size } => Ok(blobs.read(digest, *size, range).await?.boxed_local()),
        }
    }
}

type Pieces = stream::LocalBoxStream<'static, io::Result<Bytes>>;

/// The entity tag of content: its digest in quotes.
fn etag_of(digest: &Digest) -> String {
    format!("\"{digest}\"")
}

/// Whether the client already has the content (`If-None-Match`).
fn is_known(request: &HttpRequest, digest: &Digest) -> bool {
    let etag = etag_of(digest);
    let values = request.headers().get_all(header::IF_NONE_MATCH).filter_map(|value| value.to_str().ok());
    values
        .flat_map(|value| value.split(','))
        .map(str::trim)
        .any(|known| known == "*" || known.strip_prefix("W/").unwrap_or(known) == etag)
}

/// The ranges to send. `Range` is ignored if `If-Range` names other content or is a date.
fn requested_ranges(request: &HttpRequest, content: &Content<'_>) -> RequestedRanges {
    let Some(range) = request::header(request, header::RANGE) else { return RequestedRanges::Whole };
    // Ranges are only defined for GET.
    if request.method() != Method::GET {
        return RequestedRanges::Whole;
    }
    if let Some(condition) = request::header(request, header::IF_RANGE)
        && condition.trim() != etag_of(&content.digest)
    {
        return RequestedRanges::Whole;
    }
    ranges::parse(range, content.size)
}

/// Reads all bytes of a manifest or a small blob.
///
/// # Errors
/// 503 if no node that has the bytes can be reached.
pub(crate) async fn read(oci: &Oci, grant: &Grant) -> Result<Bytes, HttpError> {
    Content::of(grant).read(oci).await
}

/// Sends the content, or the ranges of it that the client requests. `response` already has the other headers.
///
/// # Errors
/// 416 if none of the ranges exist, 503 if no node that has the bytes can be reached.
pub(crate) async fn send(
    oci: &Oci,
    request: &HttpRequest,
    mut response: HttpResponseBuilder,
    grant: &Grant,
) -> Result<HttpResponse, HttpError> {
    let content = Content::of(grant);
    let size = content.size;
    response
        .insert_header((DOCKER_CONTENT_DIGEST, checked(content.digest)))
        .insert_header((header::ETAG, checked(etag_of(&content.digest))));
    if is_known(request, &content.digest) {
        return Ok(response.status(StatusCode::NOT_MODIFIED).finish());
    }
    response
        .insert_header((header::ACCEPT_RANGES, "bytes"))
        .insert_header((header::CONTENT_TYPE, checked(content.media_type)));
    if request.method() == Method::HEAD {
        return Ok(response.body(SizedStream::new(size, stream::empty::<io::Result<Bytes>>())));
    }

    let wanted = requested_ranges(request, &content);
    if wanted == RequestedRanges::Unsatisfiable {
        return Err(HttpError::range_not_satisfiable(size));
    }
    let source = content.load(oci).await?;
    match wanted {
        RequestedRanges::Parts(parts) => {
            response.status(StatusCode::PARTIAL_CONTENT);
            match <[Range<u64>; 1]>::try_from(parts) {
                Ok([part]) => single_part(response, &source, part, size).await,
                Err(parts) => multipart(response, source, content, parts).await,
            }
        }
        RequestedRanges::Whole | RequestedRanges::Unsatisfiable => match source {
            ContentSource::Memory(body) => Ok(response.body(body)),
            source => Ok(response.body(SizedStream::new(size, source.open(0..size).await?))),
        },
    }
}

/// A 206 response with one part.
async fn single_part(
    mut response: HttpResponseBuilder,
    source: &ContentSource,
    part: Range<u64>,
    size: u64,
) -> Result<HttpResponse, HttpError> {
    response.insert_header((header::CONTENT_RANGE, content_range(&part, size)));
    let length = part.end - part.start;
    Ok(response.body(SizedStream::new(length, source.open(part).await?)))
}

/// A 206 response with several parts. Each is opened when the previous one has been sent, so that a slow client holds
/// only one file open.
async fn multipart(
    mut response: HttpResponseBuilder,
    source: ContentSource,
    content: Content<'_>,
    parts: Vec<Range<u64>>,
) -> Result<HttpResponse, HttpError> {
    let boundary = Uuid::new_v4().simple().to_string();
    let head = |part: &Range<u64>| {
        let media_type = content.media_type;
        let range = content_range(part, content.size);
        Bytes::from(format!("\r\n--{boundary}\r\nContent-Type: {media_type}\r\nContent-Range: {range}\r\n\r\n"))
    };
    let sections: Vec<_> = parts.into_iter().map(|part| (head(&part), part)).collect();
    let end = Bytes::from(format!("\r\n--{boundary}--\r\n"));
    let sections_length: u64 = sections.iter().map(|(head, part)| head.len() as u64 + part.end - part.start).sum();
    let length = sections_length + end.len() as u64;

    // The first part is opened here, while an error can still be reported.
    let mut opened = None;
    if let Some((_, part)) = sections.first() {
        opened = Some(source.open(part.clone()).await?);
    }
    let sections = stream::iter(sections).then(move |(head, part)| {
        let source = source.clone();
        let opened = opened.take();
        async move {
            let pieces = match opened {
                Some(pieces) => pieces,
                None => source.open(part).await.map_err(io::Error::other)?,
            };
            Ok::<_, io::Error>(stream::once(future::ready(Ok(head))).chain(pieces))
        }
    });
    let body = sections.try_flatten().chain(stream::once(future::ready(Ok(end))));
    response.insert_header((header::CONTENT_TYPE, format!("multipart/byteranges; boundary={boundary}")));
    Ok(response.body(SizedStream::new(length, body)))
}

fn content_range(part: &Range<u64>, size: u64) -> String {
    format!("bytes {}-{}/{size}", part.start, part.end - 1)
}
