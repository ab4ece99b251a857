//! `flotilla get`, `history`, `rollback` and `delete`: documents of all kinds.

use std::process::ExitCode;

use anyhow::ensure;
use flotilla_raft::{DocumentName, InvalidName};
use reqwest::{Method, RequestBuilder, Response};

use super::api::{self, Node};
use super::confirm;
use super::input;
use super::output::{complain, say, say_document, say_lines, table};
use super::stopped::{decides_on_pods, show_stopped, show_stopped_without};
use crate::api::documents::{ChangedDocument, DocumentChanges, DocumentResult, DocumentRollback, DocumentVersions};
use crate::documents::join;

/// The commands for documents of any kind.
#[derive(Debug, clap::Subcommand)]
pub(super) enum DocumentsCommand {
    Get(Get),
    History(History),
    Rollback(Rollback),
    Delete(Delete),
}

impl DocumentsCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Get(get) => get.run()?,
            Self::History(history) => history.run()?,
            Self::Rollback(rollback) => rollback.run()?,
            Self::Delete(delete) => delete.run()?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Print documents as they were written.
#[derive(Debug, clap::Args)]
pub(super) struct Get {
    /// What to print, such as settings, policy or policy/production; default: all documents
    #[arg(value_name = "KIND[/NAME]")]
    what: Option<String>,

    /// Print the documents that were in force at this revision
    #[arg(long, value_name = "REVISION", value_parser = input::revision)]
    revision: Option<u64>,

    #[command(flatten)]
    node: Node,
}

/// List the versions of a document, newest first. Without a name, list all current documents.
#[derive(Debug, clap::Args)]
pub(super) struct History {
    /// The document, such as settings, access, policy/production or user/alice
    #[arg(value_name = "KIND/NAME", value_parser = document)]
    document: Option<DocumentName>,

    #[command(flatten)]
    node: Node,
}

/// Restore an earlier version of a document.
#[derive(Debug, clap::Args)]
pub(super) struct Rollback {
    /// The document, such as settings, access, policy/production or user/alice
    #[arg(value_name = "KIND/NAME", value_parser = document)]
    document: DocumentName,

    /// Restore the version that was in force at this revision
    #[arg(long, value_name = "REVISION", value_parser = input::revision)]
    to: u64,

    /// Do not ask, even if images that are in use could not start again
    #[arg(long)]
    yes: bool,

    #[command(flatten)]
    node: Node,
}

/// Delete a document, such as a policy or a user. Deleted settings return to their defaults.
#[derive(Debug, clap::Args)]
pub(super) struct Delete {
    /// The document, such as settings, access, policy/production or user/alice
    #[arg(value_name = "KIND/NAME", value_parser = document)]
    document: DocumentName,

    /// Do not ask, even if images that are in use could not start again
    #[arg(long)]
    yes: bool,

    #[command(flatten)]
    node: Node,
}

fn document(text: &str) -> Result<DocumentName, String> {
    match text.contains(':') {
        true => Err("this is a tag: use `flotilla tag history` or `flotilla tag rollback`".to_owned()),
        false => text.parse().map_err(|error: InvalidName| error.to_string()),
    }
}

impl Get {
    fn run(self) -> anyhow::Result<()> {
        let what = self.what.as_deref().map(|what| what.trim_end_matches('/'));
        let texts = api::run(texts(&self.node, what, self.revision))?;
        if texts.is_empty() && matches!(what, Some("settings" | "settings/default")) {
            say_document("# No settings have been applied: the defaults are in force.\nkind: settings");
            return Ok(());
        }
        ensure!(
            !texts.is_empty() || self.what.is_none(),
            "there is no document {}; `flotilla history` lists all",
            self.what.unwrap_or_default()
        );
        say_document(join(texts).trim_end());
        Ok(())
    }
}

