//! `flotilla dev`: runs a test cluster on this machine, and simulates failures of its nodes.
//!
//! The nodes are ordinary `flotilla serve` processes, configured only with flags. The supervisor starts them, pushes
//! and pulls a small image to show that they are one registry, fills a new cluster with examples, reports nodes that
//! die, and stops all of them at the end. It never restarts a node by itself, because its purpose is to show what a
//! dead node means.

mod action;
mod control;
mod demo;
mod fleet;
mod home;
mod process;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use tokio::signal::unix::{SignalKind, signal};

use self::action::NodeAction;
use self::fleet::{Fleet, READY_WITHIN};
use self::home::Home;
use self::process::DevMode;
use super::output::{complain_of, output_closed, path_argument, program, say};
use crate::process::platform;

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
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        // This must be the only thread, because nodes end with the thread that started them (see `platform`).
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            match self.command {
                Some(DevCommand::Node(node)) => node.run().await,
                None => self.start.run().await,
            }
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

impl NodeCommand {
    async fn run(self) -> anyhow::Result<()> {
        let can_be_undone = matches!(self.action, NodeAction::Stop | NodeAction::Kill | NodeAction::Pause);
        ensure!(self.undo_after.is_none() || can_be_undone, "--for can only be used with stop, kill and pause");
        control::ask(&self.directory.data_dir, self.action, &self.name, self.undo_after).await
    }
}

fn away(text: &str) -> anyhow::Result<Duration> {
    let duration = crate::cli::input::duration(text).ok().context("expected a duration such as 5s")?;
    ensure!(duration <= AWAY_MAX, "must be at most 5m");
    Ok(duration)
}

impl Start {
    async fn run(self) -> anyhow::Result<()> {
        let home = Home::open(&self.directory.data_dir, self.nodes, self.port)?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut told_to_stop = async || {
            tokio::select! { _ = interrupt.recv() => {}, _ = terminate.recv() => {} }
        };

        let mode = if self.auth {
            DevMode::WithLogins
        } else if self.no_demo {
            DevMode::Empty
        } else {
            DevMode::Demo
        };
        let fleet = Arc::new(Fleet::new(home, mode)?);
        fleet.require_free_ports()?;
        fleet.home.mark()?;
        let outcome = tokio::select! {
            () = told_to_stop() => Ok(()),
            () = output_closed() => Ok(()),
            () = platform::terminal_closed() => Ok(()),
            outcome = live(&fleet) => outcome,
        };
        say("Stopping the nodes, the leader last. Press Ctrl-C again to kill them.");
        tokio::select! {
            () = fleet.stop_all() => {}
            () = told_to_stop() => fleet.kill_all().await,
        }
        fleet.home.clean_up();
        fleet.name_strangers();
        outcome
    }
}

/// Starts the cluster, runs the demo, and then serves `dev node …`.
async fn live(fleet: &Arc<Fleet>) -> anyhow::Result<()> {
    let with_demo = fleet.mode == DevMode::Demo;
    let names: Vec<&str> = fleet.nodes.iter().map(|node| node.name.as_str()).collect();
    say(format_args!("Starting {} in {}", names.join(", "), fleet.home.dir.display()));
    let deadline = Instant::now() + READY_WITHIN;
    fleet.start_all()?;
    fleet.wait_until_formed(deadline).await?;
    if with_demo {
        say(demo::run(fleet.described()).await.context("cannot push and pull the demo image")?);
    }
    let has_examples = with_demo && fleet.home.is_new && add_examples(fleet).await;
    // Opened before dev.json is written, because its readers may connect immediately.
    let socket = fleet.home.bind_socket()?;
    fleet.write_description()?;
    introduce(fleet, with_demo, has_examples).await;
    // An earlier start may have added the examples.
    if has_examples || !fleet.home.is_new {
        tokio::spawn(demo::keep_reporting(fleet.urls(), fleet.home.secret_file()));
    }
    control::serve(socket, fleet).await
}

/// Returns whether all examples were added. The cluster is useful without them, so a failure is only reported.
async fn add_examples(fleet: &Fleet) -> bool {
    match demo::add_examples(&fleet.urls()).await {
        Ok(()) => {
            say("Added made-up teams, images and a chart, whose names begin with example-");
            true
        }
        Err(error) => {
            complain_of(&error.context("warning: the cluster works, but some examples are missing"));
            false
        }
    }
}

/// Prints the nodes, and what to try next.
async fn introduce(fleet: &Fleet, with_demo: bool, has_examples: bool) {
    let status = fleet.status().await;
    for node in &fleet.nodes {
        let member = status.iter().flat_map(|status| &status.nodes).find(|member| member.name == node.name);
        let role = member.map_or("member".to_owned(), |member| format!("{:?}", member.role).to_lowercase());
        let pid = node.pid().map_or("-".to_owned(), |pid| pid.to_string());
        say(format_args!("{}  {role:8}  pid {pid:8} {}", node.name, node.url));
    }
    let first = fleet.nodes[0].url.trim_start_matches("http://");
    let last = &fleet.nodes[fleet.nodes.len() - 1];
    let repository = if with_demo { demo::REPOSITORY } else { "library/alpine" };
    let image = format!("{repository}:{}", demo::TAG);
    if fleet.mode == DevMode::WithLogins {
        let secret = fleet.home.secret_file();
        let url = &fleet.nodes[0].url;
        say("");
        say("Clients must log in. Create the first user, then log in with the password that this prints:");
        say(format_args!(
            "  {} user add admin --admin --url {url} --secret-file {}",
            program(),
            path_argument(&secret)
        ));
        say(format_args!("  docker login -u admin {first}"));
        say(format_args!("  open {url} in a browser"));
        say("Press Ctrl-C to stop all nodes. Their data is kept.");
        return;
    }
    say("");
    say("Everyone may do everything here; --auth makes clients log in. Try next (with any node):");
    if !with_demo {
        say(format_args!("  docker pull alpine && docker tag alpine {first}/{image} && docker push {first}/{image}"));
    }
    say(format_args!("  open {} in a browser", fleet.nodes[0].url));
    if has_examples {
        for line in demo::example_pages(&fleet.nodes[0].url) {
            say(format_args!("    {line}"));
        }
    }
    say(format_args!("  docker pull {first}/{image}"));
    say(format_args!("  podman pull --tls-verify=false {first}/{image}"));
    say(format_args!("  skopeo inspect --tls-verify=false docker://{first}/{image}"));
    say(format_args!("  curl {}/v2/{repository}/tags/list", last.url));
    say(format_args!("  {} cluster status --url {}", program(), fleet.nodes[0].url));
    say(format_args!("  {}", action::command(&fleet.home.dir, NodeAction::Kill, &last.name)));
    say("Press Ctrl-C to stop all nodes. Their data is kept.");
}
