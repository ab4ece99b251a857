//! Blobs: pull, delete, and mount from another repository. Pushes are in `uploads`.

use actix_web::http::Method;
use actix_web::{HttpMessage as _, HttpRequest, HttpResponse};
use flotilla_raft::rules::PUSH_MS;
use flotilla_raft::{Command, LinkRecord, ReadError, Refusal, RepositoryName, actor};
use flotilla_storage::Digest;
use tokio::sync::Semaphore;
use uuid::Uuid;

use super::Oci;
use super::content;
use super::uploads::created;
use crate::http::FLOTILLA_REVISION;
use crate::http::decimal;
use crate::http::error::HttpError;
use crate::http::record::HandlerNotes;
use crate::http::request::query;
use crate::process::request_id;
use crate::registry::view::{Handout, Item, Purpose, Repository, View};

/// Limits how many calls of [`touch`] run in the background. At the limit, a blob is only touched by a later `HEAD`.
static TOUCHES: Semaphore = Semaphore::const_new(64);

/// `GET` and `HEAD /v2/<name>/blobs/<digest>`
pub(crate) async fn get(
    oci: &Oci,
    request: &HttpRequest,
    repository: &Repository,
    digest: &str,
) -> Result<HttpResponse, HttpError> {
    let digest: Digest = digest.parse()?;
    repository.prepare_blob(digest).await?;
    let mut found = oci.find(|| Ok(repository.content(Item::Blob(digest), Purpose::Pull)?)).await?;
    // Only deleted or blocked images have this blob. Roles are checked so late to spare the API server.
    if found.is_none() && repository.link(&digest)?.is_some() {
        let with_role = Box::pin(repository.with_push_role(request)).await?;
        found = with_role.content(Item::Blob(digest), Purpose::Pull)?;
    }
    let unknown = || HttpError::blob_unknown(&digest).revision(oci.consensus.applied_index());
    let grant = found.and_then(Handout::granted).ok_or_else(unknown)?;

    // Clients only upload blobs that they do not find. If no copy is available, the blob may be lost, and a 404 makes
    // the next push bring it back.
    if request.method() == Method::HEAD && !oci.blobs.is_available(&digest).await? {
        return Err(unknown());
    }
    // The response need not wait for the log, because apply checks again: if the blob is collected before the touch is
    // applied, the manifest that names it is refused (invariant I22).
    if request.method() == Method::HEAD
        && let Some(link) = repository.link(&digest)?
        && let Some(touch) = touch(oci, repository.name(), &digest, &link)
        && let Ok(permit) = TOUCHES.try_acquire()
    {
        tokio::spawn(request_id::keep(actor::on_behalf_of(actor::current(), async move {
            touch.await;
            drop(permit);
        })));
    }

    let mut response = HttpResponse::Ok();
    response.insert_header((FLOTILLA_REVISION, decimal(grant.revision())));
    content::send(oci, request, response, &grant).await
}

/// `DELETE /v2/<name>/blobs/<digest>`: the blob stays in other repositories.
pub(crate) async fn delete(oci: &Oci, repository: &Repository, digest: &str) -> Result<HttpResponse, HttpError> {
    let command = Command::UnlinkBlob { repository: repository.name().clone(), digest: digest.parse()? };
    oci.remove(repository, command).await
}

