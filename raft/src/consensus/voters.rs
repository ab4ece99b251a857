//! Decides which members vote. The leader promotes learners that keep up, so that the number of voters is odd: a fourth
//! voter would not let the cluster survive more failures, but would make every quorum larger. It also moves a
//! vote out of a zone that has most of them. This needs no operator, and a node never loses its vote just for being away.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use super::LAG_MAX;
use super::replacement::PendingReplacements;
use crate::consensus::Consensus;
use crate::member::{Member, NodeId};
use crate::network::{BlobCounts, Pong};
use crate::tasks::{SHORT_ROUND, Task};

/// How often the leader checks the voters.
const CHECKED_EVERY: Duration = Duration::from_secs(1);

/// How long a learner must have kept up to become a voter.
const KEPT_UP_FOR: Duration = Duration::from_secs(10);

/// An even number of voters is only reduced if it is higher than this: if two voters became one, an acknowledged write
/// could be on a single disk.
const VOTERS_KEPT: usize = 3;

/// A member as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct MemberState {
    id: NodeId,
    /// Empty if the member has no zone.
    zone: String,
    is_voter: bool,
    /// The member answers, and does its work.
    reachable: bool,
    /// The member is being drained and will leave.
    is_draining: bool,
    /// The cluster should have fewer nodes, and this one is about to stop.
    is_surplus: bool,
    /// The member is a learner that has kept up long enough.
    may_vote: bool,
    /// The member is a learner that stays and has the log, but perhaps not all of its blobs.
    may_stand_in: bool,
}

/// A change of the voters.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    Promote(BTreeSet<NodeId>),
    Demote(NodeId),
}

/// The next change of the voters, if any is needed.
fn next_step(members: &[MemberState], leader: NodeId, voters_max: usize) -> Option<Step> {
    let voters: Vec<&MemberState> = members.iter().filter(|member| member.is_voter).collect();
    if voters.iter().any(|member| member.is_surplus) {
        return step_without_surplus(members, leader, voters_max);
    }

    let mut ready: Vec<&MemberState> = members.iter().filter(|member| member.may_vote).collect();
    ready.sort_by_key(|member| votes_in_zone(member, &voters));
    let is_even = voters.len().is_multiple_of(2);
    // A voter that leaves is replaced first.
    let staying = voters.iter().filter(|member| !member.is_draining).count();
    let wanted = if staying.is_multiple_of(2) { 1 } else { 2 };
    if ready.len() >= wanted && staying + wanted <= voters_max {
        return Some(Step::Promote(ready.iter().take(wanted).map(|member| member.id).collect()));
    }
    if voters.len() > voters_max || (is_even && voters.len() > VOTERS_KEPT) {
        // Demote a voter that is leaving or away, if there is one, or else one in the zone with the most votes.
        let others = voters.iter().filter(|member| member.id != leader);
        return others
            .min_by_key(|member| {
                (!member.is_draining, member.reachable, Reverse(votes_in_zone(member, &voters)), member.id)
            })
            .map(|member| Step::Demote(member.id));
    }
    if is_even { None } else { step_out_of_crowded_zone(&voters, &ready) }
}

/// How many of the voters are in a member's zone; 0 if it has none.
fn votes_in_zone(member: &MemberState, voters: &[&MemberState]) -> usize {
    voters.iter().filter(|voter| !member.zone.is_empty() && voter.zone == member.zone).count()
}

/// If one zone has a majority of the votes, promotes a learner in a zone with at least two votes fewer. The next step
/// then demotes a voter in the first zone. This only begins while all voters are well.
fn step_out_of_crowded_zone(voters: &[&MemberState], ready: &[&MemberState]) -> Option<Step> {
    let most = voters.iter().map(|voter| votes_in_zone(voter, voters)).max()?;
    if most <= voters.len() / 2 || voters.iter().any(|voter| !voter.reachable || voter.is_draining) {
        return None;
    }
    let learner =
        ready.iter().find(|learner| !learner.zone.is_empty() && votes_in_zone(learner, voters) + 2 <= most)?;
    Some(Step::Promote(BTreeSet::from([learner.id])))
}

