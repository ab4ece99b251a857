//! Blocked manifests. Nodes do not serve them, and no command deletes them (invariant I33).

use std::collections::BTreeSet;

use flotilla_storage::{Digest, StorageError};

use super::{State, keys};
use crate::answer::Refusal;
use crate::level;
use crate::names::{DocumentName, RepositoryName};
use crate::records::{FormerManifest, ManifestRecord};

/// How many blocked digests one scan reads.
const PAGE: usize = 500;

/// How many manifests below an index are checked for a block.
const BELOW_MAX: usize = 1000;

/// Replaces the digests of a block.
pub(super) fn set(state: &mut State<'_>, block: &DocumentName, digests: &[Digest]) -> Result<(), StorageError> {
    let old_digests: Vec<Digest> = state.get(&keys::block(block))?.unwrap_or_default();
    for digest in old_digests {
        let mut blocks = blocks_of(state, &digest)?;
        blocks.retain(|other| other != block);
        replace(state, keys::blocked(&digest), &blocks)?;
    }
    for digest in digests {
        let mut blocks = blocks_of(state, digest)?;
        blocks.push(block.clone());
        replace(state, keys::blocked(digest), &blocks)?;
    }
    replace(state, keys::block(block), digests)
}

/// The refusal to delete a manifest, if it is blocked.
pub(super) fn refusal(state: &State<'_>, digest: &Digest) -> Result<Option<Refusal>, StorageError> {
    let first_block = blocks_of(state, digest)?.into_iter().next();
    Ok(first_block.map(|block| Refusal::Blocked { block }))
}

/// The refusal to delete a manifest of a repository, if it is blocked. From [`level::FORMER_TAGS`] on, an index with a
/// blocked manifest below it cannot be deleted either: without the index, nodes would not know that its digest and its
/// tags lead to the blocked manifest.
pub(super) fn refusal_below(
    state: &State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
) -> Result<Option<Refusal>, StorageError> {
    if state.level()? < level::FORMER_TAGS || !state.has_rows(&keys::all_blocked())? {
        return refusal(state, digest);
    }

    let mut pending = vec![*digest];
    let mut seen = BTreeSet::new();
    while seen.len() < BELOW_MAX
        && let Some(next) = pending.pop()
    {
        if !seen.insert(next) {
            continue;
        }
        if let Some(refusal) = refusal(state, &next)? {
            return Ok(Some(refusal));
        }
        if let Some(record) = state.get::<ManifestRecord>(&keys::manifest(repository, &next))? {
            pending.extend(record.children());
        } else if let Some(former) = state.get::<FormerManifest>(&keys::former(repository, &next))? {
            pending.extend(former.record.children());
        }
    }
    Ok(None)
}

/// The refusal to delete a repository, if it holds a blocked manifest or keeps one for history. From
/// [`level::FORMER_TAGS`] on, it is enough that an index of the repository lists a blocked manifest.
pub(super) fn refusal_in(state: &State<'_>, repository: &RepositoryName) -> Result<Option<Refusal>, StorageError> {
    let prefix = keys::all_blocked();
    for row in state.scan_all(&prefix, PAGE) {
        let (key, _) = row?;
        let Some(digest) = key.get(prefix.len()..).and_then(Digest::from_key) else {
            return Err(StorageError::Corrupt { what: "key of a blocked digest".into() });
        };
        if state.exists(&keys::manifest(repository, &digest))?
            || state.exists(&keys::former(repository, &digest))?
            || (state.level()? >= level::FORMER_TAGS && is_listed(state, repository, &digest)?)
        {
            return refusal(state, &digest);
        }
    }
    Ok(None)
}

/// Whether a present or deleted index of a repository lists a manifest.
fn is_listed(state: &State<'_>, repository: &RepositoryName, digest: &Digest) -> Result<bool, StorageError> {
    let parents = state.parents(repository, digest)?;
    Ok(parents.present > 0 || parents.former > 0)
}

/// The blocks that stop a manifest.
fn blocks_of(state: &State<'_>, digest: &Digest) -> Result<Vec<DocumentName>, StorageError> {
    Ok(state.get(&keys::blocked(digest))?.unwrap_or_default())
}

/// Replaces the list in a row. An empty list has no row.
fn replace<T: serde::Serialize>(state: &mut State<'_>, key: Vec<u8>, list: &[T]) -> Result<(), StorageError> {
    state.delete_long(key.clone())?;
    if list.is_empty() { Ok(()) } else { state.put(key, &list) }
}
