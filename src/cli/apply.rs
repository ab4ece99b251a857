//! `flotilla apply`: compares documents with those in force, says what they remove, and applies them.

mod checkout;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use flotilla_raft::{DocumentKind, DocumentName};
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use serde_json::json;
use similar::TextDiff;

use super::documents::{show_changes, show_changes_after};
use super::lockout::{self, PendingChange, rollback_command};
use super::options::Format;
use super::preview::{ShownPreview, skipped_retention};
use super::retention;
use super::stopped_images::{decides_on_pods, show_stopped, show_stopped_without};
use super::teams::{self, TeamOwner};
use crate::api::documents::{ChangedDocument, DocumentChanges, DocumentResult, DocumentVersions, ListedVersion};
use crate::api::secret_files::SecretFiles;
use crate::api::status::ClusterStatus;
use crate::client::api::{self, NoAnswer, Node};
use crate::client::documents::{reviving, tell_warnings, text_at, texts_at};
use crate::documents::account::is_account;
use crate::documents::source::{DocumentSource, has_source, is_empty_list, source_in, without_source};
use crate::documents::{Document, combined, files, join, parse_stored, removals};
use crate::events::hooks::receiver_warnings;
use crate::terminal::output::{complain, say, say_lines};
use crate::terminal::{confirm, input};
use crate::values::text::first_of;
use checkout::FilesPlace;

/// The most documents that one line names.
const LISTED_MAX: usize = 20;

/// Apply documents from files: all of them or none. They are settings, policies, signers, blocks, access
/// rules, retention rules with quotas, issuers, accounts, hooks, and other clusters and sites.
///
/// Each replaces the whole document with its name; other documents only change with --prune. The command asks before
/// it removes immutable tags, quotas, retention rules, access rules, or parts of an enforced policy, before it
/// stops images that run in Kubernetes from starting again, before it applies retention rules that delete something, before it
/// replaces what an owner wrote, and before it locks out the account in use.
/// The owners of a team can apply its access rules, retention rules and robots.
///
/// Example: `flotilla apply -f settings.yaml --diff`
#[derive(Debug, Default, clap::Args)]
pub(super) struct Apply {
    /// A YAML or JSON file, a directory of such files (without subdirectories), or - for standard input. `---`
    /// separates several documents in a file. May be repeated
    #[arg(short, long, value_name = "PATH", required_unless_present = "config_map")]
    file: Vec<PathBuf>,

    /// Always refused: what a shell makes of `-f *.yaml`, or a path without --file
    #[arg(id = "stray", value_name = "PATH", hide = true, value_parser = stray_path)]
    _stray: Vec<String>,

    /// Instead of files: let the nodes apply the documents of the Helm chart now, which reverts drift (changes by hand)
    #[arg(long, conflicts_with_all = ["file", "dry_run", "diff", "if_match", "prune", "revive_secrets"])]
    config_map: bool,

    /// With --config-map: change nothing if the nodes have applied these documents before
    #[arg(long, requires = "config_map", conflicts_with = "file")]
    if_changed: bool,

    /// Only check the documents, without contacting a node. With --diff: only show the differences
    #[arg(long)]
    dry_run: bool,

    /// Show the differences to the active documents. They are only applied if you confirm them, or with --yes
    #[arg(long)]
    diff: bool,

    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,

    /// Only apply them if each document still has this revision
    #[arg(long, value_name = "REVISION", value_parser = input::revision)]
    if_match: Option<u64>,

    /// Also delete what an earlier run with --prune applied from the same source, and is no longer there. Blocks stay. A file
    /// with `[]` deletes everything from the source
    #[arg(long, conflicts_with = "if_match")]
    prune: bool,

    /// A name for the source of the documents, for --prune. Each pipeline needs its own; default: the absolute path of --file
    #[arg(long, value_name = "NAME", requires = "prune")]
    source: Option<String>,

    /// Let --prune delete the default settings, access rules or retention rules, or what may belong to another pipeline
    #[arg(long, requires = "prune")]
    force_prune: bool,

