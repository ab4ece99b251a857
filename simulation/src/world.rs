//! All machines, and the loop that lets time pass for them.

mod faults;
mod healing;
mod moves;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::network::{CallError, ConnectionFailure};
use flotilla_raft::{Levels, NodeRecord, Options};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use uuid::Uuid;

use crate::disk::Disk;
use crate::dns::{Dns, address_of, name_of};
use crate::history::{Event, History, Id, Members};
use crate::host::{Hardware, Host};
use crate::network::{Content, Message, Network};
use crate::plan::{NEWEST, NODES_MAX, Plan};
use crate::power::Power;
use crate::process::Process;
use crate::random::generator;

/// How long a supervisor waits before it restarts a node that has exited.
const RESTART_MS: u64 = 2000;

/// The number of the machine on which twins start.
const TWIN: usize = NODES_MAX + 1;

/// Runs a plan.
pub(crate) fn run(plan: &Plan, history: &History) {
    history.record(Event::Began { max_voters: plan.max_voters as usize });
    let mut world = World::new(plan.clone(), history.clone());
    (1..=plan.nodes as usize).for_each(|machine| world.add_machine(machine, plan.level as u32));
    world.run_faults();
    world.heal();
    std::mem::take(&mut world.machines).into_values().filter_map(|machine| machine.process).for_each(Process::kill);
}

struct World {
    plan: Plan,
    history: History,
    network: Network,
    dns: Dns,
    random: SmallRng,
    machines: BTreeMap<usize, Machine>,
    /// How many disks each machine has had.
    disks: BTreeMap<usize, u8>,
    /// The newest members that a node has applied, and their revision.
    members: (u64, Members),
    /// Nodes that have been members.
    joined: BTreeSet<Id>,
    /// Nodes whose disks were lost or replaced by an older copy.
    lost: BTreeSet<Id>,
    /// If the twin has the name of its original: until when it gets no answers.
    clone_deaf_until_ms: Option<u64>,
    /// The addresses that the cluster has for its members.
    addresses: BTreeMap<Id, String>,
    /// When one of them last changed.
    moved_ms: u64,
    /// Whether the twin is a former original.
    twin_was_member: bool,
}

struct Machine {
    hardware: Arc<Hardware>,
    disk: Arc<Mutex<Disk>>,
    /// The highest level that its release supports.
    highest: u32,
    process: Option<Process>,
    /// It is not started before this time.
    down_until_ms: u64,
}

impl Machine {
    fn id(&self) -> Id {
        self.disk.lock().id
    }
}

impl World {
    fn new(plan: Plan, history: History) -> Self {
        let network = Network::new(history.clone(), generator(plan.seed, 1));
        let random = generator(plan.seed, 2);
        let (dns, machines, disks, members, joined, lost) = Default::default();
        let (clone_deaf_until_ms, addresses, moved_ms, twin_was_member) = Default::default();
        Self {
            plan,
            history,
            network,
            dns,
            random,
            machines,
            disks,
            members,
            joined,
            lost,
            clone_deaf_until_ms,
            addresses,
            moved_ms,
            twin_was_member,
        }
    }

    fn now_ms(&self) -> u64 {
        self.history.now_ms()
    }

    fn add_machine(&mut self, number: usize, highest: u32) {
        self.dns.assign(number, address_of(number, 0));
        let disk = self.new_disk(number);
        let down_until_ms = self.now_ms() + self.random.random_range(0..300);
        self.machines.insert(number, Machine { hardware: Arc::default(), disk, highest, process: None, down_until_ms });
    }

    fn new_disk(&mut self, machine: usize) -> Arc<Mutex<Disk>> {
        let disks = self.disks.entry(machine).or_default();
        *disks += 1;
        Arc::new(Mutex::new(Disk::new(Id::new(self.random.random(), machine, *disks))))
    }

    /// Lets a millisecond pass.
    fn tick(&mut self) {
        self.history.tick();
        while let Some(message) = self.network.receive() {
            self.deliver(message);
        }
        let now_ms = self.now_ms();
        for number in 1..=TWIN {
            let Some(machine) = self.machines.get_mut(&number) else { continue };
            let Some(process) = &mut machine.process else {
                if now_ms >= machine.down_until_ms {
                    self.start(number);
                }
                continue;
            };
            let has_applied = process.run();
            let ended = if process.host.power.is_off() { Some(None) } else { process.controls.ended.get().cloned() };
            if has_applied && number != TWIN {
                self.follow_members(number);
            }
            match ended {
                Some(Some(reason)) => self.exited(number, reason),
                Some(None) => self.kill(number),
                None => {}
            }
        }
        self.follow_twin();
    }

