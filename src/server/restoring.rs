//! Answers the Distribution API for a repository that waits for its restore (invariant I53).

use actix_web::http::{Method, StatusCode};
use actix_web::{HttpRequest, HttpResponse, ResponseError as _, web};
use flotilla_raft::{Refusal, RepositoryName, WholeState as _};
use flotilla_storage::StorageError;

use crate::cache;
use crate::http::error::HttpError;
use crate::http::route::Route;
use crate::node::Node;
use crate::registry::oci::restore::Restore;

/// The repository of a route, if a restore may still add to it. A cache has its upstream, so it only waits for the blocks.
pub(super) fn pending(node: &Node, route: &Route) -> Result<Option<RepositoryName>, StorageError> {
    let Some(repository) = route.repository() else { return Ok(None) };
    let registry = node.consensus.registry();
    let restore = registry.restore()?;
    let is_pending = restore.is_locked()
        || (restore.is_running()
            && registry.is_pending(repository)?
            && node.documents.upstreams().of(registry, repository)?.is_none());
    Ok(is_pending.then(|| repository.clone()))
}

/// Serves what has arrived, and the restore itself. Everything else gets 503, so that no client takes it for missing.
pub(super) async fn serve(
    node: &Node,
    request: &HttpRequest,
    repository: RepositoryName,
    route: Route,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let is_restore = Restore::of(request)?.is_some_and(|restore| restore.time_ms.is_some());
    let cancels_upload = matches!(route, Route::Upload(..)) && request.method() == Method::DELETE;
    if is_restore || cancels_upload {
        return cache::serve(&node.fetcher, request, route, payload).await;
    }
    let is_locked = node.consensus.registry().restore()?.is_locked();
    // Lists would be incomplete.
    if !is_locked && request.method().is_safe() && matches!(route, Route::Manifest(..) | Route::Blob(..)) {
        match cache::serve(&node.fetcher, request, route, payload).await {
            Err(error) if error.status_code() == StatusCode::NOT_FOUND => {}
            served => return served,
        }
    }
    Err(Refusal::Restoring(repository.to_string()).into())
}
