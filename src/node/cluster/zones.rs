//! Records the zone of this node in the cluster: the configured one, or else that of its machine in Kubernetes.
//!
//! Zones decide where blobs belong. So a zone that nobody has configured is only recorded when the zones of all nodes
//! are known, and every node has room for the blobs that it would get. It is kept while the API server cannot tell, and
//! if the machine loses its label.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytesize::ByteSize;
use flotilla_raft::{Command, Consensus, Member, NodeId, Task, WholeState as _};
use flotilla_storage::StorageError;
use futures::future::{join, join_all};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use uuid::Uuid;

use crate::blobs::{Blobs, placement};
use crate::http::readiness::Readiness;
use crate::kubernetes::Installation;
use crate::peers::client::CONTROL_TIMEOUT;
use crate::process::backoff::Backoff;
use crate::process::blocking::blocking;
use crate::process::problems::{Problem, ProblemKind};
use crate::registry::maintenance::Maintenance;

/// How often the recorded zone is compared with the one that this node should have.
const COMPARE_EVERY: Duration = Duration::from_secs(1);

/// How often the zone of the machine is read. After a failure, the pause grows from the first value.
const LEARN_FIRST_PAUSE: Duration = Duration::from_secs(1);
const LEARN_EVERY: Duration = Duration::from_secs(30);

/// The longest pause between two calculations of the nodes' shares. Each reads the names of all blobs.
const SHARES_PAUSE_MAX: Duration = Duration::from_secs(5 * 60);

/// How much of a node's room the blobs that zones move to it may take, in percent. Pushes need the rest.
const ROOM_USED_MAX: u64 = 90;

/// A cluster is known to use zones if this many members have one, or all others. Several nodes may join at once.
const ZONED_MEMBERS_MIN: usize = 3;

/// What a node knows about its zone.
pub(crate) struct Zones {
    blobs: Blobs,
    maintenance: Maintenance,
    readiness: Readiness,
    installation: Option<Installation>,
    /// The zone of its machine, which is empty if that has none; `None` until the API server has answered.
    of_machine: Mutex<Option<String>>,
    /// Why that zone is not recorded.
    obstacles: Mutex<Vec<Problem>>,
}

/// What a node tells the others before zones are recorded.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ZoneReport {
    /// The zone that it should have, which is empty if its machine has none; `None` if it cannot tell.
    zone: Option<String>,
    /// The size of the blobs that belong on it and that it has.
    held_bytes: u64,
    /// How much more fits; `None` until it knows its limit, and has measured its blobs.
    room_bytes: Option<u64>,
}

/// How an attempt to record zones has ended.
enum Attempt {
    /// There is nothing to do now.
    Idle,
    /// These problems say which nodes lack a zone, or room.
    Hindered(Vec<Problem>),
}

impl Zones {
    /// Nothing happens until [`Zones::run`] is called.
    pub(crate) fn new(
        blobs: Blobs,
        maintenance: Maintenance,
        readiness: Readiness,
        installation: Option<Installation>,
    ) -> Self {
        Self { blobs, maintenance, readiness, installation, of_machine: Mutex::default(), obstacles: Mutex::default() }
    }

