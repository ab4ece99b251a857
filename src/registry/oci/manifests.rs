//! Manifests: push, pull and delete, by tag and by digest.

use std::time::Duration;

use actix_web::http::StatusCode;
use actix_web::http::header::{self, HeaderName, HeaderValue};
use actix_web::{HttpRequest, HttpResponse, web};
use bytes::Bytes;
use flotilla_raft::command::{INLINE_BODY_MAX, RestoreAction};
use flotilla_raft::{
    Answer, Body, Command, Condition, ManifestPut, ManifestRecord, Referrer, RepositoryName, Tag, level,
};
use flotilla_storage::{Algorithm, Digest};
use uuid::Uuid;

use super::content::{self, Content};
use super::extract::Reference;
use super::manifest_document::{ManifestDocument, ManifestSource};
use super::past::PastTag;
use super::restore::Restore;
use super::{DOCKER_CONTENT_DIGEST, Freshness, Oci, blocked, condition, counting, nesting, past, scans};
use crate::http::body::read_body;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::request::query_all;
use crate::http::{FLOTILLA_REVISION, checked, decimal};
use crate::registry::view::{Handout, Item, Purpose, Repository};

const OCI_SUBJECT: HeaderName = HeaderName::from_static("oci-subject");
const OCI_TAG: HeaderName = HeaderName::from_static("oci-tag");

/// How many platforms of a deleted index were left alone, because it is not known which images run.
pub(crate) const PLATFORMS_KEPT: HeaderName = HeaderName::from_static("flotilla-platforms-kept");

/// The most `tag` parameters of one PUT; the specification asks for ten.
const TAG_PARAMETERS_MAX: usize = 50;

/// How often a tag is looked up while its manifests keep being deleted.
const TAG_LOOKUP_ATTEMPTS: usize = 3;

/// The largest manifest, in bytes, that is hashed and parsed on the worker thread. Larger ones would delay other
/// requests.
const PARSE_INLINE_MAX: usize = 128 * 1024;

/// `GET` and `HEAD /v2/<name>/manifests/<reference>`
///
/// `Accept` is ignored, because a reference names one document.
pub(crate) async fn get(
    oci: &Oci,
    request: &HttpRequest,
    repository: &Repository,
    reference: &str,
) -> Result<HttpResponse, HttpError> {
    // A reference that cannot be a tag gets the same 404 as an unknown tag.
    let parsed = match Reference::parse(reference) {
        Ok(parsed) => parsed,
        Err(error) if reference.contains(':') => return Err(error),
        Err(_) => return Err(HttpError::manifest_unknown(reference)),
    };

    let mut response = HttpResponse::Ok();
    let (digest, handout, tag_revision) = match parsed {
        Reference::Tag(tag) => {
            let found = match past::revision(oci, request).await? {
                Some(revision) => by_tag_at(oci, repository, &tag, revision).await?,
                None => by_tag(oci, repository, &tag).await?,
            };
            if let Some(warning) = found.freshness.warning() {
                response.insert_header(warning);
            }
            (found.digest, found.handout, Some(found.revision))
        }
        Reference::Digest(digest) => {
            let found = oci.find(|| Ok(repository.content(Item::Manifest(digest), Purpose::Pull)?)).await?;
            (digest, found.ok_or_else(|| unknown(oci, reference))?, None)
        }
    };

    let Handout::Granted(grant) = handout else {
        return Err(Box::pin(blocked::refusal(oci, request, repository, digest)).await?);
    };
    response.insert_header((FLOTILLA_REVISION, decimal(tag_revision.unwrap_or(grant.revision()))));
    if !scans::is_from_scanner(request) {
        oci.maintenance.pulls().note(repository.name(), &digest);
        counting::count(oci, request, repository, digest)?;
    }
    content::send(oci, request, response, &grant).await
}

/// The manifest that a tag points at.
struct TaggedManifest {
    digest: Digest,
    handout: Handout,
    /// The revision at which the tag began to point at the manifest.
    revision: u64,
    freshness: Freshness,
}

/// Looks up the current manifest of a tag.
async fn by_tag(oci: &Oci, repository: &Repository, tag: &Tag) -> Result<TaggedManifest, HttpError> {
    let freshness = oci.catch_up().await?;
    // Between the two lookups, the tag may move and its old manifest may be deleted. The next attempt finds the new
    // one.
    for _ in 0..TAG_LOOKUP_ATTEMPTS {
        let Some(found) = repository.tag(tag)? else { break };
        if let Some(handout) = repository.content(Item::Manifest(found.digest), Purpose::Pull)? {
            return Ok(TaggedManifest { digest: found.digest, handout, revision: found.revision, freshness });
        }
    }
    Err(freshness.missing(unknown(oci, tag)))
}

