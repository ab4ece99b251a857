//! All resources of the client port, with the permission that each method needs and when the resource is available. The
//! path of a request is parsed here, once, into a [`Route`].

use actix_web::http::Method;
use flotilla_raft::{RepositoryName, Tag};
use percent_encoding::percent_decode_str;

use super::error::HttpError;
use crate::documents::access::Permission;

/// The permission that a method needs; `None` if its response contains no names and everyone may have it.
type RequiredPermission = Option<Permission>;

const OPEN: RequiredPermission = None;
const PULL: RequiredPermission = Some(Permission::Pull);
const PUSH: RequiredPermission = Some(Permission::Push);
const MANAGE: RequiredPermission = Some(Permission::Manage);
const FOLLOW: RequiredPermission = Some(Permission::Follow);
const REPORT: RequiredPermission = Some(Permission::Report);
const SCAN: RequiredPermission = Some(Permission::Scan);
const AUDIT: RequiredPermission = Some(Permission::Audit);
const ADMIN: RequiredPermission = Some(Permission::Admin);

/// The most tags of a request that the audit log keeps. A request can only set fewer than this.
const AUDITED_TAGS_MAX: usize = 64;

/// When a resource is available.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Availability {
    /// The resource is available as long as the process runs.
    Always,
    /// The resource is available while the node is a member that has caught up with its cluster and is not stopping.
    CaughtUp,
}

/// A resource: its path, its methods and when it is available.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Resource {
    /// The path, as metrics and the OpenAPI document show it.
    pub(crate) path: &'static str,
    /// When the resource is available.
    pub(crate) availability: Availability,
    methods: &'static [(&'static str, RequiredPermission)],
    /// Whether the responses depend on the client, although no permission is needed. Clients must log in for such a
    /// resource, unless it is a page.
    pub(crate) is_personal: bool,
    /// Whether the owners of teams may use it without the permission. Its handlers must then keep to
    /// [`Client::confined_to`](crate::access::Client::confined_to).
    pub(crate) is_for_owners: bool,
    /// Whether it reads as much as a list does, although its method is not GET.
    is_search: bool,
}

impl Resource {
    const fn new(
        path: &'static str,
        availability: Availability,
        methods: &'static [(&'static str, RequiredPermission)],
    ) -> Self {
        Self { path, availability, methods, is_personal: false, is_for_owners: false, is_search: false }
    }

    const fn personal(self) -> Self {
        Self { is_personal: true, ..self }
    }

    const fn also_for_owners(self) -> Self {
        Self { is_for_owners: true, ..self }
    }

    const fn search(self) -> Self {
        Self { is_search: true, ..self }
    }

    /// The method's name and the permission that it needs; `None` if the resource does not support it.
    pub(crate) fn method(&self, method: &Method) -> Option<(&'static str, RequiredPermission)> {
        let named = |name: &str| self.methods.iter().find(|(known, _)| *known == name).copied();
        match method.as_str() {
            "HEAD" => named("GET").map(|(_, permission)| ("HEAD", permission)),
            name => named(name),
        }
    }

    /// Whether the resource is a probe. A probe reveals nothing about anyone, so it needs no permission and is not
    /// audited.
    pub(crate) fn is_probe(&self) -> bool {
        self.availability == Availability::Always && self.methods.iter().all(|(_, needed)| needed.is_none())
    }

    /// The supported methods, in the form of the `Allow` header.
    pub(crate) fn allow(&self) -> String {
        let methods: Vec<_> = self.methods.iter().map(|(name, _)| *name).collect();
        methods.join(", ").replace("GET", "GET, HEAD")
    }
}

