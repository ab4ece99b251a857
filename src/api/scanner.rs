//! The HTTP API for the vulnerability scanner, and for those who wait for it.

use std::time::Duration;

use actix_web::{HttpRequest, HttpResponse, get, post, web};
use flotilla_raft::level;
use serde::{Deserialize, Serialize};

use super::documents::refused;
use super::image_names::NamedImage;
use crate::admission::scan_verdict::AwaitedImage;
#[cfg(test)]
use crate::admission::scan_verdict::ScanVerdict;
use crate::admission::workloads::RunningScans;
use crate::http::error::HttpError;
use crate::http::freshness::Freshness;
use crate::http::request::query;
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::node::scanning::notes::last_report;
use crate::node::scanning::oversight::scanner_problem;
use crate::node::scanning::work::{NO_SCANNER, ScannerCall, current_key};
use crate::registry::view::View;
use crate::trust::scanning::protocol::{NewsRequest, ScanJob, ScannerReport};
use crate::trust::scanning::summary::OUTCOME_RULES;
use crate::values::name;

/// The largest request for news, in bytes.
const BODY_MAX: u64 = 64 << 10;

/// How long the status waits for the lists of Kubernetes.
const LISTS_WITHIN: Duration = Duration::from_secs(10);

/// The state of the scanner.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ScannerStatus {
    /// What is wrong with it; null if it works.
    pub(crate) problem: Option<String>,
    /// Its last report; null if no running node has received one.
    pub(crate) report: Option<ScannerReport>,
    pub(crate) running: RunningScans,
}

/// Says whether the scanner works, and how well the images of pods and workloads are scanned.
#[cfg_attr(test, utoipa::path(responses((status = 200, body = ScannerStatus))))]
#[get("/api/v1/scanner")]
pub(super) async fn scanner_status(node: web::Data<Node>) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    let rules = node.admission.image_rules().await?;
    let heard = last_report(&node).await;
    let problem = match current_key(&node).await? {
        Some(_) => scanner_problem(heard.as_ref(), Duration::MAX, &rules.scanning, node.consensus.now_ms())
            .map(|problem| problem.message),
        None => Some(NO_SCANNER.to_owned()),
    };
    let status = ScannerStatus {
        problem,
        report: heard.map(|heard| heard.contact),
        running: node.workloads.scans(LISTS_WITHIN).await,
    };
    Ok(at_revision(node.consensus.applied_index(), freshness, &status))
}

/// Says whether an image meets the requirement `scanned` of the policies, and asks for the scans that it lacks.
#[cfg_attr(test, utoipa::path(
    params(
        ("image" = String, Query, description = "`REPOSITORY:TAG` or `REPOSITORY@DIGEST`"),
        ("namespace" = Option<String>, Query, description = "Only the policies for this namespace"),
    ),
    responses((status = 200, body = ScanVerdict), (status = 404, body = Object, description = "There is no such image")),
))]
#[get("/api/v1/scanner/verdict")]
pub(super) async fn scan_verdict(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    let image = NamedImage::in_query(&node, &request).await?;
    let namespace = query(&request, "namespace").map(String::from);
    if let Some(namespace) = &namespace {
        name::check_namespace(namespace).map_err(refused)?;
    }
    let digest = image.digest().await.map_err(|error| freshness.missing(error))?;
    let tag = image.name.tag.clone().or_else(|| image.tag());
    let awaited = AwaitedImage { repository: image.repository.name().clone(), tag, digest, namespace };
    let mut verdict = node.admission.scan_verdict(awaited).await?;
    if verdict.pending {
        let mut heard = last_report(&node).await;
        // The failures in other repositories may be those of other teams.
        let prefix = format!("{}@", image.repository.name());
        heard.iter_mut().for_each(|heard| heard.contact.unreachable.retain(|failure| failure.starts_with(&prefix)));
        let settings = &node.admission.image_rules().await?.scanning;
        let problem = scanner_problem(heard.as_ref(), Duration::MAX, settings, node.consensus.now_ms());
        verdict.warnings.extend(problem.map(|problem| problem.message));
    }
    Ok(at_revision(node.consensus.applied_index(), freshness, &verdict))
}

/// For the scanner: takes its report, and waits up to 15 seconds until an image is pushed, cached or denied.
#[cfg_attr(test, utoipa::path(request_body = Object, responses((status = 200, body = Object))))]
#[post("/api/v1/scanner/news")]
pub(super) async fn scan_news(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let (body, _memory) = node.read_body(&request, payload, BODY_MAX).await?;
    let NewsRequest { mut report, waits, cursor } = serde_json::from_slice(&body).map_err(refused)?;
    check_key(&node, &request).await?;
    if report.rules < OUTCOME_RULES && node.consensus.level() >= level::PROVEN_SCANS {
        report.database_ms = None;
        report.trouble =
            Some("it runs an earlier release, which passes images that Trivy cannot judge: upgrade it".to_owned());
    }
    node.scanning.hear(report.clone());
    let database_ms = report.database_ms.ok_or_else(|| HttpError::conflict(report.trouble.unwrap_or_default()))?;
    let news = ScannerCall::new(&node, View::of(&request)?, database_ms).await?.news(cursor, waits).await?;
    Ok(at_revision(node.consensus.applied_index(), Freshness::Current, &news))
}

/// For the scanner: lists a part of the images that are due in its daily round.
#[cfg_attr(test, utoipa::path(responses((status = 200, body = Object))))]
#[get("/api/v1/scanner/round")]
pub(super) async fn scan_round(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let page = call(&node, &request).await?.round(query(&request, "after").map(String::from)).await?;
    Ok(at_revision(node.consensus.applied_index(), Freshness::Current, &page))
}

/// For the scanner: says whether a manifest is due, and returns its dates of first sight.
#[cfg_attr(test, utoipa::path(responses((status = 200, body = Object))))]
#[get("/api/v1/scanner/order")]
pub(super) async fn scan_order(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let repository = query(&request, "repository").unwrap_or_default().parse()?;
    let digest = query(&request, "digest").unwrap_or_default().parse()?;
    let order = call(&node, &request).await?.order(ScanJob { repository, digest }).await?;
    Ok(at_revision(node.consensus.applied_index(), Freshness::Current, &order))
}

async fn call<'a>(node: &'a Node, request: &HttpRequest) -> Result<ScannerCall<'a>, HttpError> {
    let database_ms = query(request, "database_ms").and_then(|text| text.parse().ok());
    let database_ms = database_ms.ok_or_else(|| refused("the query parameter `database_ms` must be a number"))?;
    check_key(node, request).await?;
    ScannerCall::new(node, View::of(request)?, database_ms).await
}

/// Without logins, a scanner with the wrong key would seem to work, although none of its scans counts.
async fn check_key(node: &Node, request: &HttpRequest) -> Result<(), HttpError> {
    match current_key(node).await? {
        Some(key) if query(request, "key").is_some_and(|named| named == key.to_string()) => Ok(()),
        Some(_) => {
            Err(HttpError::conflict("the registry's scanner has another key: see `flotilla scanner init --help`"))
        }
        None => Err(HttpError::conflict(NO_SCANNER)),
    }
}
