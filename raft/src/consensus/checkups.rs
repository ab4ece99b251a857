//! Gathers what [`crate::fitness`] needs to judge this node, and answers how fit each member is.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_storage::planted::Bug;
use flotilla_storage::reads_blocked_for;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Consensus;
use super::liveness::SILENCE_MAX;
use crate::fitness::{Ailment, Diagnosis, Fitness, HANGS_AFTER, Judge, OtherSigns, Signs, Vitals};
use crate::member::NodeId;

/// How long a judgement is used. Whoever needs a later one makes it, because a disk that hangs may block any task.
const JUDGED_EVERY: Duration = Duration::from_millis(200);

/// Once reads of the state have been blocked for this long, new ones wait without a thread.
const READS_LATE_AFTER: Duration = Duration::from_millis(100);

/// How long one member must have failed to reach another before that is reported.
const LINK_BROKEN_AFTER: Duration = Duration::from_secs(5);

/// What this node knows about its own fitness and that of the others.
#[derive(Default)]
pub(super) struct Checkups {
    /// Locked before the other fields.
    own: Mutex<OwnCheckup>,
    heard: Mutex<BTreeMap<NodeId, Heard>>,
    slow_links: Mutex<BTreeSet<NodeId>>,
    is_cut_off: watch::Sender<bool>,
}

#[derive(Default)]
struct OwnCheckup {
    judge: Judge,
    judged_at: Option<Instant>,
    vitals: Vitals,
    /// Since when the first of two members does not reach the second, although this node reaches both.
    broken_links: BTreeMap<(NodeId, NodeId), Instant>,
}

/// What has arrived from another member, and when.
#[derive(Default)]
struct Heard {
    called_at: Option<Instant>,
    vitals: Option<(Instant, Vitals)>,
}

impl Heard {
    fn fresh_vitals(&self) -> Option<&Vitals> {
        let (at, vitals) = self.vitals.as_ref()?;
        (at.elapsed() < SILENCE_MAX).then_some(vitals)
    }
}

impl Consensus {
    /// How fit a member is; `None` if nothing is known, because it is silent.
    pub fn diagnosis_of(&self, id: NodeId) -> Option<Diagnosis> {
        let reported = if id == self.node_id() {
            Some(self.own_diagnosis())
        } else {
            self.inner.checkups.heard.lock().get(&id).and_then(Heard::fresh_vitals).map(|vitals| vitals.diagnosis)
        };
        if reported.is_none_or(|reported| reported.fitness == Fitness::Fit) && self.has_slow_link(id) {
            return Some(Diagnosis { fitness: Fitness::Slow, ailment: Some(Ailment::SlowLink) });
        }
        reported
    }

    /// How fit a member is. One about which nothing is known counts as fit, so also ask whether it is reachable.
    pub fn fitness_of(&self, id: NodeId) -> Fitness {
        self.diagnosis_of(id).unwrap_or_default().fitness
    }

    /// Whether a member answers and does its work, if only slowly.
    pub fn is_working(&self, id: NodeId) -> bool {
        self.reachable(id) && !self.diagnosis_of(id).is_some_and(Diagnosis::has_failed)
    }

    /// Why this node should get no requests, if it is unfit. Never blocks.
    pub fn why_unfit(&self) -> Option<Ailment> {
        let Diagnosis { fitness, ailment } = self.own_diagnosis();
        if fitness == Fitness::Unfit { ailment } else { None }
    }

    /// Whether a request should wait for the leader: there is a quorum, and this node is not cut off from it.
    pub fn is_in_touch(&self) -> bool {
        self.quorum_reachable() && !*self.inner.checkups.is_cut_off.borrow()
    }

    /// Whether reads of the state have been blocked for so long that this node refuses all requests. Never blocks.
    pub fn reads_hang(&self) -> bool {
        reads_blocked_for() >= HANGS_AFTER
    }

    /// Waits while a read of the state would block its thread. Returns `false` if [reads hang](Self::reads_hang).
    pub async fn wait_until_readable(&self) -> bool {
        while reads_blocked_for() >= READS_LATE_AFTER {
            if self.reads_hang() {
                return false;
            }
            tokio::time::sleep(READS_LATE_AFTER / 4).await;
        }
        true
    }

    /// The median time of the last syncs of this node's disk.
    pub fn sync_time(&self) -> Duration {
        self.inner.log.store.current_sync_time()
    }

    /// Records whether transfers with a member are much slower than with another one. All members learn of it.
    pub fn set_slow_link(&self, id: NodeId, is_slow: bool) {
        let mut slow_links = self.inner.checkups.slow_links.lock();
        if is_slow {
            slow_links.insert(id);
        } else {
            slow_links.remove(&id);
        }
    }

    /// The members that a member has failed to reach for some time, although this node reaches them all.
    pub fn unreached_by(&self, id: NodeId) -> Vec<NodeId> {
        let own = self.inner.checkups.own.lock();
        let lasting = own.broken_links.iter().filter(|(_, since)| since.elapsed() >= LINK_BROKEN_AFTER);
        lasting.filter(|((caller, _), _)| *caller == id).map(|((_, called), _)| *called).collect()
    }

    /// Returns once [`Self::is_in_touch`] is false.
    pub(super) async fn touch_lost(&self) {
        let mut is_cut_off = self.inner.checkups.is_cut_off.subscribe();
        tokio::select! {
            biased;
            () = self.inner.liveness.quorum_lost() => {}
            _ = is_cut_off.wait_for(|is_cut_off| *is_cut_off) => {}
        }
    }

