//! Whether upstreams serve their repositories without credentials. With this, a cache can serve public images to
//! anonymous clients while its upstream is down. The row lasts as long as any content of its repository can return.

use flotilla_storage::StorageError;

use super::{Applied, State, keys};
use crate::answer::{Outcome, Refusal};
use crate::command::UpstreamVisibility;
use crate::names::RepositoryName;

/// Stores what an upstream has just answered.
pub(super) fn record(state: &mut State<'_>, repository: &RepositoryName, visibility: &UpstreamVisibility) -> Applied {
    if !state.exists(&keys::repository(repository))? {
        return Ok(Err(Refusal::RepositoryUnknown));
    }
    state.put(keys::visibility(repository), visibility)?;
    Ok(Ok(Outcome::Done))
}

/// Stores what is only assumed, or comes from a backup. That never makes a private repository public. It does make a
/// public one private, because the images of a backup may be newer than the stored answer. The repository need not exist
/// yet, so that its images are private from the start.
pub(super) fn assume(
    state: &mut State<'_>,
    repository: &RepositoryName,
    assumed: &UpstreamVisibility,
) -> Result<(), StorageError> {
    let key = keys::visibility(repository);
    match state.get::<UpstreamVisibility>(&key)? {
        Some(stored) if !stored.is_public => Ok(()),
        _ => state.put(key, assumed),
    }
}
