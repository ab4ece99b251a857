//! What is done to a registry: each workload is a list of cases, each case is timed on its own.

mod fixture;
mod manifests;
mod mixed;
mod pull;
mod push;
mod tag_move;
mod tags;

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use async_trait::async_trait;
use clap::ValueEnum;
use serde::Serialize;
use sha2::{Digest, Sha256};

use crate::{
    cli::{Name, PlanArgs, Verify},
    content::Generator,
    measure::{RoundSize, Tally},
    registry::Registry,
};

/// What the rate of a case counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Unit {
    /// Operations (images, requests).
    Operation,
    /// Content bytes, shown as MiB.
    Byte,
}

/// One thing that is timed.
#[async_trait]
pub(crate) trait Case: Send + Sync {
    /// Name of the case, such as `push-small/c8`.
    fn name(&self) -> String;
    /// What its rate counts.
    fn unit(&self) -> Unit;
    /// The repositories that it reads or writes.
    fn repositories(&self) -> Vec<String>;
    /// Puts in place what the case reads; not timed. May be called again for the same registry.
    async fn prepare(&self, _registry: &Arc<Registry>) -> Result<()> {
        Ok(())
    }
    /// Does the work once, timed, and checks the outcome, not timed.
    async fn round(&self, registry: &Arc<Registry>, round: u32) -> Result<Tally>;
}

/// The options of a run, and the names and seeds made from them.
#[derive(Debug)]
pub(crate) struct Plan {
    /// Tells this run's repositories and content from those of any other.
    pub(crate) run: String,
    /// The options given.
    pub(crate) args: PlanArgs,
}

impl Plan {
    fn repository(&self, name: &str) -> String {
        format!("bench-{}/{name}", self.run)
    }

    fn generator(&self, purpose: &str) -> Generator {
        let sum = Sha256::digest(format!("{} {purpose}", self.run));
        Generator::new(u64::from_le_bytes(sum[..8].try_into().expect("eight bytes")))
    }

    fn load(&self, concurrency: usize, default_count: u64) -> RoundSize {
        RoundSize { concurrency, count: self.args.count.unwrap_or(default_count), duration: self.args.duration }
    }

    fn unlimited(&self, concurrency: usize, count: u64) -> RoundSize {
        RoundSize { concurrency, count, duration: Duration::MAX }
    }

    fn concurrencies(&self, default: &[usize]) -> Vec<usize> {
        if self.args.concurrency.is_empty() {
            return default.to_vec();
        }
        self.args.concurrency.iter().map(|&clients| usize::from(clients)).collect()
    }

    fn hash_inline(&self) -> bool {
        self.args.verify == Verify::Inline
    }
}

/// The cases of the workloads named.
pub(crate) fn cases(names: &[Name], plan: &Arc<Plan>) -> Vec<Box<dyn Case>> {
    let all = Name::value_variants().iter().copied().filter(|name| *name != Name::All);
    let names: Vec<Name> = if names.contains(&Name::All) { all.collect() } else { names.to_vec() };
    names.into_iter().flat_map(|name| cases_of(name, plan)).collect()
}

fn cases_of(name: Name, plan: &Arc<Plan>) -> Vec<Box<dyn Case>> {
    match name {
        Name::PushSmall => push::small(plan),
        Name::PushLarge => push::large(plan),
        Name::PullSmall => pull::small(plan),
        Name::PullLarge => pull::large(plan),
        Name::ManifestGet => manifests::get(plan),
        Name::Tags => tags::list(plan),
        Name::Mixed => mixed::cases(plan),
        Name::TagMove => tag_move::cases(plan),
        Name::ColdBlob => manifests::cold_blobs(plan),
        Name::All => Vec::new(),
    }
}
