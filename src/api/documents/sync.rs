//! The route that makes the documents of a source equal to those that it declares.

use actix_web::http::header::{HeaderName, HeaderValue};
use actix_web::{HttpRequest, HttpResponse, post, web};
use flotilla_raft::restore::RestoreStage;
use flotilla_raft::{DocumentKind, DocumentName, Refusal, WholeState as _};

#[cfg(test)]
use super::DocumentChanges;
use super::applying::put_on_terms;
use super::{ChangedDocument, FLOTILLA_PRUNE_CHECK, audit_notes, changed, documents_or_none, refused, unchanged_since};
use crate::documents::merge::Origin;
use crate::documents::pipelines::{Pipeline, PipelineRun};
use crate::documents::plan::Terms;
use crate::documents::source::{DocumentSource, SyncPlan, SyncWarning};
use crate::documents::{ChangeError, Document, former_sources};
use crate::http::error::{HttpError, blocking_http};
use crate::http::operations::OperationNotes;
use crate::http::request::{client, query};
use crate::node::Node;

/// Applies the documents of a source, and deletes those that it had before. It never removes or shrinks a block, or restores a
/// revoked token or a former password.
#[cfg_attr(test, utoipa::path(
    params(
        ("source" = String, Query, description = "Any name for the place where the documents are declared"),
        ("repository" = Option<String>, Query,
            description = "The Git repository of the documents, to recognize another pipeline with the same source"),
        ("path" = Option<String>, Query, description = "Their path in that repository, or else their absolute path"),
        ("dry_run" = Option<bool>, Query, description = "Only say what would change"),
        ("force" = Option<bool>, Query,
            description = "Also delete default documents, and those that may belong to another pipeline"),
        ("unchanged_since" = Option<u64>, Query,
            description = "Only change the documents if none was applied or deleted after this revision"),
    ),
    request_body(
        content = String, content_type = "application/yaml", description = "All documents of the source, or `[]` for none"
    ),
    responses(
        (status = 200, body = DocumentChanges),
        (status = 400, body = Object, description = "A document is invalid, or a deletion needs `force`"),
        (status = 409, body = Object, description = "A document needs an upgrade to be complete"),
        (status = 412, body = Object, description = "A document has changed in the meantime"),
    )
))]
#[post("/api/v1/documents/sync")]
pub(super) async fn sync_documents(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let source = DocumentSource::new(&query(&request, "source").unwrap_or_default()).map_err(refused)?;
    let since = unchanged_since(&request)?;
    let is_dry_run = query(&request, "dry_run").is_some_and(|value| value != "false");
    OperationNotes::of(&request).set_dry_run(is_dry_run);
    let documents = documents_or_none(&node, &request, payload, true).await?;
    audit_notes::sent(&request, &documents, &[]);
    let is_forced = query(&request, "force").is_some_and(|value| value == "true");
    let repository = query(&request, "repository");
    let path = query(&request, "path");
    let pipeline = Pipeline::new(client(&request)?.name(), repository.as_deref(), path.as_deref());
    let terms = SyncTerms { source, pipeline, since, is_dry_run, postpones: false, is_forced };
    let changes = sync(&node, documents, terms).await?.changes;
    if is_dry_run {
        let mut response = changed(&node, &request, changes).await;
        response.headers_mut().insert(HeaderName::from_static(FLOTILLA_PRUNE_CHECK), HeaderValue::from_static("true"));
        return Ok(response);
    }
    Ok(super::applied(&node, &request, changes).await)
}

/// How the documents of a source are applied.
pub(super) struct SyncTerms {
    pub(super) source: DocumentSource,
    pub(super) pipeline: Pipeline,
    /// The revision after which none of the documents may have changed.
    pub(super) since: Option<u64>,
    pub(super) is_dry_run: bool,
    /// Whether the rest is applied if some need an upgrade to be complete. Otherwise, nothing is.
    pub(super) postpones: bool,
    /// Whether it also deletes what looks like the documents of another pipeline.
    pub(super) is_forced: bool,
}

/// What was done with the documents of a source, or would be.
pub(super) struct Synced {
    pub(super) changes: Vec<ChangedDocument>,
    /// The changes that wait for an upgrade to be complete.
    pub(super) postponed: Vec<SyncWarning>,
    /// Whether the changes were only planned.
    pub(super) is_dry_run: bool,
}

/// Makes the documents of a source equal to these, in one change.
pub(super) async fn sync(node: &Node, documents: Vec<Document>, terms: SyncTerms) -> Result<Synced, HttpError> {
    let SyncTerms { source, pipeline, since, is_dry_run, postpones, is_forced } = terms;
    node.consensus.read_barrier().await?;
    let registry = node.consensus.registry().clone();
    if registry.restore()?.stage == RestoreStage::Documents {
        return Err(Refusal::Restoring("the configuration".to_owned()).into());
    }
    let applied = node.consensus.applied_index();
    let follows = node.second_sites.clone();
    let in_force = node.documents.clone();
    let level = node.consensus.level();
    let plan = move || {
        let copies = follows.copies()?;
        let is_copy = |name: &DocumentName| copies.contains_key(name);
        let declares_none = documents.is_empty();
        let run = PipelineRun { source: source.name(), pipeline: &pipeline, is_forced, declares_none };
        let mut plan = source.plan(&registry, documents, is_copy)?;
        plan.warnings.extend(former_sources::warnings(&registry, source.name(), &plan.put, is_copy)?);
        run.check_deletions(&registry, &plan, is_copy)?;
        run.record(&registry, &mut plan)?;
        let mut postponed = Vec::new();
        if postpones {
            postponed = plan.postpone(level, |documents| in_force.defined_with(&registry, documents, &[]))?;
        }
        Ok::<_, ChangeError>((plan, postponed))
    };
    let (SyncPlan { put, deleted, warnings, .. }, postponed) = blocking_http(plan).await?;
    // With 503, a pipeline would wait for something that only a person may do.
    if let Some(Document { name, .. }) = put.iter().find(|document| document.level > level) {
        return Err(HttpError::conflict(format!(
            "{name} needs the upgrade to be complete: upgrade all nodes, run `flotilla cluster upgrade`, and try again"
        )));
    }
    let terms = Terms {
        unchanged_since: Some(since.unwrap_or(applied).min(applied)),
        is_dry_run,
        origin: Origin::Git,
        ..Terms::default()
    };
    let mut changes = put_on_terms(node, put, deleted, terms).await?;
    changes.retain(|change| change.document.kind() != DocumentKind::Revocations);
    for SyncWarning { document, reason } in warnings {
        match changes.iter_mut().find(|change| change.document == document) {
            Some(change) => change.warnings.push(reason),
            None => changes.push(ChangedDocument::skipped(document, applied, reason)),
        }
    }
    Ok(Synced { changes, postponed, is_dry_run })
}
