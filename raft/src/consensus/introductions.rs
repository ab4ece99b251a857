//! Finds nodes that have a new IP address before DNS does (ADR 0017).
//!
//! Every node introduces itself to the others, which see where the call comes from. If the caller does not answer under
//! its name, they use that IP address until the name works again. If another process answers under the name, the caller
//! is a copy of that process, and stops.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::{join, join_all};
use tokio::time::Instant;

use super::Consensus;
use super::recognition::introduce;
use crate::member::{Member, NodeId};
use crate::network::{Call, Identity, Introduction, Pong, port_of_name};

/// The pause between two introductions, and between two checks of the hints.
pub(super) const INTRODUCED_EVERY: Duration = Duration::from_secs(1);

/// An address that has not answered within this time is silent.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long an introduction may take: the called node tries the name, the hint that it has, and the new address.
const INTRODUCTION_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a hint or an introduction counts without being repeated.
const VALID_FOR: Duration = Duration::from_secs(5);

/// Whether an introduction by the node `id` is enough to give it a hint. It is not enough for a voter that forms a
/// quorum with the absent voters: a copy of that voter could give a quorum to this side of a partition, while the
/// original serves the other side.
fn may_introduce_itself(id: NodeId, members: &[Member], is_present: impl Fn(NodeId) -> bool) -> bool {
    let voters: Vec<NodeId> = members.iter().filter(|member| member.voter).map(|member| member.id).collect();
    let other_side = voters.iter().filter(|&&voter| voter == id || !is_present(voter)).count();
    !voters.contains(&id) || other_side <= voters.len() / 2
}

impl Consensus {
    /// The addresses of the other members that do not answer, or of all peers if this node has no cluster yet.
    pub fn silent_addresses(&self) -> BTreeSet<String> {
        let mut silent = self.other_addresses();
        for member in self.members().iter().filter(|member| self.reachable(member.id)) {
            silent.remove(&member.record.peer_address);
        }
        silent
    }

    /// Waits while all members answer their pings in time, but at most for `limit`. This returns no later than a member
    /// that stops answering appears in [`Self::silent_addresses`].
    pub async fn wait_while_all_answer(&self, limit: Duration) {
        let _ = tokio::time::timeout(limit, self.inner.liveness.member_late()).await;
    }

    /// Suggests the IP address of the node that advertises `address`, from a source that is as trustworthy as DNS. The
    /// suggestion is used if the node answers there, but neither under its name nor at its current hint.
    pub async fn suggest_ip(&self, address: &str, ip: IpAddr) {
        let Some(port) = port_of_name(address) else { return };
        if !self.answers(address).await {
            self.try_hint(address, SocketAddr::new(ip, port)).await;
        }
    }

    /// The addresses whose nodes have only been reached through a hint for at least this long, each with that hint.
    pub fn hinted_for(&self, duration: Duration) -> Vec<(String, SocketAddr)> {
        self.inner.client.hints().older_than(duration)
    }

    /// Introduces this node to the others, or stops it if it is a copy.
    pub(super) async fn introduce_itself(self) -> Result<(), Infallible> {
        if self.is_held() {
            return Ok(());
        }
        let address = &self.record().peer_address;
        let others = self.other_addresses();
        if let Err(reason) = introduce(&self.inner.client, self.node_id(), address, &others, INTRODUCTION_TIMEOUT).await
        {
            self.stop_because(reason);
        }
        Ok(())
    }

    /// Drops the hints that are no longer needed, or that no longer work.
    pub(super) async fn check_hints(self) -> Result<(), Infallible> {
        let hints = self.inner.client.hints();
        join_all(hints.older_than(Duration::ZERO).iter().map(|(address, _)| self.answers(address))).await;
        hints.expire(VALID_FOR);
        Ok(())
    }

