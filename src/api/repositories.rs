//! The HTTP API for repositories: their sizes, their pulls, and their deletion.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

use actix_web::{HttpRequest, HttpResponse, delete, get, web};
use bytesize::ByteSize;
use clap::ValueEnum;
use flotilla_raft::paging;
use flotilla_raft::pull_counts::DAY_MS;
use flotilla_raft::rules::{GlobMatcher, Rules};
use flotilla_raft::{Registry, RepositoryName, RepositorySize, TotalSize};
use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};

use super::space::QuotaUse;
use crate::access::audit::{AuditOperation, AuditVerb};
use crate::documents::access::Permission;
use crate::documents::teams::Paths;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::operations::OperationNotes;
use crate::http::request::{client, query};
use crate::http::revision::at_revision;
use crate::node::Node;
#[cfg(test)]
use crate::registry::maintenance::UnusedImages;
use crate::registry::view::{Repository, View};
use crate::values::patterns;
use crate::values::timestamp::rfc3339;

/// The maximum number of repositories in a list.
const LIST_MAX: usize = 1000;

/// How many repositories or tags are read at a time.
const PAGE: usize = 1000;

/// The most tags, manifests and blobs that one request reads to measure the paths of a list.
pub(crate) const MEASURED_ROWS_MAX: usize = 50_000;

/// Repositories with their sizes.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Repositories {
    /// Up to 1,000 repositories. Set `after` for the next ones, if the order is by name.
    pub(crate) repositories: Vec<SizedRepository>,
    /// The number of all repositories, or of those that match `repository`.
    pub(crate) total: u64,
    /// The size of everything that repositories hold, in bytes. What several of them hold counts once, unless `hides_sharing`.
    pub(crate) bytes: u64,
    /// The size of what more than one repository holds, in bytes.
    pub(crate) shared_bytes: u64,
    /// True without the permission `audit`, and missing otherwise. Every `shared_bytes` is then 0, and `bytes` is the sum
    /// of the sizes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) hides_sharing: bool,
    /// False for a while after an upgrade from a release without sizes.
    pub(crate) is_complete: bool,
    /// All quotas, or those within the paths of the client's teams.
    #[serde(default)]
    pub(crate) quotas: Vec<QuotaUse>,
    /// The paths of the client's teams; missing if it owns none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) paths: Vec<SizedPath>,
    /// For how many days pulls have been counted, up to 30.
    pub(crate) counted_days: u64,
}

/// The size of all repositories in a path.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SizedPath {
    pub(crate) path: String,
    /// The number of repositories with this name or below it.
    pub(crate) repositories: u64,
    /// What they hold together without deleted images, in bytes. What they share counts once.
    pub(crate) bytes: u64,
    /// True if the path is too large to measure for a list, so that `bytes` is the sum of its repositories; missing otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_sum: bool,
}

/// The size of some paths together, for people.
pub(crate) fn size_of_paths<'a>(paths: impl IntoIterator<Item = &'a SizedPath>) -> String {
    let mut bytes = 0_u64;
    let mut is_sum = false;
    for path in paths {
        bytes = bytes.saturating_add(path.bytes);
        is_sum |= path.is_sum;
    }
    if is_sum { format!("Up to {}", ByteSize(bytes)) } else { ByteSize(bytes).to_string() }
}

/// What some paths store, and the quotas within them.
#[derive(Debug, Default)]
pub(crate) struct PathStorage {
    pub(crate) paths: Vec<SizedPath>,
    pub(crate) quotas: Vec<QuotaUse>,
}

impl PathStorage {
    /// Reads the storage of those paths that the client owns, or of all if it may audit. A quota above a path is left
    /// out, because it would tell about other repositories. The paths share `rows_max`. Does blocking I/O.
    pub(crate) fn of(view: &View, rules: &Rules, paths: &Paths, rows_max: usize) -> Result<Self, StorageError> {
        let rows_max = rows_max / paths.iter().count().max(1);
        let mut storage = Self::default();
        let mut known = Paths::default();
        for path in paths.iter() {
            let Ok(name) = path.parse::<RepositoryName>() else { continue };
            if view.client().confined_to(Permission::Audit).is_some_and(|teams| !teams.paths().contains(&name)) {
                continue;
            }
            let (holders, repositories) = view.holders_in(&name)?;
            let space = view.space(rules, holders.clone(), rows_max)?;
            let is_sum = !space.is_complete;
            let bytes = if is_sum { view.summed_bytes(&holders)? } else { space.total.present_bytes() };
            storage.paths.push(SizedPath { path: path.to_owned(), repositories, bytes, is_sum });
            known.insert(path);
        }
        for quota in rules.all_quotas().iter().filter(|quota| known.covers(quota.path())) {
            let Ok(name) = quota.path().parse::<RepositoryName>() else { continue };
            storage.quotas.extend(view.quota_content(quota, &name)?.map(|content| QuotaUse::new(quota, content)));
        }
        Ok(storage)
    }
}

