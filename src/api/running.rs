//! The HTTP API for what runs in Kubernetes.

use std::collections::BTreeSet;

use actix_web::{HttpRequest, HttpResponse, get, post, web};
use flotilla_raft::json::Object;
use flotilla_raft::{DocumentKind, DocumentName};
use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use super::documents::{documents_in, refused};
use super::search::question;
use crate::admission::workloads::Patience;
#[cfg(test)]
use crate::admission::workloads::RunningImages;
use crate::admission::workloads::StoppedImage;
use crate::documents::Document;
use crate::documents::access::Permission;
use crate::documents::image_reference::{ImageReference, without_scheme};
use crate::documents::policy::Policy;
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::{client, query, query_all};
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::registry::view::View;
use crate::trust::inspection::index::AnswerPage;
#[cfg(test)]
use crate::trust::inspection::index::Exposure;
use crate::values::registry_host::registry_of;

/// The maximum size of a request to fetch an image, in bytes.
const FETCH_MAX: u64 = 64 << 10;

/// An image to store.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct WantedImage {
    /// Its name, as in a pod.
    pub(crate) image: String,
    /// Further manifests of the same repository, such as those that its pods run.
    #[serde(default)]
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    pub(crate) digests: BTreeSet<Digest>,
}

/// What documents would stop.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct StoppedImages {
    /// One entry for each image and namespace.
    pub(crate) stopped: Vec<StoppedImage>,
    /// Where the policies match nothing that runs, or depend on tags that are not pinned.
    #[serde(default)]
    pub(crate) warnings: Vec<String>,
}

/// Lists the images of all pods and workloads, and whether they would start if every other registry were down.
///
/// The owners of teams get the images of their paths.
#[cfg_attr(test, utoipa::path(
    params(("cluster" = Option<String>, Query, description = "Only the cluster that reports under this name"),
        ("mirrored" = Option<String>, Query,
        description = "A registry whose images worker nodes pull from here, besides those that the chart has set up. May be repeated")),
    responses((status = 200, body = RunningImages), (status = 404, body = Object, description = "The node knows no Kubernetes cluster")),
))]
#[get("/api/v1/running")]
pub(super) async fn list_running(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let mirrored = query_all(&request, "mirrored").iter().map(|host| registry_of(host)).collect::<Result<Vec<_>, _>>();
    let mirrored = mirrored.map_err(|invalid| refused(format_args!("mirrored: {invalid}")))?;
    let freshness = node.catch_up().await?;
    let paths = client(&request)?.confined_to(Permission::Audit).map(|teams| teams.paths());
    let images = node.workloads.images(&mirrored, query(&request, "cluster").as_deref(), paths.as_ref()).await?;
    Ok(at_revision(images.revision, freshness, &images))
}

/// Searches the images of all pods and workloads. Takes one question, as `GET /api/v1/search` does.
#[cfg_attr(test, utoipa::path(
    params(
        ("cluster" = Option<String>, Query, description = "Only the cluster that reports under this name"),
        ("cve" = Option<String>, Query, description = "The id of a vulnerability, such as `CVE-2026-1234`"),
        ("package" = Option<String>, Query, description = "A part of a package's name, or `NAME@VERSION`"),
        ("severity" = Option<String>, Query, description = "The mildest severity that is listed, such as `high`"),
        ("base" = Option<String>, Query, description = "The name of a base image, such as `debian:12`"),
    ),
    responses((status = 200, body = Exposure), (status = 404, body = Object, description = "The node knows no Kubernetes cluster")),
))]
#[get("/api/v1/running/search")]
pub(super) async fn search_running(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let question = question(&request)?;
    let freshness = node.catch_up().await?;
    let revision = node.consensus.applied_index();
    let cluster = query(&request, "cluster");
    let view = View::of(&request)?;
    let exposure = node
        .search_running(&view, freshness, cluster.as_deref(), Patience::Command, move |searcher| {
            Ok(searcher.ask(&question, AnswerPage::Everything)?)
        })
        .await?;
    Ok(at_revision(revision, freshness, &exposure))
}

/// Fetches an image from its upstream, with all layers for the platforms in use. Responds when it is stored.
#[cfg_attr(test, utoipa::path(
    request_body(content = WantedImage),
    responses((status = 204, description = "Stored, as far as quotas allow"), (status = 429, body = Object, description = "The upstream limits pulls")),
))]
#[post("/api/v1/running/fetch")]
pub(super) async fn fetch_running(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let (body, _memory) = node.read_body(&request, payload, FETCH_MAX).await?;
    let Object(WantedImage { image, digests }) = serde_json::from_slice(&body)
        .map_err(|error| refused(format_args!("expected {{\"image\": NAME}}: {error}")))?;
    let image =
        ImageReference::parse(without_scheme(&image)).map_err(|invalid| refused(format_args!("image: {invalid}")))?;
    node.consensus.read_barrier().await?;
    node.workloads.store(&image, &digests).await?;
    Ok(HttpResponse::NoContent().finish())
}

/// Lists the images of pods and workloads that could not start again if these documents were applied. Applies nothing.
#[cfg_attr(test, utoipa::path(
    params(("delete" = Option<String>, Query, description = "Instead of a body: a document to delete, as `KIND/NAME`. May be repeated")),
    request_body(content = String, content_type = "application/yaml", description = "As for applying them"),
    responses((status = 200, body = StoppedImages), (status = 404, body = Object, description = "The node knows no Kubernetes cluster")),
))]
#[post("/api/v1/running/preview")]
pub(super) async fn preview_documents(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let deleted =
        query_all(&request, "delete").iter().map(|name| name.parse()).collect::<Result<Vec<DocumentName>, _>>();
    let deleted = deleted.map_err(|invalid| refused(format_args!("delete: {invalid}")))?;
    let applied = if deleted.is_empty() { documents_in(&node, &request, payload).await? } else { Vec::new() };
    let freshness = node.catch_up().await?;
    let warnings = policy_warnings(&node, applied.clone()).await?;
    let stopped = node.workloads.stopped_by(applied, deleted).await?;
    Ok(at_revision(node.consensus.applied_index(), freshness, &StoppedImages { stopped, warnings }))
}

async fn policy_warnings(node: &Node, mut documents: Vec<Document>) -> Result<Vec<String>, HttpError> {
    documents.retain(|document| document.name.kind() == DocumentKind::Policy);
    if documents.is_empty() {
        return Ok(Vec::new());
    }
    let parse = move || {
        documents.iter().map(|document| Policy::parse(&document.text, 0).map_err(refused)).collect::<Result<_, _>>()
    };
    node.workloads.policy_warnings(blocking_http(parse).await?).await
}
