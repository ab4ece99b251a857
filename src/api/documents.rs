//! The HTTP API for documents. Settings and policies are applied, deleted, listed and rolled back in the same way.

use actix_web::http::StatusCode;
use actix_web::http::header::{CONTENT_TYPE, ETAG};
use actix_web::{HttpMessage as _, HttpRequest, HttpResponse, ResponseError as _, delete, get, post, put, web};
use flotilla_raft::json::Object;
use flotilla_raft::{
    Command, DocumentCondition, DocumentName, DocumentVersion, Refusal, Registry, WholeState as _, level,
};
use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use utoipa::ToSchema;
use utoipa_actix_web::service_config::ServiceConfig;

use super::propose;
use crate::documents::access::Permission;
use crate::documents::account::is_account;
use crate::documents::delegation::is_retention;
use crate::documents::in_force::DocumentError;
use crate::documents::retention::RetentionRules;
use crate::documents::revocations::Revocations;
use crate::documents::source::{DocumentSource, SyncError, SyncPlan, is_empty_list};
use crate::documents::{self, CHANGE_MAX, Document, parse_stored};
use crate::http::body::read_body;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::request::{client, query};
use crate::http::revision::{self, answer, at_revision};
use crate::node::Node;
use crate::oci::past;
use crate::timestamp::rfc3339;
use crate::values::text;

/// The maximum size of the body of a rollback, in bytes.
pub(super) const ROLLBACK_MAX: u64 = 4096;

/// How often a change of retention rules is tried while other nodes change other documents with such rules.
const ATTEMPTS_MAX: usize = 50;

/// A node changes retention rules for one request at a time, so that only nodes compete.
static CHANGING_RETENTION: Mutex<()> = Mutex::const_new(());

/// Registers the routes.
pub(crate) fn configure(routes: &mut ServiceConfig<'_>) {
    routes
        .service(list_documents)
        .service(put_documents)
        .service(sync_documents)
        .service(get_document)
        .service(delete_document)
        .service(document_history)
        .service(roll_document_back);
}

/// Versions of documents.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct DocumentVersions {
    /// The revision that the list refers to.
    pub(crate) revision: u64,
    pub(crate) versions: Vec<ListedVersion>,
}

/// A version of a document, without its text.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ListedVersion {
    /// `KIND/NAME`
    #[schema(value_type = String)]
    pub(crate) document: DocumentName,
    /// The revision at which it took effect.
    pub(crate) revision: u64,
    /// The time at which it took effect, in RFC 3339 format.
    pub(crate) time: String,
    /// The user who applied or deleted it.
    pub(crate) actor: String,
    /// Whether the document was deleted at this revision.
    pub(crate) deleted: bool,
}

/// The results of a change to documents.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct DocumentChanges {
    pub(crate) changes: Vec<ChangedDocument>,
    /// If a block is among them: the nodes that have not confirmed the change, and may not follow it yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) unconfirmed: Vec<String>,
}

/// The result for one document.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ChangedDocument {
    /// `KIND/NAME`
    #[schema(value_type = String)]
    pub(crate) document: DocumentName,
    /// The revision of the version in force, or of the deletion.
    pub(crate) revision: u64,
    pub(crate) result: DocumentResult,
    /// The parts of the document that have no effect for now.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum DocumentResult {
    Created,
    Changed,
    /// The document was the same before, so nothing was written.
    Unchanged,
    Deleted,
}

/// The version to restore.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct DocumentRollback {
    /// A revision at which the version was in force.
    pub(crate) revision: u64,
}

/// Lists the documents in force, by name.
#[utoipa::path(
    params(("revision" = Option<u64>, Query, description = "List the documents that were in force at this revision")),
    responses((status = 200, body = DocumentVersions)),
)]
#[get("/api/v1/documents")]
async fn list_documents(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    let (registry, revision) = (node.consensus.registry().clone(), wanted_revision(&node, &request).await?);
    let versions = blocking_http(move || {
        let names = registry.document_names()?.into_iter();
        let in_force = names.map(|name| Ok(registry.document_at(&name, revision)?.map(|found| listed(name, found))));
        in_force.filter_map(Result::transpose).collect::<Result<Vec<_>, StorageError>>()
    })
    .await?;
    Ok(at_revision(revision, freshness, &DocumentVersions { revision, versions }))
}

