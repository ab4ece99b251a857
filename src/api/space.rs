//! The HTTP API that says what takes the space of a path, and how full its quotas are.

use std::cmp::Reverse;
use std::fmt;

use actix_web::{HttpRequest, HttpResponse, get, web};
use bytesize::ByteSize;
use flotilla_raft::rules::{Quota, Rules};
use flotilla_raft::{QuotaContent, Registry, RepositoryName, Space};
use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};

use super::documents::refused;
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::query;
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::registry::view::View;
use crate::values::name;
use crate::values::text::bare;
use crate::values::timestamp::to_second;

/// The most tags, manifests and blobs that one report reads.
const ROWS_MAX: usize = 1_000_000;

/// What takes the space of a repository and of all below it.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SpaceReport {
    pub(crate) path: String,
    /// What the repositories hold together.
    pub(crate) total: SpaceUse,
    /// The repositories that the client may pull, and the deleted ones that it may restore. The largest come first.
    pub(crate) repositories: Vec<RepositorySpace>,
    /// When the last of the deleted images leaves the disks, in RFC 3339 format; null if there is none.
    pub(crate) deleted_until: Option<String>,
    /// The quotas for these repositories, if the client may push to them or audit.
    pub(crate) quotas: Vec<QuotaUse>,
    /// False if the path has more than a million tags, manifests and blobs. The report then lacks repositories.
    pub(crate) is_complete: bool,
}

/// Sizes in bytes, by why the content is stored. What several images need counts once, for the first of these reasons.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SpaceUse {
    /// Images with a tag, with their platforms and attachments.
    pub(crate) tagged_bytes: u64,
    /// All other images that can be pulled.
    pub(crate) untagged_bytes: u64,
    /// Layers that were pushed without a manifest.
    pub(crate) unfinished_bytes: u64,
    /// Deleted images.
    pub(crate) deleted_bytes: u64,
}

/// What takes the space of one repository.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RepositorySpace {
    pub(crate) repository: String,
    pub(crate) space: SpaceUse,
}

/// One reason for which content is stored, in the words of the pages and the CLI.
pub(crate) struct SpacePart {
    pub(crate) name: &'static str,
    pub(crate) bytes: u64,
    /// What it is, and what frees it.
    pub(crate) explanation: String,
}

/// How full a quota is.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct QuotaUse {
    /// A repository, `PATH/**` for all below a path, or `PATH{,/**}` for both.
    pub(crate) repositories: String,
    pub(crate) used_bytes: u64,
    pub(crate) limit_bytes: u64,
    /// The size of the deleted images, and of the untagged ones that a rule deletes. Only what exceeds `limit_bytes` is
    /// part of `used_bytes`.
    #[serde(default)]
    pub(crate) deleted_bytes: u64,
}

impl SpaceReport {
    /// Why the sizes of the repositories add up to more than the total.
    pub(crate) const SHARING: &str = "What repositories share is in the row of each, but counts once in the total.";

    /// What to say if the report is not complete.
    pub(crate) const INCOMPLETE: &str =
        "This path is too large to measure at once, so these sizes are too small. Name a longer path.";

    /// Reads the report for a path. Does blocking I/O.
    pub(crate) fn read(view: &View, rules: &Rules, path: &RepositoryName) -> Result<Self, StorageError> {
        let (holders, _) = view.holders_in(path)?;
        let mut quotas = Vec::<QuotaUse>::new();
        for repository in holders.iter().chain([path]) {
            for quota in rules.quotas(repository) {
                if quotas.iter().all(|known| known.repositories != quota.repositories) {
                    quotas.extend(view.quota_content(quota, repository)?.map(|content| QuotaUse::new(quota, content)));
                }
            }
        }
        let found = view.space(rules, holders, ROWS_MAX)?;
        let repositories = found
            .repositories
            .into_iter()
            .map(|(repository, space)| RepositorySpace { repository: repository.into(), space: space.into() });
        let mut repositories = Vec::from_iter(repositories);
        repositories.sort_by_cached_key(RepositorySpace::rank);
        Ok(Self {
            path: path.to_string(),
            total: found.total.into(),
            repositories,
            deleted_until: found.deleted_until_ms.map(|time_ms| to_second(time_ms.div_ceil(1000))),
            quotas,
            is_complete: found.is_complete,
        })
    }

