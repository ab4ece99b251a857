//! `flotilla retention`: which tags the rules delete.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use bytesize::ByteSize;
use flotilla_raft::{DocumentKind, DocumentName};
use reqwest::{Method, StatusCode};

use super::api::{self, Node, Query};
use super::output::{complain, counted, progress, table};
use crate::api::retention::{RetentionPlan, RetentionReport};
use crate::documents::{files, parse_stored};
use crate::values::text;

const PLAN: &str = "/api/v1/retention/plan";

/// How many tags, and how many images without one, are named before rules are applied.
const SHOWN_MAX: usize = 20;

/// Show which tags the retention rules would delete, or delete them now
#[derive(Debug, clap::Subcommand)]
pub(super) enum Retention {
    Plan(Plan),
    /// Delete now the tags that no rule keeps, instead of waiting for the next scheduled run
    Run(Query),
}

/// Print the tags that no rule keeps, and when their deletion begins
#[derive(Debug, clap::Args)]
pub(super) struct Plan {
    /// Try the rules in this file or directory (- for standard input) instead of those in force. Nothing is applied
    #[arg(short, long, value_name = "PATH")]
    file: Option<PathBuf>,

    #[command(flatten)]
    query: Query,
}

impl Retention {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            match self {
                Self::Plan(plan) => plan.run().await,
                Self::Run(query) => {
                    let text = |report: &RetentionReport| match report.deleted_scans {
                        0 => format!("Deleted {}.", counted(report.deleted, "tag")),
                        scans => format!("Deleted {} and {}.", counted(report.deleted, "tag"), counted(scans, "scan")),
                    };
                    query.print(Method::POST, "/api/v1/retention/run", text).await.map(drop)
                }
            }
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

impl Plan {
    async fn run(self) -> anyhow::Result<()> {
        let Some(file) = self.file else { return self.query.print(Method::GET, PLAN, plan).await.map(drop) };
        let documents = match file.as_os_str() == "-" {
            true => parse_stored(&text::read_stdin()?).context("standard input")?,
            false => files::read(&file)?,
        };
        let rules =
            Vec::from_iter(documents.into_iter().filter(|document| document.name.kind() == DocumentKind::Retention));
        ensure!(!rules.is_empty(), "{} has no document with `kind: retention`", file.display());
        rules.iter().flat_map(|rules| &rules.flaw).for_each(|flaw| complain(format_args!("warning: {flaw}")));
        let body = crate::documents::join(rules.into_iter().map(|rules| rules.text));
        let fill = |request: reqwest::RequestBuilder| request.body(body).timeout(api::RETRY_TIMEOUT);
        let response = self.query.node.open(Method::POST, "/api/v1/retention/preview", fill).await?;
        ensure!(
            response.status() != StatusCode::NOT_FOUND,
            "this node runs an earlier release, which cannot try rules: apply them, and read the plan within an hour"
        );
        self.query.show(&api::accepted(response).await?.json().await?, preview)
    }
}

/// Prints what would be deleted, and when, if these retention documents were applied and deleted. Returns whether that is
/// anything, or may be.
pub(super) async fn show_deletions(node: &Node, applied: Vec<String>, deleted: &[&DocumentName]) -> bool {
    if applied.is_empty() && deleted.is_empty() {
        return false;
    }
    let query = Vec::from_iter(deleted.iter().map(|name| ("delete", name.as_str())));
    let body = if applied.is_empty() { "[]".to_owned() } else { crate::documents::join(applied) };
    let found = async {
        let fill = |request: reqwest::RequestBuilder| request.query(&query).body(body).timeout(api::RETRY_TIMEOUT);
        let response = node.open(Method::POST, "/api/v1/retention/preview", fill).await?;
        // An earlier release, or a refusal that the next request will get as well.
        if response.status().is_client_error() {
            return anyhow::Ok(None);
        }
        Ok(Some(api::accepted(response).await?.json::<RetentionPlan>().await?))
    };
    match found.await {
        Ok(Some(mut found)) if found.total + found.scans_total + found.untagged_total > 0 => {
            found.tags.truncate(SHOWN_MAX);
            found.untagged.truncate(SHOWN_MAX);
            preview(&found).lines().for_each(progress);
            true
        }
        Ok(_) => false,
        Err(error) => {
            complain(format_args!("warning: cannot check what these rules would delete: {error:#}"));
            true
        }
    }
}

fn preview(found: &RetentionPlan) -> String {
    let start =
        if found.total + found.scans_total > 0 { " Deletion begins an hour after you apply these rules." } else { "" };
    format!("{}{start}{}", tags_and_scans(found), rest(found))
}

/// Says what rules that were just applied will delete.
pub(super) async fn warn_of_deletions(node: &Node) {
    match node.get::<RetentionPlan>(PLAN).await {
        Ok((RetentionPlan { total: 0, scans_total: 0, .. }, _)) => {}
        Ok((RetentionPlan { total: 0, scans_total, .. }, _)) => {
            complain(format_args!("warning: in an hour, these rules delete {}", counted(scans_total, "old scan")));
        }
        Ok((RetentionPlan { total, .. }, _)) => complain(format_args!(
            "warning: in an hour, these rules delete {}; `flotilla retention plan` lists them",
            counted(total, "tag")
        )),
        Err(_) => complain("note: `flotilla retention plan` lists the tags that these rules delete in an hour"),
    }
}

fn plan(plan: &RetentionPlan) -> String {
    [tags_and_scans(plan), rest(plan)].concat()
}

/// What follows the tags of a plan.
fn rest(plan: &RetentionPlan) -> String {
    let silent = plan.silent_clusters.join(", ");
    let pause = if silent.is_empty() {
        silent
    } else {
        format!("\nRetention is paused until these clusters report: {silent}.")
    };
    if plan.untagged_total == 0 {
        return pause;
    }
    let mut table = table(["repository", "image without a tag", "since", "deleted after"]);
    for one in &plan.untagged {
        table.add_row([&one.repository, &one.digest, &one.untagged_since, &one.due_at]);
    }
    let more = if plan.untagged_total > plan.untagged.len() as u64 { "\n… and more" } else { "" };
    format!("\n\n{}{more}{pause}", table.trim_fmt())
}

fn tags_and_scans(plan: &RetentionPlan) -> String {
    let least = if plan.has_unread_scans { "At least " } else { "" };
    let scans = format!("{least}{} would be deleted; --json lists them.", counted(plan.scans_total, "old scan"));
    match (plan.total, plan.scans_total) {
        (_, 0) if !plan.has_unread_scans => tags(plan),
        (0, _) => format!("No retention rule deletes a tag now. {scans}"),
        _ => format!("{} {scans}", tags(plan)),
    }
}

fn tags(plan: &RetentionPlan) -> String {
    if plan.total == 0 {
        return "No retention rule deletes a tag now. If you expected some, check `keep_for`, and the patterns: `ci` is one \
                repository, and `ci/**` all below it.".to_owned();
    }
    let mut table = table(["repository", "tag", "digest", "last moved", "reason"]);
    for one in &plan.tags {
        table.add_row([&one.repository, &one.tag, &one.digest, &one.moved_at, &one.reason]);
    }
    let more = if plan.total > plan.tags.len() as u64 { "\n… and more" } else { "" };
    let tags = counted(plan.total, "tag");
    let size = ByteSize(plan.frees_bytes);
    let start = plan.deletes_from.as_ref().map_or_else(String::new, |time| format!(" Deletion begins at {time}."));
    format!("{}{more}\n{tags} would be deleted. That frees up to {size}.{start}", table.trim_fmt())
}