    /// Answers an introduction that came from `ip`, with the report of the process that has the caller's id and answers
    /// at its address.
    pub(super) async fn introduced(&self, introduction: Introduction, ip: Option<IpAddr>) -> Option<Pong> {
        let Introduction { id, address, process } = introduction;
        let port = port_of_name(&address)?;
        let members = self.members();
        self.note_introduction(id, &members);
        if address == self.record().peer_address {
            return if id == self.node_id() { self.pong_of(id) } else { None };
        }
        if self.pong_of(id).is_some_and(|pong| pong.process == process) {
            return None;
        }
        if self.answers(&address).await {
            return self.inner.client.call(&address, Some(id), Call::Ping, &self.node_id(), ANSWER_TIMEOUT).await.ok();
        }

        let is_present = |voter| self.reachable(voter) || self.inner.introductions.lock().contains_key(&voter);
        // A hint must not hide that the address of a new node is wrong.
        let is_known = self.other_addresses().contains(&address);
        if is_known && !self.reachable(id) && may_introduce_itself(id, &members, is_present) {
            self.try_hint(&address, SocketAddr::new(ip?.to_canonical(), port)).await;
        }
        None
    }

    /// Records that a member has introduced itself, and forgets expired introductions.
    fn note_introduction(&self, id: NodeId, members: &[Member]) {
        let mut introductions = self.inner.introductions.lock();
        introductions.retain(|_, at| at.elapsed() < VALID_FOR);
        if members.iter().any(|member| member.id == id) {
            introductions.insert(id, Instant::now());
        }
    }

    /// The addresses of the other members, or of the configured peers if this node has no cluster yet.
    fn other_addresses(&self) -> BTreeSet<String> {
        let mut others: BTreeSet<_> = self.other_members().into_iter().map(|(_, address)| address).collect();
        if others.is_empty() && self.is_empty() {
            others.extend(self.inner.options.peers.iter().cloned());
        }
        others.remove(&self.record().peer_address);
        others
    }

    /// Whether the node that advertises `address` answers under that name, or else at its hint. Updates the hint.
    async fn answers(&self, address: &str) -> bool {
        let hints = self.inner.client.hints();
        let at_hint = async {
            let socket = hints.get(address)?;
            self.answers_at(&socket.to_string(), address).await.then_some(socket)
        };
        let (answers_by_name, working_hint) = join(self.answers_at(address, address), at_hint).await;
        if answers_by_name {
            hints.remove(address);
            return true;
        }
        let Some(socket) = working_hint else { return false };
        hints.answered(address, socket);
        true
    }

    /// Makes `socket` the hint for `address`, if the node that advertises `address` answers there.
    async fn try_hint(&self, address: &str, socket: SocketAddr) {
        if self.answers_at(&socket.to_string(), address).await {
            self.inner.client.hints().answered(address, socket);
        }
    }

    /// Whether a node that advertises `address` answers at `target`. An old IP address may belong to another node by
    /// now.
    async fn answers_at(&self, target: &str, address: &str) -> bool {
        let answer = self.inner.client.call_at(target, None, Call::Identity, &(), ANSWER_TIMEOUT).await;
        answer.is_ok_and(|identity: Identity| identity.record.peer_address == address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::{NodeRecord, Seat};

    #[test]
    fn a_voter_cannot_complete_a_quorum_on_its_own_word() {
        let member = |id| Member { id, record: NodeRecord::default(), voter: id <= 3, seat: Seat::default() };
        let members: Vec<Member> = (1..=4).map(member).collect();
        let may = |id, present: &[NodeId]| may_introduce_itself(id, &members, |voter| present.contains(&voter));
        assert!(may(3, &[1, 2]));
        assert!(!may(3, &[1, 3, 4]), "the original may form a quorum with node 2");
        assert!(may_introduce_itself(2, &members[..2], |voter| voter == 1), "each quorum of two voters has node 1");
        assert!(may(4, &[1]) && may(9, &[1]), "learners and new nodes do not count towards a quorum");
    }
}
