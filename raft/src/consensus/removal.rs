//! Removes members, unless the cluster or data would be lost.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_storage::planted::Bug;
use futures::future::join_all;
use openraft::ChangeMembers;
use serde::{Deserialize, Serialize};

use crate::consensus::Consensus;
use crate::fitness::Diagnosis;
use crate::member::{Member, NodeId};
use crate::network::{Call, Pong, RemoveReply};

/// How long the leader may take to remove a member.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a member may take to answer the ping of a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Under which conditions a member is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Removal {
    /// The member is only removed if no data is lost.
    Safe,
    /// The member is removed even if the last copies of blobs may be lost.
    Force,
    /// The member's disk is lost, and a node with the same name takes its place.
    Replaced {
        /// The new node.
        by: NodeId,
    },
}

/// How many times a removal is attempted while no leader answers.
const REMOVE_ATTEMPTS: usize = 20;

/// The pause between two attempts at a removal.
const REMOVE_RETRY_EVERY: Duration = Duration::from_millis(250);

/// Why a member was not removed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RemoveError {
    /// There is no such member.
    #[error("there is no such member")]
    Unknown,
    /// The cluster or some data would be lost. Contains the reason.
    #[error("{0}")]
    Refused(String),
    /// There is no leader, or it did not answer: the member may or may not have been removed.
    #[error("there is no quorum, or the leader did not answer: check whether the member was removed, and try again")]
    NoLeader(String),
}

impl Consensus {
    /// Removes a member from the cluster, through the leader. Its data stays on its disk, but is no longer used. If the
    /// removal was forced, returns what may have been lost with it.
    ///
    /// # Errors
    /// A removal after which the cluster could not write is always refused, even with [`Removal::Force`].
    pub async fn remove(&self, id: NodeId, how: Removal) -> Result<Option<String>, RemoveError> {
        let mut reason = "there is no leader".to_owned();
        for _ in 0..REMOVE_ATTEMPTS {
            let leader =
                self.leader().and_then(|leader| self.members().iter().find(|member| member.id == leader).cloned());
            let reply = match leader {
                None => RemoveReply::NotLeader,
                Some(leader) if leader.id == self.node_id() => self.remove_here(id, how).await,
                Some(leader) => {
                    let address = leader.record.peer_address;
                    let request = (id, how);
                    let call =
                        self.inner.client.call(&address, Some(leader.id), Call::Remove, &request, REMOVE_TIMEOUT);
                    call.await.unwrap_or_else(|problem| {
                        reason = problem.to_string();
                        RemoveReply::NotLeader
                    })
                }
            };
            match reply {
                RemoveReply::Removed(lost) => return Ok(lost),
                RemoveReply::Unknown => return Err(RemoveError::Unknown),
                RemoveReply::Refused(reason) => return Err(RemoveError::Refused(reason)),
                RemoveReply::NotLeader => tokio::time::sleep(REMOVE_RETRY_EVERY).await,
            }
        }
        Err(RemoveError::NoLeader(reason))
    }

