//! Whether upstreams serve their repositories without credentials. With this, a cache can serve public images to
//! anonymous clients while its upstream is down. The row is deleted with its repository.

use super::{Applied, State, keys};
use crate::answer::{Outcome, Refusal};
use crate::command::UpstreamVisibility;
use crate::names::RepositoryName;

pub(super) fn record(state: &mut State<'_>, repository: &RepositoryName, visibility: &UpstreamVisibility) -> Applied {
    if !state.exists(&keys::repository(repository))? {
        return Ok(Err(Refusal::RepositoryUnknown));
    }
    state.put(keys::visibility(repository), visibility)?;
    Ok(Ok(Outcome::Done))
}