/// Applies one or more documents: all of them or none. Other documents do not change.
#[utoipa::path(
    params(
        ("if-match" = Option<String>, Header, description = "Only change the documents if each has this `ETag`"),
        ("if-none-match" = Option<String>, Header, description = "`*`: only if none of the documents exists"),
        ("restore" = Option<bool>, Query,
            description = "The documents come from a backup: accept whatever an earlier release accepted"),
        ("unchanged_since" = Option<u64>, Query,
            description = "Only change the documents if none was applied or deleted after this revision"),
    ),
    request_body(
        content = String, content_type = "application/yaml",
        description = "YAML or JSON. `---` separates several documents"
    ),
    responses(
        (status = 200, body = DocumentChanges, description = "All nodes use the documents for requests from now on"),
        (status = 400, body = Object, description = "A document is invalid; the message contains the line"),
        (status = 412, body = Object, description = "A document does not meet the condition"),
    )
)]
#[put("/api/v1/documents")]
async fn put_documents(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let expected = revision::expected(&request)?;
    let is_restored = query(&request, "restore").is_some_and(|value| value == "true");
    let terms = Terms { expected, unchanged_since: unchanged_since(&request)?, is_restored, ..Terms::default() };
    let documents = documents_in(&node, &request, payload).await?;
    Ok(changed(&node, put_on_terms(&node, documents, Vec::new(), terms).await?).await)
}

/// Applies the documents of a source, and deletes those that it had before. It never removes or shrinks a block, or restores a
/// revoked token or a former password.
#[utoipa::path(
    params(
        ("source" = String, Query, description = "Any name for the place where the documents are declared"),
        ("dry_run" = Option<bool>, Query, description = "Only say what would change"),
        ("unchanged_since" = Option<u64>, Query,
            description = "Only change the documents if none was applied or deleted after this revision"),
    ),
    request_body(
        content = String, content_type = "application/yaml", description = "All documents of the source, or `[]` for none"
    ),
    responses(
        (status = 200, body = DocumentChanges),
        (status = 400, body = Object, description = "A document is invalid; the message contains the line"),
        (status = 409, body = Object, description = "A document needs an upgrade to be complete"),
        (status = 412, body = Object, description = "A document has changed in the meantime"),
    )
)]
#[post("/api/v1/documents/sync")]
async fn sync_documents(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let source = DocumentSource::new(&query(&request, "source").unwrap_or_default()).map_err(refused)?;
    let since = unchanged_since(&request)?;
    let is_dry_run = query(&request, "dry_run").is_some_and(|value| value != "false");
    let documents = documents_or_none(&node, &request, payload, true).await?;
    node.consensus.read_barrier().await?;
    let (registry, applied) = (node.consensus.registry().clone(), node.consensus.applied_index());
    let plan = blocking_http(move || match source.plan(&registry, documents) {
        Ok(plan) => Ok(plan),
        Err(SyncError::Storage(error)) => Err(error.into()),
        Err(SyncError::Refused(reason)) => Err(refused(reason)),
    });
    let SyncPlan { put, deleted, warnings } = plan.await?;
    // With 503, a pipeline would wait for something that only a person may do.
    if let Some(Document { name, .. }) = put.iter().find(|document| document.level > node.consensus.level()) {
        return Err(HttpError::conflict(format!(
            "{name} needs the upgrade to be complete: upgrade all nodes, run `flotilla cluster upgrade`, and try again"
        )));
    }
    let terms = Terms { unchanged_since: Some(since.unwrap_or(applied).min(applied)), is_dry_run, ..Terms::default() };
    let mut changes = put_on_terms(&node, put, deleted, terms).await?;
    for (document, warning) in warnings {
        match changes.iter_mut().find(|change| change.document == document) {
            Some(change) => change.warnings.push(warning),
            None => changes.push(ChangedDocument {
                document,
                revision: applied,
                result: DocumentResult::Unchanged,
                warnings: vec![warning],
            }),
        }
    }
    Ok(changed(&node, changes).await)
}

fn unchanged_since(request: &HttpRequest) -> Result<Option<u64>, HttpError> {
    let since = query(request, "unchanged_since").map(|text| text.parse()).transpose();
    since.map_err(|_| refused("unchanged_since must be a revision"))
}

