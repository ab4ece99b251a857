//! Applies the changes to manifests and tags that a replica has copied from its primary.
//!
//! A manifest is deleted in two steps: it is first marked as postponed, and then removed once nothing needs it. Both
//! steps usually happen in the same log entry.

use std::collections::BTreeMap;

use flotilla_storage::planted::Bug;
use flotilla_storage::{Digest, StorageError};

use super::manifests::Keep;
use super::{Applied, State, blobs, history, keys, manifests, redating, repositories, tags, undo};
use crate::answer::{Outcome, Refusal};
use crate::command::ManifestPut;
use crate::level;
use crate::names::{DocumentName, RepositoryName, Tag};
use crate::records::{Lineage, LinkRecord, ManifestRecord, TagPush, TagRecord};
use crate::second_site::{CopiedChange, Mirrored};

/// How many times the deletions of one log entry are tried. A manifest cannot be deleted while an index lists it, so
/// each round deletes what the indexes of the previous round have released.
const DELETION_ROUNDS: usize = 3;

/// Stores a manifest with the time that it has at the primary, so that policies see the same age at both sites.
pub(super) fn store(state: &mut State<'_>, put: &ManifestPut, time_ms: u64, is_partial: bool) -> Applied {
    let result =
        if is_partial { manifests::restore_partial(state, put, false) } else { manifests::put(state, put, false) }?;
    let key = keys::manifest(&put.repository, &put.digest);
    // A manifest that was here before this entry keeps its time.
    if let Some(record) = state.get::<ManifestRecord>(&key)?
        && record.revision == state.index()
    {
        state.put(key, &ManifestRecord { time_ms, ..record })?;
    }
    Ok(result)
}

/// Applies all changes, or none if one of them is refused. If a person `has_consented`, immutable tags move as well.
pub(super) fn repeat(
    state: &mut State<'_>,
    follow: &DocumentName,
    changes: &[CopiedChange],
    has_consented: bool,
) -> Applied {
    for CopiedChange { repository, change, .. } in changes {
        match refusal(state, repository, change)? {
            Some(Refusal::TagImmutable { .. }) if has_consented => {}
            Some(refusal) => return Ok(Err(refusal)),
            None => {}
        }
    }

    for CopiedChange { repository, change, origin, .. } in changes {
        state.copy_from(origin, follow);
        match change {
            Mirrored::Tag(tag, value) => set_tag(state, repository, tag, value.as_ref())?,
            Mirrored::Manifest(digest, true) => state.delete(keys::postponed(repository, digest)),
            Mirrored::Manifest(digest, false) => postpone(state, repository, digest)?,
        }
    }

    for _ in 0..DELETION_ROUNDS {
        for copied in changes.iter().filter(|copied| !copied.is_running) {
            if let Mirrored::Manifest(digest, false) = &copied.change {
                state.copy_from(&copied.origin, follow);
                delete_postponed(state, &copied.repository, digest)?;
            }
        }
    }

    copy_repository_deletions(state, follow, changes)?;
    Ok(Ok(Outcome::Done))
}

/// Records which of the changes belong to the deletion of a whole repository. The last such change of each repository
/// counts.
fn copy_repository_deletions(
    state: &mut State<'_>,
    follow: &DocumentName,
    changes: &[CopiedChange],
) -> Result<(), StorageError> {
    let mut deletions = BTreeMap::new();
    for CopiedChange { repository, origin, .. } in changes {
        if let Some(number) = origin.notes.deletion {
            deletions.insert(repository, (number, origin));
        }
    }
    for (repository, (number, origin)) in deletions {
        state.copy_from(origin, follow);
        repositories::copy_deletion(state, repository, number)?;
    }
    Ok(())
}

/// Refuses a change if its manifest is missing here, or if its tag may not be changed.
fn refusal(state: &State<'_>, repository: &RepositoryName, change: &Mirrored) -> Result<Option<Refusal>, StorageError> {
    if let Some(digest) = change.needs()
        && !state.exists(&keys::manifest(repository, &digest))?
    {
        return Ok(Some(Refusal::ManifestUnknown));
    }
    match change {
        Mirrored::Tag(tag, _) => tags::check(state, repository, tag, change.needs().as_ref(), None),
        Mirrored::Manifest(..) => Ok(None),
    }
}

