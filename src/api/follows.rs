//! The HTTP API for the sites that this one follows.

use actix_web::{HttpRequest, HttpResponse, get, post, web};
use flotilla_raft::DocumentName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_actix_web::service_config::ServiceConfig;

use crate::documents::access::Permission;
use crate::follow::{FollowStatus, OnlyHere};
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::{client, query};
use crate::http::revision::at_revision;
use crate::node::Node;

/// Registers the routes.
pub(crate) fn configure(routes: &mut ServiceConfig<'_>) {
    routes.service(list_follows).service(take_over).service(hand_over).service(resume_following);
}

/// The `follow` documents.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct FollowList {
    pub(crate) follows: Vec<FollowStatus>,
    /// With `ask`: the current revision of that site; null if it does not answer.
    pub(crate) source_revision: Option<u64>,
}

/// Says how far this site has followed others.
///
/// Errors may name repositories, so they need the permission `audit`.
#[utoipa::path(
    params(("ask" = Option<String>, Query, description = "The name of a document whose source is asked for its revision")),
    responses((status = 200, body = FollowList)),
)]
#[get("/api/v1/follows")]
async fn list_follows(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let (freshness, site) = (node.catch_up().await?, node.follows.clone());
    let mut follows = blocking_http(move || site.statuses()).await?;
    if !client(&request)?.may(Permission::Audit, None) {
        follows
            .iter_mut()
            .flat_map(|status| &mut status.error)
            .for_each(|error| *error = "an administrator can see why".to_owned());
    }
    let source_revision = match query(&request, "ask") {
        Some(name) => node.follows.source_revision(&document(&name)?).await,
        None => None,
    };
    Ok(at_revision(node.consensus.applied_index(), freshness, &FollowList { follows, source_revision }))
}

/// Stops following, and takes pushes. Applying the document again does not change that.
#[utoipa::path(params(("name" = String, Path)), responses((status = 200, body = FollowStatus)))]
#[post("/api/v1/follows/{name}/take-over")]
async fn take_over(node: web::Data<Node>, name: web::Path<String>) -> Result<web::Json<FollowStatus>, HttpError> {
    node.follows.take_over(&document(&name)?).await.map(web::Json)
}

/// Swaps roles with the site that follows this one. Responds when that site takes pushes.
#[utoipa::path(
    params(("name" = String, Path)),
    responses((status = 200, body = FollowStatus), (status = 409, description = "The other site is not ready, or has not taken over yet")),
)]
#[post("/api/v1/follows/{name}/hand-over")]
async fn hand_over(node: web::Data<Node>, name: web::Path<String>) -> Result<web::Json<FollowStatus>, HttpError> {
    node.follows.hand_over(&document(&name)?).await.map(web::Json)
}

/// Follows the other site although this one has stopped or has taken over, and lists what only this one has.
#[utoipa::path(
    params(("name" = String, Path), ("dry_run" = Option<bool>, Query, description = "Only list it")),
    responses((status = 200, body = OnlyHere), (status = 409, description = "The other site does not answer, or follows this one")),
)]
#[post("/api/v1/follows/{name}/resume")]
async fn resume_following(
    node: web::Data<Node>,
    request: HttpRequest,
    name: web::Path<String>,
) -> Result<web::Json<OnlyHere>, HttpError> {
    let is_dry_run = query(&request, "dry_run").is_some_and(|value| value != "false");
    node.follows.resume(&document(&name)?, is_dry_run).await.map(web::Json)
}

fn document(name: &str) -> Result<DocumentName, HttpError> {
    Ok(format!("follow/{name}").parse()?)
}
