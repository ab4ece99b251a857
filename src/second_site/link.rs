//! Sends requests to the other site.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use flotilla_raft::network::ConnectionFailure;
use flotilla_raft::second_site::{FollowRecord, HistoryMark, SourcePosition};
use flotilla_raft::{DocumentName, RepositoryName};
use flotilla_storage::Digest;
use parking_lot::Mutex;
use reqwest::header::{ACCEPT, RANGE};
use reqwest::redirect::Policy;
use reqwest::{ClientBuilder, Method, RequestBuilder, Response, StatusCode};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::error::FollowError;
use super::protocol::{FollowerQuery, FormerAnswers, FormerItems, SiteInfo, SiteTerms, SourceChanges, SourceDocuments};
use super::status::FollowStatus;
use crate::documents::authorities;
use crate::documents::follow::Follow;
use crate::process::blocking::blocking;
use crate::process::outgoing::{self, NoLinkLocal};
use crate::registry::other_clusters::followers::FollowerReport;
use crate::values::{lenient, text};

/// How long a connection may take to open, and how long it may be silent.
const CONNECT_LIMIT: Duration = Duration::from_secs(10);
const SILENCE_LIMIT: Duration = Duration::from_secs(15);

/// The largest response that is not a blob, in bytes.
const RESPONSE_MAX: usize = 64 << 20;

/// What a follower tells its source with each request.
#[derive(Default)]
pub(super) struct FollowerProgress {
    /// `None` for a site that only asks who leads.
    lag_seconds: Option<u64>,
    revision: Option<u64>,
    /// The revision of the source at which documents had last changed when its blocks were taken.
    pub(super) blocks: u64,
    /// The revision at which the source had last asked for a report when one was sent.
    reported: u64,
}

/// The connection of one `follow` document.
pub(super) struct SiteLink {
    pub(super) follow: Arc<Follow>,
    /// The id of this cluster.
    pub(super) own: Uuid,
    /// The level of its state.
    level: u32,
    /// The id that the other one must have.
    pub(super) source: Option<Uuid>,
    /// The latest point that must be part of its history. Only kept together with `source`.
    known: Mutex<Option<HistoryMark>>,
    /// The id of the other cluster, and the revision at which it last asked for reports.
    report_request: Mutex<Option<(Uuid, u64)>>,
    progress: Mutex<FollowerProgress>,
    credentials: Option<PathBuf>,
    http: reqwest::Client,
    /// Counts failures, to go through the URLs.
    turn: AtomicUsize,
}

impl SiteLink {
    /// # Errors
    /// The `ca` of the document is invalid.
    pub(super) async fn new(follow: Arc<Follow>, own: Uuid, level: u32, secrets_dir: &Path) -> anyhow::Result<Self> {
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
        Ok(Self {
            follow,
            own,
            level,
            source: None,
            known: Mutex::default(),
            report_request: Mutex::default(),
            progress: Mutex::default(),
            credentials,
            http,
            turn: AtomicUsize::new(0),
        })
    }

    /// Only accepts answers from the cluster and the history that a record has followed.
    pub(super) fn expect(&mut self, record: &FollowRecord) {
        self.source = record.source;
        *self.known.get_mut() = record.standing.known;
    }

    /// The latest point in the history of the source that any answer has come from.
    pub(super) fn known(&self) -> Option<HistoryMark> {
        *self.known.lock()
    }

    /// The id of the other cluster, and the revision at which it last asked for reports; `None` if it is not known to take any.
    pub(super) fn report_request(&self) -> Option<(Uuid, u64)> {
        *self.report_request.lock()
    }

    /// Changes what the next requests say.
    pub(super) fn tell(&self, change: impl FnOnce(&mut FollowerProgress)) {
        change(&mut self.progress.lock());
    }

    /// Lets the next requests say where this follower is.
    pub(super) fn tell_status(&self, status: &FollowStatus) {
        let mut progress = self.progress.lock();
        progress.lag_seconds = Some(status.lag_seconds);
        progress.revision = status.revision;
    }

    /// Describes the other site, whose history must include the `position`.
    pub(super) async fn site(&self, position: Option<SourcePosition>) -> Result<SiteInfo, FollowError> {
        let site: SiteInfo = self.ask("site", position, &[]).await?;
        self.note(site.cluster, site.terms.as_ref());
        Ok(site)
    }

    /// The changes after a position. If it `may_wait`, the source only answers once there is something new.
    pub(super) async fn changes(&self, after: SourcePosition, may_wait: bool) -> Result<SourceChanges, FollowError> {
        let asked = self.report_request().map_or(0, |(_, asked)| asked);
        let mut query = self.query(Some(after));
        if !may_wait {
            query.documents = None;
        }
        let fill = |request: RequestBuilder| request.query(&query).query(&[("asked", asked)]);
        let changes: SourceChanges = parsed(self.send(Method::GET, "api/v1/source/changes", fill).await?).await?;
        self.note(self.source.unwrap_or_default(), changes.terms.as_ref());
        Ok(changes)
    }

