//! Fetches manifests, and compares tags with those of the upstream.

use std::time::{Instant, SystemTime};

use actix_web::http::StatusCode;
use actix_web::{HttpResponse, ResponseError as _};
use flotilla_raft::clock::AHEAD_MAX_MS;
use flotilla_raft::{Condition, ManifestRecord, RepositoryName, Tag, WholeState as _, actor};
use flotilla_storage::{Algorithm, Digest, StorageError};
use quick_cache::sync::Cache;
use serde::{Deserialize, Serialize};

use super::age::AgeKey;
use super::single_flight::RunningOnce;
use super::{COMPARED_WITHIN, Cached, Fetcher, RETRY_EVERY};
use crate::cache::client::{Fault, RemoteError, RemoteManifest};
use crate::http::error::HttpError;
use crate::http::{DOCKER_CONTENT_DIGEST, checked};
use crate::process::blocking::blocking;
use crate::registry::image::{Manifest, is_index};
use crate::registry::oci::extract::Reference;
use crate::registry::oci::manifest_document::{ManifestDocument, ManifestSource};
use crate::registry::oci::manifests::{self, ManifestOrigin};

/// How many tags are remembered as up to date.
const COMPARED_MAX: usize = 100_000;

/// The most manifests that are looked up at a time.
const ASKED_MAX: usize = 2000;

/// The result of looking for a manifest at the upstream. It is in the repository afterwards, unless `unkept` or `blocked` is set.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Fetched {
    /// Why a tag may be out of date.
    pub(super) warning: Option<String>,
    pub(super) unkept: Option<Unkept>,
    /// The digest of the manifest, if it is blocked and not here.
    pub(super) blocked: Option<Digest>,
    /// Whether the upstream has a new version that this cluster refuses.
    #[serde(default)]
    pub(super) is_refused: bool,
    /// As in [`RemoteError`], if there is a warning.
    #[serde(default)]
    is_of_node: bool,
}

impl Fetched {
    /// A tag that could not be compared with the one of the upstream.
    fn stale(reason: &RemoteError) -> Self {
        let warning = Some(format!("{reason}; this tag may be out of date"));
        Self { warning, is_refused: reason.is_conflict(), is_of_node: reason.fault() == Fault::Node, ..Self::default() }
    }
}

/// A manifest that could not be stored.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Unkept {
    pub(super) digest: Digest,
    media_type: String,
    body: String,
}

impl Unkept {
    /// Whether it lists other manifests.
    pub(super) fn is_index(&self) -> bool {
        is_index(&self.media_type)
    }

    /// The manifests that it lists.
    pub(super) fn parts(&self) -> Vec<Digest> {
        Manifest::read(self.body.as_bytes()).manifests.iter().map(|entry| entry.digest).collect()
    }

    pub(super) fn into_response(self) -> HttpResponse {
        let digest = (DOCKER_CONTENT_DIGEST, checked(self.digest));
        HttpResponse::Ok().content_type(self.media_type).insert_header(digest).body(self.body)
    }
}

/// What is known about tags, and the requests for manifests in progress.
pub(super) struct Manifests {
    /// What the clients of this node wait for.
    asked: RunningOnce<Fetched>,
    /// What this node fetches, for its own clients or those of others.
    fetched: RunningOnce<Fetched>,
    compared: Cache<(RepositoryName, Tag), Compared>,
    /// When this node was last asked for a manifest, in milliseconds since the Unix epoch.
    used: Cache<(RepositoryName, Digest), u64>,
    /// When manifests were uploaded to their upstream, if that was checked; `None` without a plausible date.
    pub(super) uploaded: Cache<AgeKey, Option<SystemTime>>,
}

