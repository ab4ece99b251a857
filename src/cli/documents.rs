//! `flotilla get`, `history`, `rollback` and `delete`: documents of all kinds.

use std::process::ExitCode;

use anyhow::{bail, ensure};
use flotilla_raft::second_site::is_account_document;
use flotilla_raft::{DocumentKind, DocumentName};
use reqwest::header::{IF_MATCH, IF_NONE_MATCH};
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use serde_json::{Value, json};

use super::api::{self, Node};
use super::output::{Format, complain, say, say_document, say_empty, table, time};
use super::retention::show_deletions;
use super::stopped_images::{decides_on_pods, show_stopped, show_stopped_without};
use super::{confirm, input, kinds};
use crate::api::documents::{
    ChangedDocument, DocumentChanges, DocumentResult, DocumentRollback, DocumentVersions, ListedVersion,
};
use crate::documents::source::without_source;
use crate::documents::{join, removals, yaml};

const NO_DOCUMENTS: &str = "there are no documents: add one with `flotilla apply -f FILE` or `flotilla edit KIND/NAME`";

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
///
/// Example: `flotilla get policy/production`
#[derive(Debug, clap::Args)]
pub(super) struct Get {
    /// What to print, such as settings, policies or policy/production; default: all documents
    #[arg(value_name = "KIND[/NAME]")]
    what: Option<String>,

    /// Print the documents that were in force at this revision
    #[arg(long, value_name = "REVISION", value_parser = input::revision)]
    revision: Option<u64>,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

/// List the versions of a document, newest first. Without a name, list all current documents.
///
/// Example: `flotilla history policy/production`
#[derive(Debug, clap::Args)]
pub(super) struct History {
    /// The document, such as settings, access, policy/production or user/alice
    #[arg(value_name = "KIND/NAME", value_parser = |text: &str| document("history", text))]
    document: Option<DocumentName>,

    /// Only list the current documents of this kind, as `flotilla signer list` does
    #[arg(long, value_name = "KIND", value_parser = kinds::kind, conflicts_with = "document")]
    kind: Option<DocumentKind>,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

/// Restore an earlier version of a document.
///
/// Without --to, the document returns to its previous version. So a second rollback undoes the first one.
///
/// Example: `flotilla rollback policy/production --to 12`
#[derive(Debug, clap::Args)]
pub(super) struct Rollback {
    /// The document, such as settings, access, policy/production or user/alice
    #[arg(value_name = "KIND/NAME", value_parser = |text: &str| document("rollback", text))]
    document: DocumentName,

    /// Restore the version that was in force at this revision; default: the previous version
    #[arg(long, value_name = "REVISION", value_parser = input::revision)]
    to: Option<u64>,

    /// Also apply passwords and tokens that have ended. Without this, they are left out with a warning
    #[arg(long)]
    revive_secrets: bool,

    /// Do not ask, even if rules disappear or images that are in use could not start again
    #[arg(short, long)]
    yes: bool,

    /// Only show which rules would disappear, and which images would be deleted or stopped
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

/// Delete a document, such as a policy or a user. Deleted settings return to their defaults.
///
/// In a terminal, the command asks in the same cases as `flotilla apply`.
///
/// Example: `flotilla delete hook/chat`
#[derive(Debug, clap::Args)]
pub(super) struct Delete {
    /// The document, such as settings, access, policy/production or user/alice
    #[arg(value_name = "KIND/NAME", value_parser = |text: &str| document("delete", text))]
    document: DocumentName,

    /// Do not ask, even if rules disappear or images that are in use could not start again
    #[arg(short, long)]
    yes: bool,