    /// Also apply passwords and tokens that have been revoked. Without this, they are left out with a warning
    #[arg(long, conflicts_with = "prune")]
    revive_secrets: bool,

    /// Keep trying for this long while no node answers, the cluster has no quorum, or, without --prune, an upgrade is not complete
    #[arg(long, value_name = "DURATION", value_parser = input::duration)]
    wait: Option<Duration>,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

/// Where the documents of a run with `--prune` come from.
struct PruneSource {
    name: String,
    place: FilesPlace,
}

/// What a node is asked to do with the documents of a source.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SyncStep {
    Plan,
    /// Plan as if `--force-prune` were set.
    PlanForced,
    Apply,
}

/// What a run with `--prune` would do.
#[derive(Default)]
struct PrunePlan {
    changes: Vec<ChangedDocument>,
    /// Why it needs `--force-prune`.
    refusal: Option<anyhow::Error>,
}

impl Apply {
    /// Applies a file if its documents still have this revision; 0 if they must not exist.
    pub(super) fn of_file(file: PathBuf, revision: u64, yes: bool, node: Node) -> Self {
        Self { file: vec![file], if_match: Some(revision), yes, node, ..Self::default() }
    }

    pub(super) fn run(self) -> anyhow::Result<()> {
        let Some(file) = self.file.first() else {
            return api::run(self.in_time(async || self.apply_config_map().await));
        };
        // The node checks them again, but only this check can name the file in its errors.
        let documents = self.read_all()?;
        let source = self.prune.then(|| self.source(file)).transpose()?;
        if self.diff || !self.dry_run {
            return api::run(self.in_time(async || self.apply(&documents, source.as_ref()).await));
        }
        if let Some(flaw) = documents.iter().find_map(|document| document.flaw.as_ref()) {
            bail!("{flaw}");
        }
        for document in &documents {
            for named in document.references.files.iter().filter(|named| named.may_be_secret()) {
                ensure!(!named.is_known_token(), "{}: {}", document.name, named.secret_refusal());
                // Only a node can tell whether there is a file with such a name.
                complain(format_args!("warning: {}: {}", document.name, named.secret_refusal()));
            }
            for warning in document.warnings.iter().chain(&receiver_warnings(document, None)) {
                complain(format_args!("warning: {}: {warning}", document.name));
            }
        }
        documents.iter().for_each(|document| say(format_args!("{} is valid", document.name)));
        complain(
            "note: nothing was applied, because --dry-run only checks the files; add --diff to see what they would change",
        );
        self.format.report(&json!({ "valid": Vec::from_iter(documents.iter().map(|document| &document.name)) }))
    }

    fn is_piped(&self) -> bool {
        self.file.iter().any(|file| file.as_os_str() == "-")
    }

    fn read_all(&self) -> anyhow::Result<Vec<Document>> {
        let mut documents = Vec::new();
        for file in &self.file {
            documents.extend(self.read(file)?);
        }
        Ok(combined(documents)?)
    }

    fn read(&self, file: &Path) -> anyhow::Result<Vec<Document>> {
        if file.as_os_str() != "-" {
            check_exists(file)?;
            let is_none = self.prune && files::declares_none(file)?;
            for warning in files::warnings(file)? {
                complain(format_args!("warning: {warning}"));
            }
            match files::check_nothing_is_left_out(file) {
                Err(error) if self.prune => {
                    return Err(error.context("--prune might delete documents that it has not read"));
                }
                Err(error) => complain(format_args!("warning: some files are left out: {error:#}")),
                Ok(()) => {}
            }
            return if is_none { Ok(Vec::new()) } else { files::read(file) };
        }
        let text = input::read_stdin()?;
        if self.prune && is_empty_list(&text) {
            return Ok(Vec::new());
        }
        let documents = parse_stored(&text).context("standard input")?;
        ensure!(
            !documents.is_empty(),
            "there is no document on standard input: check that the command before the pipe has succeeded"
        );
        Ok(documents)
    }

