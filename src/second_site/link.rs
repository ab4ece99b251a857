//! Sends requests to the other site.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use flotilla_raft::level;
use flotilla_raft::network::ConnectionFailure;
use flotilla_raft::second_site::{FollowRecord, HistoryMark, PrimaryPosition};
use flotilla_raft::{Actor, DocumentName, RepositoryName};
use flotilla_storage::Digest;
use parking_lot::Mutex;
use reqwest::header::{ACCEPT, RANGE};
use reqwest::redirect::Policy;
use reqwest::{ClientBuilder, Method, RequestBuilder, Response};
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use uuid::Uuid;

use super::error::FollowError;
use super::failure::FailedRequest;
use super::protocol::{
    FormerAnswers, FormerItems, OfferedChanges, OfferedDocuments, OfferedInventory, ReplicaQuery, SiteInfo, SiteTerms,
    TOO_OLD,
};
use super::status::FollowStatus;
use crate::documents::authorities;
use crate::documents::follow::Follow;
use crate::process::blocking::blocking;
use crate::process::outgoing::{self, NoLinkLocal};
use crate::registry::other_clusters::replicas::ReplicaReport;
use crate::values::{lenient, secret_file, text};

/// How long a connection may take to open.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a connection may be silent.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);

/// The largest response that is not a blob, in bytes.
const RESPONSE_MAX: usize = 64 << 20;

/// What a replica tells its primary with each request.
#[derive(Default)]
struct ReplicaProgress {
    /// How far the replica is behind; `None` for a site that only asks who leads.
    lag_seconds: Option<u64>,
    /// The revision of the primary that the replica's tags equal, if any.
    revision: Option<u64>,
    /// The revision of the primary up to which its blocks have been copied.
    blocks_revision: u64,
    /// The [`ReportRequest::revision`] that the last report has answered.
    reported: u64,
}

/// The primary's latest request for reports from its replicas.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ReportRequest {
    /// The id of the primary's cluster.
    pub(super) cluster: Uuid,
    /// The revision at which the primary last asked for reports; 0 if it never has.
    pub(super) revision: u64,
}

/// The account with which this site logs in at the other one.
struct SiteLogin {
    name: String,
    token: String,
}

/// The HTTP client for the other site of one `follow` document.
pub(super) struct SiteLink {
    pub(super) follow: Arc<Follow>,
    /// The id of this cluster.
    pub(super) own: Uuid,
    /// The level of this cluster's state.
    pub(super) level: u32,
    /// The id that the other cluster must have; `None` accepts any cluster.
    pub(super) primary: Option<Uuid>,
    /// The latest point that must be part of the other cluster's history. It is only updated while `primary` is set.
    known: Mutex<Option<HistoryMark>>,
    /// The request for reports in the last answer.
    report_request: Mutex<Option<ReportRequest>>,
    report_request_changed: Notify,
    progress: Mutex<ReplicaProgress>,
    /// The file with the login.
    credentials: Option<PathBuf>,
    http: reqwest::Client,
    /// The URL to try first, modulo the number of URLs. Each failure moves it to the next one.
    url_index: AtomicUsize,
}

impl SiteLink {
    /// Creates the client, without connecting yet.
    ///
    /// # Errors
    /// Fails if the `ca` of the document is invalid.
    pub(super) async fn new(follow: Arc<Follow>, own: Uuid, level: u32, secrets_dir: &Path) -> anyhow::Result<Self> {
        let authorities = authorities::certificates(follow.ca.as_deref())?;
        let configure = |builder: ClientBuilder| {
            builder
                .redirect(Policy::none())
                .dns_resolver(Arc::new(NoLinkLocal))
                .connect_timeout(CONNECT_TIMEOUT)
                .read_timeout(SILENCE_TIMEOUT)
        };
        let http = blocking(move || outgoing::client(authorities, configure)).await??;
        let credentials = follow.credentials_file.as_ref().map(|name| secrets_dir.join("follow").join(name));
        Ok(Self {
            follow,
            own,
            level,
            primary: None,
            known: Mutex::default(),
            report_request: Mutex::default(),
            report_request_changed: Notify::new(),
            progress: Mutex::default(),
            credentials,
            http,
            url_index: AtomicUsize::new(0),
        })
    }

