//! The OCI Distribution API, and the operations on tags and manifests that `/api/v1` shares with it, such as [`rollback`].

mod blobs;
mod blocked;
pub(crate) mod condition;
pub(crate) mod content;
mod counting;
pub(crate) mod extract;
pub(crate) mod manifest_document;
pub(crate) mod manifests;
mod nesting;
pub(crate) mod past;
mod platforms;
#[cfg(any(fuzzing, test))]
pub(crate) mod properties;
mod referrers;
pub(crate) mod restore;
pub(crate) mod rollback;
pub(crate) mod scans;
mod shared_rows;
pub(crate) mod tags;
pub(crate) mod uploads;

use std::collections::BTreeSet;
use std::sync::Arc;

use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use bytes::Bytes;
use flotilla_raft::{Answer, Command, Consensus, Outcome, Refusal, Tag, paging};
use flotilla_storage::{Digest, StorageError};
use uuid::Uuid;

use crate::blobs::Blobs;
use crate::documents::in_force::InForce;
use crate::http::error::{HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::memory::{Budget, Share};
use crate::http::route::Route;
use crate::http::{DOCKER_CONTENT_DIGEST, FLOTILLA_REVISION, decimal};
use crate::process::config::Config;
use crate::registry::maintenance::Maintenance;
use crate::registry::uploads::Uploads;
use crate::registry::view::Repository;

/// How many tags are read at a time.
const TAGS_PER_BATCH: usize = 1000;

/// The most memory for request bodies that are read whole, in bytes.
const BODIES_MAX: usize = 64 << 20;

/// The most memory for parsing documents, in bytes.
const DOCUMENTS_MAX: usize = 64 << 20;

/// The most memory for lists until they are sent, in bytes.
const LISTS_MAX: usize = 64 << 20;

/// The memory for parsing a document, as a multiple of its size. A document of many small keys needs this much.
const PARSE_MEMORY_FACTOR: usize = 12;

/// The state that the handlers of the Distribution API share.
pub(crate) struct Oci {
    consensus: Consensus,
    blobs: Blobs,
    uploads: Uploads,
    config: Arc<Config>,
    in_force: InForce,
    body_cache: content::BodyCache,
    maintenance: Maintenance,
    /// Memory for request bodies that are read whole.
    pub(crate) bodies: Budget,
    /// Memory for parsing documents.
    documents: Budget,
    /// Memory for lists that are sent.
    pub(crate) lists: Budget,
}

impl Oci {
    /// Creates the shared state, with an empty cache of bodies.
    pub(crate) fn new(uploads: Uploads, maintenance: Maintenance, in_force: InForce) -> Self {
        let blobs = uploads.blobs().clone();
        Self {
            consensus: blobs.consensus().clone(),
            config: blobs.config().clone(),
            blobs,
            uploads,
            in_force,
            body_cache: content::BodyCache::new(),
            maintenance,
            bodies: Budget::new(BODIES_MAX),
            documents: Budget::new(DOCUMENTS_MAX),
            lists: Budget::new(LISTS_MAX),
        }
    }

    /// Reserves the memory for parsing a document of this size in bytes.
    ///
    /// # Errors
    /// 429 if other requests hold the memory for too long.
    pub(crate) async fn memory_to_read(&self, size: usize) -> Result<Share, HttpError> {
        self.memory_for(size.saturating_mul(PARSE_MEMORY_FACTOR)).await
    }

    /// Reserves this many bytes of the memory for parsing documents.
    ///
    /// # Errors
    /// 429 if other requests hold the memory for too long.
    pub(crate) async fn memory_for(&self, bytes: usize) -> Result<Share, HttpError> {
        self.documents.wait(bytes).await
    }

    /// The bytes of a manifest or a small blob that is stored as a file.
    ///
    /// # Errors
    /// 503 if no node that has the file can be reached.
    pub(crate) async fn read_file(&self, digest: &Digest, size: u64) -> Result<Bytes, HttpError> {
        let content = content::Content { digest: *digest, size, is_inline: false, media_type: "", cache_file: false };
        content.read(self).await
    }

    /// Waits until local state is as new as this call. Without a quorum, the result is [`Freshness::Stale`], and local
    /// state can still be read.
    pub(crate) async fn catch_up(&self) -> Result<Freshness, HttpError> {
        Freshness::catch_up(&self.consensus).await
    }

    /// Looks something up by digest. If local state has it, that is enough, because a removal is only acknowledged once
    /// every reachable node has applied it. If not, looks again after a read barrier.
    async fn find<T>(&self, lookup: impl Fn() -> Result<Option<T>, HttpError>) -> Result<Option<T>, HttpError> {
        if let Some(found) = lookup()? {
            return Ok(Some(found));
        }
        self.consensus.read_barrier().await?;
        lookup()
    }

    /// The refusal that a removal would get because there is nothing to remove. It is checked before proposing, because
    /// otherwise anyone could make the log grow.
    fn removal_refusal(repository: &Repository, command: &Command) -> Result<Option<Refusal>, HttpError> {
        let refusal = match command {
            Command::DeleteTag { tag, condition: None, .. } if repository.tag(tag)?.is_none() => Refusal::TagUnknown,
            Command::DeleteManifest { digest, .. } if repository.manifest(digest)?.is_none() => {
                Refusal::ManifestUnknown
            }
            Command::UnlinkBlob { digest, .. } if repository.link(digest)?.is_none() => Refusal::BlobUnknown,
            _ => return Ok(None),
        };
        if !repository.exists()? {
            return Ok(Some(Refusal::RepositoryUnknown));
        }
        Ok(Some(refusal))
    }

    /// Deletes those of some manifests that no tag and no remaining index needs. Returns these, and the last revision.
    pub(crate) async fn delete_unneeded(
        &self,
        repository: &Repository,
        mut left: Vec<Digest>,
    ) -> Result<(BTreeSet<Digest>, u64), HttpError> {
        let mut deleted = BTreeSet::new();
        let mut last_revision = 0;
        // A platform is needed until the last of its indexes is gone.
        loop {
            let before = deleted.len();
            for &digest in &left {
                let retention_revision = repository.retention_revision()?;
                let command = Command::DeleteUnneededManifest {
                    repository: repository.name().clone(),
                    digest,
                    retention_revision,
                };
                let Answer { revision, result } = self.consensus.propose(Uuid::new_v4(), command).await?;
                last_revision = revision;
                match result {
                    Ok(_) => {
                        deleted.insert(digest);
                    }
                    Err(Refusal::ManifestNeeded | Refusal::ManifestUnknown | Refusal::RepositoryUnknown) => {}
                    Err(refusal) => return Err(HttpError::from(refusal).revision(revision)),
                }
            }
            if deleted.len() == before {
                break;
            }
            left.retain(|digest| !deleted.contains(digest));
        }
        self.consensus.wait_applied_everywhere(last_revision).await;
        Ok((deleted, last_revision))
    }

    /// Checks that no tag of a repository is immutable. With `digest`, only checks the tags of that manifest. Apply
    /// also refuses to delete an immutable tag, but by then earlier log entries may have deleted other tags.
    ///
    /// # Errors
    /// 403 if a tag is immutable, 503 without a quorum.
    pub(crate) async fn check_deletable(
        &self,
        repository: &Repository,
        digest: Option<Digest>,
    ) -> Result<(), HttpError> {
        self.consensus.read_barrier().await?;
        let rules = self.consensus.rules();
        let repository = repository.clone();
        let find_immutable_tag = move || {
            let read = |last: Option<&Tag>| match &digest {
                Some(digest) => repository.tags_of(digest, last, TAGS_PER_BATCH),
                None => repository.tags(last.map(Tag::as_str), TAGS_PER_BATCH),
            };
            for tag in paging::rows(read) {
                let tag = tag?;
                if let Some(rule) = rules.immutable(repository.name(), &tag) {
                    let rule = rule.to_owned();
                    return Ok(Some(Refusal::TagImmutable { repository: repository.name().clone(), tag, rule }));
                }
            }
            Ok::<_, StorageError>(None)
        };
        match blocking_http(find_immutable_tag).await? {
            Some(refusal) => Err(HttpError::from(refusal).revision(self.consensus.applied_index())),
            None => Ok(()),
        }
    }

    /// Proposes a removal and waits until no reachable node returns the removed content. A manifest with many tags
    /// takes several log entries. After an interruption, a repeated request removes the rest.
    async fn remove(&self, repository: &Repository, command: Command) -> Result<HttpResponse, HttpError> {
        if Self::removal_refusal(repository, &command)?.is_some() {
            self.consensus.read_barrier().await?;
            if let Some(refusal) = Self::removal_refusal(repository, &command)? {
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

/// Handles a request to the Distribution API that the guard has let through.
pub(crate) async fn serve(
    oci: &Oci,
    request: &HttpRequest,
    route: Route,
    payload: Payload,
) -> Result<HttpResponse, HttpError> {
    let repository = || Repository::of(request);
    // A future is as large as its largest branch. Pulls are the most frequent requests, so the others are boxed.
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
