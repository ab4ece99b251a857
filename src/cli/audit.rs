//! `flotilla audit`: who did what.

use std::process::ExitCode;

use anyhow::Context as _;
use clap::ValueEnum as _;

use super::image_names::{self, Digestible};
use super::options::Query;
use crate::access::audit::{AuditAction, CSV_HEADER};
use crate::api::audit::{AuditQuery, AuditRecords, ToldGaps, end_of_period};
use crate::client::api;
use crate::process::progress::{Amount, ProgressBar};
use crate::terminal::input;
use crate::terminal::output::{self, complain};

/// Search the audit logs of all nodes, and print who did what.
///
/// It prints the newest 1,000 matching records, and the --until for the next page. Owners get what concerns their teams.
/// The exit status is 3 if records of the period are missing, for example because a node is down.
///
/// Example: `flotilla audit --changes --repository payments --since 7d`
#[derive(Debug, clap::Args)]
pub(super) struct Audit {
    /// Only requests of this account, and failed logins under its name. A name alone stands for any user, robot or other account
    /// that has it; user:NAME and robot:NAME for only one
    #[arg(long = "by", value_name = "ACCOUNT")]
    who: Option<String>,

    /// Only changes that gave this account or group a right, or took one away
    #[arg(long, value_name = "ACCOUNT", conflicts_with = "action")]
    rights_of: Option<String>,

    /// Only requests for the repositories in this path or that match this glob, and changes of the rights to them. With :TAG at
    /// its end, only requests for that tag
    #[arg(long, value_name = "GLOB")]
    repository: Option<String>,

    /// Only requests for this manifest or blob, also by a tag. An image with a tag or a short digest stands for its manifest. May be
    /// repeated
    #[arg(long, value_parser = image_names::digest)]
    digest: Vec<Digestible>,

    /// Only requests that read something, that change something, that were refused, or that changed rights
    #[arg(long)]
    action: Option<AuditAction>,

    /// Only changes: no reads, uploads of layers, logins, dry runs, reports or refusals
    #[arg(long, conflicts_with = "action")]
    changes: bool,

    /// How far to go back: a duration, a date such as 2026-12-17, or a time such as 2026-12-17T08:00 (UTC)
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = input::time)]
    since: String,

    /// Leave out requests after this day or time, or within the last duration, such as 10m
    #[arg(long, value_name = "TIME", value_parser = end_of_period)]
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
        // With this action, a node that does not know `rights_of` refuses the search instead of ignoring it.
        let action = if self.rights_of.is_some() { Some(AuditAction::Rights) } else { self.action };
        let mut asked = AuditQuery {
            since: Some(self.since.clone()),
            until: self.until.clone(),
            who: self.who.clone(),
            rights_of: self.rights_of.clone(),
            action: action.and_then(|action| Some(action.to_possible_value()?.get_name().to_owned())),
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
        if !self.query.json && found.records.iter().any(|record| !record.details().is_empty()) {
            complain("note: a sentence lists up to five names or rights; --csv and --json have all");
        }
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

fn table(found: &AuditRecords) -> String {
    let mut table = output::table(["time", "node", "address", "status", "what happened", "allowed by"]).internal(&[
        "node",
        "address",
        "status",
        "allowed by",
    ]);
    for record in &found.records {
        let status = if record.is_request() { record.status.to_string() } else { "-".to_owned() };
        let sentence = record.sentence.as_deref().unwrap_or_default();
        let permission = record.permission().unwrap_or_else(|| "-".to_owned());
        table.add_row([&*record.time, &record.node, &record.address, &status, sentence, &permission]);
    }
    table.trim_fmt()
}
