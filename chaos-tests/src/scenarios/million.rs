//! A registry of a million tags: how long a start, a snapshot and a catch-up take, how long writes stand still meanwhile,
//! and what all of it takes in memory and on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use serde_json::json;

use super::{MIB, median};
use crate::client::{Client, Method, Way};
use crate::cluster::{Cluster, Node, Options};
use crate::image::{Image, OCI_MANIFEST, random_bytes};
use crate::process::{self, ProcessReads};
use crate::wait::until_ok;
use crate::workload::random;

/// Clients that fill the registry.
const AT_ONCE: usize = 64;
/// Clients whose writes are watched.
const WATCHED: usize = 4;
const TAGS: usize = 1_000_000;
/// The most tags that one request can set.
const TAGS_EACH_MAX: usize = 50;
/// How many tags the clients set whose writes are watched.
const TAGS_WATCHED: usize = 5;
const REPOSITORIES: usize = 200;
const BODY_BYTES: usize = 2048;
/// The promise: a node never takes more memory, whatever it does.
const MEMORY_MAX: u64 = 1024 * MIB;
const PUT_WITHIN: Duration = Duration::from_secs(60);
/// The most that the log and the state take after the registry was filled.
const DISK_MAX: u64 = 3200 * MIB;
/// The most that a node reads from its start until it serves. Unlike the time, this is the same on every machine.
const START_READS_MAX: ProcessReads = ProcessReads { calls: 1_300_000, bytes: 5000 * MIB };
/// The slowest push of a stretch with a snapshot, or with retention, may take this many times as long as without.
const SLOWDOWN_MAX: f64 = 3.0;
/// Snapshots that are watched, and the time that is looked at as one.
const SNAPSHOTS: usize = 3;
const STRETCH: Duration = Duration::from_secs(1);
/// One of so many tags is deleted by retention rules.
const DELETED: usize = 20;
/// How long writes go on afterwards, for comparison.
const WITHOUT_RETENTION: Duration = Duration::from_secs(60);
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(900);

/// Fills a registry with that many manifests, each with a config, and a million tags together, and measures.
pub async fn million(manifests: usize, seed: u64) -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::default()).await?;
    let result = run(&cluster, manifests, seed).await;
    cluster.judged(result)
}

async fn run(cluster: &Cluster, manifests: usize, seed: u64) -> anyhow::Result<()> {
    fill(cluster, manifests, seed).await?;
    let mut broken = Vec::new();
    broken.extend(footprint(cluster, "after the writes")?);
    for node in cluster.nodes() {
        if node.disk_bytes("blobs")? > DISK_MAX {
            broken.push(format!("{} took more than {} MiB of its disk", node.name, DISK_MAX / MIB));
        }
    }
    broken.extend(snapshot_under_writes(cluster, seed).await?);
    broken.extend(start_again(cluster).await?);
    catch_up(cluster).await?;
    // Last, because it deletes what the other parts read.
    broken.extend(retention_under_writes(cluster, seed).await?);
    broken.extend(footprint(cluster, "at the end")?);
    ensure!(broken.is_empty(), "{}", broken.join("; "));
    Ok(())
}

/// An image without layers, whose config and manifest have two kilobytes each.
fn image(random: &mut StdRng) -> Image {
    let noise = |random: &mut StdRng, bytes| hex::encode(random_bytes(random, bytes));
    let config = json!({"architecture": "amd64", "os": "linux", "noise": noise(random, BODY_BYTES / 2)}).to_string();
    let of = Image::of(Bytes::from(config), Vec::new());
    let mut manifest: serde_json::Value = serde_json::from_slice(&of.manifest).unwrap_or_default();
    manifest["annotations"] = json!({"noise": noise(random, (BODY_BYTES - of.manifest.len()) / 2 - 20)});
    let manifest = Bytes::from(manifest.to_string());
    Image { digest: crate::image::sha256(&manifest), manifest, blobs: of.blobs }
}

async fn put(client: &Client, number: usize, tags: usize, image: Image) -> anyhow::Result<()> {
    let repository = format!("million/r{}", number % REPOSITORIES);
    for blob in &image.blobs {
        client.push_blob(&repository, blob, Way::Post).await?;
    }
    let tags: String = (0..tags).map(|tag| format!("tag=t{number}-{tag}&")).collect();
    let path = format!("/v2/{repository}/manifests/{}?{}", image.digest, tags.trim_end_matches('&'));
    let headers = [("content-type", OCI_MANIFEST)];
    client.send(Method::PUT, &path, &headers, image.manifest).await?.expect(&[201])?;
    Ok(())
}

