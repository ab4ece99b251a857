//! The HTTP API for the reports of other Kubernetes clusters.

use actix_web::{HttpRequest, HttpResponse, get, put, web};
use flotilla_raft::json::Object;
use flotilla_raft::{DocumentKind, DocumentName};

use super::documents::refused;
use crate::documents::access::Permission;
use crate::http::error::{HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::request::{client, query};
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::registry::other_clusters::protocol::{ClusterReport, ReportTicket};
#[cfg(test)]
use crate::registry::other_clusters::protocol::{ReportReceipt, ReportTurn};
use crate::registry::other_clusters::{Reporter, ReportingClusters};

/// The maximum size of a report, in bytes.
const BODY_MAX: u64 = 16 << 20;

/// The memory for comparing a report with the last one, as a multiple of its size.
const COMPARE_MEMORY: usize = 4;

/// Lists the other Kubernetes clusters, and when each last reported.
#[cfg_attr(test, utoipa::path(responses((status = 200, body = ReportingClusters))))]
#[get("/api/v1/clusters")]
pub(super) async fn list_clusters(node: web::Data<Node>) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    let clusters = node.maintenance.reporters().current().await?.iter().map(Reporter::status).collect();
    Ok(at_revision(node.consensus.applied_index(), freshness, &ReportingClusters { clusters }))
}

/// Waits up to 25 seconds until the next report of a Kubernetes cluster is due.
#[cfg_attr(test, utoipa::path(
    params(
        ("name" = String, Path),
        ("revision" = Option<u64>, Query, description = "That of the last report"),
        ("time_ms" = Option<u64>, Query, description = "That of the last report. Without it, one is due at once"),
    ),
    responses((status = 200, body = ReportTurn), (status = 404, description = "No document declares this cluster")),
))]
#[get("/api/v1/clusters/{name}/report")]
pub(super) async fn await_report(
    node: web::Data<Node>,
    request: HttpRequest,
    name: web::Path<String>,
) -> Result<HttpResponse, HttpError> {
    let name = permitted(&request, &name)?;
    let number = |field| {
        query(&request, field)
            .map_or(Ok(0), |text| text.parse())
            .map_err(|_| refused(format_args!("{field} must be a number")))
    };
    let last = ReportTicket { revision: number("revision")?, time_ms: number("time_ms")? };
    let turn = node.maintenance.reporters().wait_until_due(&name, last, node.readiness.stopping()).await?;
    Ok(at_revision(turn.revision, Freshness::Current, &turn))
}

/// Replaces the list of images that a Kubernetes cluster uses. Only the differences are written.
#[cfg_attr(test, utoipa::path(
    params(("name" = String, Path)),
    request_body = ClusterReport,
    responses(
        (status = 200, body = ReportReceipt),
        (status = 404, description = "No document declares this cluster"),
        (status = 409, description = "A newer report has arrived, or the name belongs to another cluster"),
    )
))]
#[put("/api/v1/clusters/{name}/report")]
pub(super) async fn put_report(
    node: web::Data<Node>,
    request: HttpRequest,
    name: web::Path<String>,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let name = permitted(&request, &name)?;
    let (body, _memory) = node.read_body(&request, payload, BODY_MAX).await?;
    let _parsed = node.oci.memory_for(body.len() * COMPARE_MEMORY).await?;
    let Object::<ClusterReport>(report) = blocking_http(move || serde_json::from_slice(&body).map_err(refused)).await?;
    let receipt = node.maintenance.reporters().receive(&name, report).await?;
    Ok(at_revision(node.consensus.applied_index(), Freshness::Current, &receipt))
}

/// The document of a cluster. The guard has only checked that the client may report for some cluster.
fn permitted(request: &HttpRequest, name: &str) -> Result<DocumentName, HttpError> {
    let document = DocumentName::new(DocumentKind::Cluster, name)?;
    let client = client(request)?;
    if client.may(Permission::Report, Some(&name.parse()?)) {
        return Ok(document);
    }
    let message = format!(
        "{} may not report for {name}; check --cluster, or let an administrator add it to `clusters` in the access rule",
        client.name()
    );
    Err(HttpError::forbidden(message))
}
