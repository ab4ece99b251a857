//! The arguments of `flotilla dev`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};

use crate::tools::dev::{self, DevMode, NodeAction};

/// The maximum of `--for`.
const AWAY_MAX: Duration = Duration::from_secs(300);

/// Run a test cluster on this machine until Ctrl-C or SIGTERM, or until its output is closed.
///
/// The data remains in the directory, and the next start continues the same cluster. Exit status: 0 after all nodes
/// have stopped, 1 if they cannot be started.
///
/// Example: `flotilla dev`
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct Dev {
    #[command(flatten)]
    start: Start,

    #[command(subcommand)]
    command: Option<DevCommand>,
}

#[derive(Debug, clap::Args)]
struct Start {
    /// Number of nodes, 1 to 7; default: as in the existing directory, or 3
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=7))]
    nodes: Option<u16>,

    /// Client port of the first node. The other nodes use the following ports, and peer ports are 1000 higher; default:
    /// as in the existing directory, or 5000
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=64_000))]
    port: Option<u16>,

    #[command(flatten)]
    directory: ClusterDirectory,

    /// Do not push and pull a demo image, and add no examples to a new cluster
    #[arg(long)]
    no_demo: bool,

    /// Make clients log in, as in production. There is no demo image, and there are no examples
    #[arg(long)]
    auth: bool,
}

/// The directory of the cluster.
#[derive(Debug, clap::Args)]
struct ClusterDirectory {
    /// Directory of the cluster, with the data and the log of each node, and dev.json, which describes the nodes
    #[arg(long, value_name = "DIR", default_value = ".flotilla")]
    data_dir: PathBuf,
}

#[derive(Debug, clap::Subcommand)]
enum DevCommand {
    Node(NodeCommand),
}

/// Stop, kill, pause, resume, start or wipe one node of a running `flotilla dev`.
///
/// Example: `flotilla dev node kill leader --for 5s`
#[derive(Debug, clap::Args)]
struct NodeCommand {
    /// The action
    action: NodeAction,

    /// The name of the node, such as n2, or `leader`
    name: String,

    /// Undo the action after this time, such as 5s; only for stop, kill and pause
    #[arg(long = "for", value_name = "DURATION", value_parser = away)]
    undo_after: Option<Duration>,

    #[command(flatten)]
    directory: ClusterDirectory,
}

impl Dev {
    pub(super) fn run(self) -> anyhow::Result<()> {
        // This must be the only thread, because nodes end with the thread that started them (see `platform`).
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            match self.command {
                Some(DevCommand::Node(node)) => node.run().await,
                None => self.start.run().await,
            }
        })
    }
}

impl NodeCommand {
    async fn run(self) -> anyhow::Result<()> {
        let can_be_undone = matches!(self.action, NodeAction::Stop | NodeAction::Kill | NodeAction::Pause);
        ensure!(self.undo_after.is_none() || can_be_undone, "--for can only be used with stop, kill and pause");
        dev::ask(&self.directory.data_dir, self.action, &self.name, self.undo_after).await
    }
}

fn away(text: &str) -> anyhow::Result<Duration> {
    let duration = crate::terminal::input::duration(text).ok().context("expected a duration such as 5s")?;
    ensure!(duration <= AWAY_MAX, "must be at most 5m");
    Ok(duration)
}

impl Start {
    async fn run(self) -> anyhow::Result<()> {
        let mode = if self.auth {
            DevMode::WithLogins
        } else if self.no_demo {
            DevMode::Empty
        } else {
            DevMode::Demo
        };
        dev::supervise(&self.directory.data_dir, self.nodes, self.port, mode).await
    }
}
