//! The paths of blobs, and the directories that must exist before the first one.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, SystemTime};

use super::passing;
use super::sums::Sums;
use crate::digest::{Algorithm, Digest};
use crate::durable_file;
use crate::error::{StorageError, if_exists};

/// Directories that changed within this time before the start may contain names that a killed process did not sync.
/// Older changes were either written back by the kernel (within half a minute) or lost, and are then not visible.
const RECENT: Duration = Duration::from_secs(3600);

/// The extension of a blob's checksums.
const SUMS: &str = "sums";

#[derive(Debug)]
pub(super) struct BlobPaths {
    blobs: PathBuf,
    pub(super) staging: PathBuf,
    /// The directory for damaged files.
    pub(super) damaged: PathBuf,
}

impl BlobPaths {
    pub(super) fn prepare(dir: &Path) -> Result<Self, StorageError> {
        let paths = BlobPaths { blobs: dir.join("blobs"), staging: dir.join("staging"), damaged: dir.join("damaged") };
        for algorithm in Algorithm::ALL {
            paths.prepare_algorithm(algorithm)?;
        }
        durable_file::create_dir_durably(&paths.staging)?;
        paths.empty_staging()?;
        Ok(paths)
    }

    /// Creates all 256 directories and syncs them with one call, so that sealing a blob never has to create one.
    fn prepare_algorithm(&self, algorithm: Algorithm) -> Result<(), StorageError> {
        let root = self.blobs.join(algorithm.name());
        durable_file::create_dir_durably(&root)?;
        let mut has_created = false;
        for prefix in 0..=255u8 {
            let folder = root.join(hex::encode([prefix]));
            match fs::create_dir(&folder) {
                Ok(()) => has_created = true,
                Err(error) if error.kind() == ErrorKind::AlreadyExists => sync_if_recent(&folder)?,
                Err(error) => return Err(StorageError::io(&folder, error)),
            }
        }
        if has_created { durable_file::sync_folder(&root) } else { Ok(()) }
    }

    fn empty_staging(&self) -> Result<(), StorageError> {
        let (passing, unfinished): (Vec<_>, Vec<_>) =
            entries(&self.staging)?.into_iter().partition(|path| passing::is_passing(path));
        for path in unfinished {
            fs::remove_file(&path).map_err(|error| StorageError::io(&path, error))?;
        }
        if !passing.is_empty() {
            // There may be thousands, and the start of a node must not wait for them.
            let deleting = thread::Builder::new().name("passing files".to_owned()).spawn(|| delete_all(passing));
            deleting.map_err(|error| StorageError::io(&self.staging, error))?;
        }
        Ok(())
    }

    /// The path of a damaged file.
    pub(super) fn aside(&self, digest: &Digest) -> PathBuf {
        self.damaged.join(format!("{}-{}", digest.algorithm().name(), digest.hex()))
    }

    /// The digests of the files in the directory for damaged files. Empty if that directory does not exist.
    pub(super) fn all_aside(&self) -> Result<Vec<Digest>, StorageError> {
        if !self.damaged.exists() {
            return Ok(Vec::new());
        }
        let digest = |path: PathBuf| path.file_name()?.to_str()?.replacen('-', ":", 1).parse().ok();
        Ok(entries(&self.damaged)?.into_iter().filter_map(digest).collect())
    }

    /// Deletes the oldest damaged files that have a good copy on this node, so that at most `limit` of them remain
    /// after one is added. Damaged files without a good copy may still be needed: a file also looks damaged if the
    /// memory or the disk controller is faulty.
    pub(super) fn make_room_in_damaged(&self, limit: usize) -> Result<(), StorageError> {
        let replaced = self.all_aside()?.into_iter().filter(|digest| self.blob(digest).exists());
        let mut aside: Vec<_> = replaced.map(|digest| self.aside(&digest)).collect();
        aside.sort_by_cached_key(|path| fs::metadata(path).and_then(|metadata| metadata.modified()).ok());
        let excess = (aside.len() + 1).saturating_sub(limit);
        for path in aside.iter().take(excess) {
            // Another thread may have deleted it.
            if_exists(path, fs::remove_file(path))?;
        }
        Ok(())
    }

    pub(super) fn folder(&self, digest: &Digest) -> PathBuf {
        let prefix = hex::encode(&digest.as_bytes()[..1]);
        self.blobs.join(digest.algorithm().name()).join(prefix)
    }

    pub(super) fn blob(&self, digest: &Digest) -> PathBuf {
        self.folder(digest).join(digest.hex())
    }

    /// The path of a blob's checksums.
    pub(super) fn sums(&self, digest: &Digest) -> PathBuf {
        self.blob(digest).with_extension(SUMS)
    }

    /// Calls `visit` for each blob with its size in bytes. Also deletes checksums whose blob is missing.
    pub(super) fn walk(&self, visit: &mut dyn FnMut(Digest, u64)) -> Result<(), StorageError> {
        for algorithm in Algorithm::ALL {
            for folder in entries(&self.blobs.join(algorithm.name()))? {
                for path in entries(&folder)? {
                    if path.extension().is_some_and(|extension| extension == SUMS) {
                        // A crash between the deletion of a blob and that of its checksums leaves the checksums behind.
                        if !path.with_extension("").exists() {
                            Sums::remove(&path);
                        }
                        continue;
                    }
                    let Some(digest) = self.digest_of(algorithm, &path) else {
                        tracing::warn!(path = %path.display(), "ignoring a file that is not a blob");
                        continue;
                    };
                    match fs::metadata(&path) {
                        Ok(metadata) => visit(digest, metadata.len()),
                        Err(error) if error.kind() == ErrorKind::NotFound => {}
                        // Continue with the other files.
                        Err(error) => {
                            tracing::error!(path = %path.display(), %error, "could not read the metadata of a file")
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// The digest of the blob at `path`; `None` if no blob belongs at that path.
    fn digest_of(&self, algorithm: Algorithm, path: &Path) -> Option<Digest> {
        let name = path.file_name()?.to_str()?;
        let digest: Digest = format!("{}:{name}", algorithm.name()).parse().ok()?;
        (self.blob(&digest) == path).then_some(digest)
    }
}

fn delete_all(paths: Vec<PathBuf>) {
    for path in paths {
        if let Err(error) = fs::remove_file(&path) {
            tracing::warn!(path = %path.display(), %error, "could not delete a file; the next start deletes it");
        }
    }
}

fn sync_if_recent(folder: &Path) -> Result<(), StorageError> {
    let modified = fs::metadata(folder)
        .and_then(|metadata| metadata.modified())
        .map_err(|error| StorageError::io(folder, error))?;
    // A time in the future is an error here, and is treated as recent.
    match SystemTime::now().duration_since(modified) {
        Ok(age) if age > RECENT => Ok(()),
        _ => durable_file::sync_folder(folder),
    }
}

fn entries(folder: &Path) -> Result<Vec<PathBuf>, StorageError> {
    fs::read_dir(folder)
        .and_then(|entries| entries.map(|entry| entry.map(|entry| entry.path())).collect())
        .map_err(|error| StorageError::io(folder, error))
}
