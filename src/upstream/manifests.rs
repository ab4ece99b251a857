//! Fetches manifests, and compares tags with those of the upstream.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use actix_web::http::StatusCode;
use actix_web::{HttpResponse, ResponseError as _};
use flotilla_raft::{Condition, Registry, RepositoryName, Tag, actor};
use flotilla_storage::{Algorithm, Digest, StorageError};
use futures::FutureExt as _;
use futures::future::{self, BoxFuture, Shared};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use reqwest::header::{ACCEPT, CONTENT_TYPE, HeaderMap};
use reqwest::{Method, Response};
use serde::{Deserialize, Serialize};

use super::client::{MANIFESTS, read};
use super::{Cached, Fetcher, PEER_TIMEOUT, UpstreamError};
use crate::blocking::blocking;
use crate::http::error::{Code, HttpError};
use crate::http::{DOCKER_CONTENT_DIGEST, checked};
use crate::oci::extract::Reference;
use crate::oci::manifests::{self, Origin};

/// How many tags are remembered as up to date.
const COMPARED_MAX: usize = 100_000;

/// The largest list of referrers, in bytes, and how many of them are fetched.
const REFERRERS_BYTES: usize = 4 << 20;
const REFERRERS_MAX: usize = 50;

/// How long a tag is served without another attempt after the upstream did not answer.
const RETRY_EVERY: Duration = Duration::from_secs(60);

/// How long clients wait for the upstream if there is a copy that they can have.
const COMPARED_WITHIN: Duration = Duration::from_secs(3);

/// How many versions of a tag are considered while the upstream does not answer.
const VERSIONS_MAX: usize = 20;

/// The most manifests that are looked up at a time.
const ASKED_MAX: usize = 2000;

/// How the keys of requests to an upstream begin.
const FETCH: &str = "fetch ";

/// How many of these may be for one upstream. A silent one must not block the others.
const ASKED_EACH: usize = 500;

/// The result of looking for a manifest at the upstream. It is in the repository afterwards, unless `unkept` is set.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Fetched {
    /// Why a tag may be out of date.
    pub(super) warning: Option<String>,
    pub(super) unkept: Option<Unkept>,
    /// Whether the upstream has a new version that this cluster refuses.
    #[serde(default)]
    pub(super) is_refused: bool,
    /// As in [`UpstreamError`], if there is a warning.
    #[serde(default)]
    is_of_node: bool,
}

impl Fetched {
    /// A tag that could not be compared with the one of the upstream.
    fn stale(reason: &UpstreamError) -> Self {
        let warning = Some(format!("{reason}; this tag may be out of date"));
        Self { warning, unkept: None, is_refused: reason.is_conflict(), is_of_node: reason.is_of_node }
    }
}

/// A manifest that could not be stored.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Unkept {
    digest: Digest,
    media_type: String,
    body: String,
}

impl Unkept {
    pub(super) fn into_response(self) -> HttpResponse {
        let digest = (DOCKER_CONTENT_DIGEST, checked(self.digest));
        HttpResponse::Ok().content_type(self.media_type).insert_header(digest).body(self.body)
    }
}

type Asked = Shared<BoxFuture<'static, Result<Fetched, UpstreamError>>>;

/// What is known about tags, and the requests for manifests in progress.
pub(super) struct Manifests {
    /// With the registries that they are sent to.
    asked: Mutex<HashMap<String, (Arc<str>, Asked)>>,
    compared: Cache<(RepositoryName, Tag), Compared>,
    /// When the upstream was asked what refers to a digest, and whether that worked.
    referrers: Cache<(RepositoryName, Digest), (Instant, bool)>,
    /// When this node was last asked for a manifest, in milliseconds since the Unix epoch.
    used: Cache<(RepositoryName, Digest), u64>,
    /// When manifests were uploaded to their upstream, if that was checked.
    pub(super) uploaded: Cache<(RepositoryName, Digest), SystemTime>,
}

impl Default for Manifests {
    fn default() -> Self {
        Self {
            asked: Mutex::default(),
            compared: Cache::new(COMPARED_MAX),
            referrers: Cache::new(COMPARED_MAX),
            used: Cache::new(COMPARED_MAX),
            uploaded: Cache::new(COMPARED_MAX),
        }
    }
}

