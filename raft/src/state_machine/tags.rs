//! Tags: put, delete, and change several at once.

use flotilla_storage::{Digest, StorageError};

use super::{Applied, State, history, keys};
use crate::answer::{Outcome, Refusal};
use crate::command::{Condition, TagChange};
use crate::level;
use crate::names::{RepositoryName, Tag};
use crate::records::{Lineage, TagRecord};

/// Why a tag may not be pointed at `digest`, if it may not. `None` for `digest` means removing the tag.
pub(super) fn check(
    state: &State<'_>,
    repository: &RepositoryName,
    tag: &Tag,
    digest: Option<&Digest>,
    condition: Option<Condition>,
) -> Result<Option<Refusal>, StorageError> {
    let mut rule = state.rules().immutable(repository, tag);
    if rule.is_some() && digest.is_some() && state.level()? >= level::BLOCKS {
        rule = state.rules().immovable(repository, tag);
    }
    if condition.is_none() && rule.is_none() {
        return Ok(None);
    }
    let current = state.get::<TagRecord>(&keys::tag(repository, tag))?.map(|record| record.digest);
    if condition.is_some_and(|condition| !condition.is_met_by(current)) {
        return Ok(Some(Refusal::ConditionFailed { repository: repository.clone(), tag: tag.clone(), current }));
    }
    let moves = current.is_some() && current.as_ref() != digest;
    let immutable =
        |rule: &str| Refusal::TagImmutable { repository: repository.clone(), tag: tag.clone(), rule: rule.to_owned() };
    Ok(rule.filter(|_| moves).map(immutable))
}

/// How long ago a tag must have been put, so that putting it again writes a row.
const AGAIN_MS: u64 = 60 * 1000;

/// Points a tag at a manifest. The caller has verified that the repository holds it. If the tag already points at it,
/// only its time changes, so that retention rules keep it. The revision stays the same.
pub(super) fn put(
    state: &mut State<'_>,
    repository: &RepositoryName,
    tag: &Tag,
    digest: &Digest,
) -> Result<(), StorageError> {
    let key = keys::tag(repository, tag);
    let former = state.get::<TagRecord>(&key)?;
    if let Some(former) = former.as_ref().filter(|former| former.digest == *digest) {
        if state.level()? >= level::PUSH_TIMES && state.time_ms() >= former.time_ms.saturating_add(AGAIN_MS) {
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
    };
    replace(state, repository, tag, former.as_ref(), Some(&record), Lineage::default())
}

/// Ends the `former` version of a tag, and begins a new one. Without a `record`, the tag is removed.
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
    let [digest, previous] = [record, former].map(|record| record.map(|record| record.digest));
    history::tag_changed(state, repository, tag, digest, previous, lineage)
}

/// A tag no longer points at its previous manifest.
fn leave(
    state: &mut State<'_>,
    repository: &RepositoryName,
    tag: &Tag,
    former: &TagRecord,
) -> Result<(), StorageError> {
    state.delete(keys::tag_of(repository, &former.digest, tag));
    history::keep_pair(state, repository, &former.digest, tag, former.revision)?;
    history::keep_push(state, repository, tag, former)?;
    let now = state.time_ms();
    // The time is only needed by a rule.
    if state.rules().untagged_due_ms(repository, now).is_some() {
        state.put(keys::untagged(repository, &former.digest), &now)?;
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

/// Removes up to `limit` tags that point at a manifest, and returns how many. If a rule makes one of them immutable,
/// removes none.
pub(super) fn remove_of(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    limit: usize,
) -> Result<Result<usize, Refusal>, StorageError> {
    let prefix = keys::tags_of(repository, digest);
    let rows = state.scan_some(&prefix, None, limit)?;
    let tags: Vec<Tag> = rows.iter().map(|(key, _)| keys::text_after(key, prefix.len())).collect::<Result<_, _>>()?;
    Ok(remove_all(state, repository, &tags)?.map(|()| tags.len()))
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

fn refusal_of(state: &State<'_>, change: &TagChange) -> Result<Option<Refusal>, StorageError> {
    let TagChange { repository, tag, digest, condition } = change;
    if digest.is_some()
        && let Some(refusal) = state.being_deleted(repository)?
    {
        return Ok(Some(refusal));
    }
    if let Some(refusal) = check(state, repository, tag, digest.as_ref(), *condition)? {
        return Ok(Some(refusal));
    }
    Ok(match digest {
        Some(digest) if !state.exists(&keys::manifest(repository, digest))? => {
            Some(state.unknown(repository, Refusal::ManifestUnknown)?)
        }
        None if !state.exists(&keys::tag(repository, tag))? => Some(state.unknown(repository, Refusal::TagUnknown)?),
        _ => None,
    })
}
