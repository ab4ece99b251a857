//! The HTTP API from which another site follows this one. Blobs come through the Distribution API.

use std::time::Duration;

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, get, post, put, web};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotilla_raft::json::Object;
use flotilla_raft::second_site::{FollowRole, Lead, PrimaryPosition, ReplicaIdentity};
use flotilla_raft::{DocumentKind, DocumentName, RepositoryName, level};
use flotilla_storage::{Digest, StorageError};
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::blocks::tags_that_have_left;
use super::documents::{refused, unavailable};
use super::require_level;
use super::routes::Routes;
use crate::documents::access::Permission;
use crate::documents::account_changes;
use crate::documents::block::Block;
use crate::documents::follow::scope;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::request::{client, query, query_all};
use crate::node::Node;
use crate::registry::oci::{content, past};
use crate::registry::other_clusters::contacts::{ReplicaContact, SILENT_AFTER};
#[cfg(test)]
use crate::registry::other_clusters::replicas::ReplicaReport;
use crate::registry::other_clusters::replicas::Replicas;
use crate::registry::view::{Handout, Item, Purpose, View};
use crate::second_site::offer::{Offer, depends_on_primary};
use crate::second_site::offered_documents::content_digest;
use crate::second_site::protocol::{
    EntryKey, FormerAnswers, FormerItems, NOBODY_LEADS, OfferedChanges, OfferedDocuments, OfferedInventory,
    OfferedManifest, OfferedRevocations, ReplicaQuery, SiteInfo, TEXTS_MAX, TOO_OLD,
};

/// The maximum size of a report, in bytes.
const REPORT_MAX: u64 = 32 << 20;

/// The maximum size of a question about former images and documents, in bytes.
const QUESTION_MAX: u64 = 2 << 20;

/// The memory to reserve for parsing a JSON body, as a multiple of its size.
const PARSE_MEMORY: usize = 4;

/// How long a request waits for changes while nothing is written.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// How long a request waits for changes if the revision has moved on without any for this replica.
const WAIT_BUSY: Duration = Duration::from_secs(1);

/// The shortest pause before a waiting request looks for changes again.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// A request of a replica that has passed [`check_request`].
struct ReplicaRequest {
    /// The part of this site that the replica asks for, and may read.
    offer: Offer,
    /// What the replica says about itself.
    asked: ReplicaQuery,
}

/// Registers the routes.
pub(crate) fn configure(routes: &mut impl Routes) {
    routes
        .service(describe_site)
        .service(give_way)
        .service(source_changes)
        .service(source_inventory)
        .service(source_manifest)
        .service(source_documents)
        .service(source_ended)
        .service(source_former)
        .service(source_report);
}

/// Checks the permissions of a replica, and that this is the cluster and the history that it has followed so far.
///
/// This needs a quorum, because a node that is cut off must not look up to date.
async fn check_request(node: &Node, request: &HttpRequest) -> Result<ReplicaRequest, HttpError> {
    let checked = check_request_at_any_level(node, request).await?;
    if checked.offer.level < level::FLOOR { Err(too_old()) } else { Ok(checked) }
}

fn too_old() -> HttpError {
    HttpError::conflict(format!("the site that asks {TOO_OLD}"))
}

/// As [`check_request`], but the replica may be too old for replication.
async fn check_request_at_any_level(node: &Node, request: &HttpRequest) -> Result<ReplicaRequest, HttpError> {
    let web::Query(asked) = web::Query::<ReplicaQuery>::from_query(request.query_string()).map_err(refused)?;
    let patterns = Vec::from_iter(asked.repositories.split(',').map(str::to_owned));
    let scope = scope(&patterns).map_err(refused)?;
    let view = View::of(request)?;
    let registry = view.followed(&scope)?;
    if asked.accounts && !view.client().may(Permission::FollowAccounts, None) {
        let message =
            format!("{} may not copy the accounts: that needs the permission follow-accounts", view.client().name());
        return Err(HttpError::forbidden(message));
    }

    node.consensus.read_barrier().await?;
    let restore = registry.restore()?;
    if restore.is_rehearsal {
        return Err(HttpError::unavailable("it is the rehearsal of a restore, so no site may follow it"));
    }
    // Roles, blocks and revoked secrets are right at every stage. With anything else, a replica would lose what is missing.
    let is_safe = ["/site", "/documents", "/ended"].iter().any(|route| request.path().ends_with(route));
    if restore.is_locked() || (restore.is_running() && !is_safe) {
        return Err(HttpError::unavailable("it is being restored from a backup"));
    }
    let offer = Offer {
        registry,
        upstreams: node.documents.upstreams(),
        scope,
        has_accounts: asked.accounts,
        level: asked.level.unwrap_or(0).min(node.consensus.level()),
    };

    let applied = node.consensus.applied_index();
    blocking_http(move || {
        let diverged = |message| HttpError::new(StatusCode::PRECONDITION_FAILED, Code::Denied, message);
        if asked.primary.is_some() && asked.primary != offer.registry.cluster_id()? {
            return Err(diverged("it is not the same cluster as before, or was restored from a backup"));
        }
        if offer.has_history(&asked, applied)? == Some(false) {
            return Err(diverged("its history has changed, so its disks must have been restored from a backup"));
        }
        Ok(ReplicaRequest { offer, asked })
    })
    .await
}

