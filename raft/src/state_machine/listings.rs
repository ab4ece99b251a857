//! Records which indexes list a manifest. Indexes that were stored before [`level::LISTINGS`] get their rows step by
//! step.

use flotilla_storage::{Digest, Keyspace, StorageError};

use super::{State, keys};
use crate::level;
use crate::names::RepositoryName;
use crate::records::ManifestRecord;

/// The position after all manifests. [`fill`] stores it when every index has its rows.
pub(crate) const ALL_LISTED: &[u8] = &[u8::MAX];

/// The most manifests that one call of [`fill`] examines.
const FILLED_MAX: usize = 500;

/// Records what a new manifest lists.
pub(super) fn add(
    state: &mut State<'_>,
    repository: &RepositoryName,
    index: &Digest,
    record: &ManifestRecord,
) -> Result<(), StorageError> {
    for key in listing_keys(state, repository, index, record)? {
        state.put_raw(key, Vec::new());
    }
    Ok(())
}

/// Forgets what a deleted manifest listed.
pub(super) fn remove(
    state: &mut State<'_>,
    repository: &RepositoryName,
    index: &Digest,
    record: &ManifestRecord,
) -> Result<(), StorageError> {
    for key in listing_keys(state, repository, index, record)? {
        state.delete(key);
    }
    Ok(())
}

/// The keys of the rows that record what an index lists. There are none below [`level::LISTINGS`].
fn listing_keys(
    state: &State<'_>,
    repository: &RepositoryName,
    index: &Digest,
    record: &ManifestRecord,
) -> Result<Vec<Vec<u8>>, StorageError> {
    let children = record.children();
    if children.is_empty() || state.level()? < level::LISTINGS {
        return Ok(Vec::new());
    }
    Ok(children.iter().map(|child| keys::listing(repository, child, index)).collect())
}

/// Adds the rows of some indexes that were stored before [`level::LISTINGS`]. Returns `false` if there may be more.
pub(super) fn fill(state: &mut State<'_>) -> Result<bool, StorageError> {
    let last = state.get::<Vec<u8>>(&keys::listed())?;
    if state.level()? < level::LISTINGS || last.as_deref() == Some(ALL_LISTED) {
        return Ok(true);
    }
    let manifests = state.scan_some(&[Keyspace::Manifest.prefix()], last.as_deref(), FILLED_MAX)?;
    for (count, (key, _)) in (1..).zip(manifests) {
        let (repository, digest) = keys::parse_held(&key)?;
        if let Some(record) = state.get::<ManifestRecord>(&key)? {
            add(state, &repository, &digest, &record)?;
        }
        if count == FILLED_MAX || state.is_full() {
            state.put(keys::listed(), &key)?;
            return Ok(false);
        }
    }
    state.put(keys::listed(), &ALL_LISTED.to_vec())?;
    Ok(true)
}
