//! The clock of the state. It follows the times of the entries, records gaps between them, and only goes back when an
//! administrator resets it (invariant I48).

use flotilla_storage::StorageError;

use super::{Applied, State, keys, redating};
use crate::answer::Outcome;
use crate::clock::{AHEAD_MAX_MS, ClockAction, ClockGap, ClockHistory, ClockReset};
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
    let is_ahead = state.time_ms() > state.proposed_ms().saturating_add(AHEAD_MAX_MS);
    if is_ahead && state.level()? >= level::CLOCKS { Ok(state.proposed_ms()) } else { Ok(state.time_ms()) }
}

/// Executes a command for the clock.
pub(super) fn change(state: &mut State<'_>, action: &ClockAction) -> Applied {
    match action {
        ClockAction::RecordGaps(gaps) => {
            record_gaps(state, gaps)?;
            Ok(Ok(Outcome::Done))
        }
        ClockAction::Reset if !state.exists(&keys::redating())? => {
            reset(state)?;
            redating::resume(state)
        }
        ClockAction::Reset | ClockAction::Resume => redating::resume(state),
    }
}

/// Notices that the source of a follower has been reset: it has dated a tag back from the future. The manifests that
/// were copied from there have such dates as well, so the rows here are corrected, too.
pub(super) fn tag_dated_back(state: &mut State<'_>, before_ms: u64, after_ms: u64) -> Result<(), StorageError> {
    let future_ms = state.time_ms().saturating_add(AHEAD_MAX_MS);
    let has_left_future = before_ms > future_ms && after_ms <= future_ms;
    if has_left_future && state.level()? >= level::CLOCKS && !state.exists(&keys::redating())? {
        redating::begin(state, state.time_ms(), 0)?;
    }
    Ok(())
}

fn record_gaps(state: &mut State<'_>, gaps: &[ClockGap]) -> Result<(), StorageError> {
    let mut history = history(state)?;
    // A reset may have overtaken the command, and a gap that ends in the future would pause deletions until then.
    for gap in gaps.iter().filter(|gap| gap.until_ms <= state.time_ms()) {
        history.add_gap(*gap);
    }
    state.replace(keys::clock(), &history)
}

fn reset(state: &mut State<'_>) -> Result<(), StorageError> {
    let reset = ClockReset { revision: state.index(), from_ms: state.time_ms(), to_ms: state.proposed_ms() };
    let mut history = history(state)?;
    let jump = history.gaps().iter().find(|gap| gap.until_ms > reset.to_ms);
    let right_until_ms = jump.map_or(0, |jump| jump.from_ms);
    history.add_reset(reset);
    state.replace(keys::clock(), &history)?;
    state.set_time_ms(reset.to_ms);
    redating::begin(state, reset.from_ms, right_until_ms)
}
