//! The HTTP API for the audit logs of all nodes.

use actix_web::{HttpRequest, HttpResponse, get, web};
use clap::ValueEnum as _;
use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::access::audit::{Action, AuditFilter, AuditRecord, FOUND_MAX, SearchError, newest};
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::request::{query, query_all};
use crate::node::Node;
use crate::values::timestamp::{now, rfc3339};
use crate::values::{duration, patterns};

/// Records of all nodes.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct AuditRecords {
    /// The newest records that match, the oldest first.
    pub(crate) records: Vec<AuditRecord<'static>>,
    /// Whether older matching records were left out, because there are too many.
    pub(crate) is_cut: bool,
    /// The names of nodes that did not answer, so their records are missing.
    pub(crate) unreachable: Vec<String>,
}

/// Searches the audit logs of all nodes. Returns up to 1,000 records.
#[utoipa::path(
    params(
        ("since" = Option<String>, Query, description = "Only requests that ended after this time, in RFC 3339 format, or within a duration such as `1h`"),
        ("until" = Option<String>, Query, description = "Only requests that ended before this time"),
        ("who" = Option<String>, Query, description = "Only requests of this client, such as `user:alice`"),
        ("repository" = Option<String>, Query, description = "Only requests for repositories that match this glob"),
        ("digest" = Option<String>, Query, description = "Only requests for this manifest or blob, also by a tag. May be repeated"),
        ("action" = Option<String>, Query, description = "`read`, `write` or `refused`: only requests of this kind"),
    ),
    responses((status = 200, body = AuditRecords)),
)]
#[get("/api/v1/audit")]
pub(super) async fn search_audit(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    Ok(HttpResponse::Ok().json(search_all(&node, &request).await?))
}

/// Searches the audit logs of all nodes, by the parameters of the request.
///
/// # Errors
/// A parameter is invalid, or this node cannot read its log.
pub(crate) async fn search_all(node: &Node, request: &HttpRequest) -> Result<AuditRecords, HttpError> {
    let mut records = search(node, request).await?;
    let members = node.consensus.members();
    let own = node.consensus.node_id();
    let others = members.iter().filter(|member| member.id != own).map(async |member| {
        node.peers.audit::<Vec<AuditRecord<'static>>>(member, request.query_string()).await.map_err(|error| {
            tracing::debug!(%error, "a node did not search its audit log");
            member.record.name.clone()
        })
    });
    let mut unreachable = Vec::new();
    let mut is_cut = records.len() == FOUND_MAX;
    for found in futures::future::join_all(others).await {
        match found {
            Ok(found) => {
                is_cut |= found.len() == FOUND_MAX;
                records.extend(found);
            }
            Err(name) => unreachable.push(name),
        }
    }
    // Releases before 0.12.1 ignore this parameter.
    let digests = digests(request)?;
    records.retain(|record| digests.is_empty() || digests.iter().any(|digest| record.is_about(digest)));
    is_cut |= records.len() > FOUND_MAX;
    Ok(AuditRecords { records: newest(records), is_cut, unreachable })
}

/// Searches this node's audit log.
pub(crate) async fn search(node: &Node, request: &HttpRequest) -> Result<Vec<AuditRecord<'static>>, HttpError> {
    // Web forms also send the parameters that are empty.
    let parameter = |name| query(request, name).filter(|text| !text.is_empty()).map(|text| text.into_owned());
    let refused = |message: String| HttpError::bad_request(Code::Unsupported, message);
    // Times are compared as text.
    let time = |name| match parameter(name).map(|text| (duration::since_epoch(&text), duration::parse(&text))) {
        None => Ok(None),
        Some((Ok(time), _)) => Ok(Some(rfc3339(time.as_millis() as u64))),
        Some((_, Ok(ago))) => Ok(Some(rfc3339(now().saturating_sub(ago).as_millis() as u64))),
        _ => Err(refused(format!("{name} must be a time such as 2026-12-17T08:00:00Z, or a duration such as 1h"))),
    };
    let repository = parameter("repository").map(|pattern| patterns::filter(&pattern)).transpose();
    let action = parameter("action").map(|name| Action::from_str(&name, false)).transpose();
    let wanted = AuditFilter {
        digests: digests(request)?,
        since: time("since")?.unwrap_or_default(),
        until: time("until")?,
        who: parameter("who"),
        repository: repository.map_err(|error| refused(format!("repository: {error}")))?,
        action: action.map_err(|_| refused("action must be read, write or refused".to_owned()))?,
    };
    let Some(log) = node.audit.clone() else { return Ok(Vec::new()) };
    blocking_http(move || {
        log.search(&wanted).map_err(|error| match error {
            SearchError::Busy => HttpError::busy(error.to_string()),
            SearchError::Io(error) => {
                tracing::error!(%error, "cannot read the audit log");
                HttpError::internal()
            }
        })
    })
    .await
}

fn digests(request: &HttpRequest) -> Result<Vec<String>, HttpError> {
    query_all(request, "digest").iter().map(|text| Ok(text.parse::<Digest>()?.to_string())).collect()
}