    /// The total, part by part. Unfinished pushes are left out if there are none.
    pub(crate) fn parts(&self) -> Vec<SpacePart> {
        let part = |name, bytes, explanation: &str| SpacePart { name, bytes, explanation: explanation.to_owned() };
        let deleted = match &self.deleted_until {
            Some(time) => format!("Kept so that it can be restored. All of it leaves the disks by {time}."),
            None => "No deleted image is kept.".to_owned(),
        };
        let mut parts = vec![
            part("tagged", self.total.tagged_bytes, "Images with a tag, with their platforms and attachments."),
            part(
                "untagged",
                self.total.untagged_bytes,
                "Images without a tag. They stay until you or a rule delete them.",
            ),
            part("deleted", self.total.deleted_bytes, &deleted),
        ];
        if self.total.unfinished_bytes > 0 {
            let explanation = "Layers of pushes that have not finished. A full quota drops them after an hour.";
            parts.push(part("unfinished", self.total.unfinished_bytes, explanation));
        }
        parts
    }
}

impl RepositorySpace {
    /// Its place in a report.
    pub(crate) fn rank(&self) -> (Reverse<u64>, String) {
        let SpaceUse { tagged_bytes, untagged_bytes, unfinished_bytes, .. } = self.space;
        (Reverse(tagged_bytes.saturating_add(untagged_bytes).saturating_add(unfinished_bytes)), self.repository.clone())
    }
}

impl From<Space> for SpaceUse {
    fn from(Space { tagged_bytes, untagged_bytes, unfinished_bytes, deleted_bytes }: Space) -> Self {
        Self { tagged_bytes, untagged_bytes, unfinished_bytes, deleted_bytes }
    }
}

impl QuotaUse {
    /// How quotas treat deleted images.
    pub(crate) const ALLOWANCE: &str = "Deleted images, and untagged ones that a rule will delete, count against the allowance \
                                        instead of the quota. What exceeds the allowance counts as used until it expires.";

    pub(crate) fn new(quota: &Quota, content: QuotaContent) -> Self {
        Self {
            repositories: quota.repositories.clone(),
            used_bytes: content.used_bytes(quota.bytes),
            limit_bytes: quota.bytes,
            deleted_bytes: content.set_aside_bytes,
        }
    }

    /// Reads the use of each quota from the state.
    pub(crate) fn of<'a>(
        registry: &Registry,
        quotas: impl IntoIterator<Item = &'a Quota>,
    ) -> Result<Vec<Self>, StorageError> {
        quotas.into_iter().map(|quota| Ok(Self::new(quota, registry.quota_content(quota)?))).collect()
    }

    /// What it covers, for people.
    pub(crate) fn name(&self) -> String {
        Quota::in_words(&self.repositories)
    }

    /// How full it is, in percent.
    pub(crate) fn percent(&self) -> u64 {
        self.used_bytes.saturating_mul(100).checked_div(self.limit_bytes).unwrap_or(100)
    }

    /// How full its allowance for deleted images is, as in `1.2 GiB of 5.0 GiB`.
    pub(crate) fn allowance(&self) -> String {
        let note = if self.deleted_bytes >= self.limit_bytes { " (full: deleting makes no room)" } else { "" };
        format!("{} of {}{note}", ByteSize(self.deleted_bytes), ByteSize(self.limit_bytes))
    }
}

/// As in `1.2 GiB of 5.0 GiB (24%)`.
impl fmt::Display for QuotaUse {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} of {} ({}%)", ByteSize(self.used_bytes), ByteSize(self.limit_bytes), self.percent())
    }
}

/// Reads a path, also as pages and quotas show it: `team/`, `team/**` or `team and below`.
pub(crate) fn parse_path(text: &str) -> Result<RepositoryName, String> {
    let text = bare(text);
    let endings = ["{,/**}", "/**", " and below", "/"];
    name::repository(endings.iter().find_map(|ending| text.strip_suffix(ending)).unwrap_or(text))
}

/// Says what takes the space of a repository and of all below it: tagged, untagged and deleted images.
#[cfg_attr(test, utoipa::path(
    params(("path" = String, Query, description = "A repository, or the path of several, such as `team`")),
    responses((status = 200, body = SpaceReport)),
))]
#[get("/api/v1/space")]
pub(super) async fn report_space(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let path = query(&request, "path").ok_or_else(|| refused("the query parameter `path` is required"))?;
    let path = parse_path(&path).map_err(refused)?;
    let freshness = node.catch_up().await?;
    let revision = node.consensus.applied_index();
    let view = View::of(&request)?;
    let rules = node.consensus.rules();
    let report = blocking_http(move || SpaceReport::read(&view, &rules, &path)).await?;
    Ok(at_revision(revision, freshness, &report))
}
