//! How the members and the level may change (I25, I29).

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use super::{Violation, broken};
use crate::history::{Event, Events, Id, Members, names};
use crate::plan::{Fault, Kind, NODES_MAX, Target};

/// What has happened before a change.
#[derive(Default)]
struct Before {
    members: Members,
    /// The revision at which each member was added, and the time.
    added: BTreeMap<Id, (u64, u64)>,
    applied: BTreeMap<Id, u64>,
    /// Nodes that an operator wants to remove, or that have lost their disks.
    leaving: BTreeSet<Id>,
    /// Nodes that have been running since they were removed, and knew that they were members.
    removed: BTreeSet<Id>,
    /// Nodes that have applied nothing since they started.
    restarted: BTreeSet<Id>,
    /// Nodes whose disks were copied.
    copied: BTreeSet<Id>,
    down: BTreeSet<Id>,
    /// For each removal: the nodes that have been down ever since it was first asked for.
    down_during: BTreeMap<Id, BTreeSet<Id>>,
    /// The highest level of any release that a node has run.
    highest: BTreeMap<Id, u32>,
    level: u32,
    max_voters: usize,
    /// The machines that an operator has ever drained.
    drained: BTreeSet<usize>,
    now_ms: u64,
}

/// How long before a level is raised the leader may have checked the members: a proposal is retried for ten seconds,
/// and a process may be frozen in between.
const RAISE_MS: u64 = 25_000;

pub(super) fn check(events: &Events) -> Result<(), Violation> {
    let mut before = Before::default();
    for (at_ms, event) in events {
        before.now_ms = *at_ms;
        match event {
            Event::Began { max_voters } => before.max_voters = *max_voters,
            Event::Fault(Fault { kind: Kind::Drain, target, .. }) => match target {
                Target::Node(machine) => before.drained.extend([machine]),
                _ => before.drained.extend(1..=NODES_MAX),
            },
            Event::Started { node, highest } => {
                before.down.remove(node);
                // It may have lost what it had applied, and with it the knowledge that it was a member.
                before.removed.remove(node);
                before.restarted.insert(*node);
                before.down_during.values_mut().for_each(|down| down.retain(|other| other != node));
                let known = before.highest.entry(*node).or_default();
                *known = (*known).max(*highest);
            }
            // The copy may lack what its original has applied, as a disk does after a power cut.
            Event::TwinStarted(node) => drop(before.copied.insert(*node)),
            Event::Down(node) | Event::Exited { node, .. } => drop(before.down.insert(*node)),
            Event::Applied { node, revision, .. } => {
                before.applied.insert(*node, *revision);
                before.restarted.remove(node);
            }
            Event::DiskLost(node) => drop(before.leaving.insert(*node)),
            Event::RemovalAsked(node) => {
                before.leaving.insert(*node);
                before.down_during.entry(*node).or_insert_with(|| before.down.clone());
            }
            Event::Level { level, .. } if *level > before.level => {
                before.allows_level(*level)?;
                before.level = *level;
            }
            Event::Members { revision, members } => {
                let is_founding = before.members.voters.is_empty();
                if !is_founding {
                    before.allows(members)?;
                }
                for node in members.all() {
                    if !before.members.all().contains(&node) {
                        before.added.insert(node, (*revision, if is_founding { 0 } else { *at_ms }));
                    }
                }
                let knew = |node: &Id| before.has_log(node) && !before.restarted.contains(node);
                let removed = (&before.members.all() - &members.all()).into_iter().filter(knew);
                before.removed.extend(removed.collect::<Vec<_>>());
                before.members = members.clone();
            }
            _ => {}
        }
    }
    Ok(())
}

impl Before {
    /// Whether the node has applied the entry that added it.
    fn has_log(&self, node: &Id) -> bool {
        self.added.get(node).is_some_and(|(added, _)| self.applied.get(node) >= Some(added))
    }

    fn allows(&self, next: &Members) -> Result<(), Violation> {
        if let Some(node) = next.voters.difference(&self.members.voters).find(|node| !self.has_log(node)) {
            return broken(self.now_ms, "I25: a new node only votes once it has the log", format!("{node} votes"));
        }
        if let Some(node) = self.members.all().difference(&next.all()).find(|node| !self.leaving.contains(node)) {
            return broken(self.now_ms, "I25: no member is removed unasked", format!("{node} is removed"));
        }
        if let Some(node) = next.all().intersection(&self.removed).find(|node| !self.copied.contains(node)) {
            return broken(
                self.now_ms,
                "I12: a member that was removed does not return",
                format!("{node} is added again"),
            );
        }
        let demoted = &self.members.voters - &next.voters;
        if let Some(node) = demoted.difference(&self.leaving).next().filter(|_| next.voters.len() < 3) {
            let detail = format!("{node} loses its vote, which leaves {}", names(&next.voters));
            return broken(self.now_ms, "I25: three voters are never reduced unasked", detail);
        }
        for (node, down) in self.down_during.iter().filter(|(node, _)| demoted.contains(node)) {
            if 2 * (&next.voters - down).len() <= next.voters.len() {
                let detail = format!("{node} is removed although these are down: {}", names(down));
                return broken(self.now_ms, "I25: no removal stops writes", detail);
            }
        }
        self.keeps_the_votes(next)
    }

    /// Votes only change to reach an odd number within the limit. A voter that is away counts as much as any other.
    fn keeps_the_votes(&self, next: &Members) -> Result<(), Violation> {
        let is_right = |voters: &BTreeSet<Id>| voters.len() <= self.max_voters && voters.len() % 2 == 1;
        // A removal may overlap with a change that was right when the leader decided on it.
        let is_undisturbed = self.leaving.is_empty() && self.drained.is_empty();
        let staying = next.voters.iter().filter(|node| !self.drained.contains(&node.machine())).count();
        let is_wrong = match next.voters.len().cmp(&self.members.voters.len()) {
            Ordering::Greater => staying > self.max_voters || (is_undisturbed && !is_right(&next.voters)),
            Ordering::Less => is_undisturbed && is_right(&self.members.voters),
            Ordering::Equal => false,
        };
        let detail = format!("the voters change from {} to {}", names(&self.members.voters), names(&next.voters));
        if is_wrong { broken(self.now_ms, "I25: votes only change to make an odd number", detail) } else { Ok(()) }
    }

    fn allows_level(&self, level: u32) -> Result<(), Violation> {
        let was_asked = |node: &Id| {
            self.added.get(node).is_some_and(|(_, added_ms)| *added_ms <= self.now_ms.saturating_sub(RAISE_MS))
        };
        let is_old = |node: &Id| self.highest.get(node).is_some_and(|highest| *highest < level);
        match self.members.all().into_iter().find(|node| was_asked(node) && is_old(node)) {
            Some(node) => {
                broken(self.now_ms, "I29: a level is raised when all support it", format!("{node} lacks level {level}"))
            }
            None => Ok(()),
        }
    }
}
