//! A member announces its name and addresses if they differ from those that the cluster has (ADR 0019).
//!
//! A copy of a data directory at another address looks like a node that has moved. So such a node is held: it neither
//! stands for election nor answers for its id, until the leader has vouched for it ([`super::vouching`]) or an operator
//! has confirmed the move.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use futures::future::join_all;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use super::{Absence, Consensus};
use crate::member::{Member, NodeId, NodeRecord};
use crate::network::{AnnounceReply, Announcement, Call, Identity, MoveState, Pong, RaftClient};

/// The pause between two announcements.
pub(super) const ANNOUNCED_EVERY: Duration = Duration::from_millis(500);

/// How long the leader may take to decide on an announcement.
const DECISION_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a node may take to answer any call about a move other than an announcement.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// A node that no leader has called for this long asks whether the cluster looks for it elsewhere.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(3);

/// How long an operator's confirmation counts. The election and the change of the members take a few seconds.
const CONFIRMED_FOR: Duration = Duration::from_secs(60);

/// The answer to [`Call::Members`]: the index that the called node has applied, and the members as of that index.
type MembersReply = (u64, Vec<Member>);

/// What a node knows about its own move.
pub(super) struct OwnMove {
    state: MoveState,
    /// When the state last changed.
    since: Instant,
    /// When a leader last called.
    called: Option<Instant>,
    /// Why the leader has not accepted this node's record; `None` if no leader has answered.
    obstacle: Option<String>,
}

impl OwnMove {
    pub(super) fn new(has_moved: bool) -> Self {
        let state = if has_moved { MoveState::Held } else { MoveState::Settled };
        Self { state, since: Instant::now(), called: None, obstacle: None }
    }
}

/// Asks the nodes at these addresses for their members. Returns the most recent answer that includes the node `id`.
pub(super) async fn members_with(
    client: &RaftClient,
    id: NodeId,
    addresses: impl IntoIterator<Item = &String>,
) -> Option<MembersReply> {
    let asked = addresses.into_iter().map(|address| client.call(address, None, Call::Members, &(), ANSWER_TIMEOUT));
    let answers = join_all(asked).await.into_iter().filter_map(Result::<MembersReply, _>::ok);
    answers.filter(|(_, members)| members.iter().any(|member| member.id == id)).max_by_key(|(revision, _)| *revision)
}

impl Consensus {
    /// Whether this node's address differs from the one that its cluster knows, so that it may not take part yet.
    pub fn is_held(&self) -> bool {
        self.inner.own_move.lock().state == MoveState::Held
    }

    /// What this node waits for while it is held, and what an operator can do.
    pub fn why_held(&self) -> Option<Absence> {
        if !self.is_held() {
            return None;
        }
        let own = &self.record().peer_address;
        let logged = self.inner.routes.logged(self.node_id());
        let former = logged.map(|record| record.peer_address).filter(|former| former != own);
        let moved = match former {
            Some(former) => format!("this node has moved from {former} to {own}"),
            None => format!("this node has moved to {own}"),
        };
        Some(match &self.inner.own_move.lock().obstacle {
            Some(obstacle) => Absence {
                is_running: true,
                reason: format!("{moved}, but is not accepted yet: {obstacle}"),
                remedy: "The node keeps asking. Keep its data directory",
            },
            None => Absence {
                is_running: true,
                reason: format!("{moved}, and finds no leader that can vouch for it"),
                remedy: "Start the other nodes, with all new addresses in `peers`. If half of the nodes or more have moved, and \
                         nothing runs at their old addresses, run `flotilla cluster confirm-move` once",
            },
        })
    }

    /// When a leader last called this node.
    pub(super) fn last_called_by_leader(&self) -> Option<Instant> {
        self.inner.own_move.lock().called
    }

    /// Why the cluster does not accept this node's changed name or URL.
    pub fn why_record_is_refused(&self) -> Option<String> {
        let own_move = self.inner.own_move.lock();
        if own_move.state == MoveState::Settled { own_move.obstacle.clone() } else { None }
    }

