//! `flotilla node`: lists, drains, replaces, removes and rebuilds members of the cluster.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use reqwest::Method;
use serde::{Deserialize, Serialize};

use super::data_dir::AtNextStart;
use super::options::{Format, NoQuestion};
use crate::api::nodes::Removed;
use crate::api::status::{ClusterStatus, Verdict};
use crate::client::api::{self, Node};
use crate::node::cluster::recovery::StartRequest;
use crate::node::health::members::NodeStatus;
use crate::terminal::output::{say, table};

/// How often to check the progress of a drain.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// How long a member may be unreachable while it is being drained.
const SILENT_MAX: Duration = Duration::from_secs(30);

/// How long to retry the removal at the end. It is refused, for example, until another node has a vote.
const REFUSED_MAX: Duration = Duration::from_secs(60);

/// List, drain, replace, remove and rebuild members of the cluster
#[derive(Debug, clap::Subcommand)]
pub(super) enum NodeCommand {
    List(ListNodes),
    Drain(Drain),
    Decommission(Decommission),
    Replace(Replace),
    Remove(Remove),
    Rebuild(Rebuild),
}

/// Print the members of the cluster. `flotilla status` also checks their health.
///
/// Example: `flotilla node list`
#[derive(Debug, clap::Args)]
pub(super) struct ListNodes {
    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

/// The part of the state of the cluster that lists its members.
#[derive(Serialize, Deserialize)]
struct ListedNodes {
    nodes: Vec<NodeStatus>,
}

/// Move a member's blobs and leadership to other nodes.
///
/// The node remains a member, keeps its vote and serves requests. The command returns immediately; `flotilla cluster
/// status` shows the progress. Only one member can be drained at a time.
///
/// Example: `flotilla node drain n4`
#[derive(Debug, clap::Args)]
pub(super) struct Drain {
    /// The name of the member, or its id if the name is not unique
    member: String,

    /// Stop draining, so that the member stores blobs again
    #[arg(long)]
    undo: bool,

    #[command(flatten)]
    node: Node,
}

/// Drain a member, wait until its data is no longer needed, and remove it.
///
/// If you interrupt the command, draining continues. Run it again to finish, or cancel with `flotilla node drain
/// --undo`.
///
/// Example: `flotilla node decommission n4`
#[derive(Debug, clap::Args)]
pub(super) struct Decommission {
    /// The name of the member, or its id if the name is not unique
    member: String,

    #[command(flatten)]
    _yes: NoQuestion,

    #[command(flatten)]
    node: Node,
}

/// Replace a member that lost its disk with the new node of the same name.
///
/// Start the new node with an empty data directory first. It joins with a new id and copies its data from the others. If
/// the old disk still exists, keep it until the cluster is healthy.
///
/// Example: `flotilla node replace n3`
#[derive(Debug, clap::Args)]
pub(super) struct Replace {
    /// The name of the node
    member: String,

    #[command(flatten)]
    _yes: NoQuestion,

    #[command(flatten)]
    node: Node,
}

/// Remove a member for good.
///
/// This is refused if the cluster would lose its majority, or if the last copy of a blob might be lost. To join again,
/// run `flotilla node rebuild` on the node, which keeps its blobs.
///
/// Example: `flotilla node remove n4`
#[derive(Debug, clap::Args)]
pub(super) struct Remove {
    /// The name of the member, or its id if the name is not unique
    member: String,

    /// Remove it even if blobs may be lost
    #[arg(long)]
    force: bool,

    #[command(flatten)]
    _yes: NoQuestion,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

/// Start again with empty metadata, as a new node, but keep the blobs.
///
/// Use this if the log or the state of this node is damaged, or after `flotilla cluster recover` on another node. Set --url
/// to a node of the cluster that it should join. It copies everything that it lacks from there.
///
/// Example: `flotilla node rebuild --data-dir /var/lib/flotilla --url https://n1.example.com:5000`
#[derive(Debug, clap::Args)]
pub(super) struct Rebuild {
    #[command(flatten)]
    start: AtNextStart,