impl Default for Manifests {
    fn default() -> Self {
        Self {
            asked: RunningOnce::up_to(ASKED_MAX),
            // A node only fetches what it, or another one, counts as asked.
            fetched: RunningOnce::up_to(usize::MAX),
            compared: Cache::new(COMPARED_MAX),
            used: Cache::new(COMPARED_MAX),
            uploaded: Cache::new(COMPARED_MAX),
        }
    }
}

/// When a tag was compared with that of the upstream.
#[derive(Clone)]
struct Compared {
    at: Instant,
    warning: Option<String>,
    is_refused: bool,
    blocked: Option<Digest>,
}

impl Fetcher {
    /// Makes sure that a manifest is in its repository, and that a tag is up to date.
    pub(super) async fn manifest(&self, cached: &Cached, reference: &str) -> Result<Fetched, RemoteError> {
        let Ok(reference) = Reference::parse(reference) else { return Ok(Fetched::default()) };
        let registry = self.0.consensus.registry();
        let fresh_for = cached.upstream.fresh_for;
        let current = match &reference {
            Reference::Digest(digest) => registry.manifest(&cached.repository, digest)?.map(|_| *digest),
            Reference::Tag(tag) => registry.tag(&cached.repository, tag)?.map(|record| record.digest),
        };
        if let Some(current) = current {
            let now_ms = self.0.consensus.now_ms();
            self.0.manifests.used.insert((cached.repository.clone(), current), now_ms);
        }
        match &reference {
            Reference::Digest(_) if current.is_some() => return Ok(Fetched::default()),
            Reference::Digest(digest) if registry.blocked_by(digest)?.is_some() => {
                return Ok(Fetched { blocked: Some(*digest), ..Fetched::default() });
            }
            Reference::Digest(_) => {}
            Reference::Tag(tag) => {
                // A tag whose digest was unknown when it was blocked must not be fetched later.
                if let Some(refusal) = self.block_of_name(cached, tag, true)? {
                    return Err(refusal);
                }
                if self.is_pushed(cached, tag)? {
                    return Ok(Fetched::default());
                }
                let known = self.0.manifests.compared.get(&(cached.repository.clone(), tag.clone()));
                let lasts = |known: &Compared| known.warning.as_ref().map_or(fresh_for, |_| fresh_for.min(RETRY_EVERY));
                if let Some(Compared { warning, is_refused, blocked, .. }) =
                    known.filter(|known| known.at.elapsed() < lasts(known))
                {
                    let still_holds = match blocked {
                        Some(digest) => current.is_none() && registry.blocked_by(&digest)?.is_some(),
                        None => current.is_some(),
                    };
                    if still_holds {
                        return Ok(Fetched { warning, is_refused, blocked, ..Fetched::default() });
                    }
                }
            }
        }
        let fetcher = self.clone();
        let asked = reference.clone();
        let of = cached.clone();
        let found =
            self.0.manifests.asked.start(cached, &reference.to_string(), async move { fetcher.ask(&of, &asked).await });
        if current.is_none() {
            return found.await;
        }
        // It continues, so a later request gets the new version.
        let found = tokio::time::timeout(COMPARED_WITHIN, found).await.unwrap_or_else(|_| Err(cached.late()));
        Ok(found.unwrap_or_else(|problem| Fetched::stale(&problem)))
    }

    /// Whether somebody has pushed a tag, for example before its repository had an upstream. The upstream never moves it.
    pub(super) fn is_pushed(&self, cached: &Cached, tag: &Tag) -> Result<bool, StorageError> {
        let registry = self.0.consensus.registry();
        let Some(record) = registry.tag(&cached.repository, tag)? else { return Ok(false) };
        // After an undo, a rollback or a restore, only the manifest says where a tag has come from.
        Ok(!super::follows_upstream(&record.actor) && !registry.is_fetched(&cached.repository, &record.digest)?)
    }