/// The next change of the voters while a surplus member votes. Such a member only runs for a minute or two, so learners
/// get their votes without waiting for their blobs.
fn step_without_surplus(members: &[MemberState], leader: NodeId, voters_max: usize) -> Option<Step> {
    let voters: Vec<&MemberState> = members.iter().filter(|member| member.is_voter).collect();
    let room = voters_max.saturating_sub(voters.iter().filter(|member| !member.is_surplus).count());
    let stand_ins = members.iter().filter(|member| member.may_stand_in).take(room);
    let stand_ins: BTreeSet<NodeId> = stand_ins.map(|member| member.id).collect();
    if !stand_ins.is_empty() {
        return Some(Step::Promote(stand_ins));
    }

    let surplus = voters.iter().filter(|member| member.is_surplus && member.id != leader);
    let next = surplus.min_by_key(|member| (member.reachable, member.id))?;
    let remaining = voters.len() - 1;
    let reachable = voters.iter().filter(|member| member.reachable && member.id != next.id).count();
    if remaining >= VOTERS_KEPT.min(voters_max) && reachable > remaining / 2 {
        Some(Step::Demote(next.id))
    } else {
        None
    }
}

/// Whether a learner that has kept up still does. During pushes, it always lacks some blobs that are still being
/// copied. If these blobs counted, two learners would hardly ever keep up at the same time.
fn still_keeps_up(pong: Option<&Pong>, target: LearnerTarget) -> bool {
    pong.is_some_and(|pong| {
        let blobs = BlobCounts { missing: pong.blobs.missing.saturating_sub(LAG_MAX), ..pong.blobs };
        waits_for(Some(&Pong { blobs, ..pong.clone() }), target).is_none()
    })
}

/// What a learner must have reached to count as keeping up.
#[derive(Debug, Clone, Copy)]
struct LearnerTarget {
    commit_index: u64,
    layout_revision: u64,
    /// Whether all members answer. If so, a blob that none of them has will never arrive.
    all_answer: bool,
}

/// Why a learner is not a voter yet; `None` if it keeps up.
fn waits_for(pong: Option<&Pong>, target: LearnerTarget) -> Option<String> {
    let Some(pong) = pong else { return Some("it does not answer".into()) };
    let lag = target.commit_index.saturating_sub(pong.applied_index);
    if lag >= LAG_MAX {
        return Some(format!("it is {lag} log entries behind"));
    }
    let unobtainable = if target.all_answer { pong.blobs.nowhere } else { 0 };
    let missing = pong.blobs.missing.saturating_sub(unobtainable);
    if missing > 0 {
        return Some(format!("it lacks {missing} blobs"));
    }
    // The count of missing blobs is only valid once the learner has compared its files with this layout.
    if pong.blobs.layout_revision < target.layout_revision {
        return Some("it is still checking which blobs it should have".into());
    }
    None
}

impl Consensus {
    /// Why a member is not a voter, for operators; `None` if it is one.
    pub fn waits_for(&self, member: &Member) -> Option<String> {
        if member.voter {
            return None;
        }
        let waits = waits_for(self.pong_of(member.id).as_ref(), self.learner_target());
        Some(waits.unwrap_or_else(|| {
            "it is up to date, and gets a vote as soon as that makes an odd number of voters".into()
        }))
    }

    fn learner_target(&self) -> LearnerTarget {
        let all_answer = self.members().iter().all(|member| self.reachable(member.id));
        LearnerTarget { commit_index: self.status().commit_index, layout_revision: self.layout_revision(), all_answer }
    }