/// The `mount` of `POST /v2/<name>/blobs/uploads/?mount=<digest>[&from=<name>]`; `None` if the client has to upload the
/// blob.
///
/// A mount is an optimisation. If anything is wrong with it, the client gets an upload session, as it expects.
pub(crate) async fn mount(
    oci: &Oci,
    request: &HttpRequest,
    target: &Repository,
) -> Result<Option<HttpResponse>, HttpError> {
    let repository = target.name();
    let Some(digest) = query(request, "mount").and_then(|digest| digest.parse::<Digest>().ok()) else {
        return Ok(None);
    };
    let from = match query(request, "from").map(|name| name.parse::<RepositoryName>()) {
        None => None,
        Some(Ok(from)) => Some(from),
        Some(Err(_)) => return Ok(None),
    };
    let also = from.iter().map(ToString::to_string).collect();
    request.extensions_mut().insert(HandlerNotes { also, ..HandlerNotes::default() });
    let view = View::of(request)?;

    // If all copies are lost, an upload brings the blob back.
    if !oci.blobs.is_available(&digest).await? {
        return Ok(None);
    }
    if let Some(held) = target.link(&digest)? {
        if let Some(touch) = touch(oci, repository, &digest, &held) {
            touch.await;
        }
        return Ok(Some(created(repository, &digest, held.revision)));
    }

    // The client must be allowed to pull from the source. Otherwise, anyone could get any blob by its digest.
    let source = from.clone().and_then(|from| view.repository(from));
    if source.is_none() && !view.client().is_unrestricted() {
        return Ok(None);
    }
    // If the target needs more copies than the source has, an upload makes them.
    if !oci.blobs.has_copies_for(from.as_ref(), repository) {
        return Ok(None);
    }

    if let Some(source) = &source {
        source.prepare_blob(digest).await?;
    }
    // The source is checked before proposing, because most attempts fail and each would add an entry to the log.
    let mut size = size_at_source(&view, source.as_ref(), &digest)?;
    if size.is_none() {
        match oci.consensus.read_barrier().await {
            Ok(()) => size = size_at_source(&view, source.as_ref(), &digest)?,
            // Without a quorum, the upload reports the error.
            Err(ReadError::NoQuorum) => {}
            Err(error @ ReadError::Stopped) => return Err(error.into()),
        }
    }
    let Some(size) = size else { return Ok(None) };
    oci.blobs.make_room(repository, &digest, size).await?;

    let command = Command::MountBlob { repository: repository.clone(), from, digest };
    let answer = oci.consensus.propose(Uuid::new_v4(), command).await?;
    match answer.result {
        Ok(_) => Ok(Some(created(repository, &digest, answer.revision))),
        Err(Refusal::BlobUnknown | Refusal::RepositoryUnknown | Refusal::HoldersGone) => Ok(None),
        Err(refusal) => Err(refusal.into()),
    }
}

/// Returns a future that restarts the grace time of a blob that no manifest names, because a client that finds the blob
/// may rely on it. That adds an entry to the log, so the result is `None` until half of the grace time has passed.
fn touch(
    oci: &Oci,
    repository: &RepositoryName,
    digest: &Digest,
    link: &LinkRecord,
) -> Option<impl Future<Output = ()> + Send + 'static> {
    let unused_ms = oci.consensus.now_ms().saturating_sub(link.unused_since_ms);
    let rules = oci.consensus.rules();
    let has_quota = rules.quotas(repository).next().is_some();
    let grace_ms = rules.garbage_grace_ms();
    let kept_ms = if has_quota { grace_ms.min(PUSH_MS) } else { grace_ms };
    if link.uses > 0 || unused_ms < kept_ms / 2 {
        return None;
    }
    let consensus = oci.consensus.clone();
    let repository = repository.clone();
    let digest = *digest;
    Some(async move {
        if let Err(error) = consensus.propose(Uuid::new_v4(), Command::TouchBlob { repository, digest }).await {
            tracing::debug!(%digest, %error, "cannot extend the grace time of a blob");
        }
    })
}

/// The size in bytes of a blob in `source`, or in any repository if there is no source; `None` if the blob is not
/// there.
fn size_at_source(view: &View, source: Option<&Repository>, digest: &Digest) -> Result<Option<u64>, HttpError> {
    if let Some(source) = source {
        let handout = source.content(Item::Blob(*digest), Purpose::Describe)?;
        return Ok(handout.and_then(Handout::granted).map(|grant| grant.size()));
    }
    let registry = view.everything()?;
    if !registry.blob_exists(digest)? {
        return Ok(None);
    }
    let file_size = registry.file_blob(digest)?;
    let inline_size = registry.body(digest)?.map(|body| body.len() as u64);
    Ok(file_size.or(inline_size))
}
