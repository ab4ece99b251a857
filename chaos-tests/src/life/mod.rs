//! The whole life of images: generated sequences of pushes, signatures, pulls through the cache, pods, blocks, retention, undos
//! and backups, against real nodes. Features that work alone often fail in pairs, and nobody writes a test for every pair.
//!
//! Trace: `generator` turns a seed into `operation`s → `steps` performs each in the `world`, and shows the `model` the new
//! `inventory` → `rules` compare the states before and after, and `probes` ask further questions → `shrink` shortens a sequence
//! that fails.

mod content;
mod documents;
mod generator;
mod inventory;
mod journal;
mod model;
mod names;
mod observed;
mod operation;
mod probes;
mod remote;
mod rules;
mod shrink;
mod sites;
mod stand_ins;
mod standby;
mod steps;
mod world;

use std::fs;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Error, Result, anyhow};
use futures::{StreamExt as _, stream};

use observed::Life;
use operation::Operation;
use rules::Rule;
pub use sites::{TwoSitesOptions, restores, two_sites};

/// What to run.
#[derive(Clone, Debug, clap::Args)]
pub struct LifeOptions {
    /// Runs the following seeds as well, for this long.
    #[arg(long, default_value_t = 0)]
    pub minutes: u64,
    /// Runs this many seeds, however long they take.
    #[arg(long, conflicts_with = "minutes")]
    pub seeds: Option<u64>,
    /// Leaves this seed out.
    #[arg(long, value_name = "SEED")]
    pub skip: Vec<u64>,
    /// The size of the cluster.
    #[arg(long, default_value_t = 1)]
    pub nodes: usize,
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

/// The cluster that a sequence runs on.
#[derive(Clone, Copy)]
struct Setup {
    nodes: usize,
    /// Whether its clocks can be moved, which needs faketime.
    clocks: bool,
}

/// How a sequence failed.
struct Failure {
    /// The number of steps, including the one that failed.
    steps: usize,
    error: Error,
}

/// Runs generated sequences from this seed on, or the one in a file.
///
/// # Errors
/// A rule is broken. The error contains the shrunk sequence.
pub async fn life(options: &LifeOptions, seed: u64) -> Result<()> {
    let sequences: Box<dyn Iterator<Item = (String, Vec<Operation>)>> = match &options.replay {
        Some(file) => Box::new([read(file)?].into_iter()),
        None => {
            let end = Instant::now() + Duration::from_secs(60 * options.minutes);
            let count = options.seeds.unwrap_or(1);
            let offsets = (0..).take_while(move |offset| *offset < count || Instant::now() < end);
            let seeds = offsets.map(move |offset| seed.wrapping_add(offset));
            Box::new(seeds.filter(|seed| !options.skip.contains(seed)).map(generated))
        }
    };
    run_all(
        sequences,
        options.jobs.get(),
        Setup { nodes: options.nodes, clocks: true },
        Duration::from_secs(options.shrink_seconds),
    )
    .await
}

/// Runs the sequences in `chaos-tests/life`, and those of these seeds, on one node.
pub async fn scenarios_and_seeds(seeds: &[u64]) -> Result<()> {
    let mut sequences: Vec<_> = seeds.iter().copied().map(generated).collect();
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("life"))? {
        sequences.push(read(&entry?.path())?);
    }
    // Sequences often wait for the cache, so three keep two cores busy.
    run_all(sequences.into_iter(), 3, Setup { nodes: 1, clocks: true }, Duration::from_secs(60)).await
}

/// Runs the sequences of these seeds on one node, without the steps that move its clock. That needs no outside program.
pub async fn seeds_in_real_time(seeds: &[u64]) -> Result<()> {
    let mut sequences: Vec<_> = seeds.iter().copied().map(generated).collect();
    for (_, operations) in &mut sequences {
        operations.retain(|operation| !moves_clocks(operation));
    }
    run_all(sequences.into_iter(), 3, Setup { nodes: 1, clocks: false }, Duration::from_secs(60)).await
}

fn moves_clocks(operation: &Operation) -> bool {
    matches!(
        operation,
        Operation::Wait(_) | Operation::Outage(_) | Operation::ResetTime | Operation::Import | Operation::Remote(_)
    )
}

fn generated(seed: u64) -> (String, Vec<Operation>) {
    (format!("seed {seed}"), generator::generate(seed))
}

fn read(file: &Path) -> Result<(String, Vec<Operation>)> {
    let name = file.display().to_string();
    let operations = fs::read_to_string(file).map_err(Error::from).and_then(|text| operation::parse(&text));
    Ok((name.clone(), operations.context(name)?))
}

async fn run_all(
    sequences: impl Iterator<Item = (String, Vec<Operation>)>,
    jobs: usize,
    setup: Setup,
    shrink_for: Duration,
) -> Result<()> {
    let runs = stream::iter(sequences).map(async |(name, operations)| {
        let began = Instant::now();
        let result = run(&operations, setup, true).await;
        println!("{name}: {} after {:.1?}", if result.is_ok() { "passed" } else { "failed" }, began.elapsed());
        result.err().map(|failure| (name, operations, failure))
    });
    let first = Box::pin(runs.buffer_unordered(jobs).filter_map(std::future::ready)).next().await;
    let Some((name, mut operations, Failure { steps, mut error })) = first else { return Ok(()) };
    operations.truncate(steps);
    println!("{name}, step {steps}: {error:#}");
    let rule = error.downcast_ref::<Rule>().copied();
    let shrunk = shrink::shrink(operations, shrink_for, async |fewer| {
        let failure = run(fewer, setup, false).await.err()?;
        (failure.steps > 0 && failure.error.downcast_ref::<Rule>().copied() == rule).then(|| {
            error = failure.error;
            failure.steps
        })
    });
    let text = operation::print(&shrunk.await);
    Err(anyhow!(
        "{name}: {error:#}\nTo repeat it, save these steps in a file for `chaos-tests life --replay`:\n\n{text}"
    ))
}

/// Runs a sequence on a new cluster.
async fn run(operations: &[Operation], setup: Setup, keeps_logs: bool) -> Result<(), Failure> {
    let mut life = Life::start(setup.nodes, setup.clocks).await.map_err(|error| Failure { steps: 0, error })?;
    let mut result = Ok(());
    for operation in operations {
        result = life.step(operation).await.with_context(|| format!("after `{operation}`"));
        if result.is_err() {
            break;
        }
    }
    if result.is_ok() {
        result = probes::audited::check(&mut life).await.context(Rule::Audited);
    }
    if keeps_logs {
        result = life.world.registry.cluster.judged(result);
    }
    result.map_err(|error| Failure { steps: life.steps, error })
}