/// Describes the replica that has sent a request.
fn identity(request: &HttpRequest, offer: &Offer, asked: &ReplicaQuery) -> Result<ReplicaIdentity, HttpError> {
    let client = client(request)?;
    let account = client.name().to_string();
    Ok(ReplicaIdentity {
        cluster: asked.replica,
        account,
        groups: client.identity.groups.clone(),
        scope: offer.scope.clone(),
    })
}

/// Records in memory what a replica says about itself. Operators see it, but it never changes a role.
fn record_contact(node: &Node, request: &HttpRequest, offer: &Offer, asked: &ReplicaQuery) -> Result<(), HttpError> {
    let replica = identity(request, offer, asked)?;
    let key = Replicas::key(&replica);
    let mut contact = ReplicaContact {
        replica,
        revision: asked.reached,
        lag_seconds: asked.lag.unwrap_or(0),
        blocks_revision: asked.documents.unwrap_or(0),
        reported: asked.reported.unwrap_or(0),
        is_older: false,
    };
    // The requests of one replica may overtake each other, so these revisions never go back.
    if let Some(last) = node.maintenance.contacts().replica(&key).filter(|last| last.age < SILENT_AFTER) {
        contact.blocks_revision = contact.blocks_revision.max(last.contact.blocks_revision);
        contact.reported = contact.reported.max(last.contact.reported);
    }
    node.maintenance.contacts().hear_replica(key, contact);
    Ok(())
}

/// Reads and parses a JSON body of up to `limit` bytes. The second value reserves the memory for the parsed body until
/// it is dropped.
pub(super) async fn json_body<T: DeserializeOwned + Send + 'static>(
    node: &Node,
    request: &HttpRequest,
    payload: web::Payload,
    limit: u64,
) -> Result<(T, impl Sized + use<T>), HttpError> {
    let (body, _memory) = node.read_body(request, payload, limit).await?;
    let reserved = node.oci.memory_for(body.len() * PARSE_MEMORY).await?;
    let Object::<T>(value) = blocking_http(move || serde_json::from_slice(&body).map_err(refused)).await?;
    Ok((value, reserved))
}

/// For replicas: describes this site.
///
/// On all routes for replicas, 412 means that this is not the cluster or the history that the request names.
#[cfg_attr(test, utoipa::path(params(ReplicaQuery), responses((status = 200, body = SiteInfo))))]
#[get("/api/v1/source/site")]
async fn describe_site(node: web::Data<Node>, request: HttpRequest) -> Result<web::Json<SiteInfo>, HttpError> {
    let ReplicaRequest { offer, asked } = check_request_at_any_level(&node, &request).await?;
    let is_too_old = offer.level < level::FLOOR;
    if asked.lag.is_some() && !is_too_old {
        record_contact(&node, &request, &offer, &asked)?;
    }
    let revision = node.consensus.applied_index();
    let site = blocking_http(move || offer.site(&asked, revision)).await?;
    // A site that is too old must still learn of a take-over, or both would take pushes.
    if is_too_old && !site.claims_lead() { Err(too_old()) } else { Ok(web::Json(site)) }
}

