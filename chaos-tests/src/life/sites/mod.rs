//! The life of two sites: generated sequences of pushes, switches, restores, changes of accounts and faults, against real nodes.
//!
//! Trace: `step` turns a seed into steps → `actions` performs each on the `pair`, whose `site`s ask each other through a `link` →
//! `rules` check what must hold at any time, and `settle` what must hold once the faults have ended.

mod actions;
mod documents;
mod link;
mod pair;
mod restore_step;
mod restores;
mod rules;
mod settle;
mod site;
mod step;

use std::fmt::Display;
use std::fs;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Error, Result, anyhow};
use futures::{StreamExt as _, stream};

use super::{Failure, shrink};
use pair::Pair;
use rules::SiteRule;
use step::SiteStep;

/// What to run.
#[derive(Clone, Debug, clap::Args)]
pub struct TwoSitesOptions {
    /// Runs the following seeds as well, for this long.
    #[arg(long, default_value_t = 0)]
    pub minutes: u64,
    /// Runs this many seeds, however long they take.
    #[arg(long, conflicts_with = "minutes")]
    pub seeds: Option<u64>,
    /// Leaves this seed out.
    #[arg(long, value_name = "SEED")]
    pub skip: Vec<u64>,
    /// How many sequences run at the same time.
    #[arg(long, default_value = "1")]
    pub jobs: NonZeroUsize,
    /// Runs the sequence in this file instead of a generated one.
    #[arg(long, value_name = "FILE")]
    pub replay: Option<PathBuf>,
    /// How long to look for a shorter sequence after a failure.
    #[arg(long, default_value_t = 300)]
    pub shrink_seconds: u64,
}

/// Runs generated sequences from this seed on, or the one in a file.
///
/// # Errors
/// A rule is broken. The error contains the shrunk sequence.
pub async fn two_sites(options: &TwoSitesOptions, seed: u64) -> Result<()> {
    search("two-sites", options, sequences(options, seed, step::generate)?, &run).await
}

/// The same for sequences in which a site is lost and restored. Odd seeds have a second site.
///
/// # Errors
/// A rule is broken. The error contains the shrunk sequence.
pub async fn restores(options: &TwoSitesOptions, seed: u64) -> Result<()> {
    search("restores", options, sequences(options, seed, restore_step::generate)?, &restores::run).await
}

/// Runs sequences until one fails, and shrinks that.
async fn search<Step: Clone + Display>(
    command: &str,
    options: &TwoSitesOptions,
    sequences: Sequences<'_, Step>,
    run: &impl AsyncFn(&[Step], bool) -> Result<(), Failure>,
) -> Result<()> {
    let runs = stream::iter(sequences).map(|(name, steps)| async move {
        let began = Instant::now();
        let result = run(&steps, true).await;
        println!("{name}: {} after {:.1?}", if result.is_ok() { "passed" } else { "failed" }, began.elapsed());
        result.err().map(|failure| (name, steps, failure))
    });
    let first = Box::pin(runs.buffer_unordered(options.jobs.get()).filter_map(std::future::ready)).next().await;
    let Some((name, mut steps, Failure { steps: count, mut error })) = first else { return Ok(()) };
    steps.truncate(count);
    println!("{name}, step {count}: {error:#}");
    let rule = error.downcast_ref::<SiteRule>().copied();
    let shrunk = shrink::shrink(steps, Duration::from_secs(options.shrink_seconds), async |fewer| {
        let failure = run(fewer, false).await.err()?;
        if failure.steps == 0 || failure.error.downcast_ref::<SiteRule>().copied() != rule {
            return None;
        }
        error = failure.error;
        Some(failure.steps)
    });
    let text = String::from_iter(shrunk.await.iter().map(|step| format!("{step}\n")));
    Err(anyhow!(
        "{name}: {error:#}\nTo repeat it, save these steps in a file for `chaos-tests {command} --replay`:\n\n{text}"
    ))
}

/// Sequences with their names.
type Sequences<'a, Step> = Box<dyn Iterator<Item = (String, Vec<Step>)> + 'a>;

fn sequences<Step: FromStr<Err = Error> + 'static>(
    options: &TwoSitesOptions,
    seed: u64,
    generate: fn(u64) -> Vec<Step>,
) -> Result<Sequences<'_, Step>> {
    if let Some(file) = &options.replay {
        let name = file.display().to_string();
        let text = fs::read_to_string(file).with_context(|| name.clone())?;
        let steps = text.lines().filter(|line| !line.trim().is_empty()).map(str::parse).collect::<Result<_>>()?;
        return Ok(Box::new([(name, steps)].into_iter()));
    }
    let end = Instant::now() + Duration::from_secs(60 * options.minutes);
    let count = options.seeds.unwrap_or(1);
    let offsets = (0..).take_while(move |offset| *offset < count || Instant::now() < end);
    let seeds = offsets.map(move |offset| seed.wrapping_add(offset)).filter(|seed| !options.skip.contains(seed));
    Ok(Box::new(seeds.map(move |seed| (format!("seed {seed}"), generate(seed)))))
}

/// Runs a sequence on two new sites.
async fn run(steps: &[SiteStep], keeps_logs: bool) -> Result<(), Failure> {
    let mut pair = Pair::start().await.map_err(|error| Failure { steps: 0, error })?;
    let mut done = 0;
    let mut result = Ok(());
    for step in steps {
        done += 1;
        let checked = async {
            pair.perform(*step).await?;
            pair.check().await
        };
        result = checked.await.with_context(|| format!("after `{step}`"));
        if result.is_err() {
            break;
        }
    }
    if keeps_logs {
        for site in &pair.sites {
            result = site.cluster.judged(result);
        }
    }
    result.map_err(|error| Failure { steps: done, error })
}
