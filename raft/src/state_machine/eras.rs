//! Eras distinguish this history from a history that continues an older copy of the disks (docs/adr/0030). Such a copy
//! begins with an election, so the entries of each leader form an era with a random id. The id is kept for much longer
//! than the changes themselves.

use flotilla_storage::StorageError;

use super::{State, clock, keys};
use crate::command::Proposal;
use crate::level;
use crate::second_site::{ERAS_MAX, Era};

/// Ends the current era, so that the next proposal begins a new era.
pub(crate) fn end(state: &mut State<'_>) -> Result<(), StorageError> {
    if state.level()? >= level::SITES {
        state.put(keys::era_ended(), &())?;
    }
    Ok(())
}

/// Begins an era with this proposal, if the last era has ended. The clock of the state must not have advanced to the
/// time of the proposal yet.
pub(super) fn begin_if_due(state: &mut State<'_>, proposal: &Proposal) -> Result<(), StorageError> {
    if !state.exists(&keys::era_ended())? {
        return Ok(());
    }
    state.delete(keys::era_ended());

    // The id of the request is random, and the same on every node.
    let (high, low) = proposal.request_id.as_u64_pair();
    let id = (high ^ low).max(1);
    let mut eras: Vec<Era> = state.get(&keys::eras())?.unwrap_or_default();
    // After a reset, the last change may still have a later time than the clock.
    let previous_ms = state.time_ms().max(clock::history(state)?.highest_ms());
    eras.push(Era { began: state.index(), id, previous_ms });
    let excess = eras.len().saturating_sub(ERAS_MAX);
    eras.drain(..excess);
    state.replace(keys::eras(), &eras)
}