/// For replicas: waits up to five seconds for the changes after a position. Without `documents`, it does not wait.
#[cfg_attr(test, utoipa::path(
    params(ReplicaQuery, ("asked" = Option<u64>, Query, description = "From the last response")),
    responses(
        (status = 200, body = OfferedChanges),
        (status = 409, description = "The site that asks is too old, or this site follows it"),
        (status = 410, description = "The changes are no longer kept"),
    )
))]
#[get("/api/v1/source/changes")]
async fn source_changes(node: web::Data<Node>, request: HttpRequest) -> Result<web::Json<OfferedChanges>, HttpError> {
    let ReplicaRequest { offer, asked } = check_request(&node, &request).await?;
    let began = Instant::now();
    let first = asked.position().ok_or_else(|| refused("revision is required"))?;
    record_contact(&node, &request, &offer, &asked)?;
    let known_report_request = query(&request, "asked").and_then(|text| text.parse().ok());

    let mut after = first;
    loop {
        let applied = node.consensus.applied_index();
        let now_ms = node.consensus.now_ms();
        let offer = offer.clone();
        let query = asked.clone();
        let found = blocking_http(move || changes_after(&offer, &query, after, applied, now_ms)).await?;

        let wait = if found.position.revision == first.revision { WAIT_MAX } else { WAIT_BUSY };
        let time_left = wait.saturating_sub(began.elapsed());
        let has_new_documents = Some(found.documents) != asked.documents;
        let has_new_terms = Some(found.terms.asked) != known_report_request || found.terms.waits_for_you();
        let has_news = !found.revisions.is_empty() || found.hands_over || has_new_documents || has_new_terms;
        if has_news || time_left.is_zero() {
            return Ok(web::Json(found));
        }

        after = found.position;
        tokio::time::sleep(LOOK_EVERY).await;
        let next = node.consensus.wait_applied(after.revision + 1, time_left);
        if node.readiness.stopping().run_until_cancelled(next).await.is_none() {
            return Ok(web::Json(found));
        }
    }
}

/// The response with the changes after a position, up to the revision `applied` at most. Does blocking I/O.
fn changes_after(
    offer: &Offer,
    asked: &ReplicaQuery,
    after: PrimaryPosition,
    applied: u64,
    now_ms: u64,
) -> Result<OfferedChanges, HttpError> {
    let records = offer.registry.follows()?;
    let relation = offer.relation(&records, asked.replica);
    let mut found = OfferedChanges {
        revisions: Vec::new(),
        position: after,
        documents: offer.documents_revision()?,
        now_ms,
        hands_over: false,
        terms: offer.terms(&records, asked, applied)?,
    };
    if found.terms.waits_for_you() {
        return Ok(found);
    }
    if relation.is_some_and(depends_on_primary) {
        return Err(HttpError::conflict(NOBODY_LEADS));
    }

    let page = offer.changes(after, applied)?;
    found.revisions = page.revisions;
    found.position = page.end;
    // This is checked afterwards, because changes may be forgotten while they are read.
    let floor = offer.registry.forgotten_until()?;
    if floor > after.revision {
        return Err(past::forgotten(after.revision, floor));
    }
    if offer.has_lost_cache(after.revision)? {
        return Err(HttpError::new(
            StatusCode::GONE,
            Code::Unsupported,
            "an upstream was removed: compare everything again",
        ));
    }

    // The replica may only accept a hand-over once it has been sent every change from before pushes were paused.
    found.hands_over = relation.is_some_and(|record| {
        record.role == FollowRole::HandingOver
            && record.since <= found.position.revision
            && record.scope.includes(&offer.scope)
    });
    Ok(found)
}

/// For replicas: lists the manifests and tags as they are now.
#[cfg_attr(test, utoipa::path(
    params(ReplicaQuery, ("after" = Option<String>, Query, description = "The last entry of the page before, as `REPOSITORY:TAG` or `REPOSITORY@DIGEST`")),
    responses((status = 200, body = OfferedInventory)),
))]
#[get("/api/v1/source/inventory")]
async fn source_inventory(
    node: web::Data<Node>,
    request: HttpRequest,
) -> Result<web::Json<OfferedInventory>, HttpError> {
    let offer = check_request(&node, &request).await?.offer;
    let text = query(&request, "after").unwrap_or_default();
    let after = match (text.split_once('@'), text.split_once(':')) {
        (Some((repository, digest)), _) => Some(EntryKey::of_manifest(repository.parse()?, digest.parse()?)),
        (None, Some((repository, tag))) => Some(EntryKey::of_tag(repository.parse()?, tag.parse()?)),
        (None, None) => None,
    };
    let entries = blocking_http(move || offer.inventory(after)).await?;
    Ok(web::Json(OfferedInventory { entries }))
}

