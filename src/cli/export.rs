//! The arguments and results of `flotilla export` and its subcommands.

use std::process::ExitCode;

use anyhow::Context as _;

use super::console::Terminal;
use super::options::{Format, NoQuestion};
use crate::client::api::{self, Node};
use crate::terminal::input;
use crate::terminal::output::{complain, counted, say, say_empty, table};
use crate::tools::backup::{self, Export, Exported, ListedExport, ListedExports, Verification};

/// How many missing blobs are named.
const NAMED_MAX: usize = 20;

/// Back up all images at one revision to a directory or an S3 bucket, for disaster recovery
///
/// Only images that you may pull are exported. Pushes continue in the meantime. A later export to
/// the same archive only writes what is new, and an interrupted one continues. The archive is an
/// OCI image layout, so other tools can read it:
///
///   skopeo copy oci:ARCHIVE:team/app:v1 docker://…
///
/// For S3, set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and, unless it is Amazon's,
/// AWS_ENDPOINT_URL.
///
/// Exit status: 0 if the export is complete, 3 if images are lost or withheld or there is no quorum, 1 or 4 if it failed.
///
/// Example: `flotilla export --everything /mnt/backup`
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment, args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(super) struct ExportArguments {
    #[command(subcommand)]
    command: Option<ExportCommand>,

    /// A directory, or s3://BUCKET/PREFIX
    #[arg(value_name = "ARCHIVE", required = true)]
    archive: Option<String>,

    /// Leave out blobs and manifests that already existed at this revision, for a site that has them
    #[arg(long = "after", value_name = "REVISION", value_parser = input::revision)]
    since: Option<u64>,

    /// Only include repositories that match this glob, such as team/**
    #[arg(long, value_name = "GLOB", default_value = "**", value_parser = input::repositories)]
    repository: String,

    /// Include users with the hashes of their passwords, access rules, policies and settings
    #[arg(long)]
    everything: bool,

    /// After the export, delete all but the newest COUNT exports, and the blobs that only the others need. An incomplete
    /// export never takes the place of a complete one
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

#[derive(Debug, clap::Subcommand)]
enum ExportCommand {
    List(ListExports),
    Prune(Prune),
    Verify(Verify),
}

/// Print the exports in an archive, newest first. `flotilla import --revision` restores one of them.
///
/// Example: `flotilla export list /mnt/backup`
#[derive(Debug, clap::Args)]
struct ListExports {
    /// A directory, or s3://BUCKET/PREFIX
    archive: String,

    #[command(flatten)]
    format: Format,
}

/// Delete old exports, and the blobs that only they need.
///
/// An incomplete export never takes the place of a complete one. Blobs are kept for at least seven days. Do not run this during an export.
///
/// Example: `flotilla export prune /mnt/backup --keep 14 --dry-run`
#[derive(Debug, clap::Args)]
struct Prune {
    /// A directory, or s3://BUCKET/PREFIX
    archive: String,

    /// How many of the newest exports to keep. Exports made with different --repository options are counted separately
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(required_unless_present = "delete_branch")]
    keep: Option<u32>,

    /// Delete all exports of an earlier cluster or history instead. `flotilla export list` prints the branches
    #[arg(long, value_name = "BRANCH", conflicts_with = "keep")]
    delete_branch: Option<String>,

    /// Only show what would be deleted
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    _yes: NoQuestion,

    #[command(flatten)]
    format: Format,
}

/// Compare all blobs and indexes in an archive with their digests, and find missing ones.
///
/// Exit status: 0 if everything is intact, 1 if something is damaged or missing.
///
/// Example: `flotilla export verify /mnt/backup`
#[derive(Debug, clap::Args)]
struct Verify {
    /// A directory, or s3://BUCKET/PREFIX
    archive: String,

    #[command(flatten)]
    format: Format,
}

