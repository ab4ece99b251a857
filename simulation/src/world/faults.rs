//! Carries out the faults of a plan, as far as Flotilla promises to survive them. A fault that would go beyond that,
//! such as the loss of a second disk before the first is replaced, waits for a while and is then left out.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use flotilla_raft::{Command, Removal, RemoveError};
use futures::future::join_all;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use uuid::Uuid;

use super::{Machine, TWIN, World};
use crate::disk::Disk;
use crate::dns::address_of;
use crate::history::{Event, Id};
use crate::network::{Content, Disturbance, Message};
use crate::plan::{Fault, Kind, NODES_MAX, Target};
use crate::process::Process;

/// How often a fault that has to wait is tried again, and for how long.
const RETRY_MS: u64 = 100;
const RETRY_TIMEOUT_MS: u64 = 5000;

/// The members report to each other every second how far they have confirmed the log. After this long without faults,
/// all of them can tell an older disk (invariant I11).
const CALM_MS: u64 = 2500;

/// The period of [`Kind::FlapDisk`], and for how long the disk stalls in each.
const FLAP_PERIOD_MS: u64 = 3000;
const FLAP_STALLED_MS: u64 = 2500;

/// The faults that are not over.
#[derive(Default)]
struct Ongoing {
    /// Faults of hardware, with their machines.
    hardware: Vec<(Fault, usize)>,
    /// The one machine whose clocks may be wrong.
    wrong_clock: Option<usize>,
    /// When the last fault ends that keeps nodes from hearing each other.
    disturbed_until_ms: u64,
    /// A copy of a disk, which is put back when its fault ends.
    copy: Option<(Disk, Fault)>,
    /// The node that runs with an older copy of its disk.
    restored: Option<Id>,
}

impl World {
    /// Runs until the time at which all faults end.
    pub(super) fn run_faults(&mut self) {
        let mut faults = self.plan.faults.clone();
        faults.sort_by_key(|fault| fault.at_ms);
        let mut coming = VecDeque::from(faults);
        let mut waiting = Vec::new();
        let mut ongoing = Ongoing::default();
        while self.now_ms() < self.plan.heal_at {
            let now_ms = self.now_ms();
            if now_ms.is_multiple_of(RETRY_MS) {
                for fault in waiting.extract_if(.., |fault: &mut Fault| now_ms >= fault.at_ms + RETRY_TIMEOUT_MS) {
                    self.history.record(Event::LeftOut(fault));
                }
                waiting.retain(|fault| !self.begin(*fault, &mut ongoing));
                self.restore_copy(&mut ongoing);
            }
            while let Some(fault) = coming.pop_front_if(|fault| fault.at_ms <= now_ms) {
                if !self.begin(fault, &mut ongoing) {
                    waiting.push(fault);
                }
            }
            for (fault, number) in ongoing.hardware.extract_if(.., |(fault, _)| fault.at_ms + fault.for_ms <= now_ms) {
                self.machines.get(&number).into_iter().for_each(|machine| set_hardware(machine, fault.kind, 0));
            }
            for (fault, number) in ongoing.hardware.iter().filter(|(fault, _)| fault.kind == Kind::FlapDisk) {
                let sync_ms = if (now_ms - fault.at_ms) % FLAP_PERIOD_MS < FLAP_STALLED_MS { i64::MAX } else { 0 };
                self.machines.get(number).into_iter().for_each(|machine| set_hardware(machine, fault.kind, sync_ms));
            }
            self.tick();
        }
        let never_restored = ongoing.copy.map(|(_, fault)| fault);
        waiting
            .into_iter()
            .chain(coming)
            .chain(never_restored)
            .for_each(|fault| self.history.record(Event::LeftOut(fault)));
    }