    #[command(flatten)]
    node: Node,
}

impl Rebuild {
    async fn run(self) -> anyhow::Result<()> {
        // Without an id, it is no longer known which member this was.
        let own = self.start.node_id()?.unwrap_or_default();
        let (status, _): (ClusterStatus, _) = self.node.get("/api/v1/cluster").await?;
        ensure!(status.verdict != Verdict::NoQuorum, "the cluster that it would join has no quorum");
        let (members, others): (Vec<_>, Vec<_>) = status.nodes.iter().partition(|node| node.id == own);
        ensure!(!others.is_empty(), "this is the only node of its cluster: all images would be lost");
        // A member may have the only other copy of a change.
        let away = others.iter().find(|node| !members.is_empty() && !node.reachable);
        ensure!(away.is_none(), "{} is unreachable: start it first", away.map_or("", |node| &node.name));
        let consequence = match members.is_empty() {
            true => {
                "The node will lose its log and state, but not its blobs. It is not a member of the cluster at --url, so images \
                 that only this node knows will be lost: run `flotilla export` on it first"
            }
            false => {
                "The node will lose its log and state, but not its blobs. If a disk of this cluster was restored from a \
                 snapshot, this node may have the only copy of some changes: keep a copy of its data directory"
            }
        };
        self.start.request(StartRequest::Rebuild, consequence)?;
        if members.is_empty() {
            let names: Vec<&str> = others.iter().map(|node| node.name.as_str()).collect();
            say(format_args!("It will join the cluster of {}, if its `peers` lists them.", names.join(", ")));
            say(
                "Images that only this node knows will be lost. To keep them, run `flotilla export` on it before that.",
            );
            if own.is_empty() {
                say("Its former id is lost. Once it has joined, run `flotilla node replace` with its name.");
            }
            return Ok(());
        }
        // Under its old id, the node would count as lost, and two of them could cost the cluster its quorum. Its blobs
        // are not lost.
        let removed = self.node.send(Method::DELETE, &path(&own, "?force=true"), |request| request).await;
        let Err(error) = removed else {
            say("The node has left the cluster, and stops. It joins again when it is restarted.");
            return Ok(());
        };
        let status = self.node.get::<ClusterStatus>("/api/v1/cluster").await;
        match status.is_ok_and(|(status, _)| status.nodes.iter().any(|node| node.id == own)) {
            true => {
                StartRequest::cancel(&self.start.data_dir)?;
                Err(error.context("the node cannot leave the cluster, so nothing was changed"))
            }
            false => Err(error.context("the node may have left the cluster: restart it, so that it joins again")),
        }
    }
}

impl NodeCommand {
    pub(super) fn run(self) -> anyhow::Result<()> {
        api::run(async {
            match self {
                Self::Drain(drain) => drain.run().await,
                Self::Decommission(decommission) => decommission.run().await,
                Self::Replace(replace) => replace.run().await,
                Self::Remove(remove) => remove.run().await,
                Self::Rebuild(rebuild) => rebuild.run().await,
                Self::List(list) => list.run().await,
            }
        })
    }
}

impl ListNodes {
    async fn run(self) -> anyhow::Result<()> {
        self.format.show(&self.node.get("/api/v1/cluster").await?.0, |ListedNodes { nodes }| {
            let mut table = table(["name", "id", "role", "reachable", "zone", "weight", "url", "state"])
                .verdict(&["reachable", "state"])
                .internal(&["id", "weight"])
                .optional(&["url"]);
            for node in nodes {
                let role = format!("{:?}", node.role).to_lowercase();
                let reachable = if node.reachable { "yes" } else { "no" };
                // All nodes have the same weight today, but scripts count the columns.
                table.add_row([&*node.name, &node.id, &role, reachable, &node.zone, "1", &node.url, &state(node)]);
            }
            table.trim_fmt()
        })
    }
}

fn state(node: &NodeStatus) -> String {
    match (node.draining, node.blobs, &node.waits_for) {
        (true, Some(blobs), _) if blobs.is_drained() => "drained".to_owned(),
        (true, ..) => "draining".to_owned(),
        (false, _, Some(waits_for)) => format!("no vote: {waits_for}"),
        (false, ..) => String::new(),
    }
}

impl Drain {
    async fn run(self) -> anyhow::Result<()> {
        let method = if self.undo { Method::DELETE } else { Method::PUT };
        self.node.send(method, &path(&self.member, "/drain"), |request| request).await?;
        let state = if self.undo { "is no longer being drained" } else { "is being drained" };
        say(format_args!("{} {state}", self.member));
        Ok(())
    }
}

impl Decommission {
    pub(super) fn of(member: String, node: Node) -> Self {
        Self { member, _yes: NoQuestion::default(), node }
    }