    /// Keeps the set of voters right while this node leads. Runs until the node stops.
    pub(crate) async fn keep_voters(self, task: Task) {
        let mut kept_up: BTreeMap<NodeId, Instant> = BTreeMap::new();
        let mut replacements = PendingReplacements::default();
        let mut ticks = tokio::time::interval(CHECKED_EVERY);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if self.has_ended() {
                return;
            }
            self.follow_level();
            if !self.is_leader() || !self.quorum_reachable() {
                kept_up.clear();
                replacements.clear();
                task.succeeded();
                continue;
            }

            task.begin(10 * SHORT_ROUND);
            self.replace_lost(&mut replacements).await;
            self.upgrade_if_stable().await;
            task.report(self.adjust_voters(&mut kept_up, &replacements).await);
        }
    }

    /// Makes at most one change of the voters. `kept_up` records since when each learner has kept up.
    async fn adjust_voters(
        &self,
        kept_up: &mut BTreeMap<NodeId, Instant>,
        replacements: &PendingReplacements,
    ) -> Result<(), String> {
        let is_joint = {
            let metrics = self.inner.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.membership().get_joint_config().len() > 1
        };
        if is_joint {
            // The leader of a joint change failed between its two steps. An empty change completes it.
            return self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await;
        }

        let members = self.members();
        let target = self.learner_target();
        let now = Instant::now();
        let keeps_up = |member: &&Member| {
            let pong = self.pong_of(member.id);
            if kept_up.contains_key(&member.id) {
                still_keeps_up(pong.as_ref(), target)
            } else {
                waits_for(pong.as_ref(), target).is_none()
            }
        };
        let learners: BTreeSet<NodeId> =
            members.iter().filter(|member| !member.voter).filter(keeps_up).map(|member| member.id).collect();
        kept_up.retain(|id, _| learners.contains(id));
        for id in learners {
            kept_up.entry(id).or_insert(now);
        }

        let state_of = |member: &Member| {
            let is_surplus = self.is_surplus(member.id);
            // Only learners replace a lost node.
            let replaces = replacements.keys().any(|replacement| replacement.new == member.id);
            let is_candidate =
                !member.voter && !member.seat.draining && !is_surplus && !replaces && self.is_working(member.id);
            let lag = self.pong_of(member.id).map(|pong| target.commit_index.saturating_sub(pong.applied_index));
            MemberState {
                id: member.id,
                zone: member.seat.zone.clone(),
                is_voter: member.voter,
                reachable: self.is_working(member.id),
                is_draining: member.seat.draining,
                is_surplus,
                may_vote: is_candidate && kept_up.get(&member.id).is_some_and(|since| now - *since >= KEPT_UP_FOR),
                may_stand_in: is_candidate && lag.is_some_and(|lag| lag < LAG_MAX),
            }
        };
        let states: Vec<MemberState> = members.iter().map(state_of).collect();
        let Some(step) = next_step(&states, self.node_id(), self.inner.options.voters_max) else { return Ok(()) };

        let (verb, ids) = match &step {
            Step::Promote(ids) => ("adding", ids.clone()),
            Step::Demote(id) => ("removing", BTreeSet::from([*id])),
        };
        let names: Vec<_> =
            members.iter().filter(|member| ids.contains(&member.id)).map(|member| &*member.record.name).collect();
        tracing::info!("changing the voters: {verb} {}", names.join(", "));
        match step {
            Step::Promote(ids) => self.change(ChangeMembers::AddVoterIds(ids)).await,
            Step::Demote(id) => self.change(ChangeMembers::RemoveVoters(BTreeSet::from([id]))).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(text: &str) -> Vec<MemberState> {
        let kinds = text.chars().zip(1..);
        kinds
            .map(|(kind, id)| MemberState {
                id,
                zone: String::new(),
                is_voter: "vVdsS".contains(kind),
                is_draining: kind == 'd',
                is_surplus: "sS".contains(kind),
                reachable: !"vls".contains(kind),
                may_vote: kind == 'R',
                may_stand_in: "RL".contains(kind),
            })
            .collect()
    }

    /// `V` votes, `v` votes and is away, `d` votes and is being drained, `R` may vote, `l` is a learner that is away,
    /// `L` is a learner that does not keep up yet, `S` votes and is surplus, `s` is also away.
    fn step(text: &str, voters_max: usize) -> Option<Step> {
        next_step(&members(text), 1, voters_max)
    }

    fn promote(ids: &[NodeId]) -> Option<Step> {
        Some(Step::Promote(ids.iter().copied().collect()))
    }

    #[test]
    fn voters_grow_by_two() {
        assert_eq!(step("VVVR", 5), None);
        assert_eq!(step("VVVRR", 5), promote(&[4, 5]));
        assert_eq!(step("VVVRL", 5), None);
        assert_eq!(step("VR", 5), None);
        assert_eq!(step("VRR", 5), promote(&[2, 3]));
        assert_eq!(step("VVVVVRR", 5), None);
        assert_eq!(step("VVVVVRR", 7), promote(&[6, 7]));
    }

    #[test]
    fn an_even_number_becomes_odd() {
        assert_eq!(step("VVR", 5), promote(&[3]));
        assert_eq!(step("VVVVR", 5), promote(&[5]));
        assert_eq!(step("VVVvR", 5), promote(&[5]));
        assert_eq!(step("VVVV", 5), Some(Step::Demote(2)));
        assert_eq!(step("VVVv", 5), Some(Step::Demote(4)));
        assert_eq!(step("VV", 5), None);
    }

    /// The zones of the voters once no step is left. Member 1 leads.
    fn settled(text: &str, zones: &str, voters_max: usize) -> String {
        let mut members = members(text);
        members.iter_mut().zip(zones.chars()).for_each(|(member, zone)| member.zone = zone.to_string());
        for _ in 0..10 {
            let Some(step) = next_step(&members, 1, voters_max) else {
                return members.iter().filter(|member| member.is_voter).map(|member| &*member.zone).collect();
            };
            for member in &mut members {
                match &step {
                    Step::Promote(ids) if ids.contains(&member.id) => member.is_voter = true,
                    Step::Demote(id) if *id == member.id => member.is_voter = false,
                    _ => continue,
                }
                member.may_vote = !member.is_voter;
            }
        }
        panic!("the votes keep moving");
    }

    #[test]
    fn no_zone_keeps_a_majority_of_the_votes_if_a_learner_can_change_that() {
        assert_eq!(settled("VVVR", "aabc", 5), "abc");
        assert_eq!(settled("VVVRR", "aaabc", 3), "abc");
        assert_eq!(settled("VVVVVRRRR", "aaabcbbcc", 5), "aabcb");
        assert_eq!(settled("VVVRRRRRR", "aabaabccc", 5), "aabcc");
        assert_eq!(settled("VVVVVR", "aaabbb", 5), "aaabb", "with two zones, one always has a majority");
        assert_eq!(settled("VVVVVR", "aabbcd", 5), "aabbc");
        assert_eq!(settled("VVvR", "aabc", 5), "aab", "no vote moves while a voter is away");
    }

    #[test]
    fn who_leaves_is_replaced_first() {
        assert_eq!(step("VVd", 5), None);
        assert_eq!(step("VVdR", 5), promote(&[4]));
        assert_eq!(step("VVdR", 3), promote(&[4]));
        assert_eq!(step("VVdV", 5), Some(Step::Demote(3)));
        assert_eq!(step("VVdv", 5), Some(Step::Demote(3)));
        assert_eq!(step("VVVVd", 5), None);
        assert_eq!(step("VVVVdR", 5), promote(&[6]));
        assert_eq!(step("VVVVdV", 5), Some(Step::Demote(5)));
    }

    #[test]
    fn nobody_loses_a_vote_for_being_away() {
        assert_eq!(step("Vvv", 5), None);
        assert_eq!(step("VVvvv", 5), None);
        assert_eq!(step("VVvR", 5), None);
        assert_eq!(step("VVVl", 5), None);
    }

    #[test]
    fn surplus_members_give_up_their_votes_one_after_the_other() {
        assert_eq!(step("VVVSS", 5), Some(Step::Demote(4)));
        assert_eq!(step("VVVS", 5), Some(Step::Demote(4)));
        assert_eq!(step("VVvSS", 5), Some(Step::Demote(4)));
        assert_eq!(step("VVvS", 5), Some(Step::Demote(4)));
        assert_eq!(step("VVvSs", 5), Some(Step::Demote(5)), "the one that is away goes first");
        assert_eq!(step("VLLSSSS", 5), promote(&[2, 3]), "learners do not wait for their blobs");
        assert_eq!(step("VLLLLSS", 3), promote(&[2, 3]));
    }

    #[test]
    fn a_surplus_member_keeps_a_vote_that_the_quorum_needs() {
        assert_eq!(step("VvvSS", 5), None);
        assert_eq!(step("VVS", 5), None);
        assert_eq!(step("SVVV", 5), None, "the leader hands over first");
    }

    #[test]
    fn a_lower_limit_is_kept() {
        assert_eq!(step("VVVVV", 3), Some(Step::Demote(2)));
        assert_eq!(step("VVVVRR", 3), Some(Step::Demote(2)));
    }

    #[test]
    fn a_learner_waits_until_it_has_log_and_blobs() {
        let pong = |applied_index, missing| Pong {
            applied_index,
            blobs: BlobCounts { missing, layout_revision: 7, ..BlobCounts::default() },
            ..Pong::default()
        };
        let target = LearnerTarget { commit_index: 10_000, layout_revision: 7, all_answer: true };
        let later = LearnerTarget { layout_revision: 8, ..target };
        assert_eq!(waits_for(Some(&pong(9_500, 0)), target), None);
        assert!(waits_for(Some(&pong(9_500, 0)), later).is_some_and(|why| why.contains("still checking")));
        assert!(waits_for(Some(&pong(9_000, 0)), target).is_some_and(|why| why.contains("1000 log entries")));
        assert!(waits_for(Some(&pong(10_000, 2)), target).is_some_and(|why| why.contains("2 blobs")));
        assert!(waits_for(None, target).is_some_and(|why| why.contains("not answer")));
        // It had all blobs once: the missing ones were pushed since and are being copied.
        assert!(still_keeps_up(Some(&pong(9_500, 20)), target));
        assert!(!still_keeps_up(Some(&pong(9_500, 1_001)), target));
        assert!(!still_keeps_up(Some(&pong(9_000, 20)), target) && !still_keeps_up(None, target));
        assert!(!still_keeps_up(Some(&pong(9_500, 20)), later));
        // Blobs that no node has will never arrive. But while a member is away, it may have them.
        let mut lost = pong(10_000, 2);
        lost.blobs.nowhere = 2;
        assert_eq!(waits_for(Some(&lost), target), None);
        assert!(waits_for(Some(&lost), LearnerTarget { all_answer: false, ..target }).is_some());
    }
}
