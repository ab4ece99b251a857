//! File systems in files, to fill them up, or to lose what was not synced. Needs root and a mount namespace.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::namespaces::run;

/// A file system of its own for a folder. It is unmounted when this is dropped.
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    folder: PathBuf,
}

impl Disk {
    /// Moves a folder to a new disk of this size.
    pub fn under(folder: &Path, mib: u64) -> anyhow::Result<Self> {
        let image = folder.with_extension("disk");
        let old = folder.with_extension("old");
        fs::File::create(&image)?.set_len(mib << 20)?;
        run(Command::new("mkfs.ext4").args(["-q", "-F", "-m", "0"]).arg(&image))?;
        fs::create_dir_all(folder)?;
        fs::rename(folder, &old)?;
        fs::create_dir(folder)?;
        let disk = Self { image, folder: folder.to_owned() };
        disk.mount()?;
        run(Command::new("cp").arg("-a").arg(old.join(".")).arg(folder))?;
        run(Command::new("sync").arg("--file-system").arg(folder))?;
        fs::remove_dir_all(&old)?;
        Ok(disk)
    }

    /// Loses everything that was not synced. No process may use the disk.
    ///
    /// The file contains what the file system has written, but not what it only has in memory.
    pub fn cut_power(&self) -> anyhow::Result<()> {
        let after = self.image.with_extension("after");
        run(Command::new("cp").arg("--sparse=always").arg(&self.image).arg(&after))?;
        run(Command::new("umount").arg(&self.folder))?;
        fs::rename(&after, &self.image)?;
        self.mount()
    }

    fn mount(&self) -> anyhow::Result<()> {
        // The file system must not sync by itself while the file is copied.
        run(Command::new("mount").args(["-o", "loop,commit=300"]).args([&self.image, &self.folder])).map(drop)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("umount").arg("--lazy").arg(&self.folder)) {
            eprintln!("{} stays mounted: {error:#}", self.folder.display());
        }
    }
}
