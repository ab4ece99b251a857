//! The HTTP API for scrubs: shows the progress of each node, and starts a scrub.

use actix_web::{HttpResponse, get, post, web};
use serde::{Deserialize, Serialize};

use crate::node::Node;
use crate::registry::maintenance::NodeScrub;

/// The scrubs of all nodes.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Scrubs {
    pub(crate) nodes: Vec<NodeScrub>,
}

/// Shows how far each node has verified its files.
#[cfg_attr(test, utoipa::path(responses((status = 200, body = Scrubs, description = "The scrubs of all nodes"))))]
#[get("/api/v1/scrub")]
pub(super) async fn scrub_status(node: web::Data<Node>) -> HttpResponse {
    HttpResponse::Ok().json(Scrubs { nodes: node.maintenance.scrubs(false).await })
}

/// Starts to verify all files on all nodes now.
#[cfg_attr(test, utoipa::path(responses((status = 200, body = Scrubs, description = "The scrubs, just after they were started"))))]
#[post("/api/v1/scrub")]
pub(super) async fn start_scrub(node: web::Data<Node>) -> HttpResponse {
    HttpResponse::Ok().json(Scrubs { nodes: node.maintenance.scrubs(true).await })
}
