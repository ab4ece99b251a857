//! The list of steps in `gate/steps.toml`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use serde::{Deserialize, Deserializer};
use sha2::{Digest as _, Sha256};

use crate::checkout::{Checkout, STEPS};

/// Stands for all steps that are marked as `core`, wherever steps are named.
const CORE: &str = "core";

/// All steps, and what they have in common.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Steps {
    /// The files and folders that the product is built from.
    pub sources: Vec<String>,
    /// A step that takes longer is ended, and has failed.
    #[serde(deserialize_with = "duration")]
    pub limit: Duration,
    /// Shell commands that precede those of every step and need.
    #[serde(default)]
    pub setup: String,
    /// Shell commands that build or find something, by the name that steps use for it.
    #[serde(default)]
    pub needs: BTreeMap<String, String>,
    /// The steps, in the order in which they run.
    #[serde(rename = "step")]
    pub all: Vec<Step>,
}

/// One check.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step {
    /// Its name in records. Its seed follows from it.
    pub name: String,
    /// Its shell commands.
    pub run: String,
    /// How long it usually takes on two cores.
    #[serde(deserialize_with = "duration")]
    pub takes: Duration,
    /// What must be there before it can run, in this order.
    #[serde(default)]
    pub needs: Vec<String>,
    /// Whether it belongs to the core: a short selection of the most important steps.
    #[serde(default)]
    pub core: bool,
}

impl Step {
    /// How many seeds it tries, if it is a search: its commands have `--seeds COUNT`, and leave out those in `$SKIP`.
    pub fn seeds(&self) -> Option<u64> {
        if !self.run.contains("$SKIP") {
            return None;
        }
        let (_, rest) = self.run.split_once("--seeds ")?;
        rest.split_whitespace().next()?.parse().ok()
    }

    /// A short hash of its commands. A result only counts for the commands that it was obtained with.
    pub fn commands_hash(&self) -> String {
        hex::encode(&Sha256::digest(&self.run)[..4])
    }
}

impl Steps {
    /// Reads and checks the list.
    pub fn read(checkout: &Checkout) -> Result<Self> {
        let steps: Self = checkout.read_toml(STEPS)?;
        let mut names = BTreeSet::from([CORE]);
        for Step { name, needs, .. } in &steps.all {
            let is_plain =
                |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || "-.".contains(letter);
            ensure!(
                !name.is_empty() && name.chars().all(is_plain),
                "{STEPS}: the name `{name}` may only have lowercase letters, digits, `-` and `.`"
            );
            ensure!(names.insert(name), "{STEPS}: the name `{name}` is taken");
            if let Some(need) = needs.iter().find(|need| !steps.needs.contains_key(*need)) {
                bail!("{STEPS}: the step {name} needs `{need}`, which is not under [needs]");
            }
        }
        Ok(steps)
    }

    /// The step with this name.
    pub fn get(&self, name: &str) -> Option<&Step> {
        self.all.iter().find(|step| step.name == name)
    }

    /// The steps with these names, in the order in which they run. `core` stands for those that are marked so.
    pub fn named(&self, names: &[String]) -> Result<Vec<&Step>> {
        if let Some(unknown) = names.iter().find(|name| *name != CORE && self.get(name).is_none()) {
            bail!("there is no step `{unknown}`: {STEPS} lists them");
        }
        let with_core = names.iter().any(|name| name == CORE);
        Ok(self.all.iter().filter(|step| names.contains(&step.name) || (with_core && step.core)).collect())
    }
}

fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    humantime::parse_duration(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}
