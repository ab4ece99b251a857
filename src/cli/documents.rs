//! `flotilla get`, `history`, `rollback` and `delete`: documents of all kinds.

use std::process::ExitCode;

use anyhow::{bail, ensure};
use flotilla_raft::{DocumentKind, DocumentName};
use reqwest::header::{IF_MATCH, IF_NONE_MATCH};
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use serde_json::{Value, json};

use super::lockout::{self, PendingChange};
use super::options::Format;
use super::preview::{ShownPreview, tell_notes};
use super::stopped_images::{decides_on_pods, show_stopped, show_stopped_without};
use super::teams::{self, TeamOwner};
use super::{kinds, retention};
use crate::api::documents::{
    ChangedDocument, DocumentChanges, DocumentResult, DocumentRollback, DocumentVersions, ListedVersion,
};
use crate::api::follows::FollowList;
use crate::client::api::{self, Node};
use crate::client::documents::{reviving, tell_warnings, text_at};
use crate::documents::source::without_source;
use crate::documents::{join, removals, yaml};
use crate::terminal::output::{complain, say, say_document, say_empty, table, time};
use crate::terminal::{confirm, input};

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
/// For the access or retention document of a team that has none yet, this prints a skeleton.
///
/// Example: `flotilla get policy/production`
#[derive(Debug, clap::Args)]
pub(super) struct Get {
    /// What to print, such as settings, policies or policy/production; default: all documents
    #[arg(value_name = "KIND[/NAME]")]
    what: Option<String>,

    /// Print the documents that were active at this revision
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
/// Without --to, the document returns to its previous version. So a second rollback undoes the first one. In a terminal, the
/// command asks in the same cases as `flotilla apply`.
///
/// Example: `flotilla rollback policy/production --to 12`
#[derive(Debug, clap::Args)]
pub(super) struct Rollback {
    /// The document, such as settings, access, policy/production or user/alice
    #[arg(value_name = "KIND/NAME", value_parser = |text: &str| document("rollback", text))]
    document: DocumentName,

    /// Restore the version that was active at this revision; default: the previous version
    #[arg(long, value_name = "REVISION", value_parser = input::revision)]
    to: Option<u64>,

    /// Also apply passwords and tokens that have been revoked. Without this, they are left out with a warning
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
        api::run(self.print(what))
    }

    async fn print(&self, what: Option<&str>) -> anyhow::Result<()> {
        let mut texts = texts(&self.node, what, self.revision).await?;
        if what.is_some_and(|what| what.starts_with("issuer")) && !self.format.is_json() {
            super::access::tell_redirect_uris(&texts);
        }
        let name = what.filter(|what| what.contains('/')).and_then(|what| what.parse::<DocumentName>().ok());
        if texts.is_empty()
            && self.revision.is_none()
            && let Some(name) = &name
            && let Some(skeleton) = teams::skeleton(&self.node, name).await
        {
            complain(format_args!(
                "note: {name} does not exist yet. Add rules to this text, or use `flotilla edit {name}`"
            ));
            texts.push(skeleton);
        }
        if texts.is_empty()
            && let Some(owner) = TeamOwner::with_short_list(&self.node).await?
        {
            let reason = self.why_empty_for(&owner, what, name.as_ref()).await?;
            return say_empty(&json!({ "documents": [] }), self.format.is_json(), reason);
        }
        if texts.is_empty() {
            texts.extend(what.and_then(template));
        }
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

    /// As [`Self::why_empty`], for an owner who does not see all documents. `name` is set if `what` is a single one.
    async fn why_empty_for(
        &self,
        owner: &TeamOwner,
        what: Option<&str>,
        name: Option<&DocumentName>,
    ) -> anyhow::Result<String> {
        if let Some(name) = name {
            let at = self.revision.map_or_else(String::new, |revision| format!("?revision={revision}"));
            // The node's refusal says whose it is.
            self.node.send(Method::GET, &format!("/api/v1/documents/{name}{at}"), |request| request).await?;
        }
        let reason = self.why_empty(what)?;
        match self.revision {
            Some(_) => Ok(format!("in your teams, {reason}")),
            None => owner.absence(what.and_then(kinds::named)),
        }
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
        "settings" => "No settings have been applied: the defaults are active",
        "retention" => "No retention rules or quotas have been applied: no tag is deleted",
        "access" => {
            "No access rules have been applied: only administrators, and pods that Kubernetes roles allow, have access"
        }
        _ => return None,
    };
    Some(format!("# {meaning}.\nkind: {kind}"))
}

/// Gets the text of one document, of all documents of a kind, or of all documents: at a revision, or now. An owner
/// only gets those of their teams, and an error for a kind that teams do not have.
pub(super) async fn texts(node: &Node, what: Option<&str>, revision: Option<u64>) -> anyhow::Result<Vec<String>> {
    let texts = crate::client::documents::texts(node, what, revision).await?;
    if texts.is_empty()
        && let Some(kind) = what.and_then(kinds::named)
        && let Some(owner) = TeamOwner::with_short_list(node).await?
    {
        owner.check_kind(kind)?;
    }
    Ok(texts)
}

impl History {
    fn run(self) -> anyhow::Result<()> {
        api::run(self.print())
    }