/// A list of referrers (distribution specification, «Listing Referrers»).
#[derive(Default, Deserialize)]
struct Referrers {
    manifests: Vec<Referrer>,
}

#[derive(Deserialize)]
struct Referrer {
    digest: Digest,
}

/// When a tag was compared with that of the upstream.
#[derive(Clone)]
struct Compared {
    at: Instant,
    warning: Option<String>,
    is_refused: bool,
}

impl Fetcher {
    /// Makes sure that a manifest is in its repository, and that a tag is up to date.
    pub(super) async fn manifest(&self, cached: &Cached, reference: &str) -> Result<Fetched, UpstreamError> {
        let Ok(reference) = Reference::parse(reference) else { return Ok(Fetched::default()) };
        let (registry, fresh_for) = (self.0.oci.consensus.registry(), cached.upstream.fresh_for);
        let current = match &reference {
            Reference::Digest(digest) => registry.manifest(&cached.repository, digest)?.map(|_| *digest),
            Reference::Tag(tag) => registry.tag(&cached.repository, tag)?.map(|record| record.digest),
        };
        if let Some(current) = current {
            let now_ms = self.0.oci.consensus.now_ms();
            self.0.manifests.used.insert((cached.repository.clone(), current), now_ms);
        }
        match &reference {
            Reference::Digest(_) if current.is_some() => return Ok(Fetched::default()),
            Reference::Tag(tag) if current.is_some() => {
                let known = self.0.manifests.compared.get(&(cached.repository.clone(), tag.clone()));
                let lasts = |known: &Compared| known.warning.as_ref().map_or(fresh_for, |_| fresh_for.min(RETRY_EVERY));
                if let Some(known) = known.filter(|known| known.at.elapsed() < lasts(known)) {
                    return Ok(Fetched { warning: known.warning, is_refused: known.is_refused, ..Fetched::default() });
                }
            }
            _ => {}
        }
        let (fetcher, asked, of) = (self.clone(), reference.clone(), cached.clone());
        let key = format!("{}:{}", cached.repository, text(&reference));
        let found = self.once(cached, format!("ask {key}"), async move { fetcher.ask(&of, &asked, &key).await });
        if current.is_none() {
            return found.await;
        }
        // It continues, so a later request gets the new version.
        let found = tokio::time::timeout(COMPARED_WITHIN, found).await.unwrap_or_else(|_| {
            Err(UpstreamError::unavailable(format!("{} does not answer in time", cached.upstream.registry())))
        });
        Ok(found.unwrap_or_else(|problem| Fetched::stale(&problem)))
    }

    /// The newest version of a tag whose blobs are here; `None` if that is the current one, or if there is none. For when the
    /// upstream cannot provide the rest.
    pub(super) async fn complete_version(&self, cached: &Cached, tag: Tag) -> Result<Option<Digest>, StorageError> {
        let (registry, repository) = (self.0.oci.consensus.registry().clone(), cached.repository.clone());
        blocking(move || complete_version(&registry, &repository, &tag)).await?
    }

    /// Forgets that tags of a repository are up to date, because the upstream did not send a blob: their last complete version
    /// may be needed.
    pub(super) fn forget_compared(&self, cached: &Cached) {
        self.0.manifests.compared.retain(|(repository, _), _| *repository != cached.repository);
    }

    /// Fetches signatures and other manifests that refer to a digest. If that fails, clients only see those that are here.
    pub(super) async fn referrers(&self, cached: &Cached, digest: &Digest) {
        let (known, key) = (&self.0.manifests.referrers, (cached.repository.clone(), *digest));
        let fresh_for = cached.upstream.fresh_for;
        let lasts = |is_complete| if is_complete { fresh_for } else { fresh_for.min(RETRY_EVERY) };
        if known.get(&key).is_some_and(|(at, is_complete)| at.elapsed() < lasts(is_complete)) {
            return;
        }
        let (fetcher, of, digest) = (self.clone(), cached.clone(), *digest);
        let fetched = async move { fetcher.fetch_referrers(&of, &digest).await };
        let fetched = self.once(cached, format!("referrers {}@{digest}", cached.repository), fetched);
        // Those that were fetched before are here.
        let limit = if known.get(&key).is_some() { COMPARED_WITHIN } else { PEER_TIMEOUT };
        let late = |_| Err(UpstreamError::unavailable("the upstream does not answer in time"));
        let fetched = tokio::time::timeout(limit, fetched).await.unwrap_or_else(late);
        if let Err(problem) = &fetched {
            tracing::debug!(%problem, repository = %cached.repository, "cannot fetch all referrers");
        }
        known.insert(key, (Instant::now(), fetched.is_ok()));
    }

