//! Finds the image that a person names, as in `team/app:v1` or `registry.example.com/team/app@sha256:0123456789ab`.

use actix_web::{HttpRequest, HttpResponse, get, web};
use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use super::documents::refused;
use crate::access::Client;
use crate::documents::access::Permission;
use crate::documents::image_reference::{ImageReference, without_scheme};
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::request::{header, query, query_all};
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::registry::image::{ImageName, Pointer};
use crate::registry::view::{Repository, View};
use crate::values::name::{self, looks_like_host};
use crate::values::text::bare;

/// The longest name, in bytes.
const NAME_MAX: usize = 1000;

/// The most further images that one request resolves.
const MORE_MAX: usize = 100;

/// An image in a repository that the client may pull from. It need not exist.
#[derive(Clone)]
pub(super) struct NamedImage {
    pub(super) repository: Repository,
    pub(super) name: ImageName,
    /// Whether the name seems to begin with a registry that is not known here.
    pub(super) has_unknown_host: bool,
    /// Whether the name begins with a name of this registry, as opposed to that of an upstream or an alias.
    has_own_host: bool,
    is_cached: bool,
}

impl NamedImage {
    /// Reads a name. It may begin with a name of this registry or of an upstream, unless a repository is called like that.
    ///
    /// # Errors
    /// 400 if it is invalid, 403 if the client may not pull from the repository.
    pub(super) async fn of(node: &Node, request: &HttpRequest, text: &str) -> Result<Self, HttpError> {
        Self::needing(Permission::Pull, node, request, text).await
    }

    /// As [`Self::of`], for a request that needs more than to pull.
    pub(super) async fn needing(
        needed: Permission,
        node: &Node,
        request: &HttpRequest,
        text: &str,
    ) -> Result<Self, HttpError> {
        let text = without_scheme(bare(text));
        let invalid = |reason: String| refused(format_args!("{text:.300}: {reason}"));
        if text.len() > NAME_MAX {
            return Err(invalid("this name is too long".to_owned()));
        }
        let view = View::of(request)?;
        let mut name = text.parse::<ImageName>().map_err(invalid)?;
        let literal = name::repository(&name.path);
        let exists = |it: &RepositoryName| view.repository(it.clone()).is_some_and(|it| it.exists().unwrap_or(false));
        let host =
            name.path.split_once('/').filter(|(host, _)| looks_like_host(host) && !literal.as_ref().is_ok_and(exists));
        let mut has_own_host = false;
        let found = match host {
            Some((host, path)) if header(request, "host") == Some(host) => {
                has_own_host = true;
                path.parse().ok()
            }
            Some(_) => {
                let rules = node.admission.image_rules().await?;
                let image = ImageReference::parse(&name.path).ok();
                has_own_host = image.as_ref().is_some_and(|image| rules.names.contains(&image.registry));
                image.and_then(|image| rules.repository_of(&image.registry, &image.repository))
            }
            None => None,
        };
        let has_unknown_host = host.is_some() && found.is_none();
        let repository = found.map_or(literal, Ok).map_err(|reason| invalid(unknown_host(&name).unwrap_or(reason)))?;
        name.path = repository.to_string();
        let repository = match view.repository(repository.clone()) {
            Some(opened) if view.client().may(needed, Some(&repository)) => opened,
            _ => return Err(denied(view.client(), needed, &repository)),
        };
        let is_cached = node.fetcher.is_cached(repository.name())?;
        Ok(Self { repository, name, has_unknown_host, has_own_host, is_cached })
    }

    /// The image in the query parameter `image`.
    pub(super) async fn in_query(node: &Node, request: &HttpRequest) -> Result<Self, HttpError> {
        let text = query(request, "image").ok_or_else(|| refused("the query parameter `image` is required"))?;
        Self::of(node, request, &text).await
    }

    /// What it points at. As in a pod, that is `latest` if the name does not say.
    pub(super) fn pointer(&self) -> Pointer {
        self.name.pointer().unwrap_or_else(|| Pointer::Tag("latest".parse().expect("a valid tag")))
    }

    /// Its tag, unless a digest overrides that.
    pub(super) fn tag(&self) -> Option<Tag> {
        if let Pointer::Tag(tag) = self.pointer() { Some(tag) } else { None }
    }

