//! Repeats the changes of another site.

use flotilla_storage::{Digest, StorageError};

use super::{Applied, State, history, keys, manifests, tags, undo};
use crate::answer::{Outcome, Refusal};
use crate::command::ManifestPut;
use crate::follow::Mirrored;
use crate::names::{RepositoryName, Tag};
use crate::records::{Lineage, ManifestRecord, TagPush, TagRecord};

/// Stores a manifest with the time that it has at the source, so that policies see the same age at both sites.
pub(super) fn store(state: &mut State<'_>, put: &ManifestPut, time_ms: u64, is_partial: bool) -> Applied {
    let result =
        if is_partial { manifests::restore_partial(state, put, false) } else { manifests::put(state, put, false) }?;
    let key = keys::manifest(&put.repository, &put.digest);
    if let Some(record) = state.get::<ManifestRecord>(&key)?.filter(|record| record.revision == state.index()) {
        state.put(key, &ManifestRecord { time_ms, ..record })?;
    }
    Ok(result)
}

/// Makes all changes, or none if one is refused. If it `postpones` them, deleted manifests are only marked.
pub(super) fn change(state: &mut State<'_>, changes: &[(RepositoryName, Mirrored)], postpones: bool) -> Applied {
    for (repository, change) in changes {
        if let Some(digest) = change.needs()
            && !state.exists(&keys::manifest(repository, &digest))?
        {
            return Ok(Err(Refusal::ManifestUnknown));
        }
        if let Mirrored::Tag(tag, _) = change
            && let Some(refusal) = tags::check(state, repository, tag, change.needs().as_ref(), None)?
        {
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
                if state.exists(&keys::manifest(repository, digest))? {
                    state.put(keys::postponed(repository, digest), &state.index())?;
                }
            }
        }
    }
    Ok(Ok(Outcome::Done))
}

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
    });
    match (&current, &record) {
        (None, None) => Ok(()),
        (Some(current), Some(record)) if current.digest == record.digest => {
            state.put(key, &TagRecord { revision: current.revision, ..record.clone() })?;
            history::tag_renewed(state, repository, tag, record.digest)
        }
        _ => {
            let lineage = Lineage { push: record.as_ref().map(TagRecord::push), repeats: None };
            tags::replace(state, repository, tag, current.as_ref(), record.as_ref(), lineage)
        }
    }
}

/// Deletes marked manifests, unless the source has them again.
pub(super) fn sweep(state: &mut State<'_>, manifests: &[(RepositoryName, Digest)]) -> Result<(), StorageError> {
    for (repository, digest) in manifests {
        if !state.is_full() && state.exists(&keys::postponed(repository, digest))? {
            undo::withdraw(state, repository, digest)?;
        }
    }
    Ok(())
}
