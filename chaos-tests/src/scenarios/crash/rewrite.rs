//! Crashes while a starting node rewrites its state. The node is alone and has purged its log, so nothing could bring back
//! what it loses.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::{DISK_MIB, READY_WITHIN, count_lost};
use crate::client::{Pushed, Way};
use crate::cluster::{Cluster, Options};
use crate::disk::Disk;
use crate::image::Image;
use crate::workload::random;

/// Layers of this size are stored in the state.
const LAYER_BYTES: usize = 10_000;

/// With this many images, a rewrite takes long enough to be interrupted.
const FIRST_IMAGES: usize = 600;

/// How many images are pushed before each crash.
const ROUND_IMAGES: usize = 10;

/// The size of an empty file that makes the state oversized. Deleting enough images for each crash would take minutes.
const BALLAST_BYTES: u64 = 1 << 30;

/// The switch takes a few milliseconds.
const CHECKED_EVERY: Duration = Duration::from_millis(1);

/// The part of a rewrite that a crash interrupts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RewritePhase {
    /// The new generation is not complete yet.
    Copy,
    /// The new generation has just been marked as complete.
    Switch,
}

/// Kills a node about this many times during a rewrite, and cuts the power as often.
pub(super) async fn crash_during_rewrites(times: u32, seed: u64) -> anyhow::Result<()> {
    let options = Options::with_args(["--raft-snapshot-every", "200", "--raft-keep", "10"]);
    let cluster = Cluster::start(Options { nodes: 1, ..options }).await?;
    let node = cluster.node(0);
    node.kill();
    let disk = Disk::under(&node.data_dir, DISK_MIB)?;
    let result = run(&cluster, &disk, times, seed).await;
    node.kill();
    drop(disk);
    cluster.judged(result)
}

async fn run(cluster: &Cluster, disk: &Disk, times: u32, seed: u64) -> anyhow::Result<()> {
    let node = cluster.node(0);
    node.restart()?;
    cluster.wait_ready(READY_WITHIN).await?;
    let mut random = random(seed, 5, 1);
    let mut pushed = Vec::new();
    push(cluster, FIRST_IMAGES, &mut random, &mut pushed).await?;

    for (fault, cuts_power) in [("kill -9", false), ("power cut", true)] {
        for phase in [RewritePhase::Copy, RewritePhase::Switch] {
            let mut hits = 0;
            for _ in 0..times.div_ceil(2) {
                push(cluster, ROUND_IMAGES, &mut random, &mut pushed).await?;
                let old = only_generation(&node.data_dir)?;
                inflate(&folder(&node.data_dir, old))?;
                ensure!(advises_restart(cluster).await?, "the status does not report the oversized state");
                node.kill();

                let copied_bytes = random.random_range(0..FIRST_IMAGES * LAYER_BYTES) as u64;
                let new = folder(&node.data_dir, old + 1);
                if start_and_kill(cluster, &new, phase, copied_bytes).await? == phase {
                    hits += 1;
                }
                if cuts_power {
                    disk.cut_power()?;
                }

                node.restart()?;
                cluster.wait_ready(READY_WITHIN).await?;
                let lost = count_lost(&cluster.client(), pushed.clone()).await;
                ensure!(lost == 0, "{lost} pushes are lost after a {fault} in the phase {phase:?} of a rewrite");
                // Either the interrupted rewrite counts, or this start has repeated it.
                ensure!(only_generation(&node.data_dir)? == old + 1, "the state was not rewritten exactly once");
                ensure!(!advises_restart(cluster).await?, "the status still reports an oversized state");
            }
            ensure!(hits > 0, "no {fault} hit the phase {phase:?} of a rewrite");
            println!("Flotilla, 1 node, {hits} × {fault} in the phase {phase:?} of a rewrite: no push is lost");
        }
    }
    Ok(())
}

async fn push(cluster: &Cluster, count: usize, random: &mut StdRng, pushed: &mut Vec<Pushed>) -> anyhow::Result<()> {
    let client = cluster.client();
    for _ in 0..count {
        let image = Image::random(random, &[LAYER_BYTES]);
        let tag = format!("v{}", pushed.len());
        pushed.push(client.push("crash/rewrite", &tag, &image, Way::Put).await?);
    }
    Ok(())
}

/// Starts the node, and kills it in a phase of its rewrite into the folder `new`: once it has copied `copied_bytes`, or
/// once the copy is complete. Returns the phase that the node had reached when it died.
async fn start_and_kill(
    cluster: &Cluster,
    new: &Path,
    phase: RewritePhase,
    copied_bytes: u64,
) -> anyhow::Result<RewritePhase> {
    let node = cluster.node(0);
    let marker = new.join("complete");
    let is_due = || match phase {
        RewritePhase::Copy => fs::metadata(new.join("db")).is_ok_and(|file| file.len() >= copied_bytes),
        RewritePhase::Switch => marker.exists(),
    };
    node.restart()?;
    let began = Instant::now();
    while !is_due() {
        ensure!(began.elapsed() < READY_WITHIN, "the node does not rewrite its state: {}", node.log_tail());
        tokio::time::sleep(CHECKED_EVERY).await;
    }
    node.kill();
    Ok(if marker.exists() { RewritePhase::Switch } else { RewritePhase::Copy })
}

async fn advises_restart(cluster: &Cluster) -> anyhow::Result<bool> {
    let reply = cluster.client().get("/api/v1/cluster").await?;
    ensure!(reply.status == 200, "/api/v1/cluster: {} {}", reply.status, reply.text());
    Ok(reply.text().contains("state_oversized"))
}

fn folder(data_dir: &Path, generation: u64) -> PathBuf {
    data_dir.join(format!("state-{generation}"))
}

/// The number of the generation in a data directory. Fails unless there is exactly one.
fn only_generation(data_dir: &Path) -> anyhow::Result<u64> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(data_dir)? {
        let name = entry?.file_name();
        if let Some(number) = name.to_string_lossy().strip_prefix("state-") {
            numbers.push(number.parse::<u64>()?);
        }
    }
    ensure!(numbers.len() <= 1, "several generations of the state are left: {numbers:?}");
    numbers.pop().context("there is no state")
}

/// Makes a generation oversized, also after a power cut.
fn inflate(generation: &Path) -> anyhow::Result<()> {
    let ballast = File::create(generation.join("ballast"))?;
    ballast.set_len(BALLAST_BYTES)?;
    ballast.sync_all()?;
    File::open(generation)?.sync_all()?;
    Ok(())
}
