//! Whole clusters of `raft/` in one thread, with simulated clocks, networks and disks. One seed always gives the same
//! history (docs/adr/0015).
//!
//! A seed becomes a [`plan`]. The [`world`] runs it and records a [`history`], which the [`checkers`] read.
//!
//! This crate never reads a real clock, starts a thread or opens a file while a plan runs.

mod checkers;
mod clients;
mod confirmations;
mod disk;
mod dns;
mod generate;
mod history;
mod host;
mod logs;
mod network;
mod node;
mod plan;
mod planted;
mod power;
mod process;
mod random;
mod search;
mod sick;
mod summary;
mod world;

use std::io::{self, Write};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Parser;

use crate::history::{Event, History};
use crate::plan::Plan;
use crate::summary::Summary;

/// Runs clusters with simulated time and faults, and checks what they promise. Exits with 1 if a promise is broken
#[derive(Parser)]
enum Command {
    /// Run one seed after the other until one fails, then shrink it
    Search(search::Search),
    /// Print the history of one run
    Run {
        /// A seed, a file with a scenario, or - for standard input
        plan: String,
        /// Also print each revision that a node applies, and what follows a broken promise
        #[arg(long)]
        verbose: bool,
        /// Only print the result, as JSON
        #[arg(long)]
        summary: bool,
    },
    /// Remove faults from a failing run as long as it still fails, and print what is left
    Shrink {
        /// A seed, a file with a scenario, or - for standard input
        plan: String,
    },
    /// Print the plan of a seed, in the form of a scenario
    Plan { seed: u64 },
    /// Hold each one-way cut and each fault of a disk for 30 seconds, and check that the healthy nodes keep working
    Sick {
        #[arg(long, default_value_t = 0)]
        seed: u64,
    },
    /// Check that the search finds each planted bug. Needs a build with `--features planted-bugs`
    Planted,
}

fn main() -> ExitCode {
    let passed = match Command::parse() {
        Command::Search(search) => search.run(),
        Command::Run { plan, verbose, summary } => read(&plan).and_then(|plan| run(&plan, verbose, summary)),
        Command::Sick { seed } => sick::run_all(seed),
        Command::Planted => planted::find_all(),
        Command::Shrink { plan } => read(&plan).and_then(search::explain),
        Command::Plan { seed } => write!(io::stdout(), "{}", generate::plan(seed)).map(|()| true).map_err(Into::into),
    };
    match passed {
        Ok(passed) => ExitCode::from(u8::from(!passed)),
        Err(problem) => {
            eprintln!("error: {problem:#}");
            ExitCode::from(2)
        }
    }
}

fn read(plan: &str) -> Result<Plan> {
    if let Ok(seed) = plan.parse() {
        return Ok(generate::plan(seed));
    }
    let text = if plan == "-" { io::read_to_string(io::stdin()) } else { std::fs::read_to_string(plan) };
    text.with_context(|| format!("cannot read {plan}"))?.parse().with_context(|| plan.to_owned())
}

fn run(plan: &Plan, verbose: bool, only_summary: bool) -> Result<bool> {
    let history = History::default();
    random::seed_process(plan.seed);
    logs::capture(&history);
    // A new thread has not drawn any random numbers yet, whatever this one did to read its arguments.
    let ended = std::thread::scope(|scope| scope.spawn(|| world::run(plan, &history)).join());
    anyhow::ensure!(ended.is_ok(), "the simulation has panicked");
    let mut out = io::BufWriter::new(io::stdout());
    history.read(|events| {
        let summary = Summary::of(events);
        if only_summary {
            serde_json::to_writer(&mut out, &summary)?;
        } else {
            let end_ms = summary.violation.as_ref().map_or(u64::MAX, |violation| violation.at_ms);
            // What was applied last may be what broke the promise.
            let matters = |at_ms: u64, event: &Event| {
                at_ms == end_ms || (at_ms < end_ms && !matches!(event, Event::Applied { .. }))
            };
            for (at_ms, event) in events.iter().filter(|(at_ms, event)| verbose || matters(*at_ms, event)) {
                writeln!(out, "{:>4}.{:03}  {event}", at_ms / 1000, at_ms % 1000)?;
            }
            match &summary.violation {
                Some(violation) => writeln!(out, "BROKEN: {}: {}", violation.rule, violation.detail)?,
                None => writeln!(out, "No promise is broken.")?,
            }
        }
        out.flush()?;
        Ok(summary.violation.is_none())
    })
}
