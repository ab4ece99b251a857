//! `flotilla hook`: the status of hooks, a test event, and skipping.

use std::process::ExitCode;

use reqwest::Method;

use super::options::{NoQuestion, Query};
use crate::api::hooks::{HookStatuses, HookTest, SkippedEvents};
use crate::client::api;
use crate::documents::account::is_name;
use crate::terminal::output::{say_empty, table};

/// Show whether webhooks deliver their events, test one, or skip an event
///
/// `flotilla apply` creates a hook, and `flotilla delete hook/NAME` deletes it.
#[derive(Debug, clap::Subcommand)]
pub(super) enum HookCommand {
    /// Print how far each webhook is behind, and its last error
    ///
    /// Example: `flotilla hook list`
    List(Query),
    /// Send an invented push of flotilla/test:test, whatever the filters. Exits with 1 if the receiver does not accept it
    ///
    /// Example: `flotilla hook test deployer`
    Test(OneHook),
    /// Drop the event that a webhook cannot deliver, so that it continues with the next
    ///
    /// The event is lost. This only helps if `flotilla hook test` succeeds: otherwise, the next event fails as well.
    ///
    /// Example: `flotilla hook skip deployer`
    Skip {
        /// Drop all events that are waiting
        #[arg(long)]
        all: bool,

        #[command(flatten)]
        _yes: NoQuestion,

        #[command(flatten)]
        hook: OneHook,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct OneHook {
    /// The name of the hook
    #[arg(value_parser = name)]
    name: String,

    #[command(flatten)]
    query: Query,
}

fn name(text: &str) -> Result<String, &'static str> {
    let name = text.strip_prefix("hook/").unwrap_or(text);
    is_name(name).then(|| name.to_owned()).ok_or("expected a name from `flotilla hook list`")
}

impl HookCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            match self {
                Self::List(query) => list(&query).await?,
                Self::Test(OneHook { name, query }) => {
                    let test = query.print(Method::POST, &format!("/api/v1/hooks/{name}/test"), tested).await?;
                    return Ok(if test.error.is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
                }
                Self::Skip { all, hook: OneHook { name, query }, .. } => {
                    let what = if all { "all events up to revision" } else { "event" };
                    let text = |skipped: &SkippedEvents| {
                        format!("skipped {what} {}, which the receiver will not get", skipped.after)
                    };
                    query.print(Method::POST, &format!("/api/v1/hooks/{name}/skip?all={all}"), text).await?;
                }
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

async fn list(query: &Query) -> anyhow::Result<()> {
    let (statuses, _) = query.node.get::<HookStatuses>("/api/v1/hooks").await?;
    if statuses.hooks.is_empty() {
        let reason = "there are no hooks, so no events are sent: apply a document with `kind: hook`";
        return say_empty(&statuses, query.json, reason);
    }
    query.show(&statuses, lags)
}

fn lags(statuses: &HookStatuses) -> String {
    let mut table = table(["hook", "lag", "error"]);
    table.add_rows(statuses.hooks.iter().map(|hook| vec![hook.name.clone(), hook.lag(), hook.trouble()]));
    table.trim_fmt()
}

fn tested(HookTest { node, error, notes }: &HookTest) -> String {
    let result = match error {
        None => format!("the receiver has accepted a test event from {node}"),
        Some(error) => format!("{node} cannot deliver a test event: {error}"),
    };
    let mut lines = vec![result];
    lines.extend(notes.iter().map(|note| format!("note: {note}")));
    lines.join("\n")
}