    /// Returns `false` if the fault has to wait.
    fn begin(&mut self, fault: Fault, ongoing: &mut Ongoing) -> bool {
        let targets: Vec<usize> = match fault.target {
            Target::Node(number) => self.machines.contains_key(&number).then_some(number).into_iter().collect(),
            Target::Leader => self.running().filter(|one| one.leads()).map(|one| one.host.machine()).take(1).collect(),
            Target::All => self.machines.keys().copied().filter(|number| *number != TWIN).collect(),
        };
        if targets.is_empty() || !self.allows(fault, &targets, ongoing) {
            return false;
        }
        let named = if fault.target == Target::All { Target::All } else { Target::Node(targets[0]) };
        let fault = Fault { at_ms: self.now_ms(), target: named, ..fault };
        self.history.record(Event::Fault(fault));
        let until_ms = fault.at_ms + fault.for_ms;
        if !matches!(fault.kind, Kind::Jump | Kind::Drift | Kind::Repeat | Kind::Upgrade | Kind::OldDisk) {
            ongoing.disturbed_until_ms = ongoing.disturbed_until_ms.max(until_ms);
        }
        if (Kind::Isolate..=Kind::Repeat).contains(&fault.kind)
            || (Kind::CutCalls..=Kind::FlapCalls).contains(&fault.kind)
        {
            let machine = (named != Target::All).then_some(targets[0]);
            self.network.disturb(Disturbance { kind: fault.kind, machine, amount: fault.amount, until_ms });
            return true;
        }
        targets.into_iter().for_each(|number| self.hit(number, fault, ongoing));
        true
    }

    fn allows(&self, fault: Fault, targets: &[usize], ongoing: &Ongoing) -> bool {
        let members = self.members.1.all();
        let is_one = targets.len() == 1;
        match fault.kind {
            // A copy with the name of an original that nobody hears cannot be told from a node that has moved.
            _ if self.clone_deaf_until_ms.is_some() => {
                matches!(fault.kind, Kind::Delay | Kind::Repeat) && fault.amount <= 50
            }
            Kind::Clone if !self.is_calm(ongoing) || !members.contains(&self.machines[&targets[0]].id()) => false,
            // An operator vouches that no original runs anywhere.
            Kind::Confirm => !self.machines.contains_key(&TWIN),
            // Without the id of its cluster, a node may be one of those that are still creating it.
            Kind::Readdress => {
                let is_free = |number: &usize| {
                    !self.machines.contains_key(&TWIN) || self.dns.address_of(TWIN) != address_of(*number, fault.amount)
                };
                let has_cluster = |number: &usize| self.machines[number].disk.lock().cluster_id.is_some();
                !self.has_old_disk(ongoing) && targets.iter().all(|number| is_free(number) && has_cluster(number))
            }
            // The others only remember in memory that a disk is an older copy.
            Kind::Kill | Kind::Crash | Kind::Stop | Kind::Move | Kind::Release => !self.has_old_disk(ongoing),
            // The time of the state follows the majority of the clocks.
            Kind::Jump | Kind::Drift => is_one && ongoing.wrong_clock.is_none_or(|number| number == targets[0]),
            Kind::Join => !members.is_empty() && self.free_machine().is_some(),
            Kind::Remove | Kind::ForceRemove => is_one && (&members - &self.leaving()).len() >= 3,
            Kind::LoseDisk => is_one && !self.machines.contains_key(&TWIN) && self.survives_a_lost_disk(),
            Kind::OldDisk => is_one && ongoing.copy.is_none(),
            // A copy of an empty disk cannot be told from the original.
            Kind::Twin | Kind::Clone => {
                let original = &self.machines[&targets[0]];
                is_one
                    && !self.machines.contains_key(&TWIN)
                    && !self.lost.contains(&original.id())
                    && original.disk.lock().log.end() > 0
            }
            _ => true,
        }
    }

