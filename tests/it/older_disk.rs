//! A node whose disk is replaced by an older copy, as when a snapshot of its volume is restored.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use chaos_tests::client::Way;
use chaos_tests::cluster::{Cluster, Node};
use chaos_tests::fixture::has_voters;
use chaos_tests::image::{Image, sha256};
use chaos_tests::wait::until_ok;
use serde_json::Value;

use crate::fixture::{SOON, flotilla, has_file, on_own_cluster};

fn copy(from: &Path, to: &Path) -> Result<()> {
    let done = Command::new("cp").arg("-a").arg(from).arg(to).status()?;
    ensure!(done.success(), "cp {} {}: {done}", from.display(), to.display());
    Ok(())
}

/// The node stops by itself, and says why and what to do.
async fn refuses(node: &Node) -> Result<()> {
    until_ok(SOON, "the node stops", async || {
        ensure!(!node.alive(), "{} runs: {}", node.name, node.log_tail());
        Ok(())
    })
    .await?;
    let log = node.log_tail();
    ensure!(log.contains("is an older copy") && log.contains("flotilla node rebuild"), "{log}");
    Ok(fs::write(node.data_dir.with_extension("log"), "")?)
}

/// The state of the cluster, as this node reports it, with the entry of another node.
async fn seen_by(cluster: &Cluster, asked: &Node, node: &Node) -> Result<(Value, Value)> {
    let status = cluster.client_of(asked).get("/api/v1/cluster").await?.expect(&[200])?.json();
    let nodes = status["nodes"].as_array().context("a list")?;
    let found = nodes.iter().find(|one| one["name"] == node.name.as_str()).context("a member")?.clone();
    Ok((status, found))
}

#[test]
#[ignore = "slow"]
fn a_node_with_an_older_copy_of_its_disk_does_not_count_until_it_is_rebuilt() -> Result<()> {
    on_own_cluster(async |cluster| {
        let leader = cluster.leader().await?;
        let mut followers = cluster.nodes().iter().filter(|node| node.name != leader.name);
        let node = followers.next().context("a follower")?;
        let third = followers.next().context("a follower")?;
        let layer = Image::random(&mut rand::rng(), &[100_000]);
        cluster.client_of(leader).push("app", "before", &layer, Way::Put).await?;
        has_file(node, &sha256(&layer.blobs[1])).await?;
        let former = node.data_dir.with_extension("former");
        node.stop().await?;
        copy(&node.data_dir, &former)?;
        node.restart()?;
        cluster.wait_ready(SOON).await?;
        let image = Image::random(&mut rand::rng(), &[2_000]);
        let pushed = cluster.client_of(node).push("app", "after", &image, Way::Put).await?;
        // Then the node has applied it, and the copy is older for certain.
        cluster.client_of(node).verify(&pushed).await?;
        node.stop().await?;
        fs::remove_dir_all(&node.data_dir)?;
        fs::rename(&former, &node.data_dir)?;

        // It starts while no other node answers, so it finds out while it runs. The third node is enough for this.
        leader.pause()?;
        third.pause()?;
        node.restart()?;
        until_ok(SOON, "the node runs", async || {
            cluster.client_of(node).get("/healthz").await?.expect(&[200])?;
            let ready = cluster.client_of(node).get("/readyz").await?;
            ensure!(ready.status == 503, "it is ready: {}", ready.text());
            Ok(())
        })
        .await?;
        third.resume()?;
        refuses(node).await?;
        leader.resume()?;

        // The leader forgets what it knew, but the third node remembers.
        leader.kill();
        leader.restart()?;
        cluster.leader().await?;
        node.restart()?;
        refuses(node).await?;
        for asked in [leader, third] {
            until_ok(SOON, "the others know that it must be rebuilt", async || {
                let (status, found) = seen_by(cluster, asked, node).await?;
                ensure!(found["outdated_disk"] == true && found["reachable"] == false, "{found}");
                ensure!(status["verdict"] == "degraded" && status["failures_tolerated"] == 0, "{status}");
                Ok(())
            })
            .await?;
        }
        let (healthy, said) = flotilla(&["cluster", "status", "--url", &leader.url]).await?;
        ensure!(!healthy && said.contains("must be rebuilt") && said.contains("`flotilla node rebuild`"), "{said}");

        let file = node.blob_file(&sha256(&layer.blobs[1]));
        let inode = fs::metadata(&file)?.ino();
        let dir = node.data_dir.to_str().context("a path")?;
        let (done, said) = flotilla(&["node", "rebuild", "--yes", "--data-dir", dir, "--url", &leader.url]).await?;
        ensure!(done, "{said}");
        node.restart()?;
        cluster.wait_ready(SOON).await?;
        has_voters(cluster, 0, 3, 3).await?;
        ensure!(fs::metadata(&file)?.ino() == inode, "it copied a blob that it had");
        until_ok(SOON, "it has what it lacked", async || Ok(cluster.client_of(node).verify(&pushed).await?)).await?;
        // It counts again.
        third.stop().await?;
        until_ok(SOON, "two nodes accept pushes", async || {
            let image = Image::random(&mut rand::rng(), &[2_000]);
            Ok(cluster.client_of(node).push("app", "again", &image, Way::Put).await.map(drop)?)
        })
        .await
    })
}

#[test]
#[ignore = "slow"]
fn a_node_with_changes_that_the_restored_majority_lacks_stops() -> Result<()> {
    on_own_cluster(async |cluster| {
        let newest = cluster.leader().await?;
        let others: Vec<&Node> = cluster.nodes().iter().filter(|node| node.name != newest.name).collect();
        for node in &others {
            node.stop().await?;
            copy(&node.data_dir, &node.data_dir.with_extension("former"))?;
            node.restart()?;
            cluster.wait_ready(SOON).await?;
        }
        for tag in ["a", "b", "c", "d", "e"] {
            let image = Image::random(&mut rand::rng(), &[2_000]);
            let pushed = cluster.client_of(newest).push("app", tag, &image, Way::Put).await?;
            cluster.client_of(newest).verify(&pushed).await?;
        }
        for node in &others {
            node.kill();
        }
        newest.stop().await?;

        for node in &others {
            fs::remove_dir_all(&node.data_dir)?;
            fs::rename(node.data_dir.with_extension("former"), &node.data_dir)?;
            node.restart()?;
        }
        until_ok(SOON, "the restored nodes accept pushes", async || {
            let image = Image::random(&mut rand::rng(), &[2_000]);
            Ok(cluster.client_of(others[0]).push("app", "new", &image, Way::Put).await.map(drop)?)
        })
        .await?;

        newest.restart()?;
        until_ok(SOON, "the node stops", async || {
            ensure!(!newest.alive(), "{} runs: {}", newest.name, newest.log_tail());
            Ok(())
        })
        .await?;
        let log = newest.log();
        ensure!(log.contains("may have the only copy of some changes") && !log.contains("panicked"), "{log}");
        // That message would otherwise fail the test.
        Ok(fs::write(newest.data_dir.with_extension("log"), "")?)
    })
}