/// The documents in the body of a request.
pub(super) async fn documents_in(
    node: &Node,
    request: &HttpRequest,
    payload: web::Payload,
) -> Result<Vec<Document>, HttpError> {
    documents_or_none(node, request, payload, false).await
}

async fn documents_or_none(
    node: &Node,
    request: &HttpRequest,
    payload: web::Payload,
    may_be_none: bool,
) -> Result<Vec<Document>, HttpError> {
    let mut memory = node.oci.bodies.share();
    let body = read_body(request, payload, CHANGE_MAX as u64, node.config.body_timeout, &mut memory).await;
    let too_large = || format!("the documents have more than {CHANGE_MAX} bytes: apply them in several parts");
    let body = body.map_err(|error| error.if_too_large(too_large))?;
    let memory = node.oci.memory_to_read(body.len()).await?;
    let is_form = request.content_type() == "application/x-www-form-urlencoded";
    blocking_http(move || {
        let _memory = memory;
        let text = text::decode(&body).map_err(refused)?;
        if may_be_none && is_empty_list(&text) {
            return Ok(Vec::new());
        }
        let is_flattened = is_form && !text.contains('\n') && !text.starts_with('{');
        let advice = if is_flattened { "; `curl -d` removes line ends: use --data-binary" } else { "" };
        match parse_stored(&text).map_err(|invalid| refused(format_args!("{invalid}{advice}")))? {
            none if none.is_empty() => Err(refused(format_args!("the body contains no document{advice}"))),
            documents => Ok(documents),
        }
    })
    .await
}

/// Returns a document as it was written.
#[utoipa::path(
    params(
        ("kind" = String, Path),
        ("name" = String, Path, description = "`default` for settings"),
        ("revision" = Option<u64>, Query, description = "Return the version that was in force at this revision"),
    ),
    responses(
        (status = 200, body = String, content_type = "application/yaml",
            description = "The document; `ETag` is its revision"),
        (status = 404, body = Object, description = "The document does not exist, or did not exist at this revision"),
    )
)]
#[get("/api/v1/documents/{kind}/{name}")]
async fn get_document(
    node: web::Data<Node>,
    request: HttpRequest,
    path: web::Path<(String, String)>,
) -> Result<HttpResponse, HttpError> {
    let name = name(path)?;
    if is_account(&name) && !client(&request)?.may(Permission::Admin, None) {
        return Err(HttpError::new(StatusCode::FORBIDDEN, Code::Denied, "only administrators can read accounts"));
    }
    let freshness = node.catch_up().await?;
    let revision = wanted_revision(&node, &request).await?;
    let (began, text) = text_at(&node, &name, revision).await?.ok_or_else(|| freshness.missing(unknown(&name)))?;
    let mut answer = answer(began, freshness);
    answer.insert_header((ETAG, revision::etag(began))).insert_header((CONTENT_TYPE, "application/yaml"));
    Ok(answer.body(text))
}

/// Deletes a document. Deleted settings return to their defaults.
#[utoipa::path(
    params(
        ("kind" = String, Path),
        ("name" = String, Path),
        ("if-match" = Option<String>, Header, description = "Only change the document if it has this `ETag`"),
    ),
    responses(
        (status = 200, body = DocumentChanges),
        (status = 404, body = Object, description = "The document does not exist"),
        (status = 412, body = Object, description = "The document does not meet the condition"),
    )
)]
#[delete("/api/v1/documents/{kind}/{name}")]
async fn delete_document(
    node: web::Data<Node>,
    request: HttpRequest,
    path: web::Path<(String, String)>,
) -> Result<HttpResponse, HttpError> {
    let (document, expected) = (name(path)?, revision::expected(&request)?);
    let revision = commit(&node, Vec::new(), vec![document.clone()], expected.map(DocumentCondition::At)).await?;
    let deleted = ChangedDocument { document, revision, result: DocumentResult::Deleted, warnings: Vec::new() };
    Ok(changed(&node, vec![deleted]).await)
}

