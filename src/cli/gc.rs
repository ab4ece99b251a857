//! `flotilla gc`: garbage collection.

use std::process::ExitCode;

use bytesize::ByteSize;
use reqwest::Method;

use super::image_names::{self, Digestible};
use super::options::{NoQuestion, Query};
use crate::api::gc::{DigestUse, GcCandidate, GcPlan, GcReport, UntaggedDeleter, UntaggedImages, Unused};
use crate::client::api;
use crate::terminal::deletions::paused;
use crate::terminal::input::success_if_complete;
use crate::terminal::output::{counted, table, time};
use crate::values::timestamp::{now, rfc3339};

const PLAN: &str = "/api/v1/gc/plan";

/// How many repositories with images without a tag are named.
const SHOWN_MAX: usize = 20;

/// Show unused data, or delete what is due
#[derive(Debug, clap::Subcommand)]
pub(super) enum Gc {
    /// Print what is unused or has no tag, and when it will be deleted
    ///
    /// Example: `flotilla gc plan`
    Plan(Query),
    /// Delete unused data that is due, instead of waiting for the next scheduled run
    ///
    /// Example: `flotilla gc run --dry-run`
    Run {
        /// Only show what is due, and delete nothing
        #[arg(long)]
        dry_run: bool,

        #[command(flatten)]
        _yes: NoQuestion,

        #[command(flatten)]
        query: Query,
    },
    Explain(Explain),
}

/// Print what uses a digest, or when it will be deleted
///
/// Example: `flotilla gc explain team/app:v1`
#[derive(Debug, clap::Args)]
pub(super) struct Explain {
    /// The digest of a blob or manifest, or an image by its tag or short digest
    #[arg(value_parser = image_names::digest)]
    digest: Digestible,

    #[command(flatten)]
    query: Query,
}

