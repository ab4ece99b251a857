//! The state of the cluster, as its nodes report it.

use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use futures::future::join_all;
use tokio::time::timeout;

use super::failover::{FailoverClient, Mode};
use crate::api::status::{ClusterStatus, Verdict};
use crate::client::api::Node;
use crate::node::health::members::Role;

const POLL_EVERY: Duration = Duration::from_millis(100);
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

/// Asks all nodes for the state of the cluster.
pub(super) struct Observer {
    /// The client of the nodes that the drill sends requests to.
    pub(super) registry: FailoverClient,
}

impl Observer {
    /// Uses all members if their advertised URLs can be reached from here, and otherwise the nodes from the command
    /// line. With [`Mode::ThroughUrl`], it never uses the members: whichever node responds reports on all of them.
    ///
    /// # Errors
    /// No node answers, or the user may not see the state of the cluster.
    pub(super) async fn new(named: &Node, mode: Mode) -> anyhow::Result<Self> {
        let (status, _): (ClusterStatus, _) = named.get("/api/v1/cluster").await?;
        let members = status.nodes.iter().map(|member| (member.name.as_str(), member.url.as_str()));
        if mode == Mode::Members
            && let Ok(registry) = FailoverClient::new(members, named, mode)
        {
            let members = Self { registry };
            let are_members = timeout(ANSWER_WITHIN, members.registry.is_in(&status.cluster_id)).await;
            if are_members == Ok(true) && members.statuses().await.iter().all(Result::is_ok) {
                return Ok(members);
            }
        }
        let nodes = named.urls().iter().map(|url| (url.authority(), url.as_str()));
        Ok(Self { registry: FailoverClient::new(nodes, named, mode)? })
    }

    /// Waits until every node reports a healthy cluster. Returns the number of voters.
    ///
    /// # Errors
    /// The cluster did not become healthy in time; says why.
    pub(super) async fn until_healthy(&self, voters: usize, within: Duration) -> anyhow::Result<usize> {
        let deadline = Instant::now() + within;
        loop {
            match self.require_healthy(voters).await {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL_EVERY).await,
                answer => return answer,
            }
        }
    }

    /// # Errors
    /// The cluster is not healthy, or has fewer voters than `wanted`; says why.
    pub(super) async fn require_healthy(&self, wanted: usize) -> anyhow::Result<usize> {
        let mut voters = 0;
        for (node, status) in self.registry.nodes.iter().zip(self.statuses().await) {
            let status = status?;
            ensure!(status.own_verdict() == Verdict::Healthy, "{} reports: {}", node.name, status.summary());
            voters = status.nodes.iter().filter(|member| member.role != Role::Learner).count();
            ensure!(voters >= wanted, "{} reports {voters} voters instead of {wanted}", node.name);
        }
        Ok(voters)
    }

    /// The state of the cluster as each node reports it.
    async fn statuses(&self) -> Vec<anyhow::Result<ClusterStatus>> {
        let asked = self.registry.nodes.iter().enumerate().map(async |(number, node)| {
            let there = self.registry.only(number);
            let answer = timeout(ANSWER_WITHIN, async {
                there.get(0, "/readyz").await?;
                there.get(0, "/api/v1/cluster").await
            });
            let answer = answer.await.with_context(|| format!("{} does not answer", node.name))?;
            let answer = answer.map_err(|trouble| anyhow!("{}: {}", node.name, trouble.reason))?;
            serde_json::from_slice(&answer.body).with_context(|| format!("cannot parse the response of {}", node.name))
        });
        join_all(asked).await
    }
}
