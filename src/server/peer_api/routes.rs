//! Every route of the peer port.
//!
//! During an upgrade, nodes of two releases call each other. So a route, with its parameters and statuses, stays as it
//! is, and the caller of a new route must expect 404.

use actix_web::web::{Data, Json, Path, ServiceConfig, get, head, post, put, route};
use actix_web::{HttpRequest, HttpResponse, Responder};
use flotilla_storage::Digest;

use super::{blobs, raft};
use crate::access::audit::{AuditScope, ChangeOffer};
use crate::http::error::HttpError;
use crate::http::request::query;
use crate::node::scanning::notes::NodeNotes;
use crate::node::{Node, cluster, health};
use crate::peers::client::COUNT_HEADER;
use crate::process::blocking::blocking;
use crate::registry::oci;
use crate::{api, cache};

/// Registers the routes.
pub(crate) fn routes(routes: &mut ServiceConfig) {
    let upload =
        |node: Data<Node>, request, path, body| oci::uploads::forwarded(node.uploads.clone(), request, path, body);
    let upstream_manifest = |node: Data<Node>, path, query| cache::serve::manifest(node.fetcher.clone(), path, query);
    let upstream_blob = |node: Data<Node>, path, query| cache::serve::blob(node.fetcher.clone(), path, query);
    let relayed_blob = |node: Data<Node>, path, query| cache::serve::relayed_blob(node.fetcher.clone(), path, query);
    let upstream_tags = |node: Data<Node>, query| cache::serve::list(node.fetcher.clone(), None, query);
    let upstream_referrers = |node: Data<Node>, subject: Path<Digest>, query| {
        cache::serve::list(node.fetcher.clone(), Some(*subject), query)
    };
    routes
        // Votes, the log, pings, proposals and members: `flotilla_raft::network::Call` has the names.
        .route("/peer/v1/raft/{call}", post().to(raft::call))
        // Whole blobs: read, promise to keep, store, verify.
        .route("/peer/v1/blobs/{digest}", get().to(blobs::get_blob))
        .route("/peer/v1/blobs/{digest}", head().to(blobs::head_blob))
        .route("/peer/v1/blobs/{digest}", put().to(blobs::put_blob))
        .route("/peer/v1/blobs/{digest}/check", post().to(blobs::check_blob))
        // Copies of the caller's uploads, while they arrive there.
        .route("/peer/v1/copies/{upload}", post().to(blobs::receive_copy))
        .route("/peer/v1/copies/{upload}/seal", post().to(blobs::seal_copy))
        // This node's upload sessions.
        .route("/peer/v1/uploads/{repository:.+}/{upload}", route().to(upload))
        // Images of other registries, which one node fetches for all.
        .route("/peer/v1/upstream/manifests/{reference}", get().to(upstream_manifest))
        .route("/peer/v1/upstream/blobs/{digest}", get().to(upstream_blob))
        .route("/peer/v1/upstream/relayed-blobs/{digest}", get().to(relayed_blob))
        .route("/peer/v1/upstream/tags", get().to(upstream_tags))
        .route("/peer/v1/upstream/referrers/{digest}", get().to(upstream_referrers))
        // Whether this node is about to stop, so that others must not count on it.
        .route("/peer/v1/leaving", get().to(is_leaving))
        // The zone that this node should have, and its room for the blobs that zones would move to it.
        .route("/peer/v1/zone", get().to(zone))
        // The copies of the changes in the audit log.
        .route("/peer/v1/audit/changes", post().to(accept_changes))
        // This node's part of what an operator asks of the whole cluster.
        .route("/peer/v1/scrub", get().to(scrub))
        .route("/peer/v1/scrub", post().to(start_scrub))
        .route("/peer/v1/orphans", post().to(collect_orphans))
        .route("/peer/v1/pulls", post().to(report_pulls))
        .route("/peer/v1/audit/page", post().to(audit_page))
        .route("/peer/v1/health", get().to(own_health))
        .route("/peer/v1/unusable-files/{revision}", get().to(unusable_files))
        .route("/peer/v1/settings", get().to(settings))
        .route("/peer/v1/reporters", get().to(reporters))
        .route("/peer/v1/scanning", get().to(scanning))
        .route("/peer/v1/contacts", get().to(contacts))
        .route("/peer/v1/worker-failures", get().to(worker_failures))
        .route("/peer/v1/report", get().to(report));
}

async fn is_leaving(node: Data<Node>) -> impl Responder {
    Json(node.departure.is_announced())
}

async fn zone(node: Data<Node>) -> Result<impl Responder, HttpError> {
    Ok(Json(node.zones.report().await?))
}

async fn scrub(node: Data<Node>) -> impl Responder {
    Json(node.maintenance.scrub_status())
}

async fn start_scrub(node: Data<Node>) -> impl Responder {
    node.maintenance.scrub().run_now();
    scrub(node).await
}

async fn collect_orphans(node: Data<Node>) -> impl Responder {
    match node.maintenance.collect_orphans().await {
        Ok(count) => HttpResponse::Ok().insert_header((COUNT_HEADER, count)).finish(),
        Err(error) => blobs::failed(&error),
    }
}

async fn report_pulls(node: Data<Node>) -> impl Responder {
    let reported = node.maintenance.pulls().report(&node.consensus).await;
    match reported {
        Ok(()) => Ok(HttpResponse::Ok().finish()),
        Err(error) => Err(HttpError::unavailable(error.to_string())),
    }
}

async fn accept_changes(node: Data<Node>, body: actix_web::web::Payload) -> Result<HttpResponse, HttpError> {
    let body = raft::read_message(body).await.map_err(HttpError::unavailable)?;
    let Some(log) = node.audit.clone() else { return Ok(HttpResponse::NotFound().finish()) };
    let held = blocking(move || log.changes().accept(serde_json::from_slice::<ChangeOffer>(&body)?)).await?;
    Ok(HttpResponse::Ok().json(held.map_err(|error| HttpError::unavailable(error.to_string()))?))
}

async fn audit_page(node: Data<Node>, request: HttpRequest, scope: Json<Option<AuditScope>>) -> impl Responder {
    api::audit::for_peer(&node, &request, scope.into_inner()).await.map(Json)
}

async fn report(node: Data<Node>) -> impl Responder {
    api::last_hour::own(&node).await.map(Json)
}

async fn reporters(node: Data<Node>) -> impl Responder {
    Json(node.maintenance.reporters().heard())
}

async fn scanning(node: Data<Node>) -> impl Responder {
    Json(NodeNotes::own(&node))
}

async fn contacts(node: Data<Node>) -> impl Responder {
    Json(node.maintenance.contacts().known())
}

async fn worker_failures(node: Data<Node>) -> impl Responder {
    let mut failures = node.hooks.supervisor.failures();
    failures.extend(node.second_sites.supervisor().failures());
    Json(failures)
}

async fn settings(node: Data<Node>) -> impl Responder {
    Json(cluster::settings::shared(&node.config))
}

async fn unusable_files(node: Data<Node>, revision: Path<u64>) -> Result<impl Responder, HttpError> {
    Ok(Json(health::of_files::unusable_files(&node, *revision).await?))
}

async fn own_health(node: Data<Node>, request: HttpRequest) -> Result<impl Responder, HttpError> {
    let counts = query(&request, "counts").is_none_or(|counts| counts != "false");
    Ok(Json(health::own(node, counts).await?))
}