/// The resources that Flotilla adds to the OCI Distribution API. `actix-web` finds their handlers by the same paths.
pub(crate) static ADDED: &[Resource] = {
    use Availability::{Always, CaughtUp};
    &[
        Resource::new("/startupz", Always, &[("GET", OPEN)]),
        Resource::new("/healthz", Always, &[("GET", OPEN)]),
        Resource::new("/readyz", Always, &[("GET", OPEN)]),
        Resource::new("/metrics", Always, &[("GET", OPEN)]),
        Resource::new("/token", CaughtUp, &[("GET", OPEN), ("POST", OPEN)]),
        Resource::new("/api/v1/account", CaughtUp, &[("GET", OPEN)]).personal(),
        Resource::new("/api/v1/account/password", CaughtUp, &[("PUT", OPEN)]).personal(),
        Resource::new("/api/v1/account/revoke", CaughtUp, &[("POST", OPEN)]).personal(),
        Resource::new("/api/v1/revocations", CaughtUp, &[("GET", AUDIT), ("PUT", ADMIN), ("POST", ADMIN)]),
        Resource::new("/api/v1/access/explain", CaughtUp, &[("GET", OPEN)]).personal(),
        Resource::new("/api/v1/audit", CaughtUp, &[("GET", AUDIT)]).also_for_owners(),
        Resource::new("/api/v1/cluster", Always, &[("GET", AUDIT)]),
        Resource::new("/api/v1/cluster/confirm-move", Always, &[("POST", ADMIN)]),
        Resource::new("/api/v1/cluster/reset-time", CaughtUp, &[("POST", ADMIN)]),
        Resource::new("/api/v1/cluster/upgrade", CaughtUp, &[("POST", ADMIN)]),
        Resource::new("/api/v1/nodes/{node}", CaughtUp, &[("DELETE", ADMIN)]),
        Resource::new("/api/v1/nodes/{node}/drain", CaughtUp, &[("PUT", ADMIN), ("DELETE", ADMIN)]),
        Resource::new("/api/v1/nodes/{node}/replace", CaughtUp, &[("POST", ADMIN)]),
        Resource::new("/api/v1/hooks", CaughtUp, &[("GET", AUDIT)]),
        Resource::new("/api/v1/hooks/{name}/test", CaughtUp, &[("POST", ADMIN)]),
        Resource::new("/api/v1/hooks/{name}/skip", CaughtUp, &[("POST", ADMIN)]),
        Resource::new("/api/v1/scrub", CaughtUp, &[("GET", AUDIT), ("POST", ADMIN)]),
        Resource::new("/api/v1/gc/plan", CaughtUp, &[("GET", AUDIT)]),
        Resource::new("/api/v1/gc/run", CaughtUp, &[("POST", ADMIN)]),
        Resource::new("/api/v1/gc/blobs/{digest}", CaughtUp, &[("GET", AUDIT)]),
        Resource::new("/api/v1/retention/plan", CaughtUp, &[("GET", AUDIT)]).also_for_owners(),
        Resource::new("/api/v1/retention/preview", CaughtUp, &[("POST", ADMIN)]).also_for_owners().search(),
        Resource::new("/api/v1/retention/confirm/{team}", CaughtUp, &[("POST", ADMIN)]),
        Resource::new("/api/v1/retention/run", CaughtUp, &[("POST", ADMIN)]),
        Resource::new("/api/v1/documents", CaughtUp, &[("GET", AUDIT), ("PUT", ADMIN)]).also_for_owners(),
        Resource::new("/api/v1/documents/preview", CaughtUp, &[("POST", ADMIN)]).also_for_owners(),
        Resource::new("/api/v1/documents/sync", CaughtUp, &[("POST", ADMIN)]),
        Resource::new("/api/v1/documents/config-map", CaughtUp, &[("POST", ADMIN)]),
        Resource::new("/api/v1/documents/{kind}/{name}", CaughtUp, &[("GET", AUDIT), ("DELETE", ADMIN)])
            .also_for_owners(),
        Resource::new("/api/v1/documents/{kind}/{name}/history", CaughtUp, &[("GET", AUDIT)]).also_for_owners(),
        Resource::new("/api/v1/documents/{kind}/{name}/rollback", CaughtUp, &[("POST", ADMIN)]).also_for_owners(),
        Resource::new("/api/v1/robots/{name}", CaughtUp, &[("POST", ADMIN)]).also_for_owners(),
        Resource::new("/api/v1/robots/{name}/tokens", CaughtUp, &[("POST", ADMIN)]).also_for_owners(),
        Resource::new("/api/v1/admission/explain", CaughtUp, &[("GET", OPEN)]).personal(),
        Resource::new("/api/v1/admission/key", CaughtUp, &[("GET", AUDIT)]),
        Resource::new("/api/v1/blocks/plan", CaughtUp, &[("GET", ADMIN)]),
        Resource::new("/api/v1/blocks/tags", CaughtUp, &[("GET", AUDIT)]),
        Resource::new("/api/v1/running", CaughtUp, &[("GET", AUDIT)]).also_for_owners(),
        Resource::new("/api/v1/running/search", CaughtUp, &[("GET", AUDIT)]),
        Resource::new("/api/v1/running/fetch", CaughtUp, &[("POST", ADMIN)]),
        Resource::new("/api/v1/running/preview", CaughtUp, &[("POST", ADMIN)]),
        Resource::new("/api/v1/repositories/{repository}/tags/{tag}/history", CaughtUp, &[("GET", PULL)]),
        Resource::new("/api/v1/repositories/{repository}/tags/{tag}/rollback", CaughtUp, &[("POST", MANAGE)]),
        Resource::new("/api/v1/repositories", CaughtUp, &[("GET", OPEN)]).personal(),
        Resource::new("/api/v1/space", CaughtUp, &[("GET", OPEN)]).personal(),
        Resource::new("/api/v1/repositories/{repository}", CaughtUp, &[("DELETE", MANAGE)]),
        Resource::new("/api/v1/deletions/{repository}/preview", CaughtUp, &[("POST", MANAGE)]).search(),
        Resource::new("/api/v1/unused-images", CaughtUp, &[("GET", AUDIT)]).also_for_owners(),
        Resource::new("/api/v1/deleted-repositories", CaughtUp, &[("GET", OPEN)]).personal(),
        Resource::new("/api/v1/deleted-repositories/{repository}/restore", CaughtUp, &[("POST", MANAGE)]),
        Resource::new("/api/v1/undo", CaughtUp, &[("POST", ADMIN)]).also_for_owners().search(),
        Resource::new("/api/v1/clusters", CaughtUp, &[("GET", AUDIT)]),
        Resource::new("/api/v1/clusters/{name}/report", CaughtUp, &[("GET", REPORT), ("PUT", REPORT)]),
        Resource::new("/api/v1/scanner", CaughtUp, &[("GET", AUDIT)]),
        Resource::new("/api/v1/scanner/news", CaughtUp, &[("POST", SCAN)]),
        Resource::new("/api/v1/scanner/round", CaughtUp, &[("GET", SCAN)]),
        Resource::new("/api/v1/scanner/order", CaughtUp, &[("GET", SCAN)]),
        Resource::new("/api/v1/follows", CaughtUp, &[("GET", OPEN)]).personal(),
        Resource::new("/api/v1/follows/{name}/take-over", CaughtUp, &[("POST", ADMIN)]),
        Resource::new("/api/v1/follows/{name}/hand-over", CaughtUp, &[("POST", ADMIN)]),
        Resource::new("/api/v1/follows/{name}/resume", CaughtUp, &[("POST", ADMIN)]),
        Resource::new("/api/v1/follow-roles", CaughtUp, &[("GET", AUDIT), ("PUT", ADMIN)]),
        Resource::new("/api/v1/restore", CaughtUp, &[("GET", AUDIT), ("POST", ADMIN), ("DELETE", ADMIN)]),
        Resource::new("/api/v1/restore/gap", CaughtUp, &[("POST", ADMIN)]),
        Resource::new("/api/v1/restore/steps", CaughtUp, &[("POST", ADMIN)]),
        Resource::new("/api/v1/cache-notes", CaughtUp, &[("GET", PULL), ("PUT", ADMIN)]),
        Resource::new("/api/v1/lineage", CaughtUp, &[("GET", PULL)]),
        Resource::new("/api/v1/secret-files", CaughtUp, &[("GET", AUDIT)]),
        Resource::new("/api/v1/source/site", CaughtUp, &[("GET", FOLLOW)]),
        Resource::new("/api/v1/source/changes", CaughtUp, &[("GET", FOLLOW)]),
        Resource::new("/api/v1/source/inventory", CaughtUp, &[("GET", FOLLOW)]),
        Resource::new("/api/v1/source/manifest", CaughtUp, &[("GET", FOLLOW)]),
        Resource::new("/api/v1/source/documents", CaughtUp, &[("GET", FOLLOW)]),
        Resource::new("/api/v1/source/ended", CaughtUp, &[("GET", FOLLOW)]),
        Resource::new("/api/v1/source/former", CaughtUp, &[("POST", FOLLOW)]),
        Resource::new("/api/v1/source/take-over", CaughtUp, &[("POST", FOLLOW)]),
        Resource::new("/api/v1/source/report", CaughtUp, &[("PUT", FOLLOW)]),
        Resource::new("/api/v1/tags/{repository}", CaughtUp, &[("GET", PULL)]),
        // The following resources name their repositories in the body and the query.
        Resource::new("/api/v1/inspection", CaughtUp, &[("GET", PULL)]),
        Resource::new("/api/v1/search", CaughtUp, &[("GET", PULL)]),
        Resource::new("/api/v1/scanner/verdict", CaughtUp, &[("GET", PULL)]),
        Resource::new("/api/v1/resolve", CaughtUp, &[("GET", PULL)]),
        Resource::new("/api/v1/promotions", CaughtUp, &[("POST", PUSH)]),
        Resource::new("/api/v1/images", CaughtUp, &[("GET", PULL)]),
        Resource::new("/api/v1/images/deleted", CaughtUp, &[("POST", PULL)]).search(),
        Resource::new("/api/v1/transactions", CaughtUp, &[("POST", PUSH)]),
        Resource::new("/api/v1/watch", CaughtUp, &[("GET", PULL)]),
    ]
};

