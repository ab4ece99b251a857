//! `flotilla retention`: which tags the rules delete.

use std::process::ExitCode;

use bytesize::ByteSize;
use reqwest::Method;

use super::api::{self, Query};
use super::output::{counted, table};
use crate::api::retention::{RetentionPlan, RetentionReport};

/// Show which tags the retention rules would delete, or delete them now
#[derive(Debug, clap::Subcommand)]
pub(super) enum Retention {
    /// Print the tags that no rule keeps
    Plan(Query),
    /// Delete now the tags that no rule keeps, instead of waiting for the next scheduled run
    Run(Query),
}

impl Retention {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            match self {
                Self::Plan(query) => query.print(Method::GET, "/api/v1/retention/plan", plan).await.map(drop),
                Self::Run(query) => {
                    let text = |report: &RetentionReport| format!("Deleted {}.", counted(report.deleted, "tag"));
                    query.print(Method::POST, "/api/v1/retention/run", text).await.map(drop)
                }
            }
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

fn plan(plan: &RetentionPlan) -> String {
    let tags = tags(plan);
    if plan.untagged_total == 0 {
        return tags;
    }
    let mut table = table(["repository", "image without a tag", "since", "deleted after"]);
    for one in &plan.untagged {
        table.add_row([&one.repository, &one.digest, &one.untagged_since, &one.due_at]);
    }
    let more = if plan.untagged_total > plan.untagged.len() as u64 { "\n… and more" } else { "" };
    format!("{tags}\n\n{}{more}", table.trim_fmt())
}

fn tags(plan: &RetentionPlan) -> String {
    if plan.total == 0 {
        return "No retention rule deletes a tag now. Tags that `keep_for` still protects are listed once that time has passed.".to_owned();
    }
    let mut table = table(["repository", "tag", "digest", "last moved", "reason"]);
    for one in &plan.tags {
        table.add_row([&one.repository, &one.tag, &one.digest, &one.moved_at, &one.reason]);
    }
    let more = if plan.total > plan.tags.len() as u64 { "\n… and more" } else { "" };
    let (tags, size) = (counted(plan.total, "tag"), ByteSize(plan.frees_bytes));
    format!("{}{more}\n{tags} would be deleted. That frees up to {size}.", table.trim_fmt())
}