    /// Only show which rules would disappear, and which images would be deleted or stopped
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

/// Parses the argument of a command that `flotilla tag` has as well.
fn document(command: &str, text: &str) -> Result<DocumentName, String> {
    if command == "delete" && text.contains('@') {
        return Err("this is an image: use `flotilla tag delete REPOSITORY@DIGEST`".to_owned());
    }
    if text.contains(':') {
        return Err(format!("this is a tag: use `flotilla tag {command} REPOSITORY:TAG`"));
    }
    kinds::document(text)
}

impl Get {
    fn run(self) -> anyhow::Result<()> {
        let what = self.what.as_deref().map(|what| kinds::singular(what.trim_end_matches('/')));
        let what = what.as_deref();
        let texts = api::run(texts(&self.node, what, self.revision))?;
        if what.is_some_and(|what| what.starts_with("issuer")) && !self.format.is_json() {
            super::access::tell_redirect_uris(&texts);
        }
        let texts = if texts.is_empty() { Vec::from_iter(what.and_then(template)) } else { texts };
        if texts.is_empty() {
            return say_empty(&json!({ "documents": [] }), self.format.is_json(), self.why_empty(what)?);
        }
        if self.format.is_json() {
            let documents = texts.iter().map(|text| json!({ "content": yaml::<Value>(text).ok(), "text": text }));
            return self.format.report(&json!({ "documents": Vec::from_iter(documents) }));
        }
        say_document(join(texts).trim_end());
        Ok(())
    }

