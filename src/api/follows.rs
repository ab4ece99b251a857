//! The HTTP API for the sites that this one follows.

use actix_web::{HttpRequest, HttpResponse, get, post, put, web};
use flotilla_raft::{DocumentKind, DocumentName, level};
use serde::{Deserialize, Serialize};

use super::require_level;
use crate::access::audit::{AuditOperation, AuditVerb};
use crate::documents::access::Permission;
use crate::http::error::{HttpError, blocking_http};
use crate::http::operations::OperationNotes;
use crate::http::request::{client, query};
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::registry::other_clusters::replicas::ReplicaStatus;
#[cfg(test)]
use crate::second_site::saved::SiteRoles;
use crate::second_site::{FollowStatus, OnlyHere, ResumeOptions};

/// The maximum size of the roles of a backup, in bytes.
const ROLES_MAX: u64 = 1 << 20;

/// The `follow` documents.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct FollowList {
    pub(crate) follows: Vec<FollowStatus>,
    /// With `ask`: the current revision of that site; null if it does not answer.
    pub(crate) source_revision: Option<u64>,
    /// With `ask`: the id of its cluster.
    pub(crate) source_cluster: Option<String>,
    /// With `ask` and the permission `audit`: why that site does not answer.
    pub(crate) source_error: Option<String>,
    /// With the permission `audit`: the sites that follow this one.
    #[serde(default)]
    #[serde(rename = "followers")]
    pub(crate) replicas: Vec<ReplicaStatus>,
}

/// Says how far this site has followed others, and which ones follow it.
///
/// Errors may name repositories, so they need the permission `audit`.
#[cfg_attr(test, utoipa::path(
    params(("ask" = Option<String>, Query, description = "The name of a document whose primary is asked for its revision")),
    responses((status = 200, body = FollowList)),
))]
#[get("/api/v1/follows")]
pub(super) async fn list_follows(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    // This also asks the other nodes what they have heard.
    let replicas = node.maintenance.replicas().statuses().await?;
    let site = node.second_sites.clone();
    let follows = blocking_http(move || site.statuses()).await?;
    let mut list = FollowList { follows, source_revision: None, source_cluster: None, source_error: None, replicas };
    if let Some(name) = query(&request, "ask") {
        match node.second_sites.ask_primary(&document(&name)?).await {
            Ok(other) => {
                list.source_revision = Some(other.position.revision);
                list.source_cluster = Some(other.cluster.to_string());
            }
            Err(error) => list.source_error = Some(error.message()),
        }
    }
    if !client(&request)?.may(Permission::Audit, None) {
        list.follows.iter_mut().for_each(FollowStatus::hide_names);
        list.source_error = None;
        list.replicas.clear();
    }
    Ok(at_revision(node.consensus.applied_index(), freshness, &list))
}

/// Stops following, and takes pushes. Applying the document again does not change that.
#[cfg_attr(test, utoipa::path(params(("name" = String, Path)), responses((status = 200, body = FollowStatus))))]
#[post("/api/v1/follows/{name}/take-over")]
pub(super) async fn take_over(
    node: web::Data<Node>,
    name: web::Path<String>,
) -> Result<web::Json<FollowStatus>, HttpError> {
    node.second_sites.take_over(&document(&name)?).await.map(web::Json)
}

/// Swaps roles with the site that follows this one. Responds when that site takes pushes.
#[cfg_attr(test, utoipa::path(
    params(("name" = String, Path)),
    responses((status = 200, body = FollowStatus), (status = 409, description = "The other site is not ready, or has not taken over yet")),
))]
#[post("/api/v1/follows/{name}/hand-over")]
pub(super) async fn hand_over(
    node: web::Data<Node>,
    name: web::Path<String>,
) -> Result<web::Json<FollowStatus>, HttpError> {
    node.second_sites.hand_over(&document(&name)?).await.map(web::Json)
}

/// Follows the other site although this one has stopped or has taken over, and lists what only this one has.
#[cfg_attr(test, utoipa::path(
    params(
        ("name" = String, Path),
        ("dry_run" = Option<bool>, Query, description = "Only list it"),
        ("force" = Option<bool>, Query, description = "Follow even if this site has led later than the other one"),
    ),
    responses(
        (status = 200, body = OnlyHere),
        (status = 409, description = "The other site does not answer, follows this one, or led before it"),
    ),
))]
#[post("/api/v1/follows/{name}/resume")]
pub(super) async fn resume_following(
    node: web::Data<Node>,
    request: HttpRequest,
    name: web::Path<String>,
) -> Result<web::Json<OnlyHere>, HttpError> {
    let is_dry_run = query(&request, "dry_run").is_some_and(|value| value != "false");
    let is_forced = query(&request, "force").is_some_and(|value| value == "true");
    let document = document(&name)?;
    let notes = OperationNotes::of(&request);
    notes.set([AuditOperation::new(AuditVerb::ResumeFollowing, document.name())]);
    notes.set_dry_run(is_dry_run);
    node.second_sites.resume(&document, ResumeOptions { is_dry_run, is_forced }).await.map(web::Json)
}

/// Ends the pause of retention for a team whose rules were copied from another site. They delete nothing for an hour.
#[cfg_attr(test, utoipa::path(
    params(("team" = String, Path)),
    responses((status = 204, description = "Done"), (status = 404, description = "Retention is not paused for this team")),
))]
#[post("/api/v1/retention/confirm/{team}")]
pub(super) async fn confirm_retention(
    node: web::Data<Node>,
    team: web::Path<String>,
) -> Result<HttpResponse, HttpError> {
    // Until then, the paused document may not be the one that would take effect.
    require_level(&node, level::ONE_WRITER).await?;
    let revision = node.second_sites.confirm_retention(&DocumentName::new(DocumentKind::Retention, &team)?).await?;
    node.consensus.wait_applied_everywhere(revision).await;
    Ok(HttpResponse::NoContent().finish())
}

/// Lists the roles of the `follow` documents, for a backup.
#[cfg_attr(test, utoipa::path(responses((status = 200, body = SiteRoles))))]
#[get("/api/v1/follow-roles")]
pub(super) async fn list_roles(node: web::Data<Node>) -> Result<HttpResponse, HttpError> {
    // This stops the backups of releases that do not ask for the lineage.
    if let Some(reason) = super::restore::why_no_backups(&node)? {
        return Err(HttpError::conflict(reason));
    }
    let freshness = node.catch_up().await?;
    let site = node.second_sites.clone();
    let roles = blocking_http(move || site.roles()).await?;
    Ok(at_revision(node.consensus.applied_index(), freshness, &roles))
}

/// Takes the roles of a backup, unless this site knows of a later switch.
#[cfg_attr(test, utoipa::path(
    request_body = SiteRoles,
    responses((status = 204, description = "Done"), (status = 409, description = "A role has changed meanwhile")),
))]
#[put("/api/v1/follow-roles")]
pub(super) async fn restore_roles(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let roles = node.read_json(&request, payload, ROLES_MAX).await?;
    node.second_sites.restore_roles(roles).await?;
    Ok(HttpResponse::NoContent().finish())
}

/// The full name of the `follow` document that a request names.
fn document(name: &str) -> Result<DocumentName, HttpError> {
    Ok(DocumentName::new(DocumentKind::Follow, name)?)
}
