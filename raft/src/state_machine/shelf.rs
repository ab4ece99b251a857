//! Blobs that were deleted from a repository, but that its deleted manifests name (docs/adr/0025). Without a link, nothing serves,
//! mounts or lists them. They leave the shelf with the last of these manifests, or when the repository holds them again.

use flotilla_storage::{Digest, StorageError};

use super::{State, keys, sizes};
use crate::names::RepositoryName;
use crate::records::{BlobRecord, LinkRecord, ShelvedBlob};

/// Keeps a blob whose link is about to be removed. Only deleted manifests may name it.
pub(super) fn put(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    link: &LinkRecord,
) -> Result<(), StorageError> {
    let Some(mut blob) = state.get::<BlobRecord>(&keys::blob(digest))?.filter(|_| link.uses > 0) else { return Ok(()) };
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

/// Changes how many deleted manifests name a blob, if it is on the shelf. After the last, returns its record for the caller to store.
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
