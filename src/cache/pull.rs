//! Every request of the Distribution API passes through here. In a cached repository, what a pull lacks is fetched first and then
//! served like anything else, and pushes are refused.

use std::pin::Pin;

use actix_web::body::MessageBody as _;
use actix_web::http::header::{HeaderName, HeaderValue, RANGE, WARNING};
use actix_web::http::{Method, StatusCode};
use actix_web::web::Payload;
use actix_web::{FromRequest as _, HttpRequest, HttpResponse, ResponseError as _};
use flotilla_storage::Digest;
use futures::{TryFutureExt as _, stream};

use super::{BEGINS_WITHIN, Cached, Fetcher, decoys};
use crate::http::error::HttpError;
use crate::http::request::{header, query};
use crate::http::route::Route;
use crate::http::{DOCKER_CONTENT_DIGEST, checked};
use crate::registry::oci::extract::Reference;
use crate::registry::oci::restore::Restore;
use crate::registry::oci::scans::is_from_scanner;
use crate::registry::oci::{self, tags};
use crate::registry::view::Repository;

/// Confirms that the parameter `ns` was used (distribution specification, «Registry Proxying»).
const OCI_NAMESPACE: HeaderName = HeaderName::from_static("oci-namespace");

/// How often something is fetched again for a client because it was evicted before the client could read it.
const EVICTED_MAX: usize = 3;

/// Handles a request of the Distribution API that the guard has let through.
///
/// # Errors
/// [`oci::serve`] fails, or the upstream does.
pub(crate) async fn serve(
    fetcher: &Fetcher,
    request: &HttpRequest,
    route: Route,
    payload: Payload,
) -> Result<HttpResponse, HttpError> {
    fetcher.check_no_decoy(&route)?;
    let Some(tag) = decoys::resolved_tag(request, &route) else {
        return answer(fetcher, request, route, payload).await;
    };
    // The lookup continues, so a later request gets its result.
    let in_time = tokio::time::timeout(BEGINS_WITHIN, Box::pin(answer(fetcher, request, route, payload))).await;
    let resolved = in_time.unwrap_or_else(|_| Err(HttpError::unavailable("the tag was not resolved in time")));
    Box::pin(fetcher.hold_refusal(request, tag, resolved)).await
}

async fn answer(
    fetcher: &Fetcher,
    request: &HttpRequest,
    route: Route,
    payload: Payload,
) -> Result<HttpResponse, HttpError> {
    let oci = &fetcher.0.oci;
    let cached = match route.repository() {
        Some(repository) => fetcher.cached(repository)?,
        None => None,
    };
    match cached {
        None => oci::serve(oci, request, route, payload).await,
        Some(cached) if matches!(*request.method(), Method::GET | Method::HEAD) => {
            Box::pin(read(fetcher, request, route, cached)).await
        }
        Some(_) if request.method() == Method::DELETE => oci::serve(oci, request, route, payload).await,
        Some(Cached { repository, .. }) => {
            if Restore::of(request)?.is_none() {
                fetcher.check_push(&repository)?;
            }
            oci::serve(oci, request, route, payload).await
        }
    }
}

async fn read(
    fetcher: &Fetcher,
    request: &HttpRequest,
    route: Route,
    cached: Cached,
) -> Result<HttpResponse, HttpError> {
    let namespace = query(request, "ns").filter(|namespace| namespace == cached.upstream.registry());
    let pull = CachedPull { fetcher: fetcher.clone(), request: request.clone(), cached };
    let mut response = match &route {
        Route::Manifest(_, reference) => pull.manifest(reference).await?,
        Route::Blob(_, digest) => pull.blob_in_time(digest.parse()?).await?,
        Route::Referrers(_, digest) => pull.referrers(digest.parse()?).await?,
        Route::Tags(_) if !tags::wants_stored(request) => pull.tags().await?,
        _ => pull.stored(route).await?,
    };
    if let Some(namespace) = namespace.and_then(|namespace| HeaderValue::from_str(&namespace).ok()) {
        response.headers_mut().insert(OCI_NAMESPACE, namespace);
    }
    Ok(response)
}

/// A request that reads from the repository of an upstream.
struct CachedPull {
    fetcher: Fetcher,
    request: HttpRequest,
    cached: Cached,
}

impl CachedPull {
    async fn manifest(&self, reference: &str) -> Result<HttpResponse, HttpError> {
        let Self { fetcher, cached, .. } = self;
        if is_from_scanner(&self.request) {
            // A daily scan must not keep an image from being evicted.
            match self.stored(Route::Manifest(cached.repository.clone(), reference.to_owned())).await {
                Err(error) if error.status_code() == StatusCode::NOT_FOUND => {}
                response => return response,
            }
        }
        let mut evicted = 0;
        loop {
            let found = fetcher.manifest(cached, reference).await?;
            if let Some(digest) = found.blocked.or(found.unkept.as_ref().map(|unkept| unkept.digest)) {
                fetcher.0.oci.check_not_blocked(&digest)?;
            }
            if let Some(unkept) = found.unkept {
                // A runtime would get a blocked platform from the origin, and the state does not have this index.
                let route = Route::Manifest(cached.repository.clone(), reference.to_owned());
                if decoys::resolved_tag(&self.request, &route).is_some() {
                    for part in unkept.parts() {
                        fetcher.0.oci.check_not_blocked(&part)?;
                    }
                }
                return Ok(unkept.into_response());
            }
            let mut available = reference.to_owned();
            if found.warning.is_some()
                && !found.is_refused
                && let Ok(Reference::Tag(tag)) = Reference::parse(reference)
                && let Some(digest) = fetcher.complete_version(cached, tag).await?
            {
                available = digest.to_string();
            }
            let response = match self.stored(Route::Manifest(cached.repository.clone(), available)).await {
                Err(error) if was_evicted(&error, &mut evicted) => continue,
                response => response?,
            };
            let digest = response.headers().get(DOCKER_CONTENT_DIGEST);
            if let Some(digest) = digest.and_then(|digest| digest.to_str().ok()?.parse().ok()) {
                fetcher.fetch_attestations(cached, digest);
            }
            return Ok(warned(response, found.warning));
        }
    }

