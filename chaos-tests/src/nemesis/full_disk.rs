//! A disk without any free space.

use std::fs::{self, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;

use crate::cluster::Node;
use crate::namespaces::run;
use crate::wait::until;

const RESERVED_WITHIN: Duration = Duration::from_secs(60);

/// A file that fills the disk of a node to the last byte, until this is dropped.
#[derive(Debug)]
pub struct FullDisk(PathBuf);

impl FullDisk {
    /// Fills the disk as soon as the node has its reserve. This takes no time, so that the node cannot release the reserve
    /// meanwhile.
    ///
    /// # Errors
    /// The node does not reserve space, or the file cannot be written.
    pub async fn of(node: &Node) -> anyhow::Result<Self> {
        let reserve = node.data_dir.join(".reserve");
        let held = async || fs::metadata(&reserve).is_ok_and(|file| file.blocks() > 0).then_some(());
        until(RESERVED_WITHIN, "the node reserves space", held).await?;
        let filler = Self(node.data_dir.join("filler"));
        let free = run(Command::new("df").args(["--output=avail", "--block-size=1K"]).arg(&node.data_dir))?;
        let free: u64 = free.lines().last().context("the free space")?.trim().parse()?;
        let allocated =
            run(Command::new("fallocate").args(["--length", &format!("{}KiB", free - 1024)]).arg(&filler.0));
        // The node may have written something in the meantime.
        if allocated.as_ref().is_err_and(|error| !format!("{error:#}").contains("No space left")) {
            allocated?;
        }
        let mut file = OpenOptions::new().append(true).open(&filler.0)?;
        loop {
            match file.write_all(&[1; 1024]) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::StorageFull => return Ok(filler),
                Err(error) => return Err(error).context("cannot fill the disk"),
            }
        }
    }
}

impl Drop for FullDisk {
    fn drop(&mut self) {
        // Without the sync, a later power cut would bring the file back.
        let folder = self.0.parent().unwrap_or(&self.0);
        if let Err(error) = fs::remove_file(&self.0).and_then(|()| fs::File::open(folder)?.sync_all()) {
            eprintln!("{} stays: {error}", self.0.display());
        }
    }
}