/// The path of a manifest, as metrics show it.
pub(super) const MANIFEST: &str = "/v2/{repository}/manifests/{reference}";

/// Web pages. The repository's name in a path may contain slashes.
pub(crate) static PAGES: &[Resource] = {
    use Availability::CaughtUp;
    &[
        Resource::new("/", CaughtUp, &[("GET", PULL)]),
        Resource::new("/login", CaughtUp, &[("GET", OPEN), ("POST", OPEN)]).personal(),
        Resource::new("/login/with/{issuer}", CaughtUp, &[("GET", OPEN)]),
        Resource::new("/login/callback/{issuer}", CaughtUp, &[("GET", OPEN)]),
        Resource::new("/logout", CaughtUp, &[("POST", OPEN)]).personal(),
        Resource::new("/ui/account", CaughtUp, &[("GET", OPEN)]).personal(),
        Resource::new("/ui/account/revoke", CaughtUp, &[("GET", OPEN), ("POST", OPEN)]).personal(),
        Resource::new("/ui/account/token", CaughtUp, &[("GET", OPEN), ("POST", OPEN)]).personal(),
        Resource::new("/ui/ca.crt", CaughtUp, &[("GET", OPEN)]),
        Resource::new("/ui/cluster", CaughtUp, &[("GET", AUDIT)]),
        Resource::new("/ui/accounts", CaughtUp, &[("GET", AUDIT)]),
        Resource::new("/ui/hooks", CaughtUp, &[("GET", AUDIT)]),
        Resource::new("/ui/clusters", CaughtUp, &[("GET", AUDIT)]),
        Resource::new("/ui/sites", CaughtUp, &[("GET", AUDIT)]),
        Resource::new("/ui/rules", CaughtUp, &[("GET", AUDIT)]),
        Resource::new("/ui/running", CaughtUp, &[("GET", AUDIT)]),
        Resource::new("/ui/audit", CaughtUp, &[("GET", AUDIT)]).also_for_owners(),
        Resource::new("/ui/search", CaughtUp, &[("GET", PULL)]),
        Resource::new("/ui/storage", CaughtUp, &[("GET", OPEN)]).personal(),
        Resource::new("/ui/vulnerabilities", CaughtUp, &[("GET", PULL)]),
        Resource::new("/ui/teams", CaughtUp, &[("GET", AUDIT)]).also_for_owners(),
        Resource::new("/ui/teams/{team}", CaughtUp, &[("GET", AUDIT)]).also_for_owners(),
        Resource::new("/ui/static/{file}", CaughtUp, &[("GET", OPEN)]),
        Resource::new("/ui/attachments/{repository}", CaughtUp, &[("GET", PULL)]),
        Resource::new("/ui/repositories/{repository}", CaughtUp, &[("GET", PULL)]),
        // Each action needs the same permission as its request to the API.
        Resource::new("/ui/actions/delete-tags/{repository}", CaughtUp, &[("GET", MANAGE), ("POST", MANAGE)]),
        Resource::new("/ui/actions/restore-tags/{repository}", CaughtUp, &[("GET", MANAGE), ("POST", MANAGE)]),
        Resource::new("/ui/actions/roll-back-tag/{repository}", CaughtUp, &[("GET", MANAGE), ("POST", MANAGE)]),
        Resource::new("/ui/actions/delete-repository/{repository}", CaughtUp, &[("GET", MANAGE), ("POST", MANAGE)]),
        Resource::new("/ui/actions/restore-repository/{repository}", CaughtUp, &[("GET", MANAGE), ("POST", MANAGE)]),
        Resource::new("/ui/actions/promote", CaughtUp, &[("GET", PUSH), ("POST", PUSH)]),
        Resource::new("/ui/actions/add-robot/{team}", CaughtUp, &[("GET", ADMIN), ("POST", ADMIN)]).also_for_owners(),
        Resource::new("/ui/actions/renew-token/{team}", CaughtUp, &[("GET", ADMIN), ("POST", ADMIN)]).also_for_owners(),
        Resource::new("/ui/actions/delete-robot/{team}", CaughtUp, &[("GET", ADMIN), ("POST", ADMIN)])
            .also_for_owners(),
        Resource::new("/ui/actions/add-member/{team}", CaughtUp, &[("GET", ADMIN), ("POST", ADMIN)]).also_for_owners(),
        Resource::new("/ui/actions/remove-member/{team}", CaughtUp, &[("GET", ADMIN), ("POST", ADMIN)])
            .also_for_owners(),
        Resource::new("/ui/actions/revert-members/{team}", CaughtUp, &[("GET", ADMIN), ("POST", ADMIN)])
            .also_for_owners(),
        Resource::new("/ui/actions/delete-images/{repository}", CaughtUp, &[("GET", MANAGE), ("POST", MANAGE)]),
        Resource::new("/ui/actions/restore-images/{repository}", CaughtUp, &[("GET", MANAGE), ("POST", MANAGE)]),
        Resource::new("/ui/actions/change-member/{team}", CaughtUp, &[("GET", ADMIN), ("POST", ADMIN)])
            .also_for_owners(),
        Resource::new("/ui/actions/revoke-token/{team}", CaughtUp, &[("GET", ADMIN), ("POST", ADMIN)])
            .also_for_owners(),
        Resource::new("/ui/actions/set-retention/{team}", CaughtUp, &[("GET", ADMIN), ("POST", ADMIN)])
            .also_for_owners(),
        Resource::new("/ui/actions/remove-retention/{team}", CaughtUp, &[("GET", ADMIN), ("POST", ADMIN)])
            .also_for_owners(),
        Resource::new("/ui/actions/result", CaughtUp, &[("GET", OPEN)]).personal(),
    ]
};

