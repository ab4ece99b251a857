//! The HTTP API for documents. Settings and policies are applied, deleted, listed and rolled back in the same way.

mod applying;
pub(super) mod audit_notes;
mod copies;
pub(crate) mod declared;
pub(crate) mod editing;
mod file_warnings;
mod idle;
mod listing;
pub(super) mod owners;
mod preview;
pub(crate) mod robots;
mod sync;
pub(crate) mod unconfirmed;

use std::time::Duration;

use actix_web::http::header::{CONTENT_TYPE, ETAG};
use actix_web::{HttpMessage as _, HttpRequest, HttpResponse, delete, get, post, put, web};
use flotilla_raft::json::Object;
use flotilla_raft::{DocumentKind, DocumentName, DocumentVersion, WholeState as _};
use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};

use super::routes::Routes;
use crate::documents::access::Permission;
use crate::documents::account::is_account;
use crate::documents::merge::Origin;
pub(crate) use crate::documents::outcome::{ChangedDocument, DocumentResult};
pub(crate) use crate::documents::plan::Terms;
use crate::documents::revocations::shown_text;
use crate::documents::source::is_empty_list;
use crate::documents::teams::Teams;
use crate::documents::{CHANGE_MAX, Document, footprint, parse_stored};
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::request::{client, query};
use crate::http::revision::{self, answer, at_revision};
use crate::node::Node;
use crate::registry::oci::past;
use crate::registry::oci::restore::Restore;
use crate::registry::other_clusters::replicas::ReplicaStatus;
use crate::values::text;
use crate::values::timestamp::rfc3339;
pub(super) use applying::{change, put_on_terms, retention_with, unavailable};

/// The maximum size of the body of a rollback, in bytes.
pub(super) const ROLLBACK_MAX: u64 = 4096;

/// Tells the CLI of the previous release that a dry run has checked whether another pipeline uses the source.
const FLOTILLA_PRUNE_CHECK: &str = "flotilla-prune-check";

/// How long a change of a block waits for the sites that follow this one.
const REPLICAS_WITHIN: Duration = Duration::from_secs(4);

/// Registers the routes.
pub(crate) fn configure(routes: &mut impl Routes) {
    routes
        .service(listing::list_documents)
        .service(put_documents)
        .service(preview::preview_documents)
        .service(sync::sync_documents)
        .service(declared::apply_config_map)
        .service(get_document)
        .service(delete_document)
        .service(document_history)
        .service(roll_document_back)
        .service(robots::create_robot)
        .service(robots::renew_token);
}

/// Versions of documents.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct DocumentVersions {
    /// The revision that the list refers to.
    pub(crate) revision: u64,
    pub(crate) versions: Vec<ListedVersion>,
}

/// A version of a document.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ListedVersion {
    /// `KIND/NAME`
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) document: DocumentName,
    /// The revision at which it took effect.
    pub(crate) revision: u64,
    /// The time at which it took effect, in RFC 3339 format.
    pub(crate) time: String,
    /// The user who applied or deleted it.
    pub(crate) actor: String,
    /// Whether the document was deleted at this revision.
    pub(crate) deleted: bool,
    /// The document as it was written. Only in a list with `texts`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) text: Option<String>,
    /// In a list with `texts`: true for an account that the client may not read, and missing otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) withheld: bool,
}

/// The results of a change to documents.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct DocumentChanges {
    pub(crate) changes: Vec<ChangedDocument>,
    /// If a block is among them: the nodes that have not confirmed the change, and may not follow it yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) unconfirmed: Vec<String>,
    /// If a block is among them: the sites that follow this one, and have not confirmed the change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) unconfirmed_followers: Vec<ReplicaStatus>,
}

impl DocumentChanges {
    fn of(changes: Vec<ChangedDocument>) -> Self {
        Self { changes, unconfirmed: Vec::new(), unconfirmed_followers: Vec::new() }
    }

    /// The newest revision among the changes.
    pub(crate) fn revision(&self) -> u64 {
        self.changes.iter().map(|change| change.revision).max().unwrap_or_default()
    }
}

/// The version to restore.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct DocumentRollback {
    /// A revision at which the version was active.
    pub(crate) revision: u64,
}