    /// Lists the documents, or fetches those with these names.
    pub(super) async fn documents(&self, names: &[DocumentName]) -> Result<SourceDocuments, FollowError> {
        let query = Vec::from_iter(names.iter().map(|name| ("name", name.to_string())));
        let documents: SourceDocuments = self.ask("documents", None, &query).await?;
        self.note_mark(documents.known);
        Ok(documents)
    }

    /// Asks which of some things the other site has had.
    pub(super) async fn had(&self, items: &FormerItems) -> Result<FormerAnswers, FollowError> {
        let query = self.query(None);
        let fill = |request: RequestBuilder| request.query(&query).json(items);
        let answers: FormerAnswers = parsed(self.send(Method::POST, "api/v1/source/former", fill).await?).await?;
        if answers.images.len() != items.images.len() || answers.documents.len() != items.documents.len() {
            return Err(FollowError::Temporary(
                "the source has sent a list that does not match the request".to_owned(),
            ));
        }
        Ok(answers)
    }

    /// Sends a report, which was made after the source had asked for one at this revision.
    pub(super) async fn report(&self, report: &FollowerReport, asked: u64) -> Result<(), FollowError> {
        let query = FollowerQuery { reported: Some(asked), ..self.query(None) };
        self.send(Method::PUT, "api/v1/source/report", |request| request.query(&query).json(report)).await?;
        self.progress.lock().reported = asked;
        Ok(())
    }

    /// Sends a request to one of the routes for followers.
    pub(super) async fn ask<T: DeserializeOwned + Send + 'static>(
        &self,
        route: &str,
        position: Option<SourcePosition>,
        more: &[(&str, String)],
    ) -> Result<T, FollowError> {
        let query = self.query(position);
        let fill = |request: RequestBuilder| request.query(&query).query(more);
        parsed(self.send(Method::GET, &format!("api/v1/source/{route}"), fill).await?).await
    }

    fn query(&self, position: Option<SourcePosition>) -> FollowerQuery {
        let known = self.known();
        let progress = self.progress.lock();
        FollowerQuery {
            follower: self.own,
            repositories: self.follow.scope.0.join(","),
            accounts: self.follow.copies_accounts,
            source: self.source,
            revision: position.map(|position| position.revision),
            changed_ms: position.map(|position| position.changed_ms),
            level: Some(self.level),
            known_revision: known.map(|known| known.position.revision),
            known_ms: known.map(|known| known.position.changed_ms),
            known_era: known.map(|known| known.era),
            lag: progress.lag_seconds,
            reached: progress.revision,
            documents: Some(progress.blocks),
            reported: Some(progress.reported),
        }
    }

    fn note(&self, cluster: Uuid, terms: Option<&SiteTerms>) {
        *self.report_request.lock() = terms.map(|terms| (cluster, terms.asked));
        self.note_mark(terms.map(|terms| terms.mark));
    }

    fn note_mark(&self, mark: Option<HistoryMark>) {
        let mut known = self.known.lock();
        if self.source.is_some() && mark.map(|it| it.position.revision) > known.map(|it| it.position.revision) {
            *known = mark;
        }
    }

    /// Begins to read a manifest as it is pulled.
    pub(super) async fn manifest(&self, repository: &RepositoryName, digest: &Digest) -> Result<Response, FollowError> {
        self.send(Method::GET, &format!("v2/{repository}/manifests/{digest}"), |request| request.header(ACCEPT, "*/*"))
            .await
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
        self.send(Method::GET, &format!("v2/{repository}/blobs/{digest}"), fill).await
    }

    /// Tries each URL once, beginning with the one that worked last.
    async fn send(
        &self,
        method: Method,
        path: &str,
        fill: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, FollowError> {
        let login = self.login().await.map_err(|error| FollowError::Denied(format!("{error:#}")))?;
        let urls = &self.follow.urls;
        let first = self.turn.load(Ordering::Relaxed);
        let mut reason = String::new();
        for turn in first..first + urls.len() {
            let site = urls[turn % urls.len()].origin().ascii_serialization();
            let mut request = fill(self.http.request(method.clone(), format!("{site}/{path}")));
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
        StatusCode::FORBIDDEN | StatusCode::CONFLICT => FollowError::Denied(reason),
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

async fn parsed<T: DeserializeOwned + Send + 'static>(response: Response) -> Result<T, FollowError> {
    let body = whole(response).await?;
    let parsed = blocking(move || serde_json::from_slice(&body)).await?;
    Ok(parsed.context("the other site has sent an unexpected response: check `urls`")?)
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