/// The size of a repository, including deleted images that are kept for history.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SizedRepository {
    pub(crate) repository: String,
    /// The size of its blobs and manifests, in bytes.
    pub(crate) bytes: u64,
    /// The part of it that only deleted images need, in bytes.
    #[serde(default)]
    pub(crate) deleted_bytes: u64,
    /// The part of it that other repositories hold as well, in bytes. Deleting the repository does not free it.
    pub(crate) shared_bytes: u64,
    /// By how many bytes it grew since the beginning of yesterday (UTC). Negative if it shrank.
    pub(crate) growth_bytes: i64,
    /// When an image was last pushed, to the minute, in RFC 3339 format. Missing if that is not recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pushed: Option<String>,
    /// About how often its images were pulled in the last 30 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pulls: Option<u64>,
}

impl SizedRepository {
    /// Its size without deleted images, in bytes.
    pub(crate) fn present_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.deleted_bytes)
    }
}

/// Adds the pulls to repositories, with one read for each. Returns how many days the counts cover.
pub(crate) fn add_pulls(view: &View, repositories: &mut [SizedRepository], now_ms: u64) -> Result<u64, StorageError> {
    for one in repositories {
        let Ok(name) = one.repository.parse::<RepositoryName>() else { continue };
        one.pulls = view.pull_counts(&name)?.map(|counts| counts.total(now_ms));
    }
    view.counted_days(now_ms)
}

/// The order of a list. Everything but names begins with the largest or the newest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Sort {
    Name,
    Size,
    Growth,
    Pushed,
}

impl Sort {
    /// Reads the parameter `sort`.
    pub(crate) fn of(request: &HttpRequest) -> Result<Self, HttpError> {
        let named = |text: &str| {
            let unknown = |_| HttpError::bad_request(Code::Unsupported, "sort must be name, size, growth or pushed");
            Self::from_str(text, false).map_err(unknown)
        };
        query(request, "sort").map_or(Ok(Self::Name), |text| named(&text))
    }

    /// What comes first has the highest rank.
    fn rank(self, one: &SizedRepository) -> impl Ord + use<> {
        let number = match self {
            Self::Name | Self::Pushed => 0,
            Self::Size => i128::from(one.present_bytes()),
            Self::Growth => i128::from(one.growth_bytes),
        };
        let pushed = if self == Self::Pushed { one.pushed.clone() } else { None };
        (number, pushed, Reverse(one.repository.clone()))
    }
}

fn sized(repository: RepositoryName, size: &RepositorySize, today: u64) -> SizedRepository {
    let growth_bytes = match today.saturating_sub(size.day) {
        0 => size.growth_bytes.saturating_add(size.earlier_growth_bytes),
        1 => size.growth_bytes,
        _ => 0,
    };
    let RepositorySize { bytes, deleted_bytes, shared_bytes, .. } = *size;
    let pushed = (size.pushed_ms > 0).then(|| rfc3339(size.pushed_ms));
    SizedRepository {
        repository: repository.into(),
        bytes,
        deleted_bytes,
        shared_bytes,
        growth_bytes,
        pushed,
        pulls: None,
    }
}

