//! Points a tag at an image that may have been deleted. Everything is checked before the first write, so that a refused
//! rollback brings nothing back.

use std::collections::BTreeSet;

use flotilla_storage::{Digest, StorageError};

use super::{Applied, State, keys, sizes, tags, undo};
use crate::answer::{Outcome, Refusal};
use crate::command::TagRollback;
use crate::records::{FormerManifest, RepositoryDeletion};

/// Brings the deleted manifests back and moves the tag: both or neither.
pub(super) fn roll_back(state: &mut State<'_>, rollback: &TagRollback) -> Applied {
    if let Some(refusal) = refusal(state, rollback)? {
        return Ok(Err(refusal));
    }
    for digest in &rollback.deleted {
        if let Some(former) = former(state, rollback, digest)? {
            undo::revive(state, &rollback.repository, digest, former)?;
        }
    }
    tags::put(state, &rollback.repository, &rollback.tag, &rollback.digest)?;
    Ok(Ok(Outcome::Done))
}

/// The refusal if any part of a rollback is not possible.
fn refusal(state: &State<'_>, rollback: &TagRollback) -> Result<Option<Refusal>, StorageError> {
    let TagRollback { repository, tag, digest, condition, deleted, .. } = rollback;
    if let Some(refusal) = state.being_deleted(repository)? {
        return Ok(Some(refusal));
    }
    if let Some(refusal) = tags::check(state, repository, tag, Some(digest), *condition)? {
        return Ok(Some(refusal));
    }
    if was_deleted_with_repository(state, rollback)? {
        return Ok(Some(Refusal::ManifestUnknown));
    }

    // The keys of the manifests that the rollback would revive.
    let mut revived = BTreeSet::new();
    // The manifests and blobs that would count towards quotas again.
    let mut returning = BTreeSet::new();
    for part in deleted {
        if state.exists(&keys::manifest(repository, part))? {
            continue;
        }
        let Some(former) = former(state, rollback, part)? else {
            return Ok(Some(Refusal::ManifestUnknown));
        };
        let exists = |key: &[u8]| Ok(revived.contains(key) || state.exists(key)?);
        if let Some(refusal) = undo::revival_refusal(state.rules(), repository, part, &former, exists)? {
            return Ok(Some(refusal));
        }
        revived.insert(keys::manifest(repository, part));
        returning.insert(*part);
        for blob in former.record.named() {
            if state.exists(&keys::shelved(repository, &blob))? {
                returning.insert(blob);
            }
        }
    }

    let key = keys::manifest(repository, digest);
    if !revived.contains(&key) && !state.exists(&key)? {
        return Ok(Some(Refusal::ManifestUnknown));
    }
    if returning.is_empty() {
        return Ok(None);
    }
    let returning_bytes = sizes::total_bytes(state, &returning)?;
    let may_be_signature = tag.companion_of().is_some();
    sizes::over_quota_after_revival(state, repository, returning_bytes, may_be_signature)
}

/// The record of a deleted manifest. If the record lacks the entry among the referrers, that is taken from the command.
fn former(state: &State<'_>, rollback: &TagRollback, digest: &Digest) -> Result<Option<FormerManifest>, StorageError> {
    let Some(mut former) = state.get::<FormerManifest>(&keys::former(&rollback.repository, digest))? else {
        return Ok(None);
    };
    if !former.can_be_listed()
        && let Some((_, referrer)) = rollback.referrers.iter().find(|(listed, _)| listed == digest)
    {
        former.remains.get_or_insert_default().referrer = Some(referrer.clone());
    }
    Ok(Some(former))
}

/// Whether the image was deleted with its whole repository. Only restoring the repository brings such an image back.
fn was_deleted_with_repository(state: &State<'_>, rollback: &TagRollback) -> Result<bool, StorageError> {
    let Some(deletion) = state.get::<RepositoryDeletion>(&keys::deleted(&rollback.repository))? else {
        return Ok(false);
    };
    let former: Option<FormerManifest> = state.get(&keys::former(&rollback.repository, &rollback.digest))?;
    Ok(former.is_some_and(|former| former.deleted_at <= deletion.ended))
}
