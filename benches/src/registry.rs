//! A client of the OCI Distribution API: the requests that the workloads time.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use reqwest::{Body, Client, Method, RequestBuilder, Response, StatusCode, Url, header};
use sha2::{Digest, Sha256};

use crate::{
    auth::Authenticator,
    cli::{Rotate, UploadStyle},
    content::{Blob, Image, MANIFEST_TYPE, Manifest, digest, format_digest},
    error::{Mismatch, expect_same},
};

const CONTENT_DIGEST: &str = "docker-content-digest";

/// One registry: its nodes, its server processes and how to talk to it.
#[derive(Debug)]
pub(crate) struct Registry {
    /// `A` or `B`.
    pub(crate) label: String,
    /// Server processes whose cost is counted.
    pub(crate) pids: Vec<i32>,
    urls: Vec<Url>,
    http: Client,
    auth: Authenticator,
    rotate: Rotate,
    next: AtomicUsize,
}

/// A page of a tag list.
#[derive(Debug)]
pub(crate) struct TagPage {
    /// The tags of this page, in the order received.
    pub(crate) tags: Vec<String>,
    /// Where the next page is, from the `Link` header.
    pub(crate) next: Option<Url>,
}

impl Registry {
    /// A registry reached at `urls`.
    pub(crate) fn new(
        label: &str,
        urls: &[Url],
        pids: &[i32],
        user: Option<&str>,
        rotate: Rotate,
        insecure: bool,
    ) -> Result<Self> {
        if urls.is_empty() {
            bail!("registry {label} has no URL");
        }
        let http = Client::builder()
            .danger_accept_invalid_certs(insecure)
            .http1_only()
            .pool_max_idle_per_host(1024)
            .tcp_nodelay(true)
            .no_proxy()
            .build()?;
        Ok(Self {
            label: label.to_owned(),
            pids: pids.to_vec(),
            urls: urls.to_vec(),
            http,
            auth: Authenticator::new(user)?,
            rotate,
            next: AtomicUsize::new(0),
        })
    }

    /// Gets tokens for these repositories from the registry.
    pub(crate) async fn authorize(&self, repositories: &[String]) -> Result<()> {
        self.auth.authorize(&self.http, &self.urls[0], repositories).await
    }

    /// Starts an operation on the next node.
    pub(crate) fn session(self: &Arc<Self>) -> Session {
        Session { registry: self.clone(), base: self.next_url() }
    }

    /// One session for each node.
    pub(crate) fn each_node(self: &Arc<Self>) -> Vec<Session> {
        self.urls.iter().map(|base| Session { registry: self.clone(), base: base.clone() }).collect()
    }

    fn next_url(&self) -> Url {
        self.urls[self.next.fetch_add(1, Ordering::Relaxed) % self.urls.len()].clone()
    }
}

/// The requests of one operation: to one node, or to the next one each time ([`Rotate`]).
#[derive(Debug)]
pub(crate) struct Session {
    registry: Arc<Registry>,
    base: Url,
}

impl Session {
    fn url(&self, path: &str) -> Result<Url> {
        let base = match self.registry.rotate {
            Rotate::Operation => self.base.clone(),
            Rotate::Request => self.registry.next_url(),
        };
        Ok(base.join(path)?)
    }

    fn request(&self, method: Method, url: Url, repository: &str) -> RequestBuilder {
        let request = self.registry.http.request(method, url);
        match self.registry.auth.value(repository) {
            Some(value) => request.header(header::AUTHORIZATION, value),
            None => request,
        }
    }

    /// Uploads a blob in the given style.
    pub(crate) async fn push_blob(&self, repository: &str, blob: &Blob, style: UploadStyle) -> Result<()> {
        let upload = self.begin_upload(repository).await?;
        match style {
            UploadStyle::PostPut => self.finish_upload(repository, upload, blob, true).await,
            UploadStyle::PostPatchPut => {
                let upload = self.patch(repository, upload, blob, 0, blob.size).await?;
                self.finish_upload(repository, upload, blob, false).await
            }
        }
    }