    /// Why the zones of the machines are not recorded.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let mut problems = self.obstacles.lock().clone();
        let name = &self.blobs.config().name;
        if self.is_without_label() && !problems.iter().any(|problem| problem.subject == *name) {
            problems.push(missing_label(name));
        }
        problems
    }

    /// Whether other members have zones, while this node has none to record.
    fn is_without_label(&self) -> bool {
        let consensus = self.blobs.consensus();
        let has_no_zone = self.blobs.config().zone.is_empty()
            && self.of_machine.lock().as_ref().is_some_and(String::is_empty)
            && recorded_zone(consensus).is_some_and(|zone| zone.is_empty());
        has_no_zone && consensus.members().iter().any(|member| !member.seat.zone.is_empty())
    }

    /// Keeps the recorded zone of this node up to date, until the node stops.
    pub(crate) async fn run(self: Arc<Self>, task: Task) {
        let Some(installation) = &self.installation else { return self.record_configured(&task).await };
        let record = async {
            if self.blobs.config().zone.is_empty() {
                self.record_learnt().await
            } else {
                self.record_configured(&task).await
            }
        };
        join(self.learn(installation, &task), record).await;
    }

    /// This node's report.
    pub(crate) async fn report(&self) -> Result<ZoneReport, StorageError> {
        let disk = self.blobs.disk().clone();
        let is_known = self.maintenance.storage_size().is_known;
        let room_bytes = if is_known { Some(blocking(move || disk.room_bytes()).await??) } else { None };
        let is_configured = !self.blobs.config().zone.is_empty() || self.installation.is_none();
        let zone = if is_configured { Some(self.blobs.config().zone.clone()) } else { self.of_machine.lock().clone() };
        Ok(ZoneReport { zone, held_bytes: self.blobs.counts().held_bytes, room_bytes })
    }

    async fn record_configured(&self, task: &Task) {
        let consensus = self.blobs.consensus();
        let config = self.blobs.config();
        loop {
            match recorded_zone(consensus) {
                Some(recorded) if recorded == config.zone => return task.succeeded(),
                Some(_) => {
                    let command = Command::PlaceNode { node: consensus.node_id(), zone: config.zone.clone() };
                    task.report(consensus.propose(Uuid::new_v4(), command).await.map(drop));
                }
                None => {}
            }
            sleep(COMPARE_EVERY / 2).await;
        }
    }

    /// Reads the zone of this node's machine, and publishes it for the machines that pull.
    async fn learn(&self, installation: &Installation, task: &Task) {
        let name = &self.blobs.config().name;
        let mut backoff = Backoff::new(LEARN_FIRST_PAUSE, LEARN_EVERY);
        loop {
            let is_settled = async {
                let Some(zone) = installation.zone_of_machine(name).await? else { return Ok(false) };
                *self.of_machine.lock() = Some(zone.clone());
                installation.publish_zone(name, &zone).await
            };
            let is_settled: anyhow::Result<bool> = is_settled.await;
            let pause = if matches!(is_settled, Ok(true)) { LEARN_EVERY } else { backoff.advance() };
            task.report(is_settled.map(drop));
            sleep(pause).await;
        }
    }

    async fn record_learnt(&self) {
        let mut backoff = Backoff::new(COMPARE_EVERY, SHARES_PAUSE_MAX);
        let mut next_attempt = Instant::now();
        loop {
            let learnt = self.of_machine.lock().clone().unwrap_or_default();
            let is_outdated =
                !learnt.is_empty() && recorded_zone(self.blobs.consensus()).is_some_and(|zone| zone != learnt);
            if !is_outdated {
                self.obstacles.lock().clear();
                backoff.reset();
                next_attempt = Instant::now();
            } else if next_attempt <= Instant::now() && self.readiness.has_caught_up() {
                match self.attempt(learnt).await {
                    Ok(Attempt::Idle) => {}
                    Ok(Attempt::Hindered(problems)) => {
                        *self.obstacles.lock() = problems;
                        next_attempt = Instant::now() + backoff.advance();
                    }
                    Err(error) => {
                        tracing::warn!(error = format!("{error:#}"), "cannot record the zones of the nodes");
                        next_attempt = Instant::now() + backoff.advance();
                    }
                }
            }
            sleep(COMPARE_EVERY).await;
        }
    }

    /// Records the zones of all nodes, one right after the other, so that blobs move only once.
    async fn attempt(&self, own_zone: String) -> anyhow::Result<Attempt> {
        let consensus = self.blobs.consensus();
        let layout = consensus.layout_revision();
        let before = consensus.members();
        // A node without a zone counts as a zone of its own. So once the others have theirs, it is waiting that moves blobs
        // to the wrong nodes.
        let is_new = recorded_zone(consensus).is_some_and(|zone| zone.is_empty());
        let with_zone = before.iter().filter(|member| !member.seat.zone.is_empty()).count();
        if is_new && with_zone >= ZONED_MEMBERS_MIN.min(before.len().saturating_sub(1)) {
            consensus.propose(Uuid::new_v4(), Command::PlaceNode { node: consensus.node_id(), zone: own_zone }).await?;
            return Ok(Attempt::Idle);
        }

        let Some(reports) = self.reports(&before).await else { return Ok(Attempt::Idle) };
        let mut after = before.to_vec();
        for member in &mut after {
            if let Some(zone) = reports.get(&member.id).and_then(|report| report.zone.clone())
                && !zone.is_empty()
            {
                member.seat.zone = zone;
            }
        }
        let unlabelled = after.iter().filter(|member| member.seat.zone.is_empty() && !member.seat.draining);
        let problems: Vec<Problem> = unlabelled.map(|member| missing_label(&member.record.name)).collect();
        if !problems.is_empty() {
            return Ok(Attempt::Hindered(problems));
        }

        let (old_shares, new_shares) = {
            let consensus = consensus.clone();
            let default = self.blobs.config().replicas;
            let layouts = [before.to_vec(), after.clone()];
            blocking(move || shares(&consensus, default, &layouts)).await??.into()
        };
        let mut problems = Vec::new();
        for member in &after {
            let share = |shares: &Shares| shares.get(&member.id).copied().unwrap_or(0);
            if let Some(report) = reports.get(&member.id)
                && share(&new_shares) > share(&old_shares)
            {
                problems.extend(shortage(&member.record.name, share(&new_shares), report));
            }
        }
        if !problems.is_empty() {
            return Ok(Attempt::Hindered(problems));
        }
        // Another node may have been faster, or a member may have joined.
        if consensus.layout_revision() != layout {
            return Ok(Attempt::Idle);
        }
        for (old, new) in before.iter().zip(after).filter(|(old, new)| old.seat.zone != new.seat.zone) {
            tracing::info!(
                name = old.record.name,
                zone = new.seat.zone,
                "recording the zone of the worker node that a node runs on"
            );
            consensus.propose(Uuid::new_v4(), Command::PlaceNode { node: new.id, zone: new.seat.zone }).await?;
        }
        Ok(Attempt::Idle)
    }

    /// The reports of the members; `None` while one that stores blobs does not answer, does not know its room, or has never
    /// known its zone.
    async fn reports(&self, members: &[Member]) -> Option<BTreeMap<NodeId, ZoneReport>> {
        let ask = async |member: &Member| -> Option<ZoneReport> {
            if member.id == self.blobs.consensus().node_id() {
                self.report().await.ok()
            } else if self.blobs.consensus().reachable(member.id) {
                self.blobs.peers().read(member, "/zone", CONTROL_TIMEOUT).await.ok()
            } else {
                None
            }
        };
        let mut asked = Vec::new();
        for member in members {
            asked.push(ask(member));
        }
        let mut reports = BTreeMap::new();
        for (member, report) in members.iter().zip(join_all(asked).await) {
            match report {
                Some(report)
                    if report.room_bytes.is_some() && (report.zone.is_some() || !member.seat.zone.is_empty()) =>
                {
                    reports.insert(member.id, report);
                }
                _ if member.seat.draining => {}
                _ => return None,
            }
        }
        Some(reports)
    }
}

