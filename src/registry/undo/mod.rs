//! Takes back what one account did, or the deletion of a repository (docs/adr/0025).
//!
//! `incident.rs` finds what was touched, `plan.rs` compares that with the present, and apply checks each step again. Nothing is
//! stored about an undo itself: after an interruption, the next plan has the rest.

mod documents;
mod incident;
mod plan;
mod pushed;
mod skipped;
mod summary;
mod versions;

use std::time::Duration;

use flotilla_raft::{Command, Consensus, Outcome, UndoStep, WholeState as _, actor};
use uuid::Uuid;

use crate::documents::access::ANONYMOUS;
use crate::http::error::{HttpError, blocking_http};
use crate::registry::maintenance::{Maintenance, RETENTION_ACTOR};
use crate::values::timestamp::rfc3339;
pub(crate) use incident::Incident;
use incident::Touched;
use plan::UndoPlan;
pub(crate) use summary::{PushedKind, PushedManifest, Reversal, UndoReport};

/// The most steps in one log entry, because other entries wait while it is applied.
const ONE_ENTRY: usize = 200;

/// How long a warning about retention may delay an undo. It needs the lists of Kubernetes.
const WARN_WITHIN: Duration = Duration::from_secs(5);

/// Plans the undo of an incident, and carries it out unless it `is_dry_run`.
///
/// # Errors
/// 400 if it is too large, 409 if retention would delete the tags again, 503 without a quorum.
pub(crate) async fn undo(
    consensus: &Consensus,
    maintenance: &Maintenance,
    mut incident: Incident,
    is_dry_run: bool,
) -> Result<UndoReport, HttpError> {
    consensus.read_barrier().await?;
    // Nothing can return to a repository while it is being deleted.
    maintenance.finish_deletions().await?;
    consensus.read_barrier().await?;
    incident.revisions = *incident.revisions.start()..=consensus.applied_index().min(*incident.revisions.end());
    let mut plan = make_plan(consensus, &incident).await?;
    check_retention(maintenance, &incident, &mut plan).await?;
    let UndoPlan { steps, mut report, .. } = plan;
    if is_dry_run {
        return Ok(report);
    }
    if let Some(refusal) = report.refusal {
        return Err(HttpError::conflict(refusal));
    }
    take_steps(consensus, &steps).await?;
    if has_continued(consensus, &incident).await? {
        report
            .warnings
            .push("the account has made further changes since the plan: stop it, and run this again".to_owned());
    }
    let by =
        Some(actor::current()).filter(|name| !name.is_empty()).map_or(ANONYMOUS.to_owned(), |name| name.to_string());
    let until = rfc3339(consensus.registry().last_change_ms()?);
    report.reversal = Some(Reversal { by, since: report.unchanged_since.clone().min(until.clone()), until });
    let rest = make_plan(consensus, &incident).await?;
    let registry = consensus.registry().clone();
    let rules = consensus.rules();
    report.settle(blocking_http(move || skipped::conflicts(&registry, &rules, rest)).await?);
    Ok(report)
}

/// Whether the account of an incident has changed more after its last revision. One that takes back its own changes always has.
async fn has_continued(consensus: &Consensus, incident: &Incident) -> Result<bool, HttpError> {
    if incident.actor.as_deref().is_none_or(|name| *name == *actor::current()) {
        return Ok(false);
    }
    let later = Incident { revisions: incident.revisions.end() + 1..=consensus.applied_index(), ..incident.clone() };
    let registry = consensus.registry().clone();
    blocking_http(move || Touched::by(&registry, &later).map(|it| !it.tags.is_empty() || !it.manifests.is_empty()))
        .await
}

async fn make_plan(consensus: &Consensus, incident: &Incident) -> Result<UndoPlan, HttpError> {
    let registry = consensus.registry().clone();
    let rules = consensus.rules();
    let incident = incident.clone();
    blocking_http(move || UndoPlan::of(&registry, &rules, &incident)).await
}

/// Adds a refusal or a warning if the rules in force would delete some of the tags that return.
async fn check_retention(maintenance: &Maintenance, incident: &Incident, plan: &mut UndoPlan) -> Result<(), HttpError> {
    let is_retention = incident.actor.as_deref() == Some(RETENTION_ACTOR);
    let expired = maintenance.expired_after(std::mem::take(&mut plan.tags));
    let expired = if is_retention {
        expired.await?
    } else {
        tokio::time::timeout(WARN_WITHIN, expired).await.ok().and_then(Result::ok).unwrap_or_default()
    };
    let Some(first) = expired.first() else { return Ok(()) };
    let text = format!("the retention rules in force would delete {} of these tags, such as {first}", expired.len());
    if is_retention {
        plan.report.refusal =
            Some(format!("{text}: change the rules first, or narrow the undo with --repository, --since or --until"));
    } else {
        plan.report.warnings.push(text);
    }
    Ok(())
}

async fn take_steps(consensus: &Consensus, steps: &[UndoStep]) -> Result<(), HttpError> {
    for some in steps.chunks(ONE_ENTRY) {
        // Each entry takes at least one step.
        for _ in some {
            if consensus.propose(Uuid::new_v4(), Command::Undo(some.to_vec())).await?.result? != Outcome::Unfinished {
                break;
            }
        }
    }
    consensus.read_barrier().await?;
    consensus.wait_applied_everywhere(consensus.applied_index()).await;
    Ok(())
}
