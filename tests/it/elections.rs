//! When the followers replace their leader before openraft's timers would, and when they must not.

use std::time::Duration;

use anyhow::{Result, ensure};
use chaos_tests::client::Way;
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::fixture::{SOON, on_own_cluster};
use chaos_tests::image::Image;
use chaos_tests::nemesis::Paused;
use chaos_tests::wait::until_ok;

/// Three nodes that would not elect a leader during a test, if only their timers decided.
fn patient() -> Options {
    Options::with_args(["--raft-election-min", "10m", "--raft-election-max", "11m"])
}

async fn push_without_leader(cluster: &Cluster, leader: &str) -> Result<()> {
    let image = Image::random(&mut rand::rng(), &[2_000]);
    for node in cluster.nodes().iter().filter(|node| node.name != leader) {
        cluster.client_of(node).push("elections", "v1", &image, Way::Put).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_leader_gets_the_time_that_is_configured_and_a_dead_one_is_replaced_at_once() -> Result<()> {
    on_own_cluster(patient(), async |cluster| {
        let first = cluster.settled(&cluster.nodes().iter().collect::<Vec<_>>(), SOON).await?;
        let leader = cluster.leader().await?;
        let term = async || cluster.metric(leader, "flotilla_raft_term").await;
        let first_term = term().await?;
        let paused = Paused::begin(&[leader])?;
        for follower in cluster.nodes().iter().filter(|node| node.name != leader.name) {
            until_ok(SOON, "the leader counts as unreachable", async || {
                let status = cluster.status(follower).await?;
                ensure!(status.verdict != first.verdict, "{status:?}");
                Ok(())
            })
            .await?;
        }
        drop(paused);
        until_ok(SOON, "pushes work", async || push_without_leader(cluster, &leader.name).await).await?;
        ensure!(term().await? == first_term, "there was an election");

        leader.kill();
        until_ok(Duration::from_secs(60), "pushes work", async || push_without_leader(cluster, &leader.name).await)
            .await
    })
    .await
}
