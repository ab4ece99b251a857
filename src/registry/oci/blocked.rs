//! The responses for blocked manifests. Pulls are refused, but the push of a fix must get through.

use actix_web::HttpRequest;
use actix_web::http::Method;
use actix_web::http::header::{ACCEPT, HeaderValue};
use flotilla_storage::Digest;

use super::{DOCKER_CONTENT_DIGEST, Oci};
use crate::documents::access::Permission;
use crate::http::checked;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::request::{client, header};
use crate::registry::view::Repository;

/// How many of the indexes that contain a blocked manifest are searched for an index that is not blocked.
const INDEXES_MAX: usize = 20;

/// The advice for an image that shares one of its platforms with a blocked image.
const SHARED_PLATFORM_ADVICE: &str =
    "build that platform again, or ask an administrator to narrow the block to the other platforms";

/// The response to the pull of a blocked manifest: 403, or 404 for a client that asks whether it has to push it.
pub(super) async fn refusal(
    oci: &Oci,
    request: &HttpRequest,
    repository: &Repository,
    digest: Digest,
) -> Result<HttpError, HttpError> {
    let Some(mut refusal) = oci.block_refusal(&digest)? else {
        return Ok(HttpError::unavailable("the block of this image was just lifted; try again"));
    };
    if is_before_push(request, repository) {
        return Ok(HttpError::not_found(Code::ManifestUnknown, refusal));
    }
    let reader = repository.clone();
    let indexes = blocking_http(move || reader.images().containers(digest, INDEXES_MAX)).await?;
    for index in indexes {
        if oci.block_refusal(&index)?.is_none() {
            refusal = format!(
                "{refusal}. It is a platform of other images as well. If one is the fix, {SHARED_PLATFORM_ADVICE}"
            );
            break;
        }
    }
    Ok(denied(refusal, &digest))
}

/// The response for a blocked manifest. The audit log takes the digest from it, because a request by tag names none.
pub(super) fn denied(refusal: String, digest: &Digest) -> HttpError {
    HttpError::withheld(refusal).header(DOCKER_CONTENT_DIGEST, checked(digest))
}

/// Whether a request is the `HEAD` with which containerd, BuildKit and docker begin a push. They give up unless the
/// response is 200 or 404, and 200 would let a runtime start the copy that it has. A pull accepts several media types,
/// but a push only names the type of its own manifest.
fn is_before_push(request: &HttpRequest, repository: &Repository) -> bool {
    let names_one_type = || {
        let accepted = header(request, ACCEPT).and_then(|all| all.split_once(','));
        accepted.is_some_and(|(_, others)| others.trim() == "*/*")
    };
    let has_push_token = || {
        client(request)
            .is_ok_and(|client| client.has_token() && client.has_scope(Permission::Push, Some(repository.name())))
    };
    request.method() == Method::HEAD && (names_one_type() || has_push_token())
}

/// The `Warning` for a push of a manifest that cannot be pulled, because it or one of its `entries` is blocked.
pub(super) async fn warning(oci: &Oci, digest: &Digest, entries: &[Digest]) -> Result<Option<HeaderValue>, HttpError> {
    let mut text = oci.block_refusal(digest)?;
    if text.is_none()
        && let Some(entry) = oci.first_blocked(entries).await?
        && let Some(refusal) = oci.block_refusal(&entry)?
    {
        text = Some(format!("its platform {entry} cannot be pulled: {refusal}; {SHARED_PLATFORM_ADVICE}"));
    }
    Ok(text.and_then(|text| HeaderValue::try_from(format!("299 - {text:?}")).ok()))
}