/// Whether a path belongs to a web page.
pub(crate) fn is_page(path: &str) -> bool {
    matches!(path, "/" | "/ui" | "/login" | "/logout") || path.starts_with("/ui/") || path.starts_with("/login/")
}

/// Whether a path belongs to the pages that change tags, repositories, robots and members (docs/adr/0035).
pub(crate) fn is_action(path: &str) -> bool {
    path.starts_with("/ui/actions/")
}

/// Whether a path accepts the session cookie of a browser. Of these paths, only [actions](is_action) change an image or
/// a rule.
pub(crate) fn accepts_session(path: &str) -> bool {
    is_page(path) || path == "/api/v1/watch"
}

/// The resource that a request is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Route {
    /// `/v2/`
    Base,
    /// `/v2/_catalog`
    Catalog,
    /// `/v2/<name>/tags/list`
    Tags(RepositoryName),
    /// `/v2/<name>/manifests/<reference>`
    Manifest(RepositoryName, String),
    /// `/v2/<name>/referrers/<digest>`
    Referrers(RepositoryName, String),
    /// `/v2/<name>/blobs/<digest>`
    Blob(RepositoryName, String),
    /// `/v2/<name>/blobs/uploads/`
    Uploads(RepositoryName),
    /// `/v2/<name>/blobs/uploads/<id>`
    Upload(RepositoryName, String),
    /// A resource that Flotilla adds, and the repository in its path.
    Added(&'static Resource, Option<RepositoryName>),
}

