//! The manifests and blobs in a repository of another registry (distribution specification, «Pull»).

use std::io;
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

use super::client::RemoteRequest;
use super::response::{causes, header, read};
use super::{RemoteClient, RemoteError};
use crate::documents::upstreams::Upstream;
use crate::http::DOCKER_CONTENT_DIGEST;
use crate::image::Manifest;
use crate::oci::extract::Reference;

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
    /// Its name there.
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
        if let Some(answer) = self.head(&format!("manifests/{reference}")).await?
            && let Some(digest) = digest_of(reference, &answer)
        {
            return Ok(RemoteManifest { digest, media_type: header(&answer, CONTENT_TYPE), body: None });
        }
        let RemoteManifest { digest, media_type, body } = self.manifest(reference).await?;
        Ok(RemoteManifest { digest, media_type, body: Some(body) })
    }

    /// Reads a manifest, and verifies it.
    pub(crate) async fn manifest(&self, reference: &Reference) -> Result<RemoteManifest, RemoteError> {
        let answer = self.send(self.request(Method::GET), &format!("manifests/{reference}")).await?;
        let (wanted, media_type) = (digest_of(reference, &answer), header(&answer, CONTENT_TYPE));
        let body = read(answer, self.upstream, self.manifest_max).await?;
        let digest = Digest::of(wanted.map_or(Algorithm::Sha256, |wanted| wanted.algorithm()), &body);
        let wrong = match wanted {
            Some(wanted) if wanted != digest => "a manifest that does not match its digest",
            // A login page, or whatever a redirect led to.
            None if !Manifest::read(&body).is_recognized => "something that is not a manifest",
            _ => return Ok(RemoteManifest { digest, media_type, body }),
        };
        Err(RemoteError::invalid(format!("{} sent {wrong}", self.upstream.registry())))
    }

    /// Checks that a blob exists. Returns its size in bytes, if the registry says it.
    pub(crate) async fn find_blob(&self, digest: &Digest) -> Result<Option<u64>, RemoteError> {
        match self.head(&format!("blobs/{digest}")).await? {
            Some(answer) => Ok(header(&answer, CONTENT_LENGTH)),
            None => Ok(self.blob(digest, 0).await?.size),
        }
    }

    /// Begins to read a blob at an offset.
    pub(crate) async fn blob(&self, digest: &Digest, offset: u64) -> Result<RemoteBlob, RemoteError> {
        let mut request = RemoteRequest { headers: HeaderMap::new(), ..self.request(Method::GET) };
        if offset > 0 {
            request.headers.insert(RANGE, format!("bytes={offset}-").try_into().expect("a range is ASCII"));
        }
        let answer = self.send(request, &format!("blobs/{digest}")).await?;
        let whole = |range: String| range.rsplit('/').next()?.parse().ok();
        let (size, skipped) = match answer.status() {
            StatusCode::PARTIAL_CONTENT => (header(&answer, CONTENT_RANGE).and_then(whole), 0),
            _ => (header(&answer, CONTENT_LENGTH), offset),
        };
        Ok(RemoteBlob { size, modified: header::<HttpDate>(&answer, LAST_MODIFIED).map(Into::into), skipped, answer })
    }

    /// Whether the registry answers at all. If it does, a request that keeps failing concerns one item.
    pub(crate) async fn is_reachable(&self) -> bool {
        // `/v2/`, which every registry has.
        self.client.send(&self.request(Method::GET), "").await.err().is_none_or(|error| !error.is_temporary())
    }

    /// `None` if the registry does not support this method.
    async fn head(&self, what: &str) -> Result<Option<Response>, RemoteError> {
        match self.send(self.request(Method::HEAD), what).await {
            Err(error) if matches!(error.answered, Some(405 | 501)) => Ok(None),
            answer => answer.map(Some),
        }
    }

    async fn send(&self, request: RemoteRequest<'_>, what: &str) -> Result<Response, RemoteError> {
        self.client.send(&request, &format!("{}/{what}", self.name)).await
    }

    pub(super) fn request(&self, method: Method) -> RemoteRequest<'_> {
        let (image, headers) = (self.name.as_str(), HeaderMap::from_iter([(ACCEPT, MANIFESTS)]));
        RemoteRequest { upstream: self.upstream, method, headers, image, scope: format!("repository:{image}:pull") }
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
