//! `flotilla cluster`: the state of the cluster, and its size in Kubernetes.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use reqwest::Method;

use super::console::Terminal;
use super::data_dir::AtNextStart;
use super::node::Decommission;
use super::options::{Consent, NoQuestion, Query};
use super::reset_time::ResetTime;
use super::status::Status;
use crate::api::cluster::ConfirmedMove;
use crate::api::status::{ClusterStatus, Verdict};
use crate::client::api::{self, Node};
use crate::kubernetes::Installation;
use crate::node::cluster::recovery::StartRequest;
use crate::process::problems::{Problem, ProblemKind};
use crate::terminal::confirm;
use crate::terminal::output::{complain, say};
use crate::tools::backup::warn_of_abandoning;

/// How long a pod may take to start or end, and how often to check.
const CHANGE_MAX: Duration = Duration::from_secs(300);
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The highest number of a pod whose volume may be deleted. The Role in the Helm chart lists them.
const LAST_POD: usize = 20;

/// Show the state of the cluster, complete an upgrade or a move, change its size in Kubernetes, or recover from a wrong date or a lost majority
#[derive(Debug, clap::Subcommand)]
pub(super) enum Cluster {
    Status(Status),
    Resize(Resize),
    /// Complete the upgrade to a new release now instead of after a day. After that, no node can go back to the previous release
    ///
    /// It asks first if some clients would lose something.
    ///
    /// Example: `flotilla cluster upgrade`
    Upgrade {
        #[command(flatten)]
        consent: Consent,

        #[command(flatten)]
        node: Node,
    },
    /// Confirm that half of the nodes or more have moved to new peer addresses, so that no leader can vouch for them.
    ///
    /// Run this once, with the URL of any node. Make sure first that nothing runs at the old addresses, or can start there again,
    /// or there will be two clusters. The command can only check the old addresses that the nodes still reach.
    ///
    /// Example: `flotilla cluster confirm-move --url https://n1.example.com:5000`
    ConfirmMove {
        #[command(flatten)]
        _yes: NoQuestion,

        #[command(flatten)]
        query: Query,
    },
    ResetTime(ResetTime),
    /// Give up a restore that cannot be continued.
    ///
    /// What has arrived stays. The other images count as not existing, and can be pushed again. If the accounts were not
    /// loaded yet, tokens from Git work even if the backup knows them as revoked.
    ///
    /// Example: `flotilla cluster abandon-restore`
    AbandonRestore {
        #[command(flatten)]
        consent: Consent,

        #[command(flatten)]
        node: Node,
    },
    /// Mark a gap in the audit log, after all disks have gone back to snapshots.
    ///
    /// The log has gone back with them. From now on, a search that reaches further back says that records may be missing.
    ///
    /// Example: `flotilla cluster mark-gap`
    MarkGap {
        #[command(flatten)]
        node: Node,
    },
    Recover(Recover),
}

impl Cluster {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Status(status) => return status.run(),
            Self::Resize(resize) => api::run(resize.run())?,
            Self::AbandonRestore { node, consent } => api::run(abandon_restore(&node, consent))?,
            Self::MarkGap { node } => {
                api::run(node.send(Method::POST, "/api/v1/restore/gap", |request| request))?;
                say("The audit log now has a gap that ends at this moment.");
            }
            Self::Upgrade { consent, node } => {
                api::run(complete_upgrade(&node, consent))?;
                say("The upgrade is complete.");
            }
            Self::ConfirmMove { query, .. } => api::run(confirm_move(query))?,
            Self::ResetTime(reset) => api::run(reset.run())?,
            Self::Recover(recover) => api::run(recover.run())?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

async fn abandon_restore(node: &Node, consent: Consent) -> anyhow::Result<()> {
    warn_of_abandoning(node, &Terminal).await?;
    if !consent.yes {
        confirm::require("Give up the restore?", "Nothing was changed").await?;
    }
    node.send(Method::DELETE, "/api/v1/restore", |request| request).await?;
    say(
        "The restore was abandoned. Until `flotilla import --restore` completes it, write backups to another directory.",
    );
    Ok(())
}

async fn complete_upgrade(node: &Node, consent: Consent) -> anyhow::Result<()> {
    let (status, _): (ClusterStatus, _) = node.get("/api/v1/cluster").await?;
    let mut effects = status.problems;
    // The problem without a subject is the upgrade itself.
    effects.retain(|problem| problem.name == ProblemKind::UpgradeWaiting.name() && !problem.subject.is_empty());
    for Problem { message, remedy, .. } in &effects {
        complain(format_args!("warning: {message}. {remedy}"));
    }
    if !effects.is_empty() && !consent.yes {
        confirm::require("Complete the upgrade?", "Nothing was changed").await?;
    }
    node.send(Method::POST, "/api/v1/cluster/upgrade", |request| request).await.map(drop)
}

async fn confirm_move(query: Query) -> anyhow::Result<()> {
    let response = query.node.send(Method::POST, "/api/v1/cluster/confirm-move", |request| request).await?;
    query.show(&response.json().await?, |ConfirmedMove { nodes }| {
        if nodes.is_empty() {
            return "No node waits for a confirmation.".to_owned();
        }
        let moved = String::from_iter(nodes.iter().map(|(name, address)| format!("{name} has moved to {address}.\n")));
        format!("{moved}The cluster records this within seconds: `flotilla status --wait 10m` waits for it.")
    })
}

/// Continue with one node after a majority was lost for good.
///
/// Run this command on the machine of a survivor, while its node is running. It shows how recent the data of each survivor
/// is, and refuses if another one has newer data. The node then forms a new cluster from its own data, and lost nodes can
/// never return to it. Changes that only they had are gone. The log of the node lists every incomplete image.
///
/// Then run `flotilla node rebuild` on the other survivors. They join the new cluster with the blobs on their disks.
///
/// Example: `flotilla cluster recover --data-dir /var/lib/flotilla`
#[derive(Debug, clap::Args)]
pub(super) struct Recover {
    #[command(flatten)]
    start: AtNextStart,

