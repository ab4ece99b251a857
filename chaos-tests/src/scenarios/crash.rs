//! The same crashes for Flotilla and another registry: how many acknowledged pushes are lost?

mod rewrite;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use futures::future::join_all;
use rand::RngExt as _;

use crate::client::{Client, Pushed, Way};
use crate::cluster::{Cluster, Options};
use crate::disk::Disk;
use crate::distribution::Distribution;
use crate::image::Image;
use crate::nemesis::kill_all;
use crate::workload::random;

const WORKERS: u64 = 4;

const DISK_MIB: u64 = 2048;

const READY_WITHIN: Duration = Duration::from_secs(60);

/// An image that cannot be pulled this long after a restart is lost.
const SERVED_WITHIN: Duration = Duration::from_secs(10);

/// What is killed.
enum Victim {
    Flotilla(Box<Cluster>),
    Other(Distribution),
}

impl Victim {
    fn client(&self) -> Client {
        match self {
            Self::Flotilla(cluster) => cluster.client(),
            Self::Other(registry) => registry.client(),
        }
    }

    fn kill(&mut self) {
        match self {
            Self::Flotilla(cluster) => kill_all(cluster),
            Self::Other(registry) => registry.kill(),
        }
    }

    async fn start(&mut self) -> anyhow::Result<()> {
        match self {
            Self::Flotilla(cluster) => {
                cluster.nodes().iter().try_for_each(|node| node.restart())?;
                cluster.wait_ready(READY_WITHIN).await
            }
            Self::Other(registry) => registry.start().await,
        }
    }
}

/// Kills Flotilla this many times during pushes, and cuts the power as often. With `other`, the path of distribution's
/// program, the same happens to that. Then a single node crashes while it rewrites its state.
///
/// Only for [`enclosed`](super::enclosed) processes, which can mount disks.
pub async fn crash(times: u32, other: Option<PathBuf>, seed: u64) -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::default()).await?;
    let folders: Vec<PathBuf> = cluster.nodes().iter().map(|node| node.data_dir.clone()).collect();
    let lost = crashes("Flotilla, 3 nodes", Victim::Flotilla(Box::new(cluster)), &folders, times, seed).await?;
    if let Some(program) = other {
        let folder = tempfile::tempdir()?;
        let data = folder.path().join("data");
        let registry = Victim::Other(Distribution::new(&program, &data)?);
        crashes(&program.display().to_string(), registry, &[data], times, seed).await?;
    }
    ensure!(lost == 0, "Flotilla lost {lost} acknowledged pushes");
    rewrite::crash_during_rewrites(times, seed).await
}

/// Returns how many acknowledged pushes were lost.
async fn crashes(
    name: &str,
    mut registry: Victim,
    folders: &[PathBuf],
    times: u32,
    seed: u64,
) -> anyhow::Result<usize> {
    registry.kill();
    let disks = folders.iter().map(|folder| Disk::under(folder, DISK_MIB)).collect::<anyhow::Result<Vec<_>>>()?;
    registry.start().await?;
    let mut random = random(seed, 5, 0);
    let mut lost_ever = 0;
    for (fault, cuts_power) in [("kill -9", false), ("power cut", true)] {
        let mut pushed = 0;
        let mut lost = 0;
        for round in 0..times {
            let lasts = Duration::from_millis(random.random_range(1_000..4_000));
            let name = format!("crash/{}-{round}", if cuts_power { "power" } else { "kill" });
            let acknowledged = push_until_killed(&mut registry, &name, lasts, random.random()).await;
            if cuts_power {
                disks.iter().try_for_each(Disk::cut_power)?;
            }
            registry.start().await?;
            pushed += acknowledged.len();
            lost += count_lost(&registry.client(), acknowledged).await;
        }
        println!("{name}, {times} × {fault}: {lost} of {pushed} acknowledged pushes are lost");
        lost_ever += lost;
    }
    registry.kill();
    drop(disks);
    Ok(lost_ever)
}

/// Returns the pushes that were acknowledged before the registry was killed.
async fn push_until_killed(registry: &mut Victim, name: &str, lasts: Duration, seed: u64) -> Vec<Pushed> {
    let client = registry.client();
    let is_over = AtomicBool::new(false);
    let workers = join_all((0..WORKERS).map(async |worker| {
        let mut random = random(seed, 6, worker);
        let mut pushed = Vec::new();
        for number in 0_u32.. {
            if is_over.load(Ordering::Relaxed) {
                break;
            }
            let image = Image::random(&mut random, &[20_000]);
            pushed.extend(client.push(&format!("{name}-{worker}"), &format!("v{number}"), &image, Way::Put).await);
        }
        pushed
    }));
    let kill = async {
        tokio::time::sleep(lasts).await;
        registry.kill();
        is_over.store(true, Ordering::Relaxed);
    };
    tokio::join!(workers, kill).0.concat()
}

async fn count_lost(client: &Client, mut pushed: Vec<Pushed>) -> usize {
    let began = Instant::now();
    loop {
        let mut failed = Vec::new();
        for image in pushed {
            if client.verify(&image).await.is_err() {
                failed.push(image);
            }
        }
        if failed.is_empty() || began.elapsed() > SERVED_WITHIN {
            return failed.len();
        }
        pushed = failed;
    }
}
