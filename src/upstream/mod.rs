//! Images of other registries: fetched once for the whole cluster when a client pulls them, and then kept like any other
//! image.
//!
//! The first reachable node in the placement order of a digest fetches it, or of a name while only the tag is known. All
//! other nodes read from that one. If it cannot reach the upstream, the next one tries. If two nodes disagree about who is
//! first, both fetch, which does no harm.

mod age;
mod arrival;
mod blobs;
pub(crate) mod client;
mod eviction;
mod manifests;
pub(crate) mod metrics;
pub(crate) mod serve;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use actix_web::http::header::{HeaderValue, RETRY_AFTER, WARNING};
use actix_web::http::{Method, StatusCode};
use actix_web::web::Payload;
use actix_web::{FromRequest as _, HttpRequest, HttpResponse, ResponseError as _};
use flotilla_raft::{Member, RepositoryName};
use flotilla_storage::{Digest, StorageError};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::blobs::placement;
use crate::documents::upstreams::{Upstream, Upstreams};
use crate::http::error::{Code, HttpError};
use crate::http::route::Route;
use crate::oci::extract::Reference;
use crate::oci::{self, Oci};
use crate::upkeep::Upkeep;
use arrival::Arrival;
use client::Client;
use eviction::Full;
use manifests::Manifests;
use metrics::Metrics;

/// How long another node may take to begin its response, because it may have to ask the upstream first.
const PEER_TIMEOUT: Duration = Duration::from_secs(60);

/// Prefix of the actor that stores fetched images.
const UPSTREAM_ACTOR: &str = "upstream:";

/// How often something is fetched again for a client because it was evicted before the client could read it.
const EVICTED_MAX: usize = 3;

/// Fetches what clients pull from the repositories of upstreams. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Fetcher(Arc<FetcherInner>);

struct FetcherInner {
    oci: Arc<Oci>,
    upkeep: Upkeep,
    /// Held while images are evicted, so that this happens only once at a time.
    full: tokio::sync::Mutex<Full>,
    upstreams: Upstreams,
    client: Mutex<Option<Arc<Client>>>,
    metrics: Metrics,
    manifests: Manifests,
    /// The blobs that are on their way. By their repository, too: a client may only see what it could pull there.
    blobs: Mutex<HashMap<(RepositoryName, Digest), Arrival>>,
}

/// A repository that belongs to an upstream.
#[derive(Clone)]
struct Cached {
    upstream: Upstream,
    repository: RepositoryName,
    /// Its name at the upstream.
    remote: RepositoryName,
}

impl Cached {
    /// The actor of the changes that keep an image.
    fn actor(&self) -> Arc<str> {
        format!("{UPSTREAM_ACTOR}{}", self.upstream.registry()).into()
    }
}

/// Why an upstream does not provide something. Nodes send this to each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub(crate) struct UpstreamError {
    /// The status for the client.
    status: u16,
    message: String,
    /// When to try again, as the upstream says it.
    retry_after: Option<String>,
    /// Whether the node that asked the upstream is the cause, so that another one may succeed.
    #[serde(default)]
    is_of_node: bool,
}

impl UpstreamError {
    fn new(status: impl Into<u16>, message: impl Into<String>) -> Self {
        Self { status: status.into(), message: message.into(), retry_after: None, is_of_node: false }
    }

    /// 503
    fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// 503, because of something that may only affect this node, such as its disk or its network.
    fn of_node(message: impl Into<String>) -> Self {
        Self { is_of_node: true, ..Self::unavailable(message) }
    }

    /// Whether another attempt would have the same result.
    fn is_final(&self) -> bool {
        self.status != StatusCode::SERVICE_UNAVAILABLE.as_u16()
    }

    /// Whether the registry does not have it.
    pub(crate) fn is_missing(&self) -> bool {
        self.status == StatusCode::NOT_FOUND.as_u16()
    }

    fn is_conflict(&self) -> bool {
        self.status == StatusCode::CONFLICT.as_u16()
    }

