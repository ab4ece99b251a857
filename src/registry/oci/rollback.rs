//! Points a tag at an earlier image, and brings that image back if it was deleted.

use std::collections::BTreeSet;

use flotilla_raft::{
    Command, Condition, FormerManifest, Referrer, Refusal, Tag, TagChange, TagRollback, UndoAction, UndoStep, level,
};
use flotilla_storage::{Digest, StorageError};
use uuid::Uuid;

use super::manifest_document::DESCRIPTORS_MAX;
use super::manifests::{self, APPLY_TIMEOUT, ManifestOrigin};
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

    let name = repository.name().clone();
    let command = if oci.consensus.level() >= level::PRECONDITIONS {
        if deleted.len() > MANIFESTS_MAX {
            return Err(HttpError::conflict(format!(
                "this image has {} deleted manifests, and a rollback brings back up to {MANIFESTS_MAX}: \
                 push the image again, or ask an owner or administrator to undo that",
                deleted.len()
            )));
        }
        let referrers = lost_referrers(oci, &deleted).await?;
        let deleted = deleted.into_iter().map(|(part, _)| part).collect();
        Command::RollBackTag(Box::new(TagRollback { repository: name, tag, digest, condition, deleted, referrers }))
    } else {
        if let Some(refusal) = expected_refusal(oci, repository, &tag, digest, condition)? {
            return Err(HttpError::from(refusal).revision(oci.consensus.applied_index()));
        }
        for (part, former) in deleted {
            restore(oci, repository, part, former).await?;
        }
        Command::MoveTags(vec![TagChange { repository: name, tag, digest: Some(digest), condition }])
    };

    let answer = oci.consensus.propose(Uuid::new_v4(), command).await?;
    answer.result.map_err(|refusal| HttpError::from(refusal).revision(answer.revision))?;
    Ok(MovedTag { revision: answer.revision, digest })
}

/// The command that restores deleted tags with their images. Unlike a rollback, it does not count as a push.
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

/// Why apply would refuse to move the tag in the current state. Below [`level::PRECONDITIONS`], a rollback takes
/// several log entries. Only the last entry checks the tag, and by then the image has already been brought back.
fn expected_refusal(
    oci: &Oci,
    repository: &Repository,
    tag: &Tag,
    digest: Digest,
    condition: Option<Condition>,
) -> Result<Option<Refusal>, StorageError> {
    let name = repository.name();
    let current = repository.tag(tag)?.map(|record| record.digest);
    if condition.is_some_and(|condition| !condition.is_met_by(current)) {
        return Ok(Some(Refusal::ConditionFailed { repository: name.clone(), tag: tag.clone(), current }));
    }
    if current.is_some_and(|current| current != digest)
        && let Some(rule) = oci.consensus.rules().forbids_move(name, tag)
    {
        return Ok(Some(Refusal::TagImmutable { repository: name.clone(), tag: tag.clone(), rule: rule.to_owned() }));
    }
    Ok(None)
}

/// Stores one deleted manifest again.
async fn restore(oci: &Oci, repository: &Repository, digest: Digest, former: FormerManifest) -> Result<(), HttpError> {
    // Only an undo step brings back blobs that were deleted as well.
    if oci.consensus.level() >= level::UNDO {
        let step = UndoStep { repository: repository.name().clone(), action: UndoAction::Revive(digest) };
        let answer = oci.consensus.propose(Uuid::new_v4(), Command::Undo(vec![step])).await?;
        oci.consensus.wait_applied(answer.revision, APPLY_TIMEOUT).await;
        if repository.manifest(&digest)?.is_some() {
            return Ok(());
        }
    }
    let bytes = manifests::bytes(oci, &digest, &former.record).await?;
    let media_type = Some(former.record.media_type);
    manifests::store(oci, repository.name(), None, digest, media_type, bytes, ManifestOrigin::Registry).await
}
