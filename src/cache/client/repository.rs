//! The manifests and blobs in a repository of another registry (distribution specification, «Pull»).

use std::fmt::Display;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use actix_web::http::header::HttpDate;
use bytes::Bytes;
use flotilla_raft::RepositoryName;
use flotilla_storage::{Algorithm, Digest};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use reqwest::header::{
    ACCEPT, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, HeaderMap, HeaderValue, LAST_MODIFIED, RANGE,
};
use reqwest::{Method, Response, StatusCode};

use super::response::{causes, read};
use super::sending::RemoteRequest;
use super::{Fault, RemoteClient, RemoteError};
use crate::documents::upstreams::{DOCKER_HUB_URL, Upstream};
use crate::http::DOCKER_CONTENT_DIGEST;
use crate::process::outgoing::header;
use crate::registry::image::Manifest;
use crate::registry::oci::extract::Reference;

/// The types of manifests that are accepted. Some registries convert a manifest if its type is missing here.
const MANIFESTS: HeaderValue = HeaderValue::from_static(
    "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json, \
     */*;q=0.5",
);

/// A repository of another registry.
pub(crate) struct RemoteRepository<'a> {
    pub(crate) client: Arc<RemoteClient>,
    pub(crate) upstream: &'a Upstream,
    /// Its name there, without the path in the upstream's URL.
    pub(crate) name: &'a RepositoryName,
    /// The largest manifest that is read, in bytes.
    pub(crate) manifest_max: usize,
}

/// A manifest. Its body matches its digest.
pub(crate) struct RemoteManifest<Body = Bytes> {
    pub(crate) digest: Digest,
    pub(crate) media_type: Option<String>,
    pub(crate) body: Body,
}

/// A blob that is being sent. Nobody has compared it with its digest yet.
pub(crate) struct RemoteBlob {
    /// Its whole size in bytes, if the registry says it.
    pub(crate) size: Option<u64>,
    /// When it was uploaded, if the registry says it.
    pub(crate) modified: Option<SystemTime>,
    /// How many bytes precede those that were asked for, because Quay and Gitea ignore ranges.
    pub(crate) skipped: u64,
    answer: Response,
}