    /// Whether the registry does not support the request.
    pub(crate) fn is_unsupported(&self) -> bool {
        self.is_missing() || self.status == StatusCode::BAD_GATEWAY.as_u16()
    }

    /// Whether the registry limits how much a client may ask.
    pub(crate) fn is_limit(&self) -> bool {
        self.status == StatusCode::TOO_MANY_REQUESTS.as_u16()
    }

    /// How long the registry wants no requests, if it says so in seconds.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        self.retry_after.as_ref()?.parse().ok().map(Duration::from_secs)
    }

    /// Whether the registry may answer later.
    pub(crate) fn is_temporary(&self) -> bool {
        !self.is_final() || self.is_limit()
    }
}

impl From<HttpError> for UpstreamError {
    fn from(error: HttpError) -> Self {
        Self::of_node(error.message())
    }
}

impl From<StorageError> for UpstreamError {
    fn from(error: StorageError) -> Self {
        HttpError::from(error).into()
    }
}

impl From<UpstreamError> for HttpError {
    fn from(problem: UpstreamError) -> Self {
        let UpstreamError { status, message, retry_after, .. } = problem;
        let retry_after = retry_after.and_then(|value| HeaderValue::try_from(value).ok());
        let error = match status {
            403 => Self::new(StatusCode::FORBIDDEN, Code::Denied, message),
            404 => Self::not_found(Code::ManifestUnknown, message),
            429 => Self::new(StatusCode::TOO_MANY_REQUESTS, Code::TooManyRequests, message),
            502 => Self::new(StatusCode::BAD_GATEWAY, Code::Unavailable, message),
            _ if retry_after.is_some() => Self::new(StatusCode::SERVICE_UNAVAILABLE, Code::Unavailable, message),
            _ => return Self::unavailable(message),
        };
        match retry_after {
            Some(value) => error.header(RETRY_AFTER, value),
            None => error,
        }
    }
}

impl Fetcher {
    pub(crate) fn new(oci: Arc<Oci>, upkeep: Upkeep) -> Self {
        Self(Arc::new(FetcherInner {
            oci,
            upkeep,
            full: tokio::sync::Mutex::default(),
            upstreams: Upstreams::default(),
            client: Mutex::default(),
            metrics: Metrics::default(),
            manifests: Manifests::default(),
            blobs: Mutex::default(),
        }))
    }

    /// The requests to upstreams.
    pub(crate) fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// Whether the settings name any upstream.
    pub(crate) fn has_upstreams(&self) -> bool {
        self.0.upstreams.all(self.0.oci.consensus.registry()).is_ok_and(|upstreams| !upstreams.is_empty())
    }

    /// Fetches a manifest that is not here yet, if its repository has an upstream.
    pub(crate) async fn look_up(&self, repository: &RepositoryName, reference: &str) {
        let Ok(Some(cached)) = self.cached(repository) else { return };
        if let Err(problem) = self.manifest(&cached, reference).await {
            tracing::debug!(%problem, %repository, reference, "cannot fetch an image for a decision");
        }
    }

    /// Checks that clients may push to a repository, or point its tags at other images.
    ///
    /// # Errors
    /// 403 if the repository has an upstream.
    pub(crate) fn check_push(&self, repository: &RepositoryName) -> Result<(), HttpError> {
        let Some(Cached { upstream, .. }) = self.cached(repository)? else { return Ok(()) };
        let message = format!("{repository} holds images of {}: push to another repository", upstream.registry());
        Err(HttpError::new(StatusCode::FORBIDDEN, Code::Denied, message))
    }

    /// The upstream of a repository; `None` if it has none.
    fn cached(&self, repository: &RepositoryName) -> Result<Option<Cached>, StorageError> {
        let found = self.0.upstreams.of(self.0.oci.consensus.registry(), repository)?;
        Ok(found.map(|(upstream, remote)| Cached { upstream, repository: repository.clone(), remote }))
    }

