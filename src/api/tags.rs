//! The HTTP API for the history of a tag, and for rollbacks.

use actix_web::http::header::LINK;
use actix_web::{HttpMessage as _, HttpRequest, HttpResponse, get, post, web};
use flotilla_raft::json::Object;
use flotilla_raft::{Condition, Tag};
use serde::{Deserialize, Serialize};

use super::propose;
use crate::access::audit::{AuditOperation, AuditVerb};
use crate::http::checked;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::operations::OperationNotes;
use crate::http::record::HandlerNotes;
use crate::http::request::{client, query};
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::registry::oci::condition;
use crate::registry::oci::rollback::{self, MovedTag, RestorableTag};
use crate::registry::view::Repository;
use crate::values::timestamp::rfc3339;

/// The maximum number of versions in a page.
const PAGE_MAX: usize = 1000;

/// The maximum size of a request body, in bytes.
const BODY_MAX: u64 = 4096;

/// The history of a tag.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct TagHistory {
    /// The versions of the tag, newest first.
    pub(crate) history: Vec<TagVersion>,
}

/// A version of a tag.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct TagVersion {
    /// The revision of the change.
    pub(crate) revision: u64,
    /// The manifest; null if the tag was deleted.
    pub(crate) digest: Option<String>,
    /// The time of the change, in RFC 3339 format.
    pub(crate) time: String,
    /// The user who made the change. Empty for clients that have not logged in.
    pub(crate) actor: String,
}

/// Lists what a tag pointed at, newest first.
#[cfg_attr(test, utoipa::path(
    params(
        ("repository" = String, Path, description = "The repository; may contain slashes"),
        ("tag" = String, Path),
        ("before" = Option<u64>, Query, description = "Only list versions from before this revision"),
    ),
    responses(
        (status = 200, body = TagHistory, description = "The history; `Link` refers to the next page"),
        (status = 404, description = "The tag never existed"),
    )
))]
#[get("/api/v1/repositories/{repository:.+}/tags/{tag}/history")]
pub(super) async fn tag_history(
    node: web::Data<Node>,
    request: HttpRequest,
    path: web::Path<(String, String)>,
) -> Result<HttpResponse, HttpError> {
    let (repository, tag) = parsed(&request, path)?;
    let refused = |_| HttpError::bad_request(Code::Unsupported, "before must be a revision");
    let before = query(&request, "before").map(|text| text.parse().map_err(refused)).transpose()?;

    let is_anonymous = client(&request)?.is_anonymous();
    let freshness = node.catch_up().await?;
    let revision = node.consensus.applied_index();
    let read = repository.clone();
    let wanted = tag.clone();
    // Read one more than the limit, to find out whether there are more.
    let mut versions = blocking_http(move || read.tag_history(&wanted, before, PAGE_MAX + 1)).await?;
    if versions.is_empty() && before.is_none() {
        let message = format!("tag {repository}:{tag} does not exist");
        return Err(freshness.missing(HttpError::not_found(Code::ManifestUnknown, message)));
    }

    let has_more = versions.len() > PAGE_MAX;
    versions.truncate(PAGE_MAX);
    let last = if has_more { versions.last() } else { None };
    let next = last.map(|(last, _)| {
        checked(format_args!("</api/v1/repositories/{repository}/tags/{tag}/history?before={last}>; rel=\"next\""))
    });
    let version = |(revision, version): (u64, flotilla_raft::TagVersion)| TagVersion {
        revision,
        digest: version.digest.map(|digest| digest.to_string()),
        time: rfc3339(version.time_ms),
        // Names may be e-mail addresses.
        actor: if is_anonymous { String::new() } else { version.actor },
    };
    let mut answer =
        at_revision(revision, freshness, &TagHistory { history: versions.into_iter().map(version).collect() });
    if let Some(next) = next {
        answer.headers_mut().insert(LINK, next);
    }
    Ok(answer)
}

/// The version to return to.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Rollback {
    /// The tag will point at the same manifest as at this revision.
    pub(crate) revision: u64,
}

/// The result of a rollback.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RolledBack {
    /// The revision of the change.
    pub(crate) revision: u64,
    /// The manifest that the tag points at now.
    pub(crate) digest: String,
    /// Says if the image is blocked, or retention may delete the tag again. The words may change with any release.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
}

