//! Clients that push and pull through the Service, and the check that nothing they pushed is lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use tokio::task::JoinHandle;

use super::SOON;
use super::installation::{Installation, Login};
use crate::checkers::{lost_pushes, none_of};
use crate::client::{Client, Pushed};
use crate::history::{History, longest_gap};
use crate::wait::{until, with_retries};
use crate::workload::{Pushes, until_served_by};

const WORKERS: usize = 2;

/// Between two pushes of a worker, and between two pulls.
const PACE: Duration = Duration::from_millis(250);

/// Pushes that must succeed after each step.
const CONTINUED: usize = 10;

/// How often a pull is tried. containerd tries each node once.
const ATTEMPTS: usize = 3;

/// Pushes, and pulls of what was pushed last. No pull may fail.
pub(super) struct Load {
    history: Arc<History>,
    pushes: Pushes,
    is_over: Arc<AtomicBool>,
    puller: JoinHandle<anyhow::Result<(u64, u64)>>,
}

impl Load {
    pub(super) async fn start(on: &Installation, login: &Login) -> anyhow::Result<Self> {
        Self::start_named(on, login, "pods").await
    }

    /// With repositories that no load of another name uses.
    pub(super) async fn start_named(on: &Installation, login: &Login, name: &str) -> anyhow::Result<Self> {
        let history = Arc::default();
        let is_over = Arc::default();
        let pushes = Pushes::by((0..WORKERS).map(|_| login.client.clone()), &history, on.seed, name, PACE);
        let puller = tokio::spawn(pull_all(login.client.clone(), Arc::clone(&history), Arc::clone(&is_over)));
        let load = Self { history, pushes, is_over, puller };
        load.pushes_continue().await?;
        Ok(load)
    }

    /// Runs a step, after which pushes must continue. Prints how long they had to wait.
    pub(super) async fn during(
        &self,
        what: &str,
        step: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let began = Instant::now();
        let from = self.history.now();
        step.await.context(what.to_owned())?;
        self.pushes_continue().await.context(what.to_owned())?;
        let gap = longest_gap(&self.history.snapshot(), from, self.history.now());
        println!("{what} ({:.1} s); longest gap between pushes: {gap:.2?}", began.elapsed().as_secs_f64());
        Ok(())
    }

    /// Waits until pushes succeed that began after this call.
    pub(super) async fn pushes_continue(&self) -> anyhow::Result<()> {
        let began = self.history.now();
        with_retries(SOON, "pushes continue", async || {
            let pushed = self.history.acknowledged(began, Duration::MAX);
            let count = pushed.iter().filter(|put| put.start >= began).count();
            ensure!(count >= CONTINUED, "only {count} succeeded");
            Ok(())
        })
        .await
    }

    /// Before a fault that no pull can survive.
    pub(super) async fn stop_pulls(&self) -> anyhow::Result<()> {
        self.is_over.store(true, Ordering::Relaxed);
        until(SOON, "the last pull ends", async || self.puller.is_finished().then_some(())).await
    }

    /// Stops the clients. Fails if a pull has.
    pub(super) async fn end(self) -> anyhow::Result<Acknowledged> {
        self.stop_pulls().await?;
        println!("pushes that failed, by kind: {:?}", self.pushes.end().await?);
        let (pulled, repeated) = self.puller.await??;
        ensure!(pulled > 0, "nothing was pulled");
        println!("{pulled} pulls, none failed; {repeated} needed more than one attempt");
        Ok(Acknowledged(self.history))
    }
}

/// What the clients were promised.
pub(super) struct Acknowledged(Arc<History>);

impl Acknowledged {
    /// Each pod serves every image whose push was acknowledged.
    pub(super) async fn is_on_every_pod(&self, on: &Installation, login: &Login) -> anyhow::Result<()> {
        let mut pods = Vec::new();
        for pod in on.pods(login.release).await? {
            let name = pod["metadata"]["name"].as_str().context("a name")?;
            pods.push((name.to_owned(), login.at(&pod["status"]["podIP"])?));
        }
        ensure!(!pods.is_empty(), "there are no pods");
        let names: Vec<String> = pods.iter().map(|(name, _)| name.clone()).collect();
        let healed = self.0.now();
        let kept = self.0.acknowledged(Duration::ZERO, healed);
        let served = until_served_by(&pods, &self.0, &kept, SOON).await;
        none_of("acknowledged push lost", &lost_pushes(&self.0.snapshot(), healed, &names))?;
        served?;
        println!("{} acknowledged pushes on each of {} pods", kept.len(), pods.len());
        Ok(())
    }
}

/// Returns how many pulls succeeded, and how many of them not at once.
async fn pull_all(client: Client, history: Arc<History>, is_over: Arc<AtomicBool>) -> anyhow::Result<(u64, u64)> {
    let mut pulled = 0;
    let mut repeated = 0;
    while !is_over.load(Ordering::Relaxed) {
        if let Some(put) = history.acknowledged(Duration::ZERO, Duration::MAX).pop() {
            let wanted = Pushed { repository: put.repository, tag: put.tag, digest: put.digest.unwrap_or_default() };
            repeated += u64::from(pull(&client, &wanted).await? > 0);
            pulled += 1;
        }
        tokio::time::sleep(PACE).await;
    }
    Ok((pulled, repeated))
}

/// Returns how many attempts failed.
async fn pull(client: &Client, wanted: &Pushed) -> anyhow::Result<usize> {
    let mut problems = Vec::new();
    while problems.len() < ATTEMPTS {
        match client.verify(wanted).await {
            Ok(()) => return Ok(problems.len()),
            Err(problem) => problems.push(problem.to_string()),
        }
    }
    bail!("{}:{} cannot be pulled: {}", wanted.repository, wanted.tag, problems.join("; "))
}
