//! The HTTP API that takes changes back: those of an account, or the deletion of a repository.

mod irreversible;

use actix_web::{HttpMessage as _, HttpRequest, HttpResponse, get, post, web};
use flotilla_raft::{Actor, RepositoryName, UnchangedRepository};
use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};

use super::access::full_name;
use super::documents::refused;
use crate::access::audit::{AuditOperation, AuditVerb};
use crate::documents::access::Permission;
use crate::documents::scanner::SCANNER;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::guard::check_again;
use crate::http::operations::OperationNotes;
use crate::http::record::HandlerNotes;
use crate::http::request::{client, query};
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::registry::undo::{self, Incident, OtherLogins, OwnedScope, PushedKind, UndoReport};
use crate::registry::view::{Repository, View};
use crate::values::text::bare;
use crate::values::timestamp::{now, rfc3339};
use crate::values::{duration, patterns};

/// The maximum size of a request body, in bytes.
const BODY_MAX: u64 = 16 << 10;

/// The most repositories in a list, and the most tags of an undo that the audit log names.
const LIST_MAX: usize = 1000;

/// The changes to take back.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct UndoRequest {
    /// The account, such as `robot:ci`; or `anonymous`, or `retention`.
    pub(crate) by: String,
    /// A time in RFC 3339 format, a date, or a duration such as `2h`.
    pub(crate) since: String,
    /// The same for the end; default: now.
    pub(crate) until: Option<String>,
    /// Patterns such as `shop/**`; default: all.
    #[serde(default)]
    pub(crate) repositories: Vec<String>,
    /// Whether to include the accounts whose passwords or tokens it has made, while these were valid.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) other_logins: bool,
    /// The `revision` of a dry run, to take back nothing that this has not shown.
    pub(crate) revision: Option<u64>,
    /// Whether to change nothing.
    #[serde(default)]
    pub(crate) dry_run: bool,
}

impl UndoRequest {
    fn incident(&self, owned: Option<OwnedScope>) -> Result<Incident, HttpError> {
        let time = |field: &str, text: &str| match duration::point_in_time(text, now()) {
            Ok(time) => Ok(time.as_millis() as u64),
            Err(reason) => Err(refused(format_args!("{field}: {reason}"))),
        };
        let times_ms = time("since", &self.since)?
            ..=self.until.as_ref().map_or(Ok(u64::MAX), |until| time("until", &duration::end_of_date(until)))?;
        if times_ms.is_empty() {
            return Err(refused("until is before since: swap them"));
        }
        let by = bare(&self.by);
        let actor = match Actor::parse(by) {
            Actor::Other("") => return Err(refused("by: name an account, such as robot:ci")),
            Actor::Retention | Actor::Other(SCANNER) => by.to_owned(),
            Actor::Eviction => {
                return Err(refused("by: what was evicted is fetched again by the next pull, and needs no undo"));
            }
            // A cache may serve everybody, so an owner must not put its tags back, as with a rollback.
            Actor::Upstream(_) if owned.is_some() => {
                return Err(refused("by: only administrators can undo what a cache has fetched"));
            }
            _ => full_name(by),
        };
        let repositories = self.repositories.iter().map(|text| patterns::filter(text)).collect::<Result<_, _>>();
        let repositories = repositories.map_err(|reason| refused(format_args!("repositories: {reason}")))?;
        let revisions = 0..=self.revision.unwrap_or(u64::MAX);
        Ok(Incident {
            actor: Some(actor),
            times_ms,
            revisions,
            repositories,
            owned,
            other_logins: self.other_logins.then(OtherLogins::new),
        })
    }
}

