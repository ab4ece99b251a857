//! `flotilla scrub`: verification of all files.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytesize::ByteSize;
use reqwest::Method;

use super::options::Query;
use crate::api::scrub::Scrubs;
use crate::client::api;
use crate::process::progress::{Amount, Progress, ProgressBar};
use crate::registry::maintenance::NodeScrub;
use crate::terminal::input;
use crate::terminal::output::table;

const PATH: &str = "/api/v1/scrub";

/// How often `--wait` asks.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Show how far the nodes have verified their files, or verify them now
#[derive(Debug, clap::Subcommand)]
pub(super) enum Scrub {
    /// Print the progress of each node, and how many damaged files it found
    ///
    /// Example: `flotilla scrub status`
    Status(ScrubOptions),
    /// Verify all files on all nodes now. Damaged files are replaced with good copies
    ///
    /// Example: `flotilla scrub run --wait 2h`
    Run(ScrubOptions),
}

#[derive(Debug, clap::Args)]
pub(super) struct ScrubOptions {
    /// Wait up to this long for all nodes to finish, and show the progress
    #[arg(long, value_name = "DURATION", value_parser = input::duration)]
    wait: Option<Duration>,

    #[command(flatten)]
    query: Query,
}

impl Scrub {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let scrubs = api::run(async {
            match self {
                Self::Status(ScrubOptions { query, wait: None }) => query.print(Method::GET, PATH, status).await,
                Self::Status(ScrubOptions { query, wait: Some(wait) }) => wait_for_end(&query, &[], wait).await,
                Self::Run(ScrubOptions { query, wait: None }) => query.print(Method::POST, PATH, started).await,
                Self::Run(ScrubOptions { query, wait: Some(wait) }) => {
                    let (Scrubs { nodes: earlier }, _) = query.node.get(PATH).await?;
                    query.node.send(Method::POST, PATH, |request| request).await?;
                    wait_for_end(&query, &earlier, wait).await
                }
            }
        })?;
        let all_answered = scrubs.nodes.iter().all(|node| node.scrub.is_some());
        Ok(if all_answered { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// Waits until each node that answers has ended a pass that is not among the `earlier` ones, and prints the status.
async fn wait_for_end(query: &Query, earlier: &[NodeScrub], wait: Duration) -> anyhow::Result<Scrubs> {
    let began = Instant::now();
    let progress = ProgressBar::empty();
    loop {
        let asked = api::with_retries(async || query.node.page(PATH).await).await;
        let (scrubs, _): (Scrubs, _) =
            asked.context("nodes that still run continue the scrub (`flotilla scrub status`)")?;
        let mut done_bytes = 0;
        let mut total_bytes = 0;
        let mut has_ended = true;
        for node in &scrubs.nodes {
            let Some(scrub) = &node.scrub else { continue };
            let before = earlier.iter().find(|other| other.name == node.name).and_then(|other| other.scrub.as_ref());
            let is_new = before.is_none_or(|before| before.began != scrub.began);
            has_ended &= is_new && scrub.ended.is_some();
            done_bytes += if is_new { scrub.checked_bytes } else { 0 };
            total_bytes += scrub.total_bytes;
        }
        if has_ended || began.elapsed() >= wait {
            query.show(&scrubs, status)?;
            ensure!(has_ended, "the time has run out. The scrub continues: see `flotilla scrub status`");
            return Ok(scrubs);
        }
        progress.set(Some(Progress::new("verified", done_bytes, Amount::Bytes(total_bytes))));
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

fn status(scrubs: &Scrubs) -> String {
    let mut table = table(["node", "began", "ended", "files", "verified", "of", "damaged"])
        .verdict(&["damaged"])
        .optional(&["files", "of", "verified"]);
    table.add_rows(scrubs.nodes.iter().map(row));
    table.trim_fmt()
}

fn row(node: &NodeScrub) -> Vec<String> {
    let Some(scrub) = &node.scrub else { return vec![node.name.clone(), "no answer".to_owned()] };
    let ended = if scrub.began.is_some() { "running" } else { "" };
    vec![
        node.name.clone(),
        scrub.began.clone().unwrap_or("not yet".to_owned()),
        scrub.ended.clone().unwrap_or(ended.to_owned()),
        scrub.checked.to_string(),
        ByteSize(scrub.checked_bytes).to_string(),
        ByteSize(scrub.total_bytes).to_string(),
        scrub.damaged.to_string(),
    ]
}

fn started(scrubs: &Scrubs) -> String {
    let line = |node: &NodeScrub| match node.scrub {
        Some(_) => format!("{}: started", node.name),
        None => format!("{}: no answer", node.name),
    };
    scrubs.nodes.iter().map(line).collect::<Vec<_>>().join("\n")
}