    /// Asks for a manifest, or for something that leads to one.
    pub(super) async fn request(&self, method: Method, cached: &Cached, what: &str) -> Result<Response, UpstreamError> {
        let headers = HeaderMap::from_iter([(ACCEPT, MANIFESTS)]);
        self.client()?.send(method, &cached.upstream, &cached.remote, what, headers).await
    }

    async fn fetch_referrers(&self, cached: &Cached, digest: &Digest) -> Result<Fetched, UpstreamError> {
        let answer = match self.request(Method::GET, cached, &format!("referrers/{digest}")).await {
            // Registries without this endpoint have the list under a tag («Referrers Tag Schema»).
            Err(problem) if problem.is_missing() => {
                let tag = digest.to_string().replace(':', "-");
                self.request(Method::GET, cached, &format!("manifests/{tag}")).await?
            }
            answer => answer?,
        };
        let body =
            read(answer, REFERRERS_BYTES).await.map_err(|error| UpstreamError::unavailable(error.to_string()))?;
        let Referrers { manifests } = serde_json::from_slice(&body).unwrap_or_default();
        let mut fetched = Ok(Fetched::default());
        for referrer in manifests.into_iter().take(REFERRERS_MAX) {
            // The others may still be there.
            if let Err(problem) = self.manifest(cached, &referrer.digest.to_string()).await {
                fetched = Err(problem);
            }
        }
        fetched
    }

    /// Asks the node that fetches this manifest, or fetches it here.
    async fn ask(&self, cached: &Cached, reference: &Reference, key: &str) -> Result<Fetched, UpstreamError> {
        let order = match reference {
            Reference::Digest(digest) => *digest,
            Reference::Tag(_) => Digest::of(Algorithm::Sha256, key.as_bytes()),
        };
        let path = format!("/upstream/manifests/{}?repository={}", text(reference), cached.repository);
        let mut found = Err(UpstreamError::unavailable("no node can fetch it"));
        for node in self.nodes_for(order.as_bytes()) {
            found = match &node {
                None => self.fetch_once(cached, reference).await,
                Some(peer) => {
                    let answer = self.0.oci.blobs.peers().read_slowly(peer, &path, PEER_TIMEOUT);
                    let answer = self.while_reachable(Some(peer), answer).await;
                    answer
                        .map_err(|problem| problem.to_string())
                        .and_then(|answer| answer.map_err(|error| error.to_string()))
                        .unwrap_or_else(|reason| Err(UpstreamError::of_node(reason)))
                }
            };
            match &found {
                Ok(Fetched { is_of_node: false, .. }) => break,
                Err(problem) if !problem.is_of_node => break,
                _ => tracing::debug!(?found, "a node cannot fetch a manifest; trying the next one"),
            }
        }
        let found = found?;
        if let Reference::Tag(tag) = reference {
            let (warning, is_refused) = (found.warning.clone(), found.is_refused);
            let compared = Compared { at: Instant::now(), warning, is_refused };
            self.0.manifests.compared.insert((cached.repository.clone(), tag.clone()), compared);
        }
        Ok(found)
    }

    /// Fetches a manifest, unless it is already being fetched. Then waits for that.
    pub(super) async fn fetch_once(&self, cached: &Cached, reference: &Reference) -> Result<Fetched, UpstreamError> {
        let (fetcher, of, reference) = (self.clone(), cached.clone(), reference.clone());
        let key = format!("{FETCH}{}:{}", cached.repository, text(&reference));
        self.once(cached, key, async move { fetcher.fetch_or_stale(&of, &reference).await }).await
    }

