//! `flotilla undo`, and the restoring of a repository.

mod text;

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{Context as _, bail, ensure};
use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use reqwest::{Method, RequestBuilder};

use super::documents::tell_changes;
use super::options::{Consent, Format, Query};
use crate::api::undo::UndoRequest;
use crate::client::api::{self, Failure, Node};
use crate::client::blocks;
use crate::documents::block::{Block, DIGESTS_MAX};
use crate::registry::undo::{PushedKind, Reversal, UndoReport};
use crate::terminal::confirm;
use crate::terminal::input;
use crate::terminal::output::{complain, counted, say, say_answer, time};
use crate::values::escape;

/// Take back what one account did: its tags, deletions and signatures.
///
/// The command shows a plan, and asks. Tags that somebody else has changed since are left alone. The images and documents that the
/// account has added are listed. If the command is interrupted, run it again. For the owners of teams, it only covers their paths.
///
/// Example: `flotilla undo --by robot:ci --since 2026-03-19T17:00Z`
#[derive(Debug, clap::Args)]
pub(super) struct Undo {
    /// The account, such as alice or robot:ci; anonymous for clients without a login, or retention for the rules
    #[arg(long, value_name = "ACCOUNT")]
    by: String,

    /// Changes from this date or time (UTC) on, or within a duration such as 2h
    #[arg(long, value_name = "TIME", value_parser = input::time)]
    since: String,

    /// Only changes up to this time, or up to the end of this date
    #[arg(long, value_name = "TIME", value_parser = input::end)]
    until: Option<String>,

    /// Only changes in these repositories, such as 'shop/**'. May be repeated
    #[arg(long, value_name = "GLOB", value_parser = input::repositories)]
    repository: Vec<String>,

    /// Include the accounts whose passwords or tokens it has made, while these were valid
    #[arg(long)]
    other_logins: bool,

    /// Also block the images that the account has pushed, except those that it only copied. Only for administrators
    #[arg(long)]
    block: bool,

    #[command(flatten)]
    consent: Consent,

    /// Only show the plan
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

impl Undo {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(self.undo()).map(|()| ExitCode::SUCCESS)
    }

    async fn undo(&self) -> anyhow::Result<()> {
        let (mut report, _) = self.send(None).await?;
        ensure!(
            !self.block || report.paths.is_none(),
            "Nothing was changed, because only administrators can block images: leave out --block"
        );
        say_answer(&report, false, text::plan)?;
        if let Some(paths) = &report.paths {
            complain(format_args!("note: as an owner, you only see and undo the changes in {}", paths.join(", ")));
        }
        report.warnings.iter().for_each(|warning| complain(format_args!("warning: {warning}")));
        if self.dry_run || report.refusal.is_some() {
            self.format.report(&report)?;
            return report.refusal.map_or(Ok(()), |refusal| bail!("Nothing can be undone yet, because {refusal}"));
        }
        if !self.consent.yes && (self.block || !report.is_empty()) {
            let question = if self.block { "Undo this, and block the images?" } else { "Undo this?" };
            confirm::require(question, "Nothing was changed").await?;
        }
        report.applied = true;
        if !report.is_empty() {
            self.carry_out(&mut report).await?;
        }
        let blocked = self.offer_block(&report).await;
        if let Some(Reversal { by, since, until }) = &report.reversal {
            say(format_args!(
                "To reverse the undo: flotilla undo --by {} --since {since} --until {until}",
                escape::argument(by)
            ));
        }
        if !report.documents.is_empty() || report.leftovers.iter().any(|leftover| leftover.command.is_some()) {
            complain("warning: the undo is not complete until you have run the commands above");
        }
        self.format.report(&report)?;
        blocked.context("the undo is done, but not all images are blocked: run this again")
    }

    /// Asks for a plan, or carries out the one with this revision.
    async fn send(&self, revision: Option<u64>) -> anyhow::Result<(UndoReport, bool)> {
        let body = UndoRequest {
            by: self.by.clone(),
            since: self.since.clone(),
            until: self.until.clone(),
            repositories: self.repository.clone(),
            other_logins: self.other_logins,
            revision,
            dry_run: revision.is_none(),
        };
        post(&self.node, "/api/v1/undo", |request| request.json(&body)).await
    }

