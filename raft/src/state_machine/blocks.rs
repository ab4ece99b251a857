//! Blocked manifests. Nodes do not serve them, and no command deletes them (invariant I33).

use std::collections::BTreeSet;

use flotilla_storage::{Digest, StorageError};

use super::{State, keys};
use crate::answer::Refusal;
use crate::level;
use crate::names::{DocumentName, RepositoryName};
use crate::records::{FormerManifest, ManifestRecord, Parents};

/// How many blocked digests one scan reads.
const PAGE: usize = 500;

/// How many manifests below an index are checked for a block.
const BELOW_MAX: usize = 1000;

/// Replaces the digests of a block.
pub(super) fn set(state: &mut State<'_>, block: &DocumentName, digests: &[Digest]) -> Result<(), StorageError> {
    for digest in state.get::<Vec<Digest>>(&keys::block(block))?.unwrap_or_default() {
        let mut blocks = of(state, &digest)?;
        blocks.retain(|other| other != block);
        replace(state, keys::blocked(&digest), &blocks)?;
    }
    for digest in digests {
        let mut blocks = of(state, digest)?;
        blocks.push(block.clone());
        replace(state, keys::blocked(digest), &blocks)?;
    }
    replace(state, keys::block(block), digests)
}

/// The refusal to delete a manifest, if it is blocked.
pub(super) fn refusal(state: &State<'_>, digest: &Digest) -> Result<Option<Refusal>, StorageError> {
    Ok(of(state, digest)?.into_iter().next().map(|block| Refusal::Blocked { block }))
}

/// The refusal to delete a manifest of a repository. From [`level::FORMER_TAGS`] on, that includes an index with a blocked
/// manifest below it: without the index, nodes would not know that its digest and its tags lead there.
pub(super) fn refusal_below(
    state: &State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
) -> Result<Option<Refusal>, StorageError> {
    if state.level()? < level::FORMER_TAGS || state.first_after(&keys::all_blocked(), None)?.is_none() {
        return refusal(state, digest);
    }
    let mut left = vec![*digest];
    let mut seen = BTreeSet::new();
    while seen.len() < BELOW_MAX
        && let Some(next) = left.pop()
    {
        if !seen.insert(next) {
            continue;
        }
        if let Some(refusal) = refusal(state, &next)? {
            return Ok(Some(refusal));
        }
        let record = match state.get::<ManifestRecord>(&keys::manifest(repository, &next))? {
            None => state.get::<FormerManifest>(&keys::former(repository, &next))?.map(|former| former.record),
            present => present,
        };
        left.extend(record.into_iter().flat_map(|record| record.children()));
    }
    Ok(None)
}

/// The refusal to delete a repository, if it holds a blocked manifest or keeps one for history. From
/// [`level::FORMER_TAGS`] on, also if one of its indexes only lists it.
pub(super) fn refusal_in(state: &State<'_>, repository: &RepositoryName) -> Result<Option<Refusal>, StorageError> {
    let prefix = keys::all_blocked();
    let mut after = None::<Vec<u8>>;
    loop {
        for (key, _) in state.scan_some(&prefix, after.take().as_deref(), PAGE)? {
            let digest = key.get(prefix.len()..).and_then(Digest::from_key);
            let digest = digest.ok_or_else(|| StorageError::Corrupt { what: "key of a blocked digest".into() })?;
            if state.exists(&keys::manifest(repository, &digest))?
                || state.exists(&keys::former(repository, &digest))?
                || (state.level()? >= level::FORMER_TAGS && is_listed(state, repository, &digest)?)
            {
                return refusal(state, &digest);
            }
            after = Some(key);
        }
        if after.is_none() {
            return Ok(None);
        }
    }
}

fn is_listed(state: &State<'_>, repository: &RepositoryName, digest: &Digest) -> Result<bool, StorageError> {
    let parents: Parents = state.get(&keys::child(repository, digest))?.unwrap_or_default();
    Ok(parents.present > 0 || parents.former > 0)
}

fn of(state: &State<'_>, digest: &Digest) -> Result<Vec<DocumentName>, StorageError> {
    Ok(state.get(&keys::blocked(digest))?.unwrap_or_default())
}

fn replace<T: serde::Serialize>(state: &mut State<'_>, key: Vec<u8>, list: &[T]) -> Result<(), StorageError> {
    state.delete_long(key.clone())?;
    if list.is_empty() { Ok(()) } else { state.put(key, &list) }
}
