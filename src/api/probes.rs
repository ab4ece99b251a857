//! The probes of Kubernetes and other supervisors.

use std::time::Duration;

use actix_web::{get, web};

use super::routes::Routes;
use crate::http::error::HttpError;
use crate::node::Node;

/// If a single write to the log or the state takes longer than this, the storage hangs.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// Registers the routes.
pub(crate) fn configure(routes: &mut impl Routes) {
    routes.service(startupz).service(healthz).service(readyz);
}

/// Startup probe: 200 once the storage is open and the log has been replayed. The server does not listen before that.
#[cfg_attr(test, utoipa::path(responses((status = 200, description = "The node has started"))))]
#[get("/startupz")]
async fn startupz() -> &'static str {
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
async fn healthz(node: web::Data<Node>) -> Result<&'static str, HttpError> {
    match node.consensus.storage_busy_for() {
        Ok(busy) if busy < STUCK_AFTER => Ok("alive\n"),
        Ok(busy) => {
            Err(HttpError::unavailable(format!("the storage hangs: a write has taken {} s so far", busy.as_secs())))
        }
        Err(problem) => Err(HttpError::unavailable(format!("the storage has stopped: {problem}"))),
    }
}

/// Readiness probe: 200 while the node can serve requests.
#[cfg_attr(test, utoipa::path(responses(
    (status = 200, description = "The node can serve requests"),
    (status = 503, description = "The node cannot serve requests; the message says why"),
)))]
#[get("/readyz")]
async fn readyz(node: web::Data<Node>) -> Result<&'static str, HttpError> {
    Err(HttpError::unavailable(match node.consensus.incompatible_peer() {
        _ if node.readiness.is_ready() => return Ok("ready\n"),
        _ if node.readiness.is_stopping() => "stopping".into(),
        Some(reason) => reason,
        None if node.consensus.members().is_empty() => match node.readiness.wait_reason() {
            none if none.is_empty() => "waiting for peers to create or join a cluster".into(),
            reason => reason,
        },
        None if let Some(held) = node.consensus.why_held() => held.to_string(),
        None if !node.consensus.quorum_reachable() => "catching up: waiting for a quorum".into(),
        None => "catching up".into(),
    }))
}
