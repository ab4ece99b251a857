//! `flotilla audit`: who did what.

use std::process::ExitCode;

use clap::ValueEnum as _;
use reqwest::Method;

use super::access::full_name;
use super::api::{self, Query};
use super::image_names::{self, Digestible};
use super::input;
use super::output::{self, complain};
use crate::access::audit::Action;
use crate::api::audit::AuditRecords;
use crate::documents::access::ANONYMOUS;

/// Search the audit logs of all nodes, and print the newest 1,000 matching requests.
///
/// Example: `flotilla audit --repository 'payments/**' --by robot:ci --since 1h`
#[derive(Debug, clap::Args)]
pub(super) struct Audit {
    /// Only requests of this account, and failed logins under its name: a user, user:ISSUER/NAME, robot:NAME, serviceaccount:NAMESPACE/NAME, operator or
    /// anonymous
    #[arg(long = "by", alias = "who", value_name = "ACCOUNT")]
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
    action: Option<Action>,

    /// How far to go back: a duration, a date such as 2026-12-17, or a time such as 2026-12-17T08:00 (UTC)
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = input::time)]
    since: String,

    /// Leave out requests after this date or time, or within the last duration, such as 10m
    #[arg(long, value_name = "TIME", value_parser = input::time)]
    until: Option<String>,

    #[command(flatten)]
    query: Query,
}

impl Audit {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        if self.until.as_ref().is_some_and(|until| *until < self.since) {
            complain(format_args!("warning: --until is before --since ({}): choose an earlier --since", self.since));
        }
        let mut parameters = form_urlencoded::Serializer::new(String::new());
        parameters.append_pair("since", &self.since);
        parameters.extend_pairs(self.until.iter().map(|until| ("until", until)));
        parameters.extend_pairs(self.who.iter().map(|who| ("who", full_name(who))));
        let action = self.action.and_then(|action| action.to_possible_value());
        parameters.extend_pairs(action.iter().map(|action| ("action", action.get_name())));
        let answer = api::run(async {
            if let Some(pattern) = &self.repository {
                parameters.append_pair("repository", &image_names::local_pattern(&self.query.node, pattern).await?);
            }
            for digest in &self.digest {
                parameters.append_pair("digest", &digest.digest(&self.query.node).await?.to_string());
            }
            let path = format!("/api/v1/audit?{}", parameters.finish());
            self.query.print(Method::GET, &path, |found: &AuditRecords| table(found)).await
        })?;
        if answer.records.is_empty() {
            if self.query.node.has_login() {
                let since = output::time(&self.since);
                complain(format_args!("no records match since {since}; --since goes further back, as in --since 30d"));
            } else {
                complain("no records match: this cluster did not ask for a login, and with auth = off it keeps none");
            }
            if let Some(hint) = self.repository.as_deref().and_then(image_names::hint_at_host) {
                complain(hint);
            }
        }
        if answer.is_cut {
            let newest = answer.records.len();
            let oldest = answer.records.iter().map(|record| &*record.time).min().unwrap_or_default();
            complain(format_args!(
                "warning: only the newest {newest} records are shown; use --until {oldest} to see those before"
            ));
        }
        for name in answer.unreachable {
            complain(format_args!("warning: {name} did not answer, so its records are missing"));
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn table(found: &AuditRecords) -> String {
    let mut table = output::table(["time", "node", "who", "address", "request", "status", "allowed by"]);
    for record in &found.records {
        let request = format!("{} {}", record.method, record.short_path());
        let allowed_by = record.allowed_by.as_deref().unwrap_or("-");
        let status = record.status.to_string();
        let who = match &record.login {
            Some(login) if record.who == ANONYMOUS => format!("{ANONYMOUS} (login {login})"),
            _ => record.who.to_string(),
        };
        table.add_row([&*record.time, &record.node, &who, &record.address, &request, &status, allowed_by]);
    }
    table.to_string()
}
