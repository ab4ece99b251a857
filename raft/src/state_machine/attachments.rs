//! The signatures and other attachments of a manifest. A rule only deletes those whose image was deleted here, because
//! the images of others may be in another registry, or may not have arrived yet.

use flotilla_storage::{Digest, StorageError};

use super::{State, keys};
use crate::level;
use crate::names::RepositoryName;
use crate::records::TagRecord;

/// The most referrers, and the most tags such as `sha256-….sig`, that are marked when their image is forgotten.
const MARKED_MAX: usize = 10_000;

/// Up to `limit` referrers of a manifest, and the manifests of up to `limit` tags such as `sha256-….sig`.
pub(super) fn list(
    state: &State<'_>,
    repository: &RepositoryName,
    subject: &Digest,
    limit: usize,
) -> Result<Vec<Digest>, StorageError> {
    let mut attachments = Vec::new();
    let referrers = keys::referrers(repository, subject);
    for (key, _) in state.scan_some(&referrers, None, limit)? {
        attachments.extend(Digest::from_key(&key[referrers.len()..]));
    }
    let companions = [keys::tags(repository), subject.to_string().replace(':', "-").into_bytes()].concat();
    for (key, _) in state.scan_some(&companions, None, limit)? {
        attachments.extend(state.get::<TagRecord>(&key)?.map(|record| record.digest));
    }
    Ok(attachments)
}

/// Marks the attachments of a deleted manifest whose history has ended. Returns `false` if the entry is too full for
/// all of them.
pub(super) fn mark_orphans(
    state: &mut State<'_>,
    repository: &RepositoryName,
    subject: &Digest,
) -> Result<bool, StorageError> {
    if state.level()? < level::UNTAGGED_HISTORY {
        return Ok(true);
    }
    for attachment in list(state, repository, subject, MARKED_MAX)? {
        let key = keys::orphaned(repository, &attachment);
        if state.exists(&key)? {
            continue;
        }
        if state.is_full() {
            return Ok(false);
        }
        state.put_raw(key, Vec::new());
    }
    Ok(true)
}
