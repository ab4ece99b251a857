//! The HTTP API that says what a deletion of tags, images or a repository would mean.

use actix_web::{HttpRequest, HttpResponse, post, web};
use serde::{Deserialize, Serialize};

use crate::http::error::HttpError;
use crate::http::request::query;
use crate::node::Node;
use crate::registry::maintenance::{FreedSpace, PlannedDeletion};
use crate::registry::view::{Repository, View};

/// The maximum size of a request body, in bytes.
const BODY_MAX: u64 = 1 << 20;

/// What speaks against a deletion, and what it frees.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct DeletionPreview {
    /// Empty if nothing speaks against it. The words may change with any release.
    pub(crate) warnings: Vec<String>,
    pub(crate) frees: Option<FreedSpace>,
}

/// Says whether a deletion concerns images that run or were pulled lately, or attachments of other images, and what it frees.
///
/// Changes nothing.
#[cfg_attr(test, utoipa::path(
    params(
        ("repository" = String, Path, description = "The repository; may contain slashes"),
        ("erase" = Option<bool>, Query, description = "`true` if the whole repository is to be erased with its history"),
    ),
    request_body = PlannedDeletion,
    responses((status = 200, body = DeletionPreview)),
))]
#[post("/api/v1/deletions/{repository:.+}/preview")]
pub(super) async fn preview_deletion(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let mut deletion: PlannedDeletion = node.read_json(&request, payload, BODY_MAX).await?;
    deletion.erases = query(&request, "erase").is_some_and(|value| value == "true");
    Ok(HttpResponse::Ok().json(preview(&node, &request, deletion).await?))
}

/// The preview of a deletion in the repository of a request. Its route must need the permission `manage`.
pub(crate) async fn preview(
    node: &Node,
    request: &HttpRequest,
    deletion: PlannedDeletion,
) -> Result<DeletionPreview, HttpError> {
    let view = View::of(request)?;
    let (warnings, freed) =
        node.maintenance.deletion_warnings(&view, Repository::of(request)?.name(), deletion).await?;
    Ok(DeletionPreview { warnings, frees: Some(freed) })
}