/// For replicas: returns a manifest, even a blocked one or one that is only kept for history.
#[cfg_attr(test, utoipa::path(
    params(ReplicaQuery, ("repository" = String, Query), ("digest" = String, Query)),
    responses((status = 200, body = OfferedManifest), (status = 404, description = "It, or a part of it, is no longer kept")),
))]
#[get("/api/v1/source/manifest")]
async fn source_manifest(node: web::Data<Node>, request: HttpRequest) -> Result<web::Json<OfferedManifest>, HttpError> {
    let offer = check_request(&node, &request).await?.offer;
    let repository: RepositoryName = query(&request, "repository").unwrap_or_default().parse()?;
    let digest: Digest = query(&request, "digest").unwrap_or_default().parse()?;
    let unknown = || HttpError::manifest_unknown(digest);
    let repository = View::of(&request)?.followed_repository(&offer.scope, repository)?.ok_or_else(unknown)?;
    let name = repository.name().clone();
    let can_keep_private = offer.level >= level::PRIVATE_CACHES;
    let manifest = blocking_http(move || offer.manifest(&name, &digest)).await?.ok_or_else(unknown)?;
    // The replica would serve the image to anonymous clients, also after its upgrade.
    if manifest.is_private && !can_keep_private {
        return Err(HttpError::unavailable(format!(
            "{repository} has private images of a former cache: complete the upgrade of the replica site first"
        )));
    }
    let handout = repository.content(Item::KeptManifest(digest), Purpose::Download)?;
    let grant = handout.and_then(Handout::granted).ok_or_else(unknown)?;
    let content = STANDARD.encode(content::read(&node.oci, &grant).await?);
    Ok(web::Json(OfferedManifest { content, ..manifest }))
}

/// For replicas: lists the blocks and accounts, or returns the texts of some.
#[cfg_attr(test, utoipa::path(
    params(ReplicaQuery, ("name" = Option<String>, Query, description = "`KIND/NAME`. May be repeated 20 times")),
    responses((status = 200, body = OfferedDocuments)),
))]
#[get("/api/v1/source/documents")]
async fn source_documents(
    node: web::Data<Node>,
    request: HttpRequest,
) -> Result<web::Json<OfferedDocuments>, HttpError> {
    let offer = check_request(&node, &request).await?.offer;
    let names = query_all(&request, "name")
        .iter()
        .take(TEXTS_MAX)
        .map(|name| name.parse())
        .collect::<Result<Vec<DocumentName>, _>>()?;
    let consensus = node.consensus.clone();
    blocking_http(move || {
        let mut found = if names.is_empty() { listing(&offer)? } else { texts(&offer, names)? };
        // The mark must be no earlier than the documents. So it is taken after they were read, and includes an entry that
        // is still being applied.
        let revision = consensus.applied_index().max(offer.documents_revision()?);
        found.known = Some(offer.mark(revision)?);
        Ok::<_, StorageError>(web::Json(found))
    })
    .await
}

/// Lists all offered documents with their digests, but without their texts. Does blocking I/O.
fn listing(offer: &Offer) -> Result<OfferedDocuments, StorageError> {
    let mut keys = offer.scanner_keys()?;
    if offer.level < level::ONE_WRITER {
        keys.drop_imported();
    }
    let digests = offer.digests()?;
    let mut retention = digests.clone();
    retention.retain(|name, _| name.kind() == DocumentKind::Retention);
    Ok(OfferedDocuments {
        digests,
        sources: offer.sources()?,
        origins: offer.origins()?,
        retention: offer.has_accounts.then_some(retention),
        revocations: offer.registry.kind_revision(DocumentKind::Revocations)?,
        scanner_keys: Some(keys.fingerprints()),
        scanner: if offer.has_accounts { keys.text(offer.level).ok() } else { None },
        ..OfferedDocuments::default()
    })
}

