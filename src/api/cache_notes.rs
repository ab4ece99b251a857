//! What the cache has learned about its upstreams, for backups.

use actix_web::{HttpRequest, HttpResponse, get, put, web};
use flotilla_raft::{CacheNotes, Command, RepositoryName, level};
use serde::{Deserialize, Serialize};

use super::documents::{change, refused};
use super::source::json_body;
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::query;
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::registry::view::View;

/// The most notes that one request adds, and about as many as a page has.
pub(crate) const NOTES_MAX: usize = 500;

/// The maximum size of a request, in bytes.
const BODY_MAX: u64 = 512 << 10;

/// A part of the cache's notes.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct CacheNotesPage {
    #[cfg_attr(test, schema(value_type = Object))]
    pub(crate) notes: CacheNotes,
    /// The query for the next page; null if this is the last.
    pub(crate) next: Option<String>,
}

/// For `flotilla export`: says which repositories are public at their upstreams. With the permission `audit`, it also says when
/// images were first seen.
#[cfg_attr(test, utoipa::path(
    params(
        ("after" = Option<String>, Query, description = "From `next` of the previous page"),
        ("row" = Option<u16>, Query, description = "From `next` of the previous page"),
    ),
    responses((status = 200, body = CacheNotesPage)),
))]
#[get("/api/v1/cache-notes")]
pub(super) async fn list_cache_notes(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let after = query(&request, "after").map(|name| name.parse::<RepositoryName>()).transpose()?;
    let row = query(&request, "row").map(|row| row.parse::<u16>()).transpose();
    let row = row.map_err(|error| refused(format_args!("row: {error}")))?;
    let freshness = node.catch_up().await?;
    let view = View::of(&request)?;
    let page = blocking_http(move || {
        let mut notes = CacheNotes::default();
        let next = if let Some(row) = row {
            let (sightings, next) = view.everything()?.sightings(row, NOTES_MAX)?;
            notes.sightings = sightings;
            next.map(|row| format!("row={row}"))
        } else {
            notes.visibilities.extend(view.visibilities(after.as_ref(), NOTES_MAX)?);
            match notes.visibilities.last_key_value() {
                Some((last, _)) => Some(format!("after={last}")),
                None => view.everything().is_ok().then(|| "row=0".to_owned()),
            }
        };
        Ok::<_, HttpError>(CacheNotesPage { notes, next })
    });
    Ok(at_revision(node.consensus.applied_index(), freshness, &page.await?))
}

/// For `flotilla import`: adds the notes of a backup. No private repository becomes public by that.
#[cfg_attr(test, utoipa::path(
    request_body = Object,
    responses((status = 204, description = "Done"), (status = 409, description = "An upgrade is not complete")),
))]
#[put("/api/v1/cache-notes")]
pub(super) async fn add_cache_notes(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let (notes, _memory) = json_body::<CacheNotes>(&node, &request, payload, BODY_MAX).await?;
    if notes.count() > NOTES_MAX {
        return Err(refused(format_args!("a request can add at most {NOTES_MAX} notes")));
    }
    if !node.consensus.reaches_level(level::PRIVATE_CACHES).await {
        return Err(HttpError::conflict("the upgrade is not complete: run `flotilla cluster upgrade` first"));
    }
    change(&node, Command::AddCacheNotes(notes)).await?;
    Ok(HttpResponse::NoContent().finish())
}