impl RemoteRepository<'_> {
    /// Finds out which manifest a reference names. Only reads its body if there is no other way, because Docker Hub counts
    /// that as a pull.
    pub(crate) async fn resolve(&self, reference: &Reference) -> Result<RemoteManifest<Option<Bytes>>, RemoteError> {
        if let Some(answer) = self.head("manifests", reference).await?
            && let Some(digest) = digest_of(reference, &answer)
        {
            return Ok(RemoteManifest { digest, media_type: header(&answer, CONTENT_TYPE), body: None });
        }
        let RemoteManifest { digest, media_type, body } = self.manifest(reference).await?;
        Ok(RemoteManifest { digest, media_type, body: Some(body) })
    }

    /// Whether the registry hands out a manifest.
    ///
    /// # Errors
    /// It may answer later, or something is wrong with the whole registry.
    pub(crate) async fn serves(&self, reference: &Reference) -> Result<bool, RemoteError> {
        match self.resolve(reference).await {
            // A redirect may have led to a login page.
            Ok(found) => Ok(found.media_type.is_none_or(|media_type| !media_type.starts_with("text/html"))),
            Err(error) if error.fault() == Fault::Item => Ok(false),
            // Some registries refuse all requests without credentials.
            Err(error) if self.upstream.credentials.is_none() && !error.is_temporary() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Reads a manifest, and verifies it.
    pub(crate) async fn manifest(&self, reference: &Reference) -> Result<RemoteManifest, RemoteError> {
        let answer = self.send(self.request(Method::GET), &format!("manifests/{reference}")).await?;
        let wanted = digest_of(reference, &answer);
        let media_type: Option<String> = header(&answer, CONTENT_TYPE);
        // The digest of such a manifest leaves out its signatures, so it would look damaged.
        if media_type.as_ref().is_some_and(|kind| kind.starts_with("application/vnd.docker.distribution.manifest.v1+"))
        {
            let reason = "it is in docker's schema 1, which Flotilla does not store: convert it with `skopeo copy`";
            return Err(RemoteError::invalid(reason.to_owned()));
        }
        let body = read(answer, self.upstream, self.manifest_max).await?;
        let digest = Digest::of(wanted.map_or(Algorithm::Sha256, |wanted| wanted.algorithm()), &body);
        let wrong = |what: &str| RemoteError::invalid(format!("{} sent {what}", self.upstream.registry()));
        let mismatch = || wrong("a manifest that does not match its digest");
        match (wanted, reference) {
            // Some registries convert or reformat what they send for a tag, and still name the digest of the original.
            (Some(wanted), Reference::Tag(_)) if wanted != digest => {
                let original = Box::pin(self.manifest(&Reference::Digest(wanted))).await;
                original.map_err(|error| if error.is_temporary() { error } else { mismatch() })
            }
            (Some(wanted), _) if wanted != digest => Err(mismatch()),
            // A login page, or whatever a redirect led to.
            (None, _) if !Manifest::read(&body).is_recognized => Err(wrong("something that is not a manifest")),
            _ => Ok(RemoteManifest { digest, media_type, body }),
        }
    }

    /// Checks that a blob exists. Returns its size in bytes, if the registry says it.
    pub(crate) async fn find_blob(&self, digest: &Digest) -> Result<Option<u64>, RemoteError> {
        match self.head("blobs", digest).await?.map(|answer| header(&answer, CONTENT_LENGTH)) {
            // Some proxies send the length of their own response.
            None | Some(Some(0)) => Ok(self.blob(digest, 0).await?.size),
            Some(size) => Ok(size),
        }
    }

    /// Begins to read a blob at an offset.
    pub(crate) async fn blob(&self, digest: &Digest, offset: u64) -> Result<RemoteBlob, RemoteError> {
        self.blob_from(digest, offset, (offset > 0).then(|| format!("bytes={offset}-"))).await
    }

    /// Begins to read a range of a blob, which is not empty. More may follow it.
    pub(crate) async fn part(&self, digest: &Digest, range: Range<u64>) -> Result<RemoteBlob, RemoteError> {
        self.blob_from(digest, range.start, Some(format!("bytes={}-{}", range.start, range.end - 1))).await
    }

    async fn blob_from(&self, digest: &Digest, offset: u64, range: Option<String>) -> Result<RemoteBlob, RemoteError> {
        let range = range.map(|range| (RANGE, range.try_into().expect("a range is ASCII")));
        let request = RemoteRequest { headers: HeaderMap::from_iter(range), ..self.request(Method::GET) };
        let answer = self.send(request, &format!("blobs/{digest}")).await?;
        let (first, size) = match answer.status() {
            StatusCode::PARTIAL_CONTENT => {
                let range: String = header(&answer, CONTENT_RANGE).unwrap_or_default();
                let first = range.trim_start_matches(|letter: char| !letter.is_ascii_digit()).split('-').next();
                let size = range.rsplit('/').next().and_then(|size| size.parse().ok());
                (first.and_then(|first| first.parse().ok()).unwrap_or(offset), size)
            }
            _ => (0, header(&answer, CONTENT_LENGTH)),
        };
        let other = || RemoteError::invalid(format!("{} sent another part of a blob", self.upstream.registry()));
        let skipped = offset.checked_sub(first).ok_or_else(other)?;
        Ok(RemoteBlob { size, modified: header::<HttpDate>(&answer, LAST_MODIFIED).map(Into::into), skipped, answer })
    }

    /// Whether the registry answers at all. If it does, a request that keeps failing concerns one item.
    pub(crate) async fn is_reachable(&self) -> bool {
        // `/v2/`, which every registry has.
        self.client.send(&self.request(Method::GET), "").await.err().is_none_or(|error| !error.is_temporary())
    }

    /// Asks for one of the `manifests` or `blobs`. `None` if only `GET` can tell: registries without `HEAD` refuse it with
    /// all sorts of statuses.
    async fn head(&self, kind: &'static str, name: &(impl Display + Sync)) -> Result<Option<Response>, RemoteError> {
        let answer = self.send(self.request(Method::HEAD), &format!("{kind}/{name}")).await;
        let url = self.upstream.url().to_owned();
        let mut works = self.client.answers_head.lock();
        match answer {
            Ok(answer) => {
                works.insert((url, kind));
                Ok(Some(answer))
            }
            Err(error) => match error.answered {
                Some(405 | 501) => Ok(None),
                Some(400..=404) if url != DOCKER_HUB_URL && !works.contains(&(url, kind)) => Ok(None),
                _ => Err(error),
            },
        }
    }

    async fn send(&self, request: RemoteRequest<'_>, what: &str) -> Result<Response, RemoteError> {
        self.client.send(&request, &format!("{}/{what}", request.image)).await
    }

    /// Its whole name at the registry.
    pub(super) fn path(&self) -> String {
        format!("{}{}", self.upstream.folder(), self.name)
    }

    pub(super) fn request(&self, method: Method) -> RemoteRequest<'_> {
        let image = self.path();
        let headers = HeaderMap::from_iter([(ACCEPT, MANIFESTS)]);
        RemoteRequest { upstream: self.upstream, method, headers, scope: format!("repository:{image}:pull"), image }
    }
}

impl RemoteBlob {
    /// The bytes as they arrive, including those that must be skipped.
    pub(crate) fn stream(self) -> BoxStream<'static, io::Result<Bytes>> {
        self.answer.bytes_stream().map_err(|error| io::Error::other(causes(error))).boxed()
    }

    /// Reads a whole blob of at most `limit` bytes.
    pub(crate) async fn read(self, upstream: &Upstream, limit: usize) -> Result<Bytes, RemoteError> {
        read(self.answer, upstream, limit).await
    }
}

/// Before version 1.1 of the specification, registries did not have to name the digest.
fn digest_of(reference: &Reference, answer: &Response) -> Option<Digest> {
    match reference {
        Reference::Digest(digest) => Some(*digest),
        Reference::Tag(_) => header(answer, DOCKER_CONTENT_DIGEST.as_str()),
    }
}
