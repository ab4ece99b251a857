//! The changes of an incident that leave no history in the state, such as draining a node. Only the audit log has them.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_raft::Actor;
use flotilla_raft::actor::ANONYMOUS;

use crate::access::audit::{AuditOperation, AuditVerb};
use crate::api::audit::{AuditQuery, search_within};
use crate::documents::teams::Teams;
use crate::http::error::HttpError;
use crate::node::Node;
use crate::registry::undo::{Incident, UndoLeftover, UndoReport};
use crate::values::escape;
use crate::values::timestamp::rfc3339;

/// The most pages of the audit log that are read.
const PAGES_MAX: usize = 20;

/// How long they are read at most.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);

/// Adds these changes to a report, and a warning if there may be more. `teams` are those of an owner.
pub(super) async fn add_to(report: &mut UndoReport, node: &Node, teams: Option<&Teams>, incident: &Incident) {
    let account = incident.actor.as_deref().unwrap_or_default();
    if node.audit.is_none()
        || matches!(Actor::parse(account), Actor::Retention | Actor::Upstream(_) | Actor::Replica(_))
    {
        return;
    }
    let all = async {
        let mut is_complete = search(&mut report.leftovers, node, teams, incident).await?;
        if incident.other_logins.is_some() {
            for login in &report.other_logins {
                let other = Incident { actor: Some(login.clone()), ..incident.clone() };
                is_complete &= search(&mut report.leftovers, node, teams, &other).await?;
            }
        }
        Ok::<_, HttpError>(is_complete)
    };
    if !matches!(tokio::time::timeout(SEARCH_TIMEOUT, all).await, Ok(Ok(true))) {
        report.warnings.push(format!(
            "erasures and changes to nodes or sites may be missing here, because the audit log has a gap or was not read to its \
             end: see `flotilla audit --changes --by {} --since {}`",
            escape::argument(account),
            rfc3339(*incident.times_ms.start())
        ));
    }
}

/// Returns whether all records were read.
async fn search(
    found: &mut Vec<UndoLeftover>,
    node: &Node,
    teams: Option<&Teams>,
    incident: &Incident,
) -> Result<bool, HttpError> {
    let since = rfc3339(*incident.times_ms.start());
    let mut asked = AuditQuery {
        since: Some(since.clone()),
        until: incident.times_ms.end().checked_add(1).map(rfc3339),
        who: incident.actor.as_deref().map(|actor| if actor.is_empty() { ANONYMOUS } else { actor }.to_owned()),
        only_changes: true,
        ..AuditQuery::default()
    };
    let mut is_complete = true;
    let mut seen = BTreeSet::new();
    for _ in 0..PAGES_MAX {
        let page = search_within(node, teams, &asked).await?;
        is_complete &= page.completeness.gaps.is_empty();
        for record in &page.records {
            for leftover in record.operations().iter().filter_map(|operation| leftover(operation, &since)) {
                if seen.insert((leftover.name.clone(), leftover.reason.clone())) {
                    found.push(leftover);
                }
            }
        }
        asked.until = page.next_until;
        if asked.until.is_none() {
            return Ok(is_complete);
        }
    }
    Ok(false)
}

fn leftover(operation: &AuditOperation, since: &str) -> Option<UndoLeftover> {
    let command = match operation.verb {
        AuditVerb::DrainNode => Some(format!("flotilla node drain {} --undo", escape::argument(&operation.name))),
        AuditVerb::RunRetention => Some(format!("flotilla undo --by retention --since {since}")),
        AuditVerb::UndrainNode
        | AuditVerb::RemoveNode
        | AuditVerb::ReplaceNode
        | AuditVerb::ConfirmMove
        | AuditVerb::ResetTime
        | AuditVerb::CompleteUpgrade
        | AuditVerb::EraseRepository
        | AuditVerb::EndSecrets
        | AuditVerb::Revoke
        | AuditVerb::AddRevocations
        | AuditVerb::SkipEvents
        | AuditVerb::TakeOver
        | AuditVerb::HandOver
        | AuditVerb::ResumeFollowing
        | AuditVerb::RestoreRoles
        | AuditVerb::BeginRestore
        | AuditVerb::AbandonRestore => None,
        _ => return None,
    };
    let name = if operation.name.is_empty() { "the registry" } else { &operation.name };
    Some(UndoLeftover { name: name.to_owned(), reason: format!("the account {}", operation.to_clause()), command })
}