    /// Makes all further requests demand the cluster and the history that a record has followed.
    pub(super) fn require_primary_of(&mut self, record: &FollowRecord) {
        self.primary = record.primary;
        *self.known.get_mut() = record.standing.known;
    }

    /// The latest point in the history of the primary that any answer has come from.
    pub(super) fn known(&self) -> Option<HistoryMark> {
        *self.known.lock()
    }

    /// The primary's latest request for reports; `None` before its first answer.
    pub(super) fn report_request(&self) -> Option<ReportRequest> {
        *self.report_request.lock()
    }

    /// Waits until [`Self::report_request`] has changed since the last call, but at most for `limit`.
    pub(super) async fn wait_for_report_request(&self, limit: Duration) {
        let _ = tokio::time::timeout(limit, self.report_request_changed.notified()).await;
    }

    /// Makes the next requests say that the primary's blocks have been copied up to this revision.
    pub(super) fn set_blocks_revision(&self, revision: u64) {
        self.progress.lock().blocks_revision = revision;
    }

    /// Makes the next requests report this revision and lag.
    pub(super) fn set_status(&self, status: &FollowStatus) {
        let mut progress = self.progress.lock();
        progress.lag_seconds = Some(status.lag_seconds);
        progress.revision = status.revision;
    }

    /// Asks the other site to describe itself. It refuses if `position` is not part of its history.
    pub(super) async fn site(&self, position: Option<PrimaryPosition>) -> Result<SiteInfo, FollowError> {
        self.accept(self.site_at_any_level(position).await?)
    }

    /// As [`Self::site`], but the other site may be too old for replication.
    pub(super) async fn site_at_any_level(&self, position: Option<PrimaryPosition>) -> Result<SiteInfo, FollowError> {
        self.get_json("site", position, &[]).await
    }

    /// Keeps the terms of the other site, or refuses it if it is too old.
    pub(super) fn accept(&self, site: SiteInfo) -> Result<SiteInfo, FollowError> {
        self.remember_terms(site.cluster, &site.terms)?;
        Ok(site)
    }

    /// Asks for the changes after a position. With `may_wait`, the primary waits a few seconds for something new.
    pub(super) async fn changes(&self, after: PrimaryPosition, may_wait: bool) -> Result<OfferedChanges, FollowError> {
        let asked = self.report_request().map_or(0, |request| request.revision);
        let mut query = self.query(Some(after));
        if !may_wait {
            // The primary only waits while `documents` equals its own value.
            query.documents = None;
        }
        let fill = |request: RequestBuilder| request.query(&query).query(&[("asked", asked)]);
        let response = self.send(Method::GET, "api/v1/source/changes", fill).await?;
        let changes: OfferedChanges = parse_json(response).await?;
        self.remember_terms(self.primary.unwrap_or_default(), &changes.terms)?;
        Ok(changes)
    }

    /// Fetches the texts of the named documents, or lists all documents if `names` is empty.
    pub(super) async fn documents(&self, names: &[DocumentName]) -> Result<OfferedDocuments, FollowError> {
        let query = Vec::from_iter(names.iter().map(|name| ("name", name.to_string())));
        let mut documents: OfferedDocuments = self.get_json("documents", None, &query).await?;
        documents.digests.extend(documents.retention.take().unwrap_or_default());
        self.remember_mark(documents.known);
        Ok(documents)
    }

    /// Asks whether the other site offers any image for one entry of `repositories`.
    pub(super) async fn has_images(&self, pattern: &str) -> Result<bool, FollowError> {
        let query = ReplicaQuery { repositories: pattern.to_owned(), ..self.query(None) };
        let response = self.send(Method::GET, "api/v1/source/inventory", |request| request.query(&query)).await?;
        let OfferedInventory { entries } = parse_json(response).await?;
        Ok(!entries.is_empty())
    }

