//! Nodes that change their addresses, and twins that take the place of their originals.

use std::sync::atomic::Ordering::Relaxed;

use flotilla_raft::Member;

use super::{TWIN, World};
use crate::history::{Event, Id};
use crate::plan::Kind;
use crate::process::Process;

impl World {
    /// Records the addresses of the newest members.
    pub(super) fn follow_addresses(&mut self, members: &[Member]) {
        let now = members.iter().map(|member| (Id(member.id), member.record.peer_address.clone()));
        for (node, before) in std::mem::replace(&mut self.addresses, now.collect()) {
            if self.addresses.get(&node).is_some_and(|address| *address != before) {
                self.moved_ms = self.now_ms();
                self.history.record(Event::Moved(node));
            }
        }
    }

    /// Lets the twin and its original change places once the cluster has the twin's address. Both keep running as they are.
    pub(super) fn follow_twin(&mut self) {
        let Some(twin) = self.machines.get(&TWIN).filter(|_| self.clone_deaf_until_ms.is_none()) else { return };
        let node = twin.id();
        let highest = twin.highest;
        if self.addresses.get(&node) != Some(&self.dns.address_of(TWIN)) {
            return;
        }
        let number = node.machine();
        let machines = [(number, self.machines.remove(&TWIN)), (TWIN, self.machines.remove(&number))];
        for (number, machine) in machines.into_iter().filter_map(|(number, machine)| Some((number, machine?))) {
            if let Some(process) = &machine.process {
                process.host.machine.store(number, Relaxed);
                process.host.is_twin.fetch_and(number == TWIN, Relaxed);
            }
            self.machines.insert(number, machine);
        }
        self.dns.swap(number, TWIN);
        self.network.swap(number, TWIN);
        self.twin_was_member = true;
        self.history.record(Event::TwinAccepted(node));
        self.history.record(Event::Started { node, highest });
        // The successor of a removed original is rightly refused for its name now, so an operator stops it.
        if self.machines.get(&TWIN).is_some_and(|displaced| !self.addresses.contains_key(&displaced.id())) {
            self.kill(TWIN);
            self.machines.remove(&TWIN);
        }
    }

    /// Does what the nodes ask for if they have moved and no leader accepts them: stops any twin, and confirms the move.
    pub(super) fn confirm_if_asked(&mut self) {
        let is_held = self.running().any(|process| process.consensus().is_some_and(|consensus| consensus.is_held()));
        if !is_held {
            return;
        }
        self.kill(TWIN);
        self.machines.remove(&TWIN);
        self.clone_deaf_until_ms = None;
        self.confirm();
    }

    /// Restarts the nodes that the cluster does not call with new `peers`, if none of theirs leads to a member any more.
    pub(super) fn update_peers(&mut self) {
        let peers = self.peers();
        // Nodes may also have moved and returned before the cluster recorded anything.
        let has_moves = self.moved_ms > 0 || self.plan.faults.iter().any(|fault| fault.kind == Kind::Readdress);
        let is_lost = |process: &Process| {
            let mut addresses = self.addresses.values().filter(|address| **address != process.host.address);
            process.peers != peers
                && self.addresses.get(&process.host.id) != Some(&process.host.address)
                && !addresses.any(|address| process.peers.contains(address))
        };
        let lost = self.machines.iter().filter(|(_, machine)| machine.process.as_ref().is_some_and(is_lost));
        let lost: Vec<usize> = lost.map(|(number, _)| *number).filter(|_| has_moves).collect();
        lost.into_iter().for_each(|number| self.kill(number));
    }

    /// Runs `flotilla cluster confirm-move` at every node, because the `peers` of some may be out of date.
    pub(super) fn confirm(&mut self) {
        for process in self.running() {
            process.spawn(|host, consensus| async move {
                match consensus.confirm_move().await {
                    Ok(moved) if moved.is_empty() => {}
                    Ok(moved) => host.record(Event::Confirmed(moved.len())),
                    Err(reason) => host.record(Event::Note(format!("{}: not confirmed: {reason}", host.id))),
                }
            });
        }
    }
}