    fn deliver(&mut self, message: Message) {
        let is_request = matches!(message.content, Content::Request { .. });
        match self.machines.get_mut(&message.to).and_then(|machine| machine.process.as_mut()) {
            Some(process) => {
                self.network.repeat(&message);
                process.receive(message);
            }
            None if is_request => {
                let content = Content::Response(Err(CallError::Unreachable(ConnectionFailure::Refused)));
                self.network.send(Message { from: message.to, to: message.from, content, caller: message.caller });
            }
            None => {}
        }
    }

    /// What an operator would write into `peers` now.
    fn peers(&self) -> Vec<String> {
        self.machines.keys().filter(|peer| **peer != TWIN).map(|peer| self.dns.address_of(*peer)).collect()
    }

    fn start(&mut self, number: usize) {
        let peers = self.peers();
        let (plan, Some(machine)) = (&self.plan, self.machines.get_mut(&number)) else { return };
        let id = machine.id();
        let highest = machine.highest;
        let deaf_until_ms = self.clone_deaf_until_ms.filter(|_| number == TWIN);
        let named_after = if deaf_until_ms.is_some() { id.machine() } else { number };
        let name = name_of(id.machine());
        let address = self.dns.address_of(named_after);
        let options = Options {
            data_dir: name.clone().into(),
            min_free_bytes: 0,
            node_id: id.0,
            record: NodeRecord { name, peer_address: address.clone(), url: String::new() },
            peers,
            cluster_id: machine.disk.lock().cluster_id,
            former_cluster: None,
            awaits_restore: false,
            snapshot_every: plan.snapshot_every,
            keep: plan.keep,
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(500),
            election_max: Duration::from_millis(900),
            voters_max: plan.max_voters as usize,
            replicas: 3,
            min_copies: 2,
            replace_lost_nodes: true,
            version: format!("level-{highest}"),
            upgrade_after: Some(Duration::from_millis(plan.upgrade_after)).filter(|after| !after.is_zero()),
            levels: Levels { highest, ..Levels::SUPPORTED },
        };
        let host = Host {
            machine: number.into(),
            is_twin: (number == TWIN).into(),
            was_member: self.twin_was_member,
            testifies: highest == NEWEST,
            id,
            address,
            dns: self.dns.clone(),
            has_followed_hint: false.into(),
            deaf_until_ms: deaf_until_ms.unwrap_or(0),
            hardware: machine.hardware.clone(),
            disk: machine.disk.clone(),
            power: Power::default(),
            network: self.network.clone(),
            history: self.history.clone(),
            random: Mutex::new(SmallRng::from_rng(&mut self.random)),
            process: Uuid::new_v4(),
        };
        self.history.record(if number == TWIN { Event::TwinStarted(id) } else { Event::Started { node: id, highest } });
        machine.process = Some(Process::start(host, options, plan.nodes as usize));
    }

    fn follow_members(&mut self, number: usize) {
        let process = self.machines.get(&number).and_then(|machine| machine.process.as_ref());
        let Some(consensus) = process.and_then(Process::consensus) else { return };
        let revision = consensus.applied_index();
        let all = consensus.members();
        if revision <= self.members.0 {
            return;
        }
        let ids = |votes| all.iter().filter(|member| member.voter == votes).map(|member| Id(member.id)).collect();
        let members = Members { voters: ids(true), learners: ids(false) };
        if members != self.members.1 {
            self.joined.extend(members.all());
            self.history.record(Event::Members { revision, members: members.clone() });
        }
        self.members = (revision, members);
        self.follow_addresses(&all);
    }

    /// Ends the process of a machine at once.
    fn kill(&mut self, number: usize) {
        if let Some(process) = self.machines.get_mut(&number).and_then(|machine| machine.process.take()) {
            if number != TWIN {
                self.history.record(Event::Down(process.host.id));
            }
            process.kill();
        }
    }

    /// Does what an operator would do with a node that has exited.
    fn exited(&mut self, number: usize, reason: String) {
        let Some(mut machine) = self.machines.remove(&number) else { return };
        let node = machine.id();
        machine.process.take().into_iter().for_each(Process::kill);
        if number == TWIN {
            self.clone_deaf_until_ms = None;
            return self.history.record(Event::TwinExited(node));
        }
        self.history.record(Event::Exited { node, reason });
        if self.lost.contains(&node) {
            // `flotilla node rebuild`
            machine.disk = self.new_disk(number);
        } else if self.joined.contains(&node) && !self.members.1.all().contains(&node) {
            return;
        }
        machine.down_until_ms = machine.down_until_ms.max(self.now_ms() + RESTART_MS);
        self.machines.insert(number, machine);
    }

    /// The processes that answer calls.
    fn running(&mut self) -> impl Iterator<Item = &mut Process> {
        let processes = self.machines.values_mut().filter_map(|machine| machine.process.as_mut());
        processes.filter(|process| process.consensus().is_some() && process.host.machine() != TWIN)
    }
}