    /// The refusal of a tag that a block names. Once the tag `is_resolved`, only blocks that stop it at any digest count.
    pub(super) fn block_of_name(
        &self,
        cached: &Cached,
        tag: &Tag,
        is_resolved: bool,
    ) -> Result<Option<RemoteError>, RemoteError> {
        let blocks = self.0.maintenance.documents().blocks(self.0.consensus.registry());
        let blocks = blocks
            .map_err(|error| RemoteError::unavailable(format!("cannot check whether this tag is blocked: {error}")))?;
        // This registry may have names that it does not know.
        let names = [format!("{}/{}", cached.upstream.registry(), cached.remote), format!("*/{}", cached.repository)];
        let block = names.iter().find_map(|name| blocks.of_name(name, tag, is_resolved));
        Ok(block.map(|block| {
            RemoteError::withheld(format!("this image is blocked (block/{}): {}", block.name, block.reason))
        }))
    }

    /// As [`Fetcher::manifest`], for a manifest that is of no use unless it is stored.
    pub(super) async fn keep_manifest(&self, cached: &Cached, digest: &str) -> Result<(), RemoteError> {
        match self.manifest(cached, digest).await? {
            Fetched { unkept: Some(_), .. } => {
                Err(RemoteError::unavailable(format!("there is no room or no quorum to store {digest}")))
            }
            Fetched { blocked: Some(_), .. } => {
                Err(RemoteError::new(StatusCode::FORBIDDEN, format!("{digest} is blocked")))
            }
            _ => Ok(()),
        }
    }

    /// As [`Fetcher::keep_manifest`]. Returns its digest and its record.
    pub(super) async fn kept(
        &self,
        cached: &Cached,
        reference: &Reference,
    ) -> Result<(Digest, ManifestRecord), RemoteError> {
        let consensus = &self.0.consensus;
        self.keep_manifest(cached, &reference.to_string()).await?;
        // Another node may have stored it.
        let caught_up = consensus.read_barrier().await;
        let digest = match reference {
            Reference::Tag(tag) => {
                // Otherwise, an earlier version of the tag would count as the one that was just fetched.
                caught_up.map_err(|error| RemoteError::unavailable(format!("cannot read the tag {tag}: {error}")))?;
                consensus.registry().tag(&cached.repository, tag)?.map(|record| record.digest)
            }
            Reference::Digest(digest) => Some(*digest),
        };
        let record = digest.map(|digest| consensus.registry().manifest(&cached.repository, &digest)).transpose()?;
        digest.zip(record.flatten()).ok_or_else(|| RemoteError::unavailable(format!("{reference} was not kept")))
    }

    /// Forgets that tags of a repository are up to date, because the upstream did not send a blob: their last complete version
    /// may be needed.
    pub(super) fn forget_compared(&self, cached: &Cached) {
        self.0.manifests.compared.retain(|(repository, _), _| *repository != cached.repository);
    }

    /// Forgets that one tag is up to date.
    pub(super) fn forget_tag(&self, cached: &Cached, tag: Tag) {
        self.0.manifests.compared.remove(&(cached.repository.clone(), tag));
    }

    /// Asks the node that fetches this manifest, or fetches it here.
    async fn ask(&self, cached: &Cached, reference: &Reference) -> Result<Fetched, RemoteError> {
        let order = match reference {
            Reference::Digest(digest) => *digest,
            Reference::Tag(_) => Digest::of(Algorithm::Sha256, format!("{}:{reference}", cached.repository).as_bytes()),
        };
        let peers = self.0.blobs.peers();
        let text = reference.to_string();
        let mut found = Err(RemoteError::unavailable("no node can fetch it"));
        for node in self.nodes_for(order.as_bytes()) {
            found = match &node {
                None => self.fetch_once(cached, reference).await,
                Some(peer) => {
                    let answer = peers.upstream_manifest(peer, &cached.repository, &text);
                    self.through(peer, answer).await.unwrap_or_else(Err)
                }
            };
            match &found {
                Ok(Fetched { is_of_node: false, .. }) => break,
                Err(problem) if problem.fault() != Fault::Node => break,
                _ => tracing::debug!(?found, "a node cannot fetch a manifest; trying the next one"),
            }
        }
        let found = found?;
        if let Reference::Tag(tag) = reference {
            let warning = found.warning.clone();
            let is_refused = found.is_refused;
            let compared = Compared { at: Instant::now(), warning, is_refused, blocked: found.blocked };
            self.0.manifests.compared.insert((cached.repository.clone(), tag.clone()), compared);
        }
        Ok(found)
    }

