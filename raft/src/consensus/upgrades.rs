//! Upgrades to a new release: the leader raises the level of the state once all members support it. Below the
//! floor, no node serves clients, so a majority is enough there.

use std::time::Duration;

use flotilla_storage::StorageError;
use flotilla_storage::planted::Bug;
use uuid::Uuid;

use super::Consensus;
use super::liveness::{ReleaseTimes, SILENCE_MAX};
use crate::command::Command;
use crate::level::{FLOOR, unsupported};
use crate::member::Member;

/// A member that has been away for longer than this does not hold up an upgrade.
const AWAY_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// What a member's release supports.
struct LevelSupport {
    name: String,
    is_voter: bool,
    /// The highest level that the member supports; `None` if the member does not answer.
    highest: Option<u32>,
    /// How long the member has run its release.
    run_for: Duration,
    /// How long ago the member last answered.
    silent_for: Duration,
}

/// The level to raise the state to: the highest that all members support. The error says what the upgrade waits for.
/// `None` if no member supports a higher level than the current one.
fn next(level: u32, members: &[LevelSupport], stable_for: Duration) -> Option<Result<u32, String>> {
    let members = || members.iter().filter(|member| member.silent_for < AWAY_MAX);
    let highest = members().filter_map(|member| member.highest).max().filter(|highest| *highest > level)?;
    if Bug::RaiseLevelEarly.is_planted() {
        return Some(Ok(highest));
    }

    let names_where = |condition: &dyn Fn(&LevelSupport) -> bool| {
        let mut names: Vec<_> =
            members().filter(|member| condition(member)).map(|member| member.name.as_str()).collect();
        names.sort_unstable();
        let list = names.join(", ");
        if list.is_empty() { None } else { Some(list) }
    };
    if let Some(older) = names_where(&|member| member.highest.is_some_and(|highest| highest <= level)) {
        return Some(Err(format!("an older release still runs on {older}")));
    }
    if let Some(silent) = names_where(&|member| member.highest.is_none()) {
        return Some(Err(format!("no answer from {silent}")));
    }
    if members().any(|member| member.run_for < stable_for) {
        // The message does not say how much time is left: each node only knows for how long it has seen the others.
        return Some(Err("it completes when all nodes have run the new release for 24 hours".into()));
    }
    Some(Ok(members().filter_map(|member| member.highest).min().unwrap_or(highest)))
}

/// Whether a state below the floor can be raised to it. A silent member stops itself if it returns with an older release.
fn may_raise_to_floor(members: &[LevelSupport]) -> bool {
    // A member that has only just failed to answer, as after a start, may have an older release and serve clients.
    let is_in_the_way = |member: &LevelSupport| match member.highest {
        Some(highest) => highest < FLOOR,
        None => member.silent_for < SILENCE_MAX,
    };
    let voters = members.iter().filter(|member| member.is_voter);
    let answering = voters.clone().filter(|member| member.highest.is_some());
    answering.count() > voters.count() / 2 && !members.iter().any(is_in_the_way)
}

impl Consensus {
    fn level_support(&self) -> Vec<LevelSupport> {
        let support = |member: &Member| {
            let ReleaseTimes { run_for, silent_for } = self.inner.liveness.release_times(member.id);
            let highest = self.pong_of(member.id).map(|pong| pong.levels.highest);
            LevelSupport { name: member.record.name.clone(), is_voter: member.voter, highest, run_for, silent_for }
        };
        self.members().iter().map(support).collect()
    }

    /// Raises a state below the floor to it, if the members allow that. Returns whether the state has that level.
    pub(super) async fn raise_to_floor(&self) -> bool {
        if self.level() >= FLOOR {
            return true;
        }
        may_raise_to_floor(&self.level_support())
            && self.propose(Uuid::new_v4(), Command::RaiseLevel { level: FLOOR }).await.is_ok()
            && self.reaches_level(FLOOR).await
    }

    /// What an operator has to do so that the state reaches the floor; `None` if it has, or will by itself.
    pub fn why_below_floor(&self) -> Option<String> {
        let members = self.members();
        let pongs = members.iter().filter_map(|member| self.pong_of(member.id));
        let level = pongs.map(|pong| pong.level).fold(self.level(), u32::max);
        if level >= FLOOR {
            return None;
        }

        let mut older = self.level_support();
        older.retain(|member| member.highest.is_some_and(|highest| highest < FLOOR));
        if !older.is_empty() {
            let mut names = Vec::from_iter(older.into_iter().map(|member| member.name));
            names.sort_unstable();
            return Some(format!(
                "the release on {} is too old for an upgrade node by node: stop all nodes, and start them with this release. \
                 Or go back to their release on this node",
                names.join(", ")
            ));
        }
        let leader = self.pong_of(self.leader()?)?;
        if leader.levels.highest > FLOOR {
            return None;
        }
        Some(format!(
            "the upgrade to {} is not complete: run `flotilla cluster upgrade` with the URL of a node that runs it",
            leader.version
        ))
    }

    /// The level to which the state can be raised, or what the upgrade waits for; `None` if no member supports a higher
    /// one.
    fn next_level(&self, stable_for: Duration) -> Option<Result<u32, String>> {
        next(self.level(), &self.level_support(), stable_for)
    }

