//! What a node does for its installation while it runs. Every node reports Events; the leader also keeps objects up to
//! date that depend on the cluster.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use flotilla_raft::{Consensus, Member, Task, WholeState as _};

use super::Installation;
use super::events::{ClusterView, Notice, Watch};
use crate::process::problems::Problems;

/// How often to look.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// The shortest pause between two checks whether this node has become the leader.
const LEADER_CHECKED_EVERY: Duration = Duration::from_millis(100);

/// The most Events that wait for the API server. Later ones are dropped.
const PENDING_MAX: usize = 100;

/// Why an upgrade waits until this node, as the leader, has seen the key in the webhooks.
const KEY_MISSING: &str = "the admission webhooks lack their key: register them again with `flotilla policy webhooks`";

/// Serves an installation until its node stops.
pub(crate) struct Controller<Authority, Key> {
    pub(crate) installation: Installation,
    pub(crate) consensus: Consensus,
    /// Returns the certificate authority of the cluster, in PEM format.
    pub(crate) authority: Authority,
    /// Returns the key of the mutating webhook, if it needs one.
    pub(crate) webhook_key: Key,
    pub(crate) has_webhooks: bool,
    /// Whether it issues the webhooks' certificate.
    pub(crate) signs_webhooks: bool,
    pub(crate) problems: Problems,
}

impl<Authority: Fn() -> String, Key: Fn() -> Option<String>> Controller<Authority, Key> {
    /// Runs until the node stops.
    pub(crate) async fn run(self, task: Task) {
        if self.has_webhooks && (self.webhook_key)().is_some() {
            self.consensus.hold_upgrade(KEY_MISSING, true);
        }
        // Until the API server has answered, no member counts as one without a pod.
        let mut watch = Watch::default();
        let mut replicas = usize::MAX;
        let mut pending: VecDeque<(u64, Notice)> = VecDeque::new();
        loop {
            self.pause().await;
            let leads = self.consensus.is_leader();
            let mut problem = None;
            if leads {
                match self.lead().await {
                    Ok(now) => replicas = now.unwrap_or(replicas),
                    Err(error) => problem = Some(error),
                }
            }
            for notice in watch.notice(self.look(leads, replicas), Instant::now()) {
                if pending.len() < PENDING_MAX {
                    pending.push_back((self.consensus.now_ms(), notice));
                }
            }
            while problem.is_none()
                && let Some((time_ms, notice)) = pending.front()
            {
                match self.installation.report(notice, *time_ms).await {
                    Ok(()) => drop(pending.pop_front()),
                    Err(error) => problem = Some(error),
                }
            }
            task.report(problem.map_or(Ok(()), |error| Err(error.context("cannot update objects in Kubernetes"))));
        }
    }

    /// Waits for the next round. A new leader begins at once, because a new installation waits for its objects.
    async fn pause(&self) {
        let can_lead = || self.consensus.is_leader() && self.consensus.identity().cluster_id.is_some();
        let began = Instant::now();
        let mut applied = self.consensus.applied_index();
        if can_lead() {
            tokio::time::sleep(LOOK_EVERY).await;
            return;
        }
        while began.elapsed() < LOOK_EVERY && !can_lead() {
            tokio::time::sleep(LEADER_CHECKED_EVERY).await;
            // Every leader begins its term with a log entry, and another entry names the cluster.
            self.consensus.wait_applied(applied + 1, LOOK_EVERY.saturating_sub(began.elapsed())).await;
            applied = self.consensus.applied_index();
        }
    }

    /// The leader's part. Returns how many pods there should be; `None` if the StatefulSet is being deleted.
    async fn lead(&self) -> anyhow::Result<Option<usize>> {
        let authority = (self.authority)();
        if let Some(cluster_id) = self.consensus.registry().cluster_id()? {
            self.installation.keep_cluster(cluster_id, &authority).await?;
        }
        let key = (self.webhook_key)();
        if self.has_webhooks && (self.signs_webhooks || key.is_some()) {
            let authority = self.signs_webhooks.then_some(authority.as_str());
            let has_key = self.installation.complete_webhooks(authority, key.as_deref()).await?;
            self.consensus.hold_upgrade(KEY_MISSING, key.is_some() && !has_key);
        }
        Ok(self.installation.size().await?.map(|size| size.replicas))
    }

    fn look(&self, leads: bool, replicas: usize) -> ClusterView {
        let consensus = &self.consensus;
        let members = consensus.members();
        let is_wanted = |member: &&Member| leads && !consensus.is_surplus(member.id);
        let draining = members.iter().filter(is_wanted).find(|member| member.seat.draining).map(|member| {
            // Nothing moves while the member is unreachable.
            let left = consensus.pong_of(member.id).map_or(u64::MAX, |pong| pong.blobs.held + pong.blobs.surplus);
            (member.record.name.clone(), left)
        });
        let has_no_pod = |name: &str| self.installation.ordinal(name).is_some_and(|ordinal| ordinal >= replicas);
        let without_pod = members
            .iter()
            .filter(is_wanted)
            .filter(|member| !consensus.reachable(member.id) && has_no_pod(&member.record.name))
            .map(|member| member.record.name.clone());
        ClusterView {
            name: consensus.record().name.clone(),
            leads,
            problems: self.problems.lasting(),
            draining,
            without_pod: without_pod.collect(),
            replicas,
        }
    }
}
