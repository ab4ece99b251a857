//! The HTTP API from which another site follows this one. Blobs come through the Distribution API.

use std::time::Duration;

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, get, web};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotilla_raft::follow::FollowRole;
use flotilla_raft::{DocumentName, RepositoryName, level};
use flotilla_storage::Digest;
use tokio::time::Instant;
use utoipa_actix_web::service_config::ServiceConfig;

use super::documents::refused;
use crate::documents::access::Permission;
use crate::documents::follow::scope;
use crate::follow::offer::{Offer, follows};
use crate::follow::protocol::{
    FollowerQuery, SiteInfo, SourceChanges, SourceDocuments, SourceInventory, SourceManifest, TEXTS_MAX,
};
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::request::{query, query_all};
use crate::http::view::{Handout, Item, Purpose, View};
use crate::node::Node;
use crate::oci::{content, past};

/// How long a request waits for changes, and for how long if there are some in other repositories.
const WAIT_MAX: Duration = Duration::from_secs(5);
const WAIT_BUSY: Duration = Duration::from_secs(1);

/// How often it looks for them at most.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Registers the routes.
pub(crate) fn configure(routes: &mut ServiceConfig<'_>) {
    routes
        .service(describe_site)
        .service(source_changes)
        .service(source_inventory)
        .service(source_manifest)
        .service(source_documents);
}

/// Checks what every request says. A node that is cut off must not look up to date, so this needs a quorum.
async fn offer(node: &Node, request: &HttpRequest) -> Result<(Offer, FollowerQuery), HttpError> {
    let web::Query(asked) = web::Query::<FollowerQuery>::from_query(request.query_string()).map_err(refused)?;
    let scope = scope(&Vec::from_iter(asked.repositories.split(',').map(str::to_owned))).map_err(refused)?;
    let view = View::of(request)?;
    let offer = Offer {
        registry: view.followed(&scope)?,
        upstreams: node.documents.upstreams(),
        scope,
        has_accounts: asked.accounts,
    };
    if asked.accounts && !view.client().may(Permission::FollowAccounts, None) {
        let message =
            format!("{} may not copy the accounts: that needs the permission follow-accounts", view.client().name());
        return Err(HttpError::new(StatusCode::FORBIDDEN, Code::Denied, message));
    }
    node.consensus.read_barrier().await?;
    if node.consensus.level() < level::FOLLOWS {
        return Err(HttpError::unavailable(
            "its upgrade to 0.14 is not complete: run `flotilla cluster upgrade` there",
        ));
    }
    let applied = node.consensus.applied_index();
    blocking_http(move || {
        let diverged = |message| HttpError::new(StatusCode::PRECONDITION_FAILED, Code::Denied, message);
        if asked.source.is_some() && asked.source != offer.registry.cluster_id()? {
            return Err(diverged("it is not the same cluster as before, or was restored from a backup"));
        }
        if let Some(known) = asked.position()
            && (known.revision > applied
                || ![0, known.changed_ms].contains(&offer.position(known.revision)?.changed_ms))
        {
            return Err(diverged("its history has changed, so its disks must have been restored from a backup"));
        }
        Ok((offer, asked))
    })
    .await
}

/// For followers: describes this site.
///
/// On all routes for followers, 412 means that this is not the cluster or the history that the request names.
#[utoipa::path(params(FollowerQuery), responses((status = 200, body = SiteInfo)))]
#[get("/api/v1/source/site")]
async fn describe_site(node: web::Data<Node>, request: HttpRequest) -> Result<web::Json<SiteInfo>, HttpError> {
    let (offer, asked) = offer(&node, &request).await?;
    let revision = node.consensus.applied_index();
    blocking_http(move || offer.site(asked.follower, revision).map(web::Json)).await
}

