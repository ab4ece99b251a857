//! The clock of the state. It follows the times of the entries, records gaps between them, and only goes back when an
//! administrator resets it (invariant I48).

use flotilla_storage::StorageError;

use super::{State, keys};
use crate::clock::{AHEAD_MAX_MS, ClockGap, ClockHistory};
use crate::command::Proposal;
use crate::level;

/// The recorded gaps and resets.
pub(super) fn history(state: &State<'_>) -> Result<ClockHistory, StorageError> {
    Ok(state.get(&keys::clock())?.unwrap_or_default())
}

/// Starts to apply a proposal, and advances the clock to its time.
pub(super) fn begin(state: &mut State<'_>, proposal: &Proposal) -> Result<(), StorageError> {
    let before_ms = state.time_ms();
    state.begin(proposal);
    if state.time_ms() == before_ms || state.level()? < level::CLOCKS {
        return Ok(());
    }
    if state.exists(&keys::redating())? {
        // While the clock stands still, every row with a later time is from before the reset.
        state.set_time_ms(before_ms);
    } else if let Some(gap) = ClockGap::between(before_ms, state.time_ms()) {
        record_gaps(state, &[gap])?;
    }
    Ok(())
}

/// The time by which the current entry decides what is old enough to be deleted. That is the clock of the state, unless
/// it is in the future.
pub(super) fn deletion_time_ms(state: &State<'_>) -> Result<u64, StorageError> {
    if is_ahead(state)? { Ok(state.proposed_ms()) } else { Ok(state.time_ms()) }
}

/// Whether the clock of the state is in the future, where it stands still until it is reset.
pub(super) fn is_ahead(state: &State<'_>) -> Result<bool, StorageError> {
    Ok(state.time_ms() > state.proposed_ms().saturating_add(AHEAD_MAX_MS) && state.level()? >= level::CLOCKS)
}

/// Records gaps that have ended.
pub(super) fn record_gaps(state: &mut State<'_>, gaps: &[ClockGap]) -> Result<(), StorageError> {
    let mut history = history(state)?;
    // A reset may have overtaken the command, and a gap that ends in the future would pause deletions until then.
    for gap in gaps.iter().filter(|gap| gap.until_ms <= state.time_ms()) {
        history.add_gap(*gap);
    }
    state.replace(keys::clock(), &history)
}