    fn source(&self, file: &Path) -> anyhow::Result<PruneSource> {
        // With one -f forgotten, its documents would be deleted.
        ensure!(self.file.len() == 1, "--prune takes only one -f: put all documents into one directory");
        let name = match &self.source {
            Some(name) => name.clone(),
            None if self.is_piped() => bail!("--prune needs --source NAME for documents on standard input"),
            // Not through links: those of a ConfigMap lead to another directory after each change.
            None => PathBuf::from_iter(std::path::absolute(file)?.components()).display().to_string(),
        };
        // This removes a login, so that no message repeats it.
        let source = DocumentSource::new(&name).map_err(|reason| anyhow::anyhow!("--source: {reason}"))?;
        let place = if self.is_piped() { FilesPlace::default() } else { FilesPlace::of(file) };
        Ok(PruneSource { name: source.name().to_owned(), place })
    }

    /// Repeats an attempt for as long as `--wait` allows.
    async fn in_time(&self, attempt: impl AsyncFn() -> anyhow::Result<()>) -> anyhow::Result<()> {
        let began = Instant::now();
        let mut last = String::new();
        loop {
            match attempt().await {
                Err(error) if error.is::<NoAnswer>() && self.wait.is_some_and(|wait| began.elapsed() < wait) => {
                    let reason = format!("{error:#}");
                    if reason != last {
                        complain(format_args!("{reason}; trying again"));
                    }
                    last = reason;
                    tokio::time::sleep(api::PAUSE).await;
                }
                result => return result,
            }
        }
    }

    async fn apply_config_map(&self) -> anyhow::Result<()> {
        let fill = |request: RequestBuilder| request.query(&[("if_changed", self.if_changed)]);
        // Asked first, because the node that refuses may be replaced right afterwards.
        let is_mixed = self.has_nodes_of_another_release().await;
        let response = self.node.open(Method::POST, "/api/v1/documents/config-map", fill).await?;
        let may_be_too_new = is_mixed && response.status() == StatusCode::BAD_REQUEST;
        let response = match api::accepted(response).await {
            Err(error) if may_be_too_new => {
                bail!(NoAnswer(format!("{error:#}. Some nodes run another release, which may not know all fields")))
            }
            response => response?,
        };
        show_changes(response, self.format).await?;
        if self.if_changed {
            complain("documents that the nodes have already applied are listed as unchanged: see `flotilla history`");
        }
        Ok(())
    }

    /// Whether a node is known to run another release than this program.
    async fn has_nodes_of_another_release(&self) -> bool {
        let Ok((ClusterStatus { nodes, .. }, _)) = self.node.get("/api/v1/cluster").await else { return false };
        nodes.iter().any(|node| node.version.as_deref().is_some_and(|version| version != env!("CARGO_PKG_VERSION")))
    }

