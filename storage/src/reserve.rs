//! A file that holds disk space for the log and the state. If something else fills the disk, the file is deleted, so
//! that the node can continue.

use std::fs::OpenOptions;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;

use crate::durable_file;
use crate::error::StorageError;

// Hidden, because an otherwise empty data directory must still count as empty.
const FILE: &str = ".reserve";

/// The size of the reserve file.
const RESERVED_BYTES: u64 = 64 << 20;

/// A running node deletes the reserve file when less than this is free. By then, the program that fills the disk has
/// got an error of its own, and usually stops. If the reserve were released earlier, that program would use it up too.
const FULL_BYTES: u64 = 1 << 20;

/// The free space that a node needs to start.
const START_BYTES: u64 = 32 << 20;

/// The reserve file is created only if at least this much is free.
const MIN_FREE_TO_RESERVE_BYTES: u64 = 4 * RESERVED_BYTES;

/// Free disk space for this process, in bytes.
pub(crate) fn free_bytes(dir: &Path) -> Result<u64, StorageError> {
    let disk = statvfs(dir).map_err(|error| StorageError::io(dir, error.into()))?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Deletes the reserve file if the node cannot start without its space.
pub fn release_for_start(dir: &Path) -> Result<(), StorageError> {
    release_below(dir, START_BYTES)
}

/// Deletes the reserve file if fewer than `needed` bytes are free.
fn release_below(dir: &Path, needed: u64) -> Result<(), StorageError> {
    let path = dir.join(FILE);
    let free = free_bytes(dir)?;
    // The file is empty on file systems that cannot reserve space.
    let holds_space = std::fs::metadata(&path).is_ok_and(|file| file.blocks() > 0);
    if free < needed && holds_space {
        durable_file::remove(&path)?;
        tracing::error!(
            dir = %dir.display(),
            free_bytes = free,
            "the disk is full: released {} MiB that were reserved for the log. Free some space soon, or this node will stop",
            RESERVED_BYTES >> 20
        );
    }
    Ok(())
}

/// Creates the reserve file if there is enough space, or deletes it if the disk is full. Does nothing on file systems
/// that cannot reserve space.
pub fn hold(dir: &Path) -> Result<(), StorageError> {
    let path = dir.join(FILE);
    if path.exists() || free_bytes(dir)? < MIN_FREE_TO_RESERVE_BYTES {
        return release_below(dir, FULL_BYTES);
    }
    let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
    let file = file.map_err(|error| StorageError::io(&path, error))?;
    match fallocate(&file, FallocateFlags::empty(), 0, RESERVED_BYTES) {
        Ok(()) => Ok(()),
        // These are one number on Linux, but two on macOS.
        Err(error) if [Errno::OPNOTSUPP, Errno::NOTSUP].contains(&error) => Ok(()),
        Err(error) => {
            durable_file::remove(&path)?;
            Err(StorageError::io(&path, error.into()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_takes_up_its_space() {
        let dir = tempfile::tempdir().unwrap();
        hold(dir.path()).unwrap();
        hold(dir.path()).unwrap();
        assert!(std::fs::metadata(dir.path().join(FILE)).unwrap().blocks() >= RESERVED_BYTES / 512);
        release_for_start(dir.path()).unwrap();
        assert!(dir.path().join(FILE).exists(), "the disk is not full");
    }
}
