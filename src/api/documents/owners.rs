//! How the owners of teams read and change documents. [`Ownership`] decides what they may do.

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, ResponseError as _};
use flotilla_raft::command::OwnerChange;
use flotilla_raft::second_site::FollowRecord;
use flotilla_raft::secrets::affects_secrets;
use flotilla_raft::{Command, DocumentKind, DocumentName, Refusal, WholeState as _};
use tokio::sync::Mutex;

use super::applying::{ATTEMPTS_MAX, plan, revoke_in_copies, unavailable};
use super::copies::{CopyChanges, CopyHandling};
use super::{ChangedDocument, DocumentResult, ListedVersion};
use crate::api::propose;
use crate::documents::Document;
use crate::documents::access::Permission;
use crate::documents::ownership::{Ownership, OwnershipError};
use crate::documents::plan::{ChangePlan, Terms};
use crate::documents::proposal::Proposal;
use crate::documents::teams::Teams;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::guard::check_again;
use crate::http::request::client;
use crate::node::Node;

/// A node makes the changes of owners one at a time, so that only nodes compete.
static CHANGING: Mutex<()> = Mutex::const_new(());

impl From<OwnershipError> for HttpError {
    fn from(error: OwnershipError) -> Self {
        match error {
            OwnershipError::Storage(error) => error.into(),
            OwnershipError::Refused(reason) => HttpError::forbidden(reason),
        }
    }
}

/// Asks a question about the documents of some teams, on a blocking thread.
pub(crate) async fn ask<T: Send + 'static>(
    node: &Node,
    teams: &Teams,
    question: impl FnOnce(&Ownership<'_>) -> Result<T, HttpError> + Send + 'static,
) -> Result<T, HttpError> {
    let registry = node.consensus.registry().clone();
    let in_force = node.documents.clone();
    let teams = teams.clone();
    blocking_http(move || question(&Ownership { registry: &registry, in_force: &in_force, teams: &teams })).await
}

/// Refuses a document that is not the owner's.
///
/// # Errors
/// 403, or 404 for a robot, whether it exists or not.
pub(super) async fn check_readable(node: &Node, teams: &Teams, name: &DocumentName) -> Result<(), HttpError> {
    let name = name.clone();
    ask(node, teams, move |ownership| match name.kind() {
        _ if ownership.has(&name)? => Ok(()),
        DocumentKind::Robot => Err(HttpError::not_found(Code::Unsupported, ownership.not_theirs(&name))),
        _ => Err(HttpError::forbidden(ownership.not_theirs(&name))),
    })
    .await
}

/// The text that one of the owner's documents had at a revision, with the revision at which it took effect.
pub(super) async fn text_at(
    node: &Node,
    teams: &Teams,
    name: &DocumentName,
    revision: u64,
) -> Result<Option<(u64, String)>, HttpError> {
    check_readable(node, teams, name).await?;
    let found = super::text_at(node, name, revision).await?;
    let name = name.clone();
    ask(node, teams, move |ownership| Ok(found.filter(|(_, text)| ownership.has_version(&name, text)))).await
}

/// Those of some versions that are the owner's. A deletion counts as the version that it has ended.
pub(super) async fn listed(
    node: &Node,
    teams: &Teams,
    versions: Vec<ListedVersion>,
) -> Result<Vec<ListedVersion>, HttpError> {
    ask(node, teams, move |ownership| {
        let mut theirs = Vec::new();
        for version in versions {
            let revision = if version.deleted { version.revision.saturating_sub(1) } else { version.revision };
            if ownership.has(&version.document)?
                && let Some((_, found)) = ownership.registry.document_at(&version.document, revision)?
                && ownership.has_version(&version.document, &found.text.unwrap_or_default())
            {
                theirs.push(version);
            }
        }
        Ok(theirs)
    })
    .await
}

/// Applies and deletes documents for an owner: all of them or none.
///
/// # Errors
/// 403 if any of it is beyond the client's teams.
pub(super) async fn change(
    node: &Node,
    request: &HttpRequest,
    put: Vec<Document>,
    deleted: Vec<DocumentName>,
    terms: Terms,
) -> Result<Vec<ChangedDocument>, HttpError> {
    if terms.origin.is_backup() || terms.revives_secrets {
        return Err(HttpError::forbidden("only administrators can restore a backup or revive tokens"));
    }
    let turn = CHANGING.lock().await;
    for _ in 0..ATTEMPTS_MAX {
        let attempt = Box::pin(attempt(node, request, put.clone(), deleted.clone(), terms));
        let Some(mut changes) = attempt.await? else { continue };
        drop(turn);
        confirm(node, &mut changes).await;
        return Ok(changes);
    }
    Err(HttpError::unavailable("other documents keep changing; try again"))
}

