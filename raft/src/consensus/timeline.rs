//! Compares the clock of the state with the clocks of the nodes, keeps it running, and resets it (docs/adr/0033).

use flotilla_storage::StorageError;
use uuid::Uuid;

use super::{Consensus, ProposeError};
use crate::answer::Outcome;
use crate::clock::{ClockAction, ClockGap, Timeline};
use crate::command::Command;

/// The leader of an idle cluster writes an entry this often, in milliseconds. Otherwise, idle days would look like a
/// gap.
const SIGN_OF_LIFE_EVERY_MS: u64 = 60 * 60 * 1000;

impl Consensus {
    /// The time by the clocks of a majority, or by this node's clock if they are not known, in milliseconds since the
    /// Unix epoch. Use it for whatever decides on a deletion.
    pub fn agreed_now_ms(&self) -> u64 {
        self.stamp_ms().unwrap_or_else(|| self.now_ms())
    }

    /// The clock of this node's state, compared with the clocks of the nodes now.
    pub fn timeline(&self) -> Result<Timeline, StorageError> {
        let registry = &self.inner.registry;
        // In this order, a gap that is recorded between the two reads is seen twice instead of not at all.
        let state_ms = registry.last_change_ms()?;
        let mut history = registry.clock_history()?;
        for gap in self.unrecorded_gaps(state_ms) {
            history.add_gap(gap);
        }
        Ok(Timeline::new(self.agreed_now_ms(), state_ms, registry.is_resetting_clock()?, history))
    }

    /// The gaps that this process has seen below [`crate::level::CLOCKS`], except those that a reset has made void.
    fn unrecorded_gaps(&self, state_ms: u64) -> Vec<ClockGap> {
        let seen = self.inner.watches.unrecorded_gaps.lock();
        seen.gaps().iter().copied().filter(|gap| gap.until_ms <= state_ms).collect()
    }

    /// Writes the entries that the clock of the state needs, if any. The leader calls this regularly.
    ///
    /// # Errors
    /// Fails without a quorum.
    pub async fn keep_time(&self, timeline: &Timeline) -> Result<(), ProposeError> {
        let is_idle = timeline.now_ms.saturating_sub(timeline.state_ms) >= SIGN_OF_LIFE_EVERY_MS;
        if timeline.is_resetting {
            self.change_clock(ClockAction::Resume).await?;
        } else if is_idle {
            self.propose(Uuid::new_v4(), Command::RecordPulls(Vec::new())).await?;
        }

        let gaps = self.unrecorded_gaps(timeline.state_ms);
        if !gaps.is_empty() {
            self.change_clock(ClockAction::RecordGaps(gaps)).await?;
        }
        Ok(())
    }

    /// Sets the clock of the state back to the clocks of the nodes, and corrects all rows with later times. Returns the
    /// revision of the last entry.
    ///
    /// # Errors
    /// Fails without a quorum. If the reset has begun, the next leader finishes it.
    pub async fn reset_clock(&self) -> Result<u64, ProposeError> {
        let gaps = self.unrecorded_gaps(u64::MAX);
        if !gaps.is_empty() {
            self.change_clock(ClockAction::RecordGaps(gaps)).await?;
        }
        self.change_clock(ClockAction::Reset).await
    }

    /// Proposes an action, and the steps that finish it. Returns the revision of the last entry.
    async fn change_clock(&self, mut action: ClockAction) -> Result<u64, ProposeError> {
        loop {
            let answer = self.propose(Uuid::new_v4(), Command::ChangeClock(action)).await?;
            match answer.result {
                Ok(Outcome::Unfinished) => action = ClockAction::Resume,
                Ok(_) => return Ok(answer.revision),
                // A request is only refused if it waited for too long, and then it may have been applied.
                Err(_) => return Err(ProposeError::OutcomeUnknown),
            }
        }
    }
}
