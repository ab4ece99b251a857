//! Undoes the changes of one account, or the deletion of a repository (docs/adr/0025).
//!
//! `incident.rs` finds what was touched, `plan.rs` compares that with the current state, and the state machine checks
//! each step again. Nothing is stored about an undo itself: after an interruption, the next plan has the remaining
//! steps.
//!
//! The undo of an owner **never** changes or names anything outside the paths and documents of their teams.

mod accounts;
mod copies;
mod dates;
mod documents;
mod images;
mod incident;
mod openings;
mod plan;
mod pushed;
mod quotas;
mod skipped;
mod summary;
mod versions;

use std::time::Duration;

use flotilla_raft::{
    Actor, Command, Consensus, Outcome, Refusal, UnchangedRepository, UndoStep, WholeState as _, actor,
};
use uuid::Uuid;

use crate::access::fairness;
use crate::http::error::{HttpError, blocking_http};
use crate::process::progress::{Amount, ProgressBar};
use crate::registry::maintenance::{CollectError, Maintenance};
use crate::values::timestamp::rfc3339;
pub(crate) use images::ImageRevival;
use incident::Touched;
pub(crate) use incident::{Incident, OtherLogins, OwnedScope, account};
use plan::UndoPlan;
pub(crate) use summary::{PushedKind, PushedManifest, Reversal, UndoLeftover, UndoReport};

/// The most steps in one log entry, because other entries wait while it is applied.
const STEPS_PER_ENTRY: usize = 200;

/// How long an undo waits to find out whether to warn about retention. That check lists what runs in Kubernetes.
const RETENTION_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Plans the undo of an incident, and carries it out unless `is_dry_run` is set.
///
/// # Errors
/// 400 if the undo is too large, 409 if retention would delete the tags again or an owner would exceed a quota, 412
/// if the `condition` is not met when the first step is taken, 503 without a quorum.
pub(crate) async fn undo(
    consensus: &Consensus,
    maintenance: &Maintenance,
    mut incident: Incident,
    is_dry_run: bool,
    condition: Option<UnchangedRepository>,
) -> Result<UndoReport, HttpError> {
    consensus.read_barrier().await?;
    // Nothing can be restored in a repository while the repository is being deleted.
    let registry = consensus.registry().clone();
    for repository in blocking_http(move || registry.deletions()).await? {
        if incident.covers(&repository) {
            maintenance.finish_deletion(&repository).await?;
        }
    }
    consensus.read_barrier().await?;

    let last_revision = consensus.applied_index().min(*incident.revisions.end());
    incident.revisions = *incident.revisions.start()..=last_revision;
    let registry = consensus.registry().clone();
    let in_force = maintenance.documents().clone();
    let incident = blocking_http(move || documents::with_other_logins(&registry, &in_force, incident)).await?;
    let mut plan = make_plan(consensus, maintenance, &incident).await?;
    check_retention(maintenance, &incident, &mut plan).await?;
    let UndoPlan { steps, report, .. } = plan;
    if is_dry_run {
        return Ok(report);
    }
    if let Some(refusal) = report.refusal {
        return Err(HttpError::conflict(refusal));
    }

    apply_steps(consensus, &incident, &steps, condition).await?;
    fairness::without_turns(Box::pin(review(consensus, maintenance, &incident, report))).await
}

/// Completes the report of an undo that has been carried out.
async fn review(
    consensus: &Consensus,
    maintenance: &Maintenance,
    incident: &Incident,
    mut report: UndoReport,
) -> Result<UndoReport, HttpError> {
    if has_continued(consensus, incident).await? {
        let warning = "the account has made further changes since the plan: stop it, and run this again";
        report.warnings.push(warning.to_owned());
    }

    let by = account(&actor::current()).to_owned();
    let until = rfc3339(consensus.registry().last_change_ms()?);
    let since = report.unchanged_since.clone().min(until.clone());
    report.reversal = Some(Reversal { by, since, until });

    // Whatever a new plan still contains was skipped.
    let remaining = make_plan(consensus, maintenance, incident).await?;
    let registry = consensus.registry().clone();
    let rules = consensus.rules();
    let conflicts = blocking_http(move || skipped::conflicts(&registry, &rules, remaining)).await?;
    report.mark_applied(conflicts);
    Ok(report)
}

