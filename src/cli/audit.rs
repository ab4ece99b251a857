//! `flotilla audit`: who did what.

use std::process::ExitCode;

use anyhow::Context as _;
use clap::ValueEnum as _;
use flotilla_raft::{Actor, RepositoryName};

use super::access::full_name;
use super::image_names::{self, Digestible};
use super::options::Query;
use crate::access::audit::{AuditAction, CSV_HEADER};
use crate::api::audit::{AuditQuery, AuditRecords, ToldGaps};
use crate::client::api;
use crate::process::progress::{Amount, ProgressBar};
use crate::terminal::input;
use crate::terminal::output::{self, complain};
use crate::values::escape;

/// Search the audit logs of all nodes, and print who did what.
///
/// It prints the newest 1,000 matching records, and the --until for the next page. Owners get what concerns their teams.
/// The exit status is 3 if records of the period are missing, for example because a node is down.
///
/// Example: `flotilla audit --changes --repository 'payments/**' --since 7d`
#[derive(Debug, clap::Args)]
pub(super) struct Audit {
    /// Only requests of this account, and failed logins under its name: a user, user:ISSUER/NAME, robot:NAME, serviceaccount:NAMESPACE/NAME, operator or
    /// anonymous
    #[arg(long = "by", value_name = "ACCOUNT")]
    who: Option<String>,

    /// Only requests for repositories that match this glob
    #[arg(long, value_name = "GLOB")]
    repository: Option<String>,

    /// Only requests for this manifest or blob, also by a tag. An image with a tag or a short digest stands for its manifest. May be
    /// repeated
    #[arg(long, value_parser = image_names::digest)]
    digest: Vec<Digestible>,

    /// Only requests that read something, that change something, or that were refused
    #[arg(long)]
    action: Option<AuditAction>,

    /// Only changes: no reads, uploads of layers, logins, dry runs, reports or refusals
    #[arg(long, conflicts_with = "action")]
    changes: bool,

    /// How far to go back: a duration, a date such as 2026-12-17, or a time such as 2026-12-17T08:00 (UTC)
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = input::time)]
    since: String,

    /// Leave out requests after this date or time, or within the last duration, such as 10m
    #[arg(long, value_name = "TIME", value_parser = input::time)]
    until: Option<String>,

    /// Print all matching records as CSV, the newest first
    #[arg(long, conflicts_with = "json")]
    csv: bool,

    #[command(flatten)]
    query: Query,
}

impl Audit {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        if self.until.as_ref().is_some_and(|until| *until < self.since) {
            complain(format_args!("warning: --until is before --since ({}): choose an earlier --since", self.since));
        }
        api::run(async {
            let asked = self.asked().await?;
            if self.csv { self.export(asked).await } else { self.print_page(&asked).await }
        })
    }

    async fn asked(&self) -> anyhow::Result<AuditQuery> {
        let mut asked = AuditQuery {
            since: Some(self.since.clone()),
            until: self.until.clone(),
            who: self.who.as_deref().map(full_name),
            action: self.action.and_then(|action| Some(action.to_possible_value()?.get_name().to_owned())),
            only_changes: self.changes,
            ..AuditQuery::default()
        };
        if let Some(pattern) = &self.repository {
            asked.repository = Some(image_names::local_pattern(&self.query.node, pattern).await?);
        }
        for digest in &self.digest {
            asked.digests.push(digest.digest(&self.query.node).await?.to_string());
        }
        Ok(asked)
    }

    async fn search(&self, asked: &AuditQuery) -> anyhow::Result<AuditRecords> {
        let (found, _) = self.query.node.get::<AuditRecords>(&format!("/api/v1/audit?{}", asked.encoded())).await?;
        Ok(found)
    }

    async fn print_page(&self, asked: &AuditQuery) -> anyhow::Result<ExitCode> {
        let found = self.search(asked).await?;
        self.query.show(&found, table)?;
        if let Some(until) = &found.next_until {
            complain(format_args!("warning: older records are left out; --until {until} shows the next page"));
        } else if found.records.is_empty() {
            self.explain_empty();
        }
        Ok(tell_completeness(&found, ToldGaps::default().add(&found)))
    }

    /// Prints one page after the other.
    async fn export(&self, mut asked: AuditQuery) -> anyhow::Result<ExitCode> {
        let mut found = self.search(&asked).await?;
        output::say(CSV_HEADER);
        if found.records.is_empty() && !found.is_cut {
            self.explain_empty();
        }
        let mut told = ToldGaps::default();
        let progress = ProgressBar::start("exported", Amount::Unknown("record"));
        loop {
            told.csv_lines(&found).into_iter().for_each(output::say);

            if found.next_until.is_none() {
                break;
            }
            progress.add(found.records.len() as u64);
            asked.until = found.next_until;
            found = self.search(&asked).await.context("the output is incomplete")?;
        }
        Ok(tell_completeness(&found, &told.sentences))
    }

    fn explain_empty(&self) {
        if self.query.node.has_login() {
            let since = output::time(&self.since);
            complain(format_args!("no records match since {since}; --since goes further back, as in --since 30d"));
            if let Some(hint) = self.who.as_deref().and_then(hint_at_robot) {
                complain(hint);
            }
            if let Some(hint) = self.repository.as_deref().and_then(hint_at_path) {
                complain(hint);
            }
        } else {
            complain("no records match; with auth = off, nodes only keep records if audit.without_auth is set");
        }
        if let Some(hint) = self.repository.as_deref().and_then(image_names::hint_at_host) {
            complain(hint);
        }
    }
}

/// Says which records are missing, and returns the exit status.
fn tell_completeness(found: &AuditRecords, gaps: &[String]) -> ExitCode {
    for gap in gaps {
        complain(format_args!("warning: {gap}"));
    }
    let verdict = if gaps.is_empty() { "nothing is missing in this period; " } else { "" };
    complain(format_args!("note: {verdict}the log is complete since {}", output::time(&found.completeness.since)));
    input::success_if_complete(gaps.is_empty())
}

/// The hint for a name without a kind. It never asks a node, so it cannot tell an owner which accounts exist.
fn hint_at_robot(who: &str) -> Option<String> {
    if full_name(who) == who {
        return None;
    }
    Some(format!(
        "a name alone is that of a user; for a robot, write --by {}",
        escape::argument(&Actor::Robot(who).to_string())
    ))
}

/// The hint for a glob that only matches one repository.
fn hint_at_path(pattern: &str) -> Option<String> {
    let name = pattern.trim_end_matches('/').parse::<RepositoryName>().ok()?;
    Some(format!("{name} is one repository; for all below it, write --repository '{name}/**'"))
}

fn table(found: &AuditRecords) -> String {
    let mut table = output::table(["time", "node", "address", "status", "what happened", "allowed by"]);
    for record in &found.records {
        let status = if record.is_request() { record.status.to_string() } else { "-".to_owned() };
        let sentence = record.sentence.as_deref().unwrap_or_default();
        let permission = record.permission().unwrap_or_else(|| "-".to_owned());
        table.add_row([&*record.time, &record.node, &record.address, &status, sentence, &permission]);
    }
    table.trim_fmt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_search_says_what_may_have_been_meant() {
        assert!(hint_at_robot("payments.ci").unwrap().contains("robot:payments.ci"));
        assert_eq!(hint_at_robot("user:ann"), None);
        assert_eq!(hint_at_robot("operator"), None);
        assert!(hint_at_path("payments").unwrap().ends_with("--repository 'payments/**'"));
        assert_eq!(hint_at_path("payments/**"), None);
    }
}
