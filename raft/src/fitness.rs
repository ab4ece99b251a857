//! Judges whether a node is fit, slow or unfit (ADR 0036). Does no I/O.
//!
//! Each node judges itself, from its own [`Signs`] and the [`Vitals`] that travel with every ping and its answer. A node
//! is only slow or unfit in comparison with a majority that does better.

mod symptom;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use self::symptom::{RECOVERED_AFTER, Sighting, Symptom};
use crate::member::NodeId;

/// A write that takes this long hangs. A node that should apply entries, and applies none for this long, is stuck.
pub(crate) const HANGS_AFTER: Duration = Duration::from_secs(8);

/// After this long without progress, a node no longer counts towards the working majority. All nodes know that well
/// before [`HANGS_AFTER`], so two nodes that fall ill together do not withdraw in favour of each other.
const DOUBTFUL_AFTER: Duration = Duration::from_secs(3);

/// How long a node must be out of touch with the leader to be cut off, in addition to the time of an election.
const CUT_OFF_AFTER: Duration = Duration::from_secs(5);

/// How long a node that finds nothing wrong with its links waits for a leader, in addition to the time of an election.
const LEADERLESS_AFTER: Duration = Duration::from_secs(10);

/// How long a leader goes on once the calls of a majority count as missing. That is two seconds after the last one.
const UNCALLED_AFTER: Duration = Duration::from_secs(1);

/// A disk is slow if its syncs take longer than this, and [`SLOW_FACTOR`] times as long as those of a majority.
const SLOW_SYNC: Duration = Duration::from_millis(200);
const SLOW_FACTOR: u32 = 4;

/// How long the syncs must have been slow.
const SLOW_AFTER: Duration = Duration::from_secs(3);

/// A node with a slow disk withdraws once a read has waited this long for it.
const READ_WAIT_MAX: Duration = Duration::from_millis(500);

/// How long a disk that turns slow again and again may take to count as recovered. Without this, leadership would go
/// round for ever if leading is what makes a disk slow.
const SLOW_RECOVERY_MAX: Duration = Duration::from_secs(300);

/// A longer time between two judgements means that the process was paused, and has observed nothing.
const PAUSE_MIN: Duration = Duration::from_millis(500);

/// How well a node does its work. Better is less.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Fitness {
    /// Nothing is known to be wrong.
    #[default]
    Fit,
    /// The node stays ready, but others are preferred to it.
    Slow,
    /// The node cannot do its work, while a majority works without it. It is not ready.
    Unfit,
}

/// Why a node is not fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ailment {
    /// A write to its disk does not end.
    StorageHangs,
    /// It leads, but no majority can call it.
    NotCalled,
    /// It cannot call the leader.
    CannotCallLeader,
    /// It can call the leader, but gets no calls from it.
    NotCalledByLeader,
    /// It knows no leader that has a majority.
    NoLeader,
    /// There are new log entries, but it applies none.
    Stuck,
    /// Its syncs take much longer than those of a majority.
    SlowDisk,
    /// Blobs travel to or from it much more slowly than with another node.
    SlowLink,
}

impl Ailment {
    /// Whether the node still does all its work, only more slowly.
    pub fn is_slowness(self) -> bool {
        matches!(self, Self::SlowDisk | Self::SlowLink)
    }

    /// The permanent name of the cause, for metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::StorageHangs => "storage_hangs",
            Self::NotCalled | Self::CannotCallLeader | Self::NotCalledByLeader | Self::NoLeader => "cut_off",
            Self::Stuck => "log_stuck",
            Self::SlowDisk => "disk_slow",
            Self::SlowLink => "link_slow",
        }
    }
}

