//! Hands leadership over to another node: before this one stops, and when another one would lead better.

use std::cmp::Reverse;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use crate::consensus::Consensus;
use crate::fitness::{Ailment, Fitness};
use crate::member::{Member, NodeId};
use crate::tasks::Task;

/// How often a leader checks whether it should lead.
const CHECKED_EVERY: Duration = Duration::from_millis(250);

/// How often a leader that should not lead tries to hand over.
const HAND_OVER_EVERY: Duration = Duration::from_secs(10);

/// How long each attempt to hand over leadership may take.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);

/// How many times a leader tries to hand over leadership.
const HAND_OVER_ATTEMPTS: usize = 2;

/// How many times a leader looks for a voter that has the whole log.
const SUCCESSOR_CHECKS: usize = 20;

/// The pause between two checks for a voter that has the whole log.
const SUCCESSOR_CHECKED_EVERY: Duration = Duration::from_millis(10);

/// How well a voter would lead. Leadership only moves to a better one, so it does not bounce.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Suitability {
    /// The other nodes could not work with it.
    Unable,
    /// Timestamps from its clock would advance the time of the state, and everything that depends on it.
    WrongClock,
    /// The cluster should have fewer nodes, and this one is about to stop.
    Surplus,
    Draining,
    SlowDisk,
    Good,
}

impl Consensus {
    /// Hands over whenever this node leads although another voter would do that better. Runs until the node stops.
    pub(super) async fn watch_leadership(self, task: Task) {
        let mut last_attempt: Option<(Instant, Suitability)> = None;
        let mut ticks = tokio::time::interval(CHECKED_EVERY);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while !self.has_ended() {
            ticks.tick().await;
            task.succeeded();
            // An unfit node has been replaced already, although it may not be able to record that.
            if !self.is_leader() || !self.quorum_reachable() || self.why_unfit().is_some() {
                continue;
            }
            let own = self.suitability(self.node_id());
            let Some(reason) = self.why_unsuitable(own) else { continue };
            let is_better =
                |other: &Member| other.voter && self.reachable(other.id) && self.suitability(other.id) > own;
            let is_due = last_attempt.is_none_or(|(at, then)| at.elapsed() > HAND_OVER_EVERY || own < then);
            if is_due && self.members().iter().any(is_better) {
                tracing::warn!("this node hands over leadership, because {reason}");
                last_attempt = Some((Instant::now(), own));
                self.hand_over().await;
            }
        }
    }

    fn why_unsuitable(&self, own: Suitability) -> Option<String> {
        Some(match own {
            Suitability::Good => return None,
            Suitability::Unable | Suitability::SlowDisk => self.own_diagnosis().ailment?.to_string(),
            Suitability::WrongClock => "its clock differs too much from the others".to_owned(),
            Suitability::Surplus => "the cluster should have fewer nodes".to_owned(),
            Suitability::Draining => "it is being drained".to_owned(),
        })
    }

    fn suitability(&self, id: NodeId) -> Suitability {
        let members = self.members();
        let Some(member) = members.iter().find(|member| member.id == id) else { return Suitability::Unable };
        let diagnosis = self.diagnosis_of(id).unwrap_or_default();
        let is_able = if id == self.node_id() {
            !diagnosis.has_failed()
        } else {
            // A follower that has lost contact with this leader may well be the one that should lead.
            self.vitals_of(id).is_none_or(|vitals| vitals.could_lead) && diagnosis.fitness != Fitness::Unfit
        };
        if !is_able {
            Suitability::Unable
        } else if !self.inner.liveness.clock_of_agrees(id, &members) {
            Suitability::WrongClock
        } else if self.is_surplus(id) {
            Suitability::Surplus
        } else if member.seat.draining {
            Suitability::Draining
        } else if diagnosis.ailment == Some(Ailment::SlowDisk) {
            Suitability::SlowDisk
        } else {
            Suitability::Good
        }
    }

    /// Hands over leadership, if this node leads, to a voter that has the whole log: openraft requires that of the
    /// target, and the leader accepts no proposals in the meantime. Gives up after two attempts; then an election
    /// follows.
    pub async fn hand_over(&self) {
        for _ in 0..HAND_OVER_ATTEMPTS {
            let Some(successor) = self.successor().await else { return };
            if self.inner.raft.trigger().transfer_leader(successor).await.is_err() {
                return;
            }
            let mut watched = self.inner.raft.metrics();
            let own = self.node_id();
            let changed = watched.wait_until(|metrics| metrics.current_leader.is_some_and(|leader| leader != own));
            if matches!(tokio::time::timeout(HAND_OVER_TIMEOUT, changed).await, Ok(Ok(_))) {
                tracing::info!(node_id = format!("{successor:012x}"), "leadership handed over");
                return;
            }
        }
    }

    /// The voter to hand over to: one that has the last entry, or after a short wait the one that has the most. `None`
    /// if this node does not lead or no other voter answers.
    async fn successor(&self) -> Option<NodeId> {
        let mut best = None;
        for _ in 0..SUCCESSOR_CHECKS {
            let metrics = self.inner.raft.metrics().borrow_watched().clone();
            if metrics.current_leader != Some(self.node_id()) {
                return None;
            }

            let replication = metrics.replication.unwrap_or_default();
            let matched = |id: &NodeId| replication.get(id).copied().flatten().map(|log_id| log_id.index);
            let voters: Vec<NodeId> = metrics.membership_config.membership().voter_ids().collect();
            let others = voters.into_iter().filter(|id| *id != self.node_id() && self.reachable(*id));
            best = others.max_by_key(|id| (self.suitability(*id), Reverse(self.fitness_of(*id)), matched(id)));
            if best.as_ref().is_none_or(|best| matched(best) == metrics.last_log_index) {
                break;
            }
            tokio::time::sleep(SUCCESSOR_CHECKED_EVERY).await;
        }
        best
    }
}
