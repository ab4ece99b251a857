//! The HTTP API for the audit logs of all nodes.

mod query;

use std::sync::Arc;

use actix_web::{HttpRequest, HttpResponse, get, web};
use bytes::Bytes;
use flotilla_raft::{DocumentKind, DocumentName};
use futures::{Stream, StreamExt as _, stream};
use serde::{Deserialize, Serialize};

use super::documents::owners;
use crate::access::Client;
use crate::access::audit::{
    AuditCompleteness, AuditFilter, AuditGap, AuditPage, AuditRecord, AuditScope, CSV_HEADER, ClusterCoverage,
    FOUND_MAX, NewestRecords, SearchError, csv_remark,
};
use crate::access::fairness::PoolClient;
use crate::documents::access::Permission;
use crate::documents::teams::Teams;
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::client;
use crate::node::Node;
use crate::node::auditing::Auditing;
use crate::values::timestamp::now_ms;
pub(crate) use query::{AuditQuery, InvalidParameter, end_of_period};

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

/// Searches the audit logs of all nodes. Returns up to 1,000 records.
///
/// Owners without the permission `audit` get what concerns their teams.
#[cfg_attr(test, utoipa::path(
    params(
        ("since" = Option<String>, Query, description = "Only requests that ended after this date or time in RFC 3339 format, or within a duration such as `1h`"),
        ("until" = Option<String>, Query, description = "Only requests that ended before this time. A date includes its whole day"),
        ("who" = Option<String>, Query, description = "Only requests of this client, such as `user:alice`. A name alone stands for all accounts that have it"),
        ("rights_of" = Option<String>, Query, description = "Only changes by which this account or group has gained or lost a right"),
        ("repository" = Option<String>, Query, description = "Only requests for the repositories in this path or that match this glob, and changes of the rights to them. It may end with `:TAG` or `@DIGEST`"),
        ("digest" = Option<String>, Query, description = "Only requests for this manifest or blob, also by a tag. May be repeated"),
        ("action" = Option<String>, Query, description = "`read`, `write`, `refused` or `rights`: only requests of this kind"),
        ("changes" = Option<bool>, Query, description = "Only requests that have changed something, or may have"),
        ("limit" = Option<u64>, Query, description = "Return fewer records. Those with the same time always stay on one page"),
    ),
    responses((status = 200, body = AuditRecords)),
))]
#[get("/api/v1/audit")]
pub(super) async fn search_audit(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    Ok(HttpResponse::Ok().json(search_all(&node, &client, &AuditQuery::parse(request.query_string())?).await?))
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
    let encoded = asked.encoded_for_peers(&wanted);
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
                // A node of the previous release was asked for more than is wanted.
                page.records.retain(|record| wanted.matches(record));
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
        record.sentence = Some(record.to_sentence_for(&wanted));
    }
    let unreachable = coverage.unreachable.clone();
    let completeness = coverage.completeness(&wanted, now_ms());
    Ok(AuditRecords { records, is_cut: next_until.is_some(), next_until, unreachable, completeness })
}

/// The whole result of a search as CSV, the newest record first. It holds one page at a time, and searches for the next when
/// the client has read that.
///
/// # Errors
/// A parameter is invalid, or this node cannot read its log. If a later page fails, so does the stream, and with it the download.
pub(crate) async fn export_csv(
    node: web::Data<Node>,
    client: Arc<Client>,
    asked: AuditQuery,
) -> Result<impl Stream<Item = Result<Bytes, HttpError>>, HttpError> {
    // A duration would begin later with each page.
    let since = Some(asked.filter(None)?.since).filter(|since| !since.is_empty());
    let mut export = CsvExport {
        node,
        client,
        pool_client: PoolClient::current(),
        next_page: Some(AuditQuery { since, limit: None, ..asked }),
        told: ToldGaps::default(),
    };
    let first = format!("{CSV_HEADER}\n{}", export.next_lines().await?.unwrap_or_default());
    let others = stream::try_unfold(export, |mut export| async move {
        let lines = export.next_lines().await?;
        Ok::<_, HttpError>(lines.map(|lines| (Bytes::from(lines), export)))
    });
    Ok(stream::iter([Ok(Bytes::from(first))]).chain(others))
}

/// A download that is under way.
struct CsvExport {
    node: web::Data<Node>,
    client: Arc<Client>,
    /// Lets the later pages take turns with other clients, although the handler has returned.
    pool_client: Option<PoolClient>,
    /// `None` after the last one.
    next_page: Option<AuditQuery>,
    told: ToldGaps,
}

impl CsvExport {
    /// The lines of the next page, each with its line end; `None` after the last page.
    async fn next_lines(&mut self) -> Result<Option<String>, HttpError> {
        let Some(asked) = self.next_page.take() else { return Ok(None) };
        let search = search_all(&self.node, &self.client, &asked);
        let found = match self.pool_client.clone() {
            Some(pool_client) => pool_client.scope(search).await?,
            None => search.await?,
        };
        let lines = self.told.csv_lines(&found).into_iter().map(|line| line + "\n").collect();
        if found.next_until.is_some() {
            self.next_page = Some(AuditQuery { until: found.next_until, ..asked });
        }
        Ok(Some(lines))
    }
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
    let asked = AuditQuery::from_peer(request)?;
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