/// Whether the account of an incident has made changes after the incident's last revision. Returns `false` for an
/// account that undoes its own changes, because the undo itself would count.
async fn has_continued(consensus: &Consensus, incident: &Incident) -> Result<bool, HttpError> {
    if incident.actor.as_deref().is_none_or(|name| *name == *actor::current()) {
        return Ok(false);
    }
    let later = Incident { revisions: incident.revisions.end() + 1..=consensus.applied_index(), ..incident.clone() };
    let registry = consensus.registry().clone();
    blocking_http(move || {
        let touched = Touched::by(&registry, &later)?;
        Ok::<_, HttpError>(!touched.tags.is_empty() || !touched.manifests.is_empty())
    })
    .await
}

async fn make_plan(
    consensus: &Consensus,
    maintenance: &Maintenance,
    incident: &Incident,
) -> Result<UndoPlan, HttpError> {
    let consensus = consensus.clone();
    let in_force = maintenance.documents().clone();
    let incident = incident.clone();
    blocking_http(move || {
        let registry = consensus.registry();
        let rules = consensus.rules();
        let mut plan = UndoPlan::of(registry, &rules, &incident)?;
        // A repository is restored by revisions.
        if incident.actor.is_some() {
            documents::add_to(&mut plan.report, registry, &in_force, &incident)?;
            plan.report.warnings.extend(dates::warning(registry, &consensus.timeline()?, &incident)?);
        }
        if let Some(owned) = &incident.owned {
            plan.report.paths = Some(owned.paths.iter().map(str::to_owned).collect());
            plan.report.refusal = quotas::refusal(registry, &rules, &plan.steps)?;
        }
        Ok::<_, HttpError>(plan)
    })
    .await
}

/// Adds a refusal or a warning to the plan if the retention rules in force would delete some of the restored tags.
async fn check_retention(maintenance: &Maintenance, incident: &Incident, plan: &mut UndoPlan) -> Result<(), HttpError> {
    let is_retention = incident.actor.as_deref().map(Actor::parse) == Some(Actor::Retention);
    let _turn = fairness::turn().await?;
    let expired = maintenance.expired_after(std::mem::take(&mut plan.tags));
    let expired = if is_retention {
        expired.await.map_err(|error| retention_failure(incident, error))?
    } else {
        // A failure or a timeout only costs the warning.
        match tokio::time::timeout(RETENTION_CHECK_TIMEOUT, expired).await {
            Ok(Ok(expired)) => expired,
            Ok(Err(_)) | Err(_) => Vec::new(),
        }
    };
    let Some(first) = expired.first() else { return Ok(()) };
    let text = format!("the active retention rules would delete {} of these tags, such as {first}", expired.len());
    if is_retention {
        plan.report.refusal =
            Some(format!("{text}: change the rules first, or narrow the undo with --repository, --since or --until"));
    } else {
        plan.report.warnings.push(text);
    }
    Ok(())
}

/// The response if it is not known what retention keeps. The reason names clusters and documents, so owners do not get it.
fn retention_failure(incident: &Incident, error: CollectError) -> HttpError {
    match incident.owned {
        Some(_) => HttpError::unavailable(
            "cannot tell whether retention would delete these tags again: try again later, or ask an administrator",
        ),
        None => error.into(),
    }
}

/// Proposes the steps in batches, and waits for the nodes to apply them.
async fn apply_steps(
    consensus: &Consensus,
    incident: &Incident,
    steps: &[UndoStep],
    mut condition: Option<UnchangedRepository>,
) -> Result<(), HttpError> {
    let progress = ProgressBar::start("took back", Amount::Count(steps.len() as u64, "change"));
    for batch in steps.chunks(STEPS_PER_ENTRY) {
        // Each log entry completes at least one step, so this many attempts are enough.
        for _ in 0..batch.len() {
            // Only the first entry has the condition, because that entry itself changes the repository.
            let command = match condition.take() {
                Some(condition) => Command::UndoIfUnchanged(condition, batch.to_vec()),
                None if incident.owned.is_some() => Command::UndoAsOwner(batch.to_vec()),
                None => Command::Undo(batch.to_vec()),
            };
            match consensus.propose(Uuid::new_v4(), command).await?.result {
                Ok(Outcome::Unfinished) => {}
                Ok(_) => break,
                Err(Refusal::QuotaExceeded { .. }) => return Err(HttpError::conflict(quotas::FILLED_MEANWHILE)),
                Err(refusal) => return Err(refusal.into()),
            }
        }
        progress.add(batch.len() as u64);
    }
    consensus.read_barrier().await?;
    consensus.wait_applied_everywhere(consensus.applied_index()).await;
    Ok(())
}