/// The manifest of a tag at an earlier revision. A manifest that was deleted since is kept for as long as the revision
/// can be read.
async fn by_tag_at(oci: &Oci, repository: &Repository, tag: &Tag, revision: u64) -> Result<TaggedManifest, HttpError> {
    let absent = || past::tag_did_not_exist(repository, tag, revision).revision(revision);
    let PastTag { began, digest } = past::tag_at(oci, repository, tag, revision).await?.ok_or_else(absent)?;
    let handout = repository.content(Item::KeptManifest(digest), Purpose::Pull)?.ok_or_else(|| unknown(oci, digest))?;
    Ok(TaggedManifest { digest, handout, revision: began, freshness: Freshness::Current })
}

fn unknown(oci: &Oci, reference: impl std::fmt::Display) -> HttpError {
    HttpError::manifest_unknown(reference).revision(oci.consensus.applied_index())
}

/// `PUT /v2/<name>/manifests/<reference>`
pub(crate) async fn put(
    oci: &Oci,
    request: &HttpRequest,
    repository: RepositoryName,
    reference: &str,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let reference = Reference::parse(reference)?;
    let tags = match &reference {
        Reference::Tag(tag) => vec![tag.clone()],
        Reference::Digest(_) => tag_parameters(request)?,
    };
    let condition = condition::of(request)?;
    if condition.is_some() && tags.is_empty() {
        return Err(HttpError::bad_request(Code::Unsupported, "conditions apply to tags, but this request sets none"));
    }
    let content_type = match request.headers().get(header::CONTENT_TYPE).map(HeaderValue::to_str) {
        None => None,
        Some(Ok(text)) => Some(text.to_owned()),
        Some(Err(_)) => return Err(invalid("Content-Type is not ASCII")),
    };

    oci.blobs.require_room().await?;
    let limit = oci.config.max_manifest_size.as_u64();
    let pause = oci.config.body_timeout;
    let mut memory = oci.bodies.share();
    let too_large =
        || format!("a manifest may have at most {limit} bytes; an administrator can raise `max_manifest_size`");
    let bytes =
        read_body(request, payload, limit, pause, &mut memory).await.map_err(|error| error.if_too_large(too_large))?;
    let restore = Restore::of(request)?;
    let source = if restore.is_some() { ManifestSource::Served } else { ManifestSource::Pushed };
    let (digest, document) = verify_and_parse(oci, &reference, source, content_type, bytes.clone()).await?;

    let put = ManifestPut { tags: tags.clone(), condition, ..manifest_put(&repository, digest, &bytes, document) };
    let subject = put.subject;
    nesting::check(request, &put).await?;
    scans::check(&put, &bytes)?;
    let warning = blocked::warning(oci, &digest, &put.manifests).await?;
    oci.blobs.make_room(&repository, &digest, put.size).await?;

    let restore = restore.unwrap_or_default();
    let target = Repository::of(request)?;
    let is_known = target.manifest(&digest)?.is_some();
    let read_before = counting::read_for_push(&target, &put)?;
    let requester = counting::requester(request)?;
    let stored = propose(oci, put, &bytes, |put| store_command(put, restore)).await?;
    stored.result.map_err(|refusal| HttpError::from(refusal).revision(stored.revision))?;
    oci.body_cache.put(digest, bytes);
    oci.maintenance.pulls().tally().take_back(&repository, &read_before, &requester);
    // For retention, pushing a known manifest again counts as a pull. A new manifest already has the time of its push.
    if is_known {
        oci.maintenance.pulls().note(&repository, &digest);
    }

    let mut response = HttpResponse::Created();
    response.insert_header((header::LOCATION, checked(format_args!("/v2/{repository}/manifests/{digest}"))));
    response.insert_header((DOCKER_CONTENT_DIGEST, checked(digest)));
    response.insert_header((FLOTILLA_REVISION, decimal(stored.revision)));
    if let Some(subject) = subject {
        response.insert_header((OCI_SUBJECT, checked(subject)));
    }
    if let Some(warning) = warning {
        response.insert_header((header::WARNING, warning));
    }
    if matches!(reference, Reference::Digest(_)) {
        for tag in &tags {
            response.append_header((OCI_TAG, checked(tag)));
        }
    }
    Ok(response.finish())
}

