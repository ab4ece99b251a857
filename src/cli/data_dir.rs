//! Commands that change the data directory of a node that is stopped, or tell the node what to do at its next start.

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use crate::node::cluster::recovery::StartRequest;
use crate::terminal::output::say;

/// A change of a node's own data.
#[derive(Debug, clap::Args)]
pub(super) struct AtNextStart {
    /// The data directory of the node
    #[arg(long, value_name = "DIR", env = "FLOTILLA_DATA_DIR", default_value = "data")]
    #[arg(value_parser = crate::values::path::option())]
    pub(super) data_dir: PathBuf,

    /// Go ahead. Without this flag, the command only says what would happen
    #[arg(short, long)]
    yes: bool,
}

impl AtNextStart {
    /// The id of the node; `None` if its file is damaged.
    pub(super) fn node_id(&self) -> anyhow::Result<Option<String>> {
        let dir = &self.data_dir;
        // An archive has blobs, too.
        ensure!(
            dir.join("blobs").exists() && !dir.join("oci-layout").exists(),
            "{} is not the data directory of a node: use --data-dir",
            dir.display()
        );
        become_owner_of(dir)?;
        let id = std::fs::read_to_string(dir.join("node.id")).unwrap_or_default();
        Ok(Some(id.trim().to_owned()).filter(|id| !id.is_empty()))
    }

    /// Has the node do this at its next start, if the operator agrees.
    pub(super) fn request(&self, task: StartRequest, consequence: &str) -> anyhow::Result<()> {
        ensure!(self.yes, "{consequence}. Add --yes to continue");
        task.request(&self.data_dir)?;
        say("Restart the node within an hour.");
        Ok(())
    }
}

/// Continues as the owner of a data directory if this is root. Otherwise, the node could not read what the command wrote
/// there.
pub(super) fn become_owner_of(dir: &Path) -> anyhow::Result<()> {
    let owner = std::fs::metadata(dir).with_context(|| dir.display().to_string())?;
    if !rustix::process::geteuid().is_root() || owner.uid() == 0 {
        return Ok(());
    }
    let mut command = std::process::Command::new(std::env::current_exe()?);
    let error = command.args(std::env::args_os().skip(1)).uid(owner.uid()).gid(owner.gid()).exec();
    Err(error).with_context(|| {
        format!("cannot switch to the user that owns {}: run this command as that user", dir.display())
    })
}