    /// Lets the members that have moved take part although no leader can vouch for them. Returns their records.
    ///
    /// # Errors
    /// Returns what the operator has to do first.
    pub async fn confirm_move(&self) -> Result<Vec<NodeRecord>, String> {
        let logged = self.inner.raft.metrics().borrow_watched().membership_config.clone();
        if logged.voter_ids().next().is_none() {
            return Err("this node belongs to no cluster yet, so it has no move to confirm: ask a member".to_owned());
        }

        let running = self.running_members().await;
        for (id, former) in logged.nodes() {
            let Some(record) = running.get(id) else { continue };
            if self.has_twin_at(*id, &former.peer_address, record).await {
                return Err(format!(
                    "{} runs both at {} and at {}: stop the one with the copy of the data directory",
                    record.name, former.peer_address, record.peer_address
                ));
            }
        }

        let (present, absent): (Vec<_>, Vec<_>) = logged.voter_ids().partition(|id| running.contains_key(id));
        if present.len() <= absent.len() {
            let names: Vec<_> = absent.iter().filter_map(|id| Some(logged.get_node(id)?.name.as_str())).collect();
            return Err(format!(
                "a majority of the voters must run, but {} cannot be found. Start them, list their new addresses in `peers`, \
                 and check that each answers at its `peer_advertise`",
                names.join(", ")
            ));
        }

        let confirmed = running.into_iter().map(async |(id, record)| {
            let was_held = if id == self.node_id() {
                Ok(self.move_confirmed())
            } else {
                self.inner.client.call(&record.peer_address, Some(id), Call::ConfirmMove, &(), ANSWER_TIMEOUT).await
            };
            matches!(was_held, Ok(true)).then_some(record)
        });
        Ok(join_all(confirmed).await.into_iter().flatten().collect())
    }

    /// The records of this node and of the members that answer at the addresses that they advertise.
    async fn running_members(&self) -> BTreeMap<NodeId, NodeRecord> {
        let mut addresses = self.known_addresses();
        addresses.extend(self.members().iter().filter_map(|member| self.waits_at(member.id)));
        let asked = addresses.into_iter().map(async |address| {
            let Identity { id, record, .. } = self.identity_of(&address, ANSWER_TIMEOUT).await.ok()?;
            // Nodes that are not members are left out.
            self.inner.routes.logged(id)?;
            let there = self.identity_of(&record.peer_address, ANSWER_TIMEOUT).await.ok()?;
            (there.id == id).then_some((id, record))
        });
        let own = (self.node_id(), self.record().clone());
        join_all(asked).await.into_iter().flatten().chain([own]).collect()
    }

    /// Whether a process with this id answers at `former`, other than the one with the record `moved`.
    pub(super) async fn has_twin_at(&self, id: NodeId, former: &str, moved: &NodeRecord) -> bool {
        if former == moved.peer_address {
            return false;
        }
        let found = self.identity_of(former, ANSWER_TIMEOUT).await;
        found.is_ok_and(|found| found.id == id && found.record.peer_address != moved.peer_address)
    }

    /// Records that an operator has confirmed the move. Returns whether this node needed the confirmation.
    pub(super) fn move_confirmed(&self) -> bool {
        let is_needed = self.inner.own_move.lock().state != MoveState::Settled;
        if is_needed {
            self.set_move_state(MoveState::Confirmed);
        }
        is_needed
    }

    /// Records that a leader has called this node.
    pub(super) fn called_by_leader(&self) {
        self.inner.own_move.lock().called = Some(Instant::now());
    }

    fn set_move_state(&self, state: MoveState) {
        let mut own_move = self.inner.own_move.lock();
        own_move.state = state;
        own_move.since = Instant::now();
        own_move.obstacle = None;
        self.inner.raft.runtime_config().elect(state != MoveState::Held);
    }

    /// Tells the others where this node is, if they may not know.
    pub(super) async fn announce_itself(self) -> Result<(), Infallible> {
        let Some(state) = self.state_to_announce() else { return Ok(()) };
        let addresses = self.known_addresses();
        if state == MoveState::Held && self.is_only_member(&addresses).await {
            self.set_move_state(MoveState::Confirmed);
            return Ok(());
        }
        self.ask_whether_removed().await;

        let Some(announcement) = self.announcement(state).await else { return Ok(()) };
        let mut replies = self.announce(&announcement, &addresses).await;
        let leaders = replies.iter().filter_map(|reply| match reply {
            AnnounceReply::NotLeader(Some(leader)) if !addresses.contains(leader) => Some(leader.clone()),
            _ => None,
        });
        replies.extend(self.announce(&announcement, &leaders.collect()).await);
        if self.is_leader() {
            replies.push(self.announced(announcement).await);
        }

        // If an operator has confirmed the move in the meantime, the replies concern an earlier log.
        if self.inner.own_move.lock().state != state {
            return Ok(());
        }
        let mut obstacle = None;
        for reply in replies {
            match reply {
                AnnounceReply::NotLeader(_) => {}
                AnnounceReply::Hold => self.set_move_state(MoveState::Held),
                AnnounceReply::Accepted => self.set_move_state(MoveState::Settled),
                AnnounceReply::NotYet(reason) => obstacle = Some(reason),
                AnnounceReply::Stop(reason) => self.stop_because(reason),
            }
        }
        self.inner.own_move.lock().obstacle = obstacle;
        Ok(())
    }

