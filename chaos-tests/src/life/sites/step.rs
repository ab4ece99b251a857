//! The steps of a sequence, their text, and how a seed chooses them.

use std::fmt;
use std::str::FromStr;

use anyhow::{Error, Result};
use rand::RngExt;
use rand::seq::IndexedRandom as _;

use crate::life::names::words;
use crate::workload::random;

/// How many steps a sequence has at least.
const STEPS: usize = 30;

words! {
    /// At first, A leads.
    SiteName {
        A = "a",
        B = "b",
    }
}

words! {
    Release {
        V1 = "v1",
        V2 = "v2",
        Live = "live",
    }
}

words! {
    /// What a pipeline does with a tag, at each site that lets it.
    TagAction {
        Push = "push",
        Untag = "untag",
        /// Deletes its image.
        Delete = "delete",
        /// A cluster of the follower runs it, and retention runs at the source.
        Retain = "retain",
        /// The follower loses the file of its layer.
        LoseBlob = "lose-blob",
    }
}

words! {
    /// What happens at one site.
    SiteAction {
        TakeOver = "take-over",
        Resume = "resume",
        SaveBackup = "save-backup",
        /// Replaces the site by an empty one that imports its last backup.
        RestoreBackup = "restore-backup",
        SaveDisk = "save-disk",
        RestoreDisk = "restore-disk",
        Restart = "restart",
        /// Creates the robot `ci`, or replaces its older token.
        NewToken = "new-token",
        DeleteRobot = "delete-robot",
        /// Changes the retention rules of a team, unless the site refuses that.
        TeamRule = "team-rule",
        /// Retires the scanner's key, and registers a new one.
        RotateKey = "rotate-key",
        /// Sets a quota that two images fill, or removes it.
        Quota = "quota",
        /// Leaves it no room for another image.
        Fill = "fill",
        /// Makes it a cache of the other site under `hub/` and pulls through that, or ends this.
        Cache = "cache",
        /// Keeps it from asking the other site.
        Cut = "cut",
    }
}

words! {
    /// What concerns both sites.
    PairAction {
        HandOver = "hand-over",
        /// Begins a hand-over while the follower cannot ask the source.
        InterruptHandOver = "interrupt-hand-over",
        DeleteRepository = "delete-repository",
        EraseRepository = "erase-repository",
        /// Mends the links.
        Mend = "mend",
        /// Ends all faults, and does what the sites ask for.
        Settle = "settle",
    }
}

/// One step. If it does not apply, such as a restore without a backup, it changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SiteStep {
    /// `push v1`
    Tag(TagAction, Release),
    /// `take-over b`
    Site(SiteAction, SiteName),
    /// `settle`
    Pair(PairAction),
}

impl SiteName {
    pub(super) fn other(self) -> Self {
        match self {
            Self::A => Self::B,
            Self::B => Self::A,
        }
    }
}

impl fmt::Display for SiteStep {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tag(action, tag) => write!(formatter, "{action} {tag}"),
            Self::Site(action, site) => write!(formatter, "{action} {site}"),
            Self::Pair(action) => write!(formatter, "{action}"),
        }
    }
}

impl FromStr for SiteStep {
    type Err = Error;

    fn from_str(line: &str) -> Result<Self> {
        let Some((action, object)) = line.trim().split_once(' ') else { return Ok(Self::Pair(line.trim().parse()?)) };
        match object.parse() {
            Ok(site) => Ok(Self::Site(action.parse()?, site)),
            Err(_) => Ok(Self::Tag(action.parse()?, object.parse()?)),
        }
    }
}

/// The sequence of a seed. Its last step is `settle`.
pub(super) fn generate(seed: u64) -> Vec<SiteStep> {
    let mut random = random(seed, 5, 0);
    let mut steps = Vec::new();
    while steps.len() < STEPS {
        steps.extend(episode(&mut random));
    }
    steps.push(SiteStep::Pair(PairAction::Settle));
    steps
}

/// A few steps that belong together. Single random steps would hardly ever add up to a bad week.
fn episode(random: &mut impl RngExt) -> Vec<SiteStep> {
    let site = pick(random, SiteName::ALL);
    let here = |action| SiteStep::Site(action, site);
    let there = |action| SiteStep::Site(action, site.other());
    let settle = SiteStep::Pair(PairAction::Settle);
    let mut steps = match random.random_range(0..14) {
        0 => vec![here(SiteAction::Cut), there(SiteAction::Cut), here(SiteAction::TakeOver)],
        1 => vec![here(SiteAction::TakeOver), SiteStep::Pair(PairAction::Mend), there(SiteAction::Resume)],
        2 => vec![settle, SiteStep::Pair(PairAction::HandOver)],
        3 => vec![settle, SiteStep::Pair(PairAction::InterruptHandOver), here(SiteAction::TakeOver)],
        4 => vec![here(SiteAction::SaveBackup), any_step(random), here(SiteAction::RestoreBackup)],
        5 => vec![here(SiteAction::SaveDisk), any_step(random), here(SiteAction::RestoreDisk)],
        6 => vec![here(SiteAction::NewToken), here(SiteAction::NewToken), there(SiteAction::DeleteRobot)],
        7 => vec![here(pick(random, &[SiteAction::Quota, SiteAction::Fill])), push(random), push(random), push(random)],
        8 => {
            let tag = pick(random, Release::ALL);
            let action = pick(random, &[TagAction::Retain, TagAction::LoseBlob, TagAction::Delete]);
            vec![settle, SiteStep::Tag(TagAction::Push, tag), SiteStep::Tag(action, tag)]
        }
        9 => vec![settle, push(random), SiteStep::Pair(PairAction::EraseRepository), push(random)],
        10 => vec![here(SiteAction::SaveBackup), there(SiteAction::TakeOver), there(SiteAction::TeamRule)],
        11 => vec![here(SiteAction::RotateKey), here(SiteAction::TeamRule), here(SiteAction::RotateKey)],
        _ => vec![any_step(random), any_step(random)],
    };
    for _ in 0..random.random_range(0..3) {
        let place = random.random_range(0..=steps.len());
        steps.insert(place, if random.random_bool(0.6) { push(random) } else { any_step(random) });
    }
    steps
}

fn any_step(random: &mut impl RngExt) -> SiteStep {
    match random.random_range(0..10) {
        0..3 => SiteStep::Tag(pick(random, TagAction::ALL), pick(random, Release::ALL)),
        3..8 => SiteStep::Site(pick(random, SiteAction::ALL), pick(random, SiteName::ALL)),
        _ => SiteStep::Pair(pick(random, PairAction::ALL)),
    }
}

fn push(random: &mut impl RngExt) -> SiteStep {
    SiteStep::Tag(TagAction::Push, pick(random, Release::ALL))
}

pub(super) fn pick<T: Copy>(random: &mut impl RngExt, all: &[T]) -> T {
    *all.choose(random).expect("there is a choice")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_few_seeds_have_every_kind_of_step_and_each_survives_its_text() {
        let mut kinds = BTreeSet::new();
        for step in (0..20).flat_map(generate) {
            let text = step.to_string();
            assert_eq!(text.parse::<SiteStep>().unwrap(), step);
            kinds.insert(text.split(' ').next().unwrap().to_owned());
        }
        assert_eq!(kinds.len(), TagAction::ALL.len() + SiteAction::ALL.len() + PairAction::ALL.len());
    }
}