    /// The client for the upstreams in force.
    fn client(&self) -> Result<Arc<Client>, UpstreamError> {
        let upstreams = self.0.upstreams.all(self.0.oci.consensus.registry())?;
        let mut known = self.0.client.lock();
        if let Some(client) = known.as_ref().filter(|known| Arc::ptr_eq(&known.upstreams, &upstreams)) {
            return Ok(client.clone());
        }
        Ok(known.insert(Arc::new(Client::new(upstreams, self.0.metrics.clone(), false))).clone())
    }

    /// The nodes that can fetch what `key` names, best first. `None` is this one.
    fn nodes_for(&self, key: &[u8]) -> Vec<Option<Member>> {
        let (consensus, members) = (&self.0.oci.consensus, self.0.oci.consensus.members());
        let this = consensus.node_id();
        let mut ordered = placement::ordered(key, &members, self.0.oci.config.replicas);
        ordered.retain(|id| *id == this || consensus.reachable(*id));
        if !ordered.contains(&this) {
            ordered.push(this);
        }
        let peer = |id| members.iter().find(|member| member.id == id && id != this).cloned();
        ordered.into_iter().map(peer).collect()
    }
}

/// Handles a request of the Distribution API that the guard has let through.
///
/// # Errors
/// Those of [`oci::serve`], and those of the upstream.
pub(crate) async fn serve(
    fetcher: &Fetcher,
    request: &HttpRequest,
    route: Route,
    payload: Payload,
) -> Result<HttpResponse, HttpError> {
    let oci = &fetcher.0.oci;
    match route.repository().map(|repository| fetcher.cached(repository)).transpose()?.flatten() {
        None => oci::serve(oci, request, route, payload).await,
        Some(cached) if matches!(*request.method(), Method::GET | Method::HEAD) => {
            Box::pin(read(fetcher, request, route, cached)).await
        }
        Some(_) if request.method() == Method::DELETE => oci::serve(oci, request, route, payload).await,
        Some(Cached { repository, .. }) => {
            fetcher.check_push(&repository)?;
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
    let mut evicted = 0;
    loop {
        let (mut warning, mut available) = (None, route.clone());
        match &route {
            Route::Manifest(repository, reference) => {
                let found = fetcher.manifest(&cached, reference).await?;
                if let Some(unkept) = found.unkept {
                    return Ok(unkept.into_response());
                }
                if found.warning.is_some()
                    && !found.is_refused
                    && let Ok(Reference::Tag(tag)) = Reference::parse(reference)
                    && let Some(digest) = fetcher.complete_version(&cached, tag).await?
                {
                    available = Route::Manifest(repository.clone(), digest.to_string());
                }
                warning = found.warning.and_then(|warning| HeaderValue::try_from(format!("299 - {warning:?}")).ok());
            }
            Route::Blob(_, digest) => match fetcher.blob(request, &cached, digest.parse()?).await {
                Ok(None) => {}
                Ok(Some(response)) => return Ok(response),
                Err(error) => {
                    if error.status_code() == StatusCode::SERVICE_UNAVAILABLE {
                        fetcher.forget_compared(&cached);
                    }
                    return Err(error);
                }
            },
            Route::Referrers(_, digest) => {
                if let Ok(digest) = digest.parse() {
                    fetcher.referrers(&cached, &digest).await;
                }
            }
            _ => {}
        }
        let payload = Payload::extract(request).await.map_err(|error| HttpError::unavailable(error.to_string()))?;
        match oci::serve(&fetcher.0.oci, request, available, payload).await {
            // It was there a moment ago.
            Err(error) if error.status_code() == StatusCode::NOT_FOUND && evicted < EVICTED_MAX => evicted += 1,
            served => {
                let mut response = served?;
                if let Some(warning) = warning {
                    response.headers_mut().insert(WARNING, warning);
                }
                return Ok(response);
            }
        }
    }
}
