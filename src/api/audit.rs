//! The HTTP API for the audit logs of all nodes.

use actix_web::{HttpRequest, HttpResponse, get, web};
use clap::ValueEnum as _;
use flotilla_raft::{DocumentKind, DocumentName};
use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use super::documents::{owners, refused};
use crate::access::Client;
use crate::access::audit::{
    AuditAction, AuditCompleteness, AuditFilter, AuditGap, AuditPage, AuditRecord, AuditScope, CSV_HEADER,
    ClusterCoverage, FOUND_MAX, NewestRecords, SearchError, csv_remark,
};
use crate::documents::access::Permission;
use crate::documents::teams::Teams;
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::{client, query, query_all};
use crate::node::Node;
use crate::node::auditing::Auditing;
use crate::values::timestamp::{now, now_ms, rfc3339};
use crate::values::{duration, patterns};

/// The most searches for one download, and the size in bytes at which it ends earlier.
const EXPORT_PAGES_MAX: usize = 10;
const EXPORT_MAX: usize = 8 << 20;

/// Records of all nodes.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct AuditRecords {
    /// The newest records that match, the oldest first.
    pub(crate) records: Vec<AuditRecord<'static>>,
    /// Whether older matching records were left out, because there are too many.
    pub(crate) is_cut: bool,
    /// If so: the value of `until` for the next page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) next_until: Option<String>,
    /// The names of nodes that did not answer, so their reads and their latest changes are missing.
    pub(crate) unreachable: Vec<String>,
    /// From when the result is complete, and what may be missing.
    pub(crate) completeness: AuditCompleteness,
}

/// What the pages of a search have said about missing records, so that nothing is said twice.
#[derive(Default)]
pub(crate) struct ToldGaps {
    gaps: Vec<AuditGap>,
    /// A sentence for each gap.
    pub(crate) sentences: Vec<String>,
}

impl ToldGaps {
    /// Adds the gaps of a page, and returns the sentences that are new.
    pub(crate) fn add(&mut self, page: &AuditRecords) -> &[String] {
        let known = self.sentences.len();
        for gap in &page.completeness.gaps {
            if !self.gaps.iter().any(|told| told.repeats(gap)) {
                self.sentences.push(gap.sentence.clone());
                self.gaps.push(gap.clone());
            }
        }
        &self.sentences[known..]
    }

    /// A page as lines under [`CSV_HEADER`], the newest first, after a remark for each new gap.
    pub(crate) fn csv_lines(&mut self, page: &AuditRecords) -> Vec<String> {
        let remarks = self.add(page).iter().map(|sentence| csv_remark(sentence));
        remarks.chain(page.records.iter().rev().map(AuditRecord::to_csv)).collect()
    }
}

/// The parameters of a search, as the client has written them.
#[derive(Debug, Clone, Default)]
pub(crate) struct AuditQuery {
    pub(crate) since: Option<String>,
    pub(crate) until: Option<String>,
    pub(crate) who: Option<String>,
    pub(crate) repository: Option<String>,
    pub(crate) digests: Vec<String>,
    pub(crate) action: Option<String>,
    pub(crate) only_changes: bool,
    /// The most records on a page.
    pub(crate) limit: Option<usize>,
}

impl AuditQuery {
    /// Reads the query of a request.
    ///
    /// # Errors
    /// `changes` or `limit` is invalid. A search checks the others.
    pub(crate) fn of(request: &HttpRequest) -> Result<Self, HttpError> {
        // Web forms also send the parameters that are empty.
        let parameter = |name| query(request, name).filter(|text| !text.is_empty()).map(|text| text.into_owned());
        let only_changes = parameter("changes").map_or(Ok(false), |text| text.parse());
        let limit = match parameter("limit").map(|text| text.parse::<usize>()) {
            None => None,
            Some(Ok(limit @ 1..=FOUND_MAX)) => Some(limit),
            Some(_) => return Err(refused(format_args!("limit must be a number from 1 to {FOUND_MAX}"))),
        };
        Ok(Self {
            since: parameter("since"),
            until: parameter("until"),
            who: parameter("who"),
            repository: parameter("repository"),
            digests: query_all(request, "digest").into_iter().map(|text| text.into_owned()).collect(),
            action: parameter("action"),
            only_changes: only_changes.map_err(|_| refused("changes must be true or false"))?,
            limit,
        })
    }