/// Points a tag at the same manifest as at an earlier revision. If its image was deleted since, it is restored.
///
/// A rollback that is refused changes nothing.
#[cfg_attr(test, utoipa::path(
    params(
        ("repository" = String, Path, description = "The repository; may contain slashes"),
        ("tag" = String, Path),
        ("if-match" = Option<String>, Header, description = "Only if the tag points at this digest, in double quotes"),
    ),
    request_body = Rollback,
    responses(
        (status = 200, body = RolledBack, description = "The tag has been changed"),
        (status = 403, description = "The tag is immutable, the image exceeds a quota, or the repository belongs to an upstream"),
        (status = 404, description = "The tag did not exist then, or its image is no longer kept"),
        (status = 410, description = "The revision is no longer kept"),
        (status = 412, description = "The tag points at another manifest, whose digest is in `ETag`"),
    )
))]
#[post("/api/v1/repositories/{repository:.+}/tags/{tag}/rollback")]
pub(super) async fn roll_back_tag(
    node: web::Data<Node>,
    request: HttpRequest,
    path: web::Path<(String, String)>,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let (repository, tag) = parsed(&request, path)?;
    let condition = condition::of(&request)?;
    let (body, _memory) = node.read_body(&request, payload, BODY_MAX).await?;
    let Object(Rollback { revision }) = serde_json::from_slice(&body)
        .map_err(|error| HttpError::bad_request(Code::Unsupported, format!("expected {{\"revision\": N}}: {error}")))?;
    let MovedTag { revision, digest, warnings } =
        roll_back(&node, &request, &repository, tag, revision, condition).await?;
    let done = RolledBack { revision, digest: digest.to_string(), warnings };
    Ok(at_revision(revision, Freshness::Current, &done))
}

/// Points a tag at the same manifest as at a revision. The route must need the permission `manage` for the repository.
pub(crate) async fn roll_back(
    node: &Node,
    request: &HttpRequest,
    repository: &Repository,
    tag: Tag,
    revision: u64,
    condition: Option<Condition>,
) -> Result<MovedTag, HttpError> {
    let name = format!("{repository}:{tag}");
    let operation =
        AuditOperation { to_revision: Some(revision), ..AuditOperation::new(AuditVerb::RollBackTag, &name) };
    request.extensions_mut().insert(HandlerNotes { also: vec![name], ..HandlerNotes::default() });
    OperationNotes::of(request).set([operation.clone()]);
    node.fetcher.check_push(repository.name())?;
    let moved = rollback::roll_back(&node.oci, repository, tag, revision, condition).await?;
    OperationNotes::of(request).set([operation.with_manifest(moved.digest)]);
    Ok(moved)
}

/// Restores deleted tags with their images, all or none, and returns the revision. Each tag keeps its place in the order
/// of pushes. The route must need the permission `manage` for the repository.
pub(crate) async fn restore_tags(
    node: &Node,
    request: &HttpRequest,
    repository: &Repository,
    tags: Vec<RestorableTag>,
) -> Result<u64, HttpError> {
    let mut also = Vec::new();
    let mut operations = Vec::new();
    for RestorableTag { tag, digest, revision } in &tags {
        let name = format!("{repository}:{tag}");
        // The command line restores one tag with a rollback, and several with a transaction.
        let operation = if tags.len() == 1 {
            AuditOperation { to_revision: Some(*revision), ..AuditOperation::new(AuditVerb::RollBackTag, &name) }
        } else {
            AuditOperation::new(AuditVerb::SetTag, &name)
        };
        operations.push(operation.with_manifest(digest));
        also.push(name);
    }
    request.extensions_mut().insert(HandlerNotes { also, ..HandlerNotes::default() });
    OperationNotes::of(request).set(operations);
    node.fetcher.check_push(repository.name())?;
    let command = rollback::restoration(&node.oci, repository, tags).await?;
    propose(node, command).await
}

fn parsed(request: &HttpRequest, path: web::Path<(String, String)>) -> Result<(Repository, Tag), HttpError> {
    let (_, tag) = path.into_inner();
    Ok((Repository::of(request)?, tag.parse()?))
}