/// Applies one or more documents: all of them or none. Other documents do not change. Passwords and tokens that have been revoked are
/// left out with a warning. Owners may apply the documents of their teams.
#[cfg_attr(test, utoipa::path(
    params(
        ("if-match" = Option<String>, Header, description = "Only change the documents if each has this `ETag`"),
        ("if-none-match" = Option<String>, Header, description = "`*`: only if none of the documents exists"),
        ("restore" = Option<bool>, Query,
            description = "The documents come from a backup: accept whatever was valid when it was made, and narrow no block"),
        ("widen" = Option<bool>, Query, 
            description = "A block keeps the digests and former tags of the active one, whenever that was changed: this overrides `unchanged_since`"),
        ("time_ms" = Option<u64>, Query,
            description = "With `restore`: the cluster is being restored, and the blocks among them were made at this time"),
        ("revive_secrets" = Option<bool>, Query, description = "Also apply passwords and tokens that have been revoked"),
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
))]
#[put("/api/v1/documents")]
async fn put_documents(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let expected = revision::expected(&request)?;
    let unchanged_since = unchanged_since(&request)?;
    let mut terms = Terms { unchanged_since, revives_secrets: revives(&request), ..Terms::at(expected) };
    if query(&request, "widen").is_some_and(|value| value == "true") {
        terms.origin = Origin::Blocking;
        terms.unchanged_since = None;
    }
    if let Some(made_ms) = Restore::of(&request)?.and_then(|restore| restore.time_ms) {
        terms.origin = Origin::Restore { made_ms };
    } else if query(&request, "restore").is_some_and(|value| value == "true") {
        terms.origin = Origin::Backup;
    }
    let documents = documents_in(&node, &request, payload).await?;
    Ok(respond(&editing::apply(&node, &request, documents, Vec::new(), terms).await?))
}

/// The teams to which the changes of a client are confined; `None` for an administrator.
fn owned(request: &HttpRequest) -> Result<Option<Teams>, HttpError> {
    Ok(client(request)?.confined_to(Permission::Admin))
}

fn revives(request: &HttpRequest) -> bool {
    query(request, "revive_secrets").is_some_and(|value| value == "true")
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

pub(super) async fn documents_or_none(
    node: &Node,
    request: &HttpRequest,
    payload: web::Payload,
    may_be_none: bool,
) -> Result<Vec<Document>, HttpError> {
    let body = node.read_body(request, payload, CHANGE_MAX as u64).await;
    let too_large = || format!("the documents have more than {CHANGE_MAX} bytes: apply them in several parts");
    let (body, _share) = body.map_err(|error| error.if_too_large(too_large))?;
    let memory = node.oci.memory_to_read(body.len()).await?;
    let is_form = request.content_type() == "application/x-www-form-urlencoded";
    let is_restored = Restore::of(request)?.is_some();
    let registry = node.consensus.registry().clone();
    let in_force = node.documents.clone();
    blocking_http(move || {
        let _memory = memory;
        let text = text::decode(&body).map_err(refused)?;
        if footprint::may_have_anchors(&text) && !is_restored {
            footprint::check_anchors(&text, &in_force.footprints(&registry)?).map_err(refused)?;
        }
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
#[cfg_attr(test, utoipa::path(
    params(
        ("kind" = String, Path),
        ("name" = String, Path, description = "`default` for settings"),
        ("revision" = Option<u64>, Query, description = "Return the version that was active at this revision"),
    ),
    responses(
        (status = 200, body = String, content_type = "application/yaml",
            description = "The document; `ETag` is its revision"),
        (status = 404, body = Object, description = "The document does not exist, or did not exist at this revision"),
    )
))]
#[get("/api/v1/documents/{kind}/{name}")]
async fn get_document(
    node: web::Data<Node>,
    request: HttpRequest,
    path: web::Path<(String, String)>,
) -> Result<HttpResponse, HttpError> {
    let name = name(path)?;
    let needed = if is_account(&name) { Permission::Admin } else { Permission::Audit };
    let teams = client(&request)?.confined_to(needed);
    if teams.as_ref().is_some_and(Teams::is_empty) {
        return Err(HttpError::forbidden("only administrators can read accounts"));
    }
    let freshness = node.catch_up().await?;
    let revision = wanted_revision(&node, &request).await?;
    let found = match teams {
        Some(teams) => owners::text_at(&node, &teams, &name, revision).await?,
        None => text_at(&node, &name, revision).await?,
    };
    let (began, text) = found.ok_or_else(|| freshness.missing(unknown(&name)))?;
    let mut answer = answer(began, freshness);
    answer.insert_header((ETAG, revision::etag(began))).insert_header((CONTENT_TYPE, "application/yaml"));
    Ok(answer.body(text))
}

/// Deletes a document. Deleted settings return to their defaults. A team's robot also leaves the rules of its team.
#[cfg_attr(test, utoipa::path(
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
))]
#[delete("/api/v1/documents/{kind}/{name}")]
async fn delete_document(
    node: web::Data<Node>,
    request: HttpRequest,
    path: web::Path<(String, String)>,
) -> Result<HttpResponse, HttpError> {
    let document = name(path)?;
    let terms = Terms::at(revision::expected(&request)?);
    let is_administrator = owned(&request)?.is_none();
    match document.kind() {
        DocumentKind::Scanner if is_administrator => {
            Err(refused("without this document, no scan would count: use `flotilla scanner retire-key`, or edit it"))
        }
        DocumentKind::Revocations if is_administrator => {
            node.consensus.read_barrier().await?;
            let (revision, _) = text_at(&node, &document, u64::MAX).await?.ok_or_else(|| unknown(&document))?;
            let reason = "revocations are permanent: the users can log in again and make new tokens".to_owned();
            Ok(changed(&node, &request, vec![ChangedDocument::skipped(document, revision, reason)]).await)
        }
        _ => Ok(respond(&editing::apply(&node, &request, Vec::new(), vec![document], terms).await?)),
    }
}

