//! Runs the steps that are due, and saves the record after each.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::checkout::Checkout;
use crate::record::{Entry, Outcome, Record};
use crate::shell::{Exit, Script};
use crate::steps::{Step, Steps};
use crate::{manual, releases};

/// A cold build of the product fits into this on any machine.
const NEED_LIMIT: Duration = Duration::from_secs(3 * 3600);

/// Which steps to run.
#[derive(Debug, clap::Args)]
pub struct Selection {
    /// Only begin steps that usually end within this many minutes from now. Builds count, and are not interrupted
    #[arg(long)]
    minutes: Option<u32>,
    /// Run these steps again, whatever their last result was
    #[arg(long, num_args = 1.., value_name = "STEP")]
    affected: Vec<String>,
    /// Only consider these steps; `core` stands for those that are marked so
    #[arg(long, num_args = 1.., value_name = "STEP")]
    only: Vec<String>,
}

/// One invocation of the gate.
struct Run<'a> {
    checkout: &'a Checkout,
    steps: &'a Steps,
    record: Record,
    /// The commit that the needs were built from.
    first_commit: String,
    work_folder: PathBuf,
    deadline: Option<Instant>,
    /// The needs that have been tried, and whether each is met.
    needs: BTreeMap<&'a str, bool>,
    /// What has kept steps from running here.
    missing: BTreeSet<String>,
    /// How long the steps take for which there was no time.
    postponed: Vec<Duration>,
}

/// Runs what is due. Returns false if a step has failed, now or earlier, or cannot run on this machine.
pub fn run(checkout: &Checkout, selection: &Selection) -> Result<bool> {
    let deadline = selection.minutes.map(|minutes| Instant::now() + Duration::from_secs(60 * u64::from(minutes)));
    let _lock = checkout.lock()?;
    let first_commit = checkout.clean_commit()?;
    let steps = Steps::read(checkout)?;
    let chosen = if selection.only.is_empty() {
        steps.all.iter().collect()
    } else {
        steps.named(&[selection.only.as_slice(), &selection.affected].concat())?
    };
    let mut record = Record::current(checkout, &steps)?;
    for step in steps.named(&selection.affected)? {
        record.entry(&step.name)?.reopen();
    }
    save(checkout, &record)?;

    let mut run = Run {
        checkout,
        steps: &steps,
        record,
        first_commit,
        work_folder: checkout.work_folder()?,
        deadline,
        needs: BTreeMap::new(),
        missing: BTreeSet::new(),
        postponed: Vec::new(),
    };
    // Open steps come first. Otherwise, one that keeps failing would use up the time of every part.
    let mut open = Vec::new();
    let mut fixed = Vec::new();
    for step in chosen {
        let entry = run.record.entry(&step.name)?;
        match entry.result {
            Outcome::Open => open.push(step),
            Outcome::Failed if may_be_fixed(checkout, entry) => fixed.push(step),
            Outcome::Failed | Outcome::Passed | Outcome::Waived => {}
        }
    }
    for step in open.into_iter().chain(fixed) {
        run.try_step(step)?;
    }
    print_summary(&run.record, &steps);
    if let Some(shortest) = run.postponed.iter().min() {
        let count = run.postponed.len();
        let shortest = humantime::format_duration(*shortest);
        println!("Steps that did not fit into the time: {count}. The shortest takes {shortest}.");
    }
    for missing in &run.missing {
        println!("Missing here: {missing}.");
    }
    Ok(run.missing.is_empty() && run.record.names_with(Outcome::Failed).is_empty())
}

/// Writes the record, and the page of the manual that shows it.
pub fn save(checkout: &Checkout, record: &Record) -> Result<()> {
    ensure!(
        !releases::is_released(checkout, &record.version)?,
        "{} is in releases.toml, so its record is final: set the next version in Cargo.toml",
        record.version
    );
    record.write(checkout)?;
    manual::update(checkout)
}

/// Prints the totals, and what to do next.
pub fn print_summary(record: &Record, steps: &Steps) {
    let [passed, waived, failed, open] =
        [Outcome::Passed, Outcome::Waived, Outcome::Failed, Outcome::Open].map(|result| record.names_with(result));
    println!(
        "\n{}: {} passed, {} waived, {} failed, {} open",
        record.version,
        passed.len(),
        waived.len(),
        failed.len(),
        open.len()
    );
    if !open.is_empty() {
        let left: Duration = open.iter().filter_map(|name| steps.get(name)).map(|step| step.takes).sum();
        println!("The open steps take about {} min. `make gate` continues with them.", left.as_secs().div_ceil(60));
    }
    if !failed.is_empty() {
        println!("Failed: {}. Commit a fix, and `make gate` runs them again.", failed.join(", "));
        println!("If the cause was outside the code, such as a full disk: make gate AFFECTED='{}'", failed.join(" "));
    }
    if record.objections().is_empty() {
        println!("The record is complete.");
    }
}

