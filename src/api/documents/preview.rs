//! The route that describes a change of documents without making it.

use actix_web::{HttpRequest, HttpResponse, post, web};
use flotilla_raft::DocumentName;

#[cfg(test)]
use super::DocumentChanges;
use super::{Terms, documents_or_none, editing, respond, revives};
use crate::documents::merge::Origin;
use crate::http::error::HttpError;
use crate::http::operations::OperationNotes;
use crate::http::request::query;
use crate::node::Node;

/// Says what applying or deleting documents would do: who gains or loses which right, and all warnings. Changes nothing.
#[cfg_attr(test, utoipa::path(
    params(
        ("delete" = Option<String>, Query, description = "A document to delete, as `KIND/NAME`"),
        ("edit" = Option<bool>, Query, description = "The documents were made from the active ones, so do not warn of replacing these"),
        ("revive_secrets" = Option<bool>, Query, description = "Include passwords and tokens that have been revoked"),
    ),
    request_body(content = String, content_type = "application/yaml", description = "The documents to apply, or `[]` for none"),
    responses((status = 200, body = DocumentChanges), (status = 400, body = Object, description = "A document is invalid")),
))]
#[post("/api/v1/documents/preview")]
pub(super) async fn preview_documents(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    OperationNotes::of(&request).set_dry_run(true);
    let deleted = query(&request, "delete").map(|name| name.parse::<DocumentName>()).transpose()?;
    let is_edit = query(&request, "edit").is_some_and(|value| value == "true");
    let origin = if is_edit { Origin::Edit } else { Origin::Person };
    let terms = Terms { is_dry_run: true, origin, revives_secrets: revives(&request), ..Terms::default() };
    let documents = documents_or_none(&node, &request, payload, true).await?;
    Ok(respond(&editing::apply(&node, &request, documents, Vec::from_iter(deleted), terms).await?))
}