    async fn print(self) -> anyhow::Result<()> {
        let path = self.document.map_or_else(String::new, |document| format!("/{document}/history"));
        let (mut found, _): (DocumentVersions, _) = self.node.get(&format!("/api/v1/documents{path}")).await?;
        if let Some(kind) = self.kind {
            found.versions.retain(|version| version.document.kind() == kind);
        }
        if found.versions.is_empty() {
            let reason = match TeamOwner::with_short_list(&self.node).await? {
                Some(owner) => owner.absence(self.kind)?,
                None => self.kind.map_or_else(|| NO_DOCUMENTS.to_owned(), kinds::absence),
            };
            return say_empty(&found, self.format.is_json(), reason);
        }
        found.versions.sort_by_key(|version| std::cmp::Reverse(version.revision));
        self.format.show(&found, |found| {
            let mut table = table(["document", "revision", "time", "actor", ""]).verdict(&[""]);
            for version in &found.versions {
                let deleted = if version.deleted { "deleted" } else { "" };
                let document = version.document.to_string();
                table.add_row([&document, &version.revision.to_string(), &version.time, &version.actor, deleted]);
            }
            table.trim_fmt()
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
            let mut preview = ShownPreview::default();
            let mut has_risk = false;
            let mut deciding = Vec::new();
            if let Some(text) = text {
                // A node accepts no source in the text of an owner.
                let bare = without_source(&text);
                preview =
                    ShownPreview::ask(&self.node, |request| reviving(request, self.revive_secrets).body(bare.clone()))
                        .await;
                has_risk = show_risks(&self.node, &self.document, Some(bare)).await;
                if decides_on_pods(&self.document) {
                    deciding.push((self.document.clone(), text));
                }
            }
            let stops = show_stopped(&self.node, deciding).await;
            if self.dry_run {
                say(format_args!("{} would be restored as it was at revision {to}", self.document));
                warn_of_copy(&self.node, &self.document).await?;
                return self.format.report(&json!({ "changes": [] }));
            }
            if (removes || has_risk || stops || preview.needs_confirmation()) && !self.yes {
                confirm::require("Restore it?", "Nothing was changed").await?;
            }
            let fill = |request: RequestBuilder| {
                let request = reviving(request.json(&DocumentRollback { revision: to }), self.revive_secrets);
                match condition {
                    Some((header, value)) => request.header(header, value),
                    None => request,
                }
            };
            show_changes_after(&preview, self.node.send(Method::POST, &path, fill).await?, self.format).await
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
            let current = self.node.open(Method::GET, &path, |request| request).await?;
            // No warning is about a document that does not exist. Other refusals are left to the deletion itself.
            if self.dry_run || current.status() == StatusCode::NOT_FOUND {
                api::accepted(current).await?;
            }
            if let Some(owner) = TeamOwner::of(&self.node).await? {
                owner.check_readable(&self.node, &self.document).await?;
            }
            let is_signer = self.document.kind() == DocumentKind::Signer;
            let policies = if is_signer { texts(&self.node, Some("policy"), None).await? } else { Vec::new() };
            let empty = format!("kind: {}", self.document.kind_text());
            let removes = show_removed_rules(&self.node, &self.document, &empty).await?;
            let fill = |request: RequestBuilder| request.query(&[("delete", self.document.as_str())]).body("[]");
            let preview = ShownPreview::ask(&self.node, fill).await;
            let is_cluster = self.document.kind() == DocumentKind::Cluster;
            if is_cluster {
                complain(format_args!(
                    "{}: without it, retention and eviction may delete what this cluster runs",
                    self.document
                ));
            }
            let has_risk = show_risks(&self.node, &self.document, None).await;
            let stops = show_stopped_without(&self.node, &self.document, &policies).await;
            if self.dry_run {
                say(format_args!("{} would be deleted", self.document));
                warn_of_copy(&self.node, &self.document).await?;
                return self.format.report(&json!({ "changes": [] }));
            }
            if (removes || is_cluster || has_risk || stops || preview.needs_confirmation()) && !self.yes {
                confirm::require("Delete it?", "Nothing was changed").await?;
            }
            show_changes_after(&preview, self.node.send(Method::DELETE, &path, |request| request).await?, self.format)
                .await
        })
    }
}

/// Prints what retention would delete if a document got this text or none, and warns if that locks out the account in use.
/// Returns whether either is the case, or may be.
async fn show_risks(node: &Node, name: &DocumentName, text: Option<String>) -> bool {
    let mut versions = Vec::new();
    // If there is no list, the change itself will fail.
    if lockout::matters(name)
        && let Ok((list, _)) = node.get::<DocumentVersions>("/api/v1/documents").await
    {
        versions = list.versions;
    }
    let all_names = Vec::from_iter(versions.iter().map(|version| &version.document));
    let mut deletes = false;
    if retention::depends_on(node, name, text.as_deref().unwrap_or_default(), &all_names).await {
        deletes = match &text {
            Some(text) => retention::show_deletions(node, vec![text.clone()], &[]).await,
            None => retention::show_deletions(node, Vec::new(), &[name]).await,
        };
    }
    let locks_out = lockout::warn(node, &[PendingChange { name: name.clone(), text }], &versions).await;
    deletes || locks_out
}

/// Says what a dry run cannot know: a site that follows another one refuses to change its copies of accounts and rules.
async fn warn_of_copy(node: &Node, name: &DocumentName) -> anyhow::Result<()> {
    if !name.is_mirrored() {
        return Ok(());
    }
    let follows = if TeamOwner::with_short_list(node).await?.is_some() {
        let (list, _): (FollowList, _) = node.get("/api/v1/follows").await?;
        !list.follows.is_empty()
    } else {
        let (DocumentVersions { versions, .. }, _) = node.get("/api/v1/documents").await?;
        versions.iter().any(|version| version.document.kind() == DocumentKind::Follow)
    };
    if follows {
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
    let response = node.open(Method::GET, &path, |request| request).await?;
    // There is no such document, or the change will get the same refusal.
    if response.status().is_client_error() {
        return Ok(false);
    }
    let mut removed = removals::between(name.kind(), &api::accepted(response).await?.text().await?, new);
    removed.retain(|removal| removal.is_protective);
    removed.iter().for_each(|removal| complain(format_args!("{name}: this removes {}", removal.what)));
    Ok(!removed.is_empty())
}

/// Prints the response to a change.
pub(super) async fn show_changes(answer: Response, format: Format) -> anyhow::Result<()> {
    show_changes_after(&ShownPreview::default(), answer, format).await
}

/// Prints the response to a change, without what its preview has said.
pub(super) async fn show_changes_after(preview: &ShownPreview, answer: Response, format: Format) -> anyhow::Result<()> {
    let mut changes: DocumentChanges = answer.json().await?;
    format.report(&changes)?;
    preview.remove_from(&mut changes.changes);
    tell_changes(&changes)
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
        tell_notes(change);
    }
    for replica in unconfirmed_followers {
        complain(format_args!(
            "warning: not confirmed by the replica {}, which last asked at {}. It acts as before until it catches up",
            replica.name(),
            time(&replica.last_contact)
        ));
    }
    ensure!(
        unconfirmed.is_empty(),
        "not confirmed by {}, which may act as before until it catches up. The change is applied on all other nodes",
        unconfirmed.join(", ")
    );
    Ok(())
}
