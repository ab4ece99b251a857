//! Sends requests to the other site.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use flotilla_raft::RepositoryName;
use flotilla_raft::follow::SourcePosition;
use flotilla_raft::network::ConnectionFailure;
use flotilla_storage::Digest;
use reqwest::header::RANGE;
use reqwest::redirect::Policy;
use reqwest::{ClientBuilder, RequestBuilder, Response, StatusCode};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::error::FollowError;
use super::protocol::{FollowerQuery, SiteInfo};
use crate::blocking::blocking;
use crate::documents::authorities;
use crate::documents::follow::Follow;
use crate::outgoing::{self, NoLinkLocal};
use crate::values::{lenient, text};

/// How long a connection may take to open, and how long it may be silent.
const CONNECT_LIMIT: Duration = Duration::from_secs(10);
const SILENCE_LIMIT: Duration = Duration::from_secs(15);

/// The largest response that is not a blob, in bytes.
const RESPONSE_MAX: usize = 64 << 20;

/// The connection of one `follow` document.
pub(super) struct SiteLink {
    pub(super) follow: Arc<Follow>,
    /// The id of this cluster.
    pub(super) own: Uuid,
    /// The id that the other one must have.
    pub(super) source: Option<Uuid>,
    credentials: Option<PathBuf>,
    http: reqwest::Client,
    /// Counts failures, to go through the URLs.
    turn: AtomicUsize,
}

impl SiteLink {
    /// # Errors
    /// The `ca` of the document is invalid.
    pub(super) async fn new(follow: Arc<Follow>, own: Uuid, secrets_dir: &Path) -> anyhow::Result<Self> {
        let authorities = authorities::certificates(follow.ca.as_deref())?;
        let configure = |builder: ClientBuilder| {
            builder
                .redirect(Policy::none())
                .dns_resolver(Arc::new(NoLinkLocal))
                .connect_timeout(CONNECT_LIMIT)
                .read_timeout(SILENCE_LIMIT)
        };
        let http = blocking(move || outgoing::client(authorities, configure)).await??;
        let credentials = follow.credentials_file.as_ref().map(|name| secrets_dir.join("follow").join(name));
        Ok(Self { follow, own, source: None, credentials, http, turn: AtomicUsize::new(0) })
    }

    /// Describes the other site, whose history must include the `known` position.
    pub(super) async fn site(&self, known: Option<SourcePosition>) -> Result<SiteInfo, FollowError> {
        self.ask("site", known, &[]).await
    }

    /// Sends a request to one of the routes for followers.
    pub(super) async fn ask<T: DeserializeOwned + Send + 'static>(
        &self,
        route: &str,
        known: Option<SourcePosition>,
        more: &[(&str, String)],
    ) -> Result<T, FollowError> {
        let query = FollowerQuery {
            follower: self.own,
            repositories: self.follow.scope.0.join(","),
            accounts: self.follow.copies_accounts,
            source: self.source,
            revision: known.map(|known| known.revision),
            changed_ms: known.map(|known| known.changed_ms),
        };
        let body =
            whole(self.send(&format!("api/v1/source/{route}"), |request| request.query(&query).query(more)).await?)
                .await?;
        Ok(blocking(move || serde_json::from_slice(&body))
            .await?
            .context("the other site has sent an unexpected response: check `urls`")?)
    }

    /// Begins to read a blob at an offset. Unless the status is 206, it begins at 0.
    pub(super) async fn blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        offset: u64,
    ) -> Result<Response, FollowError> {
        let fill = |request: RequestBuilder| {
            if offset > 0 { request.header(RANGE, format!("bytes={offset}-")) } else { request }
        };
        self.send(&format!("v2/{repository}/blobs/{digest}"), fill).await
    }

    /// Tries each URL once, beginning with the one that worked last.
    async fn send(&self, path: &str, fill: impl Fn(RequestBuilder) -> RequestBuilder) -> Result<Response, FollowError> {
        let (login, urls) = (self.login().await?, &self.follow.urls);
        let (first, mut reason) = (self.turn.load(Ordering::Relaxed), String::new());
        for turn in first..first + urls.len() {
            let site = urls[turn % urls.len()].origin().ascii_serialization();
            let mut request = fill(self.http.get(format!("{site}/{path}")));
            if let Some((name, token)) = &login {
                request = request.basic_auth(name, Some(token));
            }
            reason = match request.send().await {
                Ok(response) if response.status().is_success() => return Ok(response),
                Ok(response) => match refusal(&site, response).await {
                    FollowError::Temporary(reason) => reason,
                    error => return Err(error),
                },
                Err(error) => match ConnectionFailure::of(&error.without_url()) {
                    failure @ ConnectionFailure::UnknownAuthority => {
                        format!(
                            "{site}: {}; put what `flotilla ca` prints there into `ca`",
                            outgoing::explain(&failure)
                        )
                    }
                    failure => format!("{site}: {failure}"),
                },
            };
            self.turn.fetch_max(turn + 1, Ordering::Relaxed);
        }
        Err(FollowError::Temporary(reason))
    }

    /// The file is read for each request, so a new token takes effect at once.
    async fn login(&self) -> anyhow::Result<Option<(String, String)>> {
        let Some(file) = self.credentials.clone() else { return Ok(None) };
        blocking(move || {
            let text = text::read(&file)?;
            let line = text::bare(text.trim());
            let line = line.strip_prefix("robot:").filter(|rest| rest.contains(':')).unwrap_or(line);
            let parts = line.split_once(':').filter(|_| !line.contains('\n'));
            let (name, token) =
                parts.with_context(|| format!("{}: expected ROBOT:TOKEN, in one line", file.display()))?;
            Ok(Some((name.trim().to_owned(), token.trim().to_owned())))
        })
        .await?
    }
}

async fn refusal(site: &str, response: Response) -> FollowError {
    let status = response.status();
    let body = lenient::json(&whole(response).await.unwrap_or_default());
    let field = |name: &str| body["errors"][0][name].as_str();
    // A proxy on the way may answer with any status.
    let Some(message) = field("message") else { return FollowError::Temporary(format!("{site} answers {status}")) };
    let reason = format!("{site} says: {message:.300}");
    match status {
        StatusCode::UNAUTHORIZED => FollowError::Denied(format!("{reason} (see `credentials_file`)")),
        StatusCode::FORBIDDEN => FollowError::Denied(reason),
        StatusCode::NOT_FOUND if matches!(field("code"), Some("MANIFEST_UNKNOWN" | "BLOB_UNKNOWN")) => {
            FollowError::Gone(reason)
        }
        StatusCode::NOT_FOUND => {
            FollowError::Temporary(format!("{site} cannot be followed: it must run Flotilla 0.14 or later"))
        }
        StatusCode::GONE => FollowError::Gap,
        StatusCode::PRECONDITION_FAILED => FollowError::Undecidable(reason),
        _ => FollowError::Temporary(reason),
    }
}

/// Reads a response into memory.
pub(super) async fn whole(mut response: Response) -> Result<Vec<u8>, FollowError> {
    let mut body = Vec::new();
    while let Some(piece) = response.chunk().await.map_err(interrupted)? {
        body.extend_from_slice(&piece);
        if body.len() > RESPONSE_MAX {
            return Err(FollowError::Temporary(format!(
                "a response of the other site has more than {RESPONSE_MAX} bytes"
            )));
        }
    }
    Ok(body)
}

/// The error for a response that has broken off.
pub(super) fn interrupted(error: reqwest::Error) -> FollowError {
    FollowError::Temporary(format!("a transfer was interrupted: {}", ConnectionFailure::of(&error.without_url())))
}
