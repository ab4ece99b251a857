//! The tag that each manifest lost last. A retention rule that selects tags only collects manifests whose last tag it
//! selects, so a manifest without such a row stays (docs/adr/0040).

use flotilla_storage::{Digest, StorageError};

use super::state::State;
use super::{attachments, keys};
use crate::records::ManifestRecord;
use crate::{RepositoryName, Tag, level};

/// The most referrers, and the most tags such as `sha256-….sig`, that follow their image.
const ATTACHMENTS_MAX: usize = 200;

/// Records that a tag has left a manifest. A signature keeps the tag that it has from its image.
pub(super) fn record(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    tag: &Tag,
) -> Result<(), StorageError> {
    let key = keys::last_tag(repository, digest);
    if state.level()? < level::SELECTED_TAGS || (tag.companion_of().is_some() && state.exists(&key)?) {
        return Ok(());
    }
    state.put(key, tag)
}

/// Forgets the last tag of a manifest that is being removed. If a rule selects that tag, the platforms and attachments
/// that never had one inherit it, so that they are collected next.
pub(super) fn pass_on(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    record: &ManifestRecord,
) -> Result<(), StorageError> {
    let key = keys::last_tag(repository, digest);
    let Some(tag) = state.get::<Tag>(&key)? else { return Ok(()) };
    state.delete(key);
    if !state.rules().selects(repository, &tag) {
        return Ok(());
    }

    let mut heirs = Vec::from_iter(record.children());
    heirs.extend(attachments::list(state, repository, digest, ATTACHMENTS_MAX)?);
    for heir in heirs {
        let key = keys::last_tag(repository, &heir);
        if state.exists(&keys::manifest(repository, &heir))? && !state.exists(&key)? {
            state.put(key, &tag)?;
        }
    }
    Ok(())
}
