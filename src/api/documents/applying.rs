//! Makes a planned change of documents on a node, and plans it again if others have changed what it was based on.

use actix_web::ResponseError as _;
use actix_web::http::StatusCode;
use flotilla_raft::command::RestoreAction;
use flotilla_raft::second_site::FollowScope;
use flotilla_raft::secrets::RevocationRecords;
use flotilla_raft::{Command, DocumentCondition, DocumentKind, DocumentName, WholeState as _};
use tokio::sync::Mutex;

use super::copies::{CopyChanges, CopyHandling};
use super::{ChangedDocument, refused};
use crate::api::{propose, require_level};
use crate::documents::delegation::{has_teams, is_retention};
use crate::documents::in_force::DocumentError;
use crate::documents::merge::{Merge, Origin, depends_on_stored};
use crate::documents::plan::{ChangePlan, ChangePlanner, Terms};
use crate::documents::proposal::Proposal;
use crate::documents::retention::RetentionRules;
use crate::documents::teams::Teams;
use crate::documents::{ChangeError, Document, account_changes};
use crate::events::hooks::{filter_warning, receiver_warnings};
use crate::http::error::{HttpError, blocking_http};
use crate::node::Node;

/// How often a change is tried while others change the documents that it is based on.
pub(super) const ATTEMPTS_MAX: usize = 50;

/// How often a change is planned while others change the same passwords and tokens.
const PLANS_MAX: usize = 3;

/// A node changes retention rules for one request at a time, so that only nodes compete.
static CHANGING_RETENTION: Mutex<()> = Mutex::const_new(());

impl From<ChangeError> for HttpError {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::Storage(error) => error.into(),
            ChangeError::Invalid(invalid) => refused(invalid),
            ChangeError::Refused(refusal) => refusal.into(),
        }
    }
}

/// Changes documents, and waits until no reachable node uses the former ones: somebody may just have lost a permission.
pub(in crate::api) async fn change(node: &Node, command: Command) -> Result<u64, HttpError> {
    let revision = propose(node, command).await?;
    node.consensus.wait_applied_everywhere(revision).await;
    Ok(revision)
}

/// The response if a command for documents cannot be made.
pub(in crate::api) fn unavailable(error: anyhow::Error) -> HttpError {
    match error.downcast() {
        Ok(error) => unknown_retention(error),
        Err(error) => HttpError::unavailable(format!("{error:#}")),
    }
}

/// The retention rules after a change.
pub(in crate::api) async fn retention_with(
    node: &Node,
    put: Vec<Document>,
    deleted: Vec<DocumentName>,
) -> Result<RetentionRules, HttpError> {
    let registry = node.consensus.registry().clone();
    let in_force = node.documents.clone();
    blocking_http(move || in_force.retention_with(&registry, &put, &deleted).map_err(unknown_retention)).await
}

fn unknown_retention(error: DocumentError) -> HttpError {
    match error {
        DocumentError::Storage(error) => error.into(),
        unreadable => HttpError::conflict(format!("{unreadable}: correct or delete it first")),
    }
}

/// Applies the documents that differ from the versions in force, and deletes others in the same change.
pub(in crate::api) async fn put_on_terms(
    node: &Node,
    mut put: Vec<Document>,
    mut deleted: Vec<DocumentName>,
    terms: Terms,
) -> Result<Vec<ChangedDocument>, HttpError> {
    node.consensus.read_barrier().await?;
    let copies = CopyChanges::take(node, &mut put, &mut deleted, CopyHandling::on(terms)).await?;
    let mut changes = Box::pin(plan_and_propose(node, &put, &deleted, terms)).await?;
    if !terms.is_dry_run && changes.iter().any(|change| change.result.is_made()) {
        node.consensus.wait_applied_everywhere(changes.iter().map(|change| change.revision).fold(0, u64::max)).await;
    }
    changes.extend(if terms.is_dry_run { copies.results } else { revoke_in_copies(node, copies).await? });
    Ok(changes)
}

/// Revokes the secrets that a request has taken from copies. Returns what the client is told about these.
pub(super) async fn revoke_in_copies(node: &Node, copies: CopyChanges) -> Result<Vec<ChangedDocument>, HttpError> {
    if !copies.revoked.is_empty() {
        let command = account_changes::addition(&node.consensus, RevocationRecords::new(), copies.revoked).await;
        change(node, command.map_err(unavailable)?).await?;
    }
    Ok(copies.results)
}

