//! Marks the images that have lost their last tag where a rule deletes such images, so that a quota can treat them like
//! deleted ones (docs/adr/0048). The mark **never** decides whether an image is deleted: one that runs or is pulled stays.

use flotilla_storage::{Digest, StorageError};

use super::{State, keys, read_only};
use crate::names::{RepositoryName, Tag};
use crate::records::ManifestRecord;
use crate::rules::PUSH_MS;

/// A manifest that this many indexes list is not condemned, so that nothing has to read all of them.
const INDEXES_MAX: usize = 64;

/// Marks or unmarks some manifests and those below them, until the entry is full. Returns `false` if some are left.
pub(super) fn review(
    state: &mut State<'_>,
    repository: &RepositoryName,
    mut open: Vec<Digest>,
) -> Result<bool, StorageError> {
    while let Some(digest) = open.pop() {
        let is_marked = state.exists(&keys::condemned(repository, &digest))?;
        if is_condemned(state, repository, &digest, is_marked)? == is_marked {
            continue;
        }
        let Some(record) = state.get::<ManifestRecord>(&keys::manifest(repository, &digest))? else { continue };
        // An attachment stays for as long as its image can be restored.
        if record.subject.is_some() {
            continue;
        }
        if state.is_full() {
            return Ok(false);
        }
        set_mark(state, repository, &digest, &record, !is_marked)?;
        open.extend(record.children());
    }
    Ok(true)
}

/// Removes the mark of a manifest that is being deleted.
pub(super) fn forget(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    record: &ManifestRecord,
) -> Result<(), StorageError> {
    if state.exists(&keys::condemned(repository, digest))? {
        set_mark(state, repository, digest, record, false)?;
    }
    Ok(())
}

/// A manifest without a last tag is condemned with its indexes, and stays so when they are deleted. So is one from a
/// backup or another site, whichever tags the rules select: these do not know last tags, and what fitted into the quota
/// there must fit here. Any other may be part of a push that is not complete.
fn is_condemned(
    state: &State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    is_marked: bool,
) -> Result<bool, StorageError> {
    if state.rules().untagged_after_ms(repository).is_none() {
        return Ok(false);
    }
    let last_tag: Option<Tag> = state.get(&keys::last_tag(repository, digest))?;
    let is_in_index = state.is_in_index(repository, digest)?;
    let is_covered = state.rules().untagged_due_ms(repository, 0, last_tag.as_ref()).is_some();
    let is_candidate = match last_tag {
        Some(_) => is_covered,
        None if is_in_index || is_marked => true,
        None if state.is_pending(repository)? || read_only::is_copy(state, repository)? => true,
        None => is_covered && is_not_being_pushed(state, repository, digest)?,
    };
    if !is_candidate || state.is_tagged(repository, digest)? || state.exists(&keys::fetched(repository, digest))? {
        return Ok(false);
    }
    Ok(!is_in_index || are_indexes_condemned(state, repository, digest)?)
}

fn is_not_being_pushed(state: &State<'_>, repository: &RepositoryName, digest: &Digest) -> Result<bool, StorageError> {
    let Some(record) = state.get::<ManifestRecord>(&keys::manifest(repository, digest))? else { return Ok(false) };
    Ok(record.time_ms.saturating_add(PUSH_MS) <= state.time_ms())
}

fn are_indexes_condemned(state: &State<'_>, repository: &RepositoryName, child: &Digest) -> Result<bool, StorageError> {
    let prefix = keys::listings(repository, child);
    let rows = state.scan_some(&prefix, None, INDEXES_MAX)?;
    for (key, _) in &rows {
        let Some(index) = Digest::from_key(&key[prefix.len()..]) else { return Ok(false) };
        if !state.exists(&keys::condemned(repository, &index))? {
            return Ok(false);
        }
    }
    Ok((1..INDEXES_MAX).contains(&rows.len()))
}

/// Adds or removes the mark of a manifest, and counts that for each blob that it names.
fn set_mark(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    record: &ManifestRecord,
    is_marked: bool,
) -> Result<(), StorageError> {
    let key = keys::condemned(repository, digest);
    if is_marked {
        state.put_raw(key, Vec::new());
    } else {
        state.delete(key);
    }
    for blob in record.named() {
        let key = keys::condemned_uses(repository, &blob);
        let uses: u64 = state.get(&key)?.unwrap_or(0);
        match uses.saturating_add_signed(if is_marked { 1 } else { -1 }) {
            0 => state.delete(key),
            uses => state.put(key, &uses)?,
        }
    }
    Ok(())
}
