//! The HTTP API for retention: which tags the rules delete.

use std::sync::Arc;

use actix_web::{HttpRequest, HttpResponse, get, post, web};
use flotilla_raft::DocumentName;
use serde::{Deserialize, Serialize};

use super::documents::{documents_or_none, owners, refused, retention_with};
use super::gc::{DeletionPause, deletion_pause};
use crate::access::fairness;
use crate::documents::Document;
use crate::documents::access::Permission;
use crate::documents::delegation::{has_teams, is_retention};
use crate::documents::retention::RetentionRules;
use crate::documents::teams::Paths;
use crate::http::error::HttpError;
use crate::http::freshness::Freshness;
use crate::http::request::{client, query_all};
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::registry::maintenance::{CollectError, Expired, FreedSpace};
use crate::trust::inspection::OldScans;
use crate::values::timestamp::rfc3339;

/// The maximum number of tags in a plan.
const PLAN_MAX: usize = 1000;

/// What owners see in the place of the Kubernetes clusters that do not report.
const UNNAMED_CLUSTER: &str = "(name withheld)";

/// The tags that no retention rule keeps.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RetentionPlan {
    /// Up to 1,000 of them.
    pub(crate) tags: Vec<RetentionTag>,
    pub(crate) total: u64,
    /// The approximate size of what only these tags need, in bytes. It is freed later: their images are kept for
    /// `garbage_grace`, then for the time of the history.
    pub(crate) frees_bytes: u64,
    /// When that is, and the room that it makes in quotas.
    pub(crate) frees: Option<FreedSpace>,
    /// Images that have no tag now, and are deleted by garbage collection. Up to 1,000 of them.
    pub(crate) untagged: Vec<RetentionImage>,
    pub(crate) untagged_total: u64,
    /// The time before which no tag is deleted because the rules are new, in RFC 3339 format. Null once it has passed, and
    /// in a preview.
    pub(crate) deletes_from: Option<String>,
    /// The manifests of scans that the rules under `scans` delete, as `REPOSITORY@DIGEST`. Up to 1,000 of them.
    #[serde(default)]
    pub(crate) scans: Vec<String>,
    #[serde(default)]
    pub(crate) scans_total: u64,
    /// Whether there may be more of them, because not all could be read in time.
    #[serde(default)]
    pub(crate) has_unread_scans: bool,
    /// The Kubernetes clusters that do not report. No tag or image is deleted until they do.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) silent_clusters: Vec<String>,
    /// The teams in whose paths nothing is deleted until an administrator confirms their rules.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) paused_teams: Vec<String>,
    /// What the rules apply to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) coverage: Option<RetentionCoverage>,
    /// Missing unless automatic deletions are paused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pause: Option<DeletionPause>,
}

/// What the retention rules for tags apply to.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RetentionCoverage {
    /// The number of rules.
    pub(crate) rules: u64,
    /// The number of repositories that they match, without those that follow another site.
    pub(crate) repositories: u64,
    /// Whether one of the rules has `keep_pulled`.
    #[serde(default)]
    pub(crate) keeps_pulled: bool,
}

/// A tag that no retention rule keeps.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RetentionTag {
    pub(crate) repository: String,
    pub(crate) tag: String,
    pub(crate) digest: String,
    /// When it last moved, in RFC 3339 format.
    pub(crate) moved_at: String,
    /// Why no rule keeps it.
    pub(crate) reason: String,
}

/// An image without a tag that a rule deletes.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RetentionImage {
    pub(crate) repository: String,
    pub(crate) digest: String,
    /// Since when it has no tag, in RFC 3339 format.
    pub(crate) untagged_since: String,
    /// When it will be deleted, in RFC 3339 format.
    pub(crate) due_at: String,
}

/// The result of applying the retention rules.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RetentionReport {
    /// The number of deleted tags.
    pub(crate) deleted: u64,
    /// The number of deleted scans.
    #[serde(default)]
    pub(crate) deleted_scans: u64,
    /// What the rules apply to; missing if a tag was deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) coverage: Option<RetentionCoverage>,
}