/// The `limit` first wanted repositories in this order, and the number of all of them. `sizes` reads a number of
/// repositories after a name.
pub(crate) fn first_by(
    sizes: impl Fn(Option<&RepositoryName>, usize) -> Result<Vec<(RepositoryName, RepositorySize)>, StorageError>,
    now_ms: u64,
    after: Option<RepositoryName>,
    limit: usize,
    is_wanted: impl Fn(&RepositoryName) -> bool,
    sort: Sort,
) -> Result<(Vec<SizedRepository>, u64), StorageError> {
    let mut found = BinaryHeap::new();
    let mut total = 0;
    let read =
        |last: Option<&(RepositoryName, RepositorySize)>| sizes(last.map(|(name, _)| name).or(after.as_ref()), PAGE);
    for row in paging::rows(read) {
        let (repository, size) = row?;
        if !is_wanted(&repository) {
            continue;
        }
        total += 1;
        // They are read in this order.
        if sort == Sort::Name && found.len() == limit {
            continue;
        }
        let one = sized(repository, &size, now_ms / DAY_MS);
        found.push(Reverse((sort.rank(&one), one)));
        if found.len() > limit {
            found.pop();
        }
    }
    Ok((found.into_sorted_vec().into_iter().map(|Reverse((_, one))| one).collect(), total))
}

/// Lists repositories with their sizes and pulls.
///
/// Without the permission `audit`, it has only those that the client may pull, no shared sizes, and only the
/// quotas within the paths of its teams.
#[cfg_attr(test, utoipa::path(
    params(
        ("sort" = Option<String>, Query, description = "`name` (the default), `size`, `growth` or `pushed`; largest or newest first"),
        ("after" = Option<String>, Query, description = "Only repositories whose names come after this one"),
        ("repository" = Option<String>, Query, description = "Only repositories that match this glob, such as `team/**`"),
    ),
    responses((status = 200, body = Repositories)),
))]
#[get("/api/v1/repositories")]
pub(super) async fn list_repositories(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let sort = Sort::of(&request)?;
    let after = query(&request, "after").map(|name| name.parse::<RepositoryName>()).transpose()?;
    let wanted = wanted_repositories(&request)?;
    let freshness = node.catch_up().await?;
    let consensus = node.consensus.clone();
    let revision = node.consensus.applied_index();
    let view = View::of(&request)?;
    let list = blocking_http(move || {
        let now_ms = consensus.now_ms();
        let rules = consensus.rules();
        let owned = PathStorage::of(&view, &rules, &view.client().teams().paths(), MEASURED_ROWS_MAX)?;
        let mut list = match view.everything() {
            Ok(registry) => audited(&registry, &rules, now_ms, after, &wanted, sort)?,
            Err(_) => Repositories { quotas: owned.quotas, ..pullable(&view, now_ms, after, &wanted, sort)? },
        };
        list.paths = owned.paths;
        list.counted_days = add_pulls(&view, &mut list.repositories, now_ms)?;
        Ok::<_, StorageError>(list)
    });
    Ok(at_revision(revision, freshness, &list.await?))
}

/// Reads the parameter `repository`.
fn wanted_repositories(request: &HttpRequest) -> Result<GlobMatcher, HttpError> {
    patterns::filter(&query(request, "repository").unwrap_or("**".into()))
        .map_err(|error| HttpError::bad_request(Code::Unsupported, format!("repository: {error}")))
}

/// The list for a client that may audit.
fn audited(
    registry: &Registry,
    rules: &Rules,
    now_ms: u64,
    after: Option<RepositoryName>,
    wanted: &GlobMatcher,
    sort: Sort,
) -> Result<Repositories, StorageError> {
    let sizes = |after: Option<&RepositoryName>, count| registry.repository_sizes(after, count);
    let (repositories, total) = first_by(sizes, now_ms, after, LIST_MAX, |name| wanted.is_match(name.as_str()), sort)?;
    let TotalSize { bytes, shared_bytes } = registry.total_size()?;
    let is_complete = registry.is_measured()?;
    let quotas = QuotaUse::of(registry, rules.all_quotas())?;
    Ok(Repositories { repositories, total, bytes, shared_bytes, is_complete, quotas, ..Repositories::default() })
}

/// The list for a client that may not audit. What is shared would tell it about other repositories.
fn pullable(
    view: &View,
    now_ms: u64,
    after: Option<RepositoryName>,
    wanted: &GlobMatcher,
    sort: Sort,
) -> Result<Repositories, StorageError> {
    let bytes = Cell::new(0);
    let sizes = |after: Option<&RepositoryName>, count| {
        let mut page = view.repository_sizes(after, count)?;
        for (_, size) in &mut page {
            size.shared_bytes = 0;
            bytes.set(bytes.get() + size.bytes);
        }
        Ok(page)
    };
    let (repositories, total) = first_by(sizes, now_ms, after, LIST_MAX, |name| wanted.is_match(name.as_str()), sort)?;
    Ok(Repositories {
        repositories,
        total,
        bytes: bytes.get(),
        hides_sharing: true,
        is_complete: true,
        ..Repositories::default()
    })
}

