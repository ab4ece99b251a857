//! The problems of `follow` documents.

use std::time::Duration;

use flotilla_raft::WholeState as _;
use flotilla_raft::second_site::{FollowRecord, FollowRole};
use flotilla_storage::StorageError;

use super::SecondSites;
use super::failure::PRIMARY_REPLACED;
use super::role_check::{BOTH_LEAD, FOLLOWS_ITSELF};
use super::status::{FollowState, FollowStatus};
use crate::documents::scanner::ScannerKeys;
use crate::process::problems::{Problem, ProblemKind};
use crate::values::timestamp::duration;

/// The lag at which a failure becomes a problem.
const FAILS_AFTER_SECONDS: u64 = 10;

/// The lag at which a replica counts as too slow, even without a failure.
const LAGS_AFTER_SECONDS: u64 = 5 * 60;

/// The difference at which the clocks of two sites become a problem. It is large because a slow answer also looks like
/// a difference.
const CLOCKS_DIFFER_MS: u64 = 60_000;

const SCANNER_DOCUMENT: &str = "scanner/default";

impl SecondSites {
    /// The problems of all documents. Does blocking I/O.
    pub(crate) fn problems(&self) -> Result<Vec<Problem>, StorageError> {
        let mut problems = Vec::new();
        let records = self.consensus.registry().follows()?;
        for record in records.iter().filter(|record| record.role != FollowRole::Released) {
            if let Some(problem) = role_problem(&self.status(record)?, record) {
                problems.push(problem);
            }
            problems.extend(self.warnings(record));
        }
        if let Some(problem) =
            retired_key_problem(&self.maintenance.documents().scanner(self.consensus.registry())?.content)
        {
            problems.push(problem);
        }
        for team in self.maintenance.documents().paused_retention(self.consensus.registry())? {
            let message = format!(
                "retention is paused for the team {team}: its rules differed between the sites, or also cover \
                 repositories that are not replicated"
            );
            let remedy = format!(
                "Check `flotilla get retention/{team}` and `flotilla history retention/{team}`. Then run \
                 `flotilla retention confirm {team}`"
            );
            problems.push(Problem::new(ProblemKind::DocumentIneffective, format!("retention/{team}"), message, remedy));
        }
        // The other site can remove a team, and whoever does so sees no plan for this site.
        if records.iter().any(FollowRecord::receives_accounts) {
            for name in self.maintenance.documents().undelegated_retention(self.consensus.registry())? {
                let message = format!("some rules of {name} keep no tags, because their paths are not delegated");
                let remedy = "Check `flotilla retention plan`. Then delegate these paths, or remove the rules";
                problems.push(Problem::new(ProblemKind::DocumentIneffective, &name, message, remedy));
            }
        }

        // A document that has not taken effect, or whose worker keeps failing, cannot store its own error.
        for declared in self.declared()? {
            let name = &declared.name;
            if declared.record.is_some() && self.supervisor.failure(name).is_none() {
                continue;
            }
            let status = self.status_of_document(&declared)?;
            if status.lag_seconds < FAILS_AFTER_SECONDS {
                continue;
            }
            let reason = status.error.as_deref().unwrap_or("it has not taken effect");
            let remedy = "Fix the cause, or correct the document. The leader keeps trying";
            let problem =
                Problem::new(ProblemKind::FollowBehind, name.name(), format!("{name} cannot run: {reason}"), remedy);
            // This problem names the cause, so it replaces one that only says that the document is behind.
            problems.retain(|other| other.key() != problem.key());
            problems.push(problem);
        }
        Ok(problems)
    }

    /// The problems that do not keep a document from working, but may surprise its operator.
    fn warnings(&self, record: &FollowRecord) -> Vec<Problem> {
        let name = &record.name;
        let mut found = Vec::new();
        if record.role != FollowRole::Following {
            return found;
        }
        if let Some(repository) = &record.standing.left_out {
            let message = format!("{name} does not copy the images of {repository}, because that is a cache here");
            let remedy = "Give the upstream another path, or narrow `repositories` and run `flotilla follow resume`";
            found.push(Problem::new(ProblemKind::DocumentIneffective, name, message, remedy));
        }
        let Some(contact) = self.contact(record).map(|heard| heard.contact) else { return found };
        if contact.is_account_circle {
            let message = format!(
                "accounts cannot be changed, because {name} copies them from a site that copies them from here"
            );
            let remedy = "Set `accounts: true` in only one `follow` document at each site";
            found.push(Problem::new(ProblemKind::FollowStopped, name.name(), message, remedy).degrading());
        }
        for document in &contact.unreadable {
            let message = format!("{name} has left out the parts of {document} that this release cannot read");
            found.push(Problem::new(ProblemKind::DocumentIneffective, document, message, "Upgrade this site"));
        }
        for (robot, reason) in &contact.refused_robots {
            let message = format!("{name} does not copy {robot} of a team at the other site, because {reason}");
            let remedy = "Ask the team to replace it with a robot that has another name and a new token. Or rename or delete \
                          what this site has: the robot is then copied";
            found.push(Problem::new(ProblemKind::DocumentIneffective, robot, message, remedy));
        }
        let difference_ms = contact.clock_ahead_ms.unsigned_abs();
        if difference_ms >= CLOCKS_DIFFER_MS {
            let direction = if contact.clock_ahead_ms > 0 { "ahead" } else { "behind" };
            // The difference is rounded to whole minutes, so that the text stays the same.
            let minutes = (difference_ms + 30_000) / 60_000;
            let difference = duration(Duration::from_secs(minutes * 60));
            let message = format!("the clock of the primary of {name} is {difference} {direction}");
            let remedy =
                "Synchronize the clocks of both sites. After a switch, retention could take new pushes for old ones";
            found.push(Problem::new(ProblemKind::ClockDiffers, name, message, remedy));
        }
        found
    }
}