    /// The state of the move that this node should announce; `None` if there is nothing to announce. Holds the node
    /// again if an operator's confirmation has expired.
    fn state_to_announce(&self) -> Option<MoveState> {
        let own_move = self.inner.own_move.lock();
        let OwnMove { state, since, called, .. } = *own_move;
        drop(own_move);

        if state == MoveState::Confirmed && since.elapsed() > CONFIRMED_FOR {
            self.set_move_state(MoveState::Held);
            return Some(MoveState::Held);
        }

        let record_differs = self.inner.routes.logged(self.node_id()).is_some_and(|record| record != *self.record());
        let is_forgotten = called.unwrap_or(since).elapsed() > FORGOTTEN_AFTER
            && !self.is_leader()
            && !self.other_members().is_empty();
        if state != MoveState::Settled || record_differs || is_forgotten {
            return Some(state);
        }
        self.inner.own_move.lock().obstacle = None;
        None
    }

    /// Whether this node is the only member, so that no other member could follow both it and its original. An old copy
    /// from before the cluster grew also has itself as the only member, so the peers are asked as well.
    async fn is_only_member(&self, peers: &BTreeSet<String>) -> bool {
        let logged = self.inner.raft.metrics().borrow_watched().membership_config.clone();
        let Some(former) = logged.get_node(&self.node_id()) else { return false };
        if logged.nodes().count() != 1 {
            return false;
        }
        if self.has_twin_at(self.node_id(), &former.peer_address, self.record()).await {
            return false;
        }
        let Some((revision, _)) = members_with(&self.inner.client, self.node_id(), peers).await else { return true };
        let last_index = self.status().log_index;
        revision <= last_index
    }

    /// Pings the configured peers that are not at a member's address. If this node was removed and the members have
    /// moved since, only these peers can report the removal.
    async fn ask_whether_removed(&self) {
        let own = self.node_id();
        let index = self.applied_index();
        let members = self.members();
        let is_member = |id: NodeId| members.iter().any(|member| member.id == id);
        if !is_member(own) {
            return;
        }

        let is_unknown = |peer: &&String| members.iter().all(|member| member.record.peer_address != **peer);
        let peers = self.inner.options.peers.iter().filter(is_unknown);
        let pongs = peers.map(|peer| self.inner.client.call::<_, Pong>(peer, None, Call::Ping, &own, ANSWER_TIMEOUT));
        for pong in join_all(pongs).await.into_iter().flatten().filter(|pong| is_member(pong.id)) {
            self.inner.liveness.heard_elsewhere(pong, index);
        }
    }

    /// This node's announcement; `None` if openraft has stopped.
    async fn announcement(&self, state: MoveState) -> Option<Announcement> {
        let position = self.inner.raft.with_raft_state(|state| {
            let term = state.vote_ref().leader_id.term;
            let log_end = state.log_ids.last().map_or(0, |last| last.index);
            (term, log_end)
        });
        let (term, log_end) = position.await.ok()?;
        Some(Announcement { id: self.node_id(), record: self.record().clone(), state, term, log_end })
    }

    /// Sends an announcement to these addresses, and returns the replies that arrive.
    async fn announce(&self, announcement: &Announcement, addresses: &BTreeSet<String>) -> Vec<AnnounceReply> {
        let call = async |address: &String| {
            self.inner.client.call(address, None, Call::Announce, announcement, DECISION_TIMEOUT).await
        };
        join_all(addresses.iter().map(call)).await.into_iter().flatten().collect()
    }

    /// The addresses at which other members, or the original of this node, may be. They come from the membership, from
    /// the members' announcements and from the configuration.
    fn known_addresses(&self) -> BTreeSet<String> {
        let members = self.other_members().into_iter().map(|(_, address)| address);
        let former = self.inner.routes.logged(self.node_id()).map(|record| record.peer_address);
        let announced = self.inner.routes.detours();
        let configured = self.inner.options.peers.iter().cloned();
        let all = members.chain(former).chain(announced).chain(configured);
        all.filter(|address| *address != self.record().peer_address).collect()
    }
}
