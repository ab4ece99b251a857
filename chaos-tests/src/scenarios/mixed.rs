//! One of three nodes runs the program of another architecture.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;

use super::load::Load;
use crate::checkers::Outage;
use crate::cluster::{Cluster, Options, binary};
use crate::history::longest_gap;
use crate::wait::until;
use crate::workload::Pushes;

const WORKERS: usize = 2;

/// An emulated node is slow.
const WITHIN: Duration = Duration::from_secs(120);

/// How often the leader is killed at most, until both programs have been leaders.
const KILLS_MAX: usize = 30;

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
    let load = Load::start(cluster, seed, WORKERS, Pushes::PACE);
    let history = &load.history;
    let continues = async |from| {
        let is_enough = async || (load.pushed(from, history.now()).len() >= CONTINUED).then_some(());
        until(WITHIN, "pushes continue", is_enough).await
    };
    let mut outages = Vec::new();
    let mut kinds = BTreeSet::new();
    while kinds.len() < 2 {
        ensure!(outages.len() < KILLS_MAX, "all {KILLS_MAX} leaders ran {kinds:?}");
        continues(history.now()).await?;
        let leader = cluster.leader().await?;
        let from = history.now();
        let kind = if leader.name == cluster.node(0).name { "the other program" } else { "this machine's program" };
        // After a silence, the node with the shortest times wins. After a crash, the same one would win each time.
        leader.pause()?;
        continues(history.now()).await?;
        leader.kill();
        let gap = longest_gap(&history.snapshot(), from, history.now());
        println!("killed the leader {}, which ran {kind}: {gap:.2?} without an acknowledged push", leader.name);
        leader.restart()?;
        cluster.wait_ready(WITHIN).await?;
        outages.push(Outage { node: leader.name.clone(), from, until: history.now() });
        kinds.insert(kind);
    }
    load.end(cluster, &outages).await?;
    cluster.checksums_agree(&cluster.client(), WITHIN).await?;
    println!("all nodes agree on the checksum of the state");
    // At its start, a node adds up the checksum of all rows, and compares it with the stored one.
    switch(cluster, &binary()?).await?;
    println!("this machine's program finds the same checksum in the data of the other one");
    Ok(())
}

/// Restarts the first node with this program.
async fn switch(cluster: &Cluster, program: &Path) -> anyhow::Result<()> {
    let node = cluster.node(0);
    node.stop().await?;
    node.set_program(program);
    node.restart()?;
    cluster.wait_ready(WITHIN).await
}