    /// What the upgrade to a new release waits for, while older releases can still be used; `None` if there is no
    /// upgrade.
    pub fn upgrade_waits_for(&self) -> Option<String> {
        let after = self.inner.options.upgrade_after;
        match self.next_level(after.unwrap_or_default())? {
            Err(reason) => Some(reason),
            Ok(_) if after.is_some() && !self.is_leader() => {
                Some("the leader completes it, or says in its own status what it waits for".into())
            }
            Ok(_) if after.is_some() => Some(self.upgrade_hold().unwrap_or("it completes in a moment").into()),
            Ok(_) => Some("run `flotilla cluster upgrade` to complete it".into()),
        }
    }

    /// Keeps this node from completing an upgrade by itself, or ends that for one reason. An operator still can.
    ///
    /// Only the leader checks the reasons, so a follower always holds. Otherwise, it would complete the upgrade right after
    /// its election, before its first check.
    pub fn hold_upgrade(&self, reason: &'static str, is_held: bool) {
        if is_held || !self.is_leader() {
            self.inner.upgrade_holds.lock().insert(reason);
        } else {
            self.inner.upgrade_holds.lock().remove(reason);
        }
    }

    fn upgrade_hold(&self) -> Option<&'static str> {
        self.inner.upgrade_holds.lock().first().copied()
    }

    /// Completes the upgrade to a new release now: older releases can no longer be used afterwards. Does nothing if
    /// there is no upgrade.
    ///
    /// # Errors
    /// Returns what has to be done first, or why the proposal failed.
    pub async fn upgrade(&self) -> Result<(), String> {
        match self.next_level(Duration::ZERO) {
            None => Ok(()),
            Some(Err(reason)) => Err(reason),
            Some(Ok(level)) => {
                self.propose(Uuid::new_v4(), Command::RaiseLevel { level }).await.map_err(|error| error.to_string())?;
                // The leader has applied the command, and this node will in a moment.
                self.reaches_level(level).await;
                tracing::info!(
                    level,
                    "all nodes support the data format of this release; older releases can no longer be used"
                );
                Ok(())
            }
        }
    }

    /// Reaches the floor, and completes an upgrade if all members have run the new release for long enough.
    pub(crate) async fn upgrade_if_stable(&self) {
        if !self.raise_to_floor().await {
            return;
        }
        let Some(stable_for) = self.inner.options.upgrade_after else { return };
        let is_due = matches!(self.next_level(stable_for), Some(Ok(_)));
        if !is_due || self.upgrade_hold().is_some() {
            return;
        }
        if let Err(reason) = self.upgrade().await {
            tracing::warn!(reason, "could not complete the upgrade; retrying");
        }
    }

    /// Stops this node if the state of another member is at a level that this release does not support: it would get
    /// entries that it cannot read.
    pub(crate) fn follow_level(&self) {
        let members = self.members();
        let newest = members.iter().filter_map(|member| self.pong_of(member.id)).max_by_key(|pong| pong.level);
        if let Some(newest) = newest
            && newest.level > self.inner.options.levels.highest
        {
            self.dismiss(StorageError::Incompatible { what: unsupported(newest.level, &newest.version) });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_raises_the_state_to_the_floor_unless_an_older_release_may_run() {
        let member = |highest, is_voter, silent_for| LevelSupport {
            name: String::new(),
            is_voter,
            highest,
            run_for: Duration::ZERO,
            silent_for,
        };
        let new = || member(Some(FLOOR + 1), true, Duration::ZERO);
        let silent = || member(None, true, SILENCE_MAX);
        assert!(may_raise_to_floor(&[new(), member(Some(FLOOR), true, Duration::ZERO), silent()]));
        assert!(!may_raise_to_floor(&[new(), new(), member(Some(FLOOR - 1), false, Duration::ZERO)]));
        assert!(!may_raise_to_floor(&[new(), new(), member(None, true, Duration::ZERO)]), "not asked yet");
        assert!(!may_raise_to_floor(&[new(), silent(), silent(), member(Some(FLOOR), false, Duration::ZERO)]));
    }

    #[test]
    fn the_level_is_raised_once_every_member_supports_a_higher_one() {
        const HOUR: Duration = Duration::from_secs(60 * 60);
        // The highest level of each member, or 0 if it does not answer; for how long; and how long it has been silent.
        let next = |members: &[(u32, Duration, Duration)]| {
            let support =
                |(number, (highest, run_for, silent_for)): (usize, &(u32, Duration, Duration))| LevelSupport {
                    name: format!("n{}", number + 1),
                    is_voter: true,
                    highest: Some(*highest).filter(|highest| *highest > 0),
                    run_for: *run_for,
                    silent_for: *silent_for,
                };
            next(1, &members.iter().enumerate().map(support).collect::<Vec<_>>(), crate::Options::UPGRADE_AFTER)
        };
        let waits = |reason: &str| Some(Err(reason.to_owned()));
        let day = 24 * HOUR;
        let now = Duration::ZERO;
        assert_eq!(next(&[(2, day, now), (3, 2 * day, now), (2, day, now)]), Some(Ok(2)));
        assert_eq!(
            next(&[(2, day, now), (1, day, now), (1, day, now)]),
            waits("an older release still runs on n2, n3")
        );
        assert_eq!(
            next(&[(2, day, now), (2, HOUR, now)]),
            waits("it completes when all nodes have run the new release for 24 hours")
        );
        assert_eq!(next(&[(2, day, now), (0, now, HOUR)]), waits("no answer from n2"));
        assert_eq!(next(&[(2, day, now), (0, now, day)]), Some(Ok(2)), "away for too long");
        assert_eq!((next(&[(1, day, now), (0, now, HOUR)]), next(&[])), (None, None));
    }
}
