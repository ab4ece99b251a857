//! The status of each hook, from its cursor and its supervisor. Every node shows the same, except for its own files.

use std::time::Duration;

use flotilla_raft::{Cursor, RevisionGap};
use serde::{Deserialize, Serialize};

use crate::peers::supervisor::WorkerFailure;
use crate::process::problems::{Problem, ProblemKind};
use crate::values::timestamp::{duration, rfc3339};

/// How long a hook must fail before that is a problem. The restart of a receiver is not a problem.
const FAILS_AFTER: Duration = Duration::from_secs(10);

/// The lag from which a receiver that cannot keep up with the events is a problem.
const LAGS_AFTER: Duration = Duration::from_secs(5 * 60);

/// How long lost events are reported.
const GAP_REPORTED_FOR: Duration = Duration::from_secs(24 * 60 * 60);

/// How far a hook has got. It may be a second behind.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct HookStatus {
    /// The name of the hook.
    pub(crate) name: String,
    /// How long the next event has been waiting; 0 if none is. With an `error`, at least how long that has lasted.
    pub(crate) lag_seconds: u64,
    /// Missing unless the last attempt has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) failure: Option<HookFailure>,
    /// Why the leader cannot run the hook at all; missing if it can.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
    /// Why the node that answers cannot use a file that the hook names; missing if it can.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) file_error: Option<String>,
    /// Missing unless events were lost in the last day.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) gap: Option<HookGap>,
    /// The last message that was dropped because a chat refused it. Missing after a day or the next attempt; `gap` stays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) dropped: Option<DroppedMessage>,
}

/// A message that a chat has refused several times, and that is not sent again.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct DroppedMessage {
    /// The revision of its event, or of its last event.
    pub(crate) revision: u64,
    /// When it was dropped, in RFC 3339 format.
    pub(crate) dropped_at: String,
    /// Why the last attempt failed.
    pub(crate) reason: String,
}

/// An event that the receiver has not accepted.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct HookFailure {
    /// Its id, as in a watch.
    pub(crate) event: String,
    /// When the attempts began to fail, in RFC 3339 format.
    pub(crate) since: String,
    /// Why the last one failed, and what to do.
    pub(crate) reason: String,
}

/// Revisions with events that were lost: they were no longer kept, or a chat has refused them.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct HookGap {
    /// The first of them.
    pub(crate) first: u64,
    /// The last of them.
    pub(crate) last: u64,
}

impl HookGap {
    fn revisions(&self) -> String {
        let Self { first, last } = self;
        if first == last { format!("revision {first}") } else { format!("revisions {first} to {last}") }
    }
}

impl HookStatus {
    pub(super) fn new(name: &str, cursor: &Cursor, worker: Option<WorkerFailure>, now_ms: u64) -> Self {
        // A worker that does not run cannot tell whether events are waiting.
        let failing_since_ms = worker.as_ref().map(|failure| failure.since_ms);
        let waiting_since_ms = cursor.waiting_since_ms.into_iter().chain(failing_since_ms).min();
        let dropped = cursor.dropped().filter(|dropped| elapsed(dropped.since_ms, now_ms) < GAP_REPORTED_FOR);
        Self {
            name: name.to_owned(),
            lag_seconds: waiting_since_ms.map_or(0, |since_ms| elapsed(since_ms, now_ms).as_secs()),
            failure: cursor.failure().map(|stall| HookFailure {
                event: stall.place.to_string(),
                since: rfc3339(stall.since_ms),
                reason: stall.reason.clone(),
            }),
            error: worker.map(|failure| failure.reason),
            file_error: None,
            gap: cursor
                .gap
                .filter(|gap| is_reported(gap, now_ms))
                .map(|RevisionGap { first, last, .. }| HookGap { first, last }),
            dropped: dropped.map(|dropped| DroppedMessage {
                revision: dropped.place.revision,
                dropped_at: rfc3339(dropped.since_ms),
                reason: dropped.reason.clone(),
            }),
        }
    }

    /// The lag, formatted for people.
    pub(crate) fn lag(&self) -> String {
        if self.lag_seconds == 0 { "none".to_owned() } else { duration(Duration::from_secs(self.lag_seconds)) }
    }

    /// Describes what is wrong with the hook; empty if nothing is.
    pub(crate) fn trouble(&self) -> String {
        let mut troubles = Vec::new();
        if let Some(error) = &self.error {
            troubles.push(format!("cannot run: {error}"));
        }
        if let Some(failure) = &self.failure {
            troubles.push(format!("event {}: {}", failure.event, failure.reason));
        } else if let Some(file_error) = &self.file_error {
            troubles.push(file_error.clone());
        }
        if let Some(gap) = &self.gap {
            troubles.push(format!("lost events of {}", gap.revisions()));
        }
        if let Some(dropped) = &self.dropped {
            troubles.push(format!("dropped the message about revision {}: {}", dropped.revision, dropped.reason));
        }
        troubles.join("; ")
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let loss = self.dropped_problem().or_else(|| self.gap_problem());
        self.delivery_problem().into_iter().chain(loss).collect()
    }

