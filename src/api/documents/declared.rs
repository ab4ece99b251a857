//! Applies the documents that a ConfigMap declares, whenever it changes (docs/adr/0031).
//!
//! Every node does this, so it also works while the leader runs an earlier release or cannot reach the API server. They cannot
//! get in each other's way: a change is refused if one of its documents has changed since the node began to read.

use std::time::Duration;

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, ResponseError as _, post, web};
use flotilla_raft::{Command, WholeState as _, actor, level};
use flotilla_storage::{Algorithm, Digest};
use parking_lot::Mutex;

use super::sync::{SyncTerms, Synced, sync};
use super::{ChangedDocument, DocumentChanges, DocumentResult, changed, refused, unavailable};
use crate::api::propose;
use crate::documents::naming::parse_with_names;
use crate::documents::source::{DocumentSource, SyncWarning, is_empty_list};
use crate::documents::{CHANGE_MAX, Document};
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::query;
use crate::kubernetes::{DOCUMENTS_ANNOTATION, Declaration, Installation};
use crate::node::Node;
use crate::problems::{Problem, ProblemKind};
use crate::values::text;

/// How often the ConfigMap is read.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// How often a node begins again because another one has changed the documents in the meantime.
const ATTEMPTS_MAX: usize = 3;

/// The source of the documents. The chart's job uses the same one, so each can prune what the other has applied.
const SOURCE: &str = "helm";

/// What has become of the declared documents, as this node last found.
#[derive(Default)]
pub(crate) struct Declared {
    problems: Mutex<Vec<Problem>>,
    /// Locked while this node applies them.
    turn: tokio::sync::Mutex<()>,
}

impl Declared {
    /// The mistake in them, or those that are not in force.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        self.problems.lock().clone()
    }
}

/// Starts the task that follows the ConfigMap, if this node belongs to an installation.
pub(crate) fn start(node: &web::Data<Node>) {
    if node.installation.is_none() {
        return;
    }
    node.tasks.every("declared documents", LOOK_EVERY, node, |node| async move {
        match follow(&node, false).await {
            Err(error) if !is_mistake(&error) => Err(error.message()),
            _ => Ok(()),
        }
    });
}

/// Applies the documents in the ConfigMap of the Helm chart now. The nodes also do this by themselves when it changes.
#[utoipa::path(
    params(("if_changed" = Option<bool>, Query, description = "Keep changes by hand if this content has been applied before")),
    responses(
        (status = 200, body = DocumentChanges, description = "Documents that wait for an upgrade count as skipped"),
        (status = 400, body = Object, description = "There is no such ConfigMap, or a document is invalid"),
        (status = 503, body = Object, description = "There is no quorum, or the API server does not answer"),
    )
)]
#[post("/api/v1/documents/config-map")]
pub(super) async fn apply_config_map(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let if_changed = query(&request, "if_changed").is_some_and(|value| value != "false");
    let Some(Synced { mut changes, postponed }) = follow(&node, !if_changed).await? else {
        return Err(refused(format_args!(
            "the nodes read no ConfigMap: set `documents` in the chart's values, and let them read their StatefulSet, whose \
             annotation {DOCUMENTS_ANNOTATION} names it"
        )));
    };
    let revision = node.consensus.applied_index();
    changes.extend(postponed.into_iter().map(|it| ChangedDocument::skipped(it.document, revision, it.reason)));
    Ok(changed(&node, changes).await)
}

/// Reads the ConfigMap, applies it if it has changed or if that is `forced`, and updates the problems. `None` if no documents are
/// declared.
async fn follow(node: &Node, forced: bool) -> Result<Option<Synced>, HttpError> {
    let Some(installation) = &node.installation else { return Ok(None) };
    let _turn = node.declared.turn.lock().await;
    for _ in 0..ATTEMPTS_MAX {
        // In this order, so that a slow node cannot apply earlier content over later one, which would end new tokens.
        node.consensus.read_barrier().await?;
        let since = node.consensus.applied_index();
        let Some(declaration) = installation.declaration().await.map_err(unavailable)? else {
            node.declared.problems.lock().clear();
            return Ok(None);
        };
        let applied = apply(node, installation, &declaration, since, forced);
        match actor::on_behalf_of(format!("configmap:{}", declaration.name).into(), Box::pin(applied)).await {
            Ok(synced) => {
                *node.declared.problems.lock() = not_in_force(&synced);
                return Ok(Some(synced));
            }
            Err(error) if error.status_code() == StatusCode::PRECONDITION_FAILED => {}
            Err(error) => {
                if is_mistake(&error) {
                    *node.declared.problems.lock() = vec![mistake(&declaration, &error)];
                }
                return Err(error);
            }
        }
    }
    Err(HttpError::unavailable("the declared documents keep being changed; try again"))
}

