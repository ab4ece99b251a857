//! Images of another registry: many clients pull one that no node has, also while the node that fetches it is killed. Then
//! more images are pulled than the cache may keep.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures::future::try_join_all;
use rand::seq::IndexedRandom as _;
use tokio::task::JoinSet;

use super::MIB;
use crate::balancer::Balancer;
use crate::client::{Client, Pushed, RequestError, Way};
use crate::cluster::{Cluster, Options};
use crate::image::Image;
use crate::originals::Originals;
use crate::wait::{self, until_ok};
use crate::workload::random;

const LAYERS: usize = 4;
/// How fast the other registry sends each of them, in bytes per second.
const LAYER_RATE: u32 = 25_000_000;
/// What the other nodes do not have yet when a node is killed is lost.
const LOST_MIB: f64 = 32.0;
/// While a node is killed, clients ask the next one if one does not answer.
const ATTEMPTS: usize = 3;
const PULLED_WITHIN: Duration = Duration::from_secs(600);

/// The images that do not fit into the quota.
const IMAGE_MIB: usize = 20;
/// How many times as large as the quota they are together.
const TIMES: usize = 5;
const PULLERS: usize = 8;

/// That many clients pull an image of this size, and more images than fit into the quota, in MiB.
pub async fn upstreams(clients: usize, mib: usize, quota_mib: usize, seed: u64) -> anyhow::Result<()> {
    let upstream = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
    let cluster = Cluster::start(Options::default()).await?;
    let result = async {
        // As over the internet. Otherwise, the first node is far ahead of the others when it is killed.
        let slow = Balancer::start_slow(&upstream.urls(), LAYER_RATE).await?;
        let url = &slow.url;
        let settings = format!(
            "kind: settings\nhistory: 1m\nupstreams:\n- {{images: hub.example/**, repositories: hub/**, url: '{url}'}}\n---\n\
             kind: retention\nquotas: [{{repositories: 'hub/cache/**', limit: {quota_mib}MiB}}]\n"
        );
        cluster.client().apply(&settings).await?;
        for is_killed in [false, true] {
            fetch_once(&upstream, &cluster, clients, mib, is_killed, seed).await?;
        }
        exceed_quota(&upstream, &cluster, quota_mib, seed).await
    };
    let result = result.await;
    upstream.judged(cluster.judged(result))
}

async fn fetch_once(
    upstream: &Cluster,
    cluster: &Cluster,
    clients: usize,
    mib: usize,
    is_killed: bool,
    seed: u64,
) -> anyhow::Result<()> {
    let mut random = random(seed, 11, u64::from(is_killed));
    let image = Image::random(&mut random, &[mib * MIB as usize / LAYERS; LAYERS]);
    let repository = if is_killed { "killed" } else { "whole" };
    let pushed = upstream.client().push(repository, "v1", &image, Way::Put).await?;
    let originals = Originals::of(image);
    let sent_mib = async || Ok::<_, anyhow::Error>(sent_bytes(upstream).await? / MIB as f64);
    let before = sent_mib().await?;
    let began = Instant::now();
    let mut pulls = JoinSet::new();
    for number in 0..clients {
        let client = cluster.client().starting_at(number).with_timeout(PULLED_WITHIN);
        let pushed = pushed.clone();
        let originals = originals.clone();
        pulls.spawn(async move { pull_and_compare(&client, &pushed, &originals).await });
    }
    if is_killed {
        until_ok(PULLED_WITHIN, "half of it has arrived", async || {
            ensure!(sent_mib().await? - before > mib as f64 / 2.0, "not yet");
            Ok(())
        })
        .await?;
        let fetches =
            |log: String| log.lines().rev().any(|line| line.contains("fetching a blob") && line.contains("killed"));
        let node = cluster.nodes().iter().find(|node| fetches(node.log())).context("no node fetches it")?;
        node.kill();
        println!("killed {}, which was fetching the image", node.name);
    }
    while let Some(pulled) = pulls.join_next().await {
        pulled??;
    }
    let sent = sent_mib().await? - before;
    println!("{clients} clients pulled {mib} MiB each in {:.1?}; the upstream sent {sent:.1} MiB", began.elapsed());
    let most = mib as f64 + if is_killed { LOST_MIB } else { 1.0 };
    ensure!(sent <= most, "expected at most {most} MiB");
    for node in cluster.nodes().iter().filter(|node| !node.alive()) {
        node.restart()?;
    }
    cluster.wait_ready(PULLED_WITHIN).await
}

