//! `flotilla retention`: which tags the rules delete.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use flotilla_raft::{DocumentKind, DocumentName};
use reqwest::{Method, StatusCode};

use super::options::{NoQuestion, Query};
use super::teams::{self, TeamOwner};
use crate::api::retention::{RetentionPlan, RetentionReport};
use crate::client::api::{self, Node};
use crate::documents::delegation::{has_teams, is_retention};
use crate::documents::teams::{Paths, Teams};
use crate::documents::{files, parse_stored};
use crate::terminal::deletions::{plan, rest, tags_and_scans, why_tags_stay};
use crate::terminal::input;
use crate::terminal::output::{complain, counted, progress, say};

const PLAN: &str = "/api/v1/retention/plan";

/// How many tags, and how many images without one, are named before rules are applied.
const SHOWN_MAX: usize = 20;

/// Show which tags the retention rules would delete, or delete them now
#[derive(Debug, clap::Subcommand)]
pub(super) enum Retention {
    Plan(Plan),
    /// Delete now the tags that no rule keeps, instead of waiting for the next scheduled run
    ///
    /// Example: `flotilla retention run --dry-run`
    Run {
        /// Print the plan, and delete nothing
        #[arg(long)]
        dry_run: bool,

        #[command(flatten)]
        _yes: NoQuestion,

        #[command(flatten)]
        query: Query,
    },
    /// Accept a team's rules that were copied from another site, so that retention resumes for that team after an hour
    ///
    /// Example: `flotilla retention confirm payments`
    Confirm {
        /// The team that `flotilla status` names
        #[arg(value_parser = |team: &str| DocumentName::new(DocumentKind::Retention, team.trim_start_matches("retention/")))]
        team: DocumentName,

        #[command(flatten)]
        node: Node,
    },
}

/// Print the tags that no rule keeps, and when their deletion begins
///
/// Example: `flotilla retention plan -f retention.yaml`
#[derive(Debug, clap::Args)]
pub(super) struct Plan {
    /// Try the rules in this file or directory (- for standard input) instead of the active ones. Nothing is applied
    #[arg(short, long, value_name = "PATH")]
    file: Option<PathBuf>,

    #[command(flatten)]
    query: Query,
}

impl Retention {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            match self {
                Self::Plan(plan) => plan.run().await,
                Self::Confirm { team, node } => {
                    let path = format!("/api/v1/retention/confirm/{}", team.name());
                    node.send(Method::POST, &path, |request| request).await?;
                    say(format_args!(
                        "Confirmed {team}. Its rules start deleting in an hour: check `flotilla retention plan`."
                    ));
                    Ok(())
                }
                Self::Run { dry_run: true, query, .. } => query.print(Method::GET, PLAN, dry_run).await.map(drop),
                Self::Run { dry_run: false, query, .. } => {
                    query.print(Method::POST, "/api/v1/retention/run", report).await.map(drop)
                }
            }
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

impl Plan {
    async fn run(self) -> anyhow::Result<()> {
        let Some(file) = self.file else { return self.query.print(Method::GET, PLAN, plan).await.map(drop) };
        let documents = match file.as_os_str() == "-" {
            true => parse_stored(&input::read_stdin()?).context("standard input")?,
            false => files::read(&file)?,
        };
        let (mut rules, others): (Vec<_>, Vec<_>) = documents.into_iter().partition(|it| is_retention(&it.name));
        ensure!(!rules.is_empty(), "{} has no document with `kind: retention`", file.display());
        // Its teams decide where their rules count. A node would refuse it from an owner.
        if let Some(access) = others.into_iter().find(|document| has_teams(&document.name))
            && teams::declared_in(&access.text).iter().any(|team| team.owners.is_some())
            && TeamOwner::of(&self.query.node).await?.is_none()
        {
            rules.push(access);
        }
        rules.iter().flat_map(|rules| &rules.flaw).for_each(|flaw| complain(format_args!("warning: {flaw}")));
        let body = crate::documents::join(rules.into_iter().map(|rules| rules.text));
        let fill = |request: reqwest::RequestBuilder| request.body(body);
        let response = self.query.node.send(Method::POST, "/api/v1/retention/preview", fill).await?;
        self.query.show(&response.json().await?, preview)
    }
}

/// Whether the new text of a document changes the retention rules. That of the default access document does if it changes
/// where a team's rules count. For a deletion, the text is empty. `documents` are those that exist or are about to.
pub(super) async fn depends_on(
    node: &Node,
    changed: &DocumentName,
    new_text: &str,
    documents: &[&DocumentName],
) -> bool {
    if !has_teams(changed) {
        return is_retention(changed);
    }
    let named = Vec::from_iter(documents.iter().filter(|name| is_retention(name) && !name.is_default()));
    if named.is_empty() {
        return false;
    }
    let before = teams::declared_in(&teams::access_text(node, "default").await.unwrap_or_default());
    let after = teams::declared_in(new_text);
    named.iter().any(|name| delegated_paths(&before, name) != delegated_paths(&after, name))
}

/// The paths that the teams of the access document give to a retention document.
fn delegated_paths<'a>(teams: &'a Teams, document: &DocumentName) -> Option<&'a Paths> {
    teams.get(document.name()).filter(|team| team.owners.is_some()).map(|team| &team.paths)
}

