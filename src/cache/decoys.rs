//! Keeps a container runtime from fetching an image at its origin that this registry withholds (docs/adr/0043).
//!
//! After a refusal, containerd asks the next host in its list, and the origin is the last. But once a host has resolved a tag, the
//! pull is bound to that digest. So a withheld tag resolves to a decoy: a digest that no registry has. The request for the decoy
//! then gets the real refusal, which containerd reports.

use actix_web::http::{Method, StatusCode};
use actix_web::{HttpRequest, HttpResponse, ResponseError as _};
use flotilla_raft::{RepositoryName, Tag, WholeState as _};
use flotilla_storage::{Algorithm, Digest};
use quick_cache::sync::Cache;

use super::{Fetcher, LocalAge};
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::query;
use crate::http::route::Route;
use crate::http::{DOCKER_CONTENT_DIGEST, checked};
use crate::registry::view::Repository;

/// How the digest of every decoy begins, so that all nodes recognize it.
const PREFIX: &str = "sha256:b10cced0b10cced0b10cced0";

/// The most refusals that a node remembers.
const REMEMBERED_MAX: usize = 10_000;

/// The refusals for which this node has handed out decoys.
pub(super) struct Decoys(Cache<(RepositoryName, String), HttpError>);

impl Default for Decoys {
    fn default() -> Self {
        Self(Cache::new(REMEMBERED_MAX))
    }
}

/// The tag that a runtime wants to resolve, if this is such a request. Only runtimes that use a list of hosts send `ns`.
pub(super) fn resolved_tag(request: &HttpRequest, route: &Route) -> Option<(RepositoryName, Tag)> {
    let Route::Manifest(repository, reference) = route else { return None };
    if request.method() != Method::HEAD || query(request, "ns").is_none() {
        return None;
    }
    Some((repository.clone(), reference.parse().ok()?))
}

impl Fetcher {
    /// Refuses the request for a decoy, with the reason for which its tag was refused.
    pub(super) fn check_no_decoy(&self, route: &Route) -> Result<(), HttpError> {
        let (Route::Manifest(repository, digest) | Route::Blob(repository, digest)) = route else { return Ok(()) };
        if !digest.starts_with(PREFIX) {
            return Ok(());
        }
        let known = self.0.decoys.0.get(&(repository.clone(), digest.clone()));
        Err(known
            .unwrap_or_else(|| HttpError::withheld("this image is blocked, or too new for its upstream's min_age")))
    }

    /// Replaces the answer to a runtime that resolves a tag with a decoy, if it must not get the image.
    pub(super) async fn hold_refusal(
        &self,
        request: &HttpRequest,
        (repository, tag): (RepositoryName, Tag),
        answer: Result<HttpResponse, HttpError>,
    ) -> Result<HttpResponse, HttpError> {
        let refusal = match &answer {
            Err(error) if error.is_withheld() => Some(error.clone()),
            // The origin may answer the worker node although it fails here.
            Err(error) => self.refusal_after_failure(&repository, &tag, error).await?,
            Ok(response) => self.blocked_platform(request, &repository, response).await?,
        };
        let Some(refusal) = refusal else { return answer };
        let hash = Digest::of(Algorithm::Sha256, format!("{repository}:{tag}").as_bytes()).to_string();
        let decoy = format!("{PREFIX}{}", &hash[PREFIX.len()..]);
        let mut response = HttpResponse::Ok()
            .content_type("application/vnd.oci.image.manifest.v1+json")
            .insert_header((DOCKER_CONTENT_DIGEST, checked(&decoy)))
            .insert_header(("cache-control", "no-store"))
            .body("{}");
        refusal.note_in(&mut response);
        self.0.decoys.0.insert((repository, decoy), refusal);
        Ok(response)
    }

    /// The refusal of a tag that could not be fetched, if a block names it or its age is unknown.
    async fn refusal_after_failure(
        &self,
        repository: &RepositoryName,
        tag: &Tag,
        failure: &HttpError,
    ) -> Result<Option<HttpError>, HttpError> {
        let Some(cached) = self.cached(repository)? else { return Ok(None) };
        if let Ok(Some(block)) = self.block_of_name(&cached, tag, false) {
            return Ok(Some(block.into()));
        }
        // After other answers, the worker node may have a login that this registry lacks.
        let is_temporary =
            matches!(failure.status_code(), StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS);
        if is_temporary && matches!(self.age_without_upstream(repository, tag.as_str()).await, LocalAge::Unknown) {
            let message = format!("this image may be too new for min_age: {}; try again later", failure.message());
            return Ok(Some(HttpError::withheld(message)));
        }
        Ok(None)
    }

    /// The refusal of a blocked platform of a cached index. A runtime asks for platforms by digest, which the origin would serve.
    async fn blocked_platform(
        &self,
        request: &HttpRequest,
        repository: &RepositoryName,
        response: &HttpResponse,
    ) -> Result<Option<HttpError>, HttpError> {
        let digest =
            response.headers().get(DOCKER_CONTENT_DIGEST).and_then(|digest| digest.to_str().ok()?.parse().ok());
        let (Some(digest), Some(_)) = (digest, self.cached(repository)?) else { return Ok(None) };
        let blocks = self.0.maintenance.documents().blocks(self.0.consensus.registry());
        if blocks.is_ok_and(|blocks| blocks.all.is_empty()) {
            return Ok(None);
        }
        let repository = Repository::of(request)?;
        let oci = self.0.oci.clone();
        blocking_http(move || {
            let parts = repository.images().digests(digest)?;
            Ok::<_, HttpError>(parts.iter().find_map(|part| oci.check_not_blocked(part).err()))
        })
        .await
    }
}
