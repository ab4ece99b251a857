//! What an orchestrator asks: `/startupz`, `/healthz`, `/readyz`, by which it starts, ends and spares nodes.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use chaos_tests::client::Client;
use chaos_tests::cluster::{Cluster, Node, Options};
use chaos_tests::nemesis::Syncs;
use chaos_tests::raw::Connection;
use chaos_tests::wait::until_ok;
use futures::future::try_join_all;

use crate::fixture::{SOON, each, on_cluster_with, on_own_cluster, push_small};
use crate::problems;

/// How long a node waits for a majority before it serves what it has.
const ALONE_AFTER: Duration = Duration::from_secs(30);
/// A probe is answered within a second, whatever else hangs.
const ANSWERED_WITHIN: Duration = Duration::from_secs(1);

async fn probe(client: &Client, path: &str, status: u16) -> Result<String> {
    let reply = client.get(path).await?.expect(&[status])?;
    ensure!(reply.took < ANSWERED_WITHIN, "{path} took {:?}", reply.took);
    Ok(reply.text())
}

async fn has_no_quorum(cluster: &Cluster, node: &Node) -> Result<()> {
    until_ok(SOON, "the loss is noticed", async || {
        let status = cluster.status(node).await?;
        ensure!(status.verdict == "no_quorum", "{}", status.verdict);
        Ok(())
    })
    .await
}

#[test]
#[ignore = "slow"]
fn a_node_is_ready_once_it_caught_up_and_stays_so_without_a_quorum() -> Result<()> {
    on_own_cluster(async |cluster| {
        push_small(cluster, "probes/app", "v1").await?;
        let alone = cluster.node(0);
        let clients = each(cluster);
        let client = &clients[0];
        // It knows that this was agreed on, which the others could not tell it any more.
        client.manifest("probes/app", "v1").await?.expect(&[200])?;
        for gone in &cluster.nodes()[1..] {
            gone.kill();
        }
        has_no_quorum(cluster, alone).await?;
        for path in ["/startupz", "/healthz", "/readyz"] {
            probe(client, path, 200).await?;
        }
        alone.stop().await?;
        alone.restart()?;
        let began = Instant::now();
        until_ok(SOON, "it has started", async || probe(client, "/startupz", 200).await).await?;
        // It does not know what was changed while it was away, and others may: it is alive, and waits.
        probe(client, "/healthz", 200).await?;
        let reason = probe(client, "/readyz", 503).await?;
        ensure!(reason.contains("waiting for a quorum"), "{reason}");
        client.manifest("probes/app", "v1").await?.expect(&[503])?;
        let waited = ALONE_AFTER + SOON;
        until_ok(waited, "it serves what it has", async || probe(client, "/readyz", 200).await).await?;
        ensure!(began.elapsed() >= ALONE_AFTER, "it was ready after {:?}", began.elapsed());
        let stale = client.manifest("probes/app", "v1").await?.expect(&[200])?;
        ensure!(stale.header("warning").is_some(), "it does not say that it may be old");
        // A node that finds the others is ready as soon as it has caught up.
        cluster.node(1).restart()?;
        let soon = Duration::from_secs(10);
        until_ok(soon, "two are a majority", async || probe(&clients[1], "/readyz", 200).await).await?;
        Ok(())
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_node_that_waits_for_its_cluster_is_started_and_alive_and_not_ready() -> Result<()> {
    let mut cluster = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
    let result = empty_node(&mut cluster).await;
    cluster.judged(result)
}

async fn empty_node(cluster: &mut Cluster) -> Result<()> {
    // Nobody listens on the port of discard, so it is not taken in.
    cluster.add(&["--peer-advertise", "127.0.0.1:9"])?;
    let clients = each(cluster);
    let client = &clients[1];
    until_ok(SOON, "it has started", async || probe(client, "/startupz", 200).await).await?;
    probe(client, "/healthz", 200).await?;
    until_ok(SOON, "it says why it cannot join", async || {
        let reason = probe(client, "/readyz", 503).await?;
        ensure!(reason.contains("peer_advertise"), "{reason}");
        Ok(())
    })
    .await
}

#[test]
#[ignore = "slow"]
fn a_disk_that_hangs_is_a_problem_and_fails_the_liveness_probe_of_its_node_alone() -> Result<()> {
    on_own_cluster(async |cluster| {
        let leader = cluster.leader().await?.name.clone();
        let ill = cluster.nodes().iter().rposition(|node| node.name != leader).unwrap_or_default();
        let disk = Syncs::slow(cluster.node(ill), Duration::from_secs(600))?;
        let clients = each(cluster);
        let asked = (ill + 1) % 3;
        let push = async |tag: &str| {
            let image = chaos_tests::image::Image::random(&mut rand::rng(), &[2_000]);
            clients[asked].push("probes/hung", tag, &image, chaos_tests::client::Way::Put).await
        };
        let fails = async || {
            // Something to write, once strace is there.
            push("v1").await?;
            probe(&clients[ill], "/healthz", 503).await
        };
        let is_alone = async || {
            let reason = until_ok(SOON * 2, "the probe fails", fails).await?;
            ensure!(reason.contains("storage hangs"), "{reason}");
            for (number, client) in clients.iter().enumerate().filter(|(number, _)| *number != ill) {
                probe(client, "/healthz", 200).await?;
                ensure!(probe(client, "/readyz", 200).await? == "ready\n", "node {number}");
            }
            push("v2").await?;
            Ok(())
        };
        problems::of_a_hanging_disk(cluster, &cluster.node(ill).name, disk, is_alone).await?;
        until_ok(SOON, "it goes on", async || probe(&clients[ill], "/healthz", 200).await).await?;
        probe(&clients[ill], "/readyz", 200).await.map(drop)
    })
}

#[test]
#[ignore = "slow"]
fn a_node_whose_syncs_do_not_end_still_reads_its_state() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client().with_timeout(SOON);
        let images = [(); 2].map(|()| chaos_tests::image::Image::random(&mut rand::rng(), &[2_000]));
        client.push("probes/read", "v1", &images[0], chaos_tests::client::Way::Put).await?;
        // The rows of the last push go to sled while the sync of the next one hangs.
        let pushes = async {
            while client.push("probes/read", "v2", &images[1], chaos_tests::client::Way::Put).await.is_ok() {}
        };
        let reads = async {
            let _disk = Syncs::slow(cluster.node(0), Duration::from_secs(600))?;
            until_ok(SOON * 2, "the storage hangs", async || probe(&client, "/healthz", 503).await).await?;
            probe(&client, "/readyz", 200).await?;
            probe(&client, &format!("/v2/probes/read/manifests/{}", images[0].digest), 200).await.map(drop)
        };
        tokio::pin!(reads);
        tokio::select! {
            read = &mut reads => read,
            () = pushes => reads.await,
        }
    })
}

#[test]
fn five_hundred_connections_are_made_at_once_while_a_node_is_busy() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let node = cluster.node(0);
        // It accepts none, so a SYN that is dropped once is dropped each time.
        node.pause()?;
        let opened = tokio::time::timeout(SOON, try_join_all((0..500).map(|_| Connection::open(&node.url)))).await;
        node.resume()?;
        for mut connection in opened?? {
            connection.request("GET", "/healthz", &[]).await?;
            ensure!(connection.head(SOON).await?.status == 200);
        }
        Ok(())
    })
}
