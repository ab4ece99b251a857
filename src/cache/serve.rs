//! Serves other nodes' requests for images of upstreams, on the peer port.

use actix_web::body::SizedStream;
use actix_web::{HttpResponse, web};
use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use serde::Deserialize;

use super::Fetcher;
use crate::registry::oci::extract::Reference;

/// The response header with the size of a blob, in bytes.
pub(super) const SIZE_HEADER: &str = "flotilla-size";

/// The response header of a blob that is not stored.
pub(super) const PASSED_ON_HEADER: &str = "flotilla-passed-on";

#[derive(Deserialize)]
pub(crate) struct FetchQuery {
    repository: String,
    /// Where to begin.
    #[serde(default)]
    offset: u64,
}

/// Responds with a manifest or the upstream's [`RemoteError`](super::RemoteError).
pub(crate) async fn manifest(fetcher: Fetcher, path: web::Path<String>, query: web::Query<FetchQuery>) -> HttpResponse {
    let (Ok(reference), Ok(repository)) = (Reference::parse(&path), query.repository.parse::<RepositoryName>()) else {
        return HttpResponse::BadRequest().finish();
    };
    match fetcher.cached(&repository) {
        Ok(Some(cached)) => HttpResponse::Ok().json(fetcher.fetch_once(&cached, &reference).await),
        // This node does not know the settings yet.
        _ => HttpResponse::NotFound().finish(),
    }
}

/// Responds with the referrers of `subject` at the upstream; without one, with the tags.
pub(crate) async fn list(fetcher: Fetcher, subject: Option<Digest>, query: web::Query<FetchQuery>) -> HttpResponse {
    let Ok(repository) = query.repository.parse() else { return HttpResponse::BadRequest().finish() };
    let Ok(Some(cached)) = fetcher.cached(&repository) else { return HttpResponse::NotFound().finish() };
    HttpResponse::Ok().json(fetcher.list_at_upstream(&cached, subject).await)
}

/// Streams a blob while it arrives. 409 if this node itself reads it from another one, 422 with the upstream's
/// [`RemoteError`](super::RemoteError).
pub(crate) async fn blob(fetcher: Fetcher, path: web::Path<String>, query: web::Query<FetchQuery>) -> HttpResponse {
    let (Ok(digest), Ok(repository)) = (path.parse::<Digest>(), query.repository.parse::<RepositoryName>()) else {
        return HttpResponse::BadRequest().finish();
    };
    let Ok(Some(cached)) = fetcher.cached(&repository) else { return HttpResponse::NotFound().finish() };
    let arrival = match fetcher.arrival(&cached, digest, true) {
        Ok(arrival) if arrival.is_relayed() => return HttpResponse::Conflict().finish(),
        Ok(arrival) => arrival,
        // This node fetches too much already.
        Err(_) => return HttpResponse::ServiceUnavailable().finish(),
    };
    match arrival.size_for_peer().await {
        Ok(Some(size)) => {
            let mut response = HttpResponse::Ok();
            response.insert_header((SIZE_HEADER, size));
            if !arrival.is_kept() {
                response.insert_header((PASSED_ON_HEADER, "true"));
            }
            response.body(SizedStream::new(size.saturating_sub(query.offset), arrival.read(query.offset..size)))
        }
        Ok(None) => HttpResponse::Gone().finish(),
        Err(problem) if problem.is_conflict() => HttpResponse::Conflict().finish(),
        Err(problem) => HttpResponse::UnprocessableEntity().json(problem),
    }
}
