//! The HTTP API for hooks: their status, a test event, and skipping. The hooks themselves are documents.

use std::sync::Arc;

use actix_web::{HttpRequest, HttpResponse, get, post, web};
use flotilla_raft::{Command, Cursor, DocumentKind, DocumentName, Place};
use serde::{Deserialize, Serialize};

use super::documents::{change, unknown};
use crate::documents::hook::Hook;
use crate::events::hooks::HookStatus;
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::{client, query};
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::node::health::of_files::{UnusableFile, unusable_files};

/// All hooks.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct HookStatuses {
    /// By name.
    pub(crate) hooks: Vec<HookStatus>,
}

/// The result of a test event.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct HookTest {
    /// The node that has sent it.
    pub(crate) node: String,
    /// Why the receiver has not accepted it; null if it has.
    pub(crate) error: Option<String>,
    /// Why real events may not arrive although the receiver has accepted it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) notes: Vec<String>,
}

/// What a hook has skipped.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SkippedEvents {
    /// The hook continues after this event or revision.
    pub(crate) after: String,
}

/// Shows how far each hook is behind, and why.
#[cfg_attr(test, utoipa::path(responses((status = 200, body = HookStatuses))))]
#[get("/api/v1/hooks")]
pub(super) async fn list_hooks(node: web::Data<Node>) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    let revision = node.consensus.applied_index();
    let hooks = statuses(&node, revision).await?;
    Ok(at_revision(revision, freshness, &HookStatuses { hooks }))
}

/// The status of each hook, with the files that this node cannot use at a revision.
pub(crate) async fn statuses(node: &Node, revision: u64) -> Result<Vec<HookStatus>, HttpError> {
    let hooks = node.hooks.clone();
    let mut hooks = blocking_http(move || hooks.statuses()).await?;
    // A hook only reads its files when it has an event to send.
    for UnusableFile { document, field, reason } in unusable_files(node, revision).await?.unwrap_or_default() {
        if document.kind() == DocumentKind::Hook
            && let Some(hook) = hooks.iter_mut().find(|hook| hook.name == document.name())
        {
            hook.file_error = Some(format!("{field} is unusable on {}: {reason}", node.config.name));
        }
    }
    Ok(hooks)
}

/// Sends an invented push of `flotilla/test:test` to the receiver of a hook.
#[cfg_attr(test, utoipa::path(
    params(("name" = String, Path)),
    responses((status = 200, body = HookTest), (status = 404, body = Object, description = "There is no such hook")),
))]
#[post("/api/v1/hooks/{name}/test")]
pub(super) async fn test_hook(
    node: web::Data<Node>,
    request: HttpRequest,
    name: web::Path<String>,
) -> Result<HttpResponse, HttpError> {
    let (_, hook, cursor) = find(&node, &name).await?;
    let result = node.hooks.test(hook, &cursor, client(&request)?.name().to_string()).await;
    let node = node.config.name.to_string();
    let test = match result {
        Ok(notes) => HookTest { node, error: None, notes },
        Err(error) => HookTest { node, error: Some(format!("{error:#}")), notes: Vec::new() },
    };
    Ok(HttpResponse::Ok().json(test))
}

/// Drops the event that a hook cannot deliver.
#[cfg_attr(test, utoipa::path(
    params(
        ("name" = String, Path),
        ("all" = Option<bool>, Query, description = "Drop all events that are waiting"),
    ),
    responses(
        (status = 200, body = SkippedEvents),
        (status = 404, body = Object, description = "There is no such hook"),
        (status = 409, body = Object, description = "No event is failing"),
    ),
))]
#[post("/api/v1/hooks/{name}/skip")]
pub(super) async fn skip_events(
    node: web::Data<Node>,
    request: HttpRequest,
    name: web::Path<String>,
) -> Result<HttpResponse, HttpError> {
    let (document, _, cursor) = find(&node, &name).await?;
    let place = match cursor.failure() {
        _ if query(&request, "all").is_some_and(|value| value == "true") => {
            Place::after(node.consensus.applied_index())
        }
        Some(stall) => stall.place,
        None => {
            return Err(HttpError::conflict(format!(
                "no event of the hook {name} has failed yet, so none is skipped. A request that hangs fails after 30 \
                 seconds; --all drops all waiting events now, and they are lost"
            )));
        }
    };
    change(&node, Command::MoveCursor { document, cursor: Cursor::at(place) }).await?;
    Ok(HttpResponse::Ok().json(SkippedEvents { after: place.to_string() }))
}

async fn find(node: &Node, name: &str) -> Result<(DocumentName, Arc<Hook>, Cursor), HttpError> {
    let document = DocumentName::new(DocumentKind::Hook, name)?;
    node.consensus.read_barrier().await?;
    let hooks = node.hooks.clone();
    let wanted = document.clone();
    let (hook, cursor) = blocking_http(move || hooks.find(&wanted)).await?.ok_or_else(|| unknown(&document))?;
    Ok((document, hook, cursor))
}
