//! One of three nodes runs the program of another architecture.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;

use super::load::Load;
use crate::checkers::Outage;
use crate::cluster::{Cluster, Node, Options, binary};
use crate::history::longest_gap;
use crate::wait::{until, until_ok};
use crate::workload::Pushes;

const WORKERS: usize = 2;

/// An emulated node is slow.
const WITHIN: Duration = Duration::from_secs(120);

/// Pushes that must succeed after each kill.
const CONTINUED: usize = 10;

/// Kills leaders of both kinds under load, and compares the states of the nodes. `other` starts the other program, with an
/// emulator if it needs one.
pub async fn mixed(other: &Path, seed: u64) -> anyhow::Result<()> {
    // On a busy machine, the emulated node would otherwise lose every election.
    let patient = Options::with_args(["--raft-election-min", "2s", "--raft-election-max", "2500ms"]);
    let mut cluster = Cluster::start(patient).await?;
    cluster.node_mut(0).set_argument("--raft-election-min", "500ms");
    cluster.node_mut(0).set_argument("--raft-election-max", "900ms");
    let result = run(&cluster, other, seed).await;
    cluster.judged(result)
}

async fn run(cluster: &Cluster, other: &Path, seed: u64) -> anyhow::Result<()> {
    switch(cluster, other).await?;
    elect_first(cluster).await?;
    let load = Load::start(cluster, seed, WORKERS, Pushes::PACE);
    let history = &load.history;
    let continues = async |from| {
        let is_enough = async || (load.pushed(from, history.now()).len() >= CONTINUED).then_some(());
        until(WITHIN, "pushes continue", is_enough).await
    };
    let mut outages = Vec::new();
    for (kind, is_first) in [("the other program", true), ("this machine's program", false)] {
        continues(history.now()).await?;
        let leader = cluster.leader().await?;
        ensure!((leader.name == cluster.node(0).name) == is_first, "the leader {} does not run {kind}", leader.name);
        let from = history.now();
        leader.kill();
        continues(history.now()).await?;
        let gap = longest_gap(&history.snapshot(), from, history.now());
        println!("killed the leader {}, which ran {kind}: {gap:.2?} without an acknowledged push", leader.name);
        leader.restart()?;
        cluster.wait_ready(WITHIN).await?;
        outages.push(Outage { node: leader.name.clone(), from, until: history.now() });
    }
    load.end(cluster, &outages).await?;
    cluster.checksums_agree(&cluster.client(), WITHIN).await?;
    println!("all nodes agree on the checksum of the state");
    // At its start, a node adds up the checksum of all rows, and compares it with the stored one.
    switch(cluster, &binary()?).await?;
    println!("this machine's program finds the same checksum in the data of the other one");
    Ok(())
}

/// Makes the first node the leader. The others restart together, and then the node with the shortest times wins.
async fn elect_first(cluster: &Cluster) -> anyhow::Result<()> {
    let others = &cluster.nodes()[1..];
    until_ok(WITHIN, "the first node leads", async || {
        others.iter().for_each(Node::kill);
        others.iter().try_for_each(Node::restart)?;
        cluster.wait_ready(WITHIN).await?;
        let leader = cluster.leader().await?;
        ensure!(leader.name == cluster.node(0).name, "{} leads", leader.name);
        Ok(())
    })
    .await
}

/// Restarts the first node with this program.
async fn switch(cluster: &Cluster, program: &Path) -> anyhow::Result<()> {
    let node = cluster.node(0);
    node.stop().await?;
    node.set_program(program);
    node.restart()?;
    cluster.wait_ready(WITHIN).await
}
