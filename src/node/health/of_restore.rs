//! The progress of a restore, and what it has left undone.

use std::time::Duration;

use flotilla_raft::restore::{RestoreRecord, RestoreStage};

use crate::process::problems::{Problem, ProblemKind};

/// An import that has not reported for this long has probably died.
const STALLED_AFTER: Duration = Duration::from_secs(30);

/// How long a new cluster may wait for its import, whose pod has to start first.
const AWAITED_FOR: Duration = Duration::from_secs(120);

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The problems of the last restore. `release` is the name of the Helm release, if there is one.
pub(super) fn of_restore(restore: &RestoreRecord, now_ms: u64, release: Option<&str>) -> Vec<Problem> {
    let age = Duration::from_millis(now_ms.saturating_sub(restore.time_ms));
    let command = |options: &str| match release {
        Some(name) => format!(
            "`flotilla import {options} ARCHIVE` or `kubectl create job restore --from=cronjob/{name:.44}-restore`"
        ),
        None => format!("`flotilla import {options} ARCHIVE`"),
    };
    let mut found = Vec::new();
    if restore.is_running() {
        found.push(progress(restore, age, &command("--everything")).degrading());
    } else if restore.pauses_deletions() {
        let message = "the restore has ended without some documents, so retention and garbage collection are paused";
        let remedy = format!(
            "Correct the cause, and run {}. Or apply the rules that keep images, and run `flotilla cluster abandon-restore`",
            command("--restore")
        );
        found.push(Problem::new(ProblemKind::RestoreIncomplete, "", message, remedy));
    } else if let Some(message) = shortfall(restore, age) {
        let remedy = format!("If something should be here, correct the cause, and run {}", command("--restore"));
        found.push(Problem::new(ProblemKind::RestoreIncomplete, "", message, remedy));
    }
    if restore.is_rehearsal {
        let message = "this registry is the rehearsal of a restore, so backups, hooks and following are off";
        let remedy = "Delete it when you are done. To keep it instead, run `flotilla import --restore ARCHIVE`";
        found.push(Problem::new(ProblemKind::Rehearsal, "", message, remedy));
    }
    found
}

fn progress(restore: &RestoreRecord, silent_for: Duration, command: &str) -> Problem {
    let RestoreRecord { stage, complete, pending, .. } = restore;
    let progress = match stage {
        RestoreStage::Awaited => "no import has begun, and only the cluster secret logs in".to_owned(),
        RestoreStage::Documents => "its accounts and rules are not loaded yet".to_owned(),
        _ => format!("{complete} of {} repositories are complete", complete + pending),
    };
    let remedy = format!("continue with {command}, or give up with `flotilla cluster abandon-restore`");
    let limit = if *stage == RestoreStage::Awaited { AWAITED_FOR } else { STALLED_AFTER };
    if silent_for < limit {
        let message = format!("the registry is being restored: {progress}");
        return Problem::new(ProblemKind::Restoring, "", message, format!("If no import is running, {remedy}"));
    }
    let message = format!("the restore has stopped: {progress}");
    Problem::new(ProblemKind::RestoreStalled, "", message, format!("Read the output of the import. Then {remedy}"))
}

fn shortfall(restore: &RestoreRecord, age: Duration) -> Option<&'static str> {
    match restore.stage {
        RestoreStage::NoBackup if age < DAY => {
            Some("this is a new registry, because the archive was empty; its bucket or prefix may be mistyped")
        }
        _ if age > 7 * DAY || !restore.is_incomplete => None,
        RestoreStage::Abandoned => Some("the restore was abandoned, so images, blocks and revocations may be missing"),
        _ => Some("the restore has ended without a part of the backup, which the output of its import names"),
    }
}