/// The zone that the cluster has for this node; `None` if the node has joined, but has not applied that yet.
fn recorded_zone(consensus: &Consensus) -> Option<String> {
    let members = consensus.members();
    members.iter().find(|member| member.id == consensus.node_id()).map(|own| own.seat.zone.clone())
}

/// The size in bytes of the blobs that belong on each node.
type Shares = BTreeMap<NodeId, u64>;

/// The shares of the nodes in two layouts. Does blocking I/O.
fn shares(consensus: &Consensus, default: usize, layouts: &[Vec<Member>; 2]) -> Result<[Shares; 2], StorageError> {
    let registry = consensus.registry();
    let replicas = registry.replicas(&consensus.rules(), default)?;
    let mut shares = [Shares::new(), Shares::new()];
    for blob in registry.walk_file_blobs() {
        let (digest, size) = blob?;
        for (members, shares) in layouts.iter().zip(&mut shares) {
            for node in placement::placed(&digest, members, replicas.of(&digest, default)) {
                *shares.entry(node).or_default() += size;
            }
        }
    }
    Ok(shares)
}

fn missing_label(name: &str) -> Problem {
    let message = format!(
        "copies of blobs are not spread over the zones of the worker nodes, because that of {name} has no zone"
    );
    Problem::new(
        ProblemKind::ZonesWaiting,
        name,
        message,
        "Give that worker node the label topology.kubernetes.io/zone",
    )
}

/// The problem of a node that has no room for a share of this many bytes.
fn shortage(name: &str, share: u64, report: &ZoneReport) -> Option<Problem> {
    let growth = share.saturating_sub(report.held_bytes);
    if growth <= report.room_bytes.unwrap_or(0) / 100 * ROOM_USED_MAX {
        return None;
    }
    // Without the room, which changes all the time, all nodes report the same text.
    let message = format!(
        "copies of blobs are not spread over the zones of the worker nodes, because {name} has no room for {} more",
        ByteSize(growth)
    );
    let remedy = "Enlarge its volume, add a node in its zone, or delete images. The blobs then move within minutes";
    Some(Problem::new(ProblemKind::ZonesWaiting, name, message, remedy))
}