    /// Asks the other site which of some images and documents it has had.
    pub(super) async fn has_had(&self, items: &FormerItems) -> Result<FormerAnswers, FollowError> {
        let query = self.query(None);
        let fill = |request: RequestBuilder| request.query(&query).json(items);
        let response = self.send(Method::POST, "api/v1/source/former", fill).await?;
        let answers: FormerAnswers = parse_json(response).await?;
        if answers.images.len() != items.images.len() || answers.documents.len() != items.documents.len() {
            return Err(FollowError::Temporary(
                "the primary has sent a list that does not match the request".to_owned(),
            ));
        }
        Ok(answers)
    }

    /// Sends a report that answers the primary's request from the revision `asked`.
    pub(super) async fn report(&self, report: &ReplicaReport, asked: u64) -> Result<(), FollowError> {
        let query = ReplicaQuery { reported: Some(asked), ..self.query(None) };
        self.send(Method::PUT, "api/v1/source/report", |request| request.query(&query).json(report)).await?;
        self.progress.lock().reported = asked;
        Ok(())
    }

    /// Tells the former primary that this site has taken over.
    pub(super) async fn announce_take_over(&self, number: u64) -> Result<(), FollowError> {
        let query = self.query(None);
        let fill = |request: RequestBuilder| request.query(&query).query(&[("number", number)]);
        self.send(Method::POST, "api/v1/source/take-over", fill).await.map(drop)
    }

    /// Sends a GET request to a route below `/api/v1/source/`, with `more` query parameters, and parses the response.
    pub(super) async fn get_json<T: DeserializeOwned + Send + 'static>(
        &self,
        route: &str,
        position: Option<PrimaryPosition>,
        more: &[(&str, String)],
    ) -> Result<T, FollowError> {
        let query = self.query(position);
        let fill = |request: RequestBuilder| request.query(&query).query(more);
        let response = self.send(Method::GET, &format!("api/v1/source/{route}"), fill).await?;
        parse_json(response).await
    }

    /// The query parameters that every request to `/api/v1/source/` carries.
    fn query(&self, position: Option<PrimaryPosition>) -> ReplicaQuery {
        let known = self.known();
        let progress = self.progress.lock();
        ReplicaQuery {
            replica: self.own,
            repositories: self.follow.scope.0.join(","),
            accounts: self.follow.copies_accounts,
            primary: self.primary,
            revision: position.map(|position| position.revision),
            changed_ms: position.map(|position| position.changed_ms),
            level: Some(self.level),
            known_revision: known.map(|known| known.position.revision),
            known_ms: known.map(|known| known.position.changed_ms),
            known_era: known.map(|known| known.era),
            lag: progress.lag_seconds,
            reached: progress.revision,
            documents: Some(progress.blocks_revision),
            reported: Some(progress.reported),
        }
    }

    /// Keeps the request for reports and the history mark from an answer, unless the other site is too old.
    fn remember_terms(&self, cluster: Uuid, terms: &SiteTerms) -> Result<(), FollowError> {
        if terms.level < level::FLOOR {
            return Err(FollowError::Denied(format!("the site at `urls` {TOO_OLD}")));
        }
        let request = Some(ReportRequest { cluster, revision: terms.asked });
        let former = std::mem::replace(&mut *self.report_request.lock(), request);
        if request != former {
            self.report_request_changed.notify_one();
        }
        self.remember_mark(Some(terms.mark));
        Ok(())
    }

    /// Keeps the history mark from an answer, if it is later than the known one.
    fn remember_mark(&self, mark: Option<HistoryMark>) {
        let Some(mark) = mark else { return };
        let mut known = self.known.lock();
        let is_later = known.is_none_or(|known| mark.position.revision > known.position.revision);
        if self.primary.is_some() && is_later {
            *known = Some(mark);
        }
    }

    /// Requests a manifest through the Distribution API. The caller reads the body.
    pub(super) async fn manifest(&self, repository: &RepositoryName, digest: &Digest) -> Result<Response, FollowError> {
        self.send(Method::GET, &format!("v2/{repository}/manifests/{digest}"), |request| request.header(ACCEPT, "*/*"))
            .await
    }

    /// Requests a blob from `offset` on. The caller reads the body, which begins at 0 unless the status is 206.
    pub(super) async fn blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        offset: u64,
    ) -> Result<Response, FollowError> {
        let fill = |request: RequestBuilder| {
            if offset > 0 { request.header(RANGE, format!("bytes={offset}-")) } else { request }
        };
        self.send(Method::GET, &format!("v2/{repository}/blobs/{digest}"), fill).await
    }

    /// Sends a request, which `fill` completes. Tries each URL once, beginning with the one that worked last.
    async fn send(
        &self,
        method: Method,
        path: &str,
        fill: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, FollowError> {
        let login = self.login().await.map_err(|error| FollowError::Denied(format!("{error:#}")))?;
        let urls = &self.follow.urls;
        let first = self.url_index.load(Ordering::Relaxed);
        let mut reason = String::new();
        for index in first..first + urls.len() {
            let site = urls[index % urls.len()].origin().ascii_serialization();
            let mut request = fill(self.http.request(method.clone(), format!("{site}/{path}")));
            if let Some(SiteLogin { name, token }) = &login {
                request = request.basic_auth(name, Some(token));
            }
            let failed =
                FailedRequest { site: &site, own: self.own, primary: self.primary, has_login: login.is_some() };
            reason = match request.send().await {
                Ok(response) if response.status().is_success() => return Ok(response),
                Ok(response) => match error_of_response(&failed, response).await {
                    FollowError::Temporary(reason) => reason,
                    error => return Err(error),
                },
                Err(error) => failed.unanswered(&ConnectionFailure::of(&error.without_url())),
            };
            self.url_index.fetch_max(index + 1, Ordering::Relaxed);
        }
        Err(FollowError::Temporary(reason))
    }

    /// Reads the login from its file. That happens for each request, so a new token takes effect at once.
    async fn login(&self) -> anyhow::Result<Option<SiteLogin>> {
        let Some(file) = self.credentials.clone() else { return Ok(None) };
        blocking(move || read_login(&file)).await?.map(Some)
    }
}