    /// The query of a request for this search.
    pub(crate) fn encoded(&self) -> String {
        let limit = self.limit.map(|limit| limit.to_string());
        let mut encoded = form_urlencoded::Serializer::new(String::new());
        for (name, value) in [
            ("since", self.since.as_deref()),
            ("until", self.until.as_deref()),
            ("who", self.who.as_deref()),
            ("repository", self.repository.as_deref()),
            ("action", self.action.as_deref()),
            ("changes", self.only_changes.then_some("true")),
            ("limit", limit.as_deref()),
        ] {
            if let Some(value) = value {
                encoded.append_pair(name, value);
            }
        }
        for digest in &self.digests {
            encoded.append_pair("digest", digest);
        }
        encoded.finish()
    }

    fn filter(&self, scope: Option<AuditScope>) -> Result<AuditFilter, HttpError> {
        let repository = self.repository.as_deref().map(patterns::filter).transpose();
        let action = self.action.as_deref().map(|name| AuditAction::from_str(name, false)).transpose();
        let mut digests = Vec::new();
        for text in &self.digests {
            digests.push(text.parse::<Digest>()?.to_string());
        }
        Ok(AuditFilter {
            digests,
            since: time("since", self.since.as_deref())?.unwrap_or_default(),
            until: time("until", self.until.as_deref())?,
            who: self.who.clone(),
            repository: repository.map_err(|error| refused(format_args!("repository: {error}")))?,
            action: action.map_err(|_| refused("action must be read, write or refused"))?,
            only_changes: self.only_changes,
            scope,
        })
    }
}

/// A time or a duration in the form that records have, because times are compared as text.
fn time(name: &str, text: Option<&str>) -> Result<Option<String>, HttpError> {
    let Some(text) = text else { return Ok(None) };
    match (duration::since_epoch(text), duration::parse(text)) {
        (Ok(time), _) => Ok(Some(rfc3339(time.as_millis() as u64))),
        (_, Ok(ago)) => Ok(Some(rfc3339(now().saturating_sub(ago).as_millis() as u64))),
        _ => Err(refused(format_args!("{name} must be a time such as 2026-12-17T08:00:00Z, or a duration such as 1h"))),
    }
}

/// Searches the audit logs of all nodes. Returns up to 1,000 records.
///
/// Owners without the permission `audit` get what concerns their teams.
#[cfg_attr(test, utoipa::path(
    params(
        ("since" = Option<String>, Query, description = "Only requests that ended after this time, in RFC 3339 format, or within a duration such as `1h`"),
        ("until" = Option<String>, Query, description = "Only requests that ended before this time"),
        ("who" = Option<String>, Query, description = "Only requests of this client, such as `user:alice`"),
        ("repository" = Option<String>, Query, description = "Only requests for repositories that match this glob"),
        ("digest" = Option<String>, Query, description = "Only requests for this manifest or blob, also by a tag. May be repeated"),
        ("action" = Option<String>, Query, description = "`read`, `write` or `refused`: only requests of this kind"),
        ("changes" = Option<bool>, Query, description = "Only requests that have changed something, or may have"),
        ("limit" = Option<u64>, Query, description = "Return fewer records. Those with the same time always stay on one page"),
    ),
    responses((status = 200, body = AuditRecords)),
))]
#[get("/api/v1/audit")]
pub(super) async fn search_audit(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    Ok(HttpResponse::Ok().json(search_all(&node, &client, &AuditQuery::of(&request)?).await?))
}

/// Searches the audit logs of all nodes for what a client may see. Each record has its sentence.
///
/// # Errors
/// A parameter is invalid, or this node cannot read its log.
pub(crate) async fn search_all(node: &Node, client: &Client, asked: &AuditQuery) -> Result<AuditRecords, HttpError> {
    search_within(node, client.confined_to(Permission::Audit).as_ref(), asked).await
}

