//! Limits how deeply clients nest indexes. Everything that follows an image walks all its levels.

use std::collections::BTreeSet;

use actix_web::HttpRequest;
use flotilla_raft::ManifestPut;
use flotilla_storage::{Digest, StorageError};

use super::restore::Restore;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::registry::view::Repository;

/// The most indexes inside each other. Build tools use one or two.
const NESTING_MAX: usize = 32;

/// Refuses a pushed index with 400 if it is nested too deeply. An index that the repository already holds, or that
/// comes from a backup, may have any depth.
pub(super) async fn check(request: &HttpRequest, put: &ManifestPut) -> Result<(), HttpError> {
    let entries: BTreeSet<Digest> = put.manifests.iter().chain(&put.either).copied().collect();
    if entries.is_empty() || Restore::of(request)?.is_some() {
        return Ok(());
    }
    let repository = Repository::of(request)?;
    let digest = put.digest;
    if blocking_http(move || is_too_deep(&repository, digest, entries)).await? {
        let message = format!("indexes may be nested at most {NESTING_MAX} deep; list the images in fewer levels");
        return Err(HttpError::bad_request(Code::ManifestInvalid, message));
    }
    Ok(())
}

/// Whether `index` is new and has too many levels below it. `level` starts as its entries. Does blocking I/O.
fn is_too_deep(repository: &Repository, index: Digest, mut level: BTreeSet<Digest>) -> Result<bool, StorageError> {
    let images = repository.images();
    for _ in 0..NESTING_MAX {
        let mut below = BTreeSet::new();
        for digest in &level {
            if let Some(record) = images.record(digest)? {
                below.extend(images.entries(&record)?);
            }
        }
        level = below;
    }
    Ok(!level.is_empty() && images.with_deleted().record(&index)?.is_none())
}
