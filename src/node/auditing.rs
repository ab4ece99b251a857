//! The tasks of the audit log: they record this node's changes, copy them to the other members, and delete old ones.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_raft::{Consensus, LONG_ROUND, Member, NodeId, SHORT_ROUND, Task};
use reqwest::StatusCode;
use tokio_util::task::AbortOnDropHandle;

use super::Node;
use crate::access::audit::{AuditLog, HeldChanges};
use crate::peers::client::{PeerClient, PeerError};
use crate::process::blocking::blocking;
use crate::values::timestamp::now_ms;

/// How long changes are collected before they are recorded.
const RECORD_EVERY: Duration = Duration::from_millis(50);

/// How often changes are synced, copied and pruned.
const COPY_EVERY: Duration = Duration::from_secs(1);

/// The most offers that a member gets in one round.
const OFFERS_MAX: usize = 50;

/// How long a stopping node waits until it has applied its last changes, and then until the others have them.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

/// The parts of a node that keep its audit log. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Auditing {
    log: AuditLog,
    consensus: Consensus,
    peers: PeerClient,
}

impl Auditing {
    /// `None` with `auth = off`.
    pub(crate) fn of(node: &Node) -> Option<Self> {
        Some(Self { log: node.audit.clone()?, consensus: node.consensus.clone(), peers: node.peers.clone() })
    }

    /// Starts the tasks. Call it before the ports are open.
    pub(crate) async fn start(self, node: &Node) -> anyhow::Result<()> {
        let log = self.log.clone();
        self.consensus
            .observe_proposals(Box::new(move |actor, command, receipt| log.add_receipt(actor, command, receipt)));
        let log = self.log.clone();
        let has_state = !self.consensus.is_empty();
        if let Err(error) = blocking(move || log.changes().begin(has_state)).await? {
            tracing::error!(%error, "cannot write the index of the audit log");
        }
        node.tasks.spawn("audit records", |task| self.clone().keep_recording(task));
        node.tasks.spawn("audit copies", |task| self.clone().keep_copying(task));
        node.tasks.every_within("audit expiry", COPY_EVERY, LONG_ROUND, &self, Self::prune);
        Ok(())
    }

    /// Records the changes whose effects are known. Returns whether none is left.
    async fn record(&self, is_last: bool) -> anyhow::Result<bool> {
        let this = self.clone();
        blocking(move || this.log.record_changes(&this.consensus, is_last)).await?
    }

    /// Waits for a moment until all changes so far are recorded. A search reports those that are not.
    pub(crate) async fn catch_up(&self) {
        let recorded = async {
            while matches!(self.record(false).await, Ok(false)) {
                tokio::time::sleep(RECORD_EVERY).await;
            }
        };
        let _ = tokio::time::timeout(FINISH_TIMEOUT, recorded).await;
    }

    /// Records that anything before now may be missing. That is on this disk when this returns, and sent to the other members.
    pub(crate) async fn mark_gap(self) -> anyhow::Result<()> {
        self.log.note_restored(now_ms());
        self.sync().await?;
        self.copy_to_all().await;
        Ok(())
    }

    async fn copy_to_all(&self) {
        let transfers = self.others().into_iter().map(|member| self.clone().copy_to(member));
        let _ = tokio::time::timeout(FINISH_TIMEOUT, futures::future::join_all(transfers)).await;
    }

    async fn keep_recording(self, task: Task) {
        loop {
            task.begin(SHORT_ROUND);
            let round = self.record(false).await;
            let is_idle = !matches!(round, Ok(false));
            task.report(round.map(drop));
            if is_idle {
                let _ = tokio::time::timeout(COPY_EVERY, self.log.next_change()).await;
            }
            tokio::time::sleep(RECORD_EVERY).await;
        }
    }

    /// Each member has its own transfer, so that a slow one delays nobody else's copy.
    async fn keep_copying(self, task: Task) {
        let mut transfers = BTreeMap::<NodeId, AbortOnDropHandle<anyhow::Result<()>>>::new();
        loop {
            task.begin(SHORT_ROUND);
            let mut round = Ok(());
            let mut earlier = std::mem::take(&mut transfers);
            for member in self.others() {
                match earlier.remove(&member.id) {
                    Some(running) if !running.is_finished() => {
                        transfers.insert(member.id, running);
                        continue;
                    }
                    Some(finished) => round = round.and(finished.await.unwrap_or_else(|error| Err(error.into()))),
                    None => {}
                }
                transfers.insert(member.id, AbortOnDropHandle::new(tokio::spawn(self.clone().copy_to(member))));
            }
            task.report(round.and(self.sync().await));
            tokio::time::sleep(COPY_EVERY).await;
        }
    }

    fn others(&self) -> Vec<Member> {
        self.consensus.members().iter().filter(|member| member.id != self.consensus.node_id()).cloned().collect()
    }

    async fn sync(&self) -> anyhow::Result<()> {
        let log = self.log.clone();
        let members = Vec::from_iter(self.consensus.members().iter().map(|member| member.record.name.clone()));
        Ok(blocking(move || log.changes().sync(&members)).await??)
    }

    async fn copy_to(self, member: Member) -> anyhow::Result<()> {
        let mut held = HeldChanges::new();
        for _ in 0..OFFERS_MAX {
            let log = self.log.clone();
            let offer = blocking(move || log.changes().offer(&held)).await??;
            held = match self.peers.offer_changes(&member, &offer).await {
                Ok(held) => held,
                // That node runs without logins, so it has no audit log.
                Err(PeerError::Refused { status: StatusCode::NOT_FOUND, .. }) => {
                    return Ok(blocking(move || self.log.note_not_recording(&member.record.name)).await??);
                }
                // That is a problem of its own.
                Err(_) if !self.consensus.reachable(member.id) => break,
                Err(error) => anyhow::bail!("cannot copy audit records to {}: {error}", member.record.name),
            };
            if offer.is_covered_by(&held) {
                break;
            }
        }
        Ok(())
    }

    async fn prune(self) -> anyhow::Result<()> {
        blocking(move || {
            self.log.adopt_earlier_changes()?;
            // Not a date to which the clocks have just jumped.
            self.log.expire_as_of(self.consensus.timeline()?.trusted_ms());
            Ok(self.log.prune_changes()?)
        })
        .await?
    }

    /// Writes the last records, and hands them to the other members. Call it once no request is left.
    pub(crate) async fn finish(self) {
        self.catch_up().await;
        if let Err(error) = self.record(true).await {
            tracing::error!(%error, "cannot record the last changes in the audit log");
        }
        let log = self.log.clone();
        let _ = blocking(move || log.close()).await;
        self.copy_to_all().await;
    }
}
