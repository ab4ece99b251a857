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

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Context as _;
use tokio::signal::unix::{SignalKind, signal};

pub(crate) use self::action::NodeAction;
pub(crate) use self::control::ask;
use self::fleet::{Fleet, READY_WITHIN};
use self::home::Home;
pub(crate) use self::process::DevMode;
use crate::process::platform;
use crate::terminal::output::{complain_of, output_closed, path_argument, program, say};

/// Runs the cluster in a directory until the process is told to stop. Call it on the only thread of the process.
pub(crate) async fn supervise(
    data_dir: &Path,
    nodes: Option<u16>,
    port: Option<u16>,
    mode: DevMode,
) -> anyhow::Result<()> {
    let home = Home::open(data_dir, nodes, port)?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut told_to_stop = async || {
        tokio::select! { _ = interrupt.recv() => {}, _ = terminate.recv() => {} }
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
