//! A registry that is only a few files, for tests that change its responses.

use actix_web::{HttpRequest, HttpResponse};
use anyhow::{Result, ensure};
use chaos_tests::client::Client;
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{Image, OCI_MANIFEST, sha256};

use crate::fixture::on_cluster_with;
use crate::stand_in::Proxy;

/// Runs a test with one node, and a server that has to answer every request itself.
pub(super) fn with_server(options: Options, test: impl AsyncFnOnce(&Proxy, &Cluster) -> Result<()>) -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..options }, async |cluster| test(&server()?, cluster).await)
}

pub(super) fn server() -> Result<Proxy> {
    Proxy::start("http://127.0.0.1:0")
}

/// The response of a registry in which every repository has this image as `v1`.
pub(super) fn serve(image: &Image, request: &HttpRequest) -> HttpResponse {
    let last = request.path().rsplit('/').next().unwrap_or_default();
    if request.path().contains("/manifests/") && ["v1", &image.digest].contains(&last) {
        let digest = ("docker-content-digest", image.digest.as_str());
        return HttpResponse::Ok().content_type(OCI_MANIFEST).insert_header(digest).body(image.manifest.clone());
    }
    match image.blobs.iter().find(|blob| sha256(blob) == last) {
        Some(blob) => HttpResponse::Ok().body(blob.clone()),
        None if last == "list" => HttpResponse::Ok().body(r#"{"tags": ["v1"]}"#),
        None => HttpResponse::NotFound().finish(),
    }
}

/// The value of a header; empty if there is none.
pub(super) fn header<'a>(request: &'a HttpRequest, name: &str) -> &'a str {
    request.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

pub(super) fn challenge(header: &str) -> HttpResponse {
    HttpResponse::Unauthorized().insert_header(("www-authenticate", header)).finish()
}

/// Pulls the tag `v1` as ollama and containerd do, with `HEAD` before each blob.
pub(super) async fn pull_tag(client: &Client, repository: &str, image: &Image) -> Result<()> {
    let manifest = client.manifest(repository, "v1").await?.expect(&[200])?;
    ensure!(manifest.body == image.manifest && manifest.header("content-type") == Some(OCI_MANIFEST), "{manifest:?}");
    for blob in &image.blobs {
        let found = client.head(&format!("/v2/{repository}/blobs/{}", sha256(blob))).await?.expect(&[200])?;
        ensure!(found.header("content-length") == Some(&blob.len().to_string()), "{found:?}");
    }
    super::pull(client, repository, image).await
}

/// Checks that the tag `v1` is refused with this status and this text.
pub(super) async fn is_refused(client: &Client, repository: &str, status: u16, reason: &str) -> Result<()> {
    let said = client.manifest(repository, "v1").await?.expect(&[status])?.text();
    ensure!(said.contains(reason), "{said}");
    Ok(())
}
