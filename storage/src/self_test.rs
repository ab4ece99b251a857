//! Verifies at the start, on the disk that will be used, that sled's flush syncs (see [`crate::sync`]).

use std::path::Path;

use crate::database::{Database, Options};
use crate::error::StorageError;
use crate::sync::{COUNTS_SYNCS, sync_calls};

/// Opens a temporary database in `dir`, writes to it, flushes it and deletes it.
///
/// # Errors
/// Returns `SyncNotDurable` if the flush did not sync.
pub fn self_test(dir: &Path) -> Result<(), StorageError> {
    let path = dir.join(format!(".sync-self-test-{}", std::process::id()));
    let result = write_and_check_sync(&path);
    if let Err(error) = std::fs::remove_dir_all(&path) {
        tracing::warn!(path = %path.display(), %error, "could not delete the temporary database of the sync self-test");
    }
    result
}

fn write_and_check_sync(path: &Path) -> Result<(), StorageError> {
    let database = Database::open(path, Options { cache_bytes: 1 << 20 })?;
    let before = sync_calls();
    database.run("writing in the self-test", |db| db.insert(b"key", b"value"))?;
    database.run("flushing in the self-test", |db| db.flush())?;
    if sync_calls() > before || !COUNTS_SYNCS { Ok(()) } else { Err(StorageError::SyncNotDurable) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_self_test_passes_and_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        self_test(dir.path()).unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
