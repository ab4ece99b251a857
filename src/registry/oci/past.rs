//! Reads a tag as it was at an earlier revision, for as long as changes are kept.

use actix_web::HttpRequest;
use actix_web::http::StatusCode;
use flotilla_raft::Tag;
use flotilla_storage::Digest;

use super::Oci;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::request::query;
use crate::registry::view::Repository;

/// The state of a tag at an earlier revision.
pub(crate) struct PastTag {
    /// The revision at which the tag began to point at the manifest.
    pub(crate) began: u64,
    /// The manifest that the tag pointed at.
    pub(crate) digest: Digest,
}

/// Returns the revision that a request asks for, once this node has applied it. The state at a revision never changes,
/// so no quorum is needed if this node has already applied it.
///
/// # Errors
/// 400 if the parameter is not a number or the revision does not exist yet, 410 if the revision is no longer kept, 503
/// if there is no quorum to say whether it exists.
pub(crate) async fn revision(oci: &Oci, request: &HttpRequest) -> Result<Option<u64>, HttpError> {
    let Some(text) = query(request, "revision") else { return Ok(None) };
    let revision: u64 = text
        .parse()
        .map_err(|_| HttpError::bad_request(Code::Unsupported, "revision must be a number, as in Flotilla-Revision"))?;
    reach(oci, revision).await?;
    Ok(Some(revision))
}

/// Makes sure that a revision has been applied here and is still kept.
pub(crate) async fn reach(oci: &Oci, revision: u64) -> Result<(), HttpError> {
    wait_for(oci, revision).await?;
    still_kept(oci, revision)
}

/// Makes sure that a revision has been applied here.
///
/// # Errors
/// 400 if the revision does not exist yet, 503 if there is no quorum to say whether it exists.
pub(crate) async fn wait_for(oci: &Oci, revision: u64) -> Result<(), HttpError> {
    if revision > oci.consensus.applied_index() {
        oci.consensus.read_barrier().await?;
    }
    if revision > oci.consensus.applied_index() {
        return Err(HttpError::bad_request(Code::Unsupported, format!("revision {revision} does not exist yet")));
    }
    Ok(())
}

/// Makes sure that a revision is still kept. Anything that was read of it before this call is then complete.
///
/// # Errors
/// 410 if the revision is no longer kept.
pub(crate) fn still_kept(oci: &Oci, revision: u64) -> Result<(), HttpError> {
    let oldest = oci.oldest_revision()?;
    if revision < oldest { Err(forgotten(revision, oldest)) } else { Ok(()) }
}

/// 404: the tag did not exist at the revision.
pub(crate) fn tag_did_not_exist(repository: &Repository, tag: &Tag, revision: u64) -> HttpError {
    let message = format!("{repository}:{tag} did not exist at revision {revision}");
    HttpError::not_found(Code::ManifestUnknown, message)
}

/// Looks up a tag at a revision for which [`reach`] has succeeded. Returns `None` if the tag did not exist.
///
/// # Errors
/// 410 if the revision is no longer kept, 500 if data is damaged, 503 if the node is stopping.
pub(crate) async fn tag_at(
    oci: &Oci,
    repository: &Repository,
    tag: &Tag,
    revision: u64,
) -> Result<Option<PastTag>, HttpError> {
    let repository = repository.clone();
    let tag = tag.clone();
    let found = blocking_http(move || repository.tag_at(&tag, revision)).await?;
    still_kept(oci, revision)?;
    let Some((began, version)) = found else { return Ok(None) };
    Ok(version.digest.map(|digest| PastTag { began, digest }))
}

/// 410: the revision is no longer kept.
pub(crate) fn forgotten(revision: u64, oldest: u64) -> HttpError {
    let message = format!("revision {revision} is no longer kept; the oldest one is {oldest}");
    HttpError::new(StatusCode::GONE, Code::Unsupported, message).detail(serde_json::json!({ "oldest": oldest }))
}