    #[command(flatten)]
    node: Node,
}

impl Recover {
    async fn run(self) -> anyhow::Result<()> {
        // If the others still had a quorum, there would be two clusters afterwards.
        let own = self.start.node_id()?.context("node.id is missing: nodes without an id can only be rebuilt")?;
        let (mut status, _): (ClusterStatus, _) = self.node.get("/api/v1/cluster").await?;
        let member = status.nodes.iter().find(|node| node.id == own);
        let member = member.context("the node at --url belongs to a different cluster than this data directory")?;
        if status.responded != own {
            // Another node may know more than this one.
            let name = member.name.clone();
            let url = member.url.clone();
            let there = self.node.at(&url).with_context(|| format!("use the URL of {name}"))?;
            let asked = there.get::<ClusterStatus>("/api/v1/cluster").await;
            (status, _) = asked.with_context(|| format!("{name} must be running for this"))?;
            ensure!(status.responded == own, "{url} is the URL of another node: use that of {name}");
        }
        // If this is refused, the node must not do what an earlier command asked for.
        StartRequest::cancel(&self.start.data_dir)?;
        ensure!(status.verdict == Verdict::NoQuorum, "the cluster has a quorum: there is nothing to recover");
        let known = |status: &ClusterStatus| format!("revision {} ({})", status.log_index, status.last_change);
        say(format_args!("This node has data up to {}.", known(&status)));
        let others: Vec<_> = status.nodes.iter().filter(|node| node.id != own).collect();
        for other in &others {
            let Some(there) = self.node.at(&other.url) else { continue };
            let seen = match there.get::<ClusterStatus>("/api/v1/cluster").await {
                Ok((seen, _)) => seen,
                Err(error) if other.reachable => {
                    let reason = format!("{} is running and may know more, but does not say how much", other.name);
                    return Err(error.context(reason));
                }
                Err(_) => {
                    say(format_args!("{} is unreachable.", other.name));
                    continue;
                }
            };
            ensure!(
                seen.cluster_id == status.cluster_id,
                "{} belongs to another cluster by now. To join it with the blobs on this disk, run `flotilla node rebuild` \
                 instead",
                other.name
            );
            ensure!(
                !seen.recovers,
                "{0} is about to form a new cluster: restart it, and run `flotilla node rebuild` here, or there would be two",
                other.name
            );
            say(format_args!("{} has data up to {}.", other.name, known(&seen)));
            ensure!(
                (seen.log_term, seen.log_index) <= (status.log_term, status.log_index),
                "{} has newer data than this node: run this command there",
                other.name
            );
        }
        let others: Vec<&str> = others.iter().map(|node| node.name.as_str()).collect();
        let consequence = format!("{} will be excluded from the cluster for good", others.join(", "));
        self.start.request(StartRequest::Recover, &consequence)
    }
}

/// Change the number of nodes in Kubernetes.
///
/// Usually, you only change `replicas`. This command can also go below three nodes, and waits however long the data takes. To
/// shrink the cluster, it moves the data of the nodes with the highest numbers to the others, removes them one by one,
/// and deletes their volumes. If you interrupt the command, run it again to continue.
///
/// Example: `kubectl exec -n flotilla flotilla-0 -- /flotilla cluster resize 3`
#[derive(Debug, clap::Args)]
pub(super) struct Resize {
    /// The number of nodes; must be odd
    #[arg(value_name = "NODES", value_parser = odd)]
    size: usize,

