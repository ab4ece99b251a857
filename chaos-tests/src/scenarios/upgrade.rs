//! The nodes get another release, one after the other, while clients use them.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;

use super::load::Load;
use crate::checkers::Outage;
use crate::cluster::{Cluster, Node, Options, binary};
use crate::fixture::flotilla;
use crate::history::longest_gap;
use crate::tools;
use crate::wait::until_ok;
use crate::workload::Pushes;

const WORKERS: usize = 2;

/// Three of them are a quorum while one is away and another restarts.
const NODES: usize = 5;

/// The node that is away while the others are upgraded.
const AWAY: usize = NODES - 1;

const READY_WITHIN: Duration = Duration::from_secs(60);

/// The longest time without an acknowledged push.
const GAP_MAX: Duration = Duration::from_secs(5);

/// Upgrades nodes of the previous release, and goes back, before the upgrade is completed.
pub async fn upgrade(seed: u64) -> anyhow::Result<()> {
    let former = tools::previous_release()?;
    let cluster = Cluster::start(Options { nodes: NODES, binary: Some(former.clone()), ..Options::default() }).await?;
    let result = run(&cluster, &former, seed).await;
    cluster.judged(result)
}

async fn run(cluster: &Cluster, former: &Path, seed: u64) -> anyhow::Result<()> {
    let load = Load::start(cluster, seed, WORKERS, Pushes::PACE);
    let history = &load.history;
    let current = binary()?;
    let left = history.now();
    cluster.node(AWAY).stop().await?;
    let mut outages = Vec::new();
    for (step, program) in [("upgraded", &*current), ("rolled back", former), ("upgraded again", &*current)] {
        let began = history.now();
        for index in 0..AWAY {
            if step == "upgraded again" && index == AWAY / 2 {
                let leader = cluster.leader().await?;
                let from = history.now();
                leader.kill();
                leader.restart()?;
                outages.push(until_ready(cluster, leader, from, &load).await?);
            }
            let from = history.now();
            cluster.node(index).stop().await?;
            cluster.node(index).set_program(program);
            cluster.node(index).restart()?;
            outages.push(until_ready(cluster, cluster.node(index), from, &load).await?);
        }
        let gap = longest_gap(&history.snapshot(), began, history.now());
        println!("{step}, with {gap:.2?} as the longest time without an acknowledged push");
        ensure!(gap < GAP_MAX, "more than {GAP_MAX:?}");
    }
    for program in [former, &*current] {
        if cluster.node(AWAY).alive() {
            cluster.node(AWAY).stop().await?;
        }
        cluster.node(AWAY).set_program(program);
        cluster.node(AWAY).restart()?;
        outages.push(until_ready(cluster, cluster.node(AWAY), left, &load).await?);
    }
    let level = async || Ok::<_, anyhow::Error>(cluster.status(cluster.node(0)).await?.level);
    let before = level().await?;
    complete(cluster).await?;
    let after = level().await?;
    println!("completed: the state went from level {before} to {after}");
    if after > before {
        let from = history.now();
        is_too_old(cluster, former).await?;
        cluster.node(AWAY).stop().await?;
        cluster.node(AWAY).set_program(&current);
        cluster.node(AWAY).restart()?;
        outages.push(until_ready(cluster, cluster.node(AWAY), from, &load).await?);
    }
    load.end(cluster, &outages).await
}

/// A node that returns with the former release does not take part, and says what to install.
async fn is_too_old(cluster: &Cluster, former: &Path) -> anyhow::Result<()> {
    let node = cluster.node(AWAY);
    node.stop().await?;
    node.set_program(former);
    node.restart()?;
    until_ok(READY_WITHIN, "the former release is refused", async || {
        let reason = cluster.client_of(node).get("/readyz").await?.expect(&[503])?.text();
        ensure!(reason.contains("a newer release"), "{reason}");
        println!("the former release says: {}", reason.trim());
        Ok(())
    })
    .await
}

/// Completes the upgrade. After that, the nodes store data that the former release cannot read.
pub(super) async fn complete(cluster: &Cluster) -> anyhow::Result<()> {
    until_ok(READY_WITHIN, "the upgrade completes", async || {
        let (is_done, said) = flotilla(&["cluster", "upgrade", "--yes", "--url", &cluster.node(0).url]).await?;
        ensure!(is_done, "{said}");
        Ok(())
    })
    .await
}

/// Waits until the node serves again. Returns the time in which it did not.
async fn until_ready(cluster: &Cluster, node: &Node, from: Duration, load: &Load) -> anyhow::Result<Outage> {
    let client = cluster.client_of(node);
    until_ok(READY_WITHIN, &format!("{} is ready", node.name), async || {
        Ok(client.get("/readyz").await?.expect(&[200])?)
    })
    .await?;
    Ok(Outage { node: node.name.clone(), from, until: load.history.now() })
}
