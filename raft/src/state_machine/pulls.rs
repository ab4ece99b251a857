//! When manifests were last pulled.

use super::{Applied, State, keys};
use crate::answer::Outcome;
use crate::command::Pulled;

/// Records pulls of manifests that exist.
pub(super) fn record(state: &mut State<'_>, pulls: &[Pulled]) -> Applied {
    if !state.exists(&keys::pulls_recorded())? {
        state.put(keys::pulls_recorded(), &state.time_ms())?;
    }
    for Pulled { repository, digest, time_ms } in pulls {
        let key = keys::pulled(repository, digest);
        let is_later = state.get::<u64>(&key)?.is_none_or(|known_ms| known_ms < *time_ms);
        if is_later && state.exists(&keys::manifest(repository, digest))? {
            state.put(key, time_ms)?;
        }
    }
    Ok(Ok(Outcome::Done))
}