/// Lists the images that nobody has pulled or pushed for 30 days and that nothing runs, or says why it cannot tell.
///
/// Owners without the permission `audit` get those in their paths.
#[cfg_attr(test, utoipa::path(
    params(("repository" = Option<String>, Query, description = "Only repositories that match this glob, such as `team/**`")),
    responses((status = 200, body = UnusedImages)),
))]
#[get("/api/v1/unused-images")]
pub(super) async fn list_unused_images(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let wanted = wanted_repositories(&request)?;
    let view = View::of(&request)?;
    let found = node.maintenance.unused_images(&view, move |name| wanted.is_match(name.as_str())).await?;
    Ok(at_revision(node.consensus.applied_index(), Freshness::Current, &found))
}

/// The result of deleting a repository.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RepositoryDeleted {
    /// The revision at which the last part was deleted.
    pub(crate) revision: u64,
    /// Until when it can be restored, in RFC 3339 format; null if it was erased.
    pub(crate) restorable_until: Option<String>,
    /// Whether only its history was erased, because it follows another site; missing otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) only_history: bool,
}

/// Deletes a repository with all its images. It can be restored within `history`.
///
/// Until it is gone, pushes to it get 503. If this request is interrupted, the leader deletes the rest. If it follows
/// another site, only what that site has deleted can be erased.
#[cfg_attr(test, utoipa::path(
    params(
        ("repository" = String, Path, description = "The repository; may contain slashes"),
        ("erase" = Option<bool>, Query, description = "For administrators: also delete its history, so that it cannot be restored"),
    ),
    responses(
        (status = 200, body = RepositoryDeleted),
        (status = 403, description = "A rule makes one of its tags immutable"),
        (status = 404, description = "The repository does not exist"),
    )
))]
#[delete("/api/v1/repositories/{repository:.+}")]
pub(super) async fn delete_repository(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let repository = Repository::of(&request)?;
    let erases = query(&request, "erase").map_or(Ok(false), |text| text.parse());
    let erases = erases.map_err(|_| HttpError::bad_request(Code::Unsupported, "erase must be true or false"))?;
    if erases {
        OperationNotes::of(&request).set([AuditOperation::new(AuditVerb::EraseRepository, repository.name())]);
    }
    if erases && !client(&request)?.may(Permission::Admin, None) {
        let message =
            "erasing a repository needs the permission admin: delete it without erasing, or ask an administrator";
        return Err(HttpError::forbidden(message));
    }
    let account = client(&request)?.name().to_string();
    if erases && let Some(revision) = node.second_sites.erase_history(repository.name(), &account).await? {
        node.consensus.wait_applied_everywhere(revision).await;
        let erased = RepositoryDeleted { revision, restorable_until: None, only_history: true };
        return Ok(at_revision(revision, Freshness::Current, &erased));
    }
    let deleted = delete_whole(&node, &repository, erases, None).await?;
    Ok(at_revision(deleted.revision, Freshness::Current, &deleted))
}

/// Deletes a repository. The route must need the permission `manage` for it, and only administrators may erase it.
/// With `unchanged_since`, a deletion gets 412 if the repository has changed after that revision.
pub(crate) async fn delete_whole(
    node: &Node,
    repository: &Repository,
    erases: bool,
    unchanged_since: Option<u64>,
) -> Result<RepositoryDeleted, HttpError> {
    node.oci.check_deletable(repository, None).await?;
    let answer = node.maintenance.delete_repository(repository.name(), erases, unchanged_since).await?;
    answer.result.map_err(|refusal| HttpError::from(refusal).revision(answer.revision))?;
    node.consensus.wait_applied_everywhere(answer.revision).await;
    let kept_until_ms = repository.deletion()?.map(|it| it.kept_until_ms(repository.name(), &node.consensus.rules()));
    Ok(RepositoryDeleted {
        revision: answer.revision,
        restorable_until: kept_until_ms.map(rfc3339),
        only_history: false,
    })
}
