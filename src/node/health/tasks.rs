//! The background tasks of this node, as operators see them.

use std::time::{Duration, SystemTime};

use flotilla_raft::RoundFailure;
use flotilla_raft::TaskRecord;
use serde::{Deserialize, Serialize};

use crate::node::Node;
use crate::process::problems::{Problem, ProblemKind};
use crate::values::timestamp::duration;

/// A task is a problem once its rounds have failed for this long. A single round fails in every election.
const FAILING_FOR: Duration = Duration::from_secs(5);

/// A background task of a node. Times are in RFC 3339 format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct TaskStatus {
    pub(crate) node: String,
    pub(crate) name: String,
    /// When it last finished some work; null if it has had none since the node started.
    pub(crate) last_success: Option<String>,
    /// When it last failed.
    pub(crate) last_failure: Option<String>,
    /// Why it last failed.
    pub(crate) last_error: Option<String>,
}

/// All tasks of this node.
pub(super) fn statuses(node: &Node) -> Vec<TaskStatus> {
    let text = |time: SystemTime| humantime::format_rfc3339_seconds(time).to_string();
    let status = |(name, record): (&str, TaskRecord)| {
        let last_failure = record.last_error.as_ref().map(|failure| text(failure.time));
        let last_error = record.last_error.map(|failure| failure.error);
        let last_success = record.last_success.map(text);
        TaskStatus { node: node.config.name.clone(), name: name.to_owned(), last_success, last_failure, last_error }
    };
    records(node).map(status).collect()
}

/// The tasks that keep failing or hang. Without a quorum many do, which tells nothing new.
pub(super) fn failing(node: &Node) -> impl Iterator<Item = Problem> {
    records(node).filter_map(|(name, record)| {
        if !node.consensus.is_in_touch() {
            return None;
        }
        if let Some(taken) = record.hangs_for() {
            let message = format!("the task \"{name}\" hangs: it has been busy for {}", duration(taken));
            let remedy = "Check the disk and the mounts of this node, and its log. If they are fine, restart it, and report a bug";
            return Some(Problem::new(ProblemKind::TaskFailing, name, message, remedy));
        }
        let RoundFailure { time: last, error } = record.last_error?;
        let is_lasting = record.has_crashed || last.duration_since(record.failing_since?).ok()? >= FAILING_FOR;
        let remedy = "Fix the cause. `flotilla status --tasks` shows when the task last succeeded";
        is_lasting.then(|| {
            Problem::new(ProblemKind::TaskFailing, name, format!("the task \"{name}\" fails: {error}"), remedy)
        })
    })
}

fn records(node: &Node) -> impl Iterator<Item = (&'static str, TaskRecord)> {
    node.tasks.records().into_iter().chain(node.consensus.tasks().records())
}