/// For followers: waits up to five seconds for the changes after a position.
#[utoipa::path(
    params(FollowerQuery, ("documents" = Option<u64>, Query, description = "From the last response. Without it, this does not wait")),
    responses(
        (status = 200, body = SourceChanges),
        (status = 409, description = "This site follows the one that asks"),
        (status = 410, description = "The changes are no longer kept"),
    )
)]
#[get("/api/v1/source/changes")]
async fn source_changes(node: web::Data<Node>, request: HttpRequest) -> Result<web::Json<SourceChanges>, HttpError> {
    let ((offer, asked), began) = (offer(&node, &request).await?, Instant::now());
    let first = asked.position().ok_or_else(|| refused("revision is required"))?;
    let (known, mut after) = (query(&request, "documents").and_then(|text| text.parse().ok()), first);
    loop {
        let (offer, applied, now_ms) = (offer.clone(), node.consensus.applied_index(), node.consensus.now_ms());
        let found = blocking_http(move || {
            let relation = offer.relation(asked.follower)?;
            if relation.as_ref().is_some_and(follows) {
                return Err(HttpError::conflict(
                    "it follows this site in turn: run `flotilla follow take-over` at one of the two",
                ));
            }
            let (revisions, position) = offer.changes(after, applied)?;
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
            let hands_over = relation.is_some_and(|it| {
                it.role == FollowRole::HandingOver && it.since <= position.revision && it.scope.includes(&offer.scope)
            });
            Ok(SourceChanges { revisions, position, documents: offer.documents_revision()?, now_ms, hands_over })
        });
        let found = found.await?;
        let left = if found.position.changed_ms == first.changed_ms { WAIT_MAX } else { WAIT_BUSY }
            .saturating_sub(began.elapsed());
        if !found.revisions.is_empty() || found.hands_over || Some(found.documents) != known || left.is_zero() {
            return Ok(web::Json(found));
        }
        after = found.position;
        tokio::time::sleep(LOOK_EVERY).await;
        if node
            .readiness
            .stopping()
            .run_until_cancelled(node.consensus.wait_applied(after.revision + 1, left))
            .await
            .is_none()
        {
            return Ok(web::Json(found));
        }
    }
}

/// For followers: lists the manifests and tags as they are now.
#[utoipa::path(
    params(FollowerQuery, ("after" = Option<String>, Query, description = "The last entry of the page before, as `REPOSITORY:TAG` or `REPOSITORY@DIGEST`")),
    responses((status = 200, body = SourceInventory)),
)]
#[get("/api/v1/source/inventory")]
async fn source_inventory(
    node: web::Data<Node>,
    request: HttpRequest,
) -> Result<web::Json<SourceInventory>, HttpError> {
    let (offer, _) = offer(&node, &request).await?;
    let text = query(&request, "after").unwrap_or_default();
    let after = match (text.split_once('@'), text.split_once(':')) {
        (Some((repository, digest)), _) => Some((repository.parse()?, None, Some(digest.parse()?))),
        (None, Some((repository, tag))) => Some((repository.parse()?, Some(tag.parse()?), None)),
        (None, None) => None,
    };
    Ok(web::Json(SourceInventory { entries: blocking_http(move || offer.inventory(after)).await? }))
}

/// For followers: returns a manifest, even a blocked one or one that is only kept for history.
#[utoipa::path(
    params(FollowerQuery, ("repository" = String, Query), ("digest" = String, Query)),
    responses((status = 200, body = SourceManifest), (status = 404, description = "It, or a part of it, is no longer kept")),
)]
#[get("/api/v1/source/manifest")]
async fn source_manifest(node: web::Data<Node>, request: HttpRequest) -> Result<web::Json<SourceManifest>, HttpError> {
    let (offer, _) = offer(&node, &request).await?;
    let repository: RepositoryName = query(&request, "repository").unwrap_or_default().parse()?;
    let digest: Digest = query(&request, "digest").unwrap_or_default().parse()?;
    let unknown = || HttpError::manifest_unknown(digest);
    let repository = View::of(&request)?.followed_repository(&offer.scope, repository)?.ok_or_else(unknown)?;
    let name = repository.name().clone();
    let (_, manifest) = blocking_http(move || offer.manifest(&name, &digest)).await?.ok_or_else(unknown)?;
    let handout = repository.content(Item::KeptManifest(digest), Purpose::Download)?;
    let grant = handout.and_then(Handout::granted).ok_or_else(unknown)?;
    let content = STANDARD.encode(content::read(&node.oci, &grant).await?);
    Ok(web::Json(SourceManifest { content, ..manifest }))
}

/// For followers: lists the blocks and accounts, or returns the texts of some.
#[utoipa::path(
    params(FollowerQuery, ("name" = Option<String>, Query, description = "`KIND/NAME`. May be repeated 20 times")),
    responses((status = 200, body = SourceDocuments)),
)]
#[get("/api/v1/source/documents")]
async fn source_documents(
    node: web::Data<Node>,
    request: HttpRequest,
) -> Result<web::Json<SourceDocuments>, HttpError> {
    let (offer, _) = offer(&node, &request).await?;
    let names = query_all(&request, "name")
        .iter()
        .take(TEXTS_MAX)
        .map(|name| name.parse())
        .collect::<Result<Vec<DocumentName>, _>>()?;
    blocking_http(move || {
        let mut found = SourceDocuments {
            digests: if names.is_empty() { offer.documents()? } else { [].into() },
            texts: [].into(),
        };
        for name in names {
            found.texts.extend(offer.text(&name)?.map(|text| (name, text)));
        }
        Ok::<_, HttpError>(web::Json(found))
    })
    .await
}