    async fn apply(&self, documents: &[Document], source: Option<&PruneSource>) -> anyhow::Result<()> {
        let (DocumentVersions { revision, versions }, _) = self.node.get("/api/v1/documents").await?;
        let owner = TeamOwner::of(&self.node).await?;
        let in_force = BTreeSet::from_iter(versions.iter().map(|version| &version.document));
        for document in documents {
            if let Some(owner) = &owner
                && !in_force.contains(&document.name)
            {
                owner.check_readable(&self.node, &document.name).await?;
            }
            if let Some(flaw) = &document.flaw {
                ensure!(self.was_in_force(document).await?, "{flaw}");
            }
            self.check_no_secret(document).await?;
        }

        let mut is_asked = false;
        let mut deciding = Vec::new();
        let mut new_rules = Vec::new();
        let mut deleted_rules = Vec::new();
        let mut pending = Vec::new();
        let all_names = versions.iter().map(|it| &it.document).chain(documents.iter().map(|it| &it.name));
        let all_names = Vec::from_iter(all_names);
        let body =
            if documents.is_empty() { "[]".to_owned() } else { join(documents.iter().map(|it| it.text.clone())) };
        let PrunePlan { changes: mut planned, refusal } = match source {
            Some(source) => self.plan(source, &body, revision).await?,
            None => PrunePlan::default(),
        };
        for name in planned.iter().filter(|it| it.result == DocumentResult::Deleted).map(|it| &it.document) {
            tell_deletion(name, &versions);
            pending.push(PendingChange { name: name.clone(), text: None });
            show_stopped_without(&self.node, name, &[]).await;
            is_asked = true;
            if retention::depends_on(&self.node, name, "", &all_names).await {
                deleted_rules.push(name);
            }
        }
        let existing = documents.iter().map(|document| &document.name).filter(|name| in_force.contains(name));
        let mut stored_texts = BTreeMap::from_iter(texts_at(&self.node, existing.cloned().collect(), revision).await?);
        let may_be_replica = in_force.iter().any(|name| name.kind() == DocumentKind::Follow);
        let skipped =
            if may_be_replica && source.is_none() { skipped_retention(&self.node, &body).await } else { Vec::new() };
        for Document { name, text: declared, .. } in documents.iter().filter(|it| !skipped.contains(&it.name)) {
            let plan = planned.iter().find(|change| change.document == *name);
            let text = match plan {
                Some(ChangedDocument { result: DocumentResult::Skipped, .. }) => continue,
                Some(ChangedDocument { text: Some(instead), .. }) => &without_source(instead),
                _ => &without_source(declared),
            };
            let stored = stored_texts.remove(name);
            let old = stored.as_deref().map(without_source);
            let differs =
                plan.map_or(stored.as_ref() != Some(declared), |plan| plan.result != DocumentResult::Unchanged);
            // An auditor may look at the differences of any document.
            if differs && owner.as_ref().is_some_and(|owner| !(self.diff && owner.may_audit)) {
                teams::check_no_source(name, stored.as_deref().unwrap_or_default())?;
            }
            if self.diff && differs && old.as_ref() == Some(text) {
                tell_new_source(name, stored.as_deref(), source);
                is_asked = true;
            }
            is_asked |= self.show(name, old.as_deref(), text, owner.is_some());
            let is_changed = old.as_ref() != Some(text);
            if differs {
                pending.push(PendingChange { name: name.clone(), text: Some(text.clone()) });
                self.warn_of_source(name, stored.as_deref(), is_changed);
            }
            if is_changed && retention::depends_on(&self.node, name, text, &all_names).await {
                new_rules.push(text.clone());
            }
            if is_changed && decides_on_pods(name) {
                deciding.push((name.clone(), text.clone()));
            }
        }

        let preview =
            if source.is_some() || pending.is_empty() { ShownPreview::of(&planned) } else { self.preview(&body).await };
        is_asked |= preview.needs_confirmation();
        is_asked |= show_stopped(&self.node, deciding).await;
        let changes_retention = !new_rules.is_empty() || !deleted_rules.is_empty();
        is_asked |= retention::show_deletions(&self.node, new_rules, &deleted_rules).await;
        is_asked |= lockout::warn(&self.node, &pending, &versions).await;
        self.tell_kept(documents, &versions);
        if let Some(refusal) = refusal {
            return Err(refusal);
        }
        if self.dry_run {
            preview.remove_from(&mut planned);
            planned.iter().for_each(tell_warnings);
            if !pending.is_empty() {
                let names = Vec::from_iter(pending.into_iter().map(|change| change.name));
                say(format_args!("NOT applied: {}", first_of(&names, LISTED_MAX)));
            }
            complain("note: nothing was applied, because of --dry-run");
            return self.format.report(&json!({ "changes": [] }));
        }
        if is_asked && !self.yes {
            self.confirm().await?;
        }

        let fill = |request: RequestBuilder| match self.if_match {
            Some(revision) => request.body(body.clone()).header("if-match", format!("\"{revision}\"")),
            None => request.body(body.clone()).query(&[("unchanged_since", revision)]),
        };
        let response = match source {
            Some(source) => self.sync(source, &body, revision, SyncStep::Apply).await?,
            None => {
                let fill = |request: RequestBuilder| reviving(fill(request), self.revive_secrets);
                self.node.send(Method::PUT, "/api/v1/documents", fill).await?
            }
        };
        show_changes_after(&preview, response, self.format).await?;
        if changes_retention {
            retention::warn_of_deletions(&self.node).await;
        }
        Ok(())
    }

