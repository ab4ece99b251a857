//! `flotilla apply`: compares documents with those in force, says what they remove, and applies them.

use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use flotilla_raft::DocumentName;
use reqwest::{Method, RequestBuilder, StatusCode};
use serde_json::json;
use similar::TextDiff;

use super::api::{self, Node};
use super::documents::{show_changes, text_at};
use super::output::{Format, complain, say, say_lines};
use super::stopped::{decides_on_pods, show_stopped};
use super::{confirm, input, retention};
use crate::api::documents::DocumentVersions;
use crate::documents::{Document, files, join, parse_stored, removals};
use crate::values::text;

/// Apply documents from files: all of them or none. They are settings, policies, signers, blocks, access
/// rules, retention rules with quotas, issuers and accounts.
///
/// Each replaces the whole document with its name; other documents do not change. In a terminal, the command asks before
/// it removes immutable tags, quotas, retention rules, access rules, or parts of an enforced policy, and before it
/// stops images that run in Kubernetes from starting again.
#[derive(Debug, clap::Args)]
pub(super) struct Apply {
    /// A YAML or JSON file, a directory of such files (without subdirectories), or - for standard input. `---`
    /// separates several documents in a file
    #[arg(short, long, value_name = "PATH")]
    file: PathBuf,

    /// Only check the documents, without contacting a node
    #[arg(long)]
    dry_run: bool,

    /// Show the differences to the documents in force. They are only applied if you confirm them, or with --yes
    #[arg(long, conflicts_with = "dry_run")]
    diff: bool,

    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,

    /// Only apply them if each document still has this revision
    #[arg(long, value_name = "REVISION", value_parser = input::revision)]
    if_match: Option<u64>,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

impl Apply {
    pub(super) fn run(self) -> anyhow::Result<()> {
        // The node checks them again, but only this check can name the file in its errors.
        let documents = match self.is_piped() {
            true => parse_stored(&text::read_stdin()?).context("standard input")?,
            false => files::read(&self.file)?,
        };
        ensure!(!documents.is_empty(), "there is no document on standard input");
        if !self.dry_run {
            return api::run(self.apply(documents));
        }
        if let Some(flaw) = documents.iter().find_map(|document| document.flaw.as_ref()) {
            bail!("{flaw}");
        }
        documents.iter().for_each(|document| say(format_args!("{} is valid", document.name)));
        self.format.report(&json!({ "valid": Vec::from_iter(documents.iter().map(|document| &document.name)) }))
    }

    fn is_piped(&self) -> bool {
        self.file.as_os_str() == "-"
    }

    async fn apply(&self, documents: Vec<Document>) -> anyhow::Result<()> {
        let (DocumentVersions { revision, versions }, _) = self.node.get("/api/v1/documents").await?;
        for document in &documents {
            if let Some(flaw) = &document.flaw {
                ensure!(self.was_in_force(document).await?, "{flaw}");
            }
        }
        let (mut is_asked, mut changes_retention, mut deciding) = (false, false, Vec::new());
        for Document { name, text, .. } in &documents {
            let old = match versions.iter().any(|version| version.document == *name) {
                true => Some(text_at(&self.node, name, revision).await?),
                false => None,
            };
            is_asked |= self.show(name, old.as_deref(), text);
            changes_retention |= old.as_ref() != Some(text) && name.kind() == "retention";
            if old.as_ref() != Some(text) && decides_on_pods(name) {
                deciding.push((name.clone(), text.clone()));
            }
        }
        is_asked |= show_stopped(&self.node, deciding).await;
        if is_asked && !self.yes {
            match confirm::ask("Apply this?", self.is_piped()).await? {
                Some(is_confirmed) => ensure!(is_confirmed, "Nothing was changed"),
                None if self.diff => {
                    complain("nothing was changed: add --yes to apply this");
                    return self.format.report(&json!({ "changes": [] }));
                }
                None => {}
            }
        }
        let body = join(documents.into_iter().map(|document| document.text));
        let fill = |request: RequestBuilder| match self.if_match {
            Some(revision) => request.body(body).header("if-match", format!("\"{revision}\"")),
            None => request.body(body).query(&[("unchanged_since", revision)]),
        };
        show_changes(self.node.send(Method::PUT, "/api/v1/documents", fill).await?, self.format).await?;
        if changes_retention {
            retention::warn_of_deletions(&self.node).await;
        }
        Ok(())
    }

    /// Prints what changes. Returns whether that should be confirmed.
    fn show(&self, name: &DocumentName, old: Option<&str>, new: &str) -> bool {
        if old == Some(new) {
            return false;
        }
        if self.diff {
            let diff = TextDiff::from_lines(old.unwrap_or_default(), new);
            say_lines(diff.unified_diff().header(&format!("{name} (in force)"), &format!("{name} (new)")));
        }
        let removals = old.map(|old| removals::between(old, new)).unwrap_or_default();
        for removal in &removals {
            complain(format_args!("{name}: this removes or replaces {}", removal.what));
        }
        self.diff || removals.iter().any(|removal| removal.is_protective)
    }

    async fn was_in_force(&self, document: &Document) -> anyhow::Result<bool> {
        let path = format!("/api/v1/documents/{}/history", document.name);
        let answer = self.node.open(Method::GET, &path, |request| request.timeout(api::PATIENCE)).await?;
        if answer.status() == StatusCode::NOT_FOUND {
            return Ok(false);
        }
        let DocumentVersions { versions, .. } = api::accepted(answer).await?.json().await?;
        for version in versions.iter().filter(|version| !version.deleted) {
            if document.repeats(&text_at(&self.node, &document.name, version.revision).await?) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
