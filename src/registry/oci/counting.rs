//! Decides which requests for manifests count as pulls (docs/reference/retention-and-backup.md#pull-counts).

use actix_web::HttpRequest;
use actix_web::http::Method;
use actix_web::http::header::{ACCEPT, USER_AGENT};
use flotilla_raft::ManifestPut;
use flotilla_raft::pull_counts::ManifestRequests;
use flotilla_storage::{Digest, StorageError};

use super::Oci;
use crate::documents::access::Permission;
use crate::http::error::HttpError;
use crate::http::request::{client, connection, header};
use crate::registry::maintenance::Requester;
use crate::registry::view::Repository;

/// Counts a `GET` or `HEAD` of a manifest, unless it clearly is no pull.
pub(super) fn count(
    oci: &Oci,
    request: &HttpRequest,
    repository: &Repository,
    digest: Digest,
) -> Result<(), HttpError> {
    if is_from_flotilla(request) {
        return Ok(());
    }
    let is_head = request.method() == Method::HEAD;
    if is_head {
        // Before a push, clients check whether the manifest exists. Only then do they ask for a token to push.
        let client = client(request)?;
        if client.has_token() && client.has_scope(Permission::Push, Some(repository.name())) {
            return Ok(());
        }
    }
    let requests = ManifestRequests { gets: u32::from(!is_head), heads: u32::from(is_head) };
    oci.maintenance.pulls().tally().add(repository.name(), digest, requester(request)?, requests);
    Ok(())
}

/// The manifests that a client may have asked for in order to push this one: itself, its platforms, the image that it
/// is attached to, and what its tags point at until now.
pub(super) fn read_for_push(repository: &Repository, put: &ManifestPut) -> Result<Vec<Digest>, StorageError> {
    let mut digests = vec![put.digest];
    digests.extend(&put.manifests);
    digests.extend(put.subject);
    for tag in &put.tags {
        digests.extend(tag.companion_of());
        digests.extend(repository.tag(tag)?.map(|record| record.digest));
    }
    Ok(digests)
}

/// The sender of a request.
pub(super) fn requester(request: &HttpRequest) -> Result<Requester, HttpError> {
    Ok(Requester { account: client(request)?.name().clone(), address: connection(request)?.address })
}

/// Whether a replica or the command line has sent a request. A cache that fetches for a client names the media types
/// that it accepts.
fn is_from_flotilla(request: &HttpRequest) -> bool {
    let is_ours = request.headers().get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"flotilla/"));
    is_ours && header(request, ACCEPT) == Some("*/*")
}
