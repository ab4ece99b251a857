//! Gives the copy of a repository the past of its original, so that retention treats both alike.

use flotilla_storage::{Digest, StorageError};

use super::{Applied, State, history, keys, quota_counts, tags};
use crate::answer::Outcome;
use crate::command::HistoryCopy;
use crate::names::{RepositoryName, Tag};
use crate::records::{Lineage, ManifestRecord, TagRecord, TagVersion};

/// Copies the tags, and then the past of the manifests. Skips whatever the source or the target lacks by now, and tags
/// that were pushed to the target later than to the source.
pub(super) fn copy(state: &mut State<'_>, copy: &HistoryCopy) -> Applied {
    let HistoryCopy { from, to, .. } = copy;
    if let Some(refusal) = state.being_deleted(to)? {
        return Ok(Err(refusal));
    }
    let mut originals = Vec::new();
    for tag in &copy.tags {
        let Some(original) = state.get::<TagRecord>(&keys::tag(from, tag))? else { continue };
        if let Some(present) = state.get::<TagRecord>(&keys::tag(to, tag))?
            && !original.is_newer_than(&present)
            && (present.digest == original.digest || !is_copied(state, from, tag, &present)?)
        {
            continue;
        }
        if !state.exists(&keys::manifest(to, &original.digest))? {
            continue;
        }
        if let Some(refusal) = tags::check(state, to, tag, Some(&original.digest), None)? {
            return Ok(Err(refusal));
        }
        originals.push((tag, original));
    }

    if state.exists(&keys::repository(to))? {
        state.put(keys::original(to.as_str()), from)?;
    }
    for (tag, original) in originals {
        copy_tag(state, to, tag, original)?;
    }
    for digest in &copy.manifests {
        copy_past(state, from, to, digest)?;
    }
    for digest in copy.manifests.iter().chain(&copy.pulled) {
        if state.exists(&keys::manifest(to, digest))? {
            copy_if_later(state, &keys::pulled(from, digest), keys::pulled(to, digest))?;
        }
    }
    Ok(Ok(Outcome::Done))
}

/// Whether a tag of the target is still what the source had when it was copied. An undo in the source brings back an
/// older push, which must replace such a tag although it is not newer.
fn is_copied(state: &State<'_>, from: &RepositoryName, tag: &Tag, present: &TagRecord) -> Result<bool, StorageError> {
    let later = keys::version(from, tag, present.revision + 1);
    let Some((key, _)) = state.first_after(&keys::history(from, tag), Some(&later))? else { return Ok(false) };
    let began = keys::revision_of_version(&key)?;
    Ok(state.get::<TagVersion>(&key)?.is_some_and(|version| present.is_copy_of(began, &version)))
}

fn copy_tag(state: &mut State<'_>, to: &RepositoryName, tag: &Tag, original: TagRecord) -> Result<(), StorageError> {
    let key = keys::tag(to, tag);
    let record = TagRecord { revision: state.index(), restored_from: Some(original.pushed_revision()), ..original };
    match state.get::<TagRecord>(&key)? {
        Some(present) if present.digest == record.digest => {
            history::tag_renewed(state, to, tag, record.digest)?;
            state.put(key, &TagRecord { revision: present.revision, ..record })
        }
        present => {
            let lineage = Lineage { push: Some(record.push()), ..Lineage::default() };
            tags::replace(state, to, tag, present.as_ref(), Some(&record), lineage)
        }
    }
}

/// Copies when a manifest was pushed and untagged, and how often it was pulled.
fn copy_past(
    state: &mut State<'_>,
    from: &RepositoryName,
    to: &RepositoryName,
    digest: &Digest,
) -> Result<(), StorageError> {
    let Some(original) = state.get::<ManifestRecord>(&keys::manifest(from, digest))? else { return Ok(()) };
    let key = keys::manifest(to, digest);
    let Some(record) = state.get::<ManifestRecord>(&key)? else { return Ok(()) };
    if original.time_ms < record.time_ms {
        state.replace(key, &ManifestRecord { time_ms: original.time_ms, ..record })?;
    }
    if state.rules().untagged_after_ms(from).is_some() {
        copy_if_later(state, &keys::untagged(from, digest), keys::untagged(to, digest))?;
    } else if state.exists(&keys::last_tag(from, digest))? {
        // Without a rule, the source has not recorded when the manifest lost its tag.
        state.put(keys::untagged(to, digest), &state.time_ms())?;
    }
    for key_of in [keys::last_tag, keys::orphaned, keys::pull_counts] {
        copy_if_absent(state, &key_of(from, digest), key_of(to, digest))?;
    }
    copy_if_absent(state, &keys::repository_pull_counts(from), keys::repository_pull_counts(to))?;

    // Deleted images are not copied, so nothing in the target would ever release their attachments.
    if let Some(subject) = original.subject
        && state.exists(&keys::former(from, &subject))?
        && !state.exists(&keys::manifest(to, &subject))?
    {
        state.put_raw(keys::orphaned(to, digest), Vec::new());
    }
    quota_counts::review(state, to, [*digest])
}

/// Copies a row with a time, unless the copy has a later one.
fn copy_if_later(state: &mut State<'_>, original: &[u8], copy: Vec<u8>) -> Result<(), StorageError> {
    if let Some(time_ms) = state.get::<u64>(original)?
        && state.get::<u64>(&copy)?.is_none_or(|own_ms| own_ms < time_ms)
    {
        state.put(copy, &time_ms)?;
    }
    Ok(())
}

/// Copies a row that is never a long one.
fn copy_if_absent(state: &mut State<'_>, original: &[u8], copy: Vec<u8>) -> Result<(), StorageError> {
    if let Some(value) = state.raw(original)?
        && !state.exists(&copy)?
    {
        state.put_raw(copy, value);
    }
    Ok(())
}
