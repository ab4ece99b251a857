//! Two sites, of which one follows the other: over a bad link, and through the runbook for the loss of a site.

mod faults;
mod judges;
mod link;
mod position;
mod promise;
mod releases;
mod runbook;
mod switch;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::median;
use crate::checkers::none_of;
use crate::client::Way;
use crate::cluster::Cluster;
use crate::image::Image;
use crate::wait::until_ok;
use crate::workload::random;
use judges::OutsideJudges;
use link::{LinkEnd, SlowLink};
use position::{TIMEOUT, caught_up, differences, reaches_state, tags_at};
use promise::PromiseWatch;
use releases::ReleaseStream;

pub use runbook::site_loss;

/// How long a small push may take to arrive over an idle link, and how many are measured.
const ARRIVAL_MAX: Duration = Duration::from_secs(2);
const ARRIVALS: usize = 10;

/// How long a hand-over may pause pushes.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Two clusters, of which `b` follows `a`.
struct SitePair {
    a: Cluster,
    b: Cluster,
    link: SlowLink,
}

/// Injects faults for `duration`, and each kind at least once. Then measures small pushes and hand-overs. Needs
/// namespaces of its own.
///
/// # Errors
/// The follower broke its promise, fetched too much or was too slow, or a hand-over lost a push.
pub async fn second_site(duration: Duration, seed: u64) -> Result<()> {
    let judges = OutsideJudges::find().await?;
    let link = SlowLink::lay()?;
    let (a, b) = tokio::try_join!(LinkEnd::A.start_cluster(), LinkEnd::B.start_cluster())?;
    let sites = SitePair { a, b, link };
    let result = run(&sites, &judges, duration, seed).await;
    sites.a.judged(sites.b.judged(result))
}

async fn run(sites: &SitePair, judges: &OutsideJudges, duration: Duration, seed: u64) -> Result<()> {
    let a = sites.a.client();
    let b = sites.b.client();
    let releases = ReleaseStream::new(&sites.a, judges, seed);
    // The first comparison must have something to copy.
    releases.round(0).await?;
    b.apply(&LinkEnd::A.follow_document(&sites.a).await?).await?;

    let watch = PromiseWatch::new(sites);
    let faults = async {
        faults::inject(sites, &releases, &watch, duration).await?;
        releases.stop();
        Ok(())
    };
    let load = async {
        tokio::try_join!(releases.run(), faults)?;
        caught_up(&a, &b).await
    };
    watch.during(load).await?;
    println!("in all: {}", faults::traffic(sites.link.sent_bytes()?, releases.content_bytes()));
    let tags = tags_at(&a, None).await?;
    none_of("tag that differs at the end", &differences(&tags, &tags_at(&b, None).await?))?;
    judges.judge(&sites.b, &tags).await?;

    let arrival = slowest_arrival(sites, seed).await?;
    a.apply(&LinkEnd::B.follow_document(&sites.b).await?).await?;
    reaches_state(&a, "leading").await?;
    let pause = switch::there_and_back(sites, seed).await?;
    ensure!(arrival < ARRIVAL_MAX, "a small push took {arrival:.2?} to arrive, and the limit is {ARRIVAL_MAX:?}");
    ensure!(pause < PAUSE_MAX, "a hand-over paused pushes for {pause:.2?}, and the limit is {PAUSE_MAX:?}");
    Ok(())
}

/// Measures from the acknowledgement at the source until the follower serves the tag.
async fn slowest_arrival(sites: &SitePair, seed: u64) -> Result<Duration> {
    let a = sites.a.client();
    let b = sites.b.client();
    let mut random = random(seed, 3, 0);
    let mut times = Vec::new();
    for number in 0..ARRIVALS {
        let pushed = a.push("prod/idle", &format!("v{number}"), &Image::mixed(&mut random), Way::Post).await?;
        let began = Instant::now();
        let served = async || Ok(b.pull_manifest(&pushed.repository, &pushed.tag, &pushed.digest).await?);
        until_ok(TIMEOUT, "a small push arrives", served).await?;
        times.push(began.elapsed());
        b.verify(&pushed).await?;
    }
    let slowest = times.iter().max().copied().unwrap_or_default();
    println!("{ARRIVALS} small pushes arrive over the idle link: median {:.2?}, slowest {slowest:.2?}", median(&times));
    Ok(slowest)
}