/// Lists the versions of a document, newest first.
#[cfg_attr(test, utoipa::path(
    params(("kind" = String, Path), ("name" = String, Path)),
    responses(
        (status = 200, body = DocumentVersions, description = "Up to 100 versions"),
        (status = 404, body = Object, description = "The document never existed, or its history is no longer kept"),
    )
))]
#[get("/api/v1/documents/{kind}/{name}/history")]
async fn document_history(
    node: web::Data<Node>,
    request: HttpRequest,
    path: web::Path<(String, String)>,
) -> Result<HttpResponse, HttpError> {
    let name = name(path)?;
    let freshness = node.catch_up().await?;
    let registry = node.consensus.registry().clone();
    let revision = node.consensus.applied_index();
    let wanted = name.clone();
    let teams = client(&request)?.confined_to(Permission::Audit);
    if let Some(teams) = &teams {
        owners::check_readable(&node, teams, &name).await?;
    }
    let mut versions = blocking_http(move || {
        let mut versions = Vec::new();
        let mut before = None;
        // Versions are read one by one, so that only one text is in memory at a time.
        while let Some(found) = registry.document_version(&wanted, before)? {
            before = Some(found.0);
            versions.push(listed(wanted.clone(), found));
        }
        Ok::<_, StorageError>(versions)
    })
    .await?;
    if let Some(teams) = &teams {
        versions = owners::listed(&node, teams, versions).await?;
    }
    if versions.is_empty() {
        return Err(freshness.missing(unknown(&name)));
    }
    Ok(at_revision(revision, freshness, &DocumentVersions { revision, versions }))
}

/// Restores the version of a document that was active at a revision. Passwords and tokens that have been revoked are left out with a
/// warning.
#[cfg_attr(test, utoipa::path(
    params(
        ("kind" = String, Path),
        ("name" = String, Path),
        ("if-match" = Option<String>, Header, description = "Only change the document if it has this `ETag`"),
        ("revive_secrets" = Option<bool>, Query, description = "Also apply passwords and tokens that have been revoked"),
    ),
    request_body(content = DocumentRollback),
    responses(
        (status = 200, body = DocumentChanges),
        (status = 404, body = Object, description = "It did not exist at this revision, or is no longer kept"),
        (status = 412, body = Object, description = "The document does not meet the condition"),
    )
))]
#[post("/api/v1/documents/{kind}/{name}/rollback")]
async fn roll_document_back(
    node: web::Data<Node>,
    request: HttpRequest,
    path: web::Path<(String, String)>,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let name = name(path)?;
    let expected = revision::expected(&request)?;
    let (body, _memory) = node.read_body(&request, payload, ROLLBACK_MAX).await?;
    let Object(DocumentRollback { revision }) = serde_json::from_slice(&body)
        .map_err(|error| refused(format_args!("expected {{\"revision\": N}}: {error}")))?;
    let terms = Terms { expected, revives_secrets: revives(&request), ..Terms::default() };
    Ok(respond(&editing::roll_back(&node, &request, &name, revision, terms).await?))
}

