//! Warns if the dates of changes do not say when they were made, because the registry's time was in the future.

use flotilla_raft::clock::Timeline;
use flotilla_raft::{Place, Registry};
use flotilla_storage::StorageError;

use super::incident::{Incident, revision_before};
use crate::values::timestamp::to_second;

const ADVICE: &str = "Check the plan, and narrow it with --repository, or take back single tags by revision with \
                      `flotilla tag history` and `flotilla tag rollback --to`";

/// Says why the times of an incident may select other changes than were meant, if they may. Does blocking I/O.
pub(super) fn warning(
    registry: &Registry,
    timeline: &Timeline,
    incident: &Incident,
) -> Result<Option<String>, StorageError> {
    if timeline.is_ahead() {
        return Ok(Some(format!(
            "the registry's time is in the future, and so are the dates of all changes since it jumped: a --since in the \
             past selects them all, and an --until in the past none. {ADVICE}"
        )));
    }
    for reset_ms in registry.clock_history()?.reset_times_ms() {
        if is_affected(registry, incident, reset_ms)? {
            return Ok(Some(format!(
                "all changes from the period with a wrong date have the time of the reset, {}: --since and --until select \
                 all of them or none. {ADVICE}",
                to_second(reset_ms / 1000)
            )));
        }
    }
    Ok(None)
}

/// Whether an incident includes changes that a reset has dated back, or ends in the period in which they may have been
/// made.
fn is_affected(registry: &Registry, incident: &Incident, reset_ms: u64) -> Result<bool, StorageError> {
    if reset_ms < *incident.times_ms.start() {
        return Ok(false);
    }
    let since_ms = reset_ms.min(incident.times_ms.end().saturating_add(1));
    let before = revision_before(registry, &incident.revisions, since_ms)?;
    let next = registry.changes(Place::after(before), 1)?.pop();
    Ok(next.is_some_and(|(_, change)| change.time_ms == reset_ms))
}
