//! Runs many plans, and makes those that fail smaller.
//!
//! Each run has a process of its own: tokio and the standard library keep random numbers in statics, so a second run in
//! the same process would depend on the first.

use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::checkers::Violation;
use crate::generate;
use crate::plan::Plan;
use crate::summary::{Summary, Totals};

/// A run takes a few seconds at most. One that takes this long is in a loop in which no simulated time passes.
const RUN_LIMIT: Duration = Duration::from_secs(300);

/// How often a long search prints its totals.
const REPORT_EACH: Duration = Duration::from_secs(60);

/// Which seeds to run.
#[derive(clap::Args)]
pub(crate) struct Search {
    /// The first seed [default: a new one each time]
    #[arg(long)]
    from: Option<u64>,
    /// Stop after this many seeds
    #[arg(long)]
    seeds: Option<u64>,
    /// Leave this seed out
    #[arg(long, value_name = "SEED")]
    skip: Vec<u64>,
    /// Stop after this many minutes
    #[arg(long)]
    minutes: Option<u64>,
    /// Run each seed twice, and compare the histories
    #[arg(long)]
    twice: bool,
    /// Go on after a seed has failed, and only list the failures
    #[arg(long)]
    keep_going: bool,
    /// Stop at the first failure without shrinking it
    #[arg(long)]
    no_shrink: bool,
}

impl Search {
    /// Runs seeds on all processors. Returns whether all of them have passed.
    pub(crate) fn run(&self) -> Result<bool> {
        let from = self.from.unwrap_or_else(|| std::time::UNIX_EPOCH.elapsed().map_or(0, |now| now.as_millis() as u64));
        println!("Seeds from {from} on.");
        let began = Instant::now();
        let taken = AtomicU64::new(0);
        let stop = AtomicBool::new(false);
        let next_seed = || {
            let count = taken.fetch_add(1, Ordering::Relaxed);
            let minutes = began.elapsed().as_secs() / 60;
            let is_left =
                self.seeds.is_none_or(|limit| count < limit) && self.minutes.is_none_or(|limit| minutes < limit);
            (is_left && !stop.load(Ordering::Relaxed)).then(|| from.wrapping_add(count))
        };
        let mut totals = Totals::default();
        let mut reported = Instant::now();
        std::thread::scope(|scope| {
            let (results, finished) = mpsc::sync_channel(0);
            for results in vec![results; std::thread::available_parallelism().map_or(1, usize::from)] {
                scope.spawn(move || {
                    let mut seeds = std::iter::from_fn(next_seed).filter(|seed| !self.skip.contains(seed));
                    seeds.try_for_each(|seed| results.send((seed, self.one(seed))).ok())
                });
            }
            for (seed, summary) in finished {
                totals.add(seed, summary?);
                stop.store(!self.keep_going && !totals.failed.is_empty(), Ordering::Relaxed);
                if reported.elapsed() > REPORT_EACH {
                    println!("{totals}");
                    reported = Instant::now();
                }
            }
            anyhow::Ok(())
        })?;
        println!("{totals}");
        if let Some(seed) = totals.failed.values().flatten().min().filter(|_| !self.keep_going && !self.no_shrink) {
            explain(generate::plan(*seed))?;
        }
        Ok(totals.failed.is_empty())
    }

    fn one(&self, seed: u64) -> Result<Summary> {
        let plan = generate::plan(seed);
        let mut summary = summary_of(&plan)?;
        if self.twice && summary_of(&plan)?.fingerprint != summary.fingerprint {
            summary.violation =
                Some(Violation { rule: "one seed, one history".into(), detail: String::new(), at_ms: 0 });
        }
        Ok(summary)
    }
}

/// Removes faults from a plan as long as it still breaks the same rule. Prints the history, and then the plan. Returns
/// whether the plan passes.
pub(crate) fn explain(mut plan: Plan) -> Result<bool> {
    let Some(Violation { rule, .. }) = summary_of(&plan)?.violation else {
        println!("Seed {} breaks no rule when it is run once.", plan.seed);
        return Ok(true);
    };
    println!("Seed {} breaks «{rule}». Removing as many of its {} faults as possible.", plan.seed, plan.faults.len());
    let breaks = |plan: &Plan| anyhow::Ok(summary_of(plan)?.violation.is_some_and(|found| found.rule == rule));
    let mut faults = usize::MAX;
    while std::mem::replace(&mut faults, plan.faults.len()) > faults {
        // From the end, because that changes nothing of what happens before.
        for at in (0..plan.faults.len()).rev() {
            let mut smaller = plan.clone();
            smaller.faults.remove(at);
            if breaks(&smaller)? {
                plan = smaller;
            }
        }
    }
    print!("{}", output_of(&plan, &[])?.unwrap_or_else(|reason| reason));
    println!("\nSave these lines as a scenario, and repeat it with `simulation run FILE`:\n\n# {rule}\n{plan}");
    Ok(false)
}

/// Runs a plan in a process of its own.
pub(crate) fn summary_of(plan: &Plan) -> Result<Summary> {
    match output_of(plan, &["--summary"])? {
        Ok(json) => serde_json::from_str(&json).context("the summary of a run"),
        Err(reason) => Ok(Summary::aborted(reason)),
    }
}

/// What a run prints, or why it did not come to its end.
fn output_of(plan: &Plan, options: &[&str]) -> Result<Result<String, String>> {
    let mut command = Command::new(std::env::current_exe()?);
    let mut child = command.args(["run", "-"]).args(options).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    child.stdin.take().context("no pipe")?.write_all(plan.to_string().as_bytes())?;
    let mut pipe = child.stdout.take().context("no pipe")?;
    let (done, output) = mpsc::sync_channel(1);
    std::thread::spawn(move || {
        let mut text = String::new();
        done.send(pipe.read_to_string(&mut text).map(|_| text))
    });
    let Ok(output) = output.recv_timeout(RUN_LIMIT) else {
        child.kill()?;
        child.wait()?;
        return Ok(Err(format!("the run has not ended after {} s", RUN_LIMIT.as_secs())));
    };
    let status = child.wait()?;
    Ok(if matches!(status.code(), Some(0 | 1)) { Ok(output?) } else { Err(format!("the run has ended with {status}")) })
}
