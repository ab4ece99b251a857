//! The shelf holds blobs that were deleted from a repository, but that its deleted manifests still name
//! (docs/adr/0025). A shelved blob has no link, so nothing serves, mounts or lists it. It leaves the shelf with the
//! last deleted manifest that names it, or when the repository holds it again.

use flotilla_storage::{Digest, StorageError};

use super::{State, keys, sizes};
use crate::names::RepositoryName;
use crate::records::{BlobRecord, LinkRecord, ShelvedBlob};

/// Shelves a blob whose link is about to be removed, if any manifest names it. All such manifests must be deleted ones.
pub(super) fn put(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    link: &LinkRecord,
) -> Result<(), StorageError> {
    let Some(mut blob) = state.get::<BlobRecord>(&keys::blob(digest))? else { return Ok(()) };
    if link.uses == 0 {
        return Ok(());
    }
    blob.holders.shelved += 1;
    sizes::count_deleted(state, repository, |bytes| bytes.saturating_add(blob.size))?;
    state.put(keys::blob(digest), &blob)?;
    state.put(keys::shelved(repository, digest), &ShelvedBlob { inline: link.inline, uses: link.uses })
}

/// Takes a blob off the shelf, if it is there. The caller stores its record.
pub(super) fn take(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    blob: &mut BlobRecord,
) -> Result<Option<ShelvedBlob>, StorageError> {
    if blob.holders.shelved == 0 {
        return Ok(None);
    }
    let key = keys::shelved(repository, digest);
    let Some(shelved) = state.get(&key)? else { return Ok(None) };
    state.delete(key);
    blob.holders.shelved -= 1;
    sizes::count_deleted(state, repository, |bytes| bytes.saturating_sub(blob.size))?;
    Ok(Some(shelved))
}

/// Changes how many deleted manifests name a blob, if the blob is on the shelf. When none is left, takes the blob off
/// the shelf and returns its record, which the caller stores.
pub(super) fn count(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    change: i64,
) -> Result<Option<BlobRecord>, StorageError> {
    let key = keys::shelved(repository, digest);
    let Some(shelved) = state.get::<ShelvedBlob>(&key)? else { return Ok(None) };
    let uses = shelved.uses.saturating_add_signed(change);
    if uses > 0 {
        state.put(key, &ShelvedBlob { uses, ..shelved })?;
        return Ok(None);
    }
    let Some(mut blob) = state.get(&keys::blob(digest))? else { return Ok(None) };
    take(state, repository, digest, &mut blob)?;
    Ok(Some(blob))
}
