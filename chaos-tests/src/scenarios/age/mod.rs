//! A node and its follower age under a steady load: their threads, open files, memory and disk must level off.

mod footprint;
mod sites;
mod verdict;
mod work;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tokio::time::MissedTickBehavior;

use super::MIB;
use crate::cluster::{Cluster, Options};
use footprint::Footprint;
use sites::{AgingSites, BUILDERS, ROUND_EVERY};
use verdict::{LAST_THIRD, PERIODS};
use work::{SNAPSHOT_ENTRIES, WorkDone};

/// In a shorter run, a healthy node still grows in the last third.
const JUDGED_FROM: Duration = Duration::from_secs(30 * 60);

/// In a shorter run, the first files are deleted too late to be counted.
const DURATION_MIN: Duration = Duration::from_secs(5 * 60);

const SAMPLE_EVERY: Duration = Duration::from_secs(5);

/// What was measured in one of the [`PERIODS`].
struct AgePeriod {
    source: Footprint,
    follower: Footprint,
    /// From the start of the load to the end of the period.
    work: WorkDone,
}

/// Keeps a node busy with pushes, retention, logins, a hook, a follower and frequent snapshots.
///
/// # Errors
/// A request fails, too little work was done, or one of the two nodes grows in the last third of the time.
pub async fn age(duration: Duration, seed: u64) -> Result<()> {
    ensure!(duration >= DURATION_MIN, "the duration must be at least {}", humantime::format_duration(DURATION_MIN));
    let secrets = tempfile::tempdir()?;
    let snapshot_entries = SNAPSHOT_ENTRIES.to_string();
    let options = Options::with_args([
        "--secrets-dir",
        secrets.path().to_str().context("a path")?,
        "--raft-snapshot-every",
        snapshot_entries.as_str(),
        "--raft-keep",
        "500",
        "--audit-max-size",
        "4MiB",
    ]);
    let source = Cluster::start(Options { nodes: 1, auth: true, ..options.clone() }).await?;
    let follower = Cluster::start(Options { nodes: 1, ..options }).await?;
    let result = match AgingSites::connect(&source, &follower, secrets.path()).await {
        Ok(sites) => run(&sites, duration, seed).await,
        Err(error) => Err(error),
    };
    source.judged(follower.judged(result))
}

async fn run(sites: &AgingSites<'_>, duration: Duration, seed: u64) -> Result<()> {
    let periods = tokio::select! {
        periods = push_and_measure(sites, duration, seed) => periods?,
        error = sites.keep_cleaning() => return Err(error),
    };

    let before = &periods[LAST_THIRD - 1].work;
    let after = &periods[PERIODS - 1].work;
    let planned_pushes = (duration / 3).div_duration_f64(ROUND_EVERY) as u64 * BUILDERS;
    work::check_last_third(before, after, planned_pushes)?;
    if duration < JUDGED_FROM {
        println!("growth is not judged in a run of less than {}", humantime::format_duration(JUDGED_FROM));
        return Ok(());
    }
    work::check_old_enough(before)?;

    let source: Vec<_> = periods.iter().map(|period| period.source).collect();
    let follower: Vec<_> = periods.iter().map(|period| period.follower).collect();
    verdict::check_levelled_off(&source).context("the source grows in the last third")?;
    verdict::check_levelled_off(&follower).context("the follower grows in the last third")
}

/// Pushes at a fixed rate, and prints a line for each period.
async fn push_and_measure(sites: &AgingSites<'_>, duration: Duration, seed: u64) -> Result<Vec<AgePeriod>> {
    let columns = "entries  threads  files  memory MiB  disk MiB";
    println!("{:14} | {:45} | follower", "", "source");
    println!("minute  pushes | {columns} | {columns}");

    let began = Instant::now();
    let mut rounds = tokio::time::interval(ROUND_EVERY);
    // Catching up after a stall would be a peak of load, and sled's files never shrink after one.
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut round = 0;
    let mut periods = Vec::new();
    for number in 1..=PERIODS {
        let end = began + duration.mul_f64(number as f64 / PERIODS as f64);
        let mut next_sample = Instant::now();
        let mut source = Vec::new();
        let mut follower = Vec::new();
        let newest = loop {
            rounds.tick().await;
            // Before a round, the fewest connections and files are open.
            if Instant::now() >= next_sample {
                next_sample += SAMPLE_EVERY;
                source.push(Footprint::measure(sites.source.node(0))?);
                follower.push(Footprint::measure(sites.follower.node(0))?);
            }
            let pushed = sites.push_round(round, seed).await?;
            round += 1;
            if Instant::now() >= end {
                break pushed;
            }
        };
        sites.wait_for_follower(&newest).await?;

        let period = AgePeriod {
            source: verdict::typical(&source),
            follower: verdict::typical(&follower),
            work: sites.work_done().await?,
        };
        println!(
            "{:6.1}  {:6} | {} | {}",
            began.elapsed().as_secs_f64() / 60.0,
            period.work.pushes,
            cells(period.work.source.entries, &period.source),
            cells(period.work.follower.entries, &period.follower),
        );
        periods.push(period);
    }
    Ok(periods)
}

fn cells(entries: u64, footprint: &Footprint) -> String {
    let Footprint { threads, open_files, memory_bytes, disk_bytes } = footprint;
    format!("{entries:7}  {threads:7}  {open_files:5}  {:10}  {:8}", memory_bytes / MIB, disk_bytes / MIB)
}