    /// Runs `work`, unless the same is already running. It continues if all clients disconnect.
    fn once(
        &self,
        cached: &Cached,
        key: String,
        work: impl Future<Output = Result<Fetched, UpstreamError>> + Send + 'static,
    ) -> Asked {
        let mut asked = self.0.manifests.asked.lock();
        if let Some((_, running)) = asked.get(&key) {
            return running.clone();
        }
        let registry = cached.upstream.registry();
        // A node only fetches what it, or another one, counts as asked.
        let counted = || asked.iter().filter(|(key, _)| !key.starts_with(FETCH));
        let of_upstream = counted().filter(|(_, (other, _))| **other == *registry).count();
        if !key.starts_with(FETCH) && (counted().count() >= ASKED_MAX || of_upstream >= ASKED_EACH) {
            let busy = UpstreamError::new(
                StatusCode::TOO_MANY_REQUESTS,
                "too many images are being looked up; try again later",
            );
            return future::ready(Err(busy)).boxed().shared();
        }
        let (inner, name) = (Arc::clone(&self.0), key.clone());
        let running = tokio::spawn(async move {
            let found = work.await;
            inner.manifests.asked.lock().remove(&name);
            found
        });
        let stopped = || Err(UpstreamError::unavailable("the request was interrupted; try again"));
        let running = running.map(move |found| found.unwrap_or_else(|_| stopped())).boxed().shared();
        asked.insert(key, (registry.into(), running.clone()));
        running
    }

    /// When this node was last asked for a manifest, in milliseconds since the Unix epoch; 0 if it is not known.
    pub(super) fn used_ms(&self, repository: &RepositoryName, digest: &Digest) -> u64 {
        self.0.manifests.used.get(&(repository.clone(), *digest)).unwrap_or_default()
    }

    async fn fetch_or_stale(&self, cached: &Cached, reference: &Reference) -> Result<Fetched, UpstreamError> {
        let registry = self.0.oci.consensus.registry();
        let current = match reference {
            Reference::Tag(tag) => registry.tag(&cached.repository, tag)?.map(|record| record.digest),
            Reference::Digest(digest) if registry.manifest(&cached.repository, digest)?.is_some() => {
                return Ok(Fetched::default());
            }
            Reference::Digest(_) => None,
        };
        match self.fetch(cached, reference, current).await {
            Err(problem) if current.is_some() => {
                let registry = cached.upstream.registry();
                tracing::warn!(%problem, repository = %cached.repository, "cannot compare a tag with {registry}");
                Ok(Fetched::stale(&problem))
            }
            found => found,
        }
    }