/// Lists the tags that no retention rule keeps. Owners without the permission `audit` get those in their paths.
#[cfg_attr(test, utoipa::path(responses((status = 200, body = RetentionPlan))))]
#[get("/api/v1/retention/plan")]
pub(super) async fn retention_plan(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    let revision = node.consensus.applied_index();
    let within = client(&request)?.confined_to(Permission::Audit).map(|teams| teams.paths());
    let rules = rules_for(&node, Vec::new(), Vec::new(), within.as_ref()).await?;
    let scans = node.inspector.old_scans(Some(rules.clone())).await?;
    let _turn = fairness::turn().await?;
    let expired = node.maintenance.expired_tags(PLAN_MAX, within.clone()).await;
    let expired = expired.map_err(|error| explained(error, within.as_ref()))?;
    Ok(at_revision(revision, freshness, &plan_of(&node, rules, expired, scans, within.as_ref()).await?))
}

/// Lists what these retention rules would delete. Applies nothing. Owners can try the documents of their teams.
#[cfg_attr(test, utoipa::path(
    params(("delete" = Option<String>, Query, description = "A document that is deleted at the same time. May be repeated. The body may then be `[]`")),
    request_body(content = String, content_type = "application/yaml", description = "Documents of the kind `retention`. Active ones with other names count, too"),
    responses((status = 200, body = RetentionPlan), (status = 400, description = "The document is invalid")),
))]
#[post("/api/v1/retention/preview")]
pub(super) async fn preview_retention(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let deleted =
        query_all(&request, "delete").iter().map(|name| name.parse()).collect::<Result<Vec<DocumentName>, _>>()?;
    let documents = documents_or_none(&node, &request, payload, !deleted.is_empty()).await?;
    if deleted.is_empty() && !documents.iter().any(|it| is_retention(&it.name) || has_teams(&it.name)) {
        return Err(refused("the body has no document with `kind: retention`"));
    }
    let freshness = node.catch_up().await?;
    let revision = node.consensus.applied_index();
    Ok(at_revision(revision, freshness, &preview(&node, &request, documents, deleted).await?))
}

/// What the rules would delete after a change of documents. An owner must be allowed to make that change.
async fn preview(
    node: &Node,
    request: &HttpRequest,
    documents: Vec<Document>,
    deleted: Vec<DocumentName>,
) -> Result<RetentionPlan, HttpError> {
    let teams = client(request)?.confined_to(Permission::Admin);
    if let Some(teams) = &teams {
        let documents = documents.clone();
        let deleted = deleted.clone();
        owners::ask(node, teams, move |ownership| Ok(ownership.check(&documents, &deleted)?)).await?;
    }
    plan_after(node, documents, deleted, teams.map(|teams| teams.paths()).as_ref()).await
}

/// What the rules would delete after a change of documents. The client must be allowed to know that for these paths.
async fn plan_after(
    node: &Node,
    documents: Vec<Document>,
    deleted: Vec<DocumentName>,
    within: Option<&Paths>,
) -> Result<RetentionPlan, HttpError> {
    let rules = rules_for(node, documents, deleted, within).await?;
    let scans = node.inspector.old_scans(Some(rules.clone())).await?;
    let _turn = fairness::turn().await?;
    let expired = node.maintenance.expired_if(rules.clone(), PLAN_MAX, true).await;
    plan_of(node, rules, expired.map_err(|error| explained(error, within))?, scans, within).await
}

/// The rules after a change of documents, and up to `limit` of the tags and of the images that they would delete. The client
/// must be allowed to know that for these paths.
pub(crate) async fn expired_after(
    node: &Node,
    documents: Vec<Document>,
    within: &Paths,
    limit: usize,
) -> Result<(Arc<RetentionRules>, Expired), HttpError> {
    let rules = rules_for(node, documents, Vec::new(), Some(within)).await?;
    let _turn = fairness::turn().await?;
    let expired = node.maintenance.expired_if(rules.clone(), limit, true).await;
    Ok((rules, expired.map_err(|error| explained(error, Some(within)))?))
}