    async fn confirm(&self) -> anyhow::Result<()> {
        const QUESTION: &str = "Apply this?";
        const UNCHANGED: &str = "Nothing was changed";
        if self.is_piped() {
            confirm::require_after_pipe(QUESTION, UNCHANGED).await
        } else {
            confirm::require(QUESTION, UNCHANGED).await
        }
    }

    async fn preview(&self, body: &str) -> ShownPreview {
        let fill = |request| {
            reviving(request, self.revive_secrets).query(&[("edit", self.if_match.is_some())]).body(body.to_owned())
        };
        ShownPreview::ask(&self.node, fill).await
    }

    async fn plan(&self, source: &PruneSource, body: &str, revision: u64) -> anyhow::Result<PrunePlan> {
        let mut refusal = None;
        let response = match self.sync(source, body, revision, SyncStep::Plan).await {
            Ok(response) => response,
            // The differences help to decide whether --force-prune is right.
            Err(error) if self.diff && !self.force_prune && !error.is::<NoAnswer>() => {
                let Ok(response) = self.sync(source, body, revision, SyncStep::PlanForced).await else {
                    return Err(error);
                };
                refusal = Some(error);
                response
            }
            Err(error) => return Err(error),
        };
        let DocumentChanges { changes, .. } = response.json().await?;
        Ok(PrunePlan { changes, refusal })
    }

    async fn sync(&self, source: &PruneSource, body: &str, revision: u64, step: SyncStep) -> anyhow::Result<Response> {
        let mut query = vec![
            ("source", source.name.clone()),
            ("unchanged_since", revision.to_string()),
            ("dry_run", (step != SyncStep::Apply).to_string()),
            ("force", (self.force_prune || step == SyncStep::PlanForced).to_string()),
        ];
        if let Some(repository) = &source.place.repository {
            query.push(("repository", repository.clone()));
        }
        if let Some(path) = &source.place.path {
            query.push(("path", path.clone()));
        }
        let fill = |request: RequestBuilder| request.body(body.to_owned()).query(&query);
        self.node.send(Method::POST, "/api/v1/documents/sync", fill).await
    }

    /// Prints what changes. Returns whether that should be confirmed.
    fn show(&self, name: &DocumentName, old: Option<&str>, new: &str, is_owner: bool) -> bool {
        if old == Some(new) {
            return false;
        }
        if self.diff {
            let (old, new) = removals::without_secrets(old.unwrap_or_default(), new);
            let diff = TextDiff::from_lines(old.as_str(), new.as_str());
            say_lines(diff.unified_diff().header(&format!("{name} (active)"), &format!("{name} (new)")));
        }
        let removals = match old {
            // Applying revocations only adds to them.
            Some(old) if name.kind() != DocumentKind::Revocations => removals::between(name.kind(), old, new),
            _ => Vec::new(),
        };
        for removal in &removals {
            complain(format_args!("{name}: this removes or replaces {}", removal.what));
        }
        // Only the node knows what has ended. With --prune, its plan has shown that already. An owner is refused instead.
        let may_leave_out = is_account(name) && !self.prune && !self.revive_secrets && !is_owner;
        if may_leave_out && (self.diff || !removals.is_empty()) {
            complain(format_args!(
                "{name}: if this has a password or token that has been revoked, that part is left out"
            ));
        }
        self.diff || removals.iter().any(|removal| removal.is_protective)
    }

    /// Warns of changing a document past its source. `flotilla edit`, which sets `if_match`, has asked already.
    fn warn_of_source(&self, name: &DocumentName, stored: Option<&str>, is_changed: bool) {
        if is_changed
            && !self.prune
            && self.if_match.is_none()
            && let Some(source) = source_in(name, stored.unwrap_or_default())
        {
            complain(format_args!(
                "warning: {name} comes from the source {source}, whose next run undoes your change: change it there, too"
            ));
        }
    }

