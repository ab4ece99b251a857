//! Clients that push, pull and watch, and the checks of all that they saw.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};

use super::{all, names};
use crate::checkers::{Outage, failed_pulls, lost_pushes, missed_changes, none_of, stale_reads};
use crate::client::Client;
use crate::cluster::Cluster;
use crate::fixture::stored;
use crate::history::{Action, History, Operation, Outcome};
use crate::wait::{until, until_ok};
use crate::workload::{Pulls, Pushes, Tags, Watcher, until_served};

/// How long the cluster may take to recover after the last fault.
const HEALED_WITHIN: Duration = Duration::from_secs(60);

/// With fewer operations of a kind, the checks prove nothing.
const ENOUGH: usize = 20;

/// The clients, until [`Load::end`].
pub(super) struct Load {
    pub(super) history: Arc<History>,
    pushes: Pushes,
    tags: Tags,
    pulls: Pulls,
    watcher: Watcher,
}

impl Load {
    /// Starts them. Each of the `workers` that push rests for `pace` after each push.
    pub(super) fn start(cluster: &Cluster, seed: u64, workers: usize, pace: Duration) -> Self {
        Self::by(cluster, (0..workers).map(|_| cluster.client()), seed, pace)
    }

    /// [`Load::start`] with these clients for the pushes.
    pub(super) fn by(cluster: &Cluster, clients: impl Iterator<Item = Client>, seed: u64, pace: Duration) -> Self {
        let history = Arc::new(History::default());
        Self {
            // It must see the first change, too.
            watcher: Watcher::start(cluster, Tags::REPOSITORY),
            pushes: Pushes::by(clients, &history, seed, "load", pace),
            tags: Tags::start(cluster, &history, seed),
            pulls: Pulls::start(cluster, &history, seed),
            history,
        }
    }

    /// Acknowledged pushes in this span of time, without those of the tag that moves.
    pub(super) fn pushed(&self, from: Duration, until: Duration) -> Vec<Operation> {
        without_tags(&self.history.acknowledged(from, until))
    }

    /// Stops the clients, and checks what they did, during and after the `outages`.
    pub(super) async fn end(self, cluster: &Cluster, outages: &[Outage]) -> anyhow::Result<()> {
        // On a slow machine, a short run has few.
        until(HEALED_WITHIN, "there are enough pushes", async || {
            (self.pushed(Duration::ZERO, self.history.now()).len() > ENOUGH).then_some(())
        })
        .await?;
        println!("pushes that failed, by kind: {:?}", self.pushes.end().await?);
        self.tags.end().await?;
        self.pulls.end().await?;
        let history = &self.history;
        let lines = history.snapshot().into_iter().map(|operation| format!("{operation:?}\n"));
        fs::write(cluster.folder().join("history.log"), lines.collect::<String>())?;
        let healed = history.now();
        let kept = without_tags(&history.acknowledged(Duration::ZERO, healed));
        let served = until_served(cluster, history, &all(cluster), &kept, HEALED_WITHIN).await;
        let operations = history.snapshot();
        none_of("acknowledged push lost", &lost_pushes(&without_tags(&operations), healed, &names(cluster)))?;
        served?;
        none_of("stale read", &stale_reads(&operations))?;
        none_of("failed pull from a node without a fault", &failed_pulls(&operations, outages))?;
        let moves: Vec<_> =
            operations.iter().filter(|operation| operation.repository == Tags::REPOSITORY).cloned().collect();
        until_ok(HEALED_WITHIN, "the watcher sees every change", async || {
            none_of("change that the watcher missed", &missed_changes(&moves, &self.watcher.seen()))
        })
        .await?;
        cluster.settled(&all(cluster), HEALED_WITHIN).await?;
        have_equal_images(cluster).await?;
        let reads = operations.iter().filter(|operation| operation.action == Action::Read).count();
        let pulls = operations.iter().filter(|op| op.action == Action::Pull && op.outcome == Outcome::Ok).count();
        let changes = self.watcher.seen().len();
        println!("{} acknowledged pushes on every node, {pulls} pulls, {reads} reads by tag fresh", kept.len());
        println!("{changes} changes of a tag seen once and in order by a watcher");
        println!("the same state on all nodes");
        for (count, what) in [(kept.len(), "pushes"), (pulls, "pulls"), (reads, "reads"), (changes, "changes of a tag")]
        {
            ensure!(count >= ENOUGH, "only {count} {what}, which proves nothing");
        }
        Ok(())
    }
}

/// Compares what the nodes list at one revision. Garbage collection goes on after the clients have stopped, so the lists
/// only count if no entry was applied while they were read.
async fn have_equal_images(cluster: &Cluster) -> anyhow::Result<()> {
    let revision = async || {
        let listed = cluster.client().get("/api/v1/documents").await?.expect(&[200])?.json();
        listed["revision"].as_u64().context("a revision")
    };
    let states = until_ok(HEALED_WITHIN, "the state stays the same while it is read", async || {
        let before = revision().await?;
        let mut states = Vec::new();
        for node in cluster.nodes() {
            states.push((&node.name, stored(&cluster.client_of(node)).await?));
        }
        ensure!(revision().await? == before, "it has changed since revision {before}");
        Ok(states)
    })
    .await?;
    for ((one, its), (other, theirs)) in states.iter().zip(&states[1..]) {
        let differing: Vec<_> = its.symmetric_difference(theirs).take(5).collect();
        ensure!(differing.is_empty(), "{one} and {other} have different tags or manifests: {differing:#?}");
    }
    Ok(())
}

/// Without the tag that moves, which has a checker of its own.
fn without_tags(operations: &[Operation]) -> Vec<Operation> {
    operations.iter().filter(|operation| operation.repository != Tags::REPOSITORY).cloned().collect()
}