/// Takes back what an account did to tags, manifests and repositories.
///
/// This takes several revisions. If it is interrupted, the same request does the rest. For owners, it only covers the
/// paths and documents of their teams.
#[cfg_attr(test, utoipa::path(
    request_body = UndoRequest,
    responses(
        (status = 200, body = UndoReport),
        (status = 409, description = "Retention would delete the tags again, or an owner would exceed a quota"),
    )
))]
#[post("/api/v1/undo")]
pub(super) async fn undo_changes(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let asked: UndoRequest = node.read_json(&request, payload, BODY_MAX).await?;
    let notes = OperationNotes::of(&request);
    notes.set_dry_run(asked.dry_run);
    node.consensus.read_barrier().await?;
    // This node has caught up now, and may have learned that the client owns less.
    check_again(&request).await?;
    let teams = client(&request)?.confined_to(Permission::Admin);
    let owned = teams.clone().map(OwnedScope::of);
    let is_dry_run = asked.dry_run;
    let incident = blocking_http(move || asked.incident(owned)).await?;
    let is_in_future = *incident.times_ms.start() > node.consensus.now_ms();
    let account = incident.actor.as_deref().map(|actor| undo::account(actor).to_owned());
    let unnamed = AuditOperation { account, ..AuditOperation::unnamed(AuditVerb::Undo) };
    notes.set([unnamed.clone()]);
    let mut report = undo::undo(&node.consensus, &node.maintenance, incident.clone(), is_dry_run, None).await?;
    if !is_dry_run {
        notes.set(operations(&report, &unnamed));
    }
    irreversible::add_to(&mut report, &node, teams.as_ref(), &incident).await;
    if is_in_future {
        report.warnings.push("since is in the future: a time without an offset is UTC".to_owned());
    }
    if !report.pushed.is_empty() {
        let digests = report.pushed.iter().map(|one| one.digest).collect();
        let users = node.workloads.users_of(&View::of(&request)?, digests).await;
        report.pushed.iter_mut().for_each(|one| one.used_by = users.of(&[one.digest]));
        report.warnings.extend(users.failure);
        if !client(&request)?.may(Permission::Audit, None) {
            let running = node.maintenance.running_manifests().await.unwrap_or_default();
            for one in report.pushed.iter_mut().filter(|one| running.contains(&(one.repository.clone(), one.digest))) {
                if one.kind == PushedKind::Image && one.used_by.is_empty() {
                    one.used_by = vec!["a workload".to_owned()];
                }
            }
        }
    }
    Ok(respond(&node, &request, &report))
}

/// What an undo has changed, for the audit log. If that is too much, only its repositories, so that the owners of each
/// still see it.
fn operations(report: &UndoReport, unnamed: &AuditOperation) -> Vec<AuditOperation> {
    let mut names = report.repositories.clone();
    names.extend(report.tags.iter().map(|tag| tag.name()));
    names.extend(report.restored.iter().chain(&report.removed).cloned());
    if names.is_empty() {
        return vec![AuditOperation::unnamed(AuditVerb::UndoNothing)];
    }
    if names.len() > LIST_MAX {
        for name in &mut names {
            name.truncate(name.find([':', '@']).unwrap_or(name.len()));
        }
        names.sort();
        names.dedup();
    }
    names.into_iter().map(|name| AuditOperation { name, ..unnamed.clone() }).collect()
}

fn respond(node: &Node, request: &HttpRequest, report: &UndoReport) -> HttpResponse {
    note_tags(request, report);
    at_revision(node.consensus.applied_index(), Freshness::Current, report)
}

/// Tells the audit log which tags an undo has changed.
pub(crate) fn note_tags(request: &HttpRequest, report: &UndoReport) {
    let mut notes = HandlerNotes::default();
    if report.applied {
        notes.also = report.tags.iter().take(LIST_MAX).map(|tag| tag.name()).collect();
    }
    request.extensions_mut().insert(notes);
}

/// Deleted repositories that can be restored.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct DeletedRepositories {
    /// Up to 1,000, by name. Set `after` for the next ones.
    pub(crate) repositories: Vec<RestorableRepository>,
    /// Whether there are more.
    pub(crate) more: bool,
    /// Always false.
    pub(crate) erases: bool,
}

