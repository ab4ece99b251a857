//! The results of one release: `gate/records/VERSION.toml`. A record can be judged without the list of steps, so a step that is
//! added later does not void it.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::checkout::{Checkout, RECORDS};
use crate::steps::{Step, Steps};

/// Users read the reason for a waiver, so it must be a sentence.
const REASON_WORDS_MIN: usize = 5;

/// What the gate has found for one version.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    /// The version of the release.
    pub version: String,
    /// The hash of the product's sources that the steps were run for.
    pub sources: String,
    /// Each step, by its name.
    pub steps: BTreeMap<String, Entry>,
}

/// What is known about one step.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    /// Its last result.
    pub result: Outcome,
    /// Whether it belongs to the core, of which at least one step must pass.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub core: bool,
    /// Its seed, or the first of its seeds.
    pub seed: u32,
    /// A hash of its commands.
    pub commands: String,
    /// The commit of its last attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
    /// The duration of its last attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seconds: Option<u64>,
    /// How often it has failed.
    pub failed_attempts: u32,
    /// How many of these attempts had not ended in time.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub timeouts: u32,
    /// Why it is waived.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The seeds that its search leaves out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waived_seeds: Vec<WaivedSeed>,
}

/// A failing seed that is not fixed in this release.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WaivedSeed {
    /// Its number.
    pub seed: u64,
    /// What happens with it, and why that is acceptable.
    pub reason: String,
}

/// Where a step stands.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// It has not run, or must run again.
    #[default]
    Open,
    /// Its last attempt has passed.
    Passed,
    /// Its last attempt has failed.
    Failed,
    /// The release does without it.
    Waived,
}

impl fmt::Display for Outcome {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Open => "open",
            Self::Passed => "passed",
            Self::Failed => "failed",
            Self::Waived => "waived",
        })
    }
}

impl Record {
    /// Where the record of a version is.
    pub fn path(version: &str) -> String {
        format!("{RECORDS}/{version}.toml")
    }

    /// The record of a version; `None` if the gate has never run for it.
    pub fn read(checkout: &Checkout, version: &str) -> Result<Option<Self>> {
        let path = Self::path(version);
        if !checkout.root().join(&path).exists() {
            return Ok(None);
        }
        let record: Self = checkout.read_toml(&path)?;
        ensure!(record.version == version, "{path} is the record of {}", record.version);
        Ok(Some(record))
    }

    /// The record of the current version, with the steps that are listed now, for the sources of the last commit.
    pub fn current(checkout: &Checkout, steps: &Steps) -> Result<Self> {
        let version = checkout.version()?;
        let sources = checkout.sources("HEAD")?;
        let empty = Self { version: version.clone(), sources: sources.clone(), steps: BTreeMap::new() };
        let mut record = Self::read(checkout, &version)?.unwrap_or(empty);
        record.list(steps);
        if record.sources != sources {
            record.sources = sources;
            for entry in record.steps.values_mut() {
                if entry.result != Outcome::Failed {
                    entry.reopen();
                }
            }
        }
        Ok(record)
    }

    /// Writes the file, with one line for each step.
    pub fn write(&self, checkout: &Checkout) -> Result<()> {
        let mut text = String::from("# `make gate` writes this file. gate/README.md explains it.\n");
        writeln!(text, "version = {:?}\nsources = {:?}\n\n[steps]", self.version, self.sources)?;
        for (name, entry) in &self.steps {
            let mut line = String::new();
            entry.serialize(toml::ser::ValueSerializer::new(&mut line))?;
            writeln!(text, "{name:?} = {line}")?;
        }
        checkout.write(&Self::path(&self.version), &text)
    }

    /// The entry of a step.
    pub fn entry(&mut self, name: &str) -> Result<&mut Entry> {
        self.steps.get_mut(name).with_context(|| format!("there is no step `{name}`"))
    }

    /// The names of the steps with a result.
    pub fn names_with(&self, result: Outcome) -> Vec<&str> {
        let entries = self.steps.iter().filter(|(_, entry)| entry.result == result);
        entries.map(|(name, _)| name.as_str()).collect()
    }