/// Applies the documents. If that was done before and is not `forced`, only compares them with those in force.
async fn apply(
    node: &Node,
    installation: &Installation,
    declaration: &Declaration,
    since: u64,
    forced: bool,
) -> Result<Synced, HttpError> {
    let text = declaration.text.clone().map_err(|it| refused(format_args!("ConfigMap {}: {it}", declaration.name)))?;
    let content = format!("{}\n{text}", declaration.uid);
    let documents = blocking_http(move || parse(&text)).await?;
    let needed = documents.iter().map(|document| document.level).max().unwrap_or(level::FIRST);
    // A new cluster reaches the highest level within seconds.
    node.consensus.reaches_level(needed).await;
    // With the level, what has waited counts as a change once it can be applied.
    let level = needed.min(node.consensus.level());
    let digest = Digest::of(Algorithm::Sha256, format!("{level}\n{content}").as_bytes());
    let is_dry_run = !forced && last_applied(node, installation).await? == Some(digest);
    let source = DocumentSource::new(SOURCE).map_err(refused)?;
    let mut synced =
        sync(node, documents, SyncTerms { source, since: Some(since), is_dry_run, postpones: true }).await?;
    let is_made =
        |change: &ChangedDocument| !matches!(change.result, DocumentResult::Unchanged | DocumentResult::Skipped);
    if is_dry_run {
        for change in synced.changes.iter_mut().filter(|change| is_made(change)) {
            let what = if change.result == DocumentResult::Created { "deleted" } else { "changed" };
            change.warnings.push(format!("it was {what} by hand or by a restore since it was applied"));
            change.result = DocumentResult::Skipped;
        }
        return Ok(synced);
    }
    if node.consensus.level() >= level::DECLARED_DOCUMENTS {
        propose(node, Command::RecordDeclared(digest)).await?;
    } else {
        installation.note_applied(digest).await.map_err(unavailable)?;
    }
    let changed = synced.changes.iter().filter(|change| is_made(change)).count();
    tracing::info!(config_map = declaration.name, changed, "applied the declared documents");
    Ok(synced)
}

/// Blocks.
fn parse(text: &str) -> Result<Vec<Document>, HttpError> {
    if text.len() > CHANGE_MAX {
        return Err(refused(format_args!("the documents have more than {CHANGE_MAX} bytes")));
    }
    let text = text::decode(text.as_bytes()).map_err(refused)?;
    if is_empty_list(&text) {
        return Ok(Vec::new());
    }
    match parse_with_names(&text).map_err(refused)? {
        none if none.is_empty() => Err(refused("there is no document: write [] to delete all that were declared")),
        documents => Ok(documents),
    }
}

async fn last_applied(node: &Node, installation: &Installation) -> Result<Option<Digest>, HttpError> {
    let registry = node.consensus.registry().clone();
    match blocking_http(move || registry.declared()).await? {
        Some(digest) => Ok(Some(digest)),
        None => installation.noted_applied().await.map_err(unavailable),
    }
}

/// Whether only a person can resolve an error.
fn is_mistake(error: &HttpError) -> bool {
    matches!(error.status_code(), StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN)
}

fn mistake(Declaration { name, version, .. }: &Declaration, error: &HttpError) -> Problem {
    let message = format!("the declared documents were not applied: {}", error.message());
    let remedy =
        format!("Correct `documents` in the chart's values. `kubectl get configmap {name} -o yaml` shows them");
    // With the version, each new mistake gets an Event of its own.
    Problem::new(ProblemKind::DocumentsRefused, format!("{name}@{version}"), message, remedy)
}

fn not_in_force(Synced { changes, postponed }: &Synced) -> Vec<Problem> {
    let mut problems = Vec::new();
    for SyncWarning { document, reason } in postponed {
        let remedy = "Once all nodes run the new release, `flotilla cluster upgrade` completes the upgrade";
        problems.push(Problem::new(ProblemKind::DocumentWaiting, document, format!("{document}: {reason}"), remedy));
    }
    // A text of its own means that a password or token was left out.
    for change in changes.iter().filter(|change| change.result == DocumentResult::Skipped || change.text.is_some()) {
        let message = format!("{} is not in force as it is declared: {}", change.document, change.warnings.join("; "));
        let remedy = "Change the declaration to match, or apply it again with `flotilla apply --config-map`, which restores no \
                      ended token and lifts no block";
        problems.push(Problem::new(ProblemKind::DocumentDiffers, &change.document, message, remedy));
    }
    problems
}
