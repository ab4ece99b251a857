//! Something else fills the disks to the last byte: pulls continue, and pushes do as soon as there is space.

use std::time::Duration;

use anyhow::{Context as _, ensure};

use super::{all, say, small_disks};
use crate::client::{Pushed, Way};
use crate::cluster::{Cluster, Node, Options};
use crate::image::Image;
use crate::nemesis::FullDisk;
use crate::wait::until_ok;
use crate::workload::random;

const DISK_MIB: u64 = 400;

const SOON: Duration = Duration::from_secs(60);

/// Fills the disk of one node, then all disks. Only for [`enclosed`](super::enclosed) processes, which can mount disks.
pub async fn full_disk(seed: u64) -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::with_args(["--min-free", "100MiB"])).await?;
    let result = steps(&cluster, seed).await;
    cluster.judged(result)
}

async fn steps(cluster: &Cluster, seed: u64) -> anyhow::Result<()> {
    let disks = small_disks(cluster, DISK_MIB).await?;
    let mut pushed = push(cluster, seed, "before", cluster.nodes()).await?;
    let [first, others @ ..] = cluster.nodes() else { anyhow::bail!("no nodes") };

    let filler = FullDisk::of(first).await?;
    say("one disk is full", async {
        pushed.extend(push(cluster, seed, "one-full", others).await?);
        is_served(cluster, &pushed).await?;
        refuses(cluster, first).await
    })
    .await?;
    drop(filler);
    say("it has space again", async {
        pushed.extend(push(cluster, seed, "one-free", &cluster.nodes()[..1]).await?);
        Ok(())
    })
    .await?;

    let mut fillers = Vec::new();
    for node in cluster.nodes() {
        fillers.push(FullDisk::of(node).await?);
    }
    say("all disks are full", async {
        for node in cluster.nodes() {
            refuses(cluster, node).await?;
        }
        is_served(cluster, &pushed).await
    })
    .await?;
    say("all nodes are killed and start with full disks", async {
        cluster.nodes().iter().for_each(Node::kill);
        is_served(cluster, &pushed).await
    })
    .await?;
    drop(fillers);
    say("all disks have space again", async {
        pushed.extend(push(cluster, seed, "all-free", cluster.nodes()).await?);
        is_served(cluster, &pushed).await?;
        cluster.settled(&all(cluster), SOON).await?;
        Ok(())
    })
    .await?;
    // Processes keep their disks mounted.
    cluster.nodes().iter().for_each(Node::kill);
    drop(disks);
    Ok(())
}

/// Starts the nodes that have stopped, as systemd and Kubernetes do.
fn start_stopped(cluster: &Cluster) -> anyhow::Result<()> {
    let mut stopped = cluster.nodes().iter().filter(|node| !node.alive());
    stopped.try_for_each(|node| {
        println!("{} starts again", node.name);
        node.restart()
    })
}

/// Pushes ten images to each of these nodes.
async fn push(cluster: &Cluster, seed: u64, name: &str, nodes: &[Node]) -> anyhow::Result<Vec<Pushed>> {
    let mut random = random(seed, name.bytes().map(u64::from).sum(), 0);
    let mut pushed = Vec::new();
    for node in nodes {
        for number in 0..10 {
            let image = Image::random(&mut random, &[20_000, 200_000]);
            let tag = format!("{name}-{}-{number}", node.name);
            let push = async || {
                start_stopped(cluster)?;
                Ok(cluster.client_of(node).push("full/app", &tag, &image, Way::Put).await?)
            };
            pushed.push(until_ok(SOON, "a push", push).await?);
        }
    }
    Ok(pushed)
}

/// Every node serves all images.
async fn is_served(cluster: &Cluster, pushed: &[Pushed]) -> anyhow::Result<()> {
    for node in cluster.nodes() {
        for image in pushed {
            until_ok(SOON, "a pull", async || {
                start_stopped(cluster)?;
                Ok(cluster.client_of(node).verify(image).await?)
            })
            .await
            .with_context(|| format!("{} at {}", image.tag, node.name))?;
        }
    }
    Ok(())
}

async fn refuses(cluster: &Cluster, node: &Node) -> anyhow::Result<()> {
    until_ok(SOON, "pushes are refused with the reason", async || {
        start_stopped(cluster)?;
        let reply = cluster.client_of(node).post("/v2/full/app/blobs/uploads/").await?;
        ensure!(reply.status == 503 && reply.text().contains("disk is nearly full"), "{reply:?}");
        ensure!(reply.header("retry-after").is_some(), "no Retry-After");
        Ok(())
    })
    .await
}
