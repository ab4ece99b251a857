//! The state of a restore, and the steps that `flotilla import` reports (docs/adr/0037).

use actix_web::{HttpRequest, HttpResponse, delete, get, post, web};
use flotilla_raft::command::{RestoreAction, RestoreStart, RestoreStep};
use flotilla_raft::restore::{BackupId, RestoreStage};
use flotilla_raft::second_site::{HistoryMark, PrimaryPosition};
use flotilla_raft::{Command, RepositoryName, WholeState as _};
use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::documents::{change, refused};
use super::source::json_body;
use crate::http::error::{HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::request::query;
use crate::node::Node;
use crate::node::auditing::Auditing;

/// The most repositories in one step, and on one page.
pub(crate) const REPOSITORIES_MAX: usize = 1000;

/// Ends the mark of a registry that has private cached images. An export that saves the notes of the cache removes it, so an
/// import can tell that they are missing.
pub(crate) const NEEDS_NOTES: &str = "-private";

/// The maximum size of a request, in bytes.
const BODY_MAX: u64 = 512 << 10;

/// The longest name of a branch, in bytes.
const BRANCH_MAX: usize = 100;

/// The last restore of the cluster.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RestoreStatus {
    /// `awaited`, `documents` or `images` while it runs. Otherwise `none`, `finished`, `abandoned` or `no_backup`.
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) stage: RestoreStage,
    /// Whether the cluster was founded for it.
    pub(crate) was_awaited: bool,
    /// The `branch` and the `revision` of the backup.
    #[cfg_attr(test, schema(value_type = Option<Object>))]
    pub(crate) backup: Option<BackupId>,
    /// Whether the documents of the backup have been loaded.
    pub(crate) has_documents: bool,
    /// Whether all repositories that lacked something have been named.
    pub(crate) is_listed: bool,
    /// The time since its last step.
    pub(crate) age_seconds: u64,
    /// Whether it has ended without some of the backup.
    pub(crate) is_incomplete: bool,
    /// The next repositories that are not complete, by name. A page without any is the last.
    pub(crate) pending: Vec<PendingRepository>,
}

/// A repository that waits for its restore.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct PendingRepository {
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) name: RepositoryName,
    /// Whether it is kept equal to another site, so that the restore must leave it alone.
    pub(crate) is_copy: bool,
}

/// An import that restores the cluster.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RestoreRun {
    /// The number that its steps must name.
    pub(crate) run: u64,
}

/// What a backup needs to know about the history of the cluster.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ClusterLineage {
    /// Names the current point in the history.
    pub(crate) mark: String,
    /// Whether the `mark` in the request is part of the history; null if that is not known.
    pub(crate) has_mark: Option<bool>,
    /// The `branch` and the `revision` of the backup that the cluster was restored from.
    #[cfg_attr(test, schema(value_type = Option<Object>))]
    pub(crate) restored_from: Option<BackupId>,
    /// Whether that restore has ended without some of the backup.
    pub(crate) is_incomplete: bool,
    /// Why no backup may be made now.
    pub(crate) no_backups: Option<String>,
    /// Always true.
    pub(crate) keeps_times: bool,
}

/// Describes the last restore.
#[cfg_attr(test, utoipa::path(
    params(("after" = Option<String>, Query, description = "The last repository of the previous page")),
    responses((status = 200, body = RestoreStatus)),
))]
#[get("/api/v1/restore")]
pub(super) async fn get_restore(
    node: web::Data<Node>,
    request: HttpRequest,
) -> Result<web::Json<RestoreStatus>, HttpError> {
    node.consensus.read_barrier().await?;
    let registry = node.consensus.registry().clone();
    let after = query(&request, "after").unwrap_or_default().to_string();
    blocking_http(move || {
        let record = registry.restore()?;
        let follows = registry.follows()?;
        let mut pending = Vec::new();
        for name in registry.pending(&after, REPOSITORIES_MAX)? {
            let is_copy = follows.iter().any(|follow| follow.has_copy() && follow.covers(&name));
            pending.push(PendingRepository { name, is_copy });
        }
        Ok::<_, StorageError>(web::Json(RestoreStatus {
            stage: record.stage,
            was_awaited: record.was_awaited,
            backup: record.backup,
            has_documents: record.has_documents,
            is_listed: record.is_listed,
            age_seconds: node.consensus.now_ms().saturating_sub(record.time_ms) / 1000,
            is_incomplete: record.is_incomplete,
            pending,
        }))
    })
    .await
}

/// For `flotilla import`: begins or continues a restore.
#[cfg_attr(test, utoipa::path(
    request_body = Object,
    responses(
        (status = 200, body = RestoreRun),
        (status = 409, description = "Another backup is being restored"),
        (status = 412, description = "The cluster is not new"),
    )
))]
#[post("/api/v1/restore")]
pub(super) async fn begin_restore(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<web::Json<RestoreRun>, HttpError> {
    let (start, _memory) = json_body::<RestoreStart>(&node, &request, payload, BODY_MAX).await?;
    let branch = &start.backup.branch;
    if branch.len() > BRANCH_MAX || !branch.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
        return Err(refused(format_args!("backup.branch: expected up to {BRANCH_MAX} letters, digits and hyphens")));
    }
    let run = change(&node, Command::Restore(Box::new(RestoreAction::Begin(start)))).await?;
    Ok(web::Json(RestoreRun { run }))
}