    /// Fetches a manifest, unless it is already being fetched. Then waits for that.
    pub(super) async fn fetch_once(&self, cached: &Cached, reference: &Reference) -> Result<Fetched, RemoteError> {
        let fetcher = self.clone();
        let of = cached.clone();
        let reference = reference.clone();
        let what = reference.to_string();
        self.0
            .manifests
            .fetched
            .start(cached, &what, async move { fetcher.fetch_or_stale(&of, &reference).await })
            .await
    }

    /// When this node was last asked for a manifest, in milliseconds since the Unix epoch; 0 if it is not known.
    pub(super) fn used_ms(&self, repository: &RepositoryName, digest: &Digest) -> u64 {
        let used_ms = self.0.manifests.used.get(&(repository.clone(), *digest)).unwrap_or_default();
        // After a date in the future, the time of the pull in the state counts, which a reset corrects.
        if used_ms > self.0.consensus.now_ms().saturating_add(AHEAD_MAX_MS) { 0 } else { used_ms }
    }

    async fn fetch_or_stale(&self, cached: &Cached, reference: &Reference) -> Result<Fetched, RemoteError> {
        let registry = self.0.consensus.registry();
        let current = match reference {
            Reference::Tag(tag) => registry.tag(&cached.repository, tag)?.map(|record| record.digest),
            Reference::Digest(digest) if registry.manifest(&cached.repository, digest)?.is_some() => {
                return Ok(Fetched::default());
            }
            Reference::Digest(_) => None,
        };
        // This node may know more than the one that has asked. Apply only moves the tag if it still points at `current`.
        if let Reference::Tag(tag) = reference
            && self.is_pushed(cached, tag)?
        {
            return Ok(Fetched::default());
        }
        match self.fetch(cached, reference, current).await {
            Err(problem) if current.is_some() => {
                let registry = cached.upstream.registry();
                tracing::warn!(%problem, repository = %cached.repository, "cannot compare a tag with {registry}");
                Ok(Fetched::stale(&problem))
            }
            Err(problem) if problem.is_withheld() => self.fetch_running_version(cached, reference, problem).await,
            found => found,
        }
    }

    /// Takes the version of a tag that pods run for the previous one, if the upstream's is too new and none is cached.
    async fn fetch_running_version(
        &self,
        cached: &Cached,
        reference: &Reference,
        refusal: RemoteError,
    ) -> Result<Fetched, RemoteError> {
        let Reference::Tag(tag) = reference else { return Err(refusal) };
        let Some(digest) = self.running_versions().await?.version_of(&cached.repository, tag) else {
            return Err(refusal);
        };
        match self.remote(cached)?.manifest(&Reference::Digest(digest)).await {
            Ok(manifest) => self.keep(cached, reference, None, manifest).await,
            Err(_) => Err(refusal),
        }
    }

    /// Reads a manifest from the upstream; `None` if it is the current one.
    async fn read_new(
        &self,
        cached: &Cached,
        reference: &Reference,
        current: Option<Digest>,
    ) -> Result<Option<RemoteManifest>, RemoteError> {
        let remote = self.remote(cached)?;
        if let Reference::Digest(digest) = reference {
            self.check_known_age(cached, *digest).await?;
        } else if current.is_some() || !cached.upstream.min_age.is_zero() {
            let RemoteManifest { digest, media_type, body } = remote.resolve(reference).await?;
            if Some(digest) == current {
                return Ok(None);
            }
            self.check_known_age(cached, digest).await?;
            if let Some(body) = body {
                return Ok(Some(RemoteManifest { digest, media_type, body }));
            }
        }
        remote.manifest(reference).await.map(Some)
    }

