//! Small files and directories that survive a power cut: they are written completely or not at all.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::error::{StorageError, if_exists};

/// Replaces a file so that a reader finds either the old or the new content, never a mixture, even after a power cut.
///
/// On return the new content is durable.
///
/// # Errors
/// After an error, the old file still exists, unless only the last step failed, which syncs the directory.
pub fn write_atomically(path: &Path, bytes: &[u8]) -> Result<(), StorageError> {
    write_with_mode(path, bytes, 0o666)
}

/// Replaces a file like [`write_atomically`], but only this user may read the new file (mode 0600).
pub fn write_secret_atomically(path: &Path, bytes: &[u8]) -> Result<(), StorageError> {
    write_with_mode(path, bytes, 0o600)
}

fn write_with_mode(path: &Path, bytes: &[u8], mode: u32) -> Result<(), StorageError> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    // Hidden, because a crash may leave this file in an empty data directory, which must still count as empty.
    let mut name = OsString::from(".");
    name.push(path.file_name().unwrap_or_default());
    name.push(format!(".tmp-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed)));
    let temporary = path.with_file_name(name);

    let result = write_and_sync(&temporary, bytes, mode)
        .and_then(|()| fs::rename(&temporary, path))
        .map_err(|source| StorageError::io(path, source));
    if result.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    result?;

    // After a power cut the rename itself may be lost, although the caller has relied on it.
    sync_folder(parent_of(path))
}

fn write_and_sync(path: &Path, bytes: &[u8], mode: u32) -> std::io::Result<()> {
    let mut file = OpenOptions::new().create(true).truncate(true).write(true).mode(mode).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Reads a small file; `None` if it does not exist.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>, StorageError> {
    if_exists(path, fs::read(path))
}

/// Creates a directory and its missing parents, and makes them durable. Does nothing if the directory exists.
///
/// # Errors
/// Also fails if the path exists but is not a directory.
pub fn create_dir_durably(path: &Path) -> Result<(), StorageError> {
    if path.is_dir() {
        return Ok(());
    }
    let parent = parent_of(path);
    if parent != path {
        create_dir_durably(parent)?;
    }
    // Only the owner may read images, secrets and hashes of passwords.
    match fs::DirBuilder::new().mode(0o700).create(path) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::AlreadyExists && path.is_dir() => {}
        Err(error) => return Err(StorageError::io(path, error)),
    }
    sync_folder(parent)
}

/// Makes files and directories that were created, renamed or deleted in a directory durable.
pub fn sync_folder(path: &Path) -> Result<(), StorageError> {
    File::open(path).and_then(|folder| folder.sync_all()).map_err(|source| StorageError::io(path, source))
}

/// Deletes a file durably. Does nothing if it does not exist.
pub fn remove(path: &Path) -> Result<(), StorageError> {
    match fs::remove_file(path) {
        Ok(()) => sync_folder(parent_of(path)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(StorageError::io(path, error)),
    }
}

fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ if path.is_absolute() => path,
        _ => Path::new("."),
    }
}

/// The lock of a data directory. It is released when this is dropped, or when the process ends.
#[derive(Debug)]
pub struct Lock {
    _file: File,
}

/// Locks a data directory for this process. Does not wait.
///
/// # Errors
/// Returns `Io` of the kind `WouldBlock` if a process, including this one, already holds the lock.
pub fn lock_folder(dir: &Path) -> Result<Lock, StorageError> {
    let path = dir.join("lock");
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(|source| StorageError::io(&path, source))?;
    match file.try_lock() {
        Ok(()) => Ok(Lock { _file: file }),
        Err(TryLockError::WouldBlock) => {
            let source = std::io::Error::new(ErrorKind::WouldBlock, "another process is using this data directory");
            Err(StorageError::io(&path, source))
        }
        Err(TryLockError::Error(source)) => Err(StorageError::io(&path, source)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_whole_and_leaves_nothing_beside_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        assert_eq!(read(&path).unwrap(), None);
        write_atomically(&path, b"one").unwrap();
        write_atomically(&path, b"two").unwrap();
        assert_eq!(read(&path).unwrap().as_deref(), Some(&b"two"[..]));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        remove(&path).unwrap();
        remove(&path).unwrap();
        assert_eq!(read(&path).unwrap(), None);
    }

    #[test]
    fn a_secret_is_for_its_owner_alone() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        write_secret_atomically(&path, b"one").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn folders_are_made_with_their_parents() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("a/b/c");
        create_dir_durably(&deep).unwrap();
        create_dir_durably(&deep).unwrap();
        assert!(deep.is_dir());
        fs::write(dir.path().join("file"), b"").unwrap();
        assert!(create_dir_durably(&dir.path().join("file")).is_err());
    }

    #[test]
    fn a_folder_is_locked_once() {
        let dir = tempfile::tempdir().unwrap();
        let lock = lock_folder(dir.path()).unwrap();
        let second = lock_folder(dir.path()).unwrap_err();
        assert!(matches!(second, StorageError::Io { error, .. } if error.kind() == ErrorKind::WouldBlock));
        drop(lock);
        lock_folder(dir.path()).unwrap();
    }
}