/// A step of an import.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReportedStep {
    pub(crate) run: u64,
    pub(crate) step: RestoreStep,
}

/// For `flotilla import`: records the progress of a restore.
#[cfg_attr(test, utoipa::path(
    request_body = Object,
    responses(
        (status = 204, description = "Done"),
        (status = 409, description = "The restore has ended, or another import has taken it over"),
    )
))]
#[post("/api/v1/restore/steps")]
pub(super) async fn report_restore(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let (ReportedStep { run, step }, _memory) = json_body(&node, &request, payload, BODY_MAX).await?;
    if let RestoreStep::Expect(names) | RestoreStep::Complete(names) = &step
        && names.len() > REPOSITORIES_MAX
    {
        return Err(refused(format_args!("a step can name at most {REPOSITORIES_MAX} repositories")));
    }
    take_step(&node, run, step).await
}

/// Gives up a restore. What has arrived stays, and the rest counts as not existing.
#[cfg_attr(test, utoipa::path(
    responses((status = 204, description = "Done"), (status = 409, description = "No restore is running")),
))]
#[delete("/api/v1/restore")]
pub(super) async fn abandon_restore(node: web::Data<Node>) -> Result<HttpResponse, HttpError> {
    node.consensus.read_barrier().await?;
    take_step(&node, node.consensus.registry().restore()?.run, RestoreStep::Abandon).await
}

/// Marks a gap in the audit log that ends now, because all disks have gone back to snapshots.
#[cfg_attr(test, utoipa::path(responses((status = 204, description = "Done"))))]
#[post("/api/v1/restore/gap")]
pub(super) async fn mark_gap(node: web::Data<Node>) -> Result<HttpResponse, HttpError> {
    let auditing = Auditing::of(&node).ok_or_else(|| HttpError::conflict("with auth = off, there is no audit log"))?;
    auditing.mark_gap().await.map_err(|error| HttpError::unavailable(format!("{error:#}")))?;
    Ok(HttpResponse::NoContent().finish())
}

async fn take_step(node: &Node, run: u64, step: RestoreStep) -> Result<HttpResponse, HttpError> {
    let command = Command::Restore(Box::new(RestoreAction::Step { run, step }));
    let answer = node.consensus.propose(Uuid::new_v4(), command).await?;
    answer.result?;
    node.consensus.wait_applied_everywhere(answer.revision).await;
    Ok(HttpResponse::NoContent().finish())
}

/// For `flotilla export` and `import`: says how the cluster is related to a backup.
#[cfg_attr(test, utoipa::path(
    params(("mark" = Option<String>, Query, description = "From an earlier response")),
    responses((status = 200, body = ClusterLineage)),
))]
#[get("/api/v1/lineage")]
pub(super) async fn get_lineage(
    node: web::Data<Node>,
    request: HttpRequest,
) -> Result<web::Json<ClusterLineage>, HttpError> {
    let freshness = node.catch_up().await?;
    let registry = node.consensus.registry();
    // In this order, so that the time does not belong to a later era.
    let changed_ms = registry.last_change_ms()?;
    let revision = node.consensus.applied_index();
    let has_mark = match query(&request, "mark").and_then(|text| parse_mark(&text)) {
        None => None,
        Some(mark) if mark.position.revision > revision => (freshness == Freshness::Current).then_some(false),
        // A cluster on older disks only begins its new era with its first change.
        Some(mark) if mark.position.changed_ms > changed_ms.max(registry.clock_history()?.highest_ms()) => Some(false),
        Some(mark) => registry.has_history(mark)?,
    };
    let restore = registry.restore()?;
    let state = registry.clone();
    let suffix = if blocking_http(move || state.has_private_repository()).await? { NEEDS_NOTES } else { "" };
    Ok(web::Json(ClusterLineage {
        mark: format!("{revision}-{changed_ms}-{}{suffix}", registry.era_at(revision)?),
        has_mark,
        restored_from: if restore.stage == RestoreStage::Finished { restore.backup } else { None },
        is_incomplete: restore.is_incomplete,
        no_backups: why_no_backups(&node)?.map(str::to_owned),
        keeps_times: true,
    }))
}

fn parse_mark(text: &str) -> Option<HistoryMark> {
    let mut numbers = text.split('-').map(|number| number.parse().ok());
    let position = PrimaryPosition { revision: numbers.next()??, changed_ms: numbers.next()?? };
    Some(HistoryMark { position, era: numbers.next()?? })
}

/// Why no backup may be made now.
pub(super) fn why_no_backups(node: &Node) -> Result<Option<&'static str>, StorageError> {
    let restore = node.consensus.registry().restore()?;
    Ok(if restore.is_running() {
        Some("the registry is being restored, so a backup would be incomplete: see `flotilla status`")
    } else if restore.is_rehearsal {
        Some("this registry is the rehearsal of a restore, so it makes no backups")
    } else {
        None
    })
}
