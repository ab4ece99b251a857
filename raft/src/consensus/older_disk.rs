//! Notices a node whose disk is an older copy, for example because a snapshot of its volume was restored. Such a node
//! lacks log entries that it had confirmed and that may have been committed because of this, and it has forgotten its
//! last votes. So its disk counts as lost, and it must not take part under its old id.
//!
//! The node cannot see this by itself: its log looks like one that is merely behind. But the other members remember how
//! far each node had confirmed the log. A node reports this to them every second. Before it takes part after a start,
//! it asks them. Until it knows, the members that remember more do not count it.
//!
//! The members keep these reports only in memory. Otherwise, a cluster whose volumes were all restored from copies of
//! slightly different ages could not start again.

use std::time::Duration;

use futures::future::join_all;
use openraft::async_runtime::WatchReceiver;

use super::moving::members_with;
use crate::consensus::{Consensus, Options};
use crate::member::NodeId;
use crate::network::{Call, LogReport, RaftClient};
use crate::tasks::{SHORT_ROUND, Task};

/// How often a node reports how far it has confirmed the log.
const REPORTED_EVERY: Duration = Duration::from_secs(1);

/// How long a member may take to answer. If all nodes start together, none answers, and each waits this long.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

/// Reports to the other members, and returns how far this node had confirmed the log, as far as they remember.
async fn report(client: &RaftClient, others: &[(NodeId, String)], report: LogReport) -> u64 {
    let asked = others
        .iter()
        .map(|(id, address)| client.call::<_, u64>(address, Some(*id), Call::LogReport, &report, ANSWER_TIMEOUT));
    join_all(asked).await.into_iter().flatten().max().unwrap_or(0)
}

/// The message with which a node stops if its log ends at `last`, although it had confirmed the log up to `known`.
fn reason(last: u64, known: u64) -> String {
    format!(
        "the disk of this node is an older copy: its log ends at index {last}, but it had confirmed it up to index {known} \
         to the other nodes. It must not vote any more. Keep a copy of its data directory. Then run \
         `flotilla node rebuild` with its configuration, and start it again: it copies everything from the other nodes"
    )
}

/// The message with which a node stops if its data is older than that of the node with the same id at `address`.
pub(super) fn reason_elsewhere(address: &str) -> String {
    format!(
        "this data directory is older than the one used by the node at {address}. To move that node, stop it, and use its \
         current directory. If that is lost, keep a copy of this one, run `flotilla node rebuild` with this \
         configuration, and start this node again. To add a node, set `data_dir` to a new directory"
    )
}

/// The address that the cluster has for this node's id, if that differs from this node's address. The confirmed log is
/// then at that address, and is not lost.
async fn moved_to(client: &RaftClient, options: &Options, others: &[(NodeId, String)]) -> Option<String> {
    let (_, members) = members_with(client, options.node_id, others.iter().map(|(_, address)| address)).await?;
    let own = members.into_iter().find(|member| member.id == options.node_id)?;
    let address = own.record.peer_address;
    if address == options.record.peer_address { None } else { Some(address) }
}

/// Checks whether a node with data still has the log that it had confirmed. `last` is the index of its last entry.
///
/// # Errors
/// Returns why the node must not take part, and what the operator can do.
pub(crate) async fn check(
    client: &RaftClient,
    options: &Options,
    others: &[(NodeId, String)],
    last: u64,
) -> Result<(), String> {
    let id = options.node_id;
    let known = report(client, others, LogReport { id, index: 0, is_lost: false }).await;
    if known <= last {
        return Ok(());
    }
    if let Some(address) = moved_to(client, options, others).await {
        return Err(reason_elsewhere(&address));
    }
    // Reports the loss, because some members may not remember how far this node had confirmed the log.
    report(client, others, LogReport { id, index: 0, is_lost: true }).await;
    Err(reason(last, known))
}

impl Consensus {
    /// Whether a member lacks log entries that it had confirmed, because its disk is an older copy. Such a member does
    /// not count as reachable.
    pub fn has_lost_log(&self, id: NodeId) -> bool {
        self.inner.confirmed.is_lost(id)
    }

    /// Records another member's report, and returns how far that member had confirmed the log.
    pub(crate) fn log_reported(&self, report: LogReport) -> u64 {
        let LogReport { id, index, is_lost } = report;
        if !self.members().iter().any(|member| member.id == id) {
            return 0;
        }
        self.follow_replication();
        let confirmed = &self.inner.confirmed;
        confirmed.advance(id, index);
        confirmed.set_lost(id, is_lost);
        confirmed.index(id)
    }

    /// Records what the followers have confirmed, which a leader knows without their reports. An entry that is not
    /// committed does not count: the next leader may remove it.
    pub(super) fn follow_replication(&self) {
        let progress = self.inner.watches.progress.borrow().clone();
        self.inner.confirmed.follow(&progress.members, progress.members_revision);
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let committed = metrics.cluster_committed.map_or(0, |log_id| log_id.index);
        for (id, matched) in metrics.replication.into_iter().flatten() {
            let matched_index = matched.map_or(0, |log_id| log_id.index);
            self.inner.confirmed.advance(id, matched_index.min(committed));
        }
    }

    /// Reports to the other members how far this node has confirmed the log. Returns the highest index that they
    /// remember for this node.
    pub(crate) async fn report_log(&self) -> u64 {
        if self.is_held() {
            return 0;
        }
        let id = self.node_id();
        let others = self.other_members();
        let synced = self.inner.raft.watch_log_progress().get().and_then(|synced| synced.last_log_id);
        // Entries may be applied before they are synced. After a power cut, they would be missing.
        let index = synced.map_or(0, |log_id| log_id.index).min(self.applied_index());
        report(&self.inner.client, &others, LogReport { id, index, is_lost: self.has_lost_log(id) }).await
    }

    /// Reports to the other members every second. Stops this node if they remember a longer log than it has.
    pub(crate) async fn watch_log(self, task: Task) {
        let mut ticks = tokio::time::interval(REPORTED_EVERY);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            task.begin(SHORT_ROUND);
            self.follow_replication();
            let known = self.report_log().await;
            // Read after the report, because the log may have grown in the meantime.
            let last = self.inner.raft.with_raft_state(|state| state.log_ids.last().map_or(0, |last| last.index)).await;
            let Ok(last) = last else { return };
            task.succeeded();

            // Until a node has the entry with its new address, what the others report may be about the process at the
            // old one.
            let logged = self.inner.routes.logged(self.node_id());
            let is_at_logged_address = logged.is_none_or(|record| record.peer_address == self.record().peer_address);
            if known > last && is_at_logged_address {
                if let Some(address) = moved_to(&self.inner.client, &self.inner.options, &self.other_members()).await {
                    return self.stop_because(reason_elsewhere(&address));
                }
                self.inner.confirmed.set_lost(self.node_id(), true);
                self.report_log().await;
                self.stop_because(reason(last, known));
                return;
            }
        }
    }
}
