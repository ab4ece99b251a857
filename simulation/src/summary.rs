//! What a run has shown, and the totals of many runs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

use serde::{Deserialize, Serialize};

use crate::checkers::{self, Violation};
use crate::history::{Event, Events, Members};

/// The decisions of a cluster. Seeds that hardly ever lead to one of them would not test it.
const DECISIONS: [&str; 12] = [
    "promote",
    "demote",
    "hand over",
    "replace",
    "remove",
    "refuse",
    "raise the level",
    "install a copy",
    "follow a hint",
    "follow a move",
    "confirm a move",
    "accept a twin",
];

/// The result of one run.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) violation: Option<Violation>,
    /// A hash of the whole history.
    pub(crate) fingerprint: u64,
    simulated_ms: u64,
    healed_after_ms: u64,
    faults: u64,
    requests: u64,
    decisions: BTreeSet<String>,
}

impl Summary {
    pub(crate) fn of(events: &Events) -> Self {
        let mut summary = Self { violation: checkers::check(events).err(), ..Self::default() };
        let mut hasher = DefaultHasher::new();
        let mut healing_ms = 0;
        for (at_ms, event) in events {
            format!("{at_ms} {event:?}").hash(&mut hasher);
            summary.simulated_ms = *at_ms;
            match event {
                Event::Fault(_) => summary.faults += 1,
                Event::Asked { .. } => summary.requests += 1,
                Event::Healing => healing_ms = *at_ms,
                Event::Ended(None) => summary.healed_after_ms = at_ms - healing_ms,
                _ => {}
            }
        }
        Self { fingerprint: hasher.finish(), decisions: decisions(events), ..summary }
    }

    /// The summary of a run that has crashed or hung.
    pub(crate) fn aborted(detail: String) -> Self {
        Self { violation: Some(Violation { rule: "a run ends".into(), detail, at_ms: 0 }), ..Self::default() }
    }
}

fn decisions(events: &Events) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut before = Members::default();
    let mut asked = BTreeSet::new();
    // A new cluster raises its level before the first request.
    let mut level = 0;
    let mut is_serving = false;
    for (_, event) in events {
        let mut made = |decision: &str, is_made: bool| found.extend(is_made.then(|| decision.to_owned()));
        match event {
            Event::Members { members, .. } => {
                let removed = &before.all() - &members.all();
                made("promote", !before.learners.is_disjoint(&members.voters));
                made("demote", !(&before.voters - &asked).is_disjoint(&members.learners));
                made("remove", !removed.is_disjoint(&asked));
                made("replace", !removed.is_subset(&asked));
                before = members.clone();
            }
            Event::RemovalAsked(node) => drop(asked.insert(*node)),
            Event::RemovalRefused { .. } => made("refuse", true),
            Event::HandOver(_) => made("hand over", true),
            Event::InstalledCopy(_) => made("install a copy", true),
            Event::FollowsHint(_) => made("follow a hint", true),
            Event::Moved(_) => made("follow a move", true),
            Event::Confirmed(_) => made("confirm a move", true),
            Event::TwinAccepted(_) => made("accept a twin", true),
            Event::Asked { .. } => is_serving = true,
            Event::Level { level: reached, .. } if *reached > level => {
                made("raise the level", is_serving);
                level = *reached;
            }
            _ => {}
        }
    }
    found
}

/// The sum of many runs.
#[derive(Default)]
pub(crate) struct Totals {
    pub(crate) seeds: u64,
    /// The seeds that broke each rule.
    pub(crate) failed: BTreeMap<String, Vec<u64>>,
    simulated_ms: u64,
    slowest_healing_ms: u64,
    faults: u64,
    requests: u64,
    decisions: BTreeMap<String, u64>,
}

impl Totals {
    pub(crate) fn add(&mut self, seed: u64, summary: Summary) {
        self.seeds += 1;
        self.simulated_ms += summary.simulated_ms;
        self.slowest_healing_ms = self.slowest_healing_ms.max(summary.healed_after_ms);
        self.faults += summary.faults;
        self.requests += summary.requests;
        summary.decisions.into_iter().for_each(|decision| *self.decisions.entry(decision).or_default() += 1);
        if let Some(violation) = summary.violation {
            self.failed.entry(violation.rule).or_default().push(seed);
        }
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seeds, faults, requests, .. } = self;
        let hours = self.simulated_ms as f64 / 3.6e6;
        let healing = self.slowest_healing_ms as f64 / 1e3;
        writeln!(out, "{seeds} seeds: {hours:.1} simulated hours, {faults} faults, {requests} requests")?;
        writeln!(out, "The slowest cluster healed in {healing:.1} s. Share of the seeds with each decision:")?;
        for decision in DECISIONS {
            let percent = self.decisions.get(decision).unwrap_or(&0) * 100 / seeds.max(&1);
            writeln!(out, "  {decision:<16}{percent:>3} %")?;
        }
        for (rule, seeds) in &self.failed {
            writeln!(out, "BROKEN: {rule}. Seeds: {:?}, {} in all", &seeds[..seeds.len().min(10)], seeds.len())?;
        }
        Ok(())
    }
}
