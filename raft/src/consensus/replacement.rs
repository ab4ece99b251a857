//! A node that lost its disk returns as a new node, with a new id and its old name. If the settings or
//! the options allow it, it replaces the old id automatically.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::LAG_MAX;
use super::removal::Removal;
use crate::consensus::Consensus;
use crate::member::{Member, NodeId};
use crate::network::RemoveReply;

/// How long the old id must have been away, and the new one present, before it is replaced.
const REPLACED_AFTER: Duration = Duration::from_secs(10);

/// A member that is away, and the learner with the same name that would take its place.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Replacement {
    old: NodeId,
    pub(super) new: NodeId,
}

/// For each possible replacement: since when the old member has been away and the new one present, by the leader's
/// clock.
pub(crate) type PendingReplacements = BTreeMap<Replacement, Instant>;

/// The member that `newcomer` replaces: it has the same name and does not answer, while `newcomer` does.
pub fn replaced_by<'a>(
    members: &'a [Member],
    newcomer: &Member,
    reachable: impl Fn(NodeId) -> bool,
) -> Option<&'a Member> {
    let has_its_name = |old: &&Member| old.id != newcomer.id && old.record.name == newcomer.record.name;
    let old = members.iter().filter(has_its_name).find(|old| !reachable(old.id))?;
    if reachable(newcomer.id) { Some(old) } else { None }
}

impl Consensus {
    /// Removes old ids that new nodes replace, if that is allowed. Called on the leader.
    pub(crate) async fn replace_lost(&self, pending: &mut PendingReplacements) {
        if !self.inner.options.replace_lost_nodes && !self.rules().replace_lost_nodes {
            pending.clear();
            return;
        }

        let members = self.members();
        let commit_index = self.status().commit_index;
        let keeps_up = |member: &&Member| {
            self.pong_of(member.id).is_some_and(|pong| commit_index.saturating_sub(pong.applied_index) < LAG_MAX)
        };
        let mut replacements = Vec::new();
        for learner in members.iter().filter(|member| !member.voter).filter(keeps_up) {
            if let Some(old) = replaced_by(&members, learner, |id| self.reachable(id)) {
                replacements.push(Replacement { old: old.id, new: learner.id });
            }
        }
        pending.retain(|replacement, _| replacements.contains(replacement));

        for replacement in replacements {
            let since = *pending.entry(replacement).or_insert_with(Instant::now);
            if since.elapsed() < REPLACED_AFTER {
                continue;
            }
            let Replacement { old, new } = replacement;
            match self.remove_here(old, Removal::Replaced { by: new }).await {
                RemoveReply::Removed(_) => {
                    tracing::warn!(old = format!("{old:012x}"), new = format!("{new:012x}"), "replaced a lost node");
                }
                reply => tracing::warn!(?reply, old = format!("{old:012x}"), "could not replace a lost node"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::{NodeRecord, Seat};

    #[test]
    fn only_who_is_away_is_replaced_by_who_has_its_name() {
        let member = |id, name: &str| Member {
            id,
            record: NodeRecord { name: name.into(), ..NodeRecord::default() },
            voter: true,
            seat: Seat::default(),
        };
        let members = [member(1, "a"), member(2, "b"), member(3, "a")];
        let replaced = |away: &'static [NodeId]| replaced_by(&members, &members[2], |id| !away.contains(&id));
        assert_eq!(replaced(&[1]).map(|old| old.id), Some(1));
        assert_eq!(replaced(&[]), None);
        assert_eq!(replaced(&[1, 3]), None);
        assert_eq!(replaced(&[2]), None);
    }
}
