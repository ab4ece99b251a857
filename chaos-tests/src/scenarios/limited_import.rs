//! Moving from a registry that limits pulls, as Docker Hub does: each import finishes some tags, and the last one all.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::net::TcpListener;

use crate::client::{Client, Way};
use crate::cluster::{Cluster, Options};
use crate::fixture::{flotilla, stored};
use crate::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor};

/// The ways in which registries say that a limit lasts. Each import meets the next one.
const LIMITS: [(&str, &str); 3] =
    [("ratelimit-remaining", "0;w=21600"), ("retry-after", "3600"), ("retry-after", "Fri, 01 Jan 2100 00:00:00 GMT")];

/// Imports `tags` images for two platforms. Each run may read `pulls` manifests.
///
/// # Errors
/// A run finishes no tag or keeps asking, or the registries differ in the end.
pub async fn limited_import(tags: usize, pulls: usize) -> Result<()> {
    let origin = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
    let target = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
    let result = run(&origin, &target, tags, pulls).await;
    origin.judged(target.judged(result))
}

async fn run(origin: &Cluster, target: &Cluster, tags: usize, pulls: usize) -> Result<()> {
    fill(&origin.client(), tags).await?;
    let mut before = 0;
    for header in LIMITS.into_iter().cycle() {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let limited = tokio::spawn(limit(listener, origin.node(0).url.clone(), pulls, before == 0, header));
        let (done, said) = flotilla(&["import", &url, "--url", &target.node(0).url]).await?;
        limited.abort();
        let here = target.client().get("/v2/multi/tags/list").await?.json()["tags"].as_array().map_or(0, Vec::len);
        println!("{here} of {tags} tags are imported");
        ensure!(here > before && here - before <= pulls, "{said}");
        ensure!(done == (here == tags) && !said.contains("trying again"), "{said}");
        if done {
            break;
        }
        before = here;
    }
    ensure!(stored(&origin.client()).await? == stored(&target.client()).await?, "the registries differ");
    Ok(())
}

async fn fill(client: &Client, tags: usize) -> Result<()> {
    let image = Image::random(&mut rand::rng(), &[100]);
    for blob in &image.blobs {
        client.push_blob("multi", blob, Way::Put).await?;
    }
    let pushes = stream::iter(0..tags).map(async |number| {
        let mut platforms = Vec::new();
        for platform in ["amd64", "arm64"] {
            let Image { manifest, digest, .. } = image.variant(&format!("{platform} {number}"));
            platforms.push(descriptor(OCI_MANIFEST, &manifest));
            client.put_manifest("multi", &digest, OCI_MANIFEST, manifest).await?.expect(&[201])?;
        }
        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": platforms}).to_string();
        client.put_manifest("multi", &format!("v{number}"), OCI_INDEX, index.into()).await?.expect(&[201])?;
        anyhow::Ok(())
    });
    pushes.buffer_unordered(16).try_collect().await
}

/// Redirects to `origin`, except for pulls beyond the limit. A GET of a manifest counts as one, and with `counts_lookups`,
/// so does a HEAD.
async fn limit(
    listener: TcpListener,
    origin: String,
    pulls: usize,
    counts_lookups: bool,
    (name, value): (&'static str, &'static str),
) {
    let pulled = Arc::new(AtomicUsize::new(0));
    let answer = move |request: Request<Incoming>| {
        let is_pull = (counts_lookups || request.method() == "GET") && request.uri().path().contains("/manifests/");
        let response = match is_pull && pulled.fetch_add(1, Ordering::Relaxed) >= pulls {
            true => Response::builder().status(429).header(name, value),
            false => Response::builder().status(307).header("location", format!("{origin}{}", request.uri())),
        };
        future::ready(response.body(String::new()))
    };
    while let Ok((connection, _)) = listener.accept().await {
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(connection), service_fn(answer.clone())));
    }
}