/// Lists the versions of a document, newest first.
#[utoipa::path(
    params(("kind" = String, Path), ("name" = String, Path)),
    responses(
        (status = 200, body = DocumentVersions, description = "Up to 100 versions"),
        (status = 404, body = Object, description = "The document never existed, or its history is no longer kept"),
    )
)]
#[get("/api/v1/documents/{kind}/{name}/history")]
async fn document_history(node: web::Data<Node>, path: web::Path<(String, String)>) -> Result<HttpResponse, HttpError> {
    let name = name(path)?;
    let freshness = node.catch_up().await?;
    let (registry, revision, wanted) =
        (node.consensus.registry().clone(), node.consensus.applied_index(), name.clone());
    let versions = blocking_http(move || {
        let (mut versions, mut before) = (Vec::new(), None);
        // Versions are read one by one, so that only one text is in memory at a time.
        while let Some(found) = registry.document_version(&wanted, before)? {
            before = Some(found.0);
            versions.push(listed(wanted.clone(), found));
        }
        Ok::<_, StorageError>(versions)
    })
    .await?;
    if versions.is_empty() {
        return Err(freshness.missing(unknown(&name)));
    }
    Ok(at_revision(revision, freshness, &DocumentVersions { revision, versions }))
}

/// Restores the version of a document that was in force at a revision.
#[utoipa::path(
    params(
        ("kind" = String, Path),
        ("name" = String, Path),
        ("if-match" = Option<String>, Header, description = "Only change the document if it has this `ETag`"),
    ),
    request_body(content = DocumentRollback),
    responses(
        (status = 200, body = DocumentChanges),
        (status = 404, body = Object, description = "It did not exist at this revision, or is no longer kept"),
        (status = 412, body = Object, description = "The document does not meet the condition"),
    )
)]
#[post("/api/v1/documents/{kind}/{name}/rollback")]
async fn roll_document_back(
    node: web::Data<Node>,
    request: HttpRequest,
    path: web::Path<(String, String)>,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let (name, expected) = (name(path)?, revision::expected(&request)?);
    let mut memory = node.oci.bodies.share();
    let body = read_body(&request, payload, ROLLBACK_MAX, node.config.body_timeout, &mut memory).await?;
    let Object(DocumentRollback { revision }) = serde_json::from_slice(&body)
        .map_err(|error| refused(format_args!("expected {{\"revision\": N}}: {error}")))?;
    past::wait_for(&node.oci, revision).await?;
    let missing = || HttpError::not_found(Code::Unsupported, format!("{name} did not exist at revision {revision}"));
    let (_, text) = text_at(&node, &name, revision).await?.ok_or_else(missing)?;
    let documents = blocking_http(move || parse_stored(&text).map_err(refused)).await?;
    Ok(changed(&node, put_all(&node, documents, expected).await?).await)
}

/// Changes documents, and waits until no reachable node uses the former ones: somebody may just have lost a permission.
pub(super) async fn change(node: &Node, command: Command) -> Result<u64, HttpError> {
    let revision = propose(node, command).await?;
    node.consensus.wait_applied_everywhere(revision).await;
    Ok(revision)
}

/// Applies some documents and deletes others, in one change.
async fn commit(
    node: &Node,
    put: Vec<Document>,
    deleted: Vec<DocumentName>,
    condition: Option<DocumentCondition>,
) -> Result<u64, HttpError> {
    let has_retention = put.iter().map(|document| &document.name).chain(&deleted).any(is_retention);
    if !has_retention || !node.consensus.reaches_level(level::DELEGATIONS).await {
        return change(node, documents::change(put, deleted, condition, None)).await;
    }
    let _turn = CHANGING_RETENTION.lock().await;
    let mut refusal = None;
    for _ in 0..ATTEMPTS_MAX {
        node.consensus.read_barrier().await?;
        let (rules, known) = retention_with(node, put.clone(), deleted.clone()).await?;
        // Nothing else has changed, so the request's own condition has failed.
        if let Some((_, error)) = refusal.take_if(|(before, _)| *before == known) {
            return Err(error);
        }
        match change(node, documents::change(put.clone(), deleted.clone(), condition, Some((rules.space, known)))).await
        {
            Err(error) if error.status_code() == StatusCode::PRECONDITION_FAILED => refusal = Some((known, error)),
            result => return result,
        }
    }
    Err(HttpError::unavailable("other retention rules keep changing; try again"))
}

