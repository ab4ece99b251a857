//! The leader's side of a move (ADR 0019): it checks that a member at a new address is not a copy, and records the
//! address.
//!
//! The member is held until its new address is committed, so a majority of the *other* voters has that entry. If the
//! member is a copy whose original was only cut off, the original lacks the entry, and can neither win an election nor
//! complete a quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_storage::planted::Bug;
use openraft::ChangeMembers;
use tokio::time::Instant;

use super::moving::ANSWER_TIMEOUT;
use super::{Consensus, older_disk, recognition};
use crate::member::{NodeId, NodeRecord};
use crate::network::{AnnounceReply, Announcement, MoveState, ReadIndexReply};

/// How long the old address must have been silent, unless it refuses connections.
const SILENT_FOR: Duration = Duration::from_secs(3);

/// How long an announcement shows that a member waits at a new address.
const WAITS_FOR: Duration = Duration::from_secs(5);

/// A member that has moved, and waits to be accepted.
pub(super) struct HeldMember {
    /// The member's new address.
    address: String,
    /// When the member last announced that address.
    announced_at: Instant,
}

impl HeldMember {
    fn still_waits(&self) -> bool {
        self.announced_at.elapsed() < WAITS_FOR
    }
}

impl Consensus {
    /// The new address at which a member waits to be accepted.
    pub(super) fn waits_at(&self, id: NodeId) -> Option<String> {
        let held = self.inner.held_members.lock();
        held.get(&id).filter(|member| member.still_waits()).map(|member| member.address.clone())
    }

    /// Answers an announcement.
    pub(super) async fn announced(&self, announcement: Announcement) -> AnnounceReply {
        let Announcement { id, record, state, .. } = &announcement;
        // The caller may belong to another cluster. If it was removed, it learns that from the answers to its pings.
        let Some(logged) = self.inner.routes.logged(*id) else { return AnnounceReply::NotLeader(None) };
        match state {
            MoveState::Settled if logged == *record => return AnnounceReply::NotLeader(None),
            MoveState::Settled => {}
            MoveState::Confirmed => self.inner.routes.detour(*id, &record.peer_address),
            MoveState::Held => {
                let mut held = self.inner.held_members.lock();
                held.retain(|_, member| member.still_waits());
                held.insert(*id, HeldMember { address: record.peer_address.clone(), announced_at: Instant::now() });
            }
        }

        if !self.is_leader() {
            let leader = self.leader().and_then(|leader| self.inner.routes.logged(leader));
            return AnnounceReply::NotLeader(leader.map(|leader| leader.peer_address));
        }
        // What a deposed leader knows about the member's log and address may be out of date.
        let confirmed = tokio::time::timeout(ANSWER_TIMEOUT, self.read_index_here()).await;
        let Ok(ReadIndexReply::Index(index)) = confirmed else { return AnnounceReply::NotLeader(None) };
        if !self.wait_applied(index, ANSWER_TIMEOUT).await {
            return AnnounceReply::NotLeader(None);
        }
        self.vouch(&announcement).await.unwrap_or_else(AnnounceReply::NotYet)
    }

    /// Checks an announcement on the leader, and stores the member's new record if it passes. The error is the reason
    /// why the member has to wait.
    async fn vouch(&self, announcement: &Announcement) -> Result<AnnounceReply, String> {
        let Announcement { id, record, state, .. } = announcement;
        let known = self.agreed_record(*id)?;
        let has_moved = known.peer_address != record.peer_address;
        let is_own = *id == self.node_id();
        if is_own && record.peer_address != self.record().peer_address {
            return Ok(AnnounceReply::Stop(recognition::runs_at(*id, &self.record().peer_address)));
        }
        if has_moved && *state == MoveState::Settled {
            return Ok(AnnounceReply::Hold);
        }

        if !is_own && *state != MoveState::Settled && !Bug::TrustMoves.is_planted() {
            if self.has_twin_at(*id, &known.peer_address, record).await {
                return Ok(AnnounceReply::Stop(recognition::runs_at(*id, &known.peer_address)));
            }
            self.dial_back(*id, record).await?;
            // There is no `.await` from here until `replace_record` sets the detour, after which answers from the old
            // address are ignored.
            if has_moved && self.inner.liveness.answered_within(*id, SILENT_FOR) {
                return Err(format!("it has just answered at {}", known.peer_address));
            }
            if let Some(reason) = self.why_outdated(announcement, &known) {
                return Ok(AnnounceReply::Stop(reason));
            }
        }

        let is_name_taken = self.members().iter().any(|member| member.id != *id && member.record.name == record.name);
        if is_name_taken && known.name != record.name {
            return Err(format!("another node is called {}: give this one another `name`", record.name));
        }
        if known != *record {
            self.replace_record(*id, &known, record).await?;
        }
        Ok(AnnounceReply::Accepted)
    }

    /// A member's applied record. Fails if the log has a different one, because a change is under way.
    fn agreed_record(&self, id: NodeId) -> Result<NodeRecord, String> {
        let applied = self.members().iter().find(|member| member.id == id).map(|member| member.record.clone());
        match applied {
            Some(applied) if self.inner.routes.logged(id).as_ref() == Some(&applied) => Ok(applied),
            _ => Err("the members are being changed".into()),
        }
    }

    /// Why the announcing node must stop, if it lacks log entries or a vote that its id had confirmed (I11).
    fn why_outdated(&self, announcement: &Announcement, known: &NodeRecord) -> Option<String> {
        let Announcement { id, term, log_end, .. } = *announcement;
        self.follow_replication();
        let confirmed = &self.inner.confirmed;
        let expected = confirmed.expected(id, self.status().term);
        // Once an operator has confirmed the move, the node already receives entries, so its announcement may be stale.
        let is_outdated = announcement.state == MoveState::Held && (log_end < expected || term < confirmed.term(id));
        is_outdated.then(|| older_disk::reason_elsewhere(&known.peer_address))
    }

    /// Changes a member's record in the membership from `known` to `record`.
    async fn replace_record(&self, id: NodeId, known: &NodeRecord, record: &NodeRecord) -> Result<(), String> {
        // Setting the record of a member that has just been removed would add it again.
        let _removing = self.inner.removing.try_lock().map_err(|_| "a node is being removed")?;
        if self.agreed_record(id)? != *known {
            return Err("the members are being changed".into());
        }

        // The entry must not reach the old address, whose confirmation would count.
        self.inner.routes.detour(id, &record.peer_address);
        let change = self.change(ChangeMembers::SetNodes(BTreeMap::from([(id, record.clone())])));
        let changed = tokio::time::timeout(ANSWER_TIMEOUT, change).await;
        changed.map_err(|_| "too few of the other voters answer")??;

        let NodeRecord { name, peer_address, url } = record;
        let node_id = format!("{id:012x}");
        tracing::info!(node_id, name, peer_address, url, "a node has changed its name or its addresses");
        Ok(())
    }
}