    /// Turns the plan into the result. A repeated request only reports the rest, so its lists are of no use.
    async fn carry_out(&self, report: &mut UndoReport) -> anyhow::Result<()> {
        let (done, is_repeated) =
            self.send(Some(report.revision)).await.context("the undo is not finished: run this again")?;
        let known = BTreeSet::from_iter(report.conflicts.iter().map(|conflict| &conflict.name));
        for conflict in done.conflicts.iter().filter(|conflict| !known.contains(&conflict.name)) {
            say(format_args!("Left {} alone: {}", conflict.name, conflict.reason));
        }
        for warning in done.warnings {
            if !report.warnings.contains(&warning) {
                complain(format_args!("warning: {warning}"));
                report.warnings.push(warning);
            }
        }
        report.mark_applied(done.conflicts);
        report.reversal = done
            .reversal
            .map(|it| if is_repeated { Reversal { since: report.unchanged_since.clone(), ..it } } else { it });
        say(text::done(report));
        Ok(())
    }

    async fn offer_block(&self, report: &UndoReport) -> anyhow::Result<()> {
        let own = report
            .pushed
            .iter()
            .filter(|one| !one.is_copy && (one.kind != PushedKind::Attachment || !one.used_by.is_empty()));
        let digests = Vec::from_iter(BTreeSet::from_iter(own.map(|one| one.digest)));
        if digests.is_empty() {
            return Ok(());
        }
        if report.paths.is_some() {
            say("The images that the account has pushed stay. An administrator can block them.");
            return Ok(());
        }
        if !self.block && (self.consent.yes || !confirm::offer("Block the images that the account has pushed?").await?)
        {
            say("The images that the account has pushed stay. To block them, run this again with --block.");
            return Ok(());
        }
        for some in digests.chunks(DIGESTS_MAX) {
            self.write_block(some).await?;
        }
        say(format_args!(
            "Blocked {}. Pods that run them are not stopped: `flotilla running` names them.",
            counted(digests.len(), "manifest")
        ));
        Ok(())
    }

    async fn write_block(&self, digests: &[Digest]) -> anyhow::Result<()> {
        // Every client that is refused reads this, so it names no account.
        let reason = format!("pushed during an incident that began at {}", time(&self.since));
        let mut block = Block::new(&digests[0].to_string(), &reason, &digests.iter().copied().collect(), false);
        // Named after all its digests, so that it never joins a block with others.
        let all = Vec::from_iter(digests.iter().flat_map(Digest::to_key));
        block.name = format!("undo-{:.12}", Digest::of(flotilla_storage::Algorithm::Sha256, &all).hex().to_string());
        tell_changes(&blocks::add(&self.node, &blocks::path(u64::MAX), &block.text()).await?)
    }
}

/// Restores a deleted repository.
pub(super) async fn restore(query: &Query, repository: &RepositoryName) -> anyhow::Result<()> {
    let (report, _) =
        post(&query.node, &format!("/api/v1/deleted-repositories/{repository}/restore"), |request| request).await?;
    report.warnings.iter().for_each(|warning| complain(format_args!("warning: {warning}")));
    query.show(&report, |report| {
        if report.is_empty() {
            return format!("{}Nothing was restored.", text::conflicts(report));
        }
        let tags = counted(report.tags.len(), "tag");
        let manifests = counted(report.restored.len(), "manifest");
        format!("{}Restored {repository}, with {tags} and {manifests}.", text::conflicts(report))
    })
}

/// Sends a request until a node has answered it. Also returns whether it was repeated.
async fn post(
    node: &Node,
    path: &str,
    fill: impl Fn(RequestBuilder) -> RequestBuilder,
) -> anyhow::Result<(UndoReport, bool)> {
    let mut attempts = 0;
    let report = api::with_retries(async || {
        attempts += 1;
        let response = node.attempt(Method::POST, path, &fill).await?;
        response.json().await.map_err(|error| Failure::Temporary(error.without_url().into()))
    });
    Ok((report.await?, attempts > 1))
}
