//! Makes the members follow `replicas` of the StatefulSet when it is lowered (docs/adr/0031).
//!
//! Surplus nodes give up their votes and their blobs while their pods end. They stay members for a while, so that a mistake can
//! be put back, and are only removed once every blob has all its copies elsewhere.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::WholeState as _;
use flotilla_raft::{Command, Consensus, Member, NodeId, Removal, RemoveError, SurplusRecords, Tasks};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::kubernetes::{Installation, Notice, SurplusIds};
use crate::peers::node_id::node_id_text;
use crate::process::blocking::blocking;
use crate::process::problems::{Problem, ProblemKind};

/// Below this size, no member becomes surplus or is removed: the cluster would survive no failure, and the number is more
/// likely a mistake.
pub(crate) const REPLICAS_MIN: usize = 3;

/// How often the StatefulSet is read. A pod gets SIGTERM five seconds after it was deleted.
const LOOK_EVERY: Duration = Duration::from_secs(3);

/// The task of a node that follows the size of its StatefulSet. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Shrinking {
    installation: Installation,
    consensus: Consensus,
    /// How long a surplus node stays a member at least.
    remove_after: Duration,
    /// What this node has noted in Kubernetes since it leads.
    noted: Arc<Mutex<Option<SurplusIds>>>,
}

impl Shrinking {
    /// Starts the task. Every node reads the size, because the leader may be cut off from the API server.
    pub(crate) fn start(installation: Installation, consensus: Consensus, remove_after: Duration, tasks: &Tasks) {
        let this = Self { installation, consensus, remove_after, noted: Arc::default() };
        tasks.every("surplus nodes", LOOK_EVERY, &this, Self::look);
    }

    async fn look(self) -> anyhow::Result<()> {
        let size = self.installation.size().await;
        let registry = self.consensus.registry().clone();
        let recorded = blocking(move || registry.surplus()).await??;
        if size.is_err() {
            self.consensus.set_surplus(recorded.keys().copied().collect());
        }
        let Some(size) = size? else { return Ok(()) };
        let Some(surplus) = note_size(&self.consensus, &self.installation, size.replicas) else { return Ok(()) };
        if !recorded.keys().eq(&surplus) {
            return self.record(size.replicas).await;
        }
        if !self.consensus.is_leader() {
            *self.noted.lock() = None;
            return Ok(());
        }
        self.note_in_kubernetes().await?;
        self.remove_one(&recorded).await
    }

    async fn record(&self, replicas: usize) -> anyhow::Result<()> {
        // A node that lags, or that was removed, may not know all members.
        self.consensus.read_barrier().await?;
        let surplus = note_size(&self.consensus, &self.installation, replicas).unwrap_or_default();
        tracing::info!(replicas, surplus = surplus.len(), "the number of surplus nodes has changed");
        self.consensus.propose(Uuid::new_v4(), Command::SetSurplus(Vec::from_iter(surplus))).await?.result?;
        Ok(())
    }

    async fn note_in_kubernetes(&self) -> anyhow::Result<()> {
        let mut pods = SurplusIds::new();
        for member in self.consensus.members().iter() {
            let Some(ordinal) = self.installation.ordinal(&member.record.name) else { continue };
            let ids = pods.entry(ordinal).or_default();
            if self.consensus.is_surplus(member.id) {
                ids.push(node_id_text(member.id));
            }
        }
        if self.noted.lock().as_ref() != Some(&pods) {
            self.installation.note_surplus(&pods).await?;
            *self.noted.lock() = Some(pods);
        }
        Ok(())
    }

    /// Removes a member whose time is over, if nothing is lost with it. The others check their blobs again before the next one.
    async fn remove_one(&self, recorded: &SurplusRecords) -> anyhow::Result<()> {
        let now_ms = self.consensus.now_ms();
        let is_due = |member: &&Member| {
            let surplus_for = |since_ms: u64| Duration::from_millis(now_ms.saturating_sub(since_ms));
            recorded.get(&member.id).is_some_and(|record| surplus_for(record.since_ms) >= self.remove_after)
        };
        let members = self.consensus.members();
        let Some(member) = members.iter().filter(is_due).find(|member| !member.voter) else { return Ok(()) };
        let name = &member.record.name;
        match self.consensus.remove(member.id, Removal::Safe).await {
            Ok(_) => {
                let message = format!("removed {name}, which `replicas` no longer includes. Its volume can be deleted");
                self.installation.report(&Notice::normal("NodeRemoved", message), now_ms).await
            }
            // The node that is away or lacks blobs has a problem of its own.
            Err(RemoveError::Refused(reason)) => {
                tracing::debug!(name, reason, "a surplus node stays a member");
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Tells the Raft group which members are beyond `replicas`, and returns them. Below [`REPLICAS_MIN`], nothing changes.
pub(crate) fn note_size(
    consensus: &Consensus,
    installation: &Installation,
    replicas: usize,
) -> Option<BTreeSet<NodeId>> {
    if replicas < REPLICAS_MIN {
        return None;
    }
    let is_beyond = |member: &&Member| installation.ordinal(&member.record.name).is_some_and(|it| it >= replicas);
    let surplus: BTreeSet<NodeId> = consensus.members().iter().filter(is_beyond).map(|member| member.id).collect();
    consensus.set_surplus(surplus.clone());
    Some(surplus)
}

/// The problem that surplus nodes have stopped before the others had their blobs.
pub(crate) fn problem(consensus: &Consensus) -> Option<Problem> {
    let members = consensus.members();
    let stopped = members.iter().filter(|member| consensus.is_surplus(member.id) && !consensus.reachable(member.id));
    let mut names: Vec<&str> = stopped.map(|member| member.record.name.as_str()).collect();
    if names.is_empty() {
        return None;
    }
    names.sort_unstable();
    let pongs = members.iter().filter_map(|member| consensus.pong_of(member.id));
    let nowhere = pongs.map(|pong| pong.blobs.nowhere).max().unwrap_or(0);
    if nowhere == 0 {
        return None;
    }
    let message = format!(
        "`replicas` no longer includes {}, but their volumes may have the only copy of {nowhere} or more blobs",
        names.join(", ")
    );
    let remedy = "Keep the volumes, and raise `replicas` again. Then lower it by two at a time, with `flotilla status --wait 1h` in \
                  between. If blobs have fewer than three copies, use `flotilla cluster resize` instead";
    Some(Problem::new(ProblemKind::SurplusNodeNeeded, "", message, remedy).degrading())
}
