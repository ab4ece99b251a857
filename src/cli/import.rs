//! The arguments and the result of `flotilla import`.

use std::path::PathBuf;
use std::process::ExitCode;

use futures::future::LocalBoxFuture;

use super::console::Terminal;
use super::image_names;
use super::options::{Consent, Format};
use crate::client::api::{self, Node};
use crate::documents::image_reference::without_scheme;
use crate::registry::image::ImageName;
use crate::terminal::output::{complain, counted};
use crate::terminal::{confirm, input};
use crate::tools::backup::{Import, Imported};

/// Restore a backup for disaster recovery, or push the images of an OCI image layout or another registry.
///
/// Only what is missing is pushed, so an interrupted import continues. A tag that exists is only changed if it points
/// at an image from an earlier export in the archive, and was not rolled back. All others are reported as conflicts, and the exit status is 1.
/// Nothing is deleted. Before it brings back deleted images or replaces documents, it names them, and asks.
///
/// Example: `flotilla import /mnt/backup`
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("documents").multiple(true))]
pub(super) struct ImportArguments {
    /// A directory, s3://BUCKET/PREFIX, or the URL of a registry
    #[arg(value_name = "SOURCE", value_parser = source)]
    archive: String,

    /// Only import repositories that match this glob, such as team/**
    #[arg(long, value_name = "GLOB", default_value = "**", conflicts_with = "into", value_parser = input::repositories)]
    repository: String,

    /// For another registry, a file with credentials in the form of docker's config.json
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,

    /// Import the export with this revision, as `flotilla export list` prints it; default: the newest one
    #[arg(long, value_name = "REVISION")]
    revision: Option<u64>,

    /// If the history of the archive has forked: import from this branch, as `flotilla export list` prints it
    #[arg(long, value_name = "BRANCH")]
    branch: Option<String>,

    /// Import into this repository. Required if the names in the archive are only tags
    #[arg(long, value_name = "REPOSITORY", value_parser = image_names::whole_repository)]
    into: Option<ImageName>,

    /// Also change tags that point at other images
    #[arg(long)]
    overwrite: bool,

    /// Do not change any tag that exists
    #[arg(long, conflicts_with = "overwrite")]
    keep_tags: bool,

    /// Leave out the images, blocks and documents that were deleted in this registry
    #[arg(long)]
    skip_deleted: bool,

    /// Only bring back the bytes of blobs and manifests that the registry lists, but has lost
    #[arg(long, conflicts_with_all = ["documents", "overwrite", "into", "revision", "branch"])]
    repair: bool,

    /// Also apply the users, access rules, policies and settings in the archive. In a new cluster, this begins a restore
    #[arg(long, group = "documents")]
    everything: bool,

    /// Restore everything, although the cluster is not new. Until a repository is complete, it takes no pushes
    #[arg(long, group = "documents", conflicts_with_all = ["repository", "into"])]
    restore: bool,

    /// With --restore: refuse a cluster that is neither new nor being restored from this backup
    #[arg(long, requires = "restore")]
    unless_in_use: bool,

    /// Restore a new cluster, and leave its backups, hooks and following off
    #[arg(long, group = "documents", conflicts_with_all = ["repository", "into"])]
    rehearsal: bool,

    /// Restore a cluster that was founded with `await_restore`, and do nothing to any other. An empty archive means a new
    /// registry
    #[arg(long, group = "documents", conflicts_with_all = ["repository", "into", "dry_run", "restore"])]
    if_awaited: bool,

    /// Begin with the repositories that match this glob. Can be repeated
    #[arg(long, value_name = "GLOB", value_parser = input::repositories)]
    first: Vec<String>,

    /// Also apply passwords and tokens that have been revoked. Without this, they are left out with a warning
    #[arg(long, requires = "documents")]
    revive_secrets: bool,

    /// Only show what would be imported, and which tags would change. This reads no layers, and checks no permission or rule
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    consent: Consent,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

impl ImportArguments {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            let into = match &self.into {
                Some(name) => Some(image_names::repository_to_fill(&self.node, name).await?),
                None => None,
            };
            let import = Import {
                archive: self.archive,
                repository: self.repository,
                credentials: self.credentials,
                revision: self.revision,
                branch: self.branch,
                into,
                overwrite: self.overwrite,
                keep_tags: self.keep_tags,
                skip_deleted: self.skip_deleted,
                repair: self.repair,
                everything: self.everything,
                restore: self.restore,
                unless_in_use: self.unless_in_use,
                rehearsal: self.rehearsal,
                if_awaited: self.if_awaited,
                first: self
                    .first
                    .iter()
                    .map(|pattern| flotilla_raft::rules::glob(pattern))
                    .collect::<Result<_, _>>()?,
                revive_secrets: self.revive_secrets,
                dry_run: self.dry_run,
                confirm: if self.consent.yes { None } else { Some(ask) },
                node: self.node,
                console: &Terminal,
            };
            show(&import.run().await?, self.format)
        })
    }
}

fn ask() -> LocalBoxFuture<'static, anyhow::Result<()>> {
    Box::pin(confirm::require("Import anyway?", "Nothing was imported"))
}

/// Prints the result of an import. Conflicts and missing content make the exit status 1.
fn show(imported: &Imported, format: Format) -> anyhow::Result<ExitCode> {
    let conflicts = &imported.conflicts;
    conflicts.iter().for_each(complain);
    if !conflicts.is_empty() {
        let were_not = match conflicts.len() {
            _ if imported.dry_run => "would not be",
            1 => "was not",
            _ => "were not",
        };
        let conflicts = counted(conflicts.len(), "tag");
        complain(format_args!("{conflicts} {were_not} changed. Use --overwrite to change such tags"));
    }
    format.report(imported)?;
    Ok(if conflicts.is_empty() && imported.complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn source(text: &str) -> Result<String, &'static str> {
    if without_scheme(text) != text {
        return Err("name the registry and the repository apart: `flotilla import https://HOST --repository NAME`");
    }
    Ok(text.to_owned())
}