    /// How this node judges itself. That leaves out slow links, which only others can measure.
    pub(super) fn own_diagnosis(&self) -> Diagnosis {
        self.with_own_vitals(|vitals| vitals.diagnosis)
    }

    /// What this node tells the others about itself.
    pub(super) fn own_vitals(&self) -> Vitals {
        let vitals = self.with_own_vitals(Vitals::clone);
        Vitals { slow_links: self.inner.checkups.slow_links.lock().clone(), ..vitals }
    }

    /// What another member has said about itself a moment ago.
    pub(super) fn vitals_of(&self, id: NodeId) -> Option<Vitals> {
        self.inner.checkups.heard.lock().get(&id)?.fresh_vitals().cloned()
    }

    /// Records that a node has pinged this one.
    pub(super) fn note_call(&self, id: NodeId) {
        self.inner.checkups.heard.lock().entry(id).or_default().called_at = Some(Instant::now());
    }

    /// Records what a node says about itself.
    pub(super) fn note_vitals(&self, id: NodeId, vitals: Vitals) {
        self.inner.checkups.heard.lock().entry(id).or_default().vitals = Some((Instant::now(), vitals));
    }

    /// Whether transfers between this node and a member are likely to be slow.
    fn has_slow_link(&self, id: NodeId) -> bool {
        if self.inner.checkups.slow_links.lock().contains(&id) {
            return true;
        }
        let members = self.members();
        let zone_of = |id: NodeId| members.iter().find(|member| member.id == id).map(|member| &member.seat.zone);
        let is_neighbour = id != self.node_id() && zone_of(id) == zone_of(self.node_id());
        self.inner.checkups.heard.lock().iter().any(|(reporter, heard)| {
            // A slow link between two zones says nothing about the links within one.
            let is_relevant = !is_neighbour || zone_of(*reporter) == zone_of(id);
            is_relevant && heard.fresh_vitals().is_some_and(|vitals| vitals.slow_links.contains(&id))
        })
    }

    fn with_own_vitals<T>(&self, read: impl FnOnce(&Vitals) -> T) -> T {
        let mut own = self.inner.checkups.own.lock();
        let now = Instant::now();
        if own.judged_at.is_none_or(|at| now - at >= JUDGED_EVERY) && !Bug::IgnoreSickness.is_planted() {
            let signs = self.signs();
            let judgement = own.judge.judge(&signs, now);
            own.judged_at = Some(now);
            own.vitals = judgement.vitals;
            own.note_broken_links(&signs, now);
            let is_cut_off = judgement.is_cut_off;
            self.inner.checkups.is_cut_off.send_if_modified(|was| std::mem::replace(was, is_cut_off) != is_cut_off);
        }
        read(&own.vitals)
    }

    fn signs(&self) -> Signs {
        let id = self.node_id();
        // A node that waits to be accepted at a new address gets no calls, and has a problem of its own that says so.
        let members = if self.is_held() { Default::default() } else { self.members() };
        let others = members.iter().filter(|member| member.id != id);
        let mut others: BTreeMap<NodeId, OtherSigns> = others
            .map(|member| (member.id, OtherSigns { answers: self.reachable(member.id), ..OtherSigns::default() }))
            .collect();
        self.inner.checkups.heard.lock().retain(|id, heard| {
            let Some(other) = others.get_mut(id) else { return false };
            other.calls = heard.called_at.is_some_and(|at| at.elapsed() < SILENCE_MAX);
            other.vitals = heard.fresh_vitals().cloned();
            true
        });

        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let voters: BTreeSet<NodeId> = members.iter().filter(|member| member.voter).map(|member| member.id).collect();
        let last_heartbeat = match metrics.current_leader {
            Some(leader) if leader == id && voters.len() == 1 => Some(Duration::ZERO),
            Some(leader) if leader == id => metrics.last_quorum_acked.map(|at| at.elapsed()),
            _ => self.last_called_by_leader().map(|at| at.elapsed()),
        };
        let election_time = self.inner.options.election_max;
        Signs {
            id,
            voters,
            leader: metrics.current_leader,
            has_heartbeats: last_heartbeat.is_some_and(|ago| ago < SILENCE_MAX.max(election_time)),
            applied_index: self.applied_index(),
            log_index: metrics.last_log_index.unwrap_or(0),
            sync_time: self.sync_time().max(self.inner.log.busy_for().unwrap_or_default()),
            // After an error, the node stops.
            storage_busy_for: self.storage_busy_for().unwrap_or_default(),
            reads_blocked_for: reads_blocked_for(),
            election_time,
            others,
        }
    }
}

impl OwnCheckup {
    fn note_broken_links(&mut self, signs: &Signs, now: Instant) {
        let before = std::mem::take(&mut self.broken_links);
        let answers = |id: &NodeId| *id == signs.id || signs.others.get(id).is_some_and(|other| other.answers);
        for (caller, other) in signs.others.iter().filter(|(_, other)| other.answers) {
            for called in other.vitals.iter().flat_map(|vitals| &vitals.unreachable).filter(|id| answers(id)) {
                let link = (*caller, *called);
                self.broken_links.insert(link, before.get(&link).copied().unwrap_or(now));
            }
        }
    }
}