/// As [`search_all`], for what concerns some teams, or for everything. The caller must have checked that the client may
/// see it.
///
/// # Errors
/// A parameter is invalid, or this node cannot read its log.
pub(crate) async fn search_within(
    node: &Node,
    teams: Option<&Teams>,
    asked: &AuditQuery,
) -> Result<AuditRecords, HttpError> {
    let wanted = asked.filter(scope_of(node, teams).await?)?;
    let limit = asked.limit.unwrap_or(FOUND_MAX);
    let mut newest = NewestRecords::new(limit);

    let members = node.consensus.members();
    let own = node.consensus.node_id();
    // Without this parameter, a node of the previous release leaves out its copies of changes.
    let encoded = format!("{}&copies=true", asked.encoded());
    let searches = members
        .iter()
        .filter(|member| member.id != own)
        .map(async |member| (&member.record.name, node.peers.audit_page(member, &encoded, &wanted.scope).await));
    let (here, mut pages) = futures::join!(search(node, wanted.clone(), limit), futures::future::join_all(searches));
    pages.push((&node.config.name, Ok(here?)));
    let mut coverage = ClusterCoverage::default();
    for (name, found) in pages {
        match found {
            Ok(mut page) => {
                match page.coverage.take() {
                    Some(answer) => coverage.answers.push(answer),
                    None => coverage.not_recording.push(name.clone()),
                }
                newest.add_page(page);
            }
            Err(error) => {
                tracing::debug!(%error, "a node did not search its audit log");
                coverage.unreachable.push(name.clone());
            }
        }
    }

    let AuditPage { mut records, next_until, .. } = newest.into_page();
    for record in &mut records {
        record.sentence = Some(record.to_sentence());
    }
    let unreachable = coverage.unreachable.clone();
    let completeness = coverage.completeness(&wanted, now_ms());
    Ok(AuditRecords { records, is_cut: next_until.is_some(), next_until, unreachable, completeness })
}

/// The result of a search as CSV, the newest record first. If there are too many, the last line says so.
///
/// # Errors
/// A parameter is invalid, or this node cannot read its log.
pub(crate) async fn export_csv(node: &Node, client: &Client, asked: &AuditQuery) -> Result<String, HttpError> {
    let mut asked = AuditQuery { limit: None, ..asked.clone() };
    let mut csv = format!("{CSV_HEADER}\n");
    let mut told = ToldGaps::default();
    for _ in 0..EXPORT_PAGES_MAX {
        let found = search_all(node, client, &asked).await?;
        for line in told.csv_lines(&found) {
            csv.push_str(&line);
            csv.push('\n');
        }
        asked.until = found.next_until;
        if asked.until.is_none() || csv.len() >= EXPORT_MAX {
            break;
        }
    }
    if let Some(until) = asked.until {
        csv.push_str(&csv_remark(&format!("Records before {until} are left out: flotilla audit --csv exports all.")));
        csv.push('\n');
    }
    Ok(csv)
}

/// What concerns some teams; `None` if the search is not confined to any.
async fn scope_of(node: &Node, teams: Option<&Teams>) -> Result<Option<AuditScope>, HttpError> {
    let Some(teams) = teams else { return Ok(None) };
    let scope = owners::ask(node, teams, |ownership| {
        let mut scope = AuditScope { paths: ownership.teams.paths(), ..AuditScope::default() };
        for team in ownership.teams.iter() {
            scope.teams.insert(team.name.clone());
            for kind in [DocumentKind::Access, DocumentKind::Retention] {
                let document = DocumentName::new(kind, &team.name)?;
                if ownership.has(&document)? {
                    scope.documents.insert(document.to_string());
                }
            }
        }
        Ok(scope)
    });
    scope.await.map(Some)
}

/// Searches this node's audit log for another node, which has found the `scope` of its client.
pub(crate) async fn for_peer(
    node: &Node,
    request: &HttpRequest,
    scope: Option<AuditScope>,
) -> Result<AuditPage, HttpError> {
    let asked = AuditQuery::of(request)?;
    search(node, asked.filter(scope)?, asked.limit.unwrap_or(FOUND_MAX)).await
}

/// Searches this node's audit log.
async fn search(node: &Node, wanted: AuditFilter, limit: usize) -> Result<AuditPage, HttpError> {
    let Some(log) = node.audit.clone() else { return Ok(AuditPage::default()) };
    if let Some(auditing) = Auditing::of(node) {
        auditing.catch_up().await;
    }
    blocking_http(move || {
        log.search(&wanted, limit).map_err(|error| match error {
            SearchError::Busy => HttpError::busy(error.to_string()),
            SearchError::Io(error) if error.kind() == std::io::ErrorKind::TimedOut => {
                HttpError::busy(format!("{error}; try again later"))
            }
            SearchError::Io(error) => {
                tracing::error!(%error, "cannot read the audit log");
                HttpError::internal()
            }
        })
    })
    .await
}