    /// Uploads a blob by PATCH requests of `chunk` bytes.
    pub(crate) async fn push_blob_chunked(&self, repository: &str, blob: &Blob, chunk: u64) -> Result<()> {
        let mut upload = self.begin_upload(repository).await?;
        let mut start = 0;
        while start < blob.size {
            let length = chunk.min(blob.size - start);
            upload = self.patch(repository, upload, blob, start, length).await?;
            start += length;
        }
        self.finish_upload(repository, upload, blob, false).await
    }

    async fn begin_upload(&self, repository: &str) -> Result<Url> {
        let url = self.url(&format!("/v2/{repository}/blobs/uploads/"))?;
        let request = self.request(Method::POST, url, repository).header(header::CONTENT_LENGTH, 0);
        let answer = expect(request.send().await?, StatusCode::ACCEPTED).await?;
        self.location(&answer)
    }

    async fn patch(&self, repository: &str, upload: Url, blob: &Blob, start: u64, length: u64) -> Result<Url> {
        let mut request =
            self.request(Method::PATCH, upload, repository).header(header::CONTENT_TYPE, "application/octet-stream");
        if length < blob.size {
            request = request.header(header::CONTENT_RANGE, format!("{start}-{}", start + length - 1));
        }
        let request = request.body(Body::wrap(blob.part(start, length)));
        let answer = expect(request.send().await?, StatusCode::ACCEPTED).await?;
        self.location(&answer)
    }

    async fn finish_upload(&self, repository: &str, mut upload: Url, blob: &Blob, with_content: bool) -> Result<()> {
        upload.query_pairs_mut().append_pair("digest", &blob.digest);
        let request = self.request(Method::PUT, upload, repository);
        let request = if with_content {
            request.header(header::CONTENT_TYPE, "application/octet-stream").body(Body::wrap(blob.body()))
        } else {
            request.header(header::CONTENT_LENGTH, 0)
        };
        let answer = expect(request.send().await?, StatusCode::CREATED).await?;
        check_header(&answer, &blob.digest, false)?;
        drain(answer).await
    }

    /// The `Location` of an answer; behind a balancer it leads to the next node.
    fn location(&self, answer: &Response) -> Result<Url> {
        let text = answer.headers().get(header::LOCATION).context("no Location header")?.to_str()?;
        let url = answer.url().join(text)?;
        let ours = |node: &Url| node.origin() == url.origin();
        if self.registry.rotate == Rotate::Request && self.registry.urls.iter().any(ours) {
            let mut moved = self.registry.next_url();
            moved.set_path(url.path());
            moved.set_query(url.query());
            return Ok(moved);
        }
        Ok(url)
    }

    /// Stores a manifest under a tag or its digest.
    pub(crate) async fn put_manifest(&self, repository: &str, reference: &str, manifest: &Manifest) -> Result<()> {
        let url = self.url(&format!("/v2/{repository}/manifests/{reference}"))?;
        let request = self
            .request(Method::PUT, url, repository)
            .header(header::CONTENT_TYPE, MANIFEST_TYPE)
            .body(manifest.body.clone());
        let answer = expect(request.send().await?, StatusCode::CREATED).await?;
        check_header(&answer, &manifest.digest, false)?;
        drain(answer).await
    }

    /// Pushes blobs, then the manifest under `tag`.
    pub(crate) async fn push_image(
        &self,
        repository: &str,
        tag: &str,
        image: &Image,
        style: UploadStyle,
    ) -> Result<()> {
        for blob in &image.blobs {
            self.push_blob(repository, blob, style).await.with_context(|| format!("pushing blob {}", blob.digest))?;
        }
        self.put_manifest(repository, tag, &image.manifest).await.context("pushing the manifest")
    }

    /// Gets a manifest and checks that it is the one expected, byte by byte through its digest.
    pub(crate) async fn get_manifest(&self, repository: &str, reference: &str, expected: &str) -> Result<Bytes> {
        let url = self.url(&format!("/v2/{repository}/manifests/{reference}"))?;
        let request = self.request(Method::GET, url, repository).header(header::ACCEPT, MANIFEST_TYPE);
        let answer = expect(request.send().await?, StatusCode::OK).await?;
        check_header(&answer, expected, false)?;
        let body = answer.bytes().await?;
        expect_same(&format!("manifest {repository}:{reference}"), &digest(&body), expected)?;
        Ok(body)
    }