async fn fill(cluster: &Cluster, manifests: usize, seed: u64) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut random = random(seed, 6, 0);
    let client = cluster.client().with_timeout(Duration::from_secs(60));
    let step = manifests.div_ceil(10).max(1);
    let tags = (TAGS / manifests.max(1)).clamp(1, TAGS_EACH_MAX);
    for from in (0..manifests).step_by(step) {
        let to = (from + step).min(manifests);
        let images: Vec<(usize, Image)> = (from..to).map(|number| (number, image(&mut random))).collect();
        let puts = images.into_iter().map(|(number, image)| {
            // A machine that is busy with other things as well answers 503 now and then.
            let client = &client;
            async move {
                until_ok(PUT_WITHIN, "it is pushed", async || put(client, number, tags, image.clone()).await).await
            }
        });
        stream::iter(puts).buffer_unordered(AT_ONCE).try_collect::<()>().await?;
        println!("{to} manifests, {} tags after {:.1?}", to * tags, began.elapsed());
    }
    let took = began.elapsed();
    println!("{manifests} manifests with configs in {took:.1?}: {:.0} a second", manifests as f64 / took.as_secs_f64());
    Ok(())
}

fn footprint(cluster: &Cluster, when: &str) -> anyhow::Result<Option<String>> {
    let mut broken = None;
    for node in cluster.nodes() {
        if node.peak_rss_bytes()? > MEMORY_MAX {
            broken = Some(format!("{} took more than {} MiB {when}", node.name, MEMORY_MAX / MIB));
        }
        println!(
            "{} {when}: peak RSS {} MiB, log and state on disk {} MiB",
            node.name,
            node.peak_rss_bytes()? / MIB,
            node.disk_bytes("blobs")? / MIB
        );
    }
    Ok(broken)
}

async fn snapshots(cluster: &Cluster) -> anyhow::Result<f64> {
    cluster.metric(cluster.leader().await?, "flotilla_raft_snapshots_built_total").await
}

/// The slowest push of each stretch of time, with or without the end of a snapshot in it.
fn slowest_by_stretch(writes: &[(Duration, Duration)], snapshots: &[Duration]) -> (Vec<Duration>, Vec<Duration>) {
    let stretch_of = |at: &Duration| at.as_millis() / STRETCH.as_millis();
    let mut slowest = BTreeMap::new();
    for (at, took) in writes {
        let entry = slowest.entry(stretch_of(&(*at + *took))).or_insert(*took);
        *entry = (*entry).max(*took);
    }
    let with: BTreeSet<u128> = snapshots.iter().map(stretch_of).collect();
    let mut near = Vec::new();
    let mut far = Vec::new();
    for (stretch, took) in slowest {
        // What a snapshot leaves behind, such as a log to be purged, comes after its end.
        let is_near = with.contains(&stretch) || stretch.checked_sub(1).is_some_and(|before| with.contains(&before));
        if is_near { near.push(took) } else { far.push(took) }
    }
    (near, far)
}

/// Writes go on while the leader makes some snapshots: the slowest push near them, and of stretches as long without one,
/// which says what this machine does to a push by itself.
async fn snapshot_under_writes(cluster: &Cluster, seed: u64) -> anyhow::Result<Option<String>> {
    let began = Instant::now();
    let mut made = Vec::new();
    let writes = write_during(cluster, seed, began, async {
        let mut before = snapshots(cluster).await?;
        while made.len() < SNAPSHOTS {
            // Seen within a few milliseconds of its end.
            before = until_ok(CAUGHT_UP_WITHIN, "a snapshot", async || {
                let now = snapshots(cluster).await?;
                ensure!(now > before, "none yet");
                Ok(now)
            })
            .await?;
            made.push(began.elapsed());
        }
        Ok(())
    })
    .await?;
    let (near, far) = slowest_by_stretch(&writes, &made);
    Ok(compared(&writes, "a snapshot", &near, &far))
}

/// The rules delete some of all tags while writes go on.
async fn retention_under_writes(cluster: &Cluster, seed: u64) -> anyhow::Result<Option<String>> {
    let client = cluster.client().with_timeout(CAUGHT_UP_WITHIN);
    let total = client.get("/api/v1/repositories").await?.expect(&[200])?.json();
    println!("sizes: {} repositories, {} bytes", total["total"], total["bytes"]);
    let keep = cluster.client().get("/v2/million/r0/tags/list").await?.expect(&[200])?.json();
    let tags = keep["tags"].as_array().context("tags")?.len();
    let keep = tags - tags / DELETED;
    let rules = format!("kind: retention\nrules:\n- {{repositories: 'million/**', keep_newest: {keep}}}\n");
    client.apply(&rules).await?;
    let asked = Instant::now();
    let plan = client.get("/api/v1/retention/plan").await?.expect(&[200])?.json();
    println!("a plan to delete {} tags took {:.1?}", plan["total"], asked.elapsed());
    let began = Instant::now();
    let mut from = Duration::ZERO;
    let mut to = Duration::ZERO;
    let writes = write_during(cluster, seed, began, async {
        from = began.elapsed();
        let report = client.post("/api/v1/retention/run").await?.expect(&[200])?.json();
        to = began.elapsed();
        println!("{} tags were deleted in {:.1?}", report["deleted"], to - from);
        tokio::time::sleep(WITHOUT_RETENTION).await;
        Ok(())
    })
    .await?;
    let during: Vec<Duration> = (from.as_secs()..=to.as_secs()).map(Duration::from_secs).collect();
    let (near, far) = slowest_by_stretch(&writes, &during);
    Ok(compared(&writes, "retention", &near, &far))
}