impl Gc {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            match self {
                Self::Plan(query) => drop(query.print(Method::GET, PLAN, plan).await?),
                Self::Run { dry_run: true, query, .. } => drop(query.print(Method::GET, PLAN, what_is_due).await?),
                Self::Run { dry_run: false, query, .. } => return collect(&query).await,
                Self::Explain(Explain { digest, query }) => {
                    let path = format!("/api/v1/gc/blobs/{}", digest.digest(&query.node).await?);
                    query.print(Method::GET, &path, |found| explanation(found).join("\n")).await?;
                }
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

async fn collect(query: &Query) -> anyhow::Result<ExitCode> {
    let done = query.print(Method::POST, "/api/v1/gc/run", report).await?;
    // The collection has succeeded, also if there is no explanation.
    if !query.json
        && done.bytes == 0
        && let Ok((left, _)) = query.node.get::<GcPlan>(PLAN).await
    {
        query.show(&left, what_stays)?;
    }
    Ok(success_if_complete(done.untagged_error.is_none()))
}

fn plan(plan: &GcPlan) -> String {
    let mut lines = Vec::new();
    if plan.unused.is_empty() {
        lines.push(nothing_unused(plan).to_owned());
    } else {
        lines.push(unused_table(&plan.unused));
    }
    if plan.more {
        lines.push("… and more".to_owned());
    }
    if let Some(untagged) = plan.untagged.as_ref().filter(|untagged| untagged.images > 0) {
        lines.push(format!("\n{}", untagged_table(untagged)));
    }
    lines.extend(notes(plan));
    lines.join("\n")
}

/// What a collection would delete now.
fn what_is_due(plan: &GcPlan) -> String {
    // All times have the same format, so their texts can be compared.
    let now = plan.now.clone().unwrap_or_else(|| rfc3339(now().as_millis() as u64));
    let due = Vec::from_iter(plan.unused.iter().filter(|one| one.unused.due_at <= now));
    let repositories = plan.untagged.iter().flat_map(|untagged| &untagged.repositories);
    let repositories = repositories.filter(|one| one.due_at.as_ref().is_some_and(|due_at| *due_at <= now));
    let repositories = Vec::from_iter(repositories.map(|one| one.repository.as_str()));

    let mut lines = Vec::new();
    if !due.is_empty() {
        lines.push(unused_table(due.iter().copied()));
        lines.push(format!("This run would delete {}.", counted(due.len(), "unused item")));
    }
    if !repositories.is_empty() {
        let more = if repositories.len() > SHOWN_MAX { ", …" } else { "" };
        lines.push(format!(
            "This run would delete images without a tag in {}{more}, unless they run, are blocked or were pulled \
             recently.",
            repositories[..repositories.len().min(SHOWN_MAX)].join(", ")
        ));
    }
    if plan.more || plan.untagged.as_ref().is_some_and(|untagged| untagged.is_incomplete) {
        lines.push("Not everything was checked, so this run may delete data that is not listed.".to_owned());
    } else if lines.is_empty() {
        lines.push(
            "Nothing is due, so this run would only look for orphaned files. `flotilla gc plan` shows what is due later."
                .to_owned(),
        );
    }
    lines.extend(plan.pause.as_ref().map(paused));
    lines.join("\n")
}

/// Why a collection has freed no space.
fn what_stays(plan: &GcPlan) -> String {
    let waiting = match plan.unused.iter().map(|one| one.unused.due_at.as_str()).min() {
        None => nothing_unused(plan).to_owned(),
        Some(first) => format!(
            "Kept for `history` or `garbage_grace`: {}{}. The next deletion in `flotilla gc plan` is due at {}.",
            if plan.more { "more than " } else { "" },
            counted(plan.unused.len(), "unused item"),
            time(first)
        ),
    };
    let mut lines = vec![waiting];
    lines.extend(notes(plan));
    lines.join("\n")
}

fn nothing_unused(plan: &GcPlan) -> &'static str {
    match &plan.untagged {
        Some(untagged) if untagged.images > 0 => "No unused data, except for images without a tag.",
        Some(untagged) if !untagged.is_incomplete => {
            "No unused data, and every image has a tag. `flotilla repository list --sort size` shows what needs the space."
        }
        _ => "No unused data.",
    }
}

fn unused_table<'a>(unused: impl IntoIterator<Item = &'a GcCandidate>) -> String {
    let mut table =
        table(["kind", "repository", "digest", "unused since", "deleted after"]).optional(&["unused since", "kind"]);
    for one in unused {
        let kind = format!("{:?}", one.kind).to_lowercase();
        let repository = one.repository.as_deref().unwrap_or_default();
        table.add_row([&kind, repository, &one.digest, &one.unused.unused_since, &one.unused.due_at]);
    }
    table.trim_fmt()
}

fn untagged_table(untagged: &UntaggedImages) -> String {
    let mut table = table(["repository", "images without a tag", "size", "deleted"]);
    for one in untagged.repositories.iter().take(SHOWN_MAX) {
        let deleted = match one.deleted_by {
            UntaggedDeleter::Rule => format!("from {} on", time(one.due_at.as_deref().unwrap_or_default())),
            UntaggedDeleter::Source => "by the site that it follows".to_owned(),
            UntaggedDeleter::Eviction => "when the cache needs room".to_owned(),
            UntaggedDeleter::Nothing => "never: no rule".to_owned(),
        };
        table.add_row([one.repository.clone(), one.images.to_string(), ByteSize(one.bytes).to_string(), deleted]);
    }
    let more = if untagged.repositories.len() > SHOWN_MAX { "\n… and more; --json lists them" } else { "" };
    format!("{}{more}", table.trim_fmt())
}

/// The sentences about images without a tag, and about a pause.
fn notes(plan: &GcPlan) -> Vec<String> {
    let mut lines = plan.untagged.as_ref().map(untagged_notes).unwrap_or_default();
    lines.extend(plan.pause.as_ref().map(paused));
    lines
}

