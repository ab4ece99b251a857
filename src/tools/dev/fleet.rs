//! All nodes of a `flotilla dev` cluster: starts, watches, describes and stops them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use parking_lot::Mutex;

use super::action::{self, NodeAction};
use super::home::{DescribedNode, Description, Home};
use super::process::{DevMode, LocalNode, is_free};
use crate::api::status::ClusterStatus;
use crate::client::api;
use crate::process::outgoing;
use crate::terminal::output::{complain, complain_of, say};

/// How long a node may take to report the state of the cluster.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// How long the nodes may take to form a cluster.
pub(super) const READY_WITHIN: Duration = Duration::from_secs(60);

const POLL_EVERY: Duration = Duration::from_millis(100);

/// All nodes of the cluster, running or not.
pub(super) struct Fleet {
    pub(super) home: Home,
    pub(super) nodes: Vec<Arc<LocalNode>>,
    pub(super) http: reqwest::Client,
    binary: PathBuf,
    pub(super) mode: DevMode,
    // Node ids by name, as last reported by the cluster.
    ids: Mutex<BTreeMap<String, String>>,
}

impl Fleet {
    pub(super) fn new(home: Home, mode: DevMode) -> anyhow::Result<Self> {
        let nodes = (0..home.shape.nodes).map(|index| Arc::new(LocalNode::new(&home.dir, home.shape.port, index)));
        let nodes: Vec<Arc<LocalNode>> = nodes.collect();
        let http = outgoing::client(Vec::new(), |builder| {
            builder.no_proxy().connect_timeout(Duration::from_secs(1)).timeout(Duration::from_secs(30))
        });
        let http = http.context("cannot create an HTTP client")?;
        let binary = std::env::current_exe().context("cannot find the path of this program")?;
        Ok(Self { home, nodes, http, binary, mode, ids: Mutex::default() })
    }