/// Marks a manifest as deleted at the primary, if it exists here.
fn postpone(state: &mut State<'_>, repository: &RepositoryName, digest: &Digest) -> Result<(), StorageError> {
    if state.exists(&keys::manifest(repository, digest))? {
        state.put(keys::postponed(repository, digest), &state.index())?;
    }
    Ok(())
}

/// Deletes a manifest that is marked as postponed, unless a tag, an index or a block needs it, or the log entry is
/// full.
///
/// Blobs that no other manifest names stop being served at once, because the primary does not report when it deletes
/// them.
fn delete_postponed(state: &mut State<'_>, repository: &RepositoryName, digest: &Digest) -> Result<(), StorageError> {
    if state.is_full()
        || !state.exists(&keys::postponed(repository, digest))?
        || undo::is_needed(state, repository, digest)?
    {
        return Ok(());
    }
    let Some(record) = state.get::<ManifestRecord>(&keys::manifest(repository, digest))? else { return Ok(()) };
    let named = record.named();
    manifests::remove(state, repository, digest, record, Keep::Always)?;
    for blob in named {
        let link: Option<LinkRecord> = state.get(&keys::link(repository, &blob))?;
        let is_unused = link.is_some_and(|link| link.uses == link.former_uses);
        if is_unused && !Bug::ServeDeletedLayers.is_planted() {
            blobs::shelve(state, repository, &blob)?;
        }
    }
    Ok(())
}

/// Applies all changes or none, by the rules of level 7. With `postpones`, deleted manifests are only marked.
pub(super) fn repeat_at_level_7(
    state: &mut State<'_>,
    changes: &[(RepositoryName, Mirrored)],
    postpones: bool,
) -> Applied {
    for (repository, change) in changes {
        if let Some(refusal) = refusal(state, repository, change)? {
            return Ok(Err(refusal));
        }
    }
    for (repository, change) in changes {
        match change {
            Mirrored::Tag(tag, value) => set_tag(state, repository, tag, value.as_ref())?,
            Mirrored::Manifest(digest, true) => state.delete(keys::postponed(repository, digest)),
            Mirrored::Manifest(digest, false) => {
                if !postpones && !state.is_full() {
                    undo::withdraw(state, repository, digest)?;
                }
                postpone(state, repository, digest)?;
            }
        }
    }
    Ok(Ok(Outcome::Done))
}

/// Points a tag at a manifest and keeps the primary's record of the push, or deletes the tag if `value` is `None`.
fn set_tag(
    state: &mut State<'_>,
    repository: &RepositoryName,
    tag: &Tag,
    value: Option<&(Digest, TagPush)>,
) -> Result<(), StorageError> {
    let key = keys::tag(repository, tag);
    let current: Option<TagRecord> = state.get(&key)?;
    let record = value.cloned().map(|(digest, TagPush { time_ms, revision, actor })| TagRecord {
        digest,
        revision: state.index(),
        time_ms,
        actor,
        restored_from: Some(revision),
        imported_ms: 0,
    });
    match (&current, &record) {
        (None, None) => Ok(()),
        // The primary has pushed the same image again, so only the record of the push changes.
        (Some(current), Some(record)) if current.digest == record.digest => {
            state.put(key, &TagRecord { revision: current.revision, ..record.clone() })?;
            redating::tag_dated_back(state, current.time_ms, record.time_ms)?;
            history::tag_renewed(state, repository, tag, record.digest)
        }
        _ => {
            let lineage = Lineage { push: record.as_ref().map(TagRecord::push), ..Lineage::default() };
            tags::replace(state, repository, tag, current.as_ref(), record.as_ref(), lineage)
        }
    }
}

/// Deletes manifests whose deletion was postponed, unless the primary has them again.
pub(super) fn sweep(state: &mut State<'_>, manifests: &[(RepositoryName, Digest)]) -> Result<(), StorageError> {
    for (repository, digest) in manifests {
        if state.level()? >= level::SITES {
            delete_postponed(state, repository, digest)?;
        } else if !state.is_full() && state.exists(&keys::postponed(repository, digest))? {
            undo::withdraw(state, repository, digest)?;
        }
    }
    Ok(())
}