/// Why there is no plan. Owners get no details, which name Kubernetes clusters and the documents of others.
fn explained(error: CollectError, within: Option<&Paths>) -> HttpError {
    match error {
        CollectError::Propose(_) | CollectError::Storage(_) => error.into(),
        _ if within.is_some() => HttpError::unavailable(
            "cannot tell what the rules keep, so nothing is deleted for now: ask an administrator",
        ),
        _ => error.into(),
    }
}

/// The rules after a change, for a plan of everything or of an owner's paths.
async fn rules_for(
    node: &Node,
    put: Vec<Document>,
    deleted: Vec<DocumentName>,
    within: Option<&Paths>,
) -> Result<Arc<RetentionRules>, HttpError> {
    let rules = retention_with(node, put, deleted).await;
    Ok(Arc::new(match within {
        Some(paths) => rules.map_err(owners::without_other_documents)?.within(paths.clone()),
        None => rules?,
    }))
}

async fn coverage_of(node: &Node, rules: Arc<RetentionRules>) -> Result<RetentionCoverage, HttpError> {
    let count = rules.count() as u64;
    let keeps_pulled = rules.keeps_pulled();
    let repositories = node.maintenance.covered_repositories(rules).await?;
    // The repositories of an owner may be covered by a wider rule.
    Ok(RetentionCoverage { rules: count.max(repositories.min(1)), repositories, keeps_pulled })
}

async fn plan_of(
    node: &Node,
    rules: Arc<RetentionRules>,
    expired: Expired,
    scans: OldScans,
    within: Option<&Paths>,
) -> Result<RetentionPlan, HttpError> {
    let mut silent_clusters = node.maintenance.reporters().silent().await?;
    if within.is_some() && !silent_clusters.is_empty() {
        silent_clusters = vec![UNNAMED_CLUSTER.to_owned()];
    }
    let is_visible = |paths: &Paths| within.is_none_or(|within| paths.iter().any(|path| within.covers(path)));
    let paused_teams =
        Vec::from_iter(rules.paused.iter().filter(|team| is_visible(&team.paths)).map(|team| team.name.clone()));
    let coverage = Some(coverage_of(node, rules).await?);
    let tags = expired.tags.into_iter().map(|one| RetentionTag {
        repository: one.repository.into(),
        tag: one.tag.to_string(),
        digest: one.digest.to_string(),
        moved_at: rfc3339(one.moved_ms),
        reason: one.reason.to_string(),
    });
    let untagged = expired.untagged.into_iter().map(|(repository, one)| RetentionImage {
        repository: repository.into(),
        digest: one.digest.to_string(),
        untagged_since: rfc3339(one.since_ms),
        due_at: rfc3339(one.due_ms),
    });
    Ok(RetentionPlan {
        tags: tags.collect(),
        total: expired.total,
        frees_bytes: expired.freed.bytes,
        frees: Some(expired.freed),
        untagged: untagged.collect(),
        untagged_total: expired.untagged_total,
        deletes_from: expired.notice_ends_ms.map(rfc3339),
        scans: scans
            .manifests
            .iter()
            .take(PLAN_MAX)
            .map(|(repository, digest)| format!("{repository}@{digest}"))
            .collect(),
        scans_total: scans.manifests.len() as u64,
        has_unread_scans: scans.is_incomplete,
        silent_clusters,
        paused_teams,
        coverage,
        pause: deletion_pause(node)?,
    })
}

/// Deletes the tags and scans that no retention rule keeps, without waiting for the leader to do it.
#[cfg_attr(test, utoipa::path(responses((status = 200, body = RetentionReport), (status = 503, description = "No quorum"))))]
#[post("/api/v1/retention/run")]
pub(super) async fn run_retention(node: web::Data<Node>) -> Result<HttpResponse, HttpError> {
    node.consensus.read_barrier().await?;
    let deleted = node.maintenance.delete_expired_tags().await?;
    let deleted_scans = node.inspector.delete_old_scans().await?;
    let mut report = RetentionReport { deleted, deleted_scans, coverage: None };
    if deleted == 0 {
        let rules = node.maintenance.current_rules().await?.content;
        report.coverage = Some(coverage_of(&node, rules).await?);
    }
    Ok(at_revision(node.consensus.applied_index(), Freshness::Current, &report))
}