    /// The problem that the hook fails or lags, if that has lasted for long enough.
    fn delivery_problem(&self) -> Option<Problem> {
        let name = &self.name;
        let lag = Duration::from_secs(self.lag_seconds);
        let (message, remedy) = match (&self.error, &self.failure) {
            (Some(error), _) if lag >= FAILS_AFTER => (
                format!("the hook {name} cannot run: {error}"),
                "Fix the cause on the leader, or correct the hook. It keeps trying, and its events wait".to_owned(),
            ),
            (_, Some(HookFailure { event, reason, .. })) if lag >= FAILS_AFTER => (
                format!("the hook {name} cannot deliver event {event}: {reason}"),
                // The reason has the advice, because only the leader knows what it has sent.
                format!(
                    "After a correction, run `flotilla hook test {name}`, which also shows whether only this event is refused. \
                     The events wait, and are retried for as long as `history` keeps them"
                ),
            ),
            _ if lag >= LAGS_AFTER => (
                format!("the hook {name} is more than five minutes behind"),
                "Make the receiver answer sooner. Narrower filters help too, but drop the waiting events that they leave out".to_owned(),
            ),
            _ => return None,
        };
        Some(Problem::new(ProblemKind::HookFailing, name, message, remedy))
    }

    /// The problem that the hook has recently lost events.
    fn gap_problem(&self) -> Option<Problem> {
        let name = &self.name;
        let revisions = self.gap.as_ref()?.revisions();
        let message = format!(
            "the hook {name} has missed the events of {revisions}, or some of them, because they are no longer kept or a chat has refused them"
        );
        let remedy = "Let the receiver compare its state with the registry. The leader's log has the cause. This is reported for a day";
        Some(Problem::new(ProblemKind::HookGap, name, message, remedy))
    }

    /// The problem that a chat has recently missed a message.
    fn dropped_problem(&self) -> Option<Problem> {
        let name = &self.name;
        let DroppedMessage { revision, reason, .. } = self.dropped.as_ref()?;
        let message = format!("the hook {name} has dropped its message about revision {revision}: {reason}");
        let remedy =
            format!("Check with `flotilla hook test {name}` that the chat accepts others. This is reported for a day");
        Some(Problem::new(ProblemKind::HookGap, name, message, remedy))
    }
}

/// Whether a gap is recent enough to be reported.
pub(super) fn is_reported(gap: &RevisionGap, now_ms: u64) -> bool {
    Duration::from_millis(now_ms.abs_diff(gap.time_ms)) < GAP_REPORTED_FOR
}

fn elapsed(since_ms: u64, now_ms: u64) -> Duration {
    Duration::from_millis(now_ms.saturating_sub(since_ms))
}

#[cfg(test)]
mod tests {
    use flotilla_raft::{Place, Stall};

    use super::*;

    #[test]
    fn only_failures_and_lags_that_last_are_problems() {
        let problems = |cursor: &Cursor, seconds: u64| -> Vec<String> {
            HookStatus::new("a", cursor, None, seconds * 1000)
                .problems()
                .into_iter()
                .map(|problem| problem.name)
                .collect()
        };
        let slow = Cursor { waiting_since_ms: Some(0), ..Cursor::at(Place::after(1)) };
        let stall = Stall { place: Place { revision: 2, number: 0 }, since_ms: 0, reason: "no answer".into() };
        let failing = Cursor { stall: Some(stall), ..slow.clone() };
        let behind = Cursor { gap: Some(RevisionGap { first: 2, last: 3, time_ms: 0 }), ..Cursor::at(Place::after(3)) };
        assert!(problems(&slow, 299).is_empty() && problems(&failing, 9).is_empty());
        assert_eq!([problems(&slow, 300), problems(&failing, 10)], [["hook_failing"]; 2]);
        assert_eq!(problems(&behind, 86_399), ["hook_gap"]);
        assert!(problems(&behind, 86_400).is_empty());
    }

    #[test]
    fn a_dropped_message_is_reported_for_a_day_and_is_no_failure() {
        let stall = Some(Stall::dropped(2, 0, "it answers 400".into()));
        let cursor = Cursor { stall, ..Cursor::at(Place::after(5)) };
        let status = HookStatus::new("a", &cursor, None, 86_399_000);
        assert_eq!(status.trouble(), "dropped the message about revision 2: it answers 400");
        assert!(status.failure.is_none() && status.problems()[0].is(ProblemKind::HookGap));
        assert!(HookStatus::new("a", &cursor, None, 86_400_000).problems().is_empty());
    }

    #[test]
    fn a_hook_that_cannot_run_lags_and_is_a_problem_although_its_cursor_has_nothing_to_report() {
        let failure = WorkerFailure { since_ms: 0, reason: "no client".into() };
        let status = HookStatus::new("a", &Cursor::at(Place::after(1)), Some(failure), 10_000);
        assert_eq!((status.lag_seconds, status.trouble().as_str()), (10, "cannot run: no client"));
        let problems = status.problems();
        assert!(problems[0].is(ProblemKind::HookFailing) && problems[0].message.contains("no client"));
    }
}
