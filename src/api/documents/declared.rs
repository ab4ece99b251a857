//! Applies the documents that a ConfigMap declares, whenever it changes (docs/adr/0031).
//!
//! Every node does this, so it also works while the leader cannot reach the API server. They cannot get in each other's
//! way: a change is refused if one of its documents has changed since the node began to read.

use std::time::Duration;

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, ResponseError as _, post, web};
use flotilla_raft::restore::RestoreStage;
use flotilla_raft::{Command, DocumentVersion, WholeState as _, actor, level};
use flotilla_storage::{Algorithm, Digest, StorageError};

#[cfg(test)]
use super::DocumentChanges;
use super::sync::{SyncTerms, Synced, sync};
use super::{ChangedDocument, DocumentResult, refused, unavailable};
use crate::api::propose;
use crate::documents::naming::parse_with_names;
use crate::documents::pipelines::Pipeline;
use crate::documents::source::{CHART_SOURCE, DocumentSource, SyncWarning, is_empty_list};
use crate::documents::{CHANGE_MAX, Document};
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::query;
use crate::kubernetes::{DOCUMENTS_ANNOTATION, Declaration};
use crate::node::Node;
use crate::process::problems::{Problem, ProblemKind};
use crate::values::text;

/// How often the ConfigMap is read.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// How often a node begins again because another one has changed the documents in the meantime.
const ATTEMPTS_MAX: usize = 3;

/// The beginning of the actor that applies a ConfigMap. Its name follows.
const ACTOR_PREFIX: &str = "configmap:";

/// Starts the task that follows the ConfigMap, if this node belongs to an installation.
pub(crate) fn start(node: &web::Data<Node>) {
    if node.installation.is_none() {
        return;
    }
    node.tasks.every("declared documents", LOOK_EVERY, node, |node| async move {
        // The restore has a problem of its own if it stays at this stage.
        if node.consensus.registry().restore().is_ok_and(|restore| restore.stage == RestoreStage::Documents) {
            return Ok(());
        }
        match follow(&node, false).await {
            Err(error) if !is_mistake(&error) => Err(error.message()),
            _ => Ok(()),
        }
    });
}

/// Applies the documents in the ConfigMap of the Helm chart now. The nodes also do this by themselves when it changes.
#[cfg_attr(test, utoipa::path(
    params(("if_changed" = Option<bool>, Query, description = "Keep drift (changes by hand) if this content has been applied before")),
    responses(
        (status = 200, body = DocumentChanges, description = "Documents that wait for an upgrade count as skipped"),
        (status = 400, body = Object, description = "There is no such ConfigMap, or a document is invalid"),
        (status = 503, body = Object, description = "There is no quorum, or the API server does not answer"),
    )
))]
#[post("/api/v1/documents/config-map")]
pub(super) async fn apply_config_map(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let if_changed = query(&request, "if_changed").is_some_and(|value| value != "false");
    let Some(Synced { mut changes, postponed, is_dry_run }) = follow(&node, !if_changed).await? else {
        return Err(refused(format_args!(
            "the nodes read no ConfigMap: set `documents` in the chart's values, and let them read their StatefulSet, whose \
             annotation {DOCUMENTS_ANNOTATION} names it"
        )));
    };
    for change in changes.iter_mut().filter(|change| is_dry_run && change.result.is_made()) {
        change.warnings.push(what_was_done(change).to_owned());
        change.result = DocumentResult::Skipped;
    }
    let revision = node.consensus.applied_index();
    changes.extend(postponed.into_iter().map(|it| ChangedDocument::skipped(it.document, revision, it.reason)));
    Ok(super::applied(&node, &request, changes).await)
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
            node.declared.set_problems(Vec::new());
            return Ok(None);
        };
        let applied = apply(node, &declaration, since, forced);
        match actor::on_behalf_of(format!("{ACTOR_PREFIX}{}", declaration.name).into(), Box::pin(applied)).await {
            Ok(synced) => {
                node.declared.set_problems(not_in_force(&synced));
                return Ok(Some(synced));
            }
            Err(error) if error.status_code() == StatusCode::PRECONDITION_FAILED => {}
            Err(error) => {
                if is_mistake(&error) {
                    node.declared.set_problems(vec![mistake(&declaration, &error)]);
                }
                return Err(error);
            }
        }
    }
    Err(HttpError::unavailable("the declared documents keep being changed; try again"))
}