    /// Names the documents that seem to have been removed from the directory, and stay because --prune is missing.
    fn tell_kept(&self, documents: &[Document], versions: &[ListedVersion]) {
        if self.prune || !self.file.iter().any(|file| file.is_dir()) {
            return;
        }
        let is_declared = |version: &&ListedVersion| documents.iter().any(|document| document.name == version.document);
        let (declared, others): (Vec<_>, Vec<_>) = versions.iter().partition(is_declared);
        let mut kept = Vec::new();
        for other in others {
            if has_source(&other.document) && declared.iter().any(|version| version.revision == other.revision) {
                kept.push(other.document.clone());
            }
        }
        if !kept.is_empty() {
            complain(format_args!(
                "note: without --prune, nothing is deleted. Applied together with these files, but not among them: {}. \
                 If you have removed one on purpose, use `flotilla delete KIND/NAME`",
                first_of(&kept, LISTED_MAX)
            ));
        }
    }

    /// Refuses a secret in place of the name of its file. The node would, too, but a dry run does not get that far.
    async fn check_no_secret(&self, document: &Document) -> anyhow::Result<()> {
        for named in document.references.files.iter().filter(|named| named.may_be_secret()) {
            let exists = match named.folder() {
                Some(folder) => self.has_secret_file(&format!("{folder}/{}", named.name)).await?,
                // No node lists its environment.
                None => None,
            };
            let is_accepted = exists.unwrap_or(!named.is_known_token()) || self.was_in_force(document).await?;
            ensure!(is_accepted, "{}: {}", document.name, named.secret_refusal());
        }
        Ok(())
    }

    /// Whether the node has a file in `secrets_dir`; `None` if it cannot say.
    async fn has_secret_file(&self, path: &str) -> anyhow::Result<Option<bool>> {
        let response = self.node.open(Method::GET, "/api/v1/secret-files", |request| request).await?;
        // A node may read files in a directory that it cannot list.
        if response.status() == StatusCode::CONFLICT {
            return Ok(None);
        }
        let SecretFiles { files } = api::accepted(response).await?.json().await?;
        Ok(Some(files.iter().any(|file| file == path)))
    }

    async fn was_in_force(&self, document: &Document) -> anyhow::Result<bool> {
        let path = format!("/api/v1/documents/{}/history", document.name);
        let answer = self.node.open(Method::GET, &path, |request| request).await?;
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

fn stray_path(_: &str) -> Result<String, &'static str> {
    Err("repeat -f for each file, or name the directory with all of them: `flotilla apply -f registry/`")
}

/// Explains a path at which there is nothing.
fn check_exists(file: &Path) -> anyhow::Result<()> {
    let Err(error) = file.metadata() else { return Ok(()) };
    let path = file.display().to_string();
    let advice = if path.contains("://") {
        "--file takes no URL: download the file first".to_owned()
    } else if path.contains('*') {
        "--file takes no pattern: name the directory".to_owned()
    } else if file.is_relative() {
        let current = std::env::current_dir().unwrap_or_default();
        format!("Check the path, which is relative to {}, and that the files are checked out", current.display())
    } else {
        "Check the path, and that the files are checked out".to_owned()
    };
    bail!("cannot read {path}: {error}. {advice}")
}

/// Describes the change of a document whose content stays the same.
fn tell_new_source(name: &DocumentName, stored: Option<&str>, source: Option<&PruneSource>) {
    let former = source_in(name, stored.unwrap_or_default());
    match source {
        Some(source) if former.as_ref() == Some(&source.name) => {
            say(format_args!("{name}: only the comments about its source and pipeline change"));
        }
        Some(source) => say(format_args!("{name}: its source becomes {}", source.name)),
        None => say(format_args!("{name}: its source becomes none, so --prune no longer deletes it")),
    }
}

fn tell_deletion(name: &DocumentName, versions: &[ListedVersion]) {
    let undo = match versions.iter().find(|version| version.document == *name) {
        Some(version) => format!("; `{}` would bring it back", rollback_command(version, true)),
        None => String::new(),
    };
    complain(format_args!("{name}: this deletes it, because the source no longer has it{undo}"));
}
