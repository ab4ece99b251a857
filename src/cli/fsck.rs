//! `flotilla fsck`: verifies the data of a stopped node.

use std::collections::{BTreeSet, HashSet};
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use flotilla_raft::recovery::{self, Verified};
use flotilla_storage::{BlobStore, StorageError, data_dir, durable_file};
use serde_json::json;

use super::options::Format;
use crate::client::api;
use crate::node::cluster::recovery::incomplete_images;
use crate::peers::node_id;
use crate::process::progress::{Amount, ProgressBar};
use crate::registry::maintenance::{Verification, take_back};
use crate::server::lifecycle;
use crate::terminal::output::{complain, counted, say};

/// Verify the log, the state and all blobs of a stopped node.
///
/// Exits with status 1 if something is damaged. A running cluster verifies its blobs with `flotilla scrub run`.
///
/// Example: `flotilla fsck --data-dir /var/lib/flotilla`
#[derive(Debug, clap::Args)]
pub(super) struct Fsck {
    /// The data directory of the node
    #[arg(long, value_name = "DIR", env = "FLOTILLA_DATA_DIR", default_value = "data")]
    #[arg(value_parser = crate::values::path::option())]
    data_dir: PathBuf,

    /// Move damaged blobs to `damaged/`. When the node starts, it copies them from other nodes
    #[arg(long)]
    repair: bool,

    #[command(flatten)]
    format: Format,
}

impl Fsck {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let dir = &self.data_dir;
        anyhow::ensure!(
            dir.join("blobs").exists(),
            "{} is not the data directory of a node: use --data-dir",
            dir.display()
        );
        super::data_dir::become_owner_of(dir)?;
        let _lock = durable_file::lock_folder(dir).context("stop the node first")?;
        let disk = BlobStore::open(dir, 0)?;
        take_back(&disk)?;
        let mut damaged = HashSet::new();
        let mut files = 0_u64;
        let blobs = disk.list()?;
        let progress = ProgressBar::start("verified", Amount::Bytes(blobs.iter().map(|(_, size)| size).sum()));
        for (digest, size_bytes) in blobs {
            files += 1;
            let path = disk.path(&digest);
            let is_intact = match disk.open_blob(&digest) {
                Ok(Some(blob)) => Verification::new(blob, digest.algorithm())
                    .verify(&digest)
                    .map_err(|error| StorageError::io(&path, error)),
                Ok(None) => continue,
                Err(error) => Err(error),
            };
            progress.add(size_bytes);
            if is_intact.unwrap_or_else(|error| {
                complain(format_args!("{}: {error}", path.display()));
                false
            }) {
                continue;
            }
            damaged.insert(digest);
            complain(format_args!("{} is damaged", path.display()));
        }
        drop(progress);
        say(format_args!("Blobs: {files} verified, {} damaged", damaged.len()));

        let read = api::run(async {
            data_dir::check(dir).map_err(io::Error::from)?;
            node_id::load_or_make(dir)?;
            node_id::cluster_of(dir)?;
            Ok(recovery::read_all(dir).await?)
        });
        let read = read.and_then(|read| {
            let rows = read.registry.verify().map_err(io::Error::from)?;
            Ok((read, rows))
        });
        let (Verified { entries, registry, members }, rows) = read.map_err(|error| {
            let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
            match kind {
                Some(ErrorKind::StorageFull | ErrorKind::PermissionDenied | ErrorKind::Unsupported) => error,
                _ => error.context(lifecycle::remedy(dir)),
            }
        })?;
        let mut lost = damaged.clone();
        let mut elsewhere = 0_u64;
        for blob in registry.walk_file_blobs() {
            let (digest, _) = blob?;
            if disk.size(&digest)?.is_some() || damaged.contains(&digest) {
            } else if members == 1 {
                complain(format_args!("{digest} is missing"));
                lost.insert(digest);
            } else {
                elsewhere += 1;
            }
        }
        let incomplete = incomplete_images(&registry, &lost, &mut |image, digest| {
            complain(format_args!("{image} needs {digest}, which is damaged or missing"));
        })?;
        say(format_args!("Log: {entries} entries verified"));
        say(format_args!("State: {rows} rows verified"));
        if elsewhere > 0 {
            say(format_args!(
                "Not on this disk: {}. The node copies those that it should store",
                counted(elsewhere, "blob")
            ));
        }
        self.format.report(&json!({
            "blobs": files,
            "damaged": BTreeSet::from_iter(&damaged),
            "missing": BTreeSet::from_iter(lost.difference(&damaged)),
            "elsewhere": elsewhere,
            "incomplete_images": incomplete,
            "log_entries": entries,
            "state_rows": rows,
        }))?;
        if lost.is_empty() && incomplete == 0 {
            return Ok(ExitCode::SUCCESS);
        }
        if members > 1 && self.repair {
            for digest in &damaged {
                if let Ok(Some(blob)) = disk.open_blob(digest) {
                    disk.set_aside(&blob)?;
                }
            }
            say("Moved damaged blobs to `damaged`. The node copies them from other nodes when it starts");
        } else if members > 1 && !damaged.is_empty() {
            say("Add --repair to replace damaged blobs with copies from other nodes");
        }
        Ok(ExitCode::FAILURE)
    }
}