/// Returns the texts of those named documents that are offered. Does blocking I/O.
fn texts(offer: &Offer, names: Vec<DocumentName>) -> Result<OfferedDocuments, StorageError> {
    let mut found = OfferedDocuments::default();
    for name in names {
        let Some(text) = offer.text(&name)? else { continue };
        found.digests.insert(name.clone(), content_digest(&name, &text));
        if name.kind() == DocumentKind::Block
            && let Ok(block) = Block::parse(&text)
        {
            let mut tags = tags_that_have_left(&offer.registry, &block)?;
            tags.retain(|tag| offer.scope.covers(tag.repository.as_str()));
            found.former_tags.insert(name.clone(), tags);
        }
        found.texts.insert(name, text);
    }
    Ok(found)
}

/// For replicas that copy the accounts: lists the revocations, and the fingerprints of the secrets that have been revoked.
#[cfg_attr(test, utoipa::path(
    params(ReplicaQuery, ("after" = Option<String>, Query, description = "The last account of the previous page")),
    responses((status = 200, body = OfferedRevocations)),
))]
#[get("/api/v1/source/ended")]
async fn source_ended(node: web::Data<Node>, request: HttpRequest) -> Result<web::Json<OfferedRevocations>, HttpError> {
    let offer = check_request(&node, &request).await?.offer;
    if !offer.has_accounts {
        return Err(refused("accounts must be true"));
    }
    account_changes::adopt(&node.consensus).await.map_err(unavailable)?;
    let after = query(&request, "after").unwrap_or_default().to_string();
    let records = account_changes::records_after(&node.consensus, after).await?;
    blocking_http(move || offer.revocations(records).map(web::Json)).await
}

/// For replicas: says which of their images and documents this site has had. It changes nothing.
#[cfg_attr(test, utoipa::path(params(ReplicaQuery), request_body = FormerItems, responses((status = 200, body = FormerAnswers))))]
#[post("/api/v1/source/former")]
async fn source_former(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<web::Json<FormerAnswers>, HttpError> {
    let offer = check_request(&node, &request).await?.offer;
    let (FormerItems { images, documents }, _memory) = json_body(&node, &request, payload, QUESTION_MAX).await?;
    blocking_http(move || {
        let images = images.iter().map(|image| offer.has_had_image(image)).collect::<Result<_, _>>()?;
        let documents =
            documents.iter().map(|(name, digest)| offer.has_had_document(name, *digest)).collect::<Result<_, _>>()?;
        Ok::<_, StorageError>(web::Json(FormerAnswers { images, documents }))
    })
    .await
}

/// For a replica that has taken over: stops pushes to the repositories that it has followed, until an administrator runs
/// `flotilla follow take-over` here. Each account can do this once.
#[cfg_attr(test, utoipa::path(
    params(ReplicaQuery, ("number" = u64, Query, description = "The number of the replica's take-over")),
    responses(
        (status = 204, description = "Pushes have stopped"),
        (status = 409, description = "A `follow` document decides this, or an administrator has overruled this account"),
    ),
))]
#[post("/api/v1/source/take-over")]
async fn give_way(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let ReplicaRequest { offer, asked } = check_request(&node, &request).await?;
    let number = query(&request, "number").and_then(|number| number.parse().ok());
    let lead = Lead {
        number: number.ok_or_else(|| refused("number must be that of a take-over"))?,
        is_take_over: true,
        time_ms: node.consensus.now_ms(),
        site: asked.replica,
        by: client(&request)?.name().to_string(),
    };
    require_level(&node, level::TAKE_OVER_NOTICES).await?;
    node.second_sites.give_way(offer, lead).await?;
    Ok(HttpResponse::NoContent().finish())
}

/// For replicas: reports what runs and what was pulled there. Retention spares these images for up to 30 days.
#[cfg_attr(test, utoipa::path(
    params(ReplicaQuery),
    request_body = ReplicaReport,
    responses((status = 204, description = "It is stored"), (status = 409, description = "There are too many replicas")),
))]
#[put("/api/v1/source/report")]
async fn source_report(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let ReplicaRequest { offer, asked } = check_request(&node, &request).await?;
    let (report, _memory) = json_body(&node, &request, payload, REPORT_MAX).await?;
    node.maintenance.replicas().receive(identity(&request, &offer, &asked)?, report).await?;
    record_contact(&node, &request, &offer, &asked)?;
    Ok(HttpResponse::NoContent().finish())
}