    /// Begins the response before the client gives up, even if the download has not begun. After that, an error can only
    /// break the connection.
    async fn blob_in_time(self, digest: Digest) -> Result<HttpResponse, HttpError> {
        // Some registries send manifests as blobs, too.
        self.fetcher.0.oci.check_not_blocked(&digest)?;
        let repository = Repository::of(&self.request)?;
        repository.prepare_blob(digest).await?;
        let is_withheld = repository.withholds_blocked_blob(&digest)?
            || (!repository.may_read_all_blobs()
                && Box::pin(self.fetcher.is_layer_of_blocked(&self.cached, &digest)).await?);
        if is_withheld {
            return Err(HttpError::blob_unknown(&digest));
        }
        let is_whole = header(&self.request, RANGE).is_none_or(|range| range == "bytes=0-");
        if self.request.method() != Method::GET || !is_whole {
            return self.blob(digest).await;
        }
        let mut response = Box::pin(self.blob(digest));
        if let Ok(response) = tokio::time::timeout(BEGINS_WITHIN, &mut response).await {
            return response;
        }
        let body = response.err_into::<Box<dyn std::error::Error>>().map_ok(|response| {
            let mut body = response.into_body();
            stream::poll_fn(move |context| Pin::new(&mut body).poll_next(context))
        });
        let mut begun = HttpResponse::Ok();
        begun.insert_header((DOCKER_CONTENT_DIGEST, checked(digest))).content_type("application/octet-stream");
        Ok(begun.streaming(body.try_flatten_stream()))
    }

    async fn blob(self, digest: Digest) -> Result<HttpResponse, HttpError> {
        let Self { fetcher, request, cached } = &self;
        let mut evicted = 0;
        loop {
            let arriving = fetcher.blob(request, cached, digest).await;
            if arriving.as_ref().is_err_and(|error| error.status_code() == StatusCode::SERVICE_UNAVAILABLE) {
                fetcher.forget_compared(cached);
            }
            if let Some(response) = arriving? {
                return Ok(response);
            }
            match self.stored(Route::Blob(cached.repository.clone(), digest.to_string())).await {
                Err(error) if was_evicted(&error, &mut evicted) => {}
                response => return response,
            }
        }
    }

    /// Succeeds without the upstream, because docker would otherwise not pull an image that is complete here.
    async fn referrers(&self, subject: Digest) -> Result<HttpResponse, HttpError> {
        let listing = self.fetcher.list(&self.cached, Some(subject)).await;
        let response = self.stored(Route::Referrers(self.cached.repository.clone(), subject.to_string())).await?;
        let warning = |error| format!("{error}; this list is partial, and further referrers are unknown");
        Ok(warned(response, listing.error.as_ref().map(warning)))
    }

    async fn tags(&self) -> Result<HttpResponse, HttpError> {
        let Self { fetcher, request, cached } = self;
        let listing = fetcher.list(cached, None).await;
        let stored = Repository::of(request)?;
        let withheld = fetcher.withheld_versions(cached, &listing).await;
        let error = listing.error.clone();
        let lister = fetcher.clone();
        let of = cached.clone();
        let response = tags::list_tags_by(&fetcher.0.oci, request, &cached.repository, move |after, limit| {
            listing.page(&stored, &withheld, after, limit, |tag| lister.is_pushed(&of, tag))
        });
        match (response.await, error) {
            (Err(unknown), Some(error)) if unknown.status_code() == StatusCode::NOT_FOUND && !error.is_missing() => {
                Err(error.into())
            }
            (response, error) => Ok(warned(response?, error.map(|error| format!("{error}; this list is partial")))),
        }
    }

    /// Serves what is here.
    async fn stored(&self, route: Route) -> Result<HttpResponse, HttpError> {
        let payload =
            Payload::extract(&self.request).await.map_err(|error| HttpError::unavailable(error.to_string()))?;
        oci::serve(&self.fetcher.0.oci, &self.request, route, payload).await
    }
}

/// Whether to fetch something again that was here a moment ago.
fn was_evicted(error: &HttpError, times: &mut usize) -> bool {
    *times += 1;
    error.status_code() == StatusCode::NOT_FOUND && *times <= EVICTED_MAX
}

fn warned(mut response: HttpResponse, warning: Option<String>) -> HttpResponse {
    if let Some(warning) = warning.and_then(|warning| HeaderValue::try_from(format!("299 - {warning:?}")).ok()) {
        response.headers_mut().insert(WARNING, warning);
    }
    response
}