/// Repeating a failed step without a change would only find out whether it is flaky, and hide that it is.
fn may_be_fixed(checkout: &Checkout, entry: &Entry) -> bool {
    entry.commit.as_deref().is_none_or(|commit| checkout.has_changed_since(commit))
}

impl<'a> Run<'a> {
    /// Runs a step, if it fits into the time and has what it needs.
    fn try_step(&mut self, step: &'a Step) -> Result<()> {
        if let Some(need) = step.needs.iter().find(|need| self.needs.get(need.as_str()) == Some(&false)) {
            println!("{}: stays open, because `{need}` could not be prepared", step.name);
            return Ok(());
        }
        for need in &step.needs {
            if self.fits(step) && !self.provide(need)? {
                return self.try_step(step);
            }
        }
        if !self.fits(step) {
            self.postponed.push(step.takes);
            return Ok(());
        }
        self.attempt(step)
    }

    fn fits(&self, step: &Step) -> bool {
        self.deadline.is_none_or(|deadline| Instant::now() + step.takes <= deadline)
    }

    /// Builds or finds what steps need, once. Returns whether it is there.
    fn provide(&mut self, need: &'a str) -> Result<bool> {
        if let Some(is_met) = self.needs.get(need) {
            return Ok(*is_met);
        }
        self.unchanged_commit()?;
        println!("preparing {need}");
        let script = self.script(&self.steps.needs[need], &format!("need-{need}"), NEED_LIMIT);
        let is_met = script.run()? == Exit::Success;
        if !is_met {
            println!("preparing {need} has FAILED");
            script.print_log();
            self.missing.insert(format!("`{need}`, see {}", script.log.display()));
        }
        self.needs.insert(need, is_met);
        Ok(is_met)
    }

    fn attempt(&mut self, step: &Step) -> Result<()> {
        let commit = self.unchanged_commit()?;
        let name = &step.name;
        let entry = self.record.entry(name)?;
        let seed = entry.seed;
        let skipped = Vec::from_iter(entry.waived_seeds.iter().map(|waived| format!("--skip={}", waived.seed)));
        let log = format!("{name}-{}", entry.failed_attempts + 1);
        let mut script = self.script(&step.run, &log, self.steps.limit);
        script.variables.extend([("SEED", seed.to_string()), ("SKIP", skipped.join(" "))]);

        println!("{name}: running with seed {seed}, for about {}", humantime::format_duration(step.takes));
        let began = Instant::now();
        let exit = script.run()?;
        let took = Duration::from_secs(began.elapsed().as_secs());
        let after = humantime::format_duration(took);
        match exit {
            Exit::Success => println!("{name}: passed after {after}"),
            Exit::Failure => println!("{name}: FAILED after {after}"),
            Exit::TimedOut => println!("{name}: FAILED, because it had not ended after {after}"),
            Exit::ProgramMissing => println!("{name}: stays open, because a program is missing"),
        }
        if exit != Exit::Success {
            script.print_log();
        }
        if exit == Exit::ProgramMissing {
            self.missing.insert(format!("a program for {name}, see {}", script.log.display()));
            return Ok(());
        }
        // A step may have built changed sources, so its success would prove nothing. A failure always counts.
        if exit == Exit::Success {
            self.unchanged_commit()?;
        }
        let entry = self.record.entry(name)?;
        entry.attempted(exit == Exit::Success, commit, took);
        entry.timeouts += u32::from(exit == Exit::TimedOut);
        save(self.checkout, &self.record)
    }

    /// The current commit, if the product and its tests are still those that have been built.
    fn unchanged_commit(&self) -> Result<String> {
        let commit = self.checkout.clean_commit()?;
        let has_changed = self.checkout.has_changed_since(&self.first_commit)
            || self.checkout.sources(&commit)? != self.record.sources;
        ensure!(!has_changed, "the code has changed while the gate ran: run `make gate` again, which builds it anew");
        Ok(commit)
    }

    fn script(&self, commands: &str, log: &str, limit: Duration) -> Script<'a> {
        let variables =
            vec![("GATE", self.work_folder.display().to_string()), ("VERSION", self.record.version.clone())];
        Script {
            commands: format!("{}\n{commands}", self.steps.setup),
            folder: self.checkout.root(),
            variables,
            limit,
            log: self.work_folder.join("logs").join(format!("{log}.log")),
        }
    }
}