    async fn fetch(
        &self,
        cached: &Cached,
        reference: &Reference,
        current: Option<Digest>,
    ) -> Result<Fetched, UpstreamError> {
        let what = format!("manifests/{}", text(reference));
        let digest_in = |headers: &HeaderMap| -> Option<Digest> {
            headers.get(DOCKER_CONTENT_DIGEST.as_str())?.to_str().ok()?.parse().ok()
        };
        if let Reference::Digest(digest) = reference {
            self.check_known_age(cached, digest)?;
        }
        // Docker Hub does not count these requests as pulls.
        if current.is_some() || !cached.upstream.min_age.is_zero() {
            let newest = digest_in(self.request(Method::HEAD, cached, &what).await?.headers());
            if newest.is_some() && newest == current {
                return Ok(Fetched::default());
            }
            newest.map_or(Ok(()), |newest| self.check_known_age(cached, &newest))?;
        }
        let answer = self.request(Method::GET, cached, &what).await?;
        let media_type = answer.headers().get(CONTENT_TYPE).and_then(|value| Some(value.to_str().ok()?.to_owned()));
        let wanted = match reference {
            Reference::Digest(digest) => Some(*digest),
            Reference::Tag(_) => digest_in(answer.headers()),
        };
        let wrong = |reason: &str| {
            let message = format!("{} sent a manifest that {reason}", cached.upstream.registry());
            UpstreamError::new(StatusCode::BAD_GATEWAY, message)
        };
        let limit = usize::try_from(self.0.oci.config.max_manifest_size.as_u64()).unwrap_or(usize::MAX);
        let body = read(answer, limit).await.map_err(|error| wrong(&format!("cannot be read: {error:#}")))?;
        let digest = Digest::of(wanted.map_or(Algorithm::Sha256, |wanted| wanted.algorithm()), &body);
        if wanted.is_some_and(|wanted| wanted != digest) {
            return Err(wrong("does not match its digest"));
        }
        let body = String::from_utf8(body).map_err(|_| wrong("is not text"))?;
        // Not a login page, or whatever a redirect led to.
        let document: serde_json::Value = serde_json::from_str(&body).map_err(|_| wrong("is not JSON"))?;
        if document["schemaVersion"].is_null() && document["mediaType"].is_null() {
            return Err(wrong("is not a manifest"));
        }
        let registry = self.0.oci.consensus.registry();
        let previous = current.map(|current| registry.manifest(&cached.repository, &current)).transpose()?.flatten();
        self.check_age(cached, digest, &body, &previous.map(|previous| previous.manifests).unwrap_or_default()).await?;
        let tag = match reference {
            Reference::Tag(tag) => Some((tag.clone(), current.map_or(Condition::Absent, Condition::At))),
            Reference::Digest(_) => None,
        };
        let oci = &self.0.oci;
        let kept = async {
            let size = body.len() as u64;
            // A part of an image would be of no use.
            if !self.could_hold(cached, size.saturating_add(blob_bytes(&document)))
                || !self.make_room(cached, &digest, size).await?
            {
                let message = format!("a quota leaves no room for it in {}", cached.repository);
                return Err(HttpError::new(StatusCode::FORBIDDEN, Code::Denied, message));
            }
            let (media_type, body) = (media_type.clone(), body.clone().into());
            manifests::store(oci, &cached.repository, tag, digest, media_type, body, Origin::Upstream).await
        };
        match actor::on_behalf_of(cached.actor(), kept).await {
            Ok(()) => Ok(Fetched::default()),
            // Another node has fetched it as well, perhaps a newer version.
            Err(error) if error.status_code() == StatusCode::PRECONDITION_FAILED => Ok(Fetched::default()),
            // A client must not get a version of the tag that the next one will not get.
            Err(error) if current.is_some() => {
                let message = format!("cannot store its new version: {}", error.message());
                Err(UpstreamError::new(StatusCode::CONFLICT, message))
            }
            Err(error) if error.status_code().is_client_error() && error.status_code() != StatusCode::FORBIDDEN => {
                Err(wrong(&format!("is not valid: {}", error.message())))
            }
            // A quota, or no quorum.
            Err(error) => {
                tracing::warn!(%error, repository = %cached.repository, %digest, "cannot keep a fetched manifest");
                let media_type = media_type.unwrap_or_else(|| "application/json".to_owned());
                Ok(Fetched { unkept: Some(Unkept { digest, media_type, body }), ..Fetched::default() })
            }
        }
    }
}

/// See [`Fetcher::complete_version`]. Blocks.
fn complete_version(
    registry: &Registry,
    repository: &RepositoryName,
    tag: &Tag,
) -> Result<Option<Digest>, StorageError> {
    let has_blobs = |digest: &Digest| {
        let Some(record) = registry.manifest(repository, digest)? else { return Ok(None) };
        for blob in &record.blobs {
            if registry.link(repository, blob)?.is_none() {
                return Ok(None);
            }
        }
        Ok::<_, StorageError>(Some(record.manifests))
    };
    let versions = registry.tag_history(repository, tag, None, VERSIONS_MAX)?;
    for (number, digest) in versions.into_iter().filter_map(|(_, version)| version.digest).enumerate() {
        let Some(platforms) = has_blobs(&digest)? else { continue };
        let mut is_complete = platforms.is_empty();
        for platform in platforms {
            is_complete = is_complete || has_blobs(&platform)?.is_some();
        }
        if is_complete {
            return Ok(Some(digest).filter(|_| number > 0));
        }
    }
    Ok(None)
}

/// The size of the blobs that a manifest names, in bytes.
fn blob_bytes(manifest: &serde_json::Value) -> u64 {
    let parts = manifest["layers"].as_array().into_iter().flatten().chain([&manifest["config"]]);
    let sizes: HashMap<_, _> = parts.map(|part| (part["digest"].as_str(), part["size"].as_u64())).collect();
    sizes.into_values().flatten().fold(0, u64::saturating_add)
}

fn text(reference: &Reference) -> String {
    match reference {
        Reference::Tag(tag) => tag.to_string(),
        Reference::Digest(digest) => digest.to_string(),
    }
}
