//! A planned hand-over and back, while clients push to both sites and pull from them.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::SitePair;
use super::position::{TIMEOUT, caught_up, differences, reaches_state, tags_at};
use crate::checkers::none_of;
use crate::client::{Client, Pushed, Way};
use crate::cluster::Cluster;
use crate::fixture::{flotilla, push_small};
use crate::history::{Action, History, Operation, Outcome, longest_gap};
use crate::image::Image;
use crate::wait::until;
use crate::workload::random;

const REPOSITORY: &str = "prod/switch";

/// The rest after each push and each pull.
const PACE: Duration = Duration::from_millis(100);

/// How many pushes must be acknowledged before and after each hand-over.
const PUSHES: usize = 10;

/// Returns the longer of the two pauses of pushes.
pub(super) async fn there_and_back(sites: &SitePair, seed: u64) -> Result<Duration> {
    let a = sites.a.client();
    let b = sites.b.client();
    let (_, earlier) = push_small(&sites.a, REPOSITORY, "earlier").await?;
    caught_up(&a, &b).await?;
    let load = SwitchLoad { history: History::default(), is_over: Cell::new(false), seed };
    let switches = async {
        load.continues().await?;
        let there = load.hand_over(&sites.a, &sites.b, "from A to B").await?;
        let back = load.hand_over(&sites.b, &sites.a, "from B to A").await?;
        load.is_over.set(true);
        Ok(there.max(back))
    };
    // Each site gets pushes all the time, so one that accepts a push too early or too late loses it.
    let (pause, ..) = tokio::try_join!(switches, load.push(&a, 0), load.push(&b, 1), load.pull([&a, &b], &earlier))?;

    caught_up(&a, &b).await?;
    let acknowledged = load.acknowledged(Duration::ZERO);
    for Operation { repository, tag, digest, .. } in acknowledged.iter().cloned() {
        let pushed = Pushed { repository, tag, digest: digest.context("a push has a digest")? };
        tokio::try_join!(a.verify(&pushed), b.verify(&pushed)).context("an acknowledged push is lost")?;
    }
    let differing = differences(&tags_at(&a, None).await?, &tags_at(&b, None).await?);
    none_of("tag that differs after the hand-overs", &differing)?;
    println!("both sites have all {} acknowledged pushes, and no pull has failed", acknowledged.len());
    Ok(pause)
}

struct SwitchLoad {
    history: History,
    is_over: Cell<bool>,
    seed: u64,
}

impl SwitchLoad {
    async fn hand_over(&self, from: &Cluster, to: &Cluster, direction: &str) -> Result<Duration> {
        let began = self.history.now();
        let (is_done, output) = flotilla(&["follow", "hand-over", "--url", &from.urls().join(",")]).await?;
        ensure!(is_done, "the hand-over {direction} fails: {output}");
        let took = self.history.now() - began;
        reaches_state(&to.client(), "leading").await?;
        reaches_state(&from.client(), "following").await?;
        self.continues().await?;
        let pause = longest_gap(&self.acknowledged(Duration::ZERO), began, self.history.now());
        println!("the hand-over {direction} takes {took:.2?}, and pauses pushes for {pause:.2?}");
        Ok(pause)
    }

    async fn continues(&self) -> Result<()> {
        let since = self.history.now();
        until(TIMEOUT, "pushes continue", async || (self.acknowledged(since).len() >= PUSHES).then_some(())).await
    }

    fn acknowledged(&self, since: Duration) -> Vec<Operation> {
        self.history.acknowledged(since, self.history.now())
    }

    async fn push(&self, site: &Client, worker: u64) -> Result<()> {
        let mut random = random(self.seed, 4, worker);
        for number in (0..).take_while(|_| !self.is_over.get()) {
            let start = self.history.now();
            match site.push(REPOSITORY, &format!("w{worker}-{number}"), &Image::mixed(&mut random), Way::Put).await {
                Ok(Pushed { repository, tag, digest }) => self.history.record(Operation {
                    action: Action::Put,
                    repository,
                    tag,
                    digest: Some(digest),
                    node: "any".to_owned(),
                    start,
                    end: self.history.now(),
                    outcome: Outcome::Ok,
                }),
                Err(error) => ensure!(matches!(error.status(), Some(403 | 503)), "expected 403 or 503: {error}"),
            }
            tokio::time::sleep(PACE).await;
        }
        Ok(())
    }

    async fn pull(&self, sites: [&Client; 2], image: &Pushed) -> Result<()> {
        for site in sites.iter().cycle().take_while(|_| !self.is_over.get()) {
            site.verify(image).await.context("a pull fails during a hand-over")?;
            tokio::time::sleep(PACE).await;
        }
        Ok(())
    }
}
