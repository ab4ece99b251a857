//! Pushes the blobs of an import. Each travels once, and is then mounted from a repository that has it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use reqwest::header::{CONTENT_TYPE, LOCATION};
use reqwest::{Body, Method, Response, StatusCode};
use tokio::sync::watch;
use tokio::time::timeout;

use super::options::Import;
use super::provider::Provider;
use super::source::{BlobState, ImportSource};
use crate::client::api::{self, Failure};

/// For how long a repository that had a blob is not asked again. Later, it may have collected one that no manifest names.
const KNOWN_FOR: Duration = Duration::from_secs(30);

/// How long an upload may neither send a piece nor get its response.
const UPLOAD_SILENCE_MAX: Duration = Duration::from_secs(120);

/// How long an upload may take while it makes progress.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// What became of a blob.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PushedBlob {
    Uploaded,
    /// The registry had it.
    Present,
    /// Neither the registry nor the source has it.
    Nowhere,
}

impl Import {
    /// Brings a blob into a repository. Does nothing if the source does not have it either: the registry decides whether it
    /// accepts the manifest without it.
    pub(super) async fn push_blob(
        &self,
        source: &ImportSource,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> anyhow::Result<PushedBlob> {
        let shared = source.blobs.lock().entry(*digest).or_default().clone();
        let mut state = shared.lock().await;
        let from = match &*state {
            BlobState::Held { by, at } if by == repository && at.elapsed() < KNOWN_FOR => {
                return Ok(PushedBlob::Present);
            }
            BlobState::Held { by, .. } => Some(by.clone()),
            BlobState::Failed => None,
            BlobState::Untried => {
                // The lock makes all other images with this blob wait.
                let pushed = self.mount_or_upload(source, repository, digest, None).await;
                *state = match pushed {
                    Ok(PushedBlob::Nowhere) => BlobState::Untried,
                    Ok(_) => BlobState::Held { by: repository.clone(), at: Instant::now() },
                    Err(_) => BlobState::Failed,
                };
                return pushed;
            }
        };
        drop(state);

        // A manifest can name any digest. Without this check, it would get the layers of other repositories.
        let from = match from {
            Some(from) if from != *repository && source.provider.has_blob(repository, digest).await? => Some(from),
            _ => None,
        };
        let pushed = self.mount_or_upload(source, repository, digest, from.as_ref()).await?;
        if pushed != PushedBlob::Nowhere {
            *shared.lock().await = BlobState::Held { by: repository.clone(), at: Instant::now() };
        }
        Ok(pushed)
    }

    async fn mount_or_upload(
        &self,
        source: &ImportSource,
        repository: &RepositoryName,
        digest: &Digest,
        from: Option<&RepositoryName>,
    ) -> anyhow::Result<PushedBlob> {
        let _turn = source.transfers.acquire().await;
        let query = from.map(|from| format!("&from={from}")).unwrap_or_default();
        let start = source.path(format!("/v2/{repository}/blobs/uploads/?mount={digest}{query}"), source.terms(None));
        let pushed = api::with_retries(async || {
            let started = self.request(Method::POST, &start, |request| request).await?;
            match started.status() {
                StatusCode::CREATED => Ok(PushedBlob::Present),
                _ => self.upload(source, repository, digest, &started).await,
            }
        });
        pushed.await.map_err(|error| match &source.provider {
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
        let (sent, mut progress) = watch::channel(());
        let sender = sent.clone();
        let bytes = bytes.inspect_ok(move |_| sender.send_replace(()));
        let separator = if location.contains('?') { '&' } else { '?' };
        let upload = source.path(format!("{location}{separator}digest={digest}"), source.terms(None));
        let put = self.request(Method::PUT, &upload, |request| {
            request
                .header(CONTENT_TYPE, "application/octet-stream")
                .body(Body::wrap_stream(bytes))
                .timeout(UPLOAD_TIMEOUT)
        });
        // `sent` keeps the channel open after the last piece.
        let silence = async { while timeout(UPLOAD_SILENCE_MAX, progress.changed()).await.is_ok() {} };
        let put = tokio::select! {
            put = put => put.map(|_| PushedBlob::Uploaded),
            () = silence => Err(Failure::Temporary(anyhow!("the upload of {digest} makes no progress"))),
        };
        // Then the error of the upload would blame the wrong side.
        match interrupted.lock().take() {
            Some(reason) => Err(Failure::Temporary(anyhow!("{} interrupted {digest}: {reason}", source.provider))),
            None => put,
        }
    }
}

/// The path for the rest of an upload.
fn location(started: &Response) -> anyhow::Result<String> {
    let location = started.headers().get(LOCATION).and_then(|location| location.to_str().ok());
    let url = started.url().join(location.context("the node did not say where to upload")?)?;
    Ok(url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path())))
}