    /// The URLs of the nodes for clients.
    pub(super) fn urls(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.url.clone()).collect()
    }

    pub(super) fn node(&self, name: &str) -> anyhow::Result<&Arc<LocalNode>> {
        let names = || self.nodes.iter().map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
        self.nodes
            .iter()
            .find(|node| node.name == name)
            .with_context(|| format!("there is no node {name}: the nodes are {}", names()))
    }

    /// Checks all ports before any node is started.
    pub(super) fn require_free_ports(&self) -> anyhow::Result<()> {
        let advice = "stop the process that uses it (`ss -ltnp` shows it), or choose another --port and --data-dir";
        self.nodes.iter().try_for_each(|node| node.require_free_ports(advice))
    }

    pub(super) fn start_all(&self) -> anyhow::Result<()> {
        self.nodes.iter().try_for_each(|node| self.spawn(node))
    }

    /// Starts a stopped node and waits until it is ready, for at most `within`.
    pub(super) async fn start(&self, node: &Arc<LocalNode>, within: Duration) -> anyhow::Result<String> {
        if let Some(pid) = node.pid() {
            bail!("{} is already running (pid {pid})", node.name);
        }
        node.require_free_ports("the node may already be running (`ss -ltnp` shows the process)")?;
        self.spawn(node)?;
        let pid = node.pid().map_or("gone".to_owned(), |pid| pid.to_string());
        self.write_description()?;
        let deadline = Instant::now() + within;
        while Instant::now() < deadline {
            // Only the node itself knows for certain which of two members with its name it is.
            if self.is_ready(node).await?
                && let Some(status) = self.status_at(node).await
            {
                self.ids.lock().insert(node.name.clone(), status.responded);
                self.write_description()?;
                return Ok(format!("{} is ready (pid {pid})", node.name));
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
        Ok(format!(
            "{} is running (pid {pid}) but not ready yet: see {}, or start more nodes if there is no quorum",
            node.name,
            node.log.display()
        ))
    }

    fn spawn(&self, node: &Arc<LocalNode>) -> anyhow::Result<()> {
        let peers: Vec<String> = self.nodes.iter().map(|node| node.peer.to_string()).collect();
        node.spawn(&self.binary, &peers, &self.home.secret_file(), self.mode)
            .with_context(|| format!("cannot start {}", node.name))?;
        let node = Arc::clone(node);
        let dir = self.home.dir.clone();
        tokio::spawn(async move {
            let end = node.ended().await;
            if !node.is_expected_to_end() {
                let start = action::command(&dir, NodeAction::Start, &node.name);
                complain(format_args!(
                    "{} exited ({end}). Its log: {}. Start it again, after `dev node wipe` if it was removed from the cluster: {start}",
                    node.name,
                    node.log.display()
                ));
            }
        });
        Ok(())
    }

    /// Waits until every node is ready and all are members of one cluster.
    pub(super) async fn wait_until_formed(&self, deadline: Instant) -> anyhow::Result<()> {
        let mut waiting: Vec<&Arc<LocalNode>> = self.nodes.iter().collect();
        loop {
            let mut still = Vec::new();
            for node in waiting {
                if !self.is_ready(node).await? {
                    still.push(node);
                }
            }
            waiting = still;
            if waiting.is_empty() && self.learn_ids().await {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let late = if waiting.is_empty() { &self.nodes.iter().collect() } else { &waiting };
                let logs: String = late.iter().map(|node| node.log_tail()).collect();
                bail!("the nodes did not form a cluster in time. The last lines of their logs:\n{logs}");
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    async fn is_ready(&self, node: &LocalNode) -> anyhow::Result<bool> {
        if let Some(end) = node.end() {
            bail!("{} exited ({end}). The last lines of its log:\n{}", node.name, node.log_tail());
        }
        let answer = self.http.get(format!("{}/readyz", node.url)).timeout(Duration::from_secs(2)).send().await;
        Ok(answer.is_ok_and(|answer| answer.status().is_success()))
    }

    /// The state of the cluster, from the first node that responds.
    pub(super) async fn status(&self) -> Option<ClusterStatus> {
        for node in self.nodes.iter().filter(|node| node.pid().is_some()) {
            if let Some(status) = self.status_at(node).await {
                return Some(status);
            }
        }
        None
    }

    async fn status_at(&self, node: &LocalNode) -> Option<ClusterStatus> {
        let asked = api::Node::with_secret(&node.url, self.home.secret_file())?;
        let (status, _) = tokio::time::timeout(ANSWER_WITHIN, asked.get("/api/v1/cluster")).await.ok()?.ok()?;
        Some(status)
    }

    /// Updates the node ids. Returns false unless every node has one and the cluster has a leader.
    async fn learn_ids(&self) -> bool {
        let Some(status) = self.status().await else {
            return false;
        };
        let mut ids = self.ids.lock();
        // If a node came back with an empty disk, its old and new ids have the same name until it is replaced. The
        // reachable one is inserted last and wins.
        let (running, away): (Vec<_>, Vec<_>) = status.nodes.into_iter().partition(|member| member.reachable);
        ids.extend(away.into_iter().chain(running).map(|member| (member.name, member.id)));
        status.leader.is_some() && self.nodes.iter().all(|node| ids.contains_key(&node.name))
    }

    /// The nodes as described in dev.json. A node that we do not run at the moment has no pid.
    pub(super) fn described(&self) -> Vec<DescribedNode> {
        let ids = self.ids.lock();
        let nodes = self.nodes.iter().map(|node| DescribedNode {
            name: node.name.clone(),
            id: ids.get(&node.name).cloned(),
            pid: node.pid(),
            url: node.url.clone(),
            peer_url: format!("https://{}", node.peer),
            data_dir: node.data_dir.clone(),
        });
        nodes.collect()
    }

    /// Writes dev.json.
    pub(super) fn write_description(&self) -> anyhow::Result<()> {
        self.home.write_description(&Description { nodes: self.described() })
    }

    /// What clients notice of the stopped nodes: an empty text while a majority is running.
    pub(super) fn outlook(&self) -> String {
        let all = self.nodes.len();
        let running = self.nodes.iter().filter(|node| node.is_serving()).count();
        let down = all - running;
        match running {
            0 => "No node is running. ".to_owned(),
            _ if running > all / 2 => String::new(),
            _ => format!("{down} of {all} nodes are down: pulls continue, pushes get 503. "),
        }
    }

    /// Stops the leader last, so that stopping the others does not cause an election.
    pub(super) async fn stop_all(&self) {
        let leader = self.status().await.and_then(|status| status.leader).map(|leader| leader.name);
        let mut order: Vec<&Arc<LocalNode>> = self.nodes.iter().filter(|node| node.pid().is_some()).collect();
        order.sort_by_key(|node| Some(&node.name) == leader.as_ref());
        for node in order {
            match node.stop().await {
                Ok(end) => say(format_args!("{} stopped ({end})", node.name)),
                Err(error) => complain_of(&error),
            }
        }
    }

    pub(super) async fn kill_all(&self) {
        for node in &self.nodes {
            if node.pid().is_some()
                && let Err(error) = node.kill().await
            {
                complain_of(&error);
            }
        }
    }

    /// Reports nodes that are still running because another process started them.
    pub(super) fn name_strangers(&self) {
        for node in self.nodes.iter().filter(|node| node.pid().is_none() && !is_free(node.client)) {
            complain(format_args!(
                "something still listens on {}: {} was started by another process",
                node.client, node.name
            ));
        }
    }
}
