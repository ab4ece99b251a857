//! The leader dies, or is told to stop, in the middle of pushes, again and again.

use std::time::Duration;

use anyhow::ensure;
use rand::RngExt;

use super::load::Load;
use super::median;
use crate::checkers::Outage;
use crate::cluster::{Cluster, Node, Options};
use crate::history::{Action, History, Outcome, longest_gap};
use crate::wait::until;
use crate::workload::{Pushes, random, until_served};

const WORKERS: usize = 4;
/// How long the scenario looks on before it gives up, to say how long it really took.
const TIMEOUT: Duration = Duration::from_secs(30);
const HEALED_WITHIN: Duration = Duration::from_secs(30);
/// Pushes begun after the kill that must succeed before it counts as survived.
const GOES_ON: usize = 10;

/// How the leader goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// SIGKILL.
    Killed,
    /// SIGSTOP, and SIGKILL once pushes go on.
    Frozen,
    /// SIGTERM: it hands over.
    Stopped,
}

impl End {
    /// The promise: the median, and the longest, time without an acknowledged push.
    fn gap_limits(self) -> (Duration, Duration) {
        match self {
            Self::Killed => (Duration::from_millis(500), Duration::from_secs(5)),
            Self::Frozen => (Duration::from_secs(2), Duration::from_secs(5)),
            Self::Stopped => (Duration::from_millis(500), Duration::from_secs(3)),
        }
    }
}

/// Kills the leader that many times; prints the median and the longest gap between acknowledged pushes.
pub async fn kill_leader(times: u32, seed: u64) -> anyhow::Result<()> {
    leader_ends(End::Killed, times, seed).await
}

/// Freezes the leader that many times, as if its machine had lost power.
pub async fn freeze_leader(times: u32, seed: u64) -> anyhow::Result<()> {
    leader_ends(End::Frozen, times, seed).await
}

/// Tells the leader to stop that many times: it hands over before.
pub async fn handover(times: u32, seed: u64) -> anyhow::Result<()> {
    leader_ends(End::Stopped, times, seed).await
}

async fn leader_ends(end: End, times: u32, seed: u64) -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::default()).await?;
    let result = run(&cluster, end, times, seed).await;
    cluster.judged(result)
}

async fn run(cluster: &Cluster, end: End, times: u32, seed: u64) -> anyhow::Result<()> {
    let client = |node: &Node| match end {
        // A push that went from node to node would always hang at the frozen one.
        End::Frozen => cluster.client_of(node),
        End::Killed | End::Stopped => cluster.client(),
    };
    let load = Load::by(cluster, cluster.nodes().iter().cycle().take(WORKERS).map(client), seed, Pushes::PACE);
    let history = &load.history;
    let mut random = random(seed, 3, 0);
    let mut gaps = Vec::new();
    let mut outages = Vec::new();
    for round in 1..=times {
        let began = history.now();
        pushed_since(history, began, GOES_ON).await?;
        tokio::time::sleep(Duration::from_millis(random.random_range(0..1_000))).await;
        let killed_at = history.now();
        let killed = cluster.leader().await?;
        match end {
            End::Killed => killed.kill(),
            End::Frozen => killed.pause()?,
            End::Stopped => killed.stop().await?,
        }
        pushed_since(history, killed_at, GOES_ON).await?;
        let now = history.now();
        killed.kill();
        let gap = longest_gap(&history.snapshot(), killed_at, now);
        gaps.push(gap);
        let acknowledged = load.pushed(began, now);
        let remaining: Vec<&Node> = cluster.nodes().iter().filter(|node| node.alive()).collect();
        until_served(cluster, history, &remaining, &acknowledged, HEALED_WITHIN).await?;
        killed.restart()?;
        cluster.wait_ready(HEALED_WITHIN).await?;
        outages.push(Outage { node: killed.name.clone(), from: killed_at, until: history.now() });
        let took = until_served(cluster, history, &[killed], &acknowledged, HEALED_WITHIN).await?;
        println!(
            "{round}/{times}: {end:?} {}, gap {gap:.2?}; {} pushes intact on the others, and on it {took:.2?} after it was ready",
            killed.name,
            acknowledged.len()
        );
    }
    println!(
        "gap without an acknowledged push: median {:.2?}, longest {:.2?}",
        median(&gaps),
        gaps.iter().max().copied().unwrap_or_default()
    );
    load.end(cluster, &outages).await?;
    let (of_median, of_longest) = end.gap_limits();
    let long: Vec<_> = gaps.iter().filter(|gap| **gap > of_longest).collect();
    ensure!(long.is_empty(), "gaps over {of_longest:?}: {long:.2?}");
    ensure!(median(&gaps) < of_median, "the median of the gaps is not under {of_median:?}");
    Ok(())
}

/// Waits for that many acknowledged pushes which began after the moment.
async fn pushed_since(history: &History, moment: Duration, count: usize) -> anyhow::Result<()> {
    until(TIMEOUT, "pushes go on", async || {
        let operations = history.snapshot();
        let begun = operations
            .iter()
            .rev()
            .take_while(|op| op.end >= moment)
            .filter(|op| op.action == Action::Put && op.outcome == Outcome::Ok && op.start >= moment);
        (begun.count() >= count).then_some(())
    })
    .await
}
