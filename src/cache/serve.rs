//! Serves other nodes' requests for images of upstreams, on the peer port.

use actix_web::body::SizedStream;
use actix_web::{HttpResponse, web};
use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use serde::Deserialize;

use super::Fetcher;
use super::blobs::WantedBy;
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
    arriving_blob(&fetcher, &path, &query, WantedBy::Holder).await
}

/// As [`blob`], but this node may read the blob from the one that asks the upstream. 409 if it uses a relay itself.
pub(crate) async fn relayed_blob(
    fetcher: Fetcher,
    path: web::Path<String>,
    query: web::Query<FetchQuery>,
) -> HttpResponse {
    arriving_blob(&fetcher, &path, &query, WantedBy::Neighbour).await
}

async fn arriving_blob(fetcher: &Fetcher, path: &str, query: &FetchQuery, wanted_by: WantedBy) -> HttpResponse {
    let (Ok(digest), Ok(repository)) = (path.parse::<Digest>(), query.repository.parse::<RepositoryName>()) else {
        return HttpResponse::BadRequest().finish();
    };
    let Ok(Some(cached)) = fetcher.cached(&repository) else { return HttpResponse::NotFound().finish() };
    // An error means that this node fetches too much already.
    let Ok(arrival) = fetcher.arrival(&cached, digest, wanted_by) else {
        return HttpResponse::ServiceUnavailable().finish();
    };
    let size = match wanted_by {
        WantedBy::Neighbour if !arrival.has_relay => arrival.size().await,
        WantedBy::Holder if !arrival.is_relayed() => arrival.size_for_peer().await,
        _ => return HttpResponse::Conflict().finish(),
    };
    match size {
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