/// The last deletion of a repository. Times are in RFC 3339 format.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RestorableRepository {
    pub(crate) repository: String,
    /// The size of what is kept of it, in bytes.
    pub(crate) bytes: u64,
    pub(crate) deleted_at: String,
    /// Empty for a client that had not logged in.
    pub(crate) deleted_by: String,
    pub(crate) restorable_until: String,
}

/// Lists the deleted repositories that the client may restore, or all with the permission `audit`.
#[cfg_attr(test, utoipa::path(
    params(("after" = Option<String>, Query, description = "Only repositories whose names come after this one")),
    responses((status = 200, body = DeletedRepositories)),
))]
#[get("/api/v1/deleted-repositories")]
pub(super) async fn list_deleted(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let after = query(&request, "after").map(|name| name.parse::<RepositoryName>()).transpose()?;
    let freshness = node.catch_up().await?;
    let view = View::of(&request)?;
    let rules = node.consensus.rules();
    let now_ms = node.consensus.now_ms();
    let list = blocking_http(move || {
        let found = view.deleted_repositories(after.as_ref(), LIST_MAX + 1, |name, deletion| {
            deletion.kept_until_ms(name, &rules) > now_ms
        })?;
        let more = found.len() > LIST_MAX;
        let repositories = found.into_iter().take(LIST_MAX).map(|(name, deletion, bytes)| RestorableRepository {
            restorable_until: rfc3339(deletion.kept_until_ms(&name, &rules)),
            repository: name.into(),
            bytes,
            deleted_at: rfc3339(deletion.time_ms),
            deleted_by: deletion.actor,
        });
        Ok::<_, StorageError>(DeletedRepositories { repositories: repositories.collect(), more, erases: false })
    });
    Ok(at_revision(node.consensus.applied_index(), freshness, &list.await?))
}

/// Takes back the last deletion of a repository. Tags that were pushed since stay as they are.
#[cfg_attr(test, utoipa::path(
    params(("repository" = String, Path, description = "The repository; may contain slashes")),
    responses((status = 200, body = UndoReport), (status = 404, description = "It is not deleted, or no longer kept")),
))]
#[post("/api/v1/deleted-repositories/{repository:.+}/restore")]
pub(super) async fn restore_repository(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let report = restore(&node, &Repository::of(&request)?, false, None).await?;
    Ok(respond(&node, &request, &report))
}

/// Takes back the last deletion of a repository. The route must need the permission `manage` for it. With
/// `unchanged_since`, it gets 412 if the repository has changed after that revision.
pub(crate) async fn restore(
    node: &Node,
    repository: &Repository,
    is_dry_run: bool,
    unchanged_since: Option<u64>,
) -> Result<UndoReport, HttpError> {
    node.consensus.read_barrier().await?;
    let rules = node.consensus.rules();
    let now_ms = node.consensus.now_ms();
    let Some(deletion) = repository.deletion()?.filter(|it| it.kept_until_ms(repository.name(), &rules) > now_ms)
    else {
        let state = if repository.exists()? {
            "exists, and has no deletion to take back"
        } else {
            "is not among the deleted repositories"
        };
        let message = format!("{repository} {state}: `flotilla repository list --deleted` shows those that are kept");
        return Err(HttpError::not_found(Code::NameUnknown, message));
    };
    let name = flotilla_raft::rules::glob(repository.name().as_str()).map_err(refused)?;
    let incident = Incident {
        actor: None,
        times_ms: 0..=u64::MAX,
        revisions: deletion.began..=deletion.ended,
        repositories: vec![name],
        owned: None,
        other_logins: None,
    };
    let condition = unchanged_since.map(|since| UnchangedRepository { repository: repository.name().clone(), since });
    undo::undo(&node.consensus, &node.maintenance, incident, is_dry_run, condition).await
}