fn untagged_notes(untagged: &UntaggedImages) -> Vec<String> {
    let mut lines = Vec::new();
    if untagged.images > 0 {
        lines.push(format!("{} without a tag, about {}.", counted(untagged.images, "image"), ByteSize(untagged.bytes)));
    }
    if let Some(first) = untagged.repositories.iter().filter_map(|one| one.due_at.as_deref()).min() {
        lines.push(format!(
            "Rules delete such images from {} on, unless they run, are blocked or were pulled recently.",
            time(first)
        ));
    }
    if untagged.images_without_rule > 0 {
        lines.push(
            "Without a rule, such images are kept, because somebody may pull them by digest. Where nobody does, set \
             `collect_untagged` in the settings."
                .to_owned(),
        );
    }
    if untagged.is_incomplete {
        lines.push("The search for images without a tag was cut short, so there may be more.".to_owned());
    }
    lines
}

fn report(report: &GcReport) -> String {
    match &report.untagged_error {
        Some(error) => format!("{}\nImages without a tag were left out: {error}", deletions(report)),
        None => deletions(report),
    }
}

fn deletions(report: &GcReport) -> String {
    let GcReport { untagged_manifests, former_manifests, blobs, files, bytes, orphans, .. } = *report;
    let deleted = [
        (untagged_manifests, "untagged manifest"),
        (former_manifests, "expired manifest"),
        (blobs, "unused blob"),
        (files, "unused file"),
        (orphans, "orphaned file"),
    ];
    let deleted: Vec<_> = deleted.into_iter().filter(|(count, _)| *count > 0).collect();
    match deleted.split_last() {
        None => "Nothing to delete.".to_owned(),
        Some((last, others)) => {
            let others: Vec<_> = others.iter().map(|(count, what)| counted(*count, what)).collect();
            let and = if others.is_empty() { "" } else { " and " };
            let last = counted(last.0, last.1);
            format!("Deleted {}{and}{last}; freed {} on every node that had them.", others.join(", "), ByteSize(bytes))
        }
    }
}

