//! A node that is half dead, and what its cluster must do meanwhile. Needs nodes with groups of their own, in a network
//! namespace.

use std::any::Any;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures::future::join_all;
use tokio::time::sleep;

use super::{Cut, Slow, Syncs};
use crate::client::{Client, Way};
use crate::cluster::{Cluster, Node};
use crate::image::Image;

/// How long a sickness lasts.
const HELD_FOR: Duration = Duration::from_secs(30);

/// How soon after a fault of the network the healthy nodes work again.
const WORKS_WITHIN: Duration = Duration::from_secs(5);

/// How soon a sick node has handed over, and has left the load balancer if it cannot serve.
const WITHDRAWS_WITHIN: Duration = Duration::from_secs(15);

/// How long a small push and the read of its tag may take together.
const PROMPT: Duration = Duration::from_millis(1500);

/// The time limit of a probe, as in the Helm chart.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause between two requests of one client.
const PACE: Duration = Duration::from_millis(200);

/// What is wrong with one of three nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Sickness {
    /// It leads, and nobody can call it.
    LeaderNotCalled,
    /// It leads, and its syncs take 0.8 s.
    LeaderSyncsSlowly,
    /// It leads, and its syncs do not end.
    LeaderDiskHangs,
    /// Only its link to the leader is down.
    CutOffFromLeader,
    /// It follows, and its syncs do not end.
    DiskHangs,
    /// It follows, and its link has 3 MiB/s.
    SlowLink,
}

/// What clients have seen, as times since the fault began.
#[derive(Debug)]
pub struct Course {
    /// The end of the last push at a healthy node that failed or was late.
    disturbed_until: Duration,
    /// When the sick node was last seen as the leader.
    led_until: Duration,
    /// When its probe last succeeded; `None` if it never failed.
    ready_until: Option<Duration>,
}

impl Sickness {
    /// All of them.
    pub const ALL: [Self; 6] = [
        Self::LeaderNotCalled,
        Self::LeaderSyncsSlowly,
        Self::LeaderDiskHangs,
        Self::CutOffFromLeader,
        Self::DiskHangs,
        Self::SlowLink,
    ];

    /// The speed of a slow link, in bits per second.
    pub const SLOW_LINK: u32 = 8 * (3 << 20);

    /// Makes a node sick for 30 seconds, and returns it. Fails unless the cluster has coped in time.
    pub async fn hold(self, cluster: &Cluster) -> anyhow::Result<(&Node, Course)> {
        let leader = cluster.leader().await?;
        let sick = match self {
            Self::LeaderNotCalled | Self::LeaderSyncsSlowly | Self::LeaderDiskHangs => leader,
            _ => cluster.nodes().iter().find(|node| node.name != leader.name).context("a follower")?,
        };
        let healthy: Vec<&Node> = cluster.nodes().iter().filter(|node| node.name != sick.name).collect();
        let fault: Box<dyn Any + Send> = match self {
            Self::LeaderNotCalled => Box::new(Cut::calls(&healthy, &[sick])?),
            Self::LeaderSyncsSlowly => Box::new(Syncs::slow(sick, Duration::from_millis(800))?),
            Self::LeaderDiskHangs | Self::DiskHangs => Box::new(Syncs::slow(sick, 10 * HELD_FOR)?),
            Self::CutOffFromLeader => Box::new([Cut::calls(&[leader], &[sick])?, Cut::calls(&[sick], &[leader])?]),
            Self::SlowLink => Box::new(Slow::link(sick, Self::SLOW_LINK)?),
        };
        let began = Instant::now();
        let has_other_leader = async || {
            let leads = join_all(healthy.iter().map(|node| cluster.metric(node, "flotilla_raft_is_leader"))).await;
            leads.into_iter().flatten().sum::<f64>() > 0.0
        };
        let probes = |node| sample(began, async move || is_ready(&cluster.client_of(node)).await);
        let (pushes, healthy_probes, sick_probes, leaders) = tokio::join!(
            join_all(
                healthy.iter().map(|node| sample(began, async || serves_promptly(&cluster.client_of(node)).await))
            ),
            join_all(healthy.iter().copied().map(probes)),
            probes(sick),
            sample(began, has_other_leader),
        );
        if self == Self::CutOffFromLeader {
            // Its tags may be old, and containerd does not look at readiness.
            cluster.client_of(sick).get("/v2/any/manifests/latest").await?.expect(&[503])?;
        }
        drop(fault);

        ensure!(last(&healthy_probes.concat(), false).is_none(), "a healthy node was not ready");
        let course = Course {
            disturbed_until: last(&pushes.concat(), false).unwrap_or_default(),
            led_until: last(&leaders, false).unwrap_or_default(),
            ready_until: last(&sick_probes, false).map(|_| last(&sick_probes, true).unwrap_or_default()),
        };
        self.check(&course).with_context(|| format!("{self:?} of {}: {course}", sick.name))?;
        Ok((sick, course))
    }

    fn check(self, course: &Course) -> anyhow::Result<()> {
        let is_disk = matches!(self, Self::LeaderSyncsSlowly | Self::LeaderDiskHangs | Self::DiskHangs);
        let limit = if is_disk { WITHDRAWS_WITHIN } else { WORKS_WITHIN };
        ensure!(course.disturbed_until <= limit, "the healthy nodes made no progress");
        ensure!(course.led_until <= WITHDRAWS_WITHIN, "the sick node has not handed over");
        match self {
            // It withdraws once a read has waited, which depends on the size of its state.
            Self::LeaderSyncsSlowly => {}
            Self::SlowLink => ensure!(course.ready_until.is_none(), "a slow node was not ready"),
            _ => {
                ensure!(course.ready_until.is_some_and(|until| until <= WITHDRAWS_WITHIN), "the sick node stayed ready")
            }
        }
        Ok(())
    }
}

impl fmt::Display for Course {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "pushes elsewhere suffer for {:.1?}; it leads for {:.1?}", self.disturbed_until, self.led_until)?;
        match self.ready_until {
            Some(until) => write!(out, "; it is ready for {until:.1?}"),
            None => write!(out, "; it stays ready"),
        }
    }
}

/// Repeats a test while the fault lasts. Returns each result, with the time at which it was known.
async fn sample(began: Instant, test: impl AsyncFn() -> bool) -> Vec<(Duration, bool)> {
    let mut results = Vec::new();
    while began.elapsed() < HELD_FOR {
        let result = test().await;
        results.push((began.elapsed(), result));
        sleep(PACE).await;
    }
    results
}

fn last(results: &[(Duration, bool)], wanted: bool) -> Option<Duration> {
    results.iter().filter(|(_, result)| *result == wanted).map(|(at, _)| *at).max()
}

async fn is_ready(client: &Client) -> bool {
    client.clone().with_timeout(PROBE_TIMEOUT).get("/readyz").await.is_ok_and(|reply| reply.status == 200)
}

async fn serves_promptly(client: &Client) -> bool {
    let image = Image::random(&mut rand::rng(), &[50_000]);
    let began = Instant::now();
    client.push("sickness", "latest", &image, Way::Put).await.is_ok()
        && client
            .manifest("sickness", "latest")
            .await
            .is_ok_and(|reply| reply.status == 200 && reply.header("warning").is_none())
        && began.elapsed() < PROMPT
}