    fn hit(&mut self, number: usize, fault: Fault, ongoing: &mut Ongoing) {
        let (Some(machine), until_ms) = (self.machines.get_mut(&number), fault.at_ms + fault.for_ms) else { return };
        let node = machine.id();
        let process = machine.process.as_mut();
        if matches!(
            fault.kind,
            Kind::Kill | Kind::Crash | Kind::Stop | Kind::Move | Kind::Readdress | Kind::Release | Kind::LoseDisk
        ) {
            machine.down_until_ms = machine.down_until_ms.max(until_ms);
        }
        match (fault.kind, process) {
            (Kind::Kill, Some(process)) => process.host.power.fail_after(fault.amount.unsigned_abs()),
            (Kind::Crash, Some(_)) => {
                self.kill(number);
                for to in self.machines.keys().copied() {
                    self.network.send(Message { from: number, to, content: Content::Closed, caller: None });
                }
            }
            (Kind::Freeze, Some(process)) => process.frozen_until_ms = until_ms,
            (Kind::Stop, Some(process)) => process.controls.stop.notify_one(),
            (Kind::Release, process) => {
                process.into_iter().for_each(|process| process.controls.stop.notify_one());
                machine.highest = fault.amount as u32;
            }
            (Kind::HangDisk | Kind::FlapDisk, _) => {
                set_hardware(machine, fault.kind, i64::MAX);
                ongoing.hardware.push((fault, number));
            }
            (Kind::SlowDisk | Kind::ThrottleDisk | Kind::Jump | Kind::Drift, _) => {
                set_hardware(machine, fault.kind, fault.amount);
                ongoing.hardware.push((fault, number));
                if matches!(fault.kind, Kind::Jump | Kind::Drift) {
                    ongoing.wrong_clock = Some(number);
                }
            }
            (Kind::Burst, Some(process)) => process.spawn(|_, consensus| async move {
                let unchanged = |_| consensus.propose(Uuid::new_v4(), Command::RaiseLevel { level: 1 });
                join_all((0..fault.amount).map(unchanged)).await;
            }),
            (Kind::OldDisk, _) => ongoing.copy = Some((copy_of(machine, &mut self.random), fault)),
            (Kind::Move, _) => {
                self.kill(number);
                self.dns.move_machine(number, until_ms + fault.amount.unsigned_abs());
            }
            (Kind::Readdress, _) => {
                self.kill(number);
                self.dns.assign(number, address_of(number, fault.amount));
            }
            (Kind::Confirm, _) => self.confirm(),
            (Kind::Twin | Kind::Clone, _) => {
                self.twin_was_member = false;
                self.dns.assign(TWIN, address_of(TWIN, fault.at_ms as i64));
                self.clone_deaf_until_ms = (fault.kind == Kind::Clone).then_some(until_ms);
                let disk = Arc::new(Mutex::new(copy_of(machine, &mut self.random)));
                let highest = machine.highest;
                let twin = Machine { hardware: Arc::default(), disk, highest, process: None, down_until_ms: 0 };
                self.machines.insert(TWIN, twin);
            }
            (Kind::LoseDisk, _) => {
                let empty = self.new_disk(number);
                self.replace_disk(number, empty);
            }
            (Kind::Join, _) => {
                self.free_machine().into_iter().for_each(|free| self.add_machine(free, fault.amount as u32))
            }
            (Kind::Drain | Kind::Remove | Kind::ForceRemove | Kind::Upgrade, _) => self.operate(fault.kind, node),
            _ => {}
        }
    }

    /// Runs an operator's command at any node.
    pub(super) fn operate(&mut self, kind: Kind, node: Id) {
        let mut random = SmallRng::from_rng(&mut self.random);
        let Some(process): Option<&mut Process> = self.running().choose(&mut random) else { return };
        if matches!(kind, Kind::Remove | Kind::ForceRemove) {
            process.host.history.record(Event::RemovalAsked(node));
        }
        process.spawn(|host, consensus| async move {
            let how = match kind {
                Kind::Remove => Removal::Safe,
                Kind::ForceRemove => Removal::Force,
                Kind::Upgrade => return drop(consensus.upgrade().await),
                _ => {
                    let drain = Command::DrainNode { node: node.0, draining: true };
                    return drop(consensus.propose(Uuid::new_v4(), drain).await);
                }
            };
            if let Err(RemoveError::Refused(reason)) = consensus.remove(node.0, how).await {
                host.record(Event::RemovalRefused { node, reason });
            }
        });
    }

