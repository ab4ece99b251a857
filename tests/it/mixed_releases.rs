//! Nodes of an earlier release, with the Raft library of that release, take turns at leading with those of today.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::Way;
use chaos_tests::cluster::{Cluster, Node, Options, binary};
use chaos_tests::image::random_bytes;
use chaos_tests::tools;
use chaos_tests::wait::until_ok;

use crate::fixture::{SOON, on_cluster_with};

#[test]
#[ignore = "needs an earlier release"]
fn old_and_new_nodes_hand_over_to_each_other_and_elect_each_other() -> Result<()> {
    let old = tools::previous_release()?;
    let new = binary()?;
    on_cluster_with(Options { binary: Some(old.clone()), ..Options::default() }, async |cluster| {
        for program in [&new, &old] {
            let voter = hands_over_to(cluster, program).await?;
            elects_the_other_follower(cluster, voter).await?;
        }
        Ok(())
    })
}

/// Gives both followers this program, and restarts the leader with its own. Returns that node.
async fn hands_over_to<'a>(cluster: &'a Cluster, program: &Path) -> Result<&'a Node> {
    let leader = cluster.leader().await?;
    for follower in cluster.nodes().iter().filter(|node| node.name != leader.name) {
        follower.stop().await?;
        follower.set_program(program);
        follower.restart()?;
        cluster.wait_ready(SOON).await?;
    }
    ensure!(cluster.leader().await?.name == leader.name, "a follower has deposed the leader");
    let handovers = || leader.log().matches("leadership handed over").count();
    let before = handovers();
    leader.stop().await?;
    ensure!(handovers() > before, "{} has not handed over to {}", leader.name, program.display());
    leader.restart()?;
    cluster.wait_ready(SOON).await?;
    Ok(leader)
}

/// Kills the leader while `voter` lacks entries. So only the third node can win, and only with the vote of `voter`.
async fn elects_the_other_follower(cluster: &Cluster, voter: &Node) -> Result<()> {
    let leader = cluster.leader().await?;
    let candidate = cluster.nodes().iter().find(|node| node.name != leader.name && node.name != voter.name);
    let candidate = candidate.context("a third node")?;
    let write = async || {
        let client = cluster.client_of(candidate);
        client.push_blob("app", &random_bytes(&mut rand::rng(), 16), Way::Put).await?;
        Ok(())
    };
    voter.stop().await?;
    until_ok(SOON, "two nodes take a write", write).await?;
    leader.kill();
    voter.restart()?;
    until_ok(SOON, "the new leader takes a write", write).await?;
    leader.restart()?;
    cluster.wait_ready(SOON).await?;
    ensure!(cluster.leader().await?.name == candidate.name, "{} has not won", candidate.name);
    Ok(())
}
