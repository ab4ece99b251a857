//! Ends all faults, and waits until the cluster is whole again.

use flotilla_raft::{Command, Consensus, WholeState as _};
use uuid::Uuid;

use super::faults::set_hardware;
use super::{TWIN, World};
use crate::clients;
use crate::history::{Event, Id, Reply, names};
use crate::plan::{Kind, NEWEST};

/// How long the cluster may take to heal. The slowest case is a lost disk: its successor joins, replaces it after ten
/// seconds, and gets a vote after ten more.
const HEALED_WITHIN_MS: u64 = 60_000;

/// How often to check whether it has.
const LOOK_EACH_MS: u64 = 100;

/// How long an operator gives a leader to accept the nodes that have moved.
const CONFIRM_EACH_MS: u64 = 5000;

impl World {
    /// Ends the run: with the state of each member, or with what has not healed.
    pub(super) fn heal(&mut self) {
        self.end_faults();
        let began_ms = self.now_ms();
        let mut lacks = self.lacks(began_ms);
        while lacks.is_some() && self.now_ms() < began_ms + HEALED_WITHIN_MS {
            (0..LOOK_EACH_MS).for_each(|_| self.tick());
            self.undrain();
            self.remove_orphan();
            if (self.now_ms() - began_ms).is_multiple_of(CONFIRM_EACH_MS) {
                self.confirm_if_asked();
                self.update_peers();
            }
            lacks = self.lacks(began_ms);
        }
        self.history.record(Event::Ended(lacks));
        let members = self.members.1.all();
        for process in self.running().filter(|process| members.contains(&process.host.id)) {
            let Some(consensus) = process.consensus() else { continue };
            let (changes, damage) = match consensus.registry().verify().and_then(|_| clients::changes(consensus)) {
                Ok(changes) => (changes, None),
                Err(problem) => (Vec::new(), Some(problem.to_string())),
            };
            process.host.history.record(Event::Final { node: process.host.id, changes, damage });
        }
    }

    fn end_faults(&mut self) {
        self.history.record(Event::Healing);
        self.network.heal();
        self.dns.refresh();
        for machine in self.machines.values_mut() {
            [Kind::SlowDisk, Kind::HangDisk, Kind::Jump].into_iter().for_each(|kind| set_hardware(machine, kind, 0));
            let is_old = std::mem::replace(&mut machine.highest, NEWEST) < NEWEST;
            machine.down_until_ms = 0;
            let Some(process) = &mut machine.process else { continue };
            process.frozen_until_ms = process.frozen_until_ms.min(1);
            if is_old {
                process.controls.stop.notify_one();
            }
        }
    }

    /// Cancels drains, so that it is certain which nodes should vote.
    fn undrain(&mut self) {
        let Some(leader) = self.running().find(|process| process.leads()) else { return };
        let members = leader.consensus().map(Consensus::members).unwrap_or_default();
        if let Some(node) = members.iter().find(|member| member.seat.draining).map(|member| member.id) {
            let undrain = Command::DrainNode { node, draining: false };
            leader.spawn(|_, consensus| async move { drop(consensus.propose(Uuid::new_v4(), undrain).await) });
        }
    }

    /// Removes a lost node whose successor was removed before it could replace it.
    fn remove_orphan(&mut self) {
        let orphan = self.members.1.all().into_iter().find(|node| !self.machines.contains_key(&node.machine()));
        if let Some(node) = orphan.filter(|_| self.now_ms() % 2000 < LOOK_EACH_MS) {
            self.operate(Kind::ForceRemove, node);
        }
    }

    /// What keeps the cluster from being healed.
    fn lacks(&mut self, since_ms: u64) -> Option<String> {
        if self.machines.contains_key(&TWIN) {
            return Some("a twin still runs".into());
        }
        let (revision, members) = self.members.clone();
        let nodes = self.machines.values().map(super::Machine::id).collect();
        if members.all() != nodes {
            return Some(format!("the members are {}, but the nodes are {}", names(&members.all()), names(&nodes)));
        }
        let voters = members.voters.len();
        let possible = nodes.len().min(self.plan.max_voters as usize);
        if voters != (possible - 1) | 1 && (voters, possible) != (2, 2) {
            return Some(format!("{voters} of {} members vote", nodes.len()));
        }
        let upgrades = self.plan.upgrade_after > 0;
        for machine in self.machines.values() {
            let node = machine.id();
            let Some(consensus) = machine.process.as_ref().and_then(|process| process.consensus()) else {
                return Some(format!("{node} does not run"));
            };
            if consensus.applied_index() < revision {
                return Some(format!("{node} has not applied revision {revision}"));
            }
            if self.addresses.get(&node) != Some(&consensus.record().peer_address) {
                return Some(format!("the cluster lacks the address of {node}"));
            }
            if let Some(ailment) = consensus.why_unfit() {
                return Some(format!("{node} is unfit, because {ailment}"));
            }
            if upgrades && consensus.level() < NEWEST {
                return Some("the upgrade is not complete".into());
            }
        }
        let idle = nodes.into_iter().find(|node| !self.has_served(*node, since_ms));
        idle.map(|node| format!("{node} has not acknowledged a change"))
    }

    fn has_served(&self, node: Id, since_ms: u64) -> bool {
        self.history.read(|events| {
            let mut recent = events.iter().rev().take_while(|(at_ms, _)| *at_ms > since_ms);
            recent.any(|(_, event)| match event {
                Event::Answered { number, reply: Reply::Done { .. } } => {
                    matches!(events[*number as usize], (_, Event::Asked { node: asked, .. }) if asked == node)
                }
                _ => false,
            })
        })
    }
}