    /// Name of the StatefulSet
    #[arg(long = "kubernetes-release", value_name = "NAME", env = "FLOTILLA_KUBERNETES_RELEASE")]
    #[arg(default_value = "flotilla")]
    release: String,

    /// Kubeconfig file for the API server; default: the ServiceAccount of this pod
    #[arg(long, value_name = "FILE", env = "FLOTILLA_KUBECONFIG")]
    #[arg(value_parser = crate::values::path::option())]
    kubeconfig: Option<PathBuf>,

    #[command(flatten)]
    _yes: NoQuestion,

    #[command(flatten)]
    node: Node,
}

fn odd(text: &str) -> Result<usize, &'static str> {
    match text.parse::<usize>() {
        Ok(size) if size > LAST_POD + 1 => Err("must be 21 at most"),
        Ok(size) if size % 2 == 1 => Ok(size),
        _ => Err("must be odd, because an even number of nodes survives no more failures than one node fewer"),
    }
}

impl Resize {
    async fn run(self) -> anyhow::Result<()> {
        let installation = Installation::connect(&self.release, self.kubeconfig.as_deref()).await?;
        let installation = installation.context("run this command in a pod, or set --kubeconfig")?;
        let own_name = rustix::system::uname().nodename().to_string_lossy().into_owned();
        ensure!(
            installation.ordinal(&own_name).is_none_or(|own| own < self.size),
            "{own_name} will be removed, too: run this command in {}",
            installation.pod(0)
        );
        let mut replicas = self.replicas(&installation).await?;
        installation.check_may_resize().await?;
        let mut members = self.members(&installation).await?;
        while let Some(ordinal) = members.last().copied().max(replicas.checked_sub(1)).filter(|last| *last >= self.size)
        {
            let is_member = members.contains(&ordinal);
            let name = installation.pod(ordinal);
            if is_member && replicas <= ordinal {
                say(format_args!("starting {name} again, to move its data"));
                installation.scale(ordinal + 1).await?;
                self.wait(&name, true).await?;
            }
            if is_member {
                let leaving = Decommission::of(name.clone(), self.node.clone());
                leaving.drain().await?;
                // The last two nodes can only agree on the removal of one while both are running. Otherwise, the pod ends
                // before its node is removed, so that it can finish its requests.
                if ordinal > 1 {
                    installation.scale(ordinal).await?;
                    self.wait(&name, false).await?;
                }
                leaving.leave().await?;
                say(format_args!("removed {name}"));
            }
            installation.scale(ordinal).await?;
            replicas = ordinal;
            // A pod that was just starting may have joined.
            self.wait_for_pods(&installation, ordinal).await?;
            members = self.members(&installation).await?;
        }
        // A node that was removed cannot start with its old volume.
        for ordinal in (replicas..=LAST_POD).filter(|ordinal| !members.contains(ordinal)) {
            installation.delete_volume(ordinal).await?;
        }
        if replicas < self.size {
            installation.scale(self.size).await?;
        }
        say(format_args!("scaled to {0}; set `replicas` to {0} in your own files, too", self.size));
        Ok(())
    }

    async fn replicas(&self, installation: &Installation) -> anyhow::Result<usize> {
        let size = installation.size().await?;
        Ok(size
            .with_context(|| format!("there is no StatefulSet {} that this account may read", self.release))?
            .replicas)
    }

    /// The numbers of the pods whose nodes are members, in ascending order. A majority has confirmed them: the volumes of
    /// all others are deleted.
    async fn members(&self, installation: &Installation) -> anyhow::Result<Vec<usize>> {
        let (status, _): (ClusterStatus, _) = self.node.get("/api/v1/cluster?current=true").await?;
        let mut members: Vec<_> = status.nodes.iter().filter_map(|node| installation.ordinal(&node.name)).collect();
        members.sort_unstable();
        Ok(members)
    }

    /// Waits until the surplus pods have ended.
    async fn wait_for_pods(&self, installation: &Installation, replicas: usize) -> anyhow::Result<()> {
        let began = Instant::now();
        while installation.size().await?.is_some_and(|size| size.pods > replicas) {
            let name = installation.pod(replicas);
            ensure!(
                began.elapsed() < CHANGE_MAX,
                "{name} has not terminated: run `kubectl describe pod` to see why, then run this command again"
            );
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Ok(())
    }

    /// Waits until a node can be reached, or no longer.
    async fn wait(&self, name: &str, reachable: bool) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let (status, _): (ClusterStatus, _) = self.node.get("/api/v1/cluster").await?;
            if status.nodes.iter().any(|node| node.name == name && node.reachable) == reachable {
                return Ok(());
            }
            ensure!(
                began.elapsed() < CHANGE_MAX,
                "{name} does not {}: look at its pod, and run this command again",
                if reachable { "start, so its data cannot be moved" } else { "end" }
            );
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}