/// The response for documents that are in force now. It says which nodes cannot use their files.
async fn applied(node: &Node, request: &HttpRequest, mut changes: Vec<ChangedDocument>) -> HttpResponse {
    warn_of_nodes(node, &mut changes).await;
    idle::warn_of_idle(node, request, &mut changes).await;
    changed(node, request, changes).await
}

/// Adds the warnings about nodes that cannot use the files of documents, or may still accept revoked secrets.
async fn warn_of_nodes(node: &Node, changes: &mut [ChangedDocument]) {
    file_warnings::warn_of_files(node, changes).await;
    unconfirmed::warn_of_secrets(node, changes).await;
}

async fn changed(node: &Node, request: &HttpRequest, changes: Vec<ChangedDocument>) -> HttpResponse {
    respond(&concluded(node, request, changes).await)
}

fn respond(changes: &DocumentChanges) -> HttpResponse {
    at_revision(changes.revision(), Freshness::Current, changes)
}

/// Tells the audit log about changes, and waits for whatever has to follow them.
async fn concluded(node: &Node, request: &HttpRequest, mut changes: Vec<ChangedDocument>) -> DocumentChanges {
    audit_notes::results(node, request, &changes).await;
    for change in changes.iter_mut().filter(|change| change.document.kind() == DocumentKind::Follow) {
        change.warnings.extend(node.second_sites.await_effect(&change.document).await);
    }
    if changes.iter().any(|change| change.document.kind() == DocumentKind::Settings) {
        node.second_sites.await_caches().await;
    }
    let follows = node.second_sites.clone();
    let copies = blocking_http(move || follows.copies()).await.unwrap_or_default();
    for change in &mut changes {
        if change.result.is_made()
            && let Some(follow) = copies.get(&change.document)
        {
            change.warnings.push(format!(
                "{follow} copies this document, and will bring the other site's version back: change it there"
            ));
        }
    }
    let blocks = changes.iter().filter(|change| change.document.kind() == DocumentKind::Block);
    let last_block = blocks.map(|change| change.revision).max();
    let mut response = DocumentChanges::of(changes);
    // Also if it is unchanged: that is how an operator asks again.
    if let Some(last_block) = last_block {
        response.unconfirmed = node.consensus.wait_applied_everywhere(response.revision()).await;
        // A block that was skipped, or only planned, has no revision of its own.
        let made = last_block.min(node.consensus.registry().kind_revision(DocumentKind::Block).unwrap_or(last_block));
        response.unconfirmed_followers =
            node.maintenance.replicas().await_blocks(made, REPLICAS_WITHIN).await.unwrap_or_default();
    }
    response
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
    let registry = node.consensus.registry().clone();
    let name = name.clone();
    blocking_http(move || {
        let Some((began, version)) = registry.document_at(&name, revision)? else { return Ok(None) };
        let text =
            if name.kind() == DocumentKind::Revocations { shown_text(&registry, version.text)? } else { version.text };
        Ok::<_, StorageError>(text.map(|text| (began, text)))
    })
    .await
}

fn name(path: web::Path<(String, String)>) -> Result<DocumentName, HttpError> {
    let (kind, name) = path.into_inner();
    Ok(format!("{kind}/{name}").parse()?)
}

fn listed(document: DocumentName, (revision, version): (u64, DocumentVersion)) -> ListedVersion {
    let DocumentVersion { text, time_ms, actor, .. } = version;
    ListedVersion {
        document,
        revision,
        time: rfc3339(time_ms),
        actor,
        deleted: text.is_none(),
        text: None,
        withheld: false,
    }
}

pub(super) fn unknown(name: &DocumentName) -> HttpError {
    HttpError::not_found(Code::Unsupported, format!("there is no document {name}"))
}

pub(super) fn refused(reason: impl std::fmt::Display) -> HttpError {
    HttpError::bad_request(Code::Unsupported, reason.to_string())
}