    /// Its manifest.
    ///
    /// # Errors
    /// 404 if there is none, 400 if a short digest fits several.
    pub(super) async fn digest(&self) -> Result<Digest, HttpError> {
        let Self { repository, name, has_unknown_host, .. } = self.clone();
        let pointer = self.pointer();
        let is_cached = self.is_cached;
        blocking_http(move || match repository.resolve(&pointer)? {
            Some(digest) => Ok(digest),
            None if is_cached => {
                let message = format!("{pointer} is not in the cache {repository} yet: pull it first");
                Err(HttpError::not_found(Code::ManifestUnknown, message))
            }
            None if repository.exists()? => {
                let message = format!(
                    "{repository} has no image {pointer}; `flotilla tag list --long {repository}` lists its images"
                );
                Err(HttpError::not_found(Code::ManifestUnknown, message))
            }
            None => {
                let advice = if has_unknown_host { unknown_host(&name) } else { None };
                let advice = advice.unwrap_or_else(|| "`flotilla repository list` lists all".to_owned());
                Err(HttpError::not_found(Code::NameUnknown, format!("there is no repository {repository}; {advice}")))
            }
        })
        .await
    }
}

/// The advice for a name whose host is not known here; `None` if it is no host and a repository.
pub(crate) fn unknown_host(name: &ImageName) -> Option<String> {
    let (host, path) = name.path.split_once('/')?;
    if !looks_like_host(host) || path.parse::<RepositoryName>().is_err() {
        return None;
    }
    Some(unknown_host_before(host, &ImageName { path: path.to_owned(), ..name.clone() }.to_string()))
}

/// The advice for a host that is not known here, and what follows it.
pub(crate) fn unknown_host_before(host: &str, rest: &str) -> String {
    format!("{host} is not among the `registry_names`. If it is this registry, leave it out: write {rest}")
}

/// The refusal for a client that lacks a permission.
pub(super) fn denied(client: &Client, needed: Permission, repository: &RepositoryName) -> HttpError {
    if client.is_anonymous() {
        return HttpError::unauthorized(format!("log in to {needed} {repository}"));
    }
    HttpError::forbidden(client.refusal(needed, Some(repository)))
}

/// The manifest that a name stands for.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ResolvedImage {
    pub(crate) repository: String,
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) digest: Digest,
    /// Whether a name of this registry was dropped from the beginning of the name; missing otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) own_host: bool,
    /// The images of the parameter `more`, up to the first that is not found or not allowed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schema(value_type = Vec<Object>))]
    pub(crate) more: Vec<ResolvedImage>,
}

impl ResolvedImage {
    async fn of(image: &NamedImage) -> Result<Self, HttpError> {
        let digest = image.digest().await?;
        Ok(Self { repository: image.name.path.clone(), digest, own_host: image.has_own_host, more: Vec::new() })
    }
}

/// Finds the digest of an image. This does not count as a pull, and asks no upstream.
#[cfg_attr(test, utoipa::path(
    params(
        ("image" = String, Query, description = "`REPOSITORY:TAG` or `REPOSITORY@DIGEST`. The first 12 digits of a digest are enough"),
        ("more" = Option<String>, Query, description = "A further image. May be repeated; the first 100 count"),
    ),
    responses((status = 200, body = ResolvedImage), (status = 404, body = Object, description = "There is no such image; `detail.repository` is the repository that the name stands for")),
))]
#[get("/api/v1/resolve")]
pub(super) async fn resolve_image(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    let image = NamedImage::in_query(&node, &request).await?;
    let detail = serde_json::json!({ "repository": image.name.path, "own_host": image.has_own_host });
    let mut resolved = ResolvedImage::of(&image).await.map_err(|error| freshness.missing(error).detail(detail))?;
    for text in query_all(&request, "more").iter().take(MORE_MAX) {
        let Ok(image) = NamedImage::of(&node, &request, text).await else { break };
        let Ok(found) = ResolvedImage::of(&image).await else { break };
        resolved.more.push(found);
    }
    Ok(at_revision(node.consensus.applied_index(), freshness, &resolved))
}