impl ExportArguments {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        if let Some(command) = self.command {
            return api::run(command.run());
        }
        let export = Export {
            archive: self.archive.context("name an archive")?,
            since: self.since,
            repository: self.repository,
            everything: self.everything,
            keep: self.keep,
            node: self.node,
            console: &Terminal,
        };
        show_export(&api::run(export.run())?, self.format)
    }
}

impl ExportCommand {
    async fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::List(list) => list.run().await?,
            Self::Prune(Prune { archive, keep, delete_branch, dry_run, format, .. }) => {
                let branch = delete_branch.as_deref();
                format.report(&backup::prune_at(&archive, branch, keep.unwrap_or(0), dry_run, &Terminal).await?)?;
            }
            Self::Verify(verify) => return verify.run().await,
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Prints the result of an export. An incomplete one makes the exit status 3.
fn show_export(exported: &Exported, format: Format) -> anyhow::Result<ExitCode> {
    format.report(exported)?;
    let Exported { lost, is_stale, has_withheld, .. } = *exported;
    if is_stale {
        complain("the node has no quorum, so this export may lack the newest changes: name other nodes with --url");
    }
    if lost > 0 {
        complain(format_args!("{} could not be read, so some images are incomplete", counted(lost, "blob")));
    }
    // The chart's job relies on this status: it does not retry such an export.
    Ok(input::success_if_complete(!is_stale && lost == 0 && !has_withheld))
}

impl ListExports {
    async fn run(self) -> anyhow::Result<()> {
        let (listed, archive) = backup::list_exports(&self.archive).await?;
        if listed.exports.is_empty() {
            let reason = format!("{archive} has no exports: name exactly the place that `flotilla export` was given");
            return say_empty(&listed, self.format.is_json(), reason);
        }
        self.format.show(&listed, |ListedExports { exports }| {
            let of_branch = |branch: &[ListedExport]| {
                let mut table = table(["time", "revision", "repositories", "tags", "everything", "lost blobs"]);
                table.add_rows(branch.iter().map(row));
                match branch.first() {
                    Some(first) if branch.len() < exports.len() => {
                        format!("Branch {}\n{}", first.branch, table.trim_fmt())
                    }
                    _ => table.trim_fmt(),
                }
            };
            Vec::from_iter(exports.chunk_by(|one, other| one.branch == other.branch).map(of_branch)).join("\n\n")
        })
    }
}

fn row(export: &ListedExport) -> [String; 6] {
    [
        export.time.clone(),
        export.revision.to_string(),
        export.repositories.clone(),
        export.tags.to_string(),
        if export.everything { "yes" } else { "no" }.to_owned(),
        export.lost.map_or("?".to_owned(), |lost| lost.to_string()),
    ]
}

impl Verify {
    async fn run(self) -> anyhow::Result<ExitCode> {
        let verification = backup::verify(&self.archive, &Terminal).await?;
        self.format.report(&verification)?;
        let Verification { archive, blobs, damaged, missing, unreadable, bad_indexes, doubtful } = verification;
        say(format_args!("Read {}; {} damaged, {} missing.", counted(blobs, "blob"), damaged.len(), missing.len()));
        missing.iter().take(NAMED_MAX).for_each(|digest| complain(format_args!("{archive} lacks {digest}")));
        if !missing.is_empty() {
            complain(format_args!("{archive} is incomplete: export again, while the registry still has these images"));
        }
        if !doubtful.is_empty() {
            complain(format_args!(
                "warning: exports of releases before 0.13 lack blobs of {}. A cache only has the blobs that were pulled, but \
                 these exports do not record which:",
                counted(doubtful.len(), "image")
            ));
            doubtful.iter().take(NAMED_MAX).for_each(|(name, digest)| complain(format_args!("{name}@{digest}")));
        }
        if !unreadable.is_empty() {
            let blobs = counted(unreadable.len(), "blob");
            complain(format_args!(
                "{blobs} could not be read: run this again. If it still fails, move them out of the archive, and export again"
            ));
        }
        let is_intact = damaged.is_empty() && missing.is_empty() && unreadable.is_empty() && bad_indexes.is_empty();
        Ok(if is_intact { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}
