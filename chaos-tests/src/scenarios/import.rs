//! Moving from another registry: an import while clients use both, with the import and the leader killed in the middle.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rand::seq::IndexedRandom as _;

use crate::client::{Pushed, Way};
use crate::cluster::{Cluster, Options, binary};
use crate::distribution::Distribution;
use crate::fixture::flotilla;
use crate::image::Image;
use crate::process::Process;
use crate::tools;
use crate::wait::until_ok;
use crate::workload::random;

const AT_ONCE: usize = 16;
const PULLERS: u64 = 4;
const LAYER_BYTES: [usize; 2] = [3_000, 40_000];
const REPOSITORIES: usize = 50;
const READY_WITHIN: Duration = Duration::from_secs(60);
const HALF_WITHIN: Duration = Duration::from_secs(600);

/// Imports this many images from a `docker-registry`.
///
/// # Errors
/// An image differs afterwards, or a client could not pull from the other registry in the meantime.
pub async fn import(images: usize, seed: u64) -> anyhow::Result<()> {
    let [program] = tools::find(["docker-registry"])?;
    let folder = tempfile::tempdir()?;
    let mut origin = Distribution::new(&program, &folder.path().join("images"))?;
    origin.start().await?;
    let client = &origin.client();
    let pushes = (0..images).map(async |number| {
        let image = Image::random(&mut random(seed, 14, number as u64), &LAYER_BYTES);
        client.push(&format!("team{}/app", number % REPOSITORIES), &format!("v{number}"), &image, Way::Put).await
    });
    let pushed: Vec<Pushed> = stream::iter(pushes).buffer_unordered(AT_ONCE).try_collect().await?;
    println!("{images} images are in the other registry");
    let cluster = Cluster::start(Options::default()).await?;
    let result = run(&origin, &cluster, &pushed, seed).await;
    cluster.judged(result)
}

async fn run(origin: &Distribution, cluster: &Cluster, pushed: &[Pushed], seed: u64) -> anyhow::Result<()> {
    let is_over = AtomicBool::new(false);
    let began = Instant::now();
    let clients = stream::iter(0..PULLERS).map(async |number| {
        let client = origin.client();
        let mut random = random(seed, 15, number);
        let mut pulls = 0_u64;
        while !is_over.load(Ordering::Relaxed) {
            client.verify(pushed.choose(&mut random).context("an image")?).await?;
            pulls += 1;
        }
        Ok::<_, anyhow::Error>(pulls)
    });
    let clients = clients.buffer_unordered(PULLERS as usize).try_fold(0, async |sum, pulls| Ok(sum + pulls));
    let imported = async {
        let imported = import_twice(origin, cluster, pushed).await;
        is_over.store(true, Ordering::Relaxed);
        imported
    };
    let (pulls, imported) = tokio::join!(clients, imported);
    println!("{}{:.1?}; {} pulls from the other registry in the meantime", imported?, began.elapsed(), pulls?);
    let client = &cluster.client();
    stream::iter(pushed).map(|image| client.verify(image)).buffer_unordered(AT_ONCE).try_collect::<()>().await?;
    println!("all {} images have the same digests in the cluster", pushed.len());
    Ok(())
}

/// Kills the first import together with the leader. Returns what the second one said.
async fn import_twice(origin: &Distribution, cluster: &Cluster, pushed: &[Pushed]) -> anyhow::Result<String> {
    let urls = cluster.urls().join(",");
    let arguments = ["import", &origin.url, "--url", &urls];
    let mut command = std::process::Command::new(binary()?);
    command.args(arguments);
    let mut first = Process::start(command)?;
    let client = cluster.client();
    let middle = pushed.len() * LAYER_BYTES.iter().sum::<usize>() / 2;
    until_ok(HALF_WITHIN, "half of it is imported", async || {
        ensure!(first.ended()?.is_none(), "the import ended before it was killed");
        let list = client.get("/api/v1/repositories").await?.expect(&[200])?.json();
        let bytes = list["bytes"].as_u64().unwrap_or_default();
        ensure!(bytes >= middle as u64, "{bytes} bytes");
        Ok(())
    })
    .await?;
    drop(first);
    let leader = cluster.leader().await?;
    leader.kill();
    println!("killed the import and {}", leader.name);
    let (done, said) = flotilla(&arguments).await?;
    ensure!(done, "{said}");
    leader.restart()?;
    cluster.wait_ready(READY_WITHIN).await?;
    Ok(said)
}