    async fn fetch(
        &self,
        cached: &Cached,
        reference: &Reference,
        current: Option<Digest>,
    ) -> Result<Fetched, RemoteError> {
        match self.read_new(cached, reference, current).await? {
            Some(manifest) => self.keep(cached, reference, current, manifest).await,
            None => Ok(Fetched::default()),
        }
    }

    /// Stores a manifest of the upstream under a reference, unless it is blocked or too new.
    async fn keep(
        &self,
        cached: &Cached,
        reference: &Reference,
        current: Option<Digest>,
        RemoteManifest { digest, media_type, body }: RemoteManifest,
    ) -> Result<Fetched, RemoteError> {
        // This node may have missed a block. Without a quorum, it cannot store the manifest anyway.
        let _ = self.0.consensus.read_barrier().await;
        if self.0.consensus.registry().blocked_by(&digest)?.is_some() {
            return match current {
                Some(_) => Err(RemoteError::new(StatusCode::CONFLICT, "its new version is blocked")),
                None => Ok(Fetched { blocked: Some(digest), ..Fetched::default() }),
            };
        }
        let wrong = |reason: &str| {
            RemoteError::invalid(format!("{} sent a manifest that {reason}", cached.upstream.registry()))
        };
        self.check_age(cached, reference, digest, body.clone(), current).await?;
        let body = String::from_utf8(body.into()).map_err(|_| wrong("is not text"))?;
        let document = Manifest::read(body.as_bytes());
        let tag = match reference {
            Reference::Tag(tag) => Some((tag.clone(), current.map_or(Condition::Absent, Condition::At))),
            Reference::Digest(_) => None,
        };
        let oci = &self.0.oci;
        let kept = async {
            let size = body.len() as u64;
            // A part of an image would be of no use.
            if !self.could_hold(cached, size.saturating_add(document.blob_bytes()))
                || !self.make_room(&cached.repository, &digest, size).await?
            {
                let message = format!("a quota leaves no room for it in {}", cached.repository);
                return Err(HttpError::forbidden(message));
            }
            let media_type = media_type.clone();
            let body = body.clone().into();
            manifests::store(oci, &cached.repository, tag, digest, media_type, body, ManifestOrigin::Upstream).await
        };
        match actor::on_behalf_of(cached.actor(), kept).await {
            Ok(()) => {
                self.store_answer_soon(cached);
                self.ask_after_fetch(cached, digest);
                Ok(Fetched::default())
            }
            // Another node has fetched it as well, perhaps a newer version.
            Err(error) if error.status_code() == StatusCode::PRECONDITION_FAILED => Ok(Fetched::default()),
            // A client must not get a version of the tag that the next one will not get.
            Err(error) if current.is_some() => {
                let message = format!("cannot store its new version: {}", error.message());
                Err(RemoteError::new(StatusCode::CONFLICT, message))
            }
            Err(error) if error.status_code().is_client_error() && error.status_code() != StatusCode::FORBIDDEN => {
                Err(wrong(&format!("is refused: {}", error.message())))
            }
            // A quota, or no quorum.
            Err(error) => {
                tracing::warn!(%error, repository = %cached.repository, %digest, "cannot keep a fetched manifest");
                let text = body.clone();
                let parsed = blocking(move || {
                    ManifestDocument::parse_from(ManifestSource::Served, media_type.as_deref(), text.as_bytes())
                });
                let media_type = parsed.await?.map_err(|reason| wrong(&format!("is not valid: {reason}")))?.media_type;
                Ok(Fetched { unkept: Some(Unkept { digest, media_type, body }), ..Fetched::default() })
            }
        }
    }
}