/// The retention rules after a change, and the revision of the last change to such rules that they include.
pub(super) async fn retention_with(
    node: &Node,
    put: Vec<Document>,
    deleted: Vec<DocumentName>,
) -> Result<(RetentionRules, u64), HttpError> {
    let (registry, in_force) = (node.consensus.registry().clone(), node.documents.clone());
    blocking_http(move || {
        let known = registry.kind_revision("retention")?;
        match in_force.retention_with(&registry, &put, &deleted) {
            Ok(rules) => Ok((rules, known)),
            Err(DocumentError::Storage(error)) => Err(error.into()),
            Err(unreadable) => Err(HttpError::conflict(format!("{unreadable}: correct or delete it first"))),
        }
    })
    .await
}

/// The response to a refusal, with the upgrade as a way out where it is one.
pub(super) fn explained(node: &Node, refusal: Refusal) -> HttpError {
    if !matches!(refusal, Refusal::DocumentsFull { .. }) || node.consensus.level() >= level::BLOCK_ROOM {
        return refusal.into();
    }
    let message = format!(
        "{refusal}. Blocks get room of their own when the upgrade is complete: upgrade all nodes, and run \
         `flotilla cluster upgrade`"
    );
    HttpError::new(StatusCode::FORBIDDEN, Code::Denied, message)
}

/// Applies the documents that differ from the versions in force.
pub(super) async fn put_all(
    node: &Node,
    documents: Vec<Document>,
    expected: Option<u64>,
) -> Result<Vec<ChangedDocument>, HttpError> {
    put_on_terms(node, documents, Vec::new(), Terms { expected, ..Terms::default() }).await
}

/// What a request says about its documents.
#[derive(Clone, Copy, Default)]
struct Terms {
    /// The revision that each must have.
    expected: Option<u64>,
    /// The revision after which none may have changed.
    unchanged_since: Option<u64>,
    /// Whether they come from a backup.
    is_restored: bool,
    is_dry_run: bool,
}

async fn put_on_terms(
    node: &Node,
    documents: Vec<Document>,
    deleted: Vec<DocumentName>,
    terms: Terms,
) -> Result<Vec<ChangedDocument>, HttpError> {
    node.consensus.read_barrier().await?;
    let (registry, in_force, config) = (node.consensus.registry().clone(), node.documents.clone(), node.config.clone());
    let now_ms = node.consensus.now_ms();
    // Revocations are merged with those in force, so apply must refuse them if another one comes in between.
    let merged_at = documents.iter().any(|it| it.name.kind() == "revocations").then(|| node.consensus.applied_index());
    let terms = Terms { unchanged_since: terms.unchanged_since.or(merged_at), ..terms };
    let (mut changes, differing) = blocking_http(move || {
        let defined = in_force.defined_with(&registry, &documents)?;
        let (mut changes, mut differing) = (Vec::new(), Vec::new());
        for mut document in documents {
            // An old backup or an old file must not make tokens valid again.
            if document.name.kind() == "revocations" {
                let (new, old) =
                    (Revocations::parse(&document.text).map_err(refused)?, in_force.revocations(&registry)?);
                document.text =
                    new.text_keeping(&old.unwrap_or_default(), now_ms).map_err(refused)?.unwrap_or(document.text);
            }
            let flaw = document
                .flaw
                .take()
                .or_else(|| Some(format!("{}: {}", document.name, defined.flaw(&document.references)?)));
            match &flaw {
                // The nodes have had this text before, so none is too old for it.
                _ if was_in_force(&registry, &document)? => document.level = 0,
                Some(flaw) if !terms.is_restored => return Err(refused(flaw)),
                _ => {}
            }
            let (revision, result) = compare(&registry, &document, terms)?;
            let warnings = flaw.into_iter().chain(defined.warnings(&document.references, &config.tls.names));
            let warnings = warnings.chain(document.references.folders(&registry)?).collect();
            changes.push(ChangedDocument { document: document.name.clone(), revision, result, warnings });
            differing.extend((result != DocumentResult::Unchanged).then_some(document));
        }
        Ok::<_, HttpError>((changes, differing))
    })
    .await?;
    let result = DocumentResult::Deleted;
    changes.extend(deleted.iter().map(|name| ChangedDocument {
        document: name.clone(),
        revision: 0,
        result,
        warnings: Vec::new(),
    }));
    if terms.is_dry_run || (differing.is_empty() && deleted.is_empty()) {
        return Ok(changes);
    }
    super::require_level(node, differing.iter().map(|document| document.level).max().unwrap_or_default()).await?;
    let made: Vec<_> = changes.iter_mut().filter(|change| change.result != DocumentResult::Unchanged).collect();
    let condition = match (terms.expected, terms.unchanged_since, made.as_slice()) {
        (Some(expected), ..) => Some(DocumentCondition::At(expected)),
        (_, Some(_), [only]) if deleted.is_empty() => Some(DocumentCondition::At(only.revision)),
        // Below that level, a change since `compare` goes unnoticed.
        (_, since, _) => {
            since.filter(|_| node.consensus.level() >= level::UNCHANGED_SINCE).map(DocumentCondition::UnchangedSince)
        }
    };
    let revision = commit(node, differing, deleted, condition).await?;
    made.into_iter().for_each(|change| change.revision = revision);
    Ok(changes)
}