/// Gets the text of one document, of all documents of a kind, or of all documents: at a revision, or now.
pub(super) async fn texts(node: &Node, what: Option<&str>, revision: Option<u64>) -> anyhow::Result<Vec<String>> {
    let at = revision.map_or_else(String::new, |revision| format!("?revision={revision}"));
    let (DocumentVersions { revision, versions }, _) = node.get(&format!("/api/v1/documents{at}")).await?;
    let mut texts = Vec::new();
    for document in versions.into_iter().map(|version| version.document) {
        if what.is_none_or(|what| what == document.kind() || what == document.as_str()) {
            texts.push(text_at(node, &document, revision).await?);
        }
    }
    Ok(texts)
}

pub(super) async fn text_at(node: &Node, document: &DocumentName, revision: u64) -> anyhow::Result<String> {
    let path = format!("/api/v1/documents/{document}?revision={revision}");
    Ok(node.send(Method::GET, &path, |request| request).await?.text().await?)
}

impl History {
    fn run(self) -> anyhow::Result<()> {
        let path = self.document.map_or_else(String::new, |document| format!("/{document}/history"));
        let (DocumentVersions { mut versions, .. }, _) = api::run(self.node.get(&format!("/api/v1/documents{path}")))?;
        versions.sort_by_key(|version| std::cmp::Reverse(version.revision));
        let mut table = table(["document", "revision", "time", "actor", ""]);
        for version in versions {
            let deleted = if version.deleted { "deleted" } else { "" };
            let document = version.document.to_string();
            table.add_row([&document, &version.revision.to_string(), &version.time, &version.actor, deleted]);
        }
        say_lines(table);
        Ok(())
    }
}

impl Rollback {
    fn run(self) -> anyhow::Result<()> {
        let path = format!("/api/v1/documents/{}/rollback", self.document);
        let fill = |request: RequestBuilder| request.json(&DocumentRollback { revision: self.to });
        api::run(async {
            // If there was no such version, the request below says so.
            let text =
                text_at(&self.node, &self.document, self.to).await.ok().filter(|_| decides_on_pods(&self.document));
            if show_stopped(&self.node, Vec::from_iter(text.map(|text| (self.document.clone(), text)))).await
                && !self.yes
            {
                ensure!(confirm::ask("Restore it?", false).await? != Some(false), "Nothing was changed");
            }
            change(&self.node, Method::POST, &path, fill).await
        })
    }
}

impl Delete {
    fn run(self) -> anyhow::Result<()> {
        api::run(async {
            let is_signer = self.document.kind() == "signer";
            let policies = if is_signer { texts(&self.node, Some("policy"), None).await? } else { Vec::new() };
            if show_stopped_without(&self.node, &self.document, &policies).await && !self.yes {
                ensure!(confirm::ask("Delete it?", false).await? != Some(false), "Nothing was changed");
            }
            change(&self.node, Method::DELETE, &format!("/api/v1/documents/{}", self.document), |request| request).await
        })
    }
}

/// Sends a change and prints the result for each document.
pub(super) async fn change(
    node: &Node,
    method: Method,
    path: &str,
    fill: impl FnOnce(RequestBuilder) -> RequestBuilder,
) -> anyhow::Result<()> {
    show_changes(node.send(method, path, fill).await?).await
}

/// Prints the response to a change.
///
/// # Errors
/// A node has not confirmed a block.
pub(super) async fn show_changes(answer: Response) -> anyhow::Result<()> {
    let DocumentChanges { changes, unconfirmed } = answer.json().await?;
    for ChangedDocument { document, revision, result, warnings } in changes {
        warnings.iter().for_each(|warning| {
            complain(format_args!("warning: {document}: {}", warning.trim_start_matches(&format!("{document}: "))))
        });
        let result = match result {
            DocumentResult::Created => "created",
            DocumentResult::Changed => "changed",
            DocumentResult::Unchanged => "unchanged",
            DocumentResult::Deleted => "deleted",
        };
        say(format_args!("{document} {result} (revision {revision})"));
    }
    ensure!(
        unconfirmed.is_empty(),
        "not confirmed by {}, which may act as before until it catches up. The change is in force on all other nodes",
        unconfirmed.join(", ")
    );
    Ok(())
}
