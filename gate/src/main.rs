//! `gate`: the command behind `make gate`. It works on the clone that contains the current folder.

use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use gate::checkout::Checkout;
use gate::record::{Entry, Record};
use gate::steps::{Step, Steps};
use gate::{releases, run};

/// Runs the checks that a release must pass, and keeps their record in gate/records
#[derive(Debug, Parser)]
enum GateCommand {
    /// Run the steps that are due. Exits with 1 if one has failed, or cannot run on this machine
    Run(run::Selection),
    /// Show the result of each step
    Status,
    /// Release without a step, or without one seed of a search
    Waive {
        /// The name of the step
        step: String,
        /// Only waive this seed; the step runs again without it
        #[arg(long)]
        seed: Option<u64>,
        /// What was not shown, and why that is acceptable. The manual shows this to users
        #[arg(long)]
        reason: String,
    },
    /// Withdraw the waivers of a step, so that it runs again in full
    Unwaive {
        /// The name of the step
        step: String,
    },
    /// Check that the last commit may be tagged: it has a complete record for its sources
    Check,
}

fn main() -> ExitCode {
    let command = GateCommand::parse();
    match Checkout::current().and_then(|checkout| execute(command, &checkout)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(2)
        }
    }
}

fn execute(command: GateCommand, checkout: &Checkout) -> Result<bool> {
    match command {
        GateCommand::Run(selection) => return run::run(checkout, &selection),
        GateCommand::Status => status(checkout)?,
        GateCommand::Waive { step, seed, reason } => {
            change(checkout, &step, |entry, step| entry.waive(step, seed, &reason))?;
        }
        GateCommand::Unwaive { step } => change(checkout, &step, |entry, _| entry.unwaive())?,
        GateCommand::Check => {
            releases::check_candidate(checkout)?;
            println!("The record is complete, and is for these sources.");
        }
    }
    Ok(true)
}

fn status(checkout: &Checkout) -> Result<()> {
    let steps = Steps::read(checkout)?;
    let record = Record::current(checkout, &steps)?;
    println!("{:<32} {:<4} {:<6} {:>7} {:>15}  COMMIT", "STEP", "CORE", "RESULT", "SECONDS", "FAILED ATTEMPTS");
    for (name, entry) in &record.steps {
        let core = if entry.core { "yes" } else { "" };
        let seconds = entry.seconds.map(|seconds| seconds.to_string()).unwrap_or_default();
        let commit = entry.commit.as_deref().unwrap_or_default();
        println!("{name:<32} {core:<4} {:<6} {seconds:>7} {:>15}  {commit}", entry.result, entry.failed_attempts);
    }
    run::print_summary(&record, &steps);
    Ok(())
}

/// Changes the entry of a step, which may no longer be listed.
fn change(checkout: &Checkout, name: &str, edit: impl FnOnce(&mut Entry, Option<&Step>) -> Result<()>) -> Result<()> {
    let _lock = checkout.lock()?;
    let steps = Steps::read(checkout)?;
    let mut record = Record::current(checkout, &steps)?;
    edit(record.entry(name)?, steps.get(name))?;
    run::save(checkout, &record)?;
    run::print_summary(&record, &steps);
    Ok(())
}
