//! `flotilla status --wait` decides when the next node of a rolling upgrade may be stopped.

use std::cell::Cell;
use std::path::Path;

use anyhow::{Result, ensure};
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::image::{random_bytes, sha256};
use chaos_tests::tools;
use chaos_tests::wait::until_ok;

use crate::fixture::{SOON, flotilla, on_cluster_with, on_own_cluster};

/// Restarts the last node with this program, and pushes a blob while it is down. It must have the blob as soon as the node
/// `asked` calls the cluster healthy.
async fn restart_last(cluster: &Cluster, program: &Path, asked: usize) -> Result<()> {
    let node = cluster.node(2);
    let others = Client::new(cluster.urls()[..2].to_vec());
    node.stop().await?;
    let blob = random_bytes(&mut rand::rng(), 1_500_000);
    until_ok(SOON, "a push", async || Ok(others.push_blob("app", &blob, Way::Put).await?.expect(&[201])?)).await?;
    node.set_program(program);
    node.restart()?;
    // The command would only ask twice a second, and could miss the moment.
    until_ok(SOON, "the node is reachable", async || {
        let status = cluster.status(cluster.node(asked)).await?;
        ensure!(status.leader.is_some() && status.nodes.iter().all(|member| member.reachable), "{status:?}");
        Ok(())
    })
    .await?;
    let (is_healthy, said) = flotilla(&["status", "--wait", "1m", "--url", &cluster.node(asked).url]).await?;
    ensure!(is_healthy, "{said}");
    ensure!(node.blob_file(&sha256(&blob)).exists(), "the blob is missing, but node {asked} says: {said}");
    cluster.client_of(node).get("/readyz").await?.expect(&[200])?;
    Ok(())
}

fn slow_repair() -> Options {
    Options::with_args(["--repair-rate", "1MiB"])
}

#[test]
fn a_cluster_is_healthy_only_once_a_restarted_node_has_what_was_pushed_meanwhile() -> Result<()> {
    on_cluster_with(slow_repair(), async |cluster| {
        for asked in [0, 2] {
            restart_last(cluster, &binary()?, asked).await?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs an earlier release"]
fn status_waits_for_a_restarted_node_during_an_upgrade_and_on_the_way_back() -> Result<()> {
    let former = tools::previous_release()?;
    on_cluster_with(Options { binary: Some(former.clone()), ..slow_repair() }, async |cluster| {
        restart_last(cluster, &binary()?, 0).await?;
        restart_last(cluster, &former, 2).await?;
        cluster.node(0).stop().await?;
        cluster.node(0).set_program(&binary()?);
        cluster.node(0).restart()?;
        cluster.wait_ready(SOON).await?;
        restart_last(cluster, &former, 0).await
    })
}

#[test]
#[ignore = "slow"]
fn constant_pushes_do_not_change_the_verdict() -> Result<()> {
    on_own_cluster(async |cluster| {
        cluster.settled(&cluster.nodes().iter().collect::<Vec<_>>(), SOON).await?;
        let client = cluster.client();
        let pushed = Cell::new(0);
        let push = async || {
            while pushed.replace(pushed.get() + 1) < 60 {
                let blob = random_bytes(&mut rand::rng(), 200_000);
                client.push_blob("app", &blob, Way::Put).await?.expect(&[201])?;
            }
            anyhow::Ok(())
        };
        let ask = async {
            while pushed.get() < 60 {
                for node in cluster.nodes() {
                    let status = cluster.client_of(node).get("/api/v1/cluster").await?.json();
                    ensure!(status["verdict"] == "healthy", "{status}");
                }
            }
            Ok(())
        };
        tokio::try_join!(push(), push(), ask).map(drop)
    })
}