impl fmt::Display for Ailment {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::StorageHangs => "its storage hangs",
            Self::NotCalled => "the other nodes cannot reach it",
            Self::CannotCallLeader => "it cannot reach the leader",
            Self::NotCalledByLeader => "the leader cannot reach it",
            Self::NoLeader => "it has no contact with a leader",
            Self::Stuck => "it does not apply new log entries",
            Self::SlowDisk => "its disk syncs much more slowly than those of the other nodes",
            Self::SlowLink => "it transfers blobs much more slowly than other nodes",
        })
    }
}

/// The judgement about a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Diagnosis {
    /// How well it works. Whatever its ailment, it is only slow unless a majority is known to work without it.
    pub fitness: Fitness,
    /// `None` if it is fit.
    pub ailment: Option<Ailment>,
}

impl Diagnosis {
    /// Whether the cluster cannot count on the node, although it answers.
    pub fn has_failed(self) -> bool {
        self.ailment.is_some_and(|ailment| !ailment.is_slowness())
    }
}

/// What a node tells the others with each ping, and with each answer to one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Vitals {
    pub(crate) diagnosis: Diagnosis,
    /// Whether it makes progress, and others may withdraw in its favour.
    pub(crate) is_dependable: bool,
    /// Whether it makes progress, and calls work in both directions between it and a majority.
    pub(crate) could_lead: bool,
    pub(crate) sync_time: Duration,
    /// What the leader has said a moment ago. Only passed on by nodes that have it from the leader itself.
    pub(crate) majority: Option<WorkingMajority>,
    /// The members that do not answer its pings.
    pub(crate) unreachable: BTreeSet<NodeId>,
    /// The members with which it has found transfers to be slow.
    pub(crate) slow_links: BTreeSet<NodeId>,
}

/// A leader's word that it works together with a majority.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WorkingMajority {
    pub(crate) leader: NodeId,
    /// The dependable voters with which the leader has calls in both directions, and the leader itself.
    pub(crate) voters: BTreeSet<NodeId>,
    /// How many voters are a majority. A node that is cut off may not know the current members.
    pub(crate) needed: usize,
    pub(crate) applied_index: u64,
}

/// What a node observes at one moment.
#[derive(Debug, Clone, Default)]
pub(crate) struct Signs {
    pub(crate) id: NodeId,
    pub(crate) voters: BTreeSet<NodeId>,
    pub(crate) leader: Option<NodeId>,
    /// Whether the leader's heartbeats arrive. On the leader: whether a majority answers them.
    pub(crate) has_heartbeats: bool,
    pub(crate) applied_index: u64,
    pub(crate) log_index: u64,
    pub(crate) sync_time: Duration,
    pub(crate) storage_busy_for: Duration,
    pub(crate) reads_blocked_for: Duration,
    pub(crate) election_time: Duration,
    /// All other members.
    pub(crate) others: BTreeMap<NodeId, OtherSigns>,
}

/// What a node has recently heard from another member.
#[derive(Debug, Clone, Default)]
pub(crate) struct OtherSigns {
    /// Whether the member answers this node's pings.
    pub(crate) answers: bool,
    /// Whether the member's pings arrive.
    pub(crate) calls: bool,
    /// What the member has last reported about itself.
    pub(crate) vitals: Option<Vitals>,
}

impl Signs {
    fn leads(&self) -> bool {
        self.leader == Some(self.id)
    }

