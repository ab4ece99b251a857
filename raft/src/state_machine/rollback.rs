//! Points a tag at an image that may have been deleted. Everything is checked before the first write, so that a refused
//! rollback brings nothing back.

use std::collections::BTreeSet;

use flotilla_storage::{Digest, StorageError};

use super::quotas::Growth;
use super::undo::Reverter;
use super::{Applied, RowSource, State, keys, quotas, sizes, tags, undo};
use crate::answer::{Outcome, Refusal};
use crate::command::TagRollback;
use crate::level;
use crate::names::{RepositoryName, Tag};
use crate::records::{FormerManifest, RepositoryDeletion, TagRecord, TagVersion};

/// What the rollbacks of one command would bring back.
#[derive(Default)]
struct Revival {
    /// The keys of the manifests.
    revived: BTreeSet<Vec<u8>>,
    /// The deleted manifests and blobs.
    returning: BTreeSet<Digest>,
    /// The manifests, and all blobs that they name.
    needed: BTreeSet<Digest>,
}

/// Brings the deleted manifests back and moves the tag: both or neither. If that takes back the tag's deletion, the tag
/// keeps its place in the order of pushes, so that retention deletes no other tag for it.
pub(super) fn roll_back(state: &mut State<'_>, rollback: &TagRollback) -> Applied {
    if let Some(refusal) = refusal(state, rollback, &mut Revival::default())? {
        return Ok(Err(refusal));
    }
    revive_image(state, rollback)?;
    let TagRollback { repository, tag, digest, .. } = rollback;
    if let Some((deleted_at, began)) = undone_deletion(state, state.level()?, repository, tag, digest)? {
        undo::revert(state, repository, tag, deleted_at, began, Reverter::Person)?;
    } else {
        tags::put(state, repository, tag, digest)?;
    }
    Ok(Ok(Outcome::Done))
}

/// Brings deleted tags back with their images, each at its earlier place in the order of pushes: all or none.
pub(super) fn restore_all(state: &mut State<'_>, rollbacks: &[TagRollback]) -> Applied {
    let mut revival = Revival::default();
    let mut checked = Vec::new();
    for rollback in rollbacks {
        if let Some(refusal) = refusal(state, rollback, &mut revival)? {
            return Ok(Err(refusal));
        }
        let TagRollback { repository, tag, digest, .. } = rollback;
        let Some((deleted_at, began)) = last_deletion(state, repository, tag, digest)? else {
            let repository = repository.clone();
            return Ok(Err(Refusal::ConditionFailed { repository, tag: tag.clone(), current: None }));
        };
        checked.push((rollback, deleted_at, began));
    }
    for (rollback, deleted_at, began) in checked {
        revive_image(state, rollback)?;
        undo::revert(state, &rollback.repository, &rollback.tag, deleted_at, began, Reverter::Person)?;
    }
    Ok(Ok(Outcome::Done))
}

/// The [`last_deletion`] that a rollback takes back; `None` if the rollback counts as a push.
pub(crate) fn undone_deletion(
    rows: &impl RowSource,
    level: u32,
    repository: &RepositoryName,
    tag: &Tag,
    digest: &Digest,
) -> Result<Option<(u64, u64)>, StorageError> {
    if level < level::RESTORING_ROLLBACKS { Ok(None) } else { last_deletion(rows, repository, tag, digest) }
}

/// The revision at which a tag was deleted, and the one at which the version before that began. `None` unless the
/// deletion is the tag's newest change, and took it from this manifest.
fn last_deletion(
    rows: &impl RowSource,
    repository: &RepositoryName,
    tag: &Tag,
    digest: &Digest,
) -> Result<Option<(u64, u64)>, StorageError> {
    let versions = rows.first_rows(&keys::history(repository, tag), 2)?;
    let [(newest, _), (previous, _)] = versions.as_slice() else { return Ok(None) };
    let current: Option<TagRecord> = rows.read(&keys::tag(repository, tag))?;
    let version: Option<TagVersion> = rows.read(previous)?;
    if current.is_some() || version.and_then(|version| version.digest) != Some(*digest) {
        return Ok(None);
    }
    Ok(Some((keys::revision_of_version(newest)?, keys::revision_of_version(previous)?)))
}

/// Brings back the deleted manifests of a rollback that has been checked.
fn revive_image(state: &mut State<'_>, rollback: &TagRollback) -> Result<(), StorageError> {
    for digest in &rollback.deleted {
        if let Some(former) = former(state, rollback, digest)? {
            undo::revive(state, &rollback.repository, digest, former)?;
        }
    }
    Ok(())
}

/// The refusal if any part of a rollback is not possible after those in `revival`, to which it is added.
fn refusal(state: &State<'_>, rollback: &TagRollback, revival: &mut Revival) -> Result<Option<Refusal>, StorageError> {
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

    let Revival { revived, returning, needed } = revival;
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
        needed.insert(*part);
        for blob in former.record.named() {
            needed.insert(blob);
            if quotas::is_set_aside(state, repository, &blob)? {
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
    let returning_bytes = sizes::total_bytes(state, returning)?;
    let may_be_signature = tag.companion_of().is_some();
    let mut growth = Growth { returning_bytes, may_be_signature, ..Growth::default() };
    growth.add_held(needed.iter().copied());
    quotas::refusal(state, repository, &growth)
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
