//! A layer of a model is pushed, cached, pulled in parallel ranges and exported while nodes are killed, with little memory.

use std::fs;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use serde_json::json;

use super::big_blob::{GeneratedBlob, REPOSITORY, REQUEST_TIMEOUT, put, rate};
use super::{MIB, check_peak_rss};
use crate::client::{Way, plain_http};
use crate::cluster::{Cluster, Node, Options};
use crate::fixture::flotilla;
use crate::image::{OCI_MANIFEST, descriptor};
use crate::wait::until_ok;

const PEAK_RSS_MIB: u64 = 256;

/// As many as ollama loads at a time.
const RANGES: u64 = 16;

/// How often one range may be continued.
const ATTEMPTS: usize = 20;

/// Needs about six times the size of the blob on the disk.
pub async fn big_model(mib: u64, seed: u64) -> anyhow::Result<()> {
    let origin = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
    let cache = Cluster::start(Options::default()).await?;
    let result = run(&origin, &cache, &GeneratedBlob::new(seed, mib).await?).await;
    origin.judged(cache.judged(result))
}

async fn run(origin: &Cluster, cache: &Cluster, blob: &GeneratedBlob) -> anyhow::Result<()> {
    let pusher = origin.client().with_timeout(REQUEST_TIMEOUT);
    let config = Bytes::from("{}");
    let size = blob.mib * MIB;
    put(&pusher, blob).await?;
    pusher.push_blob(REPOSITORY, &config, Way::Post).await?;
    let layer = json!({"mediaType": "application/vnd.ollama.image.model", "digest": blob.digest, "size": size});
    let config = descriptor("application/vnd.oci.empty.v1+json", &config);
    let manifest = json!({"schemaVersion": 2, "config": config, "layers": [layer]}).to_string();
    pusher.put_manifest(REPOSITORY, "v1", OCI_MANIFEST, manifest.into()).await?.expect(&[201])?;
    let upstream = json!({"images": "models.example/**", "repositories": "cache/**", "url": origin.node(0).url});
    let client = cache.client();
    let repository = format!("cache/{REPOSITORY}");
    client.apply(&json!({"kind": "settings", "upstreams": [upstream]}).to_string()).await?;
    client.manifest(&repository, "v1").await?.expect(&[200])?;
    client.pull_blob(&repository, config["digest"].as_str().context("a digest")?).await?;

    let began = Instant::now();
    let received = AtomicU64::new(0);
    let path = format!("/v2/{repository}/blobs/{}", blob.digest);
    let range = |number: u64| size * number / RANGES..size * (number + 1) / RANGES;
    let pulls =
        try_join_all((0..RANGES).map(|number| pull_range(cache, &path, blob, range(number), number, &received)));
    let kill = async {
        let fetches = |node: &&Node| {
            node.log().lines().any(|line| line.contains("from its upstream") && line.contains(&blob.digest))
        };
        let fetching = until_ok(REQUEST_TIMEOUT, "a quarter has come", async || {
            ensure!(received.load(Ordering::Relaxed) > size / 4, "not yet");
            cache.nodes().iter().find(fetches).context("no node fetches it")
        });
        kill_and_restart(cache, fetching.await?).await
    };
    tokio::try_join!(pulls, kill)?;
    println!("{} MiB pulled through the cache in {RANGES} ranges: {}", blob.mib, rate(blob.mib, began));
    until_ok(REQUEST_TIMEOUT, "every node has a copy", async || {
        ensure!(cache.nodes().iter().all(|node| node.blob_file(&blob.digest).exists()), "not yet");
        // The files come first. An export only has the layer once the log names it.
        let list = client.get("/api/v1/repositories").await?.expect(&[200])?.json();
        ensure!(list["bytes"].as_u64().is_some_and(|bytes| bytes >= size), "the repository lacks it: {list}");
        Ok(())
    })
    .await?;
    println!("all nodes have it after {:.0?}", began.elapsed());
    check_peak_rss(origin, PEAK_RSS_MIB)?;
    origin.node(0).kill();
    export(cache, blob).await?;
    check_peak_rss(cache, PEAK_RSS_MIB)
}

/// Compares each byte. After a failure, it continues at the next node.
async fn pull_range(
    cache: &Cluster,
    path: &str,
    blob: &GeneratedBlob,
    mut rest: Range<u64>,
    first_node: u64,
    received: &AtomicU64,
) -> anyhow::Result<()> {
    let http = plain_http(REQUEST_TIMEOUT);
    for node in cache.nodes().iter().cycle().skip(usize::try_from(first_node)?).take(ATTEMPTS) {
        let asked =
            http.get(format!("{}{path}", node.url)).header("range", format!("bytes={}-{}", rest.start, rest.end - 1));
        let Some(mut answer) = asked.send().await.ok().filter(|answer| answer.status() == 206) else { continue };
        while let Ok(Some(piece)) = answer.chunk().await {
            ensure!(blob.has_at(rest.start, &piece), "other bytes at {}", rest.start);
            rest.start += piece.len() as u64;
            received.fetch_add(piece.len() as u64, Ordering::Relaxed);
        }
        if rest.is_empty() {
            return Ok(());
        }
    }
    anyhow::bail!("the bytes {rest:?} did not come")
}

async fn export(cache: &Cluster, blob: &GeneratedBlob) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let urls = cache.urls().join(",");
    let began = Instant::now();
    let arguments = ["export", "--everything", "--url", &urls, folder.path().to_str().context("a path")?];
    let hex = blob.digest.trim_start_matches("sha256:");
    let layer = folder.path().join("blobs/sha256").join(hex);
    let files = || fs::read_dir(folder.path().join("blobs/sha256")).into_iter().flatten().flatten();
    let kill = async {
        until_ok(REQUEST_TIMEOUT, "a quarter is exported", async || {
            ensure!(files().any(|file| file.metadata().is_ok_and(|it| it.len() > blob.mib * MIB / 4)), "not yet");
            Ok(())
        })
        .await?;
        kill_and_restart(cache, cache.node(0)).await
    };
    let exported = async {
        let (is_done, said) = flotilla(&arguments).await?;
        ensure!(is_done, "{said}");
        // Without this check, `kill` would wait for the layer until it times out.
        ensure!(layer.exists(), "the export lacks the layer: {said}");
        Ok(())
    };
    tokio::try_join!(exported, kill)?;
    println!("{} MiB exported: {}", blob.mib, rate(blob.mib, began));
    let sum = tokio::process::Command::new("sha256sum").arg(&layer).output().await?;
    ensure!(sum.stdout.starts_with(hex.as_bytes()), "the export has other bytes");
    Ok(())
}

async fn kill_and_restart(cache: &Cluster, node: &Node) -> anyhow::Result<()> {
    // The peak is forgotten with the process.
    check_peak_rss(cache, PEAK_RSS_MIB)?;
    println!("kill {}", node.name);
    node.kill();
    node.restart()?;
    cache.wait_ready(Duration::from_secs(120)).await
}