/// Prints what would be deleted, and when, if these documents were applied and deleted. They are retention documents, or the
/// default access document. Returns whether that is anything, or may be.
pub(super) async fn show_deletions(node: &Node, applied: Vec<String>, deleted: &[&DocumentName]) -> bool {
    if applied.is_empty() && deleted.is_empty() {
        return false;
    }
    let query = Vec::from_iter(deleted.iter().map(|name| ("delete", name.as_str())));
    let body = if applied.is_empty() { "[]".to_owned() } else { crate::documents::join(applied) };
    let found = async {
        let fill = |request: reqwest::RequestBuilder| request.query(&query).body(body);
        let response = node.open(Method::POST, "/api/v1/retention/preview", fill).await?;
        // A refusal that the next request will get as well.
        if response.status().is_client_error() && response.status() != StatusCode::TOO_MANY_REQUESTS {
            return anyhow::Ok(None);
        }
        Ok(Some(api::accepted(response).await?.json::<RetentionPlan>().await?))
    };
    match found.await {
        Ok(Some(mut found)) if found.total + found.scans_total + found.untagged_total > 0 => {
            found.tags.truncate(SHOWN_MAX);
            found.untagged.truncate(SHOWN_MAX);
            preview(&found).lines().for_each(progress);
            true
        }
        Ok(_) => false,
        Err(error) => {
            complain(format_args!("warning: cannot check what these rules would delete: {error:#}"));
            true
        }
    }
}

fn preview(found: &RetentionPlan) -> String {
    let start =
        if found.total + found.scans_total > 0 { " Deletion begins an hour after you apply these rules." } else { "" };
    format!("{}{start}{}", tags_and_scans(found), rest(found))
}

/// Says what rules that were just applied will delete.
pub(super) async fn warn_of_deletions(node: &Node) {
    match node.get::<RetentionPlan>(PLAN).await {
        Ok((RetentionPlan { total: 0, scans_total: 0, .. }, _)) => {}
        Ok((RetentionPlan { total: 0, scans_total, .. }, _)) => {
            complain(format_args!("warning: in an hour, these rules delete {}", counted(scans_total, "old scan")));
        }
        Ok((RetentionPlan { total, untagged_total: untagged @ 1.., .. }, _)) => complain(format_args!(
            "warning: in an hour, these rules delete {}, and later {} without a tag; `flotilla retention plan` lists them",
            counted(total, "tag"),
            counted(untagged, "image")
        )),
        Ok((RetentionPlan { total, .. }, _)) => complain(format_args!(
            "warning: in an hour, these rules delete {}; `flotilla retention plan` lists them",
            counted(total, "tag")
        )),
        Err(_) => complain("note: `flotilla retention plan` lists the tags that these rules delete in an hour"),
    }
}

fn report(report: &RetentionReport) -> String {
    let tags = counted(report.deleted, "tag");
    match (report.deleted_scans, report.coverage) {
        (0, Some(coverage)) => format!("Deleted {tags}. {}", why_tags_stay(coverage)),
        (0, None) => format!("Deleted {tags}."),
        (scans, _) => format!("Deleted {tags} and {}.", counted(scans, "scan")),
    }
}

/// The plan says when the rules delete by themselves, but a run does not wait for that.
fn dry_run(found: &RetentionPlan) -> String {
    let mut text = plan(found);
    if found.total > 0 && found.silent_clusters.is_empty() {
        text.push_str("\nWithout --dry-run, this command deletes these tags at once.");
    }
    text
}
