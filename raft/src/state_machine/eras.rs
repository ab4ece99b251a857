//! Tells this history from one that continues an older copy of the disks (docs/adr/0030). Such a copy begins with an election, so
//! the entries of each leader get a random id, which is kept long after the changes themselves.

use flotilla_storage::StorageError;

use super::{State, keys};
use crate::command::Proposal;
use crate::level;
use crate::second_site::{ERAS_MAX, Era};

/// Lets the next proposal begin a new era.
pub(crate) fn end(state: &mut State<'_>) -> Result<(), StorageError> {
    if state.level()? >= level::SITES {
        state.put(keys::era_ended(), &())?;
    }
    Ok(())
}

/// Begins an era with this proposal, if the last one has ended. The clock of the state must not have moved yet.
pub(super) fn begin_if_due(state: &mut State<'_>, proposal: &Proposal) -> Result<(), StorageError> {
    if !state.exists(&keys::era_ended())? {
        return Ok(());
    }
    state.delete(keys::era_ended());
    let mut eras: Vec<Era> = state.get(&keys::eras())?.unwrap_or_default();
    let (high, low) = proposal.request_id.as_u64_pair();
    eras.push(Era { began: state.index(), id: (high ^ low).max(1), previous_ms: state.time_ms() });
    eras.drain(..eras.len().saturating_sub(ERAS_MAX));
    state.replace(keys::eras(), &eras)
}
