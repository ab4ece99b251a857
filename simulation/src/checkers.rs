//! Finds broken promises in a history. The numbers are those of docs/INVARIANTS.md.

mod members;
mod nodes;
mod progress;
mod requests;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use crate::history::{Event, Events, Reply};

/// How soon after the end of all faults a change must be acknowledged again.
const WRITES_WITHIN_MS: u64 = 15_000;

/// A broken promise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Violation {
    /// Names the rule. A plan is only made smaller as long as it breaks the same one.
    pub(crate) rule: String,
    /// What happened.
    pub(crate) detail: String,
    /// When it showed.
    pub(crate) at_ms: u64,
}

/// The first promise that is broken. Causes are checked before their effects.
pub(crate) fn check(events: &Events) -> Result<(), Violation> {
    nodes::check(events)?;
    members::check(events)?;
    progress::check(events)?;
    healing(events)?;
    requests::check(events)
}

fn broken(at_ms: u64, rule: &str, detail: String) -> Result<(), Violation> {
    Err(Violation { rule: rule.into(), detail, at_ms })
}

fn healing(events: &Events) -> Result<(), Violation> {
    let mut since_ms = None;
    let mut has_written = false;
    for (at_ms, event) in events {
        match (event, since_ms) {
            // Nodes that have all moved wait for their operator.
            (Event::Healing, _) | (Event::Confirmed(_), Some(_)) => since_ms = Some(*at_ms),
            (Event::Answered { reply: Reply::Done { .. }, .. }, Some(since_ms)) => {
                has_written |= at_ms - since_ms <= WRITES_WITHIN_MS;
            }
            (Event::Ended(Some(lacks)), _) => return broken(*at_ms, "the cluster heals", lacks.clone()),
            _ => {}
        }
    }
    if has_written {
        return Ok(());
    }
    broken(
        since_ms.unwrap_or(0) + WRITES_WITHIN_MS,
        "writes resume",
        format!("nothing was acknowledged for {} s after the last fault", WRITES_WITHIN_MS / 1000),
    )
}