/// Some clients push until the work is done. Returns when each push began, and how long it took.
async fn write_during(
    cluster: &Cluster,
    seed: u64,
    began: Instant,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<Vec<(Duration, Duration)>> {
    let over = Arc::new(AtomicBool::new(false));
    let writes = Arc::new(Mutex::new(Vec::new()));
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..WATCHED {
        let client = cluster.client_of(cluster.leader().await?).with_timeout(Duration::from_secs(60));
        let over = over.clone();
        let writes = writes.clone();
        let mut random = random(seed, 7, writer as u64);
        writers.spawn(async move {
            for number in 0_usize.. {
                if over.load(Ordering::Relaxed) {
                    break;
                }
                let image = image(&mut random);
                let at = Instant::now();
                put(&client, 10_000_000 + writer * 1_000_000 + number, TAGS_WATCHED, image).await?;
                writes.lock().push((at - began, at.elapsed()));
            }
            anyhow::Ok(())
        });
    }
    let worked = work.await;
    over.store(true, Ordering::Relaxed);
    while let Some(ended) = writers.join_next().await {
        ended.context("a writer")??;
    }
    worked?;
    Ok(std::mem::take(&mut writes.lock()))
}

/// Prints the slowest push of each stretch of time with something beside it, and without. Says so if it is too slow.
fn compared(writes: &[(Duration, Duration)], what: &str, near: &[Duration], far: &[Duration]) -> Option<String> {
    let mut all: Vec<Duration> = writes.iter().map(|(_, took)| *took).collect();
    all.sort_unstable();
    let p50 = median(&all);
    let count = all.len();
    let p99 = all.get(count * 99 / 100).copied().unwrap_or_default();
    let with = median(near);
    let without = median(far);
    println!(
        "{count} pushes: median {p50:.1?}, p99 {p99:.1?}; the slowest of a stretch of {STRETCH:?}: \
         with {what} {with:.1?} (at most {:.1?}), without {without:.1?} (at most {:.1?})",
        near.iter().max().copied().unwrap_or_default(),
        far.iter().max().copied().unwrap_or_default(),
    );
    let slowdown = with.div_duration_f64(without);
    (slowdown > SLOWDOWN_MAX).then(|| format!("{what} slows writes down {slowdown:.1} times, limit {SLOWDOWN_MAX}"))
}

async fn start_again(cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    let mut broken = Vec::new();
    for node in cluster.nodes() {
        node.stop().await?;
        broken.extend(measure_start(cluster, node, "its start").await?);
    }
    cluster.node(0).kill();
    broken.extend(measure_start(cluster, cluster.node(0), "its start from kill -9").await?);
    Ok(broken)
}

/// Starts a node, and prints what that takes. Says so if it reads too much.
async fn measure_start(cluster: &Cluster, node: &Node, what: &str) -> anyhow::Result<Option<String>> {
    let began = Instant::now();
    node.restart()?;
    serves(cluster, node).await?;
    let ProcessReads { calls, bytes } = process::reads(node.pid().context("the node has stopped")?)?;
    let figures = format!(
        "{} serves {:.2?} after {what}, and has read {} MiB in {calls} calls",
        node.name,
        began.elapsed(),
        bytes / MIB
    );
    println!("{figures}");
    let is_too_much = calls > START_READS_MAX.calls || bytes > START_READS_MAX.bytes;
    Ok(is_too_much
        .then(|| format!("{figures}, limit {} MiB in {}", START_READS_MAX.bytes / MIB, START_READS_MAX.calls)))
}

async fn serves(cluster: &Cluster, node: &Node) -> anyhow::Result<()> {
    let client = cluster.client_of(node).with_timeout(Duration::from_secs(2));
    until_ok(CAUGHT_UP_WITHIN, &format!("{} serves", node.name), async || {
        client.manifest("million/r0", "t0-0").await?.expect(&[200])?;
        Ok(())
    })
    .await
}

/// A node loses its disk: it gets all of the state as a copy, while writes go on.
async fn catch_up(cluster: &Cluster) -> anyhow::Result<()> {
    let lost = cluster.node(2);
    lost.kill();
    lost.wipe()?;
    let began = Instant::now();
    lost.restart()?;
    serves(cluster, lost).await?;
    let installed = cluster.metric(lost, "flotilla_raft_snapshots_installed_total").await?;
    println!("{} without its disk serves after {:.1?}, {installed} snapshots installed", lost.name, began.elapsed());
    Ok(())
}