/// Decides about a change and makes it; `None` if what the decision was based on has changed in between.
async fn attempt(
    node: &Node,
    request: &HttpRequest,
    mut put: Vec<Document>,
    mut deleted: Vec<DocumentName>,
    terms: Terms,
) -> Result<Option<Vec<ChangedDocument>>, HttpError> {
    node.consensus.read_barrier().await?;
    // In this order, so that apply notices whatever the client's rights do not include yet.
    let decided_at = node.consensus.applied_index();
    check_again(request).await?;
    let client = client(request)?;
    let teams = client.confined_to(Permission::Admin).unwrap_or_else(|| client.teams());
    let check = {
        let put = put.clone();
        let deleted = deleted.clone();
        move |ownership: &Ownership<'_>| {
            // The site that leads may have removed this owner, and a token that is revoked here would be revoked there, too.
            if ownership.registry.follows()?.iter().any(FollowRecord::awaits_accounts) {
                return Err(HttpError::forbidden("another site has taken over: make this change there"));
            }
            let forgotten = ownership.check(&put, &deleted)?;
            for name in put.iter().map(|document| &document.name).chain(&deleted) {
                let current = ownership.registry.document_at(name, u64::MAX)?.map_or(0, |(revision, _)| revision);
                if terms.expected.is_some_and(|expected| expected != current) {
                    return Err(Refusal::DocumentChanged { name: name.clone(), current }.into());
                }
            }
            Ok(forgotten)
        }
    };
    let forgotten = ask(node, &teams, check).await?;

    let copies = CopyChanges::take(node, &mut put, &mut deleted, CopyHandling::RevokeOrRefuse).await?;
    let ChangePlan { mut changes, differing } = plan(node, put, deleted.clone(), terms, Some(teams)).await?;
    check_nothing_new_at_replica(node, &changes).await?;
    if !terms.is_dry_run && (!differing.is_empty() || !deleted.is_empty()) {
        let proposal = Proposal { put: differing, deleted, ..Proposal::default() };
        let change = proposal.change(&node.consensus, &node.documents).await.map_err(unavailable);
        let change = OwnerChange { change: change.map_err(without_other_documents)?, decided_at, forgotten };
        let revision = match propose(node, Command::ChangeAsOwner(Box::new(change))).await {
            Err(error) if matches!(error.status_code(), StatusCode::PRECONDITION_FAILED | StatusCode::CONFLICT) => {
                return Ok(None);
            }
            result => result?,
        };
        for change in changes.iter_mut().filter(|change| change.result.is_made()) {
            change.revision = revision;
        }
    }
    changes.extend(if terms.is_dry_run { copies.results } else { revoke_in_copies(node, copies).await? });
    Ok(Some(changes))
}

/// Refuses a new document of a team at a site that copies its accounts. The other site would not know of them: the
/// rules that it writes for the robot's name would count here, and rules from here would outlast the removal of their owner.
async fn check_nothing_new_at_replica(node: &Node, changes: &[ChangedDocument]) -> Result<(), HttpError> {
    let is_new_account =
        |change: &ChangedDocument| change.document.is_mirrored() && change.result == DocumentResult::Created;
    if !changes.iter().any(is_new_account) {
        return Ok(());
    }
    let registry = node.consensus.registry().clone();
    let records = blocking_http(move || Ok::<_, HttpError>(registry.follows()?)).await?;
    if records.iter().any(FollowRecord::receives_accounts) {
        return Err(HttpError::forbidden(
            "this site copies its accounts from another one: create robots, access rules and retention rules there",
        ));
    }
    Ok(())
}

/// An error about retention that does not name the unreadable document, which may be another team's.
pub(crate) fn without_other_documents(error: HttpError) -> HttpError {
    match error.status_code() {
        StatusCode::CONFLICT => HttpError::conflict("this release cannot read a document: ask an administrator"),
        _ => error,
    }
}

/// Waits until no reachable node uses the former documents, and warns if a token may still work somewhere.
async fn confirm(node: &Node, changes: &mut [ChangedDocument]) {
    let newest = changes.iter().map(|change| change.revision).max().unwrap_or_default();
    let unconfirmed = node.consensus.wait_applied_everywhere(newest.max(node.consensus.applied_index())).await;
    let may_revoke_token = |change: &&mut ChangedDocument| {
        affects_secrets(&change.document)
            && !matches!(change.result, DocumentResult::Created | DocumentResult::Unchanged)
    };
    let Some(change) = changes.iter_mut().rfind(may_revoke_token) else { return };
    let replicas = node.maintenance.replicas().statuses().await;
    if !unconfirmed.is_empty() || !replicas.is_ok_and(|replicas| replicas.iter().all(|replica| !replica.silent)) {
        change.warnings.push("a node or a replica site may accept revoked tokens until it has caught up".to_owned());
    }
}
