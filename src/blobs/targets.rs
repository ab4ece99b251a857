//! Chooses the nodes that get the copies of a push: a second zone first, then fit nodes before the others.

use std::time::{Duration, Instant};

use flotilla_raft::{Ailment, Fitness, Member, NodeId};

use super::{Blobs, Redundancy, placement};

/// How long a push that was confirmed in one zone is reported, unless a later one reaches two.
const ONE_ZONE_REPORTED_FOR: Duration = Duration::from_secs(60);

impl Blobs {
    /// The nodes that get a new blob at once: those that a confirmation needs, and then fit ones up to the number of
    /// replicas. Repair makes the copies on other nodes.
    pub(crate) fn first_targets(&self, key: &[u8], wanted: Redundancy) -> Vec<Member> {
        let mut rest = self.replication_targets(key, wanted.replicas);
        let needed = self.needed_others(wanted);
        let mut chosen: Vec<Member> = Vec::new();
        while chosen.len() < needed && !rest.is_empty() {
            let zone = self.only_zone(wanted, chosen.iter().map(|member| member.id));
            let elsewhere =
                zone.and_then(|zone| rest.iter().position(|other| other.seat.zone != zone && self.can_store(other)));
            chosen.push(rest.remove(elsewhere.unwrap_or(0)));
        }
        let optional = wanted.replicas.saturating_sub(1 + needed);
        chosen.extend(rest.into_iter().filter(|member| self.is_preferred(member.id)).take(optional));
        chosen
    }

    /// The zone to which pushes at this node are confined, if the cluster has other zones that take no copies.
    pub(crate) fn confining_zone(&self) -> Option<String> {
        let members = self.consensus().members();
        let able: Vec<&Member> = members.iter().filter(|member| self.can_store(member)).collect();
        let config = self.config();
        let wanted = Redundancy { replicas: config.replicas, min_copies: config.min_copies };
        let last_push =
            self.only_zone_of_last_push().or_else(|| self.consensus().only_zone_of_last_entry(ONE_ZONE_REPORTED_FOR));
        // With too few nodes, pushes are refused, which is another problem.
        if last_push.is_some() || able.len() < self.needed(wanted) {
            return last_push;
        }
        self.only_zone(wanted, able.iter().map(|member| member.id))
    }

    /// The zone of the last push, if that was a short while ago, and no other zone took a copy.
    pub(super) fn only_zone_of_last_push(&self) -> Option<String> {
        let (zone, at) = self.inner.confirmed_in_one_zone.lock().clone()?;
        (at.elapsed() < ONE_ZONE_REPORTED_FOR).then_some(zone)
    }

    /// Records the only zone of a push that needs two copies, or that it has reached two zones.
    pub(super) fn note_zone_of_push(&self, only_zone: Option<String>) {
        *self.inner.confirmed_in_one_zone.lock() = only_zone.map(|zone| (zone, Instant::now()));
    }

    /// The other members that are reachable, have most of the log and are not drained, the fittest first. Among equals,
    /// the nodes that should store the content with this `key` come before their substitutes.
    pub(super) fn replication_targets(&self, key: &[u8], copies: usize) -> Vec<Member> {
        let own = self.node_id();
        let members = self.consensus().members();
        let ordered = placement::ordered(key, &members, copies).into_iter();
        let others = ordered.filter(|id| *id != own && self.consensus().may_promise(*id));
        let member = |id| members.iter().find(|member| member.id == id && !member.seat.draining).cloned();
        let mut targets: Vec<Member> = others.filter_map(member).collect();
        targets.sort_by_cached_key(|member| self.consensus().fitness_of(member.id));
        targets
    }

    /// Whether a node gets copies that no confirmation needs.
    pub(super) fn is_preferred(&self, node: NodeId) -> bool {
        self.consensus().fitness_of(node) == Fitness::Fit
    }

    /// Whether it is worth waiting for a copy on a node, however slow it is.
    pub(crate) fn can_store(&self, member: &Member) -> bool {
        let consensus = self.consensus();
        let hangs = consensus.diagnosis_of(member.id).unwrap_or_default().ailment == Some(Ailment::StorageHangs);
        !member.seat.draining && !hangs && consensus.is_worth_waiting_for(member.id)
    }

    /// The zone that has all copies on this node and on `others`, if they should be in two: the blob needs two copies,
    /// and the cluster has another zone. A node without a zone counts as a zone of its own.
    pub(super) fn only_zone(&self, wanted: Redundancy, others: impl Iterator<Item = NodeId>) -> Option<String> {
        let holders: Vec<NodeId> = others.chain([self.node_id()]).collect();
        let members = self.consensus().members();
        let keepers = || members.iter().filter(|member| !member.seat.draining);
        let mut zones = keepers().filter(|member| holders.contains(&member.id)).map(|member| &member.seat.zone);
        let zone = zones.next()?;
        let is_only = !zone.is_empty() && zones.all(|other| other == zone);
        if is_only && self.needed(wanted) >= 2 && keepers().any(|member| member.seat.zone != *zone) {
            Some(zone.clone())
        } else {
            None
        }
    }
}