    /// Everything that keeps this version from being released.
    pub fn objections(&self) -> Vec<String> {
        let mut found = Vec::new();
        if !self.steps.values().any(|entry| entry.core && entry.result == Outcome::Passed) {
            found.push("no core step has passed".to_owned());
        }
        for (name, entry) in &self.steps {
            if let Some(objection) = entry.objection(seed_of(&self.version, name)) {
                found.push(format!("{name} {objection}"));
            }
        }
        found
    }

    /// Adds the steps that are new, and removes those that are gone.
    fn list(&mut self, steps: &Steps) {
        // Deleting or renaming a step must not make its failure disappear, and with it its seed.
        self.steps.retain(|name, entry| steps.get(name).is_some() || entry.has_unfixed_failure());
        for step in &steps.all {
            let entry = self.steps.entry(step.name.clone()).or_default();
            let commands = step.commands_hash();
            if entry.commands != commands && entry.result == Outcome::Passed {
                entry.reopen();
            }
            entry.commands = commands;
            entry.core = step.core;
            entry.seed = seed_of(&self.version, &step.name);
        }
    }
}

impl Entry {
    /// Notes the result of an attempt.
    pub fn attempted(&mut self, has_passed: bool, commit: String, took: Duration) {
        if has_passed {
            self.result = Outcome::Passed;
        } else {
            self.result = Outcome::Failed;
            self.failed_attempts += 1;
        }
        self.commit = Some(commit);
        self.seconds = Some(took.as_secs());
    }

    /// Makes the step run again, even if it was waived.
    pub fn reopen(&mut self) {
        self.result = Outcome::Open;
        self.reason = None;
    }

    /// Waives the step, or one seed of its search. `step` is `None` if it is no longer listed.
    pub fn waive(&mut self, step: Option<&Step>, seed: Option<u64>, reason: &str) -> Result<()> {
        ensure!(
            is_sentence(reason),
            "users will read the reason: say what was not shown and why, in at least {REASON_WORDS_MIN} words"
        );
        ensure!(self.result != Outcome::Passed, "this step has passed, so there is nothing to waive");
        let reason = Vec::from_iter(reason.split_whitespace()).join(" ");
        let seeds = step.and_then(Step::seeds);
        let Some(seed) = seed else {
            ensure!(
                seeds.is_none() || self.failed_attempts == self.timeouts,
                "a seed of this step has failed: fix it, or name it with --seed, so that the other seeds still run"
            );
            self.result = Outcome::Waived;
            self.reason = Some(reason);
            return Ok(());
        };
        let count = seeds.context("this step has only one seed: leave out --seed to waive the whole step")?;
        let first = u64::from(self.seed);
        let last = first + count.saturating_sub(1);
        ensure!((first..=last).contains(&seed), "this step tries the seeds {first} to {last}: name the one in its log");
        self.waived_seeds.retain(|waived| waived.seed != seed);
        self.waived_seeds.push(WaivedSeed { seed, reason });
        self.reopen();
        Ok(())
    }

    /// Withdraws the waivers of the step and of its seeds, so that it runs again.
    pub fn unwaive(&mut self) -> Result<()> {
        ensure!(self.result == Outcome::Waived || !self.waived_seeds.is_empty(), "nothing of this step is waived");
        self.waived_seeds.clear();
        self.reopen();
        Ok(())
    }

    fn has_unfixed_failure(&self) -> bool {
        self.failed_attempts > 0 && self.result != Outcome::Passed
    }

    fn objection(&self, seed: u32) -> Option<&'static str> {
        if self.seed != seed {
            return Some("has another seed than the one that is fixed for this release");
        }
        if !self.waived_seeds.iter().all(|waived| is_sentence(&waived.reason)) {
            return Some("has a seed that is waived without a reason");
        }
        match self.result {
            Outcome::Open => Some("is open"),
            Outcome::Failed => Some("has failed"),
            Outcome::Passed if self.commit.is_none() || self.seconds.is_none() => Some("has never run"),
            Outcome::Waived if !self.reason.as_deref().is_some_and(is_sentence) => Some("is waived without a reason"),
            Outcome::Passed | Outcome::Waived => None,
        }
    }
}

/// Nobody chooses a seed, so nobody can choose one that passes. libFuzzer takes only 32 bits.
fn seed_of(version: &str, step: &str) -> u32 {
    let hash = Sha256::digest(format!("{version} {step}"));
    u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]])
}

fn is_sentence(reason: &str) -> bool {
    reason.split_whitespace().count() >= REASON_WORDS_MIN
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}
