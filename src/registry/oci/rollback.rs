//! Points a tag at an earlier image, and brings that image back if it was deleted.

use std::collections::BTreeSet;

use flotilla_raft::{Command, Condition, FormerManifest, Referrer, Tag, TagRollback};
use flotilla_storage::{Digest, StorageError};
use uuid::Uuid;

use super::manifest_document::DESCRIPTORS_MAX;
use super::manifests::{self};
use super::past::PastTag;
use super::{Oci, past};
use crate::http::error::{Code, HttpError, blocking_http};
use crate::registry::view::Repository;

/// The most manifests that a rollback brings back: enough for the largest index with its entries. There is a limit
/// because other log entries wait while the rollback is applied.
const MANIFESTS_MAX: usize = DESCRIPTORS_MAX + 1;

/// The most referrers that a rollback reads again. Apply refuses a rollback that needs more.
const REFERRERS_MAX: usize = 100;

/// The result of a rollback.
pub(crate) struct MovedTag {
    /// The revision of the change.
    pub(crate) revision: u64,
    /// The manifest that the tag points at now.
    pub(crate) digest: Digest,
    /// Why the tag may be of no use.
    pub(crate) warnings: Vec<String>,
}

/// A deleted tag that is to be restored.
pub(crate) struct RestorableTag {
    pub(crate) tag: Tag,
    /// The manifest that it pointed at last.
    pub(crate) digest: Digest,
    /// A revision at which it did.
    pub(crate) revision: u64,
}

/// Points a tag at the same manifest as at an earlier revision, if the tag meets the condition.
///
/// # Errors
/// 404 if the tag did not exist at that revision or its image is no longer kept, 410 if the revision is no longer kept.
/// A rollback can also be refused for the same reasons as a push.
pub(crate) async fn roll_back(
    oci: &Oci,
    repository: &Repository,
    tag: Tag,
    to_revision: u64,
    condition: Option<Condition>,
) -> Result<MovedTag, HttpError> {
    oci.consensus.read_barrier().await?;
    past::reach(oci, to_revision).await?;
    let Some(PastTag { digest, .. }) = past::tag_at(oci, repository, &tag, to_revision).await? else {
        if repository.deletion()?.is_some_and(|deletion| to_revision < deletion.ended) {
            let message = format!("{repository} was deleted: run `flotilla repository restore {repository}` first");
            return Err(HttpError::not_found(Code::ManifestUnknown, message));
        }
        return Err(past::tag_did_not_exist(repository, &tag, to_revision));
    };

    let reader = repository.clone();
    let deleted = blocking_http(move || deleted_parts(&reader, digest)).await?;
    if deleted.is_empty() && repository.manifest(&digest)?.is_none() {
        return Err(HttpError::manifest_unknown(digest).revision(oci.consensus.applied_index()));
    }

    if deleted.len() > MANIFESTS_MAX {
        return Err(HttpError::conflict(format!(
            "this image has {} deleted manifests, and a rollback brings back up to {MANIFESTS_MAX}: \
             push the image again, or ask an owner or administrator to undo that",
            deleted.len()
        )));
    }

    let referrers = lost_referrers(oci, &deleted).await?;
    let deleted = deleted.into_iter().map(|(part, _)| part).collect();
    let reader = repository.clone();
    let moved = tag.clone();
    let warnings =
        blocking_http(move || reader.return_warnings(&moved, &digest, reader.rollback_keeps_place(&moved, &digest)?))
            .await?;
    let rollback = TagRollback { repository: repository.name().clone(), tag, digest, condition, deleted, referrers };
    let command = Command::RollBackTag(Box::new(rollback));
    let answer = oci.consensus.propose(Uuid::new_v4(), command).await?;
    answer.result.map_err(|refusal| HttpError::from(refusal).revision(answer.revision))?;
    Ok(MovedTag { revision: answer.revision, digest, warnings })
}

/// The command that restores deleted tags with their images. It does not count as a push.
///
/// # Errors
/// 409 if the images have too many deleted manifests.
pub(crate) async fn restoration(
    oci: &Oci,
    repository: &Repository,
    tags: Vec<RestorableTag>,
) -> Result<Command, HttpError> {
    let mut listed = BTreeSet::new();
    let mut rollbacks = Vec::new();
    for RestorableTag { tag, digest, .. } in tags {
        let reader = repository.clone();
        let mut deleted = blocking_http(move || deleted_parts(&reader, digest)).await?;
        // Several tags may need the same manifest.
        deleted.retain(|(part, _)| listed.insert(*part));
        if listed.len() > MANIFESTS_MAX {
            return Err(HttpError::conflict(format!(
                "more than {MANIFESTS_MAX} deleted manifests would return: restore fewer tags at a time"
            )));
        }
        let referrers = lost_referrers(oci, &deleted).await?;
        rollbacks.push(TagRollback {
            repository: repository.name().clone(),
            tag,
            digest,
            condition: Some(Condition::Absent),
            deleted: deleted.into_iter().map(|(part, _)| part).collect(),
            referrers,
        });
    }
    Ok(Command::RestoreTags(rollbacks))
}

/// The deleted manifests of an image, each before the indexes that list it. Does blocking I/O.
fn deleted_parts(repository: &Repository, image: Digest) -> Result<Vec<(Digest, FormerManifest)>, StorageError> {
    let mut parts = Vec::new();
    for (digest, _) in repository.images().deleted_parts(image)? {
        if let Some(former) = repository.former_manifest(&digest)? {
            parts.push((digest, former));
        }
    }
    Ok(parts)
}

/// Rebuilds the referrer entries of the deleted manifests whose entries were not kept.
async fn lost_referrers(oci: &Oci, deleted: &[(Digest, FormerManifest)]) -> Result<Vec<(Digest, Referrer)>, HttpError> {
    let mut referrers = Vec::new();
    let lost = deleted.iter().filter(|(_, former)| !former.can_be_listed());
    for (digest, former) in lost.take(REFERRERS_MAX) {
        referrers.push((*digest, manifests::as_referrer(oci, digest, &former.record).await?));
    }
    Ok(referrers)
}
