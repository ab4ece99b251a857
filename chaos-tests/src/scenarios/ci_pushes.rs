//! CI pushes a tag for each commit, and retention rules delete the old ones: a small disk is enough for any number.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use serde_json::json;

use super::{MIB, small_disks};
use crate::client::{Pushed, RequestError, Way};
use crate::cluster::{Cluster, Options};
use crate::image::{Image, random_bytes};
use crate::nemesis::kill_all;
use crate::wait::until_ok;
use crate::workload::random;

/// One repository for each builder.
const BUILDERS: usize = 8;
const KEPT: usize = 20;
const LAYER_BYTES: usize = 150 << 10;
/// The size of each node's disk.
const DISK_MIB: u64 = 1024;
/// The pause between two pushes of a builder. All together push about fifty images a second.
const PAUSE: Duration = Duration::from_millis(160);
const CLEAN_EVERY: Duration = Duration::from_secs(2);
const KILL_EVERY: Duration = Duration::from_secs(45);
const PUSHED_WITHIN: Duration = Duration::from_secs(30);
const READY_WITHIN: Duration = Duration::from_secs(30);

const RULES: &str = "kind: settings
history: 1m
garbage_grace: 5s
---
kind: retention
rules:
- {repositories: 'ci/**', keep_newest: 20}
";

/// Pushes this many images under new tags, while the leader is killed now and then. Only for
/// [`enclosed`](super::enclosed) processes, which can mount disks.
pub async fn ci_pushes(pushes: usize, seed: u64) -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::with_args(["--min-free", "100MiB"])).await?;
    let result = run(&cluster, pushes, seed).await;
    cluster.judged(result)
}

async fn run(cluster: &Cluster, pushes: usize, seed: u64) -> anyhow::Result<()> {
    let disks = small_disks(cluster, DISK_MIB).await?;
    cluster.client().apply(RULES).await?;
    let done = AtomicBool::new(false);
    let next = AtomicUsize::new(0);
    let began = Instant::now();
    let builders = async {
        let kept = try_join_all((0..BUILDERS).map(|builder| build(cluster, builder, pushes, &next, seed))).await;
        done.store(true, Ordering::Release);
        kept
    };
    let (kept, most, kills) = futures::join!(builders, clean_until(cluster, &done), kill_until(cluster, &done));
    let kept = kept?;
    let most_mib = most?;
    let kills = kills?;
    println!(
        "{pushes} images with {} MiB in {:.0?}; the leader was killed {kills} times; at most {most_mib} MiB on a disk",
        pushes as u64 * LAYER_BYTES as u64 / MIB,
        began.elapsed(),
    );
    ensure!(most_mib <= DISK_MIB, "{most_mib} MiB on a disk, limit {DISK_MIB}");
    cluster.wait_ready(READY_WITHIN).await?;
    cluster.client().post("/api/v1/retention/run").await?.expect(&[200])?;
    for node in cluster.nodes() {
        let client = cluster.client_of(node);
        for pushed in &kept {
            let list = client.get(&format!("/v2/{}/tags/list", pushed[0].repository)).await?.expect(&[200])?.json();
            let mut tags: Vec<_> = pushed.iter().map(|image| image.tag.clone()).collect();
            tags.sort();
            ensure!(list["tags"] == json!(tags), "{} lists {}, expected {tags:?}", node.name, list["tags"]);
            for image in pushed {
                client.verify(image).await.with_context(|| format!("at {}", node.name))?;
            }
        }
    }
    println!("the newest {KEPT} of each repository can be pulled from each node, and no others are there");
    // Processes keep their disks mounted.
    kill_all(cluster);
    drop(disks);
    Ok(())
}

/// Pushes images to one repository. Returns the newest.
async fn build(
    cluster: &Cluster,
    builder: usize,
    pushes: usize,
    next: &AtomicUsize,
    seed: u64,
) -> anyhow::Result<VecDeque<Pushed>> {
    let client = cluster.client().starting_at(builder);
    let mut random = random(seed, 10, builder as u64);
    let repository = format!("ci/app{builder}");
    let mut newest = VecDeque::new();
    loop {
        let number = next.fetch_add(1, Ordering::Relaxed);
        if number >= pushes {
            return Ok(newest);
        }
        let config = Bytes::from(json!({"commit": number}).to_string());
        let image = Image::of(config, vec![random_bytes(&mut random, LAYER_BYTES)]);
        let tag = format!("commit-{number:06}");
        let mut refused = None;
        let pushed = until_ok(PUSHED_WITHIN, "the image is pushed", async || {
            match client.push(&repository, &tag, &image, Way::number(number)).await {
                Ok(pushed) => Ok(Some(pushed)),
                Err(problem) if is_refused(&problem) => {
                    refused = Some(problem);
                    Ok(None)
                }
                // The node was killed, and its upload sessions with it.
                Err(problem) => Err(problem.into()),
            }
        });
        match pushed.await? {
            Some(pushed) => newest.push_back(pushed),
            None => return Err(refused.context("a reason")?.into()),
        }
        if newest.len() > KEPT {
            newest.pop_front();
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Whether the push was refused for want of space, or because something of it was deleted.
fn is_refused(problem: &RequestError) -> bool {
    matches!(problem.status(), Some(400 | 403)) || problem.to_string().contains("disk is nearly full")
}

/// Deletes what the rules do not keep, as the leader does every hour. Returns the most MiB that a node had on its disk.
async fn clean_until(cluster: &Cluster, done: &AtomicBool) -> anyhow::Result<u64> {
    let client = cluster.client().with_timeout(Duration::from_secs(60));
    let mut most = 0;
    while !done.load(Ordering::Acquire) {
        for path in ["/api/v1/retention/run", "/api/v1/gc/run"] {
            // While there is no leader, the next attempt does the work.
            let _ = client.post(path).await;
        }
        for node in cluster.nodes() {
            // Files may be deleted while they are counted.
            most = most.max(node.disk_bytes("").unwrap_or(0) / MIB);
        }
        tokio::time::sleep(CLEAN_EVERY).await;
    }
    Ok(most)
}

/// Kills the leader now and then, and starts it again. Returns how often.
async fn kill_until(cluster: &Cluster, done: &AtomicBool) -> anyhow::Result<usize> {
    let mut kills = 0;
    let mut last = Instant::now();
    while !done.load(Ordering::Acquire) {
        tokio::time::sleep(Duration::from_millis(100)).await;
        if last.elapsed() < KILL_EVERY {
            continue;
        }
        let leader = cluster.leader().await?;
        leader.kill();
        leader.restart()?;
        (kills, last) = (kills + 1, Instant::now());
    }
    Ok(kills)
}
