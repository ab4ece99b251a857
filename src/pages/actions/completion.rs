//! Tells whether an action that takes several changes has made all of them.

use flotilla_storage::{Digest, StorageError};

use super::kinds::ActionKind;
use super::promotion;
use super::step::ActionStep;
use crate::http::error::{HttpError, blocking_http};
use crate::registry::view::Repository;

/// Whether a form had done what it is for with its change at the revision `last`. What others have changed since does
/// not count.
pub(super) async fn is_complete(step: &ActionStep<'_>, last: u64) -> Result<bool, HttpError> {
    let is_deletion = match step.kind {
        ActionKind::Promote => {
            let (target, tag) = promotion::place(step, step.field("target"))?;
            let digest: Digest = step.field("digest").parse()?;
            let version = blocking_http(move || target.tag_at(&tag, last)).await?;
            return Ok(version.is_some_and(|(_, version)| version.digest == Some(digest)));
        }
        ActionKind::DeleteImages => true,
        ActionKind::RestoreImages => false,
        _ => return Ok(true),
    };
    let repository = Repository::of(step.request)?;
    let images = Vec::from_iter(step.field("images").split(',').filter_map(|digest| digest.parse::<Digest>().ok()));
    blocking_http(move || {
        for digest in &images {
            let unchanged_since = match is_deletion {
                true => repository.manifest(digest)?.map(|record| record.revision),
                false => repository.former_manifest(digest)?.map(|former| former.deleted_at),
            };
            if unchanged_since.is_some_and(|revision| revision <= last) {
                return Ok(false);
            }
        }
        Ok::<_, StorageError>(true)
    })
    .await
}
