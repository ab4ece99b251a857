//! Pushes the blobs of an import. Each travels once, and is then mounted from a repository that has it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use flotilla_raft::RepositoryName;
use flotilla_storage::{Digest, Hasher};
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use reqwest::header::{CONTENT_TYPE, LOCATION};
use reqwest::{Body, Method, Response, StatusCode};

use super::blob_schedule::{BlobSize, PushAttempt, PushedBlob};
use super::options::Import;
use super::provider::Provider;
use super::source::ImportSource;
use crate::client::api::{self, Failure};

/// For how long a repository that had a blob is not asked again. Later, it may have collected one that no manifest names.
const KNOWN_FOR: Duration = Duration::from_secs(30);

/// How long an upload waits while none sends a piece or gets its response.
const UPLOAD_SILENCE_MAX: Duration = Duration::from_secs(120);

/// How long an upload may take while it makes progress.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 60 * 60);

impl Import {
    /// Brings a blob into a repository. Does nothing if the source does not have it either: the registry decides whether it
    /// accepts the manifest without it.
    pub(super) async fn push_blob(
        &self,
        source: &ImportSource,
        repository: &RepositoryName,
        digest: &Digest,
        size: BlobSize,
    ) -> anyhow::Result<PushedBlob> {
        let link = source.blobs.link(repository, digest);
        let mut attempt = link.lock().await;
        match *attempt {
            PushAttempt::Done(at) if at.elapsed() < KNOWN_FOR => Ok(PushedBlob::Present),
            PushAttempt::Failed => {
                drop(attempt);
                self.add_blob(source, repository, digest, size).await
            }
            PushAttempt::Untried | PushAttempt::Done(_) => {
                let pushed = self.add_blob(source, repository, digest, size).await;
                *attempt = PushAttempt::after(&pushed, Instant::now());
                pushed
            }
        }
    }

    /// Mounts a blob from a repository that has it. If none does, the first one that needs it gets an upload.
    async fn add_blob(
        &self,
        source: &ImportSource,
        repository: &RepositoryName,
        digest: &Digest,
        size: BlobSize,
    ) -> anyhow::Result<PushedBlob> {
        let upload = source.blobs.upload(digest);
        let mut attempt = upload.lock().await;
        let holder = match &*attempt {
            PushAttempt::Done(holder) => Some(holder.clone()),
            PushAttempt::Failed => None,
            PushAttempt::Untried => {
                let from = source.blobs.holders.get(digest);
                let pushed = self.mount_or_upload(source, repository, digest, size, from).await;
                *attempt = PushAttempt::after(&pushed, repository.clone());
                return pushed;
            }
        };
        drop(attempt);

        let pushed = self.mount_or_upload(source, repository, digest, size, holder.as_ref()).await?;
        if pushed != PushedBlob::Nowhere {
            *upload.lock().await = PushAttempt::Done(repository.clone());
        }
        Ok(pushed)
    }

    async fn mount_or_upload(
        &self,
        source: &ImportSource,
        repository: &RepositoryName,
        digest: &Digest,
        size: BlobSize,
        from: Option<&RepositoryName>,
    ) -> anyhow::Result<PushedBlob> {
        let _turn = source.blobs.turn(size).await;
        let query = match from {
            Some(from) if from != repository && may_mount(source, repository, digest).await? => format!("&from={from}"),
            _ => String::new(),
        };
        let start = source.path(format!("/v2/{repository}/blobs/uploads/?mount={digest}{query}"), source.terms(None));
        let pushed = api::with_retries(async || {
            let started = self.request(Method::POST, &start, |request| request).await?;
            match started.status() {
                StatusCode::CREATED => Ok(PushedBlob::Present),
                _ => self.upload(source, repository, digest, &started).await,
            }
        });
        let pushed = pushed.await;
        if matches!(pushed, Ok(PushedBlob::Uploaded)) {
            source.blobs.proof(digest).set(true).ok();
        }
        pushed.map_err(|error| match &source.provider {
            Provider::Archive(archive, _) if format!("{error:#}").contains("DIGEST_INVALID") => anyhow!(
                "the blob {digest} in {archive} is damaged; `flotilla export verify {}` finds all that are",
                archive.argument()
            ),
            _ => error.context(format!("cannot push the blob {digest} to {repository}")),
        })
    }

    /// Sends the bytes of a blob to the upload that was `started`.
    async fn upload(
        &self,
        source: &ImportSource,
        repository: &RepositoryName,
        digest: &Digest,
        started: &Response,
    ) -> Result<PushedBlob, Failure> {
        let location = location(started).map_err(Failure::Final)?;
        let Some(bytes) = source.provider.blob(repository, digest).await? else {
            let cancelled =
                self.node.open(Method::DELETE, &location, |request| request.timeout(api::RETRY_TIMEOUT)).await;
            return cancelled.map(|_| PushedBlob::Nowhere).map_err(Failure::Temporary);
        };
        let interrupted = Arc::new(Mutex::new(None));
        let noted = interrupted.clone();
        let bytes = bytes.inspect_err(move |error| *noted.lock() = Some(error.to_string()));
        let traffic = source.blobs.traffic.clone();
        let counted = source.progress.clone();
        let blob = *digest;
        let bytes = bytes.inspect_ok(move |piece| {
            counted.add_bytes(&blob, piece.len() as u64);
            traffic.note();
        });
        let separator = if location.contains('?') { '&' } else { '?' };
        let upload = source.path(format!("{location}{separator}digest={digest}"), source.terms(None));
        let put = self.request(Method::PUT, &upload, |request| {
            request
                .header(CONTENT_TYPE, "application/octet-stream")
                .body(Body::wrap_stream(bytes))
                .timeout(UPLOAD_TIMEOUT)
        });
        let silence = source.blobs.traffic.silence(UPLOAD_SILENCE_MAX);
        let put = tokio::select! {
            put = put => put.inspect(|_| source.blobs.traffic.note()).map(|_| PushedBlob::Uploaded),
            () = silence => Err(Failure::Temporary(anyhow!("the upload of {digest} makes no progress"))),
        };
        // Then the error of the upload would blame the wrong side.
        match interrupted.lock().take() {
            Some(reason) => Err(Failure::Temporary(anyhow!("{} interrupted {digest}: {reason}", source.provider))),
            None => put,
        }
    }
}

/// Whether the source has a blob for this repository, and has shown its bytes once. A manifest can name any digest, and would
/// otherwise get the layers of other repositories.
async fn may_mount(source: &ImportSource, repository: &RepositoryName, digest: &Digest) -> anyhow::Result<bool> {
    if !source.provider.has_blob(repository, digest).await? {
        return Ok(false);
    }
    let read = async || {
        // If this fails, the upload says why.
        let Ok(Some(mut pieces)) = source.provider.blob(repository, digest).await else { return false };
        let mut hasher = Hasher::new(digest.algorithm());
        while let Ok(Some(piece)) = pieces.try_next().await {
            hasher.update(&piece);
            source.progress.add_bytes(digest, piece.len() as u64);
        }
        hasher.finish() == *digest
    };
    Ok(*source.blobs.proof(digest).get_or_init(read).await)
}

/// The path for the rest of an upload.
fn location(started: &Response) -> anyhow::Result<String> {
    let location = started.headers().get(LOCATION).and_then(|location| location.to_str().ok());
    let url = started.url().join(location.context("the node did not say where to upload")?)?;
    Ok(url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path())))
}
