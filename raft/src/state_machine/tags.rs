//! Tags: put, delete, and change several at once.

use flotilla_storage::planted::Bug;
use flotilla_storage::{Digest, StorageError};

use super::{Applied, State, clock, history, keys, last_tags, quota_counts};
use crate::answer::{Outcome, Refusal};
use crate::command::{Condition, ImportedTag, TagChange};
use crate::level;
use crate::names::{RepositoryName, Tag};
use crate::records::{Lineage, TagRecord};

/// The refusal if a condition or a rule forbids pointing a tag at `digest`. If `digest` is `None`, this checks the
/// removal of the tag.
pub(super) fn check(
    state: &State<'_>,
    repository: &RepositoryName,
    tag: &Tag,
    digest: Option<&Digest>,
    condition: Option<Condition>,
) -> Result<Option<Refusal>, StorageError> {
    let mut rule = state.rules().immutable(repository, tag);
    if rule.is_some() && digest.is_some() && state.level()? >= level::BLOCKS {
        rule = state.rules().forbids_move(repository, tag);
    }
    if condition.is_none() && rule.is_none() {
        return Ok(None);
    }

    let current = state.get::<TagRecord>(&keys::tag(repository, tag))?.map(|record| record.digest);
    if condition.is_some_and(|condition| !condition.is_met_by(current)) {
        return Ok(Some(Refusal::ConditionFailed { repository: repository.clone(), tag: tag.clone(), current }));
    }
    let leaves_manifest = current.is_some() && current.as_ref() != digest;
    if leaves_manifest && let Some(rule) = rule {
        let rule = rule.to_owned();
        return Ok(Some(Refusal::TagImmutable { repository: repository.clone(), tag: tag.clone(), rule }));
    }
    Ok(None)
}

/// Putting a tag again with the same manifest only updates its time if that time is at least this old.
const RENEWAL_INTERVAL_MS: u64 = 60 * 1000;

/// Points a tag at a manifest. The caller has verified that the repository holds the manifest.
///
/// If the tag already points at the manifest, only its time changes, so that retention rules keep the tag. Its revision
/// stays the same.
pub(super) fn put(
    state: &mut State<'_>,
    repository: &RepositoryName,
    tag: &Tag,
    digest: &Digest,
) -> Result<(), StorageError> {
    let key = keys::tag(repository, tag);
    let former = state.get::<TagRecord>(&key)?;
    if let Some(former) = &former
        && former.digest == *digest
    {
        let is_renewal_due = state.time_ms() >= former.time_ms.saturating_add(RENEWAL_INTERVAL_MS);
        if clock::is_ahead(state)? {
            // All pushes get the same time now, so only revisions can order them.
            state.put(
                key,
                &TagRecord { time_ms: state.time_ms(), restored_from: Some(state.index()), ..former.clone() },
            )?;
            history::tag_renewed(state, repository, tag, *digest)?;
        } else if state.level()? >= level::PUSH_TIMES && is_renewal_due {
            state.put(key, &TagRecord { time_ms: state.time_ms(), ..former.clone() })?;
            history::tag_renewed(state, repository, tag, *digest)?;
        }
        return Ok(());
    }
    let record = TagRecord {
        digest: *digest,
        revision: state.index(),
        time_ms: state.time_ms(),
        actor: state.actor().to_owned(),
        restored_from: None,
        imported_ms: 0,
    };
    replace(state, repository, tag, former.as_ref(), Some(&record), Lineage::default())
}

/// Ends the `former` version of a tag, and begins a new version. Without a `record`, the tag is removed.
pub(super) fn replace(
    state: &mut State<'_>,
    repository: &RepositoryName,
    tag: &Tag,
    former: Option<&TagRecord>,
    record: Option<&TagRecord>,
    lineage: Lineage,
) -> Result<(), StorageError> {
    if let Some(former) = former {
        leave(state, repository, tag, former)?;
    }
    match record {
        Some(record) => {
            state.put(keys::tag(repository, tag), record)?;
            state.put_raw(keys::tag_of(repository, &record.digest, tag), Vec::new());
        }
        None => state.delete(keys::tag(repository, tag)),
    }
    let digest = record.map(|record| record.digest);
    let previous = former.map(|former| former.digest);
    quota_counts::review(state, repository, previous.into_iter().chain(digest))?;
    history::tag_changed(state, repository, tag, digest, previous, lineage)
}

/// Records that a tag no longer points at its previous manifest.
fn leave(
    state: &mut State<'_>,
    repository: &RepositoryName,
    tag: &Tag,
    former: &TagRecord,
) -> Result<(), StorageError> {
    state.delete(keys::tag_of(repository, &former.digest, tag));
    history::keep_pair(state, repository, &former.digest, tag, former.revision)?;
    history::keep_push(state, repository, tag, former)?;
    last_tags::record(state, repository, &former.digest, tag)?;
    let now_ms = state.time_ms();
    // The time is only needed if a rule collects the untagged manifests of this repository.
    if state.rules().untagged_after_ms(repository).is_some() {
        state.put(keys::untagged(repository, &former.digest), &now_ms)?;
    }
    Ok(())
}