/// Describes a manifest for the command that stores it, without tags. [`propose`] sets the body.
fn manifest_put(repository: &RepositoryName, digest: Digest, bytes: &Bytes, document: ManifestDocument) -> ManifestPut {
    ManifestPut {
        repository: repository.clone(),
        digest,
        media_type: document.media_type,
        size: bytes.len() as u64,
        body: Body::Inline(Bytes::new()),
        tags: Vec::new(),
        blobs: document.blobs,
        manifests: document.manifests,
        either: document.either,
        subject: document.subject,
        artifact_type: document.artifact_type,
        annotations: document.annotations,
        condition: None,
        mentions: document.mentions,
    }
}

/// Reads the bytes of a manifest, even if it is blocked or only kept for history. The bytes are for the node's own use:
/// content for a client comes from [`Repository::content`].
///
/// # Errors
/// 503 if no node that has the bytes can be reached.
pub(crate) async fn bytes(oci: &Oci, digest: &Digest, record: &ManifestRecord) -> Result<Bytes, HttpError> {
    let content =
        Content { digest: *digest, size: record.size, is_inline: record.inline, media_type: "", cache_file: false };
    content.read(oci).await
}

/// How long to wait until this node has applied a manifest that it stored.
pub(super) const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Where a manifest comes from if no client pushes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ManifestOrigin {
    /// This registry: its history, or another repository.
    Registry,
    /// Another registry, where it can be fetched again.
    Upstream,
}

/// Stores a manifest that no client pushes. If a tag is given and meets its condition, points it at the manifest.
pub(crate) async fn store(
    oci: &Oci,
    repository: &RepositoryName,
    tag: Option<(Tag, Condition)>,
    digest: Digest,
    media_type: Option<String>,
    bytes: Bytes,
    origin: ManifestOrigin,
) -> Result<(), HttpError> {
    let (_, document) =
        verify_and_parse(oci, &Reference::Digest(digest), ManifestSource::Served, media_type, bytes.clone()).await?;
    let mut put = manifest_put(repository, digest, &bytes, document);
    if let Some((tag, condition)) = tag {
        put.tags = vec![tag];
        put.condition = Some(condition);
    }

    let restore = Restore { is_fetched: origin == ManifestOrigin::Upstream, ..Restore::default() };
    let stored = propose(oci, put, &bytes, |put| store_command(put, restore)).await?;
    // Until the manifest is applied here, the next client would make this node fetch it again.
    oci.consensus.wait_applied(stored.revision, APPLY_TIMEOUT).await;
    stored.result.map(drop).map_err(|refusal| HttpError::from(refusal).revision(stored.revision))
}

/// Parses a stored manifest, and returns its entry for a list of referrers.
pub(super) async fn as_referrer(oci: &Oci, digest: &Digest, record: &ManifestRecord) -> Result<Referrer, HttpError> {
    let bytes = bytes(oci, digest, record).await?;
    let media_type = Some(record.media_type.clone());
    let (_, document) =
        verify_and_parse(oci, &Reference::Digest(*digest), ManifestSource::Served, media_type, bytes).await?;
    Ok(Referrer {
        media_type: document.media_type,
        size: record.size,
        artifact_type: document.artifact_type,
        annotations: document.annotations,
    })
}

/// Verifies a manifest of another site, and stores it with the command that `command` makes.
///
/// # Errors
/// The manifest is invalid, or cannot be stored or proposed. A refusal is not an error: the [`Answer`] contains it.
pub(crate) async fn store_with(
    oci: &Oci,
    repository: &RepositoryName,
    digest: Digest,
    media_type: String,
    bytes: Bytes,
    command: impl Fn(Box<ManifestPut>) -> Command,
) -> Result<Answer, HttpError> {
    let (_, document) =
        verify_and_parse(oci, &Reference::Digest(digest), ManifestSource::Served, Some(media_type), bytes.clone())
            .await?;
    propose(oci, manifest_put(repository, digest, &bytes, document), &bytes, command).await
}

/// The tags that a PUT by digest also sets (specification, end-7b).
fn tag_parameters(request: &HttpRequest) -> Result<Vec<Tag>, HttpError> {
    let values = query_all(request, "tag");
    if values.len() > TAG_PARAMETERS_MAX {
        let message = format!("at most {TAG_PARAMETERS_MAX} tags in one request");
        return Err(HttpError::new(StatusCode::URI_TOO_LONG, Code::ManifestInvalid, message));
    }
    let mut tags = Vec::with_capacity(values.len());
    for value in values {
        let tag: Tag = value.parse()?;
        if !tags.contains(&tag) {
            tags.push(tag);
        }
    }
    Ok(tags)
}

