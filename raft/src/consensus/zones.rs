//! Gets the log entry of a push into two zones, even if the voters of one zone are enough to commit it.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;

use super::{Consensus, RETRY_EVERY};
use crate::command::Command;
use crate::fitness::Diagnosis;
use crate::member::{Member, NodeId};
use crate::names::RepositoryName;
use crate::network::Call;

/// How long a push waits for the other zones at most. A node that makes no progress counts as failed much sooner.
const SECOND_ZONE_TIMEOUT: Duration = Duration::from_secs(30);

/// A member is passed over if it has not answered a ping for this long. That is longer than it takes to count as
/// unreachable, because pings share a link that transfers fill.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long one call waits, before the member is checked again.
const CALL_WAIT: Duration = Duration::from_millis(500);

/// The zone that has a majority of the votes, if there is one.
fn crowded_zone(members: &[Member]) -> Option<&str> {
    let zones = || members.iter().filter(|member| member.voter).map(|member| member.seat.zone.as_str());
    zones().find(|zone| !zone.is_empty() && zones().filter(|other| other == zone).count() > zones().count() / 2)
}

/// The repositories in which a command adds an image or sets a tag for a client.
fn pushed_repositories(command: &Command) -> Vec<&RepositoryName> {
    match command {
        Command::PutManifest(put) => vec![&put.repository],
        Command::CopyHistory(copy) => vec![&copy.to],
        Command::RollBackTag(rollback) => vec![&rollback.repository],
        Command::MoveTags(changes) => {
            changes.iter().filter(|change| change.digest.is_some()).map(|change| &change.repository).collect()
        }
        Command::ImportTags(tags) => tags.iter().map(|tag| &tag.change.repository).collect(),
        _ => Vec::new(),
    }
}

impl Consensus {
    /// Waits until the committed entry of a push is in two zones, if it needs two copies and another zone works. Returns
    /// `false` if that takes too long, so that the push must not be confirmed.
    pub(super) async fn wait_for_second_zone(&self, command: &Command, index: u64) -> bool {
        let members = self.members();
        let Some(crowded) = crowded_zone(&members) else { return true };
        let needs_two_copies = |repository: &RepositoryName| {
            let copies = self.rules().replicas(repository).unwrap_or(self.inner.options.min_copies);
            self.copies_needed(copies, copies) >= 2
        };
        if !pushed_repositories(command).into_iter().any(needs_two_copies) {
            return true;
        }
        let elsewhere = members.iter().filter(|member| member.seat.zone != crowded);
        let asked: FuturesUnordered<_> = elsewhere.map(|member| self.applies_while_working(member, index)).collect();
        if asked.is_empty() {
            return true;
        }
        let Ok(has_arrived) = tokio::time::timeout(SECOND_ZONE_TIMEOUT, asked.any(std::future::ready)).await else {
            return false;
        };
        *self.inner.entry_in_one_zone.lock() =
            if has_arrived { None } else { Some((crowded.to_owned(), Instant::now())) };
        true
    }

    /// The zone of the last push at this node, if that was within this time, and no other zone confirmed its entry.
    pub fn only_zone_of_last_entry(&self, within: Duration) -> Option<String> {
        let (zone, at) = self.inner.entry_in_one_zone.lock().clone()?;
        (at.elapsed() < within).then_some(zone)
    }

    /// Whether a member is probably down, and not just busy.
    pub fn is_silent(&self, id: NodeId) -> bool {
        !self.answered_within(id, SILENCE_TIMEOUT)
    }

    /// Whether a member is neither silent nor far behind.
    pub fn is_worth_waiting_for(&self, id: NodeId) -> bool {
        !self.is_silent(id) && (self.pong_of(id).is_none() || self.may_promise(id))
    }

    /// Waits until a member has applied an index. Returns `false` if it does not work, or is far behind.
    async fn applies_while_working(&self, member: &Member, index: u64) -> bool {
        if member.id == self.node_id() {
            return self.wait_applied(index, SECOND_ZONE_TIMEOUT).await;
        }
        let address = &member.record.peer_address;
        let request = (index, CALL_WAIT.as_millis() as u64);
        while self.is_worth_waiting_for(member.id) && !self.diagnosis_of(member.id).is_some_and(Diagnosis::has_failed) {
            match self.inner.client.call(address, Some(member.id), Call::WaitApplied, &request, 3 * CALL_WAIT).await {
                Ok(true) => return true,
                Ok(false) | Err(_) => tokio::time::sleep(RETRY_EVERY).await,
            }
        }
        false
    }
}