/// Applies the documents. If that was done before and is not `forced`, only compares them with those in force.
async fn apply(node: &Node, declaration: &Declaration, since: u64, forced: bool) -> Result<Synced, HttpError> {
    let text = declaration.text.clone().map_err(|it| refused(format_args!("ConfigMap {}: {it}", declaration.name)))?;
    let content = format!("{}\n{text}", declaration.uid);
    let documents = blocking_http(move || parse(&text)).await?;
    let needed = documents.iter().map(|document| document.level).max().unwrap_or(level::FLOOR);
    // A new cluster reaches the highest level within seconds.
    node.consensus.reaches_level(needed).await;
    // With the level, what has waited counts as a change once it can be applied.
    let level = needed.min(node.consensus.level());
    let digest_at = |level: u32| Digest::of(Algorithm::Sha256, format!("{level}\n{content}").as_bytes());
    let digest = digest_at(level);
    let source = DocumentSource::new(CHART_SOURCE).map_err(refused)?;
    let terms = |is_dry_run| SyncTerms {
        source: source.clone(),
        pipeline: Pipeline::default(),
        since: Some(since),
        is_dry_run,
        postpones: true,
        is_forced: false,
    };
    let planned = sync(node, documents.clone(), terms(true)).await?;
    let registry = node.consensus.registry().clone();
    let last = blocking_http(move || registry.declared()).await?;
    // A stored digest may have a level below the floor: the one that the documents needed, or the one at which some waited.
    let has_old_digest = level == level::FLOOR && (1..level).any(|it| last == Some(digest_at(it)));
    let is_applied = last == Some(digest) || (has_old_digest && !has_waiting_change(node, &planned).await?);
    if !forced && is_applied {
        return Ok(planned);
    }
    // If this node fails after the change, and Git returns to the earlier content, that must not count as applied.
    if last.is_some() && !is_applied && planned.changes.iter().any(|change| change.result.is_made()) {
        propose(node, Command::RecordDeclared(nothing())).await?;
    }
    let synced = sync(node, documents, terms(false)).await?;
    propose(node, Command::RecordDeclared(digest)).await?;
    let changed = synced.changes.iter().filter(|change| change.result.is_made()).count();
    tracing::info!(config_map = declaration.name, changed, "applied the declared documents");
    Ok(synced)
}

/// Whether a plan has a change that was never made. The others undo changes by hand.
async fn has_waiting_change(node: &Node, planned: &Synced) -> Result<bool, HttpError> {
    let changes = planned.changes.iter().filter(|change| change.result.is_made());
    let names = Vec::from_iter(changes.map(|change| change.document.clone()));
    let registry = node.consensus.registry().clone();
    blocking_http(move || {
        for name in names {
            let last = registry.document_version(&name, None)?;
            if !last.is_some_and(|(_, version)| is_by_hand(&version)) {
                return Ok(true);
            }
        }
        Ok::<_, StorageError>(false)
    })
    .await
}

fn is_by_hand(version: &DocumentVersion) -> bool {
    !version.actor.starts_with(ACTOR_PREFIX)
}

/// Lets the nodes apply the declared documents again, because a restore has brought earlier ones.
pub(super) async fn forget(node: &Node) {
    if node.installation.is_some()
        && let Err(error) = propose(node, Command::RecordDeclared(nothing())).await
    {
        tracing::warn!(%error, "restored documents may stay active: run `flotilla apply --config-map`");
    }
}

/// A digest that no declared documents have.
fn nothing() -> Digest {
    Digest::of(Algorithm::Sha256, b"")
}

/// Does blocking I/O.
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

/// Whether only a person can resolve an error.
fn is_mistake(error: &HttpError) -> bool {
    matches!(error.status_code(), StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN)
}

fn mistake(Declaration { name, version, text, .. }: &Declaration, error: &HttpError) -> Problem {
    let message = format!("the declared documents were not applied: {}", error.message());
    let remedy = match text {
        Ok(_) => format!(
            "Correct `documents` in the chart's values. Line numbers refer to documents.yaml in the ConfigMap {name}"
        ),
        Err(_) => "Bring the chart's objects back with `helm upgrade`, or let Flux or Argo CD do that".to_owned(),
    };
    // With the version, each new mistake gets an Event of its own.
    Problem::new(ProblemKind::DocumentsRefused, format!("{name}@{version}"), message, remedy)
}

/// Why documents that have been applied need this change again.
fn what_was_done(change: &ChangedDocument) -> &'static str {
    match change.result {
        DocumentResult::Created => "it was deleted by hand since it was applied (drift)",
        _ => "it was changed by hand since it was applied (drift)",
    }
}

fn not_in_force(Synced { changes, postponed, is_dry_run }: &Synced) -> Vec<Problem> {
    let mut problems = Vec::new();
    for SyncWarning { document, reason } in postponed {
        let remedy = "Once all nodes run the new release, `flotilla cluster upgrade` completes the upgrade";
        problems.push(Problem::new(ProblemKind::DocumentWaiting, document, format!("{document}: {reason}"), remedy));
    }
    for change in changes {
        // A text of its own means that a password or token was left out.
        let (reason, remedy) = if change.result == DocumentResult::Skipped || change.text.is_some() {
            (
                change.warnings.join("; "),
                "Change or remove it in the chart's values. Applying the same again would not help",
            )
        } else if *is_dry_run && change.result.is_made() {
            let remedy = "Make the same change in the chart's values, or undo it with `flotilla apply --config-map`";
            (what_was_done(change).to_owned(), remedy)
        } else {
            continue;
        };
        let message = format!("{} is not applied as declared: {reason}", change.document);
        problems.push(Problem::new(ProblemKind::DocumentDiffers, &change.document, message, remedy));
    }
    problems
}