/// Checks the file with the login for another site. Does blocking I/O.
pub(crate) fn check_site_login(file: &Path) -> anyhow::Result<()> {
    read_login(file).map(drop)
}

/// Reads a file with the single line `ROBOT:TOKEN`, which may begin with `robot:`. Does blocking I/O.
fn read_login(file: &Path) -> anyhow::Result<SiteLogin> {
    let text = secret_file::read(file)?;
    let line = text::bare(text.trim());
    // Without a second colon, `robot` is the name itself.
    let line = match Actor::parse(line) {
        Actor::Robot(rest) if rest.contains(':') => rest,
        _ => line,
    };
    let parts = if line.contains('\n') { None } else { line.split_once(':') };
    let (name, token) = parts.with_context(|| format!("{}: expected ROBOT:TOKEN, in one line", file.display()))?;
    Ok(SiteLogin { name: name.trim().to_owned(), token: token.trim().to_owned() })
}

/// Reads an error response of the other site.
async fn error_of_response(failed: &FailedRequest<'_>, response: Response) -> FollowError {
    let status = response.status();
    let headers = response.headers().clone();
    let body = lenient::json(&read_response(response).await.unwrap_or_default());
    failed.refused(status, &headers, &body)
}

async fn parse_json<T: DeserializeOwned + Send + 'static>(response: Response) -> Result<T, FollowError> {
    let body = read_response(response).await?;
    let parsed = blocking(move || serde_json::from_slice(&body)).await?;
    Ok(parsed.context("the other site has sent an unexpected response: check `urls`, and any proxy on the way")?)
}

/// Reads the body of a response into memory, up to [`RESPONSE_MAX`] bytes.
pub(super) async fn read_response(mut response: Response) -> Result<Vec<u8>, FollowError> {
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