impl Route {
    /// Parses the path of a request, which is still percent-encoded.
    ///
    /// # Errors
    /// 404 for an unknown path, 400 for an invalid repository name.
    pub(crate) fn parse(path: &str) -> Result<Self, HttpError> {
        // A repository name has any depth and may itself contain `/tags/list`, `/manifests` or `/blobs/uploads`, so the
        // path must be matched from the right. actix-web's router cannot do that.
        let path = path.strip_prefix('/').ok_or_else(HttpError::no_such_endpoint)?;
        let segments: Vec<&str> = path.split('/').collect();
        let ["v2", rest @ ..] = segments.as_slice() else { return Self::parse_added(&segments) };
        Ok(match rest {
            [] | [""] => Self::Base,
            ["_catalog"] => Self::Catalog,
            [name @ .., "tags", "list"] => Self::Tags(repository(name)?),
            [name @ .., "blobs", "uploads"] | [name @ .., "blobs", "uploads", ""] => Self::Uploads(repository(name)?),
            [name @ .., "blobs", "uploads", id] => Self::Upload(repository(name)?, decoded(id)),
            [name @ .., "manifests", reference] => Self::Manifest(repository(name)?, decoded(reference)),
            [name @ .., "referrers", digest] => Self::Referrers(repository(name)?, decoded(digest)),
            [name @ .., "blobs", digest] => Self::Blob(repository(name)?, decoded(digest)),
            _ => return Err(HttpError::no_such_endpoint()),
        })
    }