/// The problem of a site that still accepts a scanner key that another one has retired.
fn retired_key_problem(keys: &ScannerKeys) -> Option<Problem> {
    let (message, remedy) = if keys.is_current_retired_elsewhere() {
        (
            "this site still accepts a scanner key that another site has retired",
            "Run `flotilla scanner retire-key` here, and give this site a new key",
        )
    } else if keys.trusts_key_revoked_elsewhere() {
        (
            "the scans of a former key still count here, although another site has revoked it",
            "Remove it from `former_keys` with `flotilla edit scanner`",
        )
    } else {
        return None;
    };
    Some(Problem::new(ProblemKind::DocumentIneffective, SCANNER_DOCUMENT, message, remedy))
}

/// The problem of a document that does not do what its role is for. Unless the document is only behind, the problem
/// makes the cluster count as degraded.
fn role_problem(status: &FollowStatus, record: &FollowRecord) -> Option<Problem> {
    let name = &status.name;
    let reason = status.error.as_deref().unwrap_or_default();
    let stopped = |what: String, remedy: &str| {
        Problem::new(ProblemKind::FollowStopped, name, format!("follow/{name} {what}"), remedy).degrading()
    };
    let behind = |what: &str, remedy: &str| {
        Problem::new(ProblemKind::FollowBehind, name, format!("follow/{name} {what}"), remedy)
    };
    let problem = match (status.state, &record.role) {
        (_, FollowRole::Stopped(_)) => stopped(
            format!("has stopped: {reason}"),
            &format!(
                "If the primary has lost data, this site may have the only copy: `flotilla follow take-over {name}` keeps it, \
                 and makes this site lead. `flotilla follow resume {name}` follows again, but gives up the tags that only \
                 this site has; with --dry-run, it names them, and how to keep them"
            ),
        ),
        _ if record.is_from_notice() => Problem::new(
            ProblemKind::FollowStopped,
            name,
            format!("pushes to {} have stopped: {reason}", record.scope.0.join(", ")),
            format!(
                "To become a replica, apply a `follow` document for that site, and run `flotilla follow resume`. To overrule \
                 it, run `flotilla follow take-over {name}`"
            ),
        )
        .degrading(),
        (_, FollowRole::Superseded { .. } | FollowRole::Joining(Some(_))) => stopped(
            format!("has stopped: {reason}"),
            &format!(
                "`flotilla follow resume {name} --dry-run` names what only this site has, and how to keep it. Without \
                 --dry-run, it gives that up and follows. If this site is to lead, run `flotilla follow take-over {name}`"
            ),
        ),
        (FollowState::Stopped, _) if reason.contains(PRIMARY_REPLACED) => stopped(
            format!("has stopped: {reason}"),
            &format!(
                "This site may have the only copy of its images: `flotilla follow take-over {name}` keeps them. Following \
                 the new cluster needs a robot there, and `flotilla follow resume {name}`, which gives up the tags that only \
                 this site has"
            ),
        ),
        (FollowState::Stopped, _) => stopped(
            format!("has stopped: {reason}"),
            "Correct that, for example in `urls`, the credentials, the access rules at the primary or `repositories`. It then continues",
        ),
        (FollowState::Leading, _) if reason == BOTH_LEAD => stopped(
            format!("copies nothing: {reason}"),
            "See `flotilla follow status` at the site that is to follow. It needs a working document for this one, with the \
             same `repositories`, and then `flotilla follow resume`; with --dry-run, that names what only it has, and how to \
             keep it. If that site is no longer needed, delete this document",
        ),
        (FollowState::Leading, _) if reason == FOLLOWS_ITSELF => Problem::new(
            ProblemKind::DocumentIneffective,
            &record.name,
            format!("follow/{name} copies nothing: {reason}"),
            "Deleting the document deletes no images",
        ),
        (FollowState::Leading, _) if status.error.is_some() => stopped(
            format!("would not notice if the other site had taken over: {reason}"),
            "Correct `urls`, the credentials, or the access rules there. If that site is no longer needed, delete this document",
        ),
        _ if status.lag_seconds < FAILS_AFTER_SECONDS => return None,
        (FollowState::HandingOver, _) if status.error.is_some() => {
            stopped(format!("has paused pushes: {reason}"), "A take-over at this site loses none of its images")
        }
        (FollowState::HandingOver, _) => stopped(
            "has paused pushes, but the other site has not taken over".to_owned(),
            &format!(
                "It continues once the sites reach each other. To take pushes here again, run `flotilla follow take-over {name}`"
            ),
        ),
        _ if status.error.is_some() && record.primary.is_none() => behind(
            &format!("has never copied anything: {reason}"),
            "Correct that; it keeps trying. Until then, the sites cannot replace each other",
        ),
        _ if status.error.is_some() => behind(
            &format!("cannot continue: {reason}"),
            "It keeps trying. If the other site is lost, see docs/site-loss.md; if this one is full, docs/reference/replication.md",
        ),
        _ if status.lag_seconds < LAGS_AFTER_SECONDS => return None,
        _ => behind(
            "is more than five minutes behind",
            "`flotilla follow status` shows how much is left. If that does not shrink, raise `rate`, or follow fewer repositories",
        ),
    };
    Some(problem)
}