    async fn run(self) -> anyhow::Result<()> {
        self.drain().await?;
        self.leave().await?;
        say(format_args!("removed {}; its data is no longer needed", self.member));
        say_outlook(&self.node).await
    }

    /// Moves its data to the other nodes.
    pub(super) async fn drain(&self) -> anyhow::Result<()> {
        let name = &self.member;
        let (before, _) = self.look_around().await?;
        ensure!(
            before.reachable,
            "{name} is unreachable, so its data cannot be moved. Start it again. If that is impossible, run \
             `flotilla node remove {name}`, or `flotilla node replace {name}` if it came back with an empty disk"
        );
        self.node.send(Method::PUT, &path(name, "/drain"), |request| request).await?;
        let mut said = None;
        let mut answered = Instant::now();
        let mut awaited = Vec::new();
        loop {
            let (member, away) = self.look_around().await?;
            ensure!(member.draining, "the draining of {name} was cancelled");
            let Some(blobs) = member.blobs else {
                ensure!(
                    answered.elapsed() < SILENT_MAX,
                    "{name} became unreachable while it was being drained. Start it and run this command again, or \
                     cancel with `flotilla node drain {name} --undo`"
                );
                tokio::time::sleep(LOOK_EVERY).await;
                continue;
            };
            answered = Instant::now();
            if blobs.is_drained() {
                return Ok(());
            }
            let left = blobs.held + blobs.surplus;
            if said.replace(left) != Some(left) && blobs.compared {
                say(format_args!("blobs left on {}: {left}", self.member));
            }
            if away != awaited && !away.is_empty() {
                say(format_args!(
                    "waiting for {}: unreachable nodes cannot confirm their copies. Start them, or cancel with `flotilla node \
                     drain {name} --undo`",
                    away.join(", ")
                ));
            }
            awaited = away;
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Removes the member. This may have to wait until another node has a vote in its place.
    pub(super) async fn leave(&self) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            match self.node.send(Method::DELETE, &path(&self.member, ""), |request| request).await {
                Err(_) if began.elapsed() < REFUSED_MAX => tokio::time::sleep(LOOK_EVERY).await,
                answer => return answer.map(drop),
            }
        }
    }

    /// The member, and the names of all that are unreachable.
    async fn look_around(&self) -> anyhow::Result<(NodeStatus, Vec<String>)> {
        let (status, _) = self.node.get::<ClusterStatus>("/api/v1/cluster").await?;
        let named = |node: &NodeStatus| node.name == self.member || node.id == self.member;
        let away = status.nodes.iter().filter(|node| !node.reachable).map(|node| node.name.clone()).collect();
        let member = status.nodes.into_iter().find(named).with_context(|| {
            format!("{} is not a member of this cluster: `flotilla cluster status` lists them", self.member)
        })?;
        Ok((member, away))
    }
}

impl Replace {
    async fn run(self) -> anyhow::Result<()> {
        self.node.send(Method::POST, &path(&self.member, "/replace"), |request| request).await?;
        say(format_args!(
            "replaced {}; `flotilla cluster status` shows how much data it still has to copy",
            self.member
        ));
        Ok(())
    }
}

impl Remove {
    async fn run(self) -> anyhow::Result<()> {
        let path = path(&self.member, &format!("?force={}", self.force));
        let answer = self.node.send(Method::DELETE, &path, |request| request).await?;
        say(format_args!("removed {}", self.member));
        let removed: Removed = answer.json().await?;
        self.format.report(&removed)?;
        if let Some(lost) = removed.may_be_lost {
            say(format_args!("this may have been lost: {lost}"));
        }
        say_outlook(&self.node).await
    }
}

/// Prints how many more nodes the cluster can lose, because with one member fewer that may be none.
async fn say_outlook(node: &Node) -> anyhow::Result<()> {
    let (status, _): (ClusterStatus, _) = node.get("/api/v1/cluster").await?;
    say(status.summary());
    Ok(())
}

fn path(member: &str, rest: &str) -> String {
    let member: String = form_urlencoded::byte_serialize(member.as_bytes()).collect();
    format!("/api/v1/nodes/{member}{rest}")
}