    /// Pings a member now, because a member that failed a moment ago may still count as reachable.
    pub(crate) async fn probe<'a>(&self, member: &'a Member) -> ProbedMember<'a> {
        let pong = if member.id == self.node_id() {
            self.pong_of(member.id)
        } else if self.has_lost_log(member.id) {
            None
        } else {
            let address = &member.record.peer_address;
            let own_id = self.node_id();
            self.inner.client.call::<_, Pong>(address, Some(member.id), Call::Ping, &own_id, PROBE_TIMEOUT).await.ok()
        };
        let rules_revision = self.rules().revision();
        let has_compared =
            pong.as_ref().is_some_and(|pong| self.has_compared(pong) && pong.blobs.rules_revision >= rules_revision);
        ProbedMember { member, pong, has_compared }
    }

    /// Removes a member, if this node is the leader. A leader that is to be removed hands over first, and its successor
    /// removes it.
    pub(crate) async fn remove_here(&self, id: NodeId, how: Removal) -> RemoveReply {
        if !self.is_leader() {
            return RemoveReply::NotLeader;
        }

        // Checks made before one removal are not valid after another.
        let _removing = self.inner.removing.lock().await;
        let members = self.members();
        let Some(member) = members.iter().find(|member| member.id == id) else { return RemoveReply::Unknown };
        let mut probed: Vec<ProbedMember> = join_all(members.iter().map(|member| self.probe(member))).await;
        // A replacement applies nothing while it receives the state.
        let is_exempt = |other: NodeId| other == id || how == Removal::Replaced { by: other };
        for other in probed.iter_mut().filter(|probed| !is_exempt(probed.member.id)) {
            // It answers pings, but neither its vote nor its copies can stand in for those of the member.
            if self.diagnosis_of(other.member.id).is_some_and(Diagnosis::has_failed) {
                other.pong = None;
            }
        }
        let min_copies = self.fewest_replicas().min(self.inner.options.min_copies);
        let copies_min = self.copies_needed(self.inner.options.replicas, min_copies);
        if let Some(refusal) = removal_refused(&probed, id, how, copies_min) {
            return RemoveReply::Refused(refusal);
        }
        // The reason why a safe removal would be refused says what a forced one may lose.
        let lost = if how == Removal::Force { removal_refused(&probed, id, Removal::Safe, copies_min) } else { None };

        if id == self.node_id() {
            self.hand_over().await;
            return RemoveReply::NotLeader;
        }
        tracing::warn!(name = member.record.name, node_id = format!("{id:012x}"), ?how, ?lost, "removing a member");
        let ids = BTreeSet::from([id]);
        let removed = async {
            if member.voter {
                self.change(ChangeMembers::RemoveVoters(ids.clone())).await?;
            }
            self.change(ChangeMembers::RemoveNodes(ids)).await
        };
        match removed.await {
            Ok(()) => RemoveReply::Removed(lost),
            // The new leader completes the removal.
            Err(_) if !self.is_leader() => RemoveReply::NotLeader,
            Err(problem) => RemoveReply::Refused(problem),
        }
    }
}

/// A member, and what the leader has just learned by pinging it.
pub(crate) struct ProbedMember<'a> {
    member: &'a Member,
    /// The member's report about itself; `None` if it does not answer.
    pub(crate) pong: Option<Pong>,
    /// Whether the member's counts of blobs are valid for the current layout and settings.
    has_compared: bool,
}

impl ProbedMember<'_> {
    /// Whether the member is fully drained: it has no blobs, and will not get any.
    fn is_drained(&self) -> bool {
        let blobs = self.pong.as_ref().map(|pong| pong.blobs.held + pong.blobs.surplus);
        self.member.seat.draining && self.has_compared && blobs == Some(0)
    }
}