    /// Why a list is empty. Fails if `what` is a single document, or no kind.
    fn why_empty(&self, what: Option<&str>) -> anyhow::Result<String> {
        let kind = what.and_then(kinds::named);
        if let (Some(what), None) = (what, kind) {
            match kinds::similar(what) {
                Some(meant) => bail!("there is no document {what}; did you mean the kind `{meant}`?"),
                None => bail!("there is no document {what}; `flotilla history` lists all"),
            }
        }
        Ok(match (kind, self.revision) {
            (Some(kind), Some(revision)) => format!("there were no {} at revision {revision}", kinds::noun(kind)),
            (Some(kind), None) => kinds::absence(kind),
            (None, Some(revision)) => format!("there were no documents at revision {revision}"),
            (None, None) => NO_DOCUMENTS.to_owned(),
        })
    }
}

/// What is in force without a document, for the kinds that have only one.
fn template(what: &str) -> Option<String> {
    let kind = what.trim_end_matches("/default");
    let meaning = match kind {
        "settings" => "No settings have been applied: the defaults are in force",
        "retention" => "No retention rules or quotas have been applied: no tag is deleted",
        "access" => "No access rules have been applied: only administrators have access",
        _ => return None,
    };
    Some(format!("# {meaning}.\nkind: {kind}"))
}

/// Gets the text of one document, of all documents of a kind, or of all documents: at a revision, or now.
pub(super) async fn texts(node: &Node, what: Option<&str>, revision: Option<u64>) -> anyhow::Result<Vec<String>> {
    let at = revision.map_or_else(String::new, |revision| format!("?revision={revision}"));
    let (DocumentVersions { revision, versions }, _) = node.get(&format!("/api/v1/documents{at}")).await?;
    let mut texts = Vec::new();
    for document in versions.into_iter().map(|version| version.document) {
        if what.is_none_or(|what| what == document.kind_text() || what == document.as_str()) {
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
        let (mut found, _): (DocumentVersions, _) = api::run(self.node.get(&format!("/api/v1/documents{path}")))?;
        if let Some(kind) = self.kind {
            found.versions.retain(|version| version.document.kind() == kind);
        }
        if found.versions.is_empty() {
            let reason = self.kind.map_or_else(|| NO_DOCUMENTS.to_owned(), kinds::absence);
            return say_empty(&found, self.format.is_json(), reason);
        }
        found.versions.sort_by_key(|version| std::cmp::Reverse(version.revision));
        self.format.show(&found, |found| {
            let mut table = table(["document", "revision", "time", "actor", ""]);
            for version in &found.versions {
                let deleted = if version.deleted { "deleted" } else { "" };
                let document = version.document.to_string();
                table.add_row([&document, &version.revision.to_string(), &version.time, &version.actor, deleted]);
            }
            table.to_string()
        })
    }
}

impl Rollback {
    fn run(self) -> anyhow::Result<()> {
        let path = format!("/api/v1/documents/{}/rollback", self.document);
        api::run(async {
            let mut condition = None;
            let to = match self.to {
                Some(to) => to,
                None => {
                    let (current, previous) = self.current_and_previous().await?;
                    if !self.dry_run {
                        complain(format_args!(
                            "note: the previous version of {} is that of revision {}",
                            self.document, previous.revision
                        ));
                    }
                    // After a change in the meantime, another version would be the previous one.
                    condition = Some(if current.deleted {
                        (IF_NONE_MATCH, "*".to_owned())
                    } else {
                        (IF_MATCH, format!("\"{}\"", current.revision))
                    });
                    previous.revision
                }
            };
            let text = match text_at(&self.node, &self.document, to).await {
                Err(error) if self.dry_run => return Err(error.context(format!("at revision {to}"))),
                // If there was no such version, the request below says so.
                found => found.ok(),
            };
            let removes = match &text {
                Some(text) => show_removed_rules(&self.node, &self.document, text).await?,
                None => false,
            };
            let mut rules = Vec::new();
            let mut deciding = Vec::new();
            if let Some(text) = text {
                if self.document.kind() == DocumentKind::Retention {
                    rules.push(text.clone());
                }
                if decides_on_pods(&self.document) {
                    deciding.push((self.document.clone(), text));
                }
            }
            let deletes = show_deletions(&self.node, rules, &[]).await;
            let stops = show_stopped(&self.node, deciding).await;
            if self.dry_run {
                say(format_args!("{} would be restored as it was at revision {to}", self.document));
                warn_of_copy(&self.node, &self.document).await?;
                return self.format.report(&json!({ "changes": [] }));
            }
            if (removes || deletes || stops) && !self.yes {
                ensure!(confirm::ask("Restore it?", false).await? != Some(false), "Nothing was changed");
            }
            let fill = |request: RequestBuilder| {
                let request = reviving(request.json(&DocumentRollback { revision: to }), self.revive_secrets);
                match condition {
                    Some((header, value)) => request.header(header, value),
                    None => request,
                }
            };
            show_changes(self.node.send(Method::POST, &path, fill).await?, self.format).await
        })
    }

    /// The newest version, which may be a deletion, and the last one that differs from it in more than the comments about its
    /// source. Fails if that one has no text to restore.
    async fn current_and_previous(&self) -> anyhow::Result<(ListedVersion, ListedVersion)> {
        let name = &self.document;
        let (DocumentVersions { versions, .. }, _) =
            self.node.get(&format!("/api/v1/documents/{name}/history")).await?;
        let mut versions = versions.into_iter();
        let Some(current) = versions.next() else { bail!("{name} has no earlier version") };
        let mut current_text = String::new();
        if !current.deleted {
            current_text = without_source(&text_at(&self.node, name, current.revision).await?);
        }
        for previous in versions {
            ensure!(
                !previous.deleted,
                "{name} did not exist before its last change: choose a revision from `flotilla history {name}` with --to"
            );
            let text = without_source(&text_at(&self.node, name, previous.revision).await?);
            if text.trim_end() != current_text.trim_end() {
                return Ok((current, previous));
            }
        }
        bail!("{name} has no earlier version that differs from the current one")
    }
}

impl Delete {
    fn run(self) -> anyhow::Result<()> {
        api::run(async {
            let path = format!("/api/v1/documents/{}", self.document);
            let current = self.node.open(Method::GET, &path, |request| request.timeout(api::RETRY_TIMEOUT)).await?;
            // No warning is about a document that does not exist. Other refusals are left to the deletion itself.
            if self.dry_run || current.status() == StatusCode::NOT_FOUND {
                api::accepted(current).await?;
            }
            let is_signer = self.document.kind() == DocumentKind::Signer;
            let policies = if is_signer { texts(&self.node, Some("policy"), None).await? } else { Vec::new() };
            let empty = format!("kind: {}", self.document.kind_text());
            let removes = show_removed_rules(&self.node, &self.document, &empty).await?;
            let mut rules = Vec::new();
            if self.document.kind() == DocumentKind::Retention {
                rules.push(&self.document);
            }
            let is_cluster = self.document.kind() == DocumentKind::Cluster;
            if is_cluster {
                complain(format_args!(
                    "{}: without it, retention and eviction may delete what this cluster runs",
                    self.document
                ));
            }
            let deletes = show_deletions(&self.node, Vec::new(), &rules).await;
            let stops = show_stopped_without(&self.node, &self.document, &policies).await;
            if self.dry_run {
                say(format_args!("{} would be deleted", self.document));
                warn_of_copy(&self.node, &self.document).await?;
                return self.format.report(&json!({ "changes": [] }));
            }
            if (removes || is_cluster || deletes || stops) && !self.yes {
                ensure!(confirm::ask("Delete it?", false).await? != Some(false), "Nothing was changed");
            }
            show_changes(self.node.send(Method::DELETE, &path, |request| request).await?, self.format).await
        })
    }
}

/// Says what a dry run cannot know: a site that follows another one refuses to change its copies of accounts and rules.
async fn warn_of_copy(node: &Node, name: &DocumentName) -> anyhow::Result<()> {
    if !is_account_document(name) {
        return Ok(());
    }
    let (DocumentVersions { versions, .. }, _) = node.get("/api/v1/documents").await?;
    if versions.iter().any(|version| version.document.kind() == DocumentKind::Follow) {
        complain(format_args!(
            "note: a dry run does not check whether {name} is a copy from a site that this one follows. A copy stays as it \
             is: change it at that site"
        ));
    }
    Ok(())
}

/// Prints the rules that would disappear if a document got this text. Returns whether there are any.
async fn show_removed_rules(node: &Node, name: &DocumentName, new: &str) -> anyhow::Result<bool> {
    let path = format!("/api/v1/documents/{name}");
    let response = node.open(Method::GET, &path, |request| request.timeout(api::RETRY_TIMEOUT)).await?;
    // There is no such document, or the change will get the same refusal.
    if response.status().is_client_error() {
        return Ok(false);
    }
    let mut removed = removals::between(&api::accepted(response).await?.text().await?, new);
    removed.retain(|removal| removal.is_protective);
    removed.iter().for_each(|removal| complain(format_args!("{name}: this removes {}", removal.what)));
    Ok(!removed.is_empty())
}

/// Adds the option `--revive-secrets` to a request that applies documents, if it was given.
pub(super) fn reviving(request: RequestBuilder, revive_secrets: bool) -> RequestBuilder {
    if revive_secrets { request.query(&[("revive_secrets", "true")]) } else { request }
}

/// Prints the response to a change.
pub(super) async fn show_changes(answer: Response, format: Format) -> anyhow::Result<()> {
    let changes = answer.json().await?;
    format.report(&changes)?;
    tell_changes(&changes)
}

/// Prints the warnings about a document.
pub(super) fn tell_warnings(ChangedDocument { document, warnings, .. }: &ChangedDocument) {
    for warning in warnings {
        complain(format_args!("warning: {document}: {}", warning.trim_start_matches(&format!("{document}: "))));
    }
}

/// Prints changes for people.
pub(super) fn tell_changes(
    DocumentChanges { changes, unconfirmed, unconfirmed_followers }: &DocumentChanges,
) -> anyhow::Result<()> {
    for change @ ChangedDocument { document, revision, result, .. } in changes {
        tell_warnings(change);
        let result = match result {
            DocumentResult::Created => "created",
            DocumentResult::Changed => "changed",
            DocumentResult::Unchanged => "unchanged",
            DocumentResult::Deleted => "deleted",
            DocumentResult::Skipped => "skipped",
        };
        say(format_args!("{document} {result} (revision {revision})"));
        for note in &change.notes {
            complain(format_args!("note: {document}: {note}"));
        }
    }
    for follower in unconfirmed_followers {
        complain(format_args!(
            "warning: not confirmed by the follower {}, which last asked at {}. It acts as before until it catches up",
            follower.name(),
            time(&follower.last_contact)
        ));
    }
    ensure!(
        unconfirmed.is_empty(),
        "not confirmed by {}, which may act as before until it catches up. The change is in force on all other nodes",
        unconfirmed.join(", ")
    );
    Ok(())
}