/// The revision of the version in force, 0 for none, and what applying the document would do. Blocks.
fn compare(registry: &Registry, document: &Document, terms: Terms) -> Result<(u64, DocumentResult), HttpError> {
    let name = &document.name;
    let (last_change, text) =
        registry.document_version(name, None)?.map_or((0, None), |(began, version)| (began, version.text));
    let current = if text.is_some() { last_change } else { 0 };
    // Earlier releases did not tell apply about the rules for retention.
    let is_complete = name.kind() != "retention" || registry.has_space_rules()?;
    if is_complete && text.as_ref() == Some(&document.text) && terms.expected.is_none_or(|expected| expected == current)
    {
        return Ok((current, DocumentResult::Unchanged));
    }
    if terms.unchanged_since.is_some_and(|since| last_change > since) {
        return Err(Refusal::DocumentChanged { name: name.clone(), current }.into());
    }
    Ok((current, if text.is_some() { DocumentResult::Changed } else { DocumentResult::Created }))
}

/// Whether the history of a document has this text. Blocks.
fn was_in_force(registry: &Registry, document: &Document) -> Result<bool, StorageError> {
    let mut before = None;
    while let Some((revision, version)) = registry.document_version(&document.name, before)? {
        if version.text.is_some_and(|text| document.repeats(&text)) {
            return Ok(true);
        }
        before = Some(revision);
    }
    Ok(false)
}

async fn changed(node: &Node, changes: Vec<ChangedDocument>) -> HttpResponse {
    let revision = changes.iter().map(|change| change.revision).max().unwrap_or_default();
    // Also if it is unchanged: that is how an operator asks again.
    let unconfirmed = match changes.iter().any(|change| change.document.kind() == "block") {
        true => node.consensus.wait_applied_everywhere(revision).await,
        false => Vec::new(),
    };
    at_revision(revision, Freshness::Current, &DocumentChanges { changes, unconfirmed })
}

/// The revision in the query of the request, or else the newest one.
async fn wanted_revision(node: &Node, request: &HttpRequest) -> Result<u64, HttpError> {
    let Some(text) = query(request, "revision") else { return Ok(node.consensus.applied_index()) };
    let revision = text.parse().map_err(|_| refused("revision must be a number"))?;
    past::wait_for(&node.oci, revision).await?;
    Ok(revision)
}

/// The text that was in force at a revision, with the revision at which it took effect.
pub(super) async fn text_at(
    node: &Node,
    name: &DocumentName,
    revision: u64,
) -> Result<Option<(u64, String)>, HttpError> {
    let (registry, name) = (node.consensus.registry().clone(), name.clone());
    let found = blocking_http(move || registry.document_at(&name, revision)).await?;
    Ok(found.and_then(|(began, version)| Some((began, version.text?))))
}

fn name(path: web::Path<(String, String)>) -> Result<DocumentName, HttpError> {
    let (kind, name) = path.into_inner();
    Ok(format!("{kind}/{name}").parse()?)
}

fn listed(document: DocumentName, (revision, version): (u64, DocumentVersion)) -> ListedVersion {
    let DocumentVersion { text, time_ms, actor } = version;
    ListedVersion { document, revision, time: rfc3339(time_ms), actor, deleted: text.is_none() }
}

pub(super) fn unknown(name: &DocumentName) -> HttpError {
    HttpError::not_found(Code::Unsupported, format!("there is no document {name}"))
}

pub(super) fn refused(reason: impl std::fmt::Display) -> HttpError {
    HttpError::bad_request(Code::Unsupported, reason.to_string())
}