async fn exceed_quota(upstream: &Cluster, cluster: &Cluster, quota_mib: usize, seed: u64) -> anyhow::Result<()> {
    let mut random = random(seed, 12, 0);
    let mut images = Vec::new();
    for number in 0..quota_mib * TIMES / IMAGE_MIB {
        let image = Image::random(&mut random, &[IMAGE_MIB * MIB as usize]);
        images.push(
            upstream
                .client()
                .push(&format!("cache/app{}", number % 10), &format!("v{number}"), &image, Way::Put)
                .await?,
        );
    }
    let done = AtomicBool::new(false);
    let next = AtomicUsize::new(0);
    let began = Instant::now();
    let before = sent_bytes(upstream).await?;
    let pulls = images.len() * 3;
    let pullers = async {
        let pulled = try_join_all((0..PULLERS).map(|number| {
            let client = cluster.client().starting_at(number).with_timeout(PULLED_WITHIN);
            let images = &images;
            let next = &next;
            let mut random = crate::workload::random(seed, 13, number as u64);
            async move {
                while next.fetch_add(1, Ordering::Relaxed) < pulls {
                    let image = images.choose(&mut random).context("an image")?;
                    pull(&client, image).await?;
                }
                Ok::<_, anyhow::Error>(())
            }
        }));
        let pulled = pulled.await;
        done.store(true, Ordering::Release);
        pulled
    };
    let (pulled, most) = futures::join!(pullers, largest_until(cluster, &done));
    pulled?;
    let most_mib = most? / MIB;
    let fetched = (sent_bytes(upstream).await? - before) / MIB as f64;
    println!(
        "{pulls} pulls of {} images with {IMAGE_MIB} MiB each in {:.0?}; the cache held at most {most_mib} MiB; the upstream sent {fetched:.0} MiB",
        images.len(),
        began.elapsed()
    );
    ensure!(most_mib <= quota_mib as u64, "the quota is {quota_mib} MiB");
    ensure!(most_mib > quota_mib as u64 / 2, "the cache does not use its quota");
    // Deleted images also leave the disks.
    wait::until_ok(PULLED_WITHIN, "the disks have space again", async || {
        for node in cluster.nodes() {
            let mib = node.disk_bytes("")? / MIB;
            ensure!(mib < quota_mib as u64 * 2 + 2000, "{} holds {mib} MiB", node.name);
        }
        Ok(())
    })
    .await
}

/// The largest size that the cache has until `done`, in bytes.
async fn largest_until(cluster: &Cluster, done: &AtomicBool) -> anyhow::Result<u64> {
    let mut most = 0;
    while !done.load(Ordering::Acquire) {
        let list = cluster.client().get("/api/v1/repositories").await?.expect(&[200])?.json();
        let repositories = list["repositories"].as_array().context("a list")?;
        let cached = repositories
            .iter()
            .filter(|one| one["repository"].as_str().is_some_and(|name| name.starts_with("hub/cache/")));
        most = most.max(cached.filter_map(|one| one["bytes"].as_u64()).sum());
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(most)
}

async fn sent_bytes(upstream: &Cluster) -> anyhow::Result<f64> {
    upstream.metric(upstream.node(0), "flotilla_http_sent_bytes_total").await
}

/// Pulls an image under the name that it has in the cluster.
async fn pull(client: &Client, pushed: &Pushed) -> anyhow::Result<()> {
    let repository = format!("hub/{}", pushed.repository);
    for digest in blobs_of(client, &repository, &pushed.tag).await? {
        client.pull_blob(&repository, &digest).await?;
    }
    Ok(())
}

/// Pulls an image, with several attempts for each blob. Wrong bytes get no second attempt.
async fn pull_and_compare(client: &Client, pushed: &Pushed, originals: &Originals) -> anyhow::Result<()> {
    let repository = format!("hub/{}", pushed.repository);
    for digest in blobs_of(client, &repository, &pushed.tag).await? {
        let mut attempts = 1;
        while let Err(error) = originals.pull_blob(client, &repository, &digest).await {
            if matches!(error, RequestError::Wrong(_)) || attempts == ATTEMPTS {
                return Err(error.into());
            }
            attempts += 1;
        }
    }
    Ok(())
}

/// The digests of an image's config and layers.
async fn blobs_of(client: &Client, repository: &str, tag: &str) -> anyhow::Result<Vec<String>> {
    let manifest = client.manifest(repository, tag).await?.expect(&[200])?.json();
    let layers = manifest["layers"].as_array().context("layers")?;
    let blobs = [&manifest["config"]].into_iter().chain(layers);
    blobs.map(|blob| Ok(blob["digest"].as_str().context("a digest")?.to_owned())).collect()
}