    /// Finds the resource for a path outside `/v2`.
    fn parse_added(segments: &[&str]) -> Result<Self, HttpError> {
        for resource in ADDED.iter().chain(PAGES) {
            if let Some(found) = match_path(resource.path, segments) {
                let name = found.repository.map(|name| name.parse::<RepositoryName>()).transpose()?;
                return Ok(Self::Added(resource, name));
            }
        }
        Err(HttpError::no_such_endpoint())
    }

    /// The declaration of the resource.
    pub(crate) fn resource(&self) -> &'static Resource {
        const fn oci(path: &'static str, methods: &'static [(&'static str, RequiredPermission)]) -> Resource {
            Resource::new(path, Availability::CaughtUp, methods)
        }
        match self {
            Self::Base => const { &oci("/v2/", &[("GET", OPEN)]).personal() },
            Self::Catalog => const { &oci("/v2/_catalog", &[("GET", PULL)]) },
            Self::Tags(_) => const { &oci("/v2/{repository}/tags/list", &[("GET", PULL)]) },
            Self::Manifest(..) => const { &oci(MANIFEST, &[("GET", PULL), ("PUT", PUSH), ("DELETE", MANAGE)]) },
            Self::Referrers(..) => const { &oci("/v2/{repository}/referrers/{digest}", &[("GET", PULL)]) },
            Self::Blob(..) => const { &oci("/v2/{repository}/blobs/{digest}", &[("GET", PULL), ("DELETE", MANAGE)]) },
            Self::Uploads(_) => const { &oci("/v2/{repository}/blobs/uploads/", &[("POST", PUSH)]) },
            Self::Upload(..) => {
                const {
                    &oci(
                        "/v2/{repository}/blobs/uploads/{id}",
                        &[("GET", PUSH), ("PATCH", PUSH), ("PUT", PUSH), ("DELETE", PUSH)],
                    )
                }
            }
            Self::Added(resource, _) => resource,
        }
    }

    /// Whether the blocking work of a request takes turns with that of other clients. All reads do, including any new
    /// list or page, except for the reads that a pull or a push needs.
    pub(crate) fn takes_turns(&self, method: &Method) -> bool {
        let is_transfer = matches!(self, Self::Base | Self::Manifest(..) | Self::Blob(..) | Self::Upload(..));
        self.resource().is_search || (method.is_safe() && !is_transfer)
    }

    /// The repository in the path, if any.
    pub(crate) fn repository(&self) -> Option<&RepositoryName> {
        match self {
            Self::Base | Self::Catalog => None,
            Self::Tags(name) | Self::Uploads(name) => Some(name),
            Self::Manifest(name, _) | Self::Referrers(name, _) | Self::Blob(name, _) | Self::Upload(name, _) => {
                Some(name)
            }
            Self::Added(_, name) => name.as_ref(),
        }
    }

    /// Replaces the repository in a route that a pull uses. Other routes are returned unchanged.
    pub(super) fn with_repository(self, name: RepositoryName) -> Self {
        match self {
            Self::Tags(_) => Self::Tags(name),
            Self::Manifest(_, reference) => Self::Manifest(name, reference),
            Self::Referrers(_, digest) => Self::Referrers(name, digest),
            Self::Blob(_, digest) => Self::Blob(name, digest),
            other => other,
        }
    }

    /// The valid tags in the path and the query, for the audit log.
    pub(crate) fn tags(&self, query: &str) -> Vec<String> {
        let Self::Manifest(_, reference) = self else { return Vec::new() };
        let added = form_urlencoded::parse(query.as_bytes()).filter(|(name, _)| name == "tag");
        let all = std::iter::once(reference.clone()).chain(added.map(|(_, tag)| tag.into_owned()));
        all.filter(|tag| tag.parse::<Tag>().is_ok()).take(AUDITED_TAGS_MAX).collect()
    }
}

/// The result of matching a path with the pattern of a resource.
struct PathMatch {
    /// The decoded value of `{repository}`, if the pattern contains that placeholder.
    repository: Option<String>,
}

/// Matches the segments of a path with a pattern. Only the placeholder `{repository}` may span several segments.
fn match_path(pattern: &str, path: &[&str]) -> Option<PathMatch> {
    let pattern: Vec<&str> = pattern[1..].split('/').collect();
    let Some(start) = pattern.iter().position(|part| *part == "{repository}") else {
        return segments_match(&pattern, path).then_some(PathMatch { repository: None });
    };

    // The name is everything between the prefix and the suffix, and has at least one segment.
    let prefix = &pattern[..start];
    let suffix = &pattern[start + 1..];
    let end = path.len().checked_sub(suffix.len())?;
    if end <= start || !segments_match(prefix, &path[..start]) || !segments_match(suffix, &path[end..]) {
        return None;
    }
    Some(PathMatch { repository: Some(joined(&path[start..end])) })
}

/// Compares a path with a pattern, segment by segment. A placeholder such as `{name}` matches any non-empty segment.
fn segments_match(pattern: &[&str], path: &[&str]) -> bool {
    let is_match =
        |expected: &str, actual: &str| expected == actual || (expected.starts_with('{') && !actual.is_empty());
    pattern.len() == path.len() && pattern.iter().zip(path).all(|(expected, actual)| is_match(expected, actual))
}

/// Parses the segments of a path as a repository name. A path without a name is an unknown endpoint.
fn repository(segments: &[&str]) -> Result<RepositoryName, HttpError> {
    if segments.is_empty() {
        return Err(HttpError::no_such_endpoint());
    }
    Ok(joined(segments).parse()?)
}

/// Decodes segments and joins them with slashes. Invalid UTF-8 is replaced, which leaves the name invalid.
fn joined(segments: &[&str]) -> String {
    let decoded: Vec<_> = segments.iter().map(|segment| decoded(segment)).collect();
    decoded.join("/")
}

fn decoded(segment: &str) -> String {
    percent_decode_str(segment).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use actix_web::ResponseError as _;
    use actix_web::http::StatusCode;

    use super::*;
    use crate::access::audit::{AuditRecord, AuditVerb};

    fn name(name: &str) -> RepositoryName {
        name.parse().unwrap()
    }

    fn parsed(path: &str) -> Result<Route, StatusCode> {
        Route::parse(path).map_err(|error| error.status_code())
    }

    #[test]
    fn each_endpoint_is_found() {
        assert_eq!(parsed("/v2"), Ok(Route::Base));
        assert_eq!(parsed("/v2/"), Ok(Route::Base));
        assert_eq!(parsed("/v2/_catalog"), Ok(Route::Catalog));
        assert_eq!(parsed("/v2/a/b/tags/list"), Ok(Route::Tags(name("a/b"))));
        assert_eq!(parsed("/v2/a/manifests/v1"), Ok(Route::Manifest(name("a"), "v1".into())));
        assert_eq!(parsed("/v2/a/b/referrers/x"), Ok(Route::Referrers(name("a/b"), "x".into())));
        assert_eq!(parsed("/v2/a/b/c/blobs/sha256:aa"), Ok(Route::Blob(name("a/b/c"), "sha256:aa".into())));
        assert_eq!(parsed("/v2/a/blobs/uploads/"), Ok(Route::Uploads(name("a"))));
        assert_eq!(parsed("/v2/a/blobs/uploads"), Ok(Route::Uploads(name("a"))));
        assert_eq!(parsed("/v2/a/blobs/uploads/1-2"), Ok(Route::Upload(name("a"), "1-2".into())));
        let added = parsed("/api/v1/repositories/a/b/tags/v1/rollback").unwrap();
        assert_eq!((added.resource().allow().as_str(), added.repository()), ("POST", Some(&name("a/b"))));
        assert_eq!(parsed("/api/v1/nodes/n1/drain").unwrap().resource().allow(), "PUT, DELETE");
    }

    #[test]
    fn the_audit_log_has_a_sentence_for_every_request_that_may_change_something() {
        let distribution = ["", "_catalog", "a/tags/list", "a/manifests/x", "a/referrers/x", "a/blobs/x"]
            .iter()
            .chain(&["a/blobs/uploads/", "a/blobs/uploads/x"])
            .map(|path| parsed(&format!("/v2/{path}")).unwrap().resource());
        let mut missing = Vec::new();
        for resource in ADDED.iter().chain(PAGES).chain(distribution) {
            for (method, _) in resource.methods.iter().filter(|(method, _)| *method != "GET") {
                let path = resource.path.replace(['{', '}'], "");
                let repository = parsed(&path).unwrap().repository().map(|name| name.to_string().into());
                let record =
                    AuditRecord { method: (*method).into(), path: path.into(), repository, ..AuditRecord::default() };
                if record.operations().iter().any(|operation| operation.verb == AuditVerb::Other) {
                    missing.push(format!("{method} {}", resource.path));
                }
            }
        }
        assert!(missing.is_empty(), "add these to src/access/audit/requests.rs: {missing:?}");
    }

    #[test]
    fn repositories_may_be_called_like_endpoints() {
        for text in [
            "x/tags/list",
            "x/manifests",
            "x/blobs/uploads",
            "x/blobs",
            "manifests",
            "tags/list",
            "blobs/uploads",
            "v2",
        ] {
            let name = name(text);
            let manifest = |reference: &str| Ok(Route::Manifest(name.clone(), reference.into()));
            assert_eq!(parsed(&format!("/v2/{text}/tags/list")), Ok(Route::Tags(name.clone())));
            assert_eq!(parsed(&format!("/v2/{text}/manifests/list")), manifest("list"));
            assert_eq!(parsed(&format!("/v2/{text}/manifests/uploads")), manifest("uploads"));
            let blob = Route::Blob(name.clone(), "sha256:aa".into());
            assert_eq!(parsed(&format!("/v2/{text}/blobs/sha256:aa")), Ok(blob));
            assert_eq!(parsed(&format!("/v2/{text}/blobs/uploads/")), Ok(Route::Uploads(name.clone())));
            let upload = Route::Upload(name.clone(), "id".into());
            assert_eq!(parsed(&format!("/v2/{text}/blobs/uploads/id")), Ok(upload));
            let history = parsed(&format!("/api/v1/repositories/{text}/tags/v1/history")).unwrap();
            assert_eq!(history.repository(), Some(&name));
        }
    }

    #[test]
    fn segments_are_decoded_after_they_are_told_apart() {
        assert_eq!(parsed("/v2/a/manifests/sha256%3Aaa"), Ok(Route::Manifest(name("a"), "sha256:aa".into())));
        assert_eq!(parsed("/v2/a/manifests/a%2fb"), Ok(Route::Manifest(name("a"), "a/b".into())));
        assert_eq!(parsed("/v2/a%2Fmanifests%2Fb/tags/list"), Ok(Route::Tags(name("a/manifests/b"))));
    }

    #[test]
    fn invalid_names_are_refused() {
        for path in [
            "/v2//manifests/v1",
            "/v2/a//b/manifests/v1",
            "/v2/a//manifests/v1",
            "/v2/a/..%2fb/blobs/uploads/",
            "/v2/a%00b/blobs/uploads/",
            "/v2/a%ff/tags/list",
            "/v2/_catalog/tags/list",
            "/api/v1/repositories/A/tags/v1/history",
        ] {
            assert_eq!(parsed(path), Err(StatusCode::BAD_REQUEST), "{path}");
        }
    }

    #[test]
    fn other_paths_name_nothing() {
        for path in [
            "",
            "*",
            "/ui/",
            "/v1/",
            "/v22/",
            "/v2x",
            "/v2/a",
            "/v2/a/nonsense",
            "/v2/manifests/v1",
            "/v2/tags/list",
            "/v2/blobs/uploads/",
            "/v2/a/tags/list/",
            "/v2/referrers/x",
            "/api/v1/nodes/",
        ] {
            assert_eq!(parsed(path), Err(StatusCode::NOT_FOUND), "{path}");
        }
    }
}