/// Why a member must not be removed now. `copies_min` is the lowest number of copies with which a push is acknowledged.
fn removal_refused(members: &[ProbedMember<'_>], id: NodeId, how: Removal, copies_min: usize) -> Option<String> {
    let remaining: Vec<&ProbedMember<'_>> = members.iter().filter(|probed| probed.member.id != id).collect();
    let voters = remaining.iter().filter(|probed| probed.member.voter).count();
    let answering = remaining.iter().filter(|probed| probed.member.voter && probed.pong.is_some()).count();
    if voters == 0 {
        return Some("it is the last voter: without it, there would be no cluster".into());
    }
    if answering <= voters / 2 && !Bug::RemoveWithoutQuorum.is_planted() {
        return Some(format!(
            "only {answering} of the {voters} remaining voters can be reached: the cluster could not write any more"
        ));
    }

    let leaving = members.iter().find(|probed| probed.member.id == id)?;
    // Given time, a learner becomes a voter, and the cluster survives a failure again.
    let next_voter =
        remaining.iter().find(|probed| !probed.member.voter && !probed.member.seat.draining && probed.pong.is_some());
    let waits_for_voter = match next_voter {
        Some(learner) if leaving.member.voter && voters == 2 => Some(format!(
            "only two voters would remain, and neither could fail: try again in a few seconds, when {} is a voter",
            learner.member.record.name
        )),
        _ => None,
    };

    match (how, &leaving.pong) {
        (Removal::Force, _) => return None,
        (Removal::Replaced { .. }, Some(_)) => {
            return Some("it answers, so its disk is not lost: decommission it instead".into());
        }
        (Removal::Replaced { by }, None) => {
            if remaining.iter().any(|probed| probed.member.id == by && probed.pong.is_some()) {
                return None;
            }
            return Some(format!("{by:012x}, which would replace it, does not answer"));
        }
        // During pushes, other members always lack some blobs that are still being copied.
        (Removal::Safe, Some(_)) if leaving.is_drained() => return waits_for_voter,
        // Members report their counts a little after a push was acknowledged.
        (Removal::Safe, Some(pong)) if copies_min < 2 || pong.blobs.surplus > 0 => {
            return Some(format!(
                "it holds {} blobs, some of which may exist nowhere else: decommission it instead",
                pong.blobs.held + pong.blobs.surplus
            ));
        }
        // No blob belongs on a drained member, so the counts of the others show whether it is needed.
        (Removal::Safe, None) if copies_min < 2 && !leaving.member.seat.draining => {
            return Some(
                "it does not answer, and may hold the only copy of some blobs; bring it back, or use --force".into(),
            );
        }
        (Removal::Safe, _) => {}
    }

    // Counts for an earlier layout or earlier settings are not valid: blobs that only a removed member had may still be
    // on their way to others.
    if let Some(late) = members.iter().find(|probed| probed.pong.is_some() && !probed.has_compared) {
        let name = &late.member.record.name;
        return Some(format!("{name} is still checking which blobs it should have; try again in a few seconds"));
    }
    for probed in remaining.iter().filter(|probed| !probed.member.seat.draining) {
        let name = &probed.member.record.name;
        let Some(pong) = &probed.pong else {
            return Some(format!(
                "{name} does not answer or is unfit, and this member may hold the last copies of its blobs; wait, or use --force"
            ));
        };
        let missing = pong.blobs.missing;
        if missing > 0 {
            return Some(format!(
                "{name} lacks {missing} blobs, and this member may hold the last copies; wait, or use --force"
            ));
        }
    }
    waits_for_voter
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::{NodeRecord, Seat};
    use crate::network::BlobCounts;

    fn refusal(missing: &[Option<u64>], id: NodeId, force: bool) -> Option<String> {
        refused(missing, id, if force { Removal::Force } else { Removal::Safe }, 2)
    }

    fn refused(missing: &[Option<u64>], id: NodeId, how: Removal, copies_min: usize) -> Option<String> {
        let record = |id: u64| NodeRecord { name: format!("n{id}"), ..NodeRecord::default() };
        let members: Vec<Member> = (1..=missing.len() as u64)
            .map(|id| Member { id, record: record(id), voter: id < 4, seat: Seat::default() })
            .collect();
        let pong = |missing: u64| Pong {
            // The thousands are the number of blobs that only this member may have.
            blobs: BlobCounts { missing: missing % 1000, surplus: missing / 1000, ..BlobCounts::default() },
            ..Pong::default()
        };
        let probed = members.iter().zip(missing).map(|(member, missing)| ProbedMember {
            member,
            pong: missing.map(pong),
            has_compared: true,
        });
        removal_refused(&probed.collect::<Vec<_>>(), id, how, copies_min)
    }

    #[test]
    fn a_member_that_was_drained_goes_while_others_wait_for_blobs() {
        let seat = Seat { draining: true, ..Seat::default() };
        let member = |id: u64, seat| Member { id, record: NodeRecord::default(), voter: true, seat };
        let members = [member(1, Seat::default()), member(2, Seat::default()), member(3, seat)];
        let refused = |surplus, has_compared| {
            let pong = |missing, surplus| {
                let blobs = BlobCounts { missing, surplus, ..BlobCounts::default() };
                Some(Pong { blobs, ..Pong::default() })
            };
            let pongs = [pong(0, 0), pong(4, 0), pong(0, surplus)];
            let probed = members.iter().zip(pongs).map(|(member, pong)| ProbedMember { member, pong, has_compared });
            removal_refused(&probed.collect::<Vec<_>>(), 3, Removal::Safe, 2).is_some()
        };
        assert!(!refused(0, true));
        assert!(refused(1, true) && refused(0, false));
    }

    #[test]
    fn drained_members_that_are_away_go_once_the_others_have_all_blobs() {
        let member = |id: u64| {
            let seat = Seat { draining: id > 3, ..Seat::default() };
            Member { id, record: NodeRecord::default(), voter: id <= 3, seat }
        };
        let members: Vec<Member> = (1..=5).map(member).collect();
        let is_refused = |missing_on_first: Option<u64>| {
            let pong = |missing| Pong { blobs: BlobCounts { missing, ..BlobCounts::default() }, ..Pong::default() };
            let pongs = [missing_on_first.map(pong), Some(pong(0)), Some(pong(0)), None, None];
            let probed =
                members.iter().zip(pongs).map(|(member, pong)| ProbedMember { member, pong, has_compared: true });
            removal_refused(&probed.collect::<Vec<_>>(), 5, Removal::Safe, 1).is_some()
        };
        assert!(!is_refused(Some(0)));
        assert!(is_refused(Some(1)) && is_refused(None));
    }

    #[test]
    fn a_second_member_goes_only_once_all_have_compared_their_blobs_without_the_first() {
        let members: Vec<Member> = (1..=4)
            .map(|id| Member { id, record: NodeRecord::default(), voter: true, seat: Seat::default() })
            .collect();
        let refused = |has_compared, how| {
            let probed =
                members.iter().map(|member| ProbedMember { member, pong: Some(Pong::default()), has_compared });
            removal_refused(&probed.collect::<Vec<_>>(), 3, how, 2)
        };
        assert_eq!(refused(true, Removal::Safe), None);
        assert!(refused(false, Removal::Safe).is_some_and(|why| why.contains("is still checking")));
        assert_eq!(refused(false, Removal::Force), None);
    }

    #[test]
    fn a_member_goes_only_where_quorum_and_copies_stay() {
        assert_eq!(refusal(&[Some(0), Some(0), Some(0)], 3, false), None);
        // A member that is away for good has nothing that could be lost by removing it.
        assert_eq!(refusal(&[Some(0), Some(0), None], 3, false), None);
        let says = |missing: &[Option<u64>], id, force, text: &str| {
            let refusal = refusal(missing, id, force);
            assert!(refusal.as_ref().is_some_and(|refusal| refusal.contains(text)), "{refusal:?}");
        };
        says(&[Some(0)], 1, true, "the last voter");
        says(&[Some(0), Some(0), None], 2, true, "only 1 of the 2 remaining voters");
        says(&[Some(0), Some(4), Some(0)], 3, false, "n2 lacks 4 blobs");
        assert_eq!(refusal(&[Some(0), Some(4), Some(0)], 3, true), None);
        says(&[Some(0), Some(0), Some(0), None], 3, false, "n4 does not answer");
        says(&[Some(0), Some(0), Some(0), Some(2000)], 4, false, "it holds 2 blobs");
        assert!(refused(&[Some(0), Some(0), None], 3, Removal::Safe, 1).is_some_and(|text| text.contains("only copy")));
        assert!(
            refused(&[Some(0), Some(0), Some(0)], 3, Removal::Safe, 1)
                .is_some_and(|text| text.contains("nowhere else"))
        );
        let by_4 = Removal::Replaced { by: 4 };
        assert_eq!(refused(&[Some(0), Some(0), None, Some(9)], 3, by_4, 1), None);
        assert!(
            refused(&[Some(0), Some(0), Some(0), Some(9)], 3, by_4, 3).is_some_and(|text| text.contains("answers"))
        );
        assert!(refused(&[Some(0), Some(0), None, None], 3, by_4, 3).is_some_and(|text| text.contains("000000000004")));
        // A learner that never appeared.
        assert_eq!(refusal(&[Some(0), Some(0), Some(0), None], 4, false), None);
    }
}
