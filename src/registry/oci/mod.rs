//! The OCI Distribution API and nothing else.

mod blobs;
mod blocked;
pub(crate) mod condition;
pub(crate) mod content;
pub(crate) mod extract;
pub(crate) mod manifest_document;
pub(crate) mod manifests;
mod nesting;
pub(crate) mod past;
#[cfg(any(fuzzing, test))]
pub(crate) mod properties;
mod referrers;
pub(crate) mod restore;
pub(crate) mod rollback;
mod shared_rows;
pub(crate) mod tags;
pub(crate) mod uploads;

use std::sync::Arc;

use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use bytes::Bytes;
use flotilla_raft::{Answer, Command, Consensus, Outcome, Refusal, Tag};
use flotilla_storage::{Digest, StorageError};
use uuid::Uuid;

use crate::blobs::Blobs;
use crate::documents::in_force::InForce;
use crate::http::FLOTILLA_REVISION;
use crate::http::error::{HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::memory::{Budget, Share};
use crate::http::route::Route;
use crate::http::{DOCKER_CONTENT_DIGEST, decimal};
use crate::process::config::Config;
use crate::registry::maintenance::Pulls;
use crate::registry::uploads::Uploads;
use crate::registry::view::Repository;

/// How many tags are read at a time.
const TAGS_READ: usize = 1000;

/// The most memory for request bodies that are read whole, in bytes.
const BODIES_MAX: usize = 64 << 20;

/// The most memory for parsing documents, in bytes.
const DOCUMENTS_MAX: usize = 64 << 20;

/// The most memory for lists until they are sent, in bytes.
const LISTS_MAX: usize = 64 << 20;

/// The memory for parsing a document, as a multiple of its size. A document of many small keys needs this much.
const EXAMINE_MEMORY: usize = 12;

/// What the handlers of the Distribution API share.
pub(crate) struct Oci {
    consensus: Consensus,
    blobs: Blobs,
    uploads: Uploads,
    config: Arc<Config>,
    in_force: InForce,
    hot: content::HotBodies,
    pulls: Pulls,
    /// Memory for request bodies that are read whole.
    pub(crate) bodies: Budget,
    documents: Budget,
    /// Memory for lists that are sent.
    pub(crate) lists: Budget,
}

impl Oci {
    /// Starts with an empty cache.
    pub(crate) fn new(uploads: Uploads, pulls: Pulls, in_force: InForce) -> Self {
        let blobs = uploads.blobs().clone();
        Self {
            consensus: blobs.consensus().clone(),
            config: blobs.config().clone(),
            blobs,
            uploads,
            in_force,
            hot: content::HotBodies::new(),
            pulls,
            bodies: Budget::new(BODIES_MAX),
            documents: Budget::new(DOCUMENTS_MAX),
            lists: Budget::new(LISTS_MAX),
        }
    }

    /// Reserves the memory for parsing a document of this size in bytes.
    ///
    /// # Errors
    /// 429 if other requests hold it for too long.
    pub(crate) async fn memory_to_read(&self, size: usize) -> Result<Share, HttpError> {
        self.memory_for(size.saturating_mul(EXAMINE_MEMORY)).await
    }

    /// Reserves this many bytes of the memory for parsing documents.
    ///
    /// # Errors
    /// 429 if other requests hold it for too long.
    pub(crate) async fn memory_for(&self, bytes: usize) -> Result<Share, HttpError> {
        self.documents.wait(bytes).await
    }

    /// The bytes of a manifest or a small blob that is stored as a file.
    ///
    /// # Errors
    /// 503 if no node that has them can be reached.
    pub(crate) async fn read_file(&self, digest: &Digest, size: u64) -> Result<Bytes, HttpError> {
        content::Content { digest: *digest, size, inline: false, media_type: "", hot: false }.read(self).await
    }

    /// Waits until local state is as new as this call. Without a quorum, the result is [`Freshness::Stale`], and local
    /// state can still be read.
    pub(crate) async fn catch_up(&self) -> Result<Freshness, HttpError> {
        Freshness::catch_up(&self.consensus).await
    }

    /// Looks something up by digest. If local state has it, that is enough, because a removal is only acknowledged once
    /// every reachable node has applied it. If not, looks again after a read barrier.
    async fn find<T>(&self, look: impl Fn() -> Result<Option<T>, HttpError>) -> Result<Option<T>, HttpError> {
        if let Some(found) = look()? {
            return Ok(Some(found));
        }
        self.consensus.read_barrier().await?;
        look()
    }

    /// Why a removal would be refused, if it would. Checked before proposing, or anyone could make the log grow.
    fn nothing_to_remove(repository: &Repository, command: &Command) -> Result<Option<Refusal>, HttpError> {
        let (is_there, refusal) = match command {
            Command::DeleteTag { tag, condition: None, .. } => (repository.tag(tag)?.is_some(), Refusal::TagUnknown),
            Command::DeleteManifest { digest, .. } => {
                (repository.manifest(digest)?.is_some(), Refusal::ManifestUnknown)
            }
            Command::UnlinkBlob { digest, .. } => (repository.link(digest)?.is_some(), Refusal::BlobUnknown),
            _ => return Ok(None),
        };
        Ok(match is_there {
            true => None,
            false if repository.exists()? => Some(refusal),
            false => Some(Refusal::RepositoryUnknown),
        })
    }

    /// Checks that no rule makes a tag of this repository immutable, or, with `digest`, a tag of this manifest. Log entries
    /// also refuse to delete such a tag, but by then earlier entries may have deleted others.
    ///
    /// # Errors
    /// There is such a tag, or no quorum.
    pub(crate) async fn check_deletable(
        &self,
        repository: &Repository,
        digest: Option<Digest>,
    ) -> Result<(), HttpError> {
        self.consensus.read_barrier().await?;
        let rules = self.consensus.rules();
        let repository = repository.clone();
        let look = move || {
            let mut after = None::<Tag>;
            loop {
                let tags = match &digest {
                    Some(digest) => repository.tags_of(digest, after.as_ref(), TAGS_READ)?,
                    None => repository.tags(after.as_ref().map(Tag::as_str), TAGS_READ)?,
                };
                let Some(last) = tags.last() else { return Ok::<_, StorageError>(None) };
                if let Some((tag, rule)) =
                    tags.iter().find_map(|tag| Some((tag, rules.immutable(repository.name(), tag)?)))
                {
                    let tag = tag.clone();
                    let rule = rule.to_owned();
                    return Ok(Some(Refusal::TagImmutable { repository: repository.name().clone(), tag, rule }));
                }
                after = Some(last.clone());
            }
        };
        match blocking_http(look).await? {
            Some(refusal) => Err(HttpError::from(refusal).revision(self.consensus.applied_index())),
            None => Ok(()),
        }
    }

    /// Proposes a removal and waits until no reachable node returns the removed content. A manifest with many tags
    /// takes several log entries. After an interruption, a repeated request removes the rest.
    async fn remove(&self, repository: &Repository, command: Command) -> Result<HttpResponse, HttpError> {
        if Self::nothing_to_remove(repository, &command)?.is_some() {
            self.consensus.read_barrier().await?;
            if let Some(refusal) = Self::nothing_to_remove(repository, &command)? {
                return Err(HttpError::from(refusal).revision(self.consensus.applied_index()));
            }
        }
        let mut has_begun = false;
        let revision = loop {
            let Answer { revision, result } = self.consensus.propose(Uuid::new_v4(), command.clone()).await?;
            match result {
                Ok(Outcome::Unfinished) => has_begun = true,
                Ok(_) => break revision,
                // Another request, perhaps a retry of this one, has removed the rest.
                Err(Refusal::ManifestUnknown | Refusal::RepositoryUnknown) if has_begun => break revision,
                Err(refusal) => return Err(HttpError::from(refusal).revision(revision)),
            }
        };
        self.consensus.wait_applied_everywhere(revision).await;
        Ok(HttpResponse::Accepted().insert_header((FLOTILLA_REVISION, decimal(revision))).finish())
    }
}

/// Handles a request that the guard has let through.
///
/// # Errors
/// Those that the specification defines for the request.
pub(crate) async fn serve(
    oci: &Oci,
    request: &HttpRequest,
    route: Route,
    payload: Payload,
) -> Result<HttpResponse, HttpError> {
    let repository = || Repository::of(request);
    // Pulls are the most frequent requests. Their futures would be as large as the largest one here if that was not boxed.
    match (request.method().as_str(), route) {
        ("GET" | "HEAD", Route::Base) => Ok(base()),
        ("GET" | "HEAD", Route::Catalog) => Box::pin(tags::list_repositories(oci, request)).await,
        ("GET" | "HEAD", Route::Tags(_)) => Box::pin(tags::list_tags(oci, request, repository()?)).await,
        ("GET" | "HEAD", Route::Manifest(_, reference)) => {
            manifests::get(oci, request, &repository()?, &reference).await
        }
        ("PUT", Route::Manifest(name, reference)) => {
            Box::pin(manifests::put(oci, request, name, &reference, payload)).await
        }
        ("DELETE", Route::Manifest(_, reference)) => {
            Box::pin(manifests::delete(oci, request, &repository()?, &reference)).await
        }
        ("GET" | "HEAD", Route::Referrers(_, subject)) => {
            Box::pin(referrers::list(oci, request, &repository()?, &subject)).await
        }
        ("GET" | "HEAD", Route::Blob(_, digest)) => blobs::get(oci, request, &repository()?, &digest).await,
        ("DELETE", Route::Blob(_, digest)) => Box::pin(blobs::delete(oci, &repository()?, &digest)).await,
        ("POST", Route::Uploads(name)) => match Box::pin(blobs::mount(oci, request, &repository()?)).await? {
            Some(mounted) => Ok(mounted),
            None => Box::pin(uploads::start(&oci.uploads, request, name, payload)).await,
        },
        (_, Route::Upload(name, id)) => Box::pin(uploads::session(&oci.uploads, request, name, &id, payload)).await,
        (_, route) => Err(HttpError::method_not_allowed(&route.resource().allow())),
    }
}

/// `GET /v2/`
fn base() -> HttpResponse {
    HttpResponse::Ok().content_type("application/json").body("{}")
}