    /// Puts the copy of a disk back, once all members know that the node had more.
    fn restore_copy(&mut self, ongoing: &mut Ongoing) {
        let now_ms = self.now_ms();
        let Some((copy, _)) = ongoing.copy.as_ref().filter(|(_, fault)| now_ms >= fault.at_ms + fault.for_ms) else {
            return;
        };
        let node = copy.id;
        let end = copy.log.end();
        let had_more = |(at_ms, event): &(u64, Event)| {
            at_ms + CALM_MS < now_ms
                && matches!(event, Event::Applied { node: by, revision, .. } if *by == node && *revision > end)
        };
        if self.is_calm(ongoing)
            && !self.machines.contains_key(&TWIN)
            && self.members.1.all().contains(&node)
            && self.survives_a_lost_disk()
            && self.history.read(|all| all.iter().any(had_more))
        {
            let Some((copy, _)) = ongoing.copy.take() else { return };
            self.replace_disk(node.machine(), Arc::new(Mutex::new(copy)));
            ongoing.restored = Some(node);
        }
    }

    /// Whether all members run, and have heard each other for a while.
    fn is_calm(&self, ongoing: &Ongoing) -> bool {
        let members = self.members.1.all();
        let processes = self.machines.values().filter_map(|machine| machine.process.as_ref());
        let running = processes.filter(|one| one.consensus().is_some() && one.host.machine() != TWIN);
        let steady = running.filter(|one| members.contains(&one.host.id) && !one.host.power.will_fail()).count();
        let is_known = |node: &Id| self.addresses.get(node) == Some(&self.dns.address_of(node.machine()));
        self.now_ms() > ongoing.disturbed_until_ms.max(self.dns.stale_until_ms()).max(self.moved_ms) + CALM_MS
            && steady == members.len()
            && members.iter().all(is_known)
    }

    fn replace_disk(&mut self, number: usize, disk: Arc<Mutex<Disk>>) {
        self.kill(number);
        let Some(machine) = self.machines.get_mut(&number) else { return };
        self.lost.insert(machine.id());
        self.history.record(Event::DiskLost(machine.id()));
        machine.disk = disk;
    }

    fn has_old_disk(&self, ongoing: &Ongoing) -> bool {
        self.machines.values().any(|machine| Some(machine.id()) == ongoing.restored)
    }

    /// Whether a majority of the voters would still have their disks, whichever of the pending removals succeed.
    fn survives_a_lost_disk(&self) -> bool {
        let members = &self.members.1;
        (&members.voters - &self.leaving()).len() >= 3 && members.all().is_disjoint(&self.lost)
    }

    /// The nodes whose removal was asked for, and not refused.
    fn leaving(&self) -> BTreeSet<Id> {
        let mut leaving = Vec::new();
        self.history.read(|events| {
            for (_, event) in events {
                match event {
                    Event::RemovalAsked(node) => leaving.push(*node),
                    Event::RemovalRefused { node, .. } => {
                        leaving.iter().position(|other| other == node).map(|at| leaving.remove(at));
                    }
                    _ => {}
                }
            }
        });
        leaving.into_iter().collect()
    }

    fn free_machine(&self) -> Option<usize> {
        (1..=NODES_MAX).find(|number| !self.machines.contains_key(number))
    }
}

/// An amount of 0 ends the fault.
pub(super) fn set_hardware(machine: &Machine, kind: Kind, amount: i64) {
    let hardware = &machine.hardware;
    if kind == Kind::SlowDisk {
        return hardware.slow_sync_ms.store(amount.unsigned_abs(), Relaxed);
    }
    if matches!(kind, Kind::ThrottleDisk | Kind::HangDisk | Kind::FlapDisk) {
        return hardware.sync_min_ms.store(amount.unsigned_abs(), Relaxed);
    }
    hardware.ahead_ms.store(if kind == Kind::Jump { amount.saturating_mul(1000) } else { 0 }, Relaxed);
    hardware.drift_percent.store(if kind == Kind::Drift { amount } else { 0 }, Relaxed);
}

/// What a snapshot of the machine's volume contains.
fn copy_of(machine: &Machine, random: &mut impl rand::RngExt) -> Disk {
    let mut copy = machine.disk.lock().clone();
    copy.lose_power(random);
    copy
}
