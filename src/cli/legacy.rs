//! Commands of the releases before 0.2, for scripts that still use them: `settings`, and `policy` with
//! `apply`, `list`, `get`, `delete`, `history` and `rollback`. No help shows them. They print what they printed then, from
//! the routes of that time ([`crate::api::legacy`]).

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use flotilla_raft::DocumentKind;
use reqwest::{Method, RequestBuilder, Response};
use serde::Deserialize;

use super::api::{self, Node};
use super::output::{complain, say, say_document, say_lines, table};
use super::{input, kinds};
use crate::api::documents::DocumentChanges;
use crate::api::legacy::with_kind;
use crate::documents::parse_stored;

/// Print and replace the settings; today: `flotilla get settings` and `flotilla apply`
#[derive(Debug, clap::Subcommand)]
pub(super) enum Settings {
    /// Print the settings as JSON; today: `flotilla get settings`
    Get {
        #[command(flatten)]
        node: Node,
    },
    /// Replace the settings by a JSON document; today: `flotilla apply`
    Apply {
        #[arg(short, long, value_name = "FILE")]
        file: PathBuf,
        #[arg(long, value_name = "REVISION", value_parser = input::revision)]
        if_match: Option<u64>,
        #[command(flatten)]
        node: Node,
    },
}

/// The commands of `flotilla policy` that are now for documents of all kinds
#[derive(Debug, clap::Subcommand)]
pub(super) enum Policy {
    /// Apply the policies in a file; today: `flotilla apply`
    #[command(hide = true)]
    Apply {
        #[arg(short, long, value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        node: Node,
    },
    /// List the policies; today: `flotilla history`
    #[command(hide = true)]
    List {
        #[command(flatten)]
        node: Node,
    },
    /// Print a policy; today: `flotilla get policy/NAME`
    #[command(hide = true)]
    Get {
        name: String,
        #[arg(long, value_name = "REVISION", value_parser = input::revision)]
        at: Option<u64>,
        #[command(flatten)]
        node: Node,
    },
    /// Delete a policy; today: `flotilla delete policy/NAME`
    #[command(hide = true)]
    Delete {
        name: String,
        #[arg(long, value_name = "REVISION", value_parser = input::revision)]
        if_match: Option<u64>,
        #[command(flatten)]
        node: Node,
    },
    /// List the versions of a policy; today: `flotilla history policy/NAME`
    #[command(hide = true)]
    History {
        name: String,
        #[command(flatten)]
        node: Node,
    },
    /// Restore a version of a policy; today: `flotilla rollback policy/NAME`
    #[command(hide = true)]
    Rollback {
        name: String,
        #[arg(long, value_name = "REVISION", value_parser = input::revision)]
        to: u64,
        #[arg(long, value_name = "REVISION", value_parser = input::revision)]
        if_match: Option<u64>,
        #[command(flatten)]
        node: Node,
    },
}

#[derive(Deserialize)]
struct Policies {
    policies: Vec<ListedPolicy>,
}

#[derive(Deserialize)]
struct ListedPolicy {
    name: String,
    mode: Option<String>,
    not_understood: Option<String>,
    revision: u64,
    time: String,
}

#[derive(Deserialize)]
struct Versions {
    history: Vec<Version>,
}

#[derive(Deserialize)]
struct Version {
    revision: u64,
    time: String,
    document: Option<String>,
}

impl Settings {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        const PATH: &str = "/api/v1/settings";
        api::run(async {
            match self {
                Self::Get { node } => print(&node, PATH).await,
                Self::Apply { file, if_match, node } => {
                    let body = input::read_document(&file)?;
                    let done = node.send(Method::PUT, PATH, |request| on(request.body(body), if_match)).await?;
                    say(done_at(&done));
                    Ok(())
                }
            }
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

impl Policy {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let change = async |node: Node, method, name: String, rest, fill: &dyn Fn(RequestBuilder) -> RequestBuilder| {
            let done = node.send(method, &path(&name, rest), fill).await?;
            say(format_args!("policy {name}: {}", done_at(&done)));
            anyhow::Ok(())
        };
        match self {
            Self::Apply { file, node } => apply(&file, &node).await,
            Self::List { node } => list(&node).await,
            Self::Get { name, at, node } => {
                let at = at.map_or_else(String::new, |revision| format!("?revision={revision}"));
                print(&node, &path(&name, &at)).await
            }
            Self::Delete { name, if_match, node } => {
                change(node, Method::DELETE, name, "", &|request| on(request, if_match)).await
            }
            Self::History { name, node } => history(&node, &name).await,
            Self::Rollback { name, to, if_match, node } => {
                let body = serde_json::json!({ "revision": to });
                change(node, Method::POST, name, "/rollback", &|request| on(request.json(&body), if_match)).await
            }
        }
    }
}

fn path(policy: &str, rest: &str) -> String {
    let policy: String = form_urlencoded::byte_serialize(policy.as_bytes()).collect();
    format!("/api/v1/policies/{policy}{rest}")
}

fn on(request: RequestBuilder, revision: Option<u64>) -> RequestBuilder {
    match revision {
        Some(revision) => request.header("if-match", format!("\"{revision}\"")),
        None => request,
    }
}

fn done_at(answer: &Response) -> String {
    let revision = answer.headers().get("flotilla-revision").and_then(|revision| revision.to_str().ok());
    format!("done at revision {}", revision.unwrap_or("?"))
}

async fn print(node: &Node, path: &str) -> anyhow::Result<()> {
    let answer = node.send(Method::GET, path, |request| request).await?;
    say_document(answer.text().await?.trim_end());
    Ok(())
}

async fn apply(file: &Path, node: &Node) -> anyhow::Result<()> {
    let policies = with_kind(&input::read_document(file)?);
    let checked = parse_stored(&policies).with_context(|| file.display().to_string())?;
    let others = checked.iter().find(|document| document.name.kind() != DocumentKind::Policy);
    anyhow::ensure!(!checked.is_empty() && others.is_none(), "{} must contain policies only", file.display());
    let done = node.send(Method::PUT, "/api/v1/documents", |request| request.body(policies)).await?;
    let DocumentChanges { changes, .. } = done.json().await?;
    for change in changes {
        let name = change.document.as_str().trim_start_matches("policy/");
        say(format_args!("policy {name}: done at revision {}", change.revision));
    }
    Ok(())
}

async fn list(node: &Node) -> anyhow::Result<()> {
    let (Policies { policies }, _) = node.get("/api/v1/policies").await?;
    if policies.is_empty() {
        complain(kinds::absence(DocumentKind::Policy));
        return Ok(());
    }
    let mut table = table(["name", "mode", "revision", "since"]);
    let mut reasons = Vec::new();
    for policy in policies {
        reasons.extend(policy.not_understood.map(|reason| format!("{}: {reason}", policy.name)));
        let mode = policy.mode.unwrap_or_else(|| "not understood".to_owned());
        table.add_row([policy.name, mode, policy.revision.to_string(), policy.time]);
    }
    say_lines(table);
    reasons.into_iter().for_each(say);
    Ok(())
}

async fn history(node: &Node, name: &str) -> anyhow::Result<()> {
    let (Versions { history }, _) = node.get(&path(name, "/history")).await?;
    let mut table = table(["revision", "time", "what"]);
    for version in history {
        let what = if version.document.is_some() { "put" } else { "removed" };
        table.add_row([version.revision.to_string(), version.time, what.to_owned()]);
    }
    say_lines(table);
    Ok(())
}
