//! The HTTP API for scrubs: shows the progress of each node, and starts a scrub.

use actix_web::{HttpResponse, get, post, web};
use serde::{Deserialize, Serialize};

use super::routes::Routes;
use crate::node::Node;
use crate::registry::maintenance::NodeScrub;

/// The scrubs of all nodes.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Scrubs {
    pub(crate) nodes: Vec<NodeScrub>,
}

/// Registers the routes.
pub(crate) fn configure(routes: &mut impl Routes) {
    routes.service(scrub_status).service(start_scrub);
}

/// Shows how far each node has verified its files.
#[cfg_attr(test, utoipa::path(responses((status = 200, body = Scrubs, description = "The scrubs of all nodes"))))]
#[get("/api/v1/scrub")]
async fn scrub_status(node: web::Data<Node>) -> HttpResponse {
    HttpResponse::Ok().json(Scrubs { nodes: node.maintenance.scrubs(false).await })
}

/// Starts to verify all files on all nodes now.
#[cfg_attr(test, utoipa::path(responses((status = 200, body = Scrubs, description = "The scrubs, just after they were started"))))]
#[post("/api/v1/scrub")]
async fn start_scrub(node: web::Data<Node>) -> HttpResponse {
    HttpResponse::Ok().json(Scrubs { nodes: node.maintenance.scrubs(true).await })
}