/// Compares a change with the documents in force. `owned` has the teams of a client that is no administrator.
pub(super) async fn plan(
    node: &Node,
    mut put: Vec<Document>,
    deleted: Vec<DocumentName>,
    terms: Terms,
    owned: Option<Teams>,
) -> Result<ChangePlan, HttpError> {
    let consensus = node.consensus.clone();
    let in_force = node.documents.clone();
    let config = node.config.clone();
    let actor = flotilla_raft::actor::current();
    blocking_http(move || {
        let registry = consensus.registry();
        for document in &mut put {
            let filter = filter_warning(document, registry, &in_force)?;
            let receiver = receiver_warnings(document, Some(config.secrets_dir.as_path()));
            document.warnings.extend(filter.into_iter().chain(receiver));
        }
        let followed = &FollowScope::default();
        let planner = ChangePlanner {
            merge: Merge {
                registry,
                in_force: &in_force,
                followed,
                level: consensus.level(),
                now_ms: consensus.now_ms(),
            },
            config: &config,
            members: &consensus.members(),
            applied: consensus.applied_index(),
            actor: &actor,
            owned: owned.as_ref(),
            terms,
        };
        planner.plan(put, &deleted)
    })
    .await
}

/// Plans and proposes a change, and does so again if apply has found a conflict that the plan could not foresee.
async fn plan_and_propose(
    node: &Node,
    put: &[Document],
    deleted: &[DocumentName],
    terms: Terms,
) -> Result<Vec<ChangedDocument>, HttpError> {
    let mut names = put.iter().map(|document| &document.name).chain(deleted);
    let has_retention = names.any(|name| is_retention(name) || has_teams(name));
    let is_merged =
        matches!(terms.origin, Origin::Restore { .. }) || put.iter().any(|document| depends_on_stored(&document.name));
    let _turn = if has_retention && !terms.is_dry_run { Some(CHANGING_RETENTION.lock().await) } else { None };
    let retention_revision = || node.consensus.registry().kind_revision(DocumentKind::Retention);

    for attempt in 1..=ATTEMPTS_MAX {
        node.consensus.read_barrier().await?;
        let retention_before = retention_revision()?;
        let is_on_own_condition = is_merged && terms.expected.is_none() && terms.unchanged_since.is_none();
        let mut terms = terms;
        if is_on_own_condition {
            terms.unchanged_since = Some(node.consensus.applied_index());
        }
        let error = match propose_once(node, put.to_vec(), deleted.to_vec(), terms).await {
            Ok(changes) => return Ok(changes),
            Err(error) => error,
        };
        match error.status_code() {
            StatusCode::CONFLICT if attempt < PLANS_MAX => {}
            StatusCode::PRECONDITION_FAILED if is_on_own_condition => {}
            StatusCode::PRECONDITION_FAILED if has_retention => {
                node.consensus.read_barrier().await?;
                // If no other retention rules have changed, the request's own condition has failed.
                if retention_revision()? == retention_before {
                    return Err(error);
                }
            }
            _ => return Err(error),
        }
    }
    Err(HttpError::unavailable("other documents keep changing; try again"))
}

async fn propose_once(
    node: &Node,
    put: Vec<Document>,
    deleted: Vec<DocumentName>,
    terms: Terms,
) -> Result<Vec<ChangedDocument>, HttpError> {
    let ChangePlan { mut changes, differing } = plan(node, put, deleted.clone(), terms, None).await?;
    if terms.is_dry_run || (differing.is_empty() && deleted.is_empty()) {
        return Ok(changes);
    }

    require_level(node, differing.iter().map(|document| document.level).max().unwrap_or_default()).await?;
    let made: Vec<_> = changes.iter_mut().filter(|change| change.result.is_made()).collect();
    let condition = match (terms.expected, terms.unchanged_since, made.as_slice()) {
        (Some(expected), ..) => Some(DocumentCondition::At(expected)),
        (_, Some(_), [only]) if deleted.is_empty() => Some(DocumentCondition::At(only.revision)),
        (_, Some(since), _) => Some(DocumentCondition::UnchangedSince(since)),
        _ => None,
    };
    let proposal = Proposal { put: differing, deleted, condition, terms: terms.secrets() };
    let command = if let Origin::Restore { made_ms } = terms.origin {
        let change = Box::new(proposal.change(&node.consensus, &node.documents).await.map_err(unavailable)?);
        Command::Restore(Box::new(RestoreAction::Documents { change, made_ms }))
    } else {
        proposal.command(&node.consensus, &node.documents).await.map_err(unavailable)?
    };
    let revision = propose(node, command).await?;
    for change in made {
        change.revision = revision;
    }
    Ok(changes)
}
