//! Problems with the registry's time: a gap that it has just had, or a date in the future.

use std::time::Duration;

use flotilla_raft::Consensus;
use flotilla_storage::StorageError;

use crate::process::problems::{Problem, ProblemKind};
use crate::values::timestamp::{duration, to_second};

const HOUR_MS: u64 = 60 * 60 * 1000;

/// Why automatic deletions wait, if they do.
pub(super) fn of_time(consensus: &Consensus) -> Result<Option<Problem>, StorageError> {
    // Without a quorum, nothing is deleted anyway, and this node's clock may be the only wrong one.
    if !consensus.quorum_reachable() {
        return Ok(None);
    }
    let timeline = consensus.timeline()?;
    if timeline.is_ahead() {
        let message = format!(
            "the registry's time is {}, which is in the future. Changes get that date, and nothing is deleted automatically",
            to_second(timeline.state_ms / 1000)
        );
        let remedy = "Check the date on the nodes. If it is right now, run `flotilla cluster reset-time`";
        return Ok(Some(Problem::new(ProblemKind::TimeAhead, "", message, remedy)));
    }

    // A node that is catching up sees a gap that the others do not have, so only one that an entry has ended counts.
    let Some(gap) = timeline.pausing_gap().filter(|gap| gap.until_ms <= timeline.state_ms) else { return Ok(None) };
    let message = format!(
        "the registry was off for {}, or its clocks have jumped: nothing was recorded from {} to {}. Automatic deletions \
         wait until {}",
        duration(Duration::from_millis(gap.length_ms() / HOUR_MS * HOUR_MS)),
        to_second(gap.from_ms / 1000),
        to_second(gap.until_ms / 1000),
        to_second(gap.pause_ends_ms() / 1000)
    );
    let remedy = "If the date is wrong, correct the clocks before then. Otherwise, wait: `flotilla retention plan` shows \
                  what will be deleted";
    Ok(Some(Problem::new(ProblemKind::DeletionsPaused, "", message, remedy)))
}