/// Checks the bytes against their reference, and reads what the log needs of them.
async fn verify_and_parse(
    oci: &Oci,
    reference: &Reference,
    source: ManifestSource,
    content_type: Option<String>,
    bytes: Bytes,
) -> Result<(Digest, ManifestDocument), HttpError> {
    let named = match reference {
        Reference::Tag(_) => None,
        Reference::Digest(digest) => Some(*digest),
    };
    let size = bytes.len();
    let abridges = Referrer::is_large(size as u64) && oci.consensus.level() >= level::LARGE_REFERRERS;
    let parse = move || {
        let algorithm = named.map_or(Algorithm::Sha256, |digest| digest.algorithm());
        let digest = Digest::of(algorithm, &bytes);
        if named.is_some_and(|named| named != digest) {
            return Err(HttpError::bad_request(
                Code::DigestInvalid,
                format!("the digest does not match: the body has {digest}"),
            ));
        }
        let mut document = ManifestDocument::parse_from(source, content_type.as_deref(), &bytes).map_err(invalid)?;
        if abridges {
            document.annotations = document.annotations.abridged();
        }
        Ok((digest, document))
    };
    if size <= PARSE_INLINE_MAX {
        return parse();
    }

    let memory = oci.memory_to_read(size).await?;
    blocking_http(move || {
        let _memory = memory;
        parse()
    })
    .await
}

fn invalid(reason: impl std::fmt::Display) -> HttpError {
    HttpError::bad_request(Code::ManifestInvalid, format!("the manifest is not valid: {reason}"))
}

/// Chooses the command that stores a manifest.
fn store_command(put: Box<ManifestPut>, restore: Restore) -> Command {
    let Restore { is_fetched, is_partial, time_ms } = restore;
    if let Some(time_ms) = time_ms {
        Command::Restore(Box::new(RestoreAction::Manifest { put, time_ms, is_fetched, is_partial }))
    } else if is_partial {
        Command::RestorePartialManifest { put, is_fetched }
    } else if is_fetched {
        Command::FetchManifest(put)
    } else {
        Command::PutManifest(put)
    }
}

/// Stores the bytes first, then proposes the manifest.
async fn propose(
    oci: &Oci,
    put: ManifestPut,
    bytes: &Bytes,
    command: impl Fn(Box<ManifestPut>) -> Command,
) -> Result<Answer, HttpError> {
    let with_body = |body| {
        let command = command(Box::new(ManifestPut { body, ..put.clone() }));
        async { Ok(oci.consensus.propose(Uuid::new_v4(), command).await?) }
    };
    if put.size <= INLINE_BODY_MAX {
        return with_body(Body::Inline(bytes.clone())).await;
    }
    oci.blobs.store(&put.repository, bytes.clone(), &put.digest).await?.commit(with_body).await
}

/// `DELETE /v2/<name>/manifests/<reference>`: by tag, deletes only the tag; by digest, deletes the manifest, all its
/// tags, and the platforms that nothing else needs.
pub(crate) async fn delete(
    oci: &Oci,
    request: &HttpRequest,
    repository: &Repository,
    reference: &str,
) -> Result<HttpResponse, HttpError> {
    let condition = condition::of(request)?;
    let name = repository.name().clone();
    let command = match Reference::parse(reference) {
        Ok(Reference::Tag(tag)) => Command::DeleteTag { repository: name, tag, condition },
        Ok(Reference::Digest(_)) if condition.is_some() => {
            return Err(HttpError::bad_request(Code::Unsupported, "conditions apply to tags, not to manifests"));
        }
        Ok(Reference::Digest(digest)) => return delete_image(oci, repository, digest).await,
        Err(error) if reference.contains(':') => return Err(error),
        Err(_) => return Err(unknown(oci, reference)),
    };
    oci.remove(repository, command).await
}

async fn delete_image(oci: &Oci, repository: &Repository, digest: Digest) -> Result<HttpResponse, HttpError> {
    oci.check_deletable(repository, Some(digest)).await?;
    // Many clients delete an index, and then each of its platforms.
    if repository.was_deleted_with_index(&digest)? {
        return Ok(HttpResponse::Accepted()
            .insert_header((FLOTILLA_REVISION, decimal(oci.consensus.applied_index())))
            .finish());
    }
    let command = Command::DeleteManifest { repository: repository.name().clone(), digest };
    let mut response = oci.remove(repository, command).await?;
    let kept = oci.delete_platforms(repository, vec![digest]).await?;
    if kept > 0 {
        response.headers_mut().insert(PLATFORMS_KEPT, decimal(kept as u64));
    }
    Ok(response)
}