    fn needed(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// The voters among this node and those others that pass a test.
    fn voters_with(&self, test: impl Fn(&OtherSigns) -> bool) -> BTreeSet<NodeId> {
        self.voters.iter().copied().filter(|id| *id == self.id || self.others.get(id).is_some_and(&test)).collect()
    }

    fn has_majority(&self) -> bool {
        self.voters_with(|other| other.answers && other.calls).len() >= self.needed()
    }

    /// The working majorities of other leaders, as the members report them.
    fn reported_majorities(&self) -> impl Iterator<Item = &WorkingMajority> {
        let reported = self.others.values().filter_map(|other| other.vitals.as_ref()?.majority.as_ref());
        reported.filter(|majority| majority.leader != self.id)
    }

    /// A majority that works without this node.
    fn majority_without_it(&self) -> Option<&WorkingMajority> {
        self.reported_majorities()
            .find(|majority| majority.voters.iter().filter(|id| **id != self.id).count() >= majority.needed)
    }

    /// What keeps this node from working with a leader at this moment.
    fn broken_contact(&self) -> Option<Ailment> {
        let reported = self.majority_without_it().map(|majority| majority.leader);
        let has_quorum = self.voters_with(|other| other.answers).len() >= self.needed();
        // Without a quorum, requests are answered at once anyway. When it returns, they should wait for the election.
        if !has_quorum && reported.is_none() {
            return None;
        }
        if self.leads() && self.has_heartbeats {
            return if self.has_majority() { None } else { Some(Ailment::NotCalled) };
        }
        match reported.or(self.leader).and_then(|leader| self.others.get(&leader)) {
            None => Some(Ailment::NoLeader),
            Some(leader) if !leader.answers => Some(Ailment::CannotCallLeader),
            Some(_) if self.has_heartbeats && has_quorum => None,
            Some(leader) if !leader.calls => Some(Ailment::NotCalledByLeader),
            Some(_) => Some(Ailment::NoLeader),
        }
    }

    /// What keeps this node from doing its work at this moment.
    fn failure(&self, stuck_for: Duration) -> Option<Sighting> {
        if self.storage_busy_for >= HANGS_AFTER {
            return Some(Sighting { ailment: Ailment::StorageHangs, tolerated_for: Duration::ZERO });
        }
        if stuck_for >= HANGS_AFTER {
            let ailment = self.broken_contact().unwrap_or(Ailment::Stuck);
            return Some(Sighting { ailment, tolerated_for: Duration::ZERO });
        }
        let ailment = self.broken_contact()?;
        let tolerated_for = match ailment {
            Ailment::NotCalled => UNCALLED_AFTER,
            Ailment::NoLeader if self.majority_without_it().is_none() => LEADERLESS_AFTER + self.election_time,
            _ => CUT_OFF_AFTER + self.election_time,
        };
        Some(Sighting { ailment, tolerated_for })
    }

    fn has_entries_to_apply(&self) -> bool {
        if self.leads() {
            return self.has_heartbeats && self.log_index > self.applied_index;
        }
        self.reported_majorities().any(|majority| majority.applied_index > self.applied_index)
    }

    fn slow_disk(&self) -> Option<Sighting> {
        let is_faster = |vitals: &Vitals| {
            vitals.diagnosis.fitness == Fitness::Fit && vitals.sync_time < self.sync_time / SLOW_FACTOR
        };
        let mut faster = self.voters_with(|other| other.vitals.as_ref().is_some_and(is_faster));
        faster.remove(&self.id);
        let is_slow = self.sync_time > SLOW_SYNC && faster.len() >= self.needed();
        if is_slow { Some(Sighting { ailment: Ailment::SlowDisk, tolerated_for: SLOW_AFTER }) } else { None }
    }

    /// The working majority that this node can vouch for: its own as the leader, or the one that it has from a leader.
    fn majority_to_report(&self, is_dependable: bool) -> Option<WorkingMajority> {
        if !self.leads() {
            let leader = self.leader?;
            let majority = self.others.get(&leader)?.vitals.as_ref()?.majority.clone()?;
            return (majority.leader == leader).then_some(majority);
        }
        let voters = self.voters_with(|other| {
            other.answers && other.calls && other.vitals.as_ref().is_none_or(|vitals| vitals.is_dependable)
        });
        let needed = self.needed();
        if !is_dependable || !self.has_heartbeats || voters.len() < needed {
            return None;
        }
        Some(WorkingMajority { leader: self.id, voters, needed, applied_index: self.applied_index })
    }
}

/// The result of judging this node.
#[derive(Debug, Clone, Default)]
pub(crate) struct Judgement {
    pub(crate) vitals: Vitals,
    /// Whether requests would wait for the leader in vain.
    pub(crate) is_cut_off: bool,
}

/// Remembers a node's symptoms.
#[derive(Debug)]
pub(crate) struct Judge {
    judged_at: Option<Instant>,
    applied_index: u64,
    /// How long the node has had entries to apply, and has applied none.
    stuck_for: Duration,
    /// Whatever keeps the node from doing its work.
    failure: Symptom,
    slow_disk: Symptom,
    /// Whether a read has waited since the disk was found to be slow.
    has_late_reads: bool,
}

impl Default for Judge {
    fn default() -> Self {
        Self {
            judged_at: None,
            applied_index: 0,
            stuck_for: Duration::ZERO,
            failure: Symptom::new(RECOVERED_AFTER),
            slow_disk: Symptom::new(SLOW_RECOVERY_MAX),
            has_late_reads: false,
        }
    }
}

impl Judge {
    /// Judges the node. Must be called several times a second.
    pub(crate) fn judge(&mut self, signs: &Signs, now: Instant) -> Judgement {
        let elapsed = self.judged_at.replace(now).map_or(Duration::ZERO, |before| (now - before).min(PAUSE_MIN));
        let has_applied = std::mem::replace(&mut self.applied_index, signs.applied_index) != signs.applied_index;
        let is_stuck = !has_applied && signs.has_entries_to_apply();
        self.stuck_for = if is_stuck { self.stuck_for + elapsed } else { Duration::ZERO };
        let is_dispensable = signs.majority_without_it().is_some();

        let sighting = signs.failure(self.stuck_for);
        self.failure.observe(sighting, elapsed);
        self.slow_disk.observe(signs.slow_disk(), elapsed);
        // A node that has withdrawn reads little, so only the recovery of its disk ends this.
        self.has_late_reads |= signs.reads_blocked_for >= READ_WAIT_MAX;
        self.has_late_reads &= self.slow_disk.ailment().is_some();
        // Nodes that have failed together must not withdraw together while they recover.
        if sighting.is_none() && !is_dispensable {
            self.failure.recover();
        }
        let diagnosis = match self.failure.ailment() {
            Some(ailment) if is_dispensable => Diagnosis { fitness: Fitness::Unfit, ailment: Some(ailment) },
            Some(ailment) => Diagnosis { fitness: Fitness::Slow, ailment: Some(ailment) },
            None => match self.slow_disk.ailment() {
                Some(ailment) if self.has_late_reads && is_dispensable => {
                    Diagnosis { fitness: Fitness::Unfit, ailment: Some(ailment) }
                }
                Some(ailment) => Diagnosis { fitness: Fitness::Slow, ailment: Some(ailment) },
                None => Diagnosis::default(),
            },
        };

        let makes_progress = signs.storage_busy_for.max(self.stuck_for) < DOUBTFUL_AFTER;
        let is_dependable = makes_progress && signs.broken_contact().is_none() && !diagnosis.has_failed();
        let vitals = Vitals {
            diagnosis,
            is_dependable,
            could_lead: makes_progress && signs.has_majority(),
            sync_time: signs.sync_time,
            majority: signs.majority_to_report(is_dependable),
            unreachable: signs.others.iter().filter(|(_, other)| !other.answers).map(|(id, _)| *id).collect(),
            slow_links: BTreeSet::new(),
        };
        let present_failure = if sighting.is_some() { self.failure.ailment() } else { None };
        let is_cut_off = match present_failure {
            // A leader that nobody can call still serves its own clients.
            None | Some(Ailment::NotCalled) => false,
            // If all nodes are overloaded, waiting is better than failing.
            Some(Ailment::Stuck | Ailment::StorageHangs) => is_dispensable,
            Some(_) => true,
        };
        Judgement { vitals, is_cut_off }
    }
}