/// Removes a tag, but not its manifest.
pub(super) fn delete(
    state: &mut State<'_>,
    repository: &RepositoryName,
    tag: &Tag,
    condition: Option<Condition>,
) -> Applied {
    let Some(former) = state.get::<TagRecord>(&keys::tag(repository, tag))? else {
        return Ok(Err(match condition {
            Some(_) => Refusal::ConditionFailed { repository: repository.clone(), tag: tag.clone(), current: None },
            None => state.unknown(repository, Refusal::TagUnknown)?,
        }));
    };
    if let Some(refusal) = check(state, repository, tag, None, condition)? {
        return Ok(Err(refusal));
    }
    remove(state, repository, tag, &former)?;
    Ok(Ok(Outcome::Done))
}

fn remove(
    state: &mut State<'_>,
    repository: &RepositoryName,
    tag: &Tag,
    former: &TagRecord,
) -> Result<(), StorageError> {
    replace(state, repository, tag, Some(former), None, Lineage::default())
}

/// Removes up to `limit` tags that point at a manifest, and returns their number. Removes no tag if a rule makes one of
/// them immutable.
pub(super) fn remove_of(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    limit: usize,
) -> Result<Result<usize, Refusal>, StorageError> {
    let prefix = keys::tags_of(repository, digest);
    let tags = first_tags(state, &prefix, limit)?;
    let result = remove_all(state, repository, &tags)?;
    Ok(result.map(|()| tags.len()))
}

/// The tags in the first `limit` keys with the prefix. The rest of each key must be a tag.
pub(super) fn first_tags(state: &State<'_>, prefix: &[u8], limit: usize) -> Result<Vec<Tag>, StorageError> {
    let rows = state.scan_some(prefix, None, limit)?;
    rows.iter().map(|(key, _)| keys::text_after(key, prefix.len())).collect()
}

/// Removes tags, or none if a rule makes one of them immutable.
pub(super) fn remove_all(
    state: &mut State<'_>,
    repository: &RepositoryName,
    tags: &[Tag],
) -> Result<Result<(), Refusal>, StorageError> {
    for tag in tags {
        if let Some(refusal) = check(state, repository, tag, None, None)? {
            return Ok(Err(refusal));
        }
    }
    for tag in tags {
        if let Some(former) = state.get::<TagRecord>(&keys::tag(repository, tag))? {
            remove(state, repository, tag, &former)?;
        }
    }
    Ok(Ok(()))
}

/// Makes all changes, or none if one of them is refused.
pub(super) fn change_all(state: &mut State<'_>, changes: &[TagChange]) -> Applied {
    for (number, change) in (0..).zip(changes) {
        if let Some(refusal) = refusal_of(state, change)? {
            return Ok(Err(Refusal::InChange { number, refusal: Box::new(refusal) }));
        }
    }
    for TagChange { repository, tag, digest, .. } in changes {
        match digest {
            Some(digest) => put(state, repository, tag, digest)?,
            None => {
                if let Some(former) = state.get::<TagRecord>(&keys::tag(repository, tag))? {
                    remove(state, repository, tag, &former)?;
                }
            }
        }
    }
    Ok(Ok(Outcome::Done))
}

/// Sets the tags of an import other than a restore: all of them or none.
pub(super) fn import_all(state: &mut State<'_>, tags: &[ImportedTag]) -> Applied {
    for (number, tag) in (0..).zip(tags) {
        if let Some(refusal) = refusal_of(state, &tag.change)? {
            return Ok(Err(Refusal::InChange { number, refusal: Box::new(refusal) }));
        }
    }
    for tag in tags {
        import(state, tag, state.time_ms())?;
    }
    Ok(Ok(Outcome::Done))
}

/// Points a tag at a manifest as of its original push, unless it points there already.
pub(super) fn import(state: &mut State<'_>, imported: &ImportedTag, imported_ms: u64) -> Result<(), StorageError> {
    let TagChange { repository, tag, digest: Some(digest), .. } = &imported.change else { return Ok(()) };
    let former = state.get::<TagRecord>(&keys::tag(repository, tag))?;
    if former.as_ref().is_some_and(|former| former.digest == *digest) {
        return Ok(());
    }
    let pushed_ms = if Bug::ImportTagsAsNew.is_planted() { u64::MAX } else { imported.pushed_ms };
    let record = TagRecord {
        digest: *digest,
        revision: state.index(),
        time_ms: pushed_ms.min(state.time_ms().saturating_sub(1)),
        actor: state.actor().to_owned(),
        restored_from: Some(imported.rank),
        imported_ms,
    };
    let lineage = Lineage { push: Some(record.push()), ..Lineage::default() };
    replace(state, repository, tag, former.as_ref(), Some(&record), lineage)
}

/// The refusal of one change, if the change is not possible.
pub(super) fn refusal_of(state: &State<'_>, change: &TagChange) -> Result<Option<Refusal>, StorageError> {
    let TagChange { repository, tag, digest, condition } = change;
    if digest.is_some()
        && let Some(refusal) = state.being_deleted(repository)?
    {
        return Ok(Some(refusal));
    }
    if let Some(refusal) = check(state, repository, tag, digest.as_ref(), *condition)? {
        return Ok(Some(refusal));
    }
    match digest {
        Some(digest) if !state.exists(&keys::manifest(repository, digest))? => {
            Ok(Some(state.unknown(repository, Refusal::ManifestUnknown)?))
        }
        None if !state.exists(&keys::tag(repository, tag))? => {
            Ok(Some(state.unknown(repository, Refusal::TagUnknown)?))
        }
        _ => Ok(None),
    }
}
