//! The probes of Kubernetes and other supervisors.

use actix_web::{get, web};

use crate::http::error::HttpError;
use crate::node::Node;
use crate::node::health::watchdog::why_not_alive;

/// Startup probe: 200 once the storage is open and the log has been replayed. The server does not listen before that.
#[cfg_attr(test, utoipa::path(responses((status = 200, description = "The node has started"))))]
#[get("/startupz")]
pub(super) async fn startupz() -> &'static str {
    "started\n"
}

/// Liveness probe: 200 while the process responds and its storage makes progress.
///
/// Does not depend on leaders or a quorum. It never waits, so it also responds while a disk hangs.
#[cfg_attr(test, utoipa::path(responses(
    (status = 200, description = "The process and its storage work"),
    (status = 503, description = "The storage hangs or has stopped; the message says which"),
)))]
#[get("/healthz")]
pub(super) async fn healthz(node: web::Data<Node>) -> Result<&'static str, HttpError> {
    match why_not_alive(&node.consensus) {
        None => Ok("alive\n"),
        Some(reason) => Err(HttpError::unavailable(reason)),
    }
}

/// Readiness probe: 200 while the node can serve requests.
#[cfg_attr(test, utoipa::path(responses(
    (status = 200, description = "The node can serve requests"),
    (status = 503, description = "The node cannot serve requests; the message says why"),
)))]
#[get("/readyz")]
pub(super) async fn readyz(node: web::Data<Node>) -> Result<&'static str, HttpError> {
    Err(HttpError::unavailable(match node.consensus.incompatible_peer() {
        _ if let Some(ailment) = node.consensus.why_unfit() => format!("this node is unfit, because {ailment}"),
        _ if node.consensus.reads_hang() => "the storage of this node hangs".into(),
        _ if node.readiness.is_ready() => return Ok("ready\n"),
        _ if node.readiness.is_stopping() => "stopping".into(),
        Some(reason) => reason,
        None if node.consensus.members().is_empty() => match node.readiness.wait_reason() {
            none if none.is_empty() => "waiting for peers to create or join a cluster".into(),
            reason => reason,
        },
        None if let Some(held) = node.consensus.why_held() => held.to_string(),
        None if let Some(reason) = node.consensus.why_below_floor() => reason,
        None if !node.consensus.quorum_reachable() => "catching up: waiting for a quorum".into(),
        None => "catching up".into(),
    }))
}