/// One line for each reason to keep or delete a digest.
fn explanation(found: &DigestUse) -> Vec<String> {
    let mut lines = vec![format!("{} ({})", found.digest, ByteSize(found.size))];
    for place in &found.repositories {
        let name = &place.repository;
        match &place.untagged_due_at {
            Some(due_at) => lines.push(format!(
                "deleted from {name} after {}: a manifest without a tag. It stays for as long as it runs, is blocked or is \
                 being pulled",
                time(due_at)
            )),
            None if place.is_untagged => {
                lines.push(format!("kept: an untagged manifest of {name}; no `collect_untagged` rule covers it"));
            }
            None if place.is_manifest => lines.push(format!("in use: a manifest of {name}")),
            None => {}
        }
        if let Some(Unused { unused_since, due_at }) = &place.former_manifest {
            lines.push(format!(
                "kept until {} for the history of a tag: a manifest of {name} that was deleted at {}",
                time(due_at),
                time(unused_since)
            ));
        }
        if let Some(Unused { unused_since, due_at }) = &place.unused_blob {
            lines.push(format!("deleted from {name} after {}: unused since {}", time(due_at), time(unused_since)));
        }
        if place.is_deleted_blob {
            lines.push(format!("kept for history: a deleted blob of {name}, until the deleted images with it expire"));
        }
        if place.uses > 0 {
            let used_by = place.used_by.join(", ");
            let more = if place.uses > place.used_by.len() as u64 { ", …" } else { "" };
            lines.push(format!("in use in {name}, by {}: {used_by}{more}", counted(place.uses, "manifest")));
        }
    }
    if let Some(Unused { unused_since, due_at }) = &found.unused {
        lines.push(format!("deleted after {}: in no repository since {}", time(due_at), time(unused_since)));
    }
    if found.more {
        lines.push("… and more repositories".to_owned());
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::api::gc::RepositoryUse;

    #[test]
    fn only_what_was_deleted_is_reported() {
        let none = GcReport::default();
        assert_eq!(report(&none), "Nothing to delete.");
        let some = GcReport { untagged_manifests: 1, blobs: 2, bytes: 5 << 20, ..none };
        assert_eq!(
            report(&some),
            "Deleted 1 untagged manifest and 2 unused blobs; freed 5.0 MiB on every node that had them."
        );
    }

    fn parsed(answer: Value) -> GcPlan {
        serde_json::from_value(answer).unwrap()
    }

    #[test]
    fn nothing_is_claimed_about_what_an_earlier_release_does_not_report() {
        let answer = parsed(json!({"unused": [], "more": false}));
        assert_eq!(plan(&answer), "No unused data.");
        assert_eq!(what_stays(&answer), "No unused data.");
    }

    #[test]
    fn a_search_that_was_cut_short_and_a_pause_are_mentioned() {
        let untagged = UntaggedImages { is_incomplete: true, ..UntaggedImages::default() };
        let pause = json!({"until": "2027-01-31T09:30:00.000Z"});
        let answer = parsed(json!({"unused": [], "more": false, "untagged": untagged, "pause": pause}));
        for said in [plan(&answer), what_stays(&answer)] {
            assert!(said.contains("cut short") && said.contains("paused until 2027-01-31T09:30:00Z"), "{said}");
            assert!(!said.contains("every image has a tag"), "{said}");
        }
    }

    #[test]
    fn an_empty_run_says_what_is_due_first() {
        let unused = ["2027-01-08T00:00:00.000Z", "2027-01-02T00:00:00.000Z"]
            .map(|due_at| json!({"kind": "file", "digest": "sha256:aa", "unused_since": "S", "due_at": due_at}));
        let said = what_stays(&parsed(json!({"unused": unused, "more": false})));
        assert!(said.contains("2 unused items") && said.contains("2027-01-02T00:00:00Z"), "{said}");
    }

    #[test]
    fn a_dry_run_names_only_what_is_due_by_the_clocks_of_the_nodes() {
        let unused = [("sha256:aa", "2127-01-02T00:00:00.000Z"), ("sha256:bb", "2127-01-08T00:00:00.000Z")]
            .map(|(digest, due_at)| json!({"kind": "file", "digest": digest, "unused_since": "S", "due_at": due_at}));
        let said_at = |now: &str| what_is_due(&parsed(json!({"unused": unused, "more": false, "now": now})));
        let early = said_at("2127-01-01T00:00:00.000Z");
        assert!(early.starts_with("Nothing is due"), "{early}");
        let later = said_at("2127-01-03T00:00:00.000Z");
        assert!(later.contains("sha256:aa") && later.contains("would delete 1 unused item."), "{later}");
        assert!(!later.contains("sha256:bb"), "{later}");
    }

    #[test]
    fn each_reason_has_its_line() {
        let place = |repository: &str| RepositoryUse { repository: repository.to_owned(), ..RepositoryUse::default() };
        let unused = Unused { unused_since: "S".to_owned(), due_at: "D".to_owned() };
        let found = DigestUse {
            digest: "sha256:aa".to_owned(),
            size: 2048,
            unused: None,
            repositories: vec![
                RepositoryUse { uses: 1, used_by: vec!["sha256:bb".to_owned()], ..place("a") },
                RepositoryUse { is_manifest: true, is_untagged: true, ..place("c") },
                RepositoryUse { unused_blob: Some(unused), ..place("b") },
            ],
            more: false,
        };
        assert_eq!(
            explanation(&found),
            [
                "sha256:aa (2.0 KiB)",
                "in use in a, by 1 manifest: sha256:bb",
                "kept: an untagged manifest of c; no `collect_untagged` rule covers it",
                "deleted from b after D: unused since S",
            ]
        );
    }
}