    /// HEAD of a manifest; `Docker-Content-Digest` must be there and right.
    pub(crate) async fn head_manifest(&self, repository: &str, reference: &str, expected: &str) -> Result<()> {
        let url = self.url(&format!("/v2/{repository}/manifests/{reference}"))?;
        let request = self.request(Method::HEAD, url, repository).header(header::ACCEPT, MANIFEST_TYPE);
        let answer = expect(request.send().await?, StatusCode::OK).await?;
        check_header(&answer, expected, true)
    }

    /// Pulls a blob; checks its length, and its digest when `hash` is set. Answers the bytes received.
    pub(crate) async fn pull_blob(&self, repository: &str, blob: &Blob, hash: bool) -> Result<u64> {
        let url = self.url(&format!("/v2/{repository}/blobs/{}", blob.digest))?;
        let mut answer = expect(self.request(Method::GET, url, repository).send().await?, StatusCode::OK).await?;
        check_header(&answer, &blob.digest, false)?;
        let (mut received, mut hasher) = (0, hash.then(Sha256::new));
        while let Some(chunk) = answer.chunk().await? {
            received += chunk.len() as u64;
            if let Some(hasher) = &mut hasher {
                hasher.update(&chunk);
            }
        }
        expect_same(&format!("length of blob {}", blob.digest), &received.to_string(), &blob.size.to_string())?;
        if let Some(hasher) = hasher {
            expect_same("content of blob", &format_digest(&hasher.finalize()), &blob.digest)?;
        }
        Ok(received)
    }

    /// HEAD of a blob that must not exist.
    pub(crate) async fn head_absent_blob(&self, repository: &str, digest: &str) -> Result<()> {
        let url = self.url(&format!("/v2/{repository}/blobs/{digest}"))?;
        let answer = self.request(Method::HEAD, url, repository).send().await?;
        if answer.status() == StatusCode::OK {
            return Err(Mismatch(format!("the registry says that it holds {digest}, which nobody pushed")).into());
        }
        expect(answer, StatusCode::NOT_FOUND).await.map(drop)
    }

    /// The first page of the tag list after `last`, of at most `n` tags.
    pub(crate) async fn first_tags(&self, repository: &str, n: u64, last: Option<&str>) -> Result<TagPage> {
        let mut url = self.url(&format!("/v2/{repository}/tags/list"))?;
        url.query_pairs_mut().append_pair("n", &n.to_string());
        if let Some(last) = last {
            url.query_pairs_mut().append_pair("last", last);
        }
        self.tags_at(repository, url).await
    }

    /// The page that a `Link` header named.
    pub(crate) async fn tags_at(&self, repository: &str, url: Url) -> Result<TagPage> {
        #[derive(serde::Deserialize)]
        struct List {
            tags: Option<Vec<String>>,
        }
        let answer = expect(self.request(Method::GET, url, repository).send().await?, StatusCode::OK).await?;
        let link = answer.headers().get(header::LINK).and_then(|link| link.to_str().ok());
        let next = match link.and_then(|link| link.split_once('<')).and_then(|(_, link)| link.split_once('>')) {
            Some((target, _)) => Some(answer.url().join(target)?),
            None => None,
        };
        let list: List = serde_json::from_slice(&answer.bytes().await?)?;
        Ok(TagPage { tags: list.tags.unwrap_or_default(), next })
    }
}

async fn expect(answer: Response, status: StatusCode) -> Result<Response> {
    if answer.status() == status {
        return Ok(answer);
    }
    let (got, path) = (answer.status(), answer.url().path().to_owned());
    let body = answer.text().await.unwrap_or_default();
    bail!("{path}: {got} instead of {status}: {}", body.chars().take(300).collect::<String>())
}

fn check_header(answer: &Response, expected: &str, required: bool) -> Result<()> {
    match answer.headers().get(CONTENT_DIGEST) {
        Some(value) => expect_same("Docker-Content-Digest", value.to_str().unwrap_or("(not text)"), expected),
        None if required => Err(Mismatch("no Docker-Content-Digest header".to_owned()).into()),
        None => Ok(()),
    }
}

/// Reads the answer to its end, so that the connection is used again.
async fn drain(mut answer: Response) -> Result<()> {
    while answer.chunk().await?.is_some() {}
    Ok(())
}
