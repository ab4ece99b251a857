//! `flotilla gc`: garbage collection.

use std::process::ExitCode;

use bytesize::ByteSize;
use reqwest::Method;

use super::api::{self, Query};
use super::image_names::{self, Digestible};
use super::output::{counted, table};
use crate::api::gc::{DigestUse, GcPlan, GcReport, Unused};

/// Show unused data, or delete what is due
#[derive(Debug, clap::Subcommand)]
pub(super) enum Gc {
    /// Print what is unused, and when it will be deleted
    Plan(Query),
    /// Delete unused data that is due, instead of waiting for the next scheduled run
    Run(Query),
    Explain(Explain),
}

/// Print what uses a digest, or when it will be deleted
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
                Self::Plan(query) => query.print(Method::GET, "/api/v1/gc/plan", plan).await.map(drop),
                Self::Run(query) => query.print(Method::POST, "/api/v1/gc/run", report).await.map(drop),
                Self::Explain(Explain { digest, query }) => {
                    let path = format!("/api/v1/gc/blobs/{}", digest.digest(&query.node).await?);
                    query.print(Method::GET, &path, |found| explanation(found).join("\n")).await.map(drop)
                }
            }
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

fn plan(plan: &GcPlan) -> String {
    if plan.unused.is_empty() {
        return "No unused data.".to_owned();
    }
    let mut table = table(["kind", "repository", "digest", "unused since", "deleted after"]);
    for one in &plan.unused {
        let kind = format!("{:?}", one.kind).to_lowercase();
        let repository = one.repository.as_deref().unwrap_or_default();
        table.add_row([&kind, repository, &one.digest, &one.unused.unused_since, &one.unused.due_at]);
    }
    let more = if plan.more { "\n… and more" } else { "" };
    format!("{}{more}", table.trim_fmt())
}

fn report(report: &GcReport) -> String {
    let GcReport { untagged_manifests, former_manifests, blobs, files, bytes, orphans } = *report;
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
                "deleted from {name} after {due_at}: a manifest without a tag. It stays for as long as it runs, is blocked or \
                 is kept by `keep_pulled`"
            )),
            None if place.is_untagged => {
                lines.push(format!("kept: an untagged manifest of {name}; no `collect_untagged` rule covers it"));
            }
            None if place.is_manifest => lines.push(format!("in use: a manifest of {name}")),
            None => {}
        }
        if let Some(Unused { unused_since, due_at }) = &place.former_manifest {
            lines.push(format!(
                "kept until {due_at} for the history of a tag: a manifest of {name} that was deleted at {unused_since}"
            ));
        }
        if let Some(Unused { unused_since, due_at }) = &place.unused_blob {
            lines.push(format!("deleted from {name} after {due_at}: unused since {unused_since}"));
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
        lines.push(format!("deleted after {due_at}: in no repository since {unused_since}"));
    }
    if found.more {
        lines.push("… and more repositories".to_owned());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::gc::RepositoryUse;

    #[test]
    fn only_what_was_deleted_is_reported() {
        let none = GcReport { untagged_manifests: 0, former_manifests: 0, blobs: 0, files: 0, bytes: 0, orphans: 0 };
        assert_eq!(report(&none), "Nothing to delete.");
        let some = GcReport { untagged_manifests: 1, blobs: 2, bytes: 5 << 20, ..none };
        assert_eq!(
            report(&some),
            "Deleted 1 untagged manifest and 2 unused blobs; freed 5.0 MiB on every node that had them."
        );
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
