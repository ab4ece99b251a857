//! `flotilla scrub`: verification of all files.

use std::process::ExitCode;

use bytesize::ByteSize;
use reqwest::Method;

use super::options::Query;
use crate::api::scrub::Scrubs;
use crate::client::api;
use crate::registry::maintenance::NodeScrub;
use crate::terminal::output::table;

/// Show how far the nodes have verified their files, or verify them now
#[derive(Debug, clap::Subcommand)]
pub(super) enum Scrub {
    /// Print the progress of each node, and how many damaged files it found
    ///
    /// Example: `flotilla scrub status`
    Status(Query),
    /// Verify all files on all nodes now. Damaged files are replaced with good copies
    ///
    /// Example: `flotilla scrub run`
    Run(Query),
}

impl Scrub {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let scrubs = api::run(async {
            match self {
                Self::Status(query) => query.print(Method::GET, "/api/v1/scrub", status).await,
                Self::Run(query) => query.print(Method::POST, "/api/v1/scrub", started).await,
            }
        })?;
        let all_answered = scrubs.nodes.iter().all(|node| node.scrub.is_some());
        Ok(if all_answered { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

fn status(scrubs: &Scrubs) -> String {
    let mut table = table(["node", "began", "ended", "files", "verified", "of", "damaged"]);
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
