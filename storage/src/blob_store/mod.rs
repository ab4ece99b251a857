//! Content-addressed files: `blobs/<algorithm>/ab/abcd…`. Each is first written in `staging/`. Next to each blob of
//! more than one piece, `abcd….sums` has the checksums of its pieces.
//!
//! A blob that is visible here is durable, and its content matched its digest when it was sealed.

mod direct;
mod layout;
mod room;
mod staging;
mod sums;

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::digest::Digest;
use crate::durable_file;
use crate::error::StorageError;
use layout::BlobPaths;
use room::Room;
use staging::Purpose;
pub use staging::{SealError, Staging};
pub use sums::{BlobFile, SUMMED_BYTES, Summing, Sums};

/// The largest number of damaged files that are kept although they have been replaced.
pub(crate) const ASIDE_MAX: usize = 100;

/// The blobs of one node. Clones share the store. All methods can be called from any thread.
#[derive(Clone, Debug)]
pub struct BlobStore {
    inner: Arc<BlobStoreInner>,
}

#[derive(Debug)]
struct BlobStoreInner {
    layout: BlobPaths,
    room: Room,
    /// Digests whose file has its final name, but whose directory is not synced yet, with the number of seals in
    /// progress. Until then, they count as missing: a node must never claim to have a blob that a power cut may remove.
    unsynced: Mutex<HashMap<Digest, usize>>,
    /// Digests whose file could not be read, until it is replaced or can be read again.
    unreadable: Mutex<HashSet<Digest>>,
    /// Locked while a blob's file gets or loses its name.
    naming: Mutex<()>,
}

/// A file that is no longer a blob. Dropping this deletes it, which takes time for a large one.
#[derive(Debug)]
pub struct TakenOut {
    path: PathBuf,
}

impl Drop for TakenOut {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "could not delete a file; the next start deletes it");
        }
    }
}

impl BlobStore {
    /// Opens the store in a data directory: creates its directories, and deletes what a crash has left in `staging/`.
    /// Blobs leave `min_free` bytes on the disk for the log and the state.
    pub fn open(dir: &Path, min_free: u64) -> Result<Self, StorageError> {
        let layout = BlobPaths::prepare(dir)?;
        let room = Room::new(dir.to_path_buf(), min_free);
        let unsynced = Mutex::default();
        let unreadable = Mutex::default();
        let naming = Mutex::default();
        Ok(BlobStore { inner: Arc::new(BlobStoreInner { layout, room, unsynced, unreadable, naming }) })
    }

    /// Checks the free disk space and the limit for new data.
    ///
    /// # Errors
    /// `Full`, or `Io`.
    pub fn require_room(&self) -> Result<(), StorageError> {
        self.require_free_space()?;
        self.require_within_limit(1)
    }

    /// Checks only the free disk space.
    ///
    /// # Errors
    /// `Full`, or `Io`.
    pub fn require_free_space(&self) -> Result<(), StorageError> {
        self.inner.room.require_free()
    }

    /// Checks that a blob of this size in bytes would be within the limit. Does not block.
    ///
    /// # Errors
    /// `Full`.
    pub fn require_within_limit(&self, size: u64) -> Result<(), StorageError> {
        self.inner.room.require_within_limit(size)
    }

    /// Limits the size of all blobs, finished or not, in bytes. Call [`BlobStore::measure`] first. Does not block.
    pub fn set_limit(&self, limit: Option<u64>) {
        self.inner.room.set_limit(limit);
    }

    /// Whether the limit is reached, or has lately kept a blob out.
    pub fn is_at_limit(&self) -> bool {
        self.inner.room.is_at_limit()
    }

    /// Adds up the sizes of all blobs. From then on, the store keeps the sum up to date.
    pub fn measure(&self) -> Result<(), StorageError> {
        self.inner.room.measure(|| {
            let mut sum = 0;
            self.for_each(&mut |_, size_bytes| sum += size_bytes)?;
            Ok(sum)
        })
    }

    /// The size of all blobs, finished or not, in bytes. Only valid after [`BlobStore::measure`].
    pub fn used_bytes(&self) -> u64 {
        self.inner.room.used()
    }

    /// The size of the file system in bytes.
    pub fn capacity_bytes(&self) -> Result<u64, StorageError> {
        self.inner.room.capacity()
    }

    /// The free disk space in bytes.
    pub fn free_bytes(&self) -> Result<u64, StorageError> {
        self.inner.room.free()
    }

    /// Starts a new blob. Its digest need not be known yet.
    ///
    /// # Errors
    /// `Io`, or `Full`.
    pub fn stage(&self) -> Result<Staging, StorageError> {
        Staging::create(self.clone(), Purpose::New)
    }

    /// Starts a copy of a blob that another node hashes, for [`Staging::seal_copy`].
    ///
    /// # Errors
    /// `Io`, or `Full`.
    pub fn stage_copy(&self) -> Result<Staging, StorageError> {
        Staging::create(self.clone(), Purpose::Copy)
    }

    /// Starts a blob that is passed on to clients, and perhaps not kept. The limit only applies when it is sealed.
    ///
    /// # Errors
    /// `Io`, or `Full`.
    pub fn stage_in_transit(&self) -> Result<Staging, StorageError> {
        Staging::create(self.clone(), Purpose::Transit)
    }

    /// Opens a blob for reading; `None` if this node does not have it.
    pub fn open_blob(&self, digest: &Digest) -> Result<Option<BlobFile>, StorageError> {
        let path = self.path(digest);
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(StorageError::io(&path, error)),
        };
        // Checked after opening the file, which may just have got its name.
        if self.is_unsynced(digest) {
            return Ok(None);
        }
        let size = file.metadata().map_err(|error| StorageError::io(&path, error))?.len();
        let sums = (size > SUMMED_BYTES as u64).then(|| Sums::read(&self.inner.layout.sums(digest))).flatten();
        Ok(Some(BlobFile::new(file, size, *digest, sums)))
    }

    /// Stores the checksums of a blob. A failure is only logged: without checksums, a blob that is read as a whole is
    /// verified by its digest.
    pub fn keep_sums(&self, digest: &Digest, sums: &Sums) {
        let staged = self.inner.layout.staging().join(format!("{:016x}.sums", RandomState::new().hash_one(digest)));
        if let Err(error) = sums.write(&staged, &self.inner.layout.sums(digest)) {
            tracing::warn!(%digest, %error, "could not store the checksums of a blob");
            Sums::remove(&staged);
        }
    }

    /// The size of a blob in bytes; `None` if this node does not have it.
    pub fn size(&self, digest: &Digest) -> Result<Option<u64>, StorageError> {
        let found = self.size_on_disk(digest)?;
        // Checked after finding the file, which may just have got its name.
        Ok(found.filter(|_| !self.is_unsynced(digest)))
    }

    /// Whether the last attempt to read a blob's file failed. Such a file does not count as a copy.
    pub fn is_unreadable(&self, digest: &Digest) -> bool {
        self.inner.unreadable.lock().contains(digest)
    }

    /// Records that a blob's file cannot be read, and keeps it. If `blob` is given, but the file has been replaced
    /// since it was opened, does nothing.
    pub fn found_unreadable(&self, digest: &Digest, blob: Option<&BlobFile>) {
        let _turn = self.inner.naming.lock();
        if blob.is_none_or(|blob| blob.is_at(&self.path(digest))) {
            self.inner.unreadable.lock().insert(*digest);
        }
    }

    /// Records that a blob's file can be read. Returns whether it could not be read before.
    pub fn found_readable(&self, digest: &Digest) -> bool {
        self.inner.unreadable.lock().remove(digest)
    }

    /// Removes a blob. Its file is deleted when the result is dropped; `None` if there is no such blob. The caller must
    /// make sure that no node was promised this blob.
    ///
    /// The removal is not synced. If the blob returns after a power cut, the next comparison of all files with the
    /// state finds it.
    pub fn take_out(&self, digest: &Digest) -> Result<Option<TakenOut>, StorageError> {
        let path = self.path(digest);
        let name = format!("{:016x}.removed", RandomState::new().hash_one(digest));
        let target = self.inner.layout.staging().join(name);
        match fs::rename(&path, &target) {
            Ok(()) => {
                self.inner.room.remove(length_of(&target));
                Sums::remove(&self.inner.layout.sums(digest));
                self.found_readable(digest);
                Ok(Some(TakenOut { path: target }))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(StorageError::io(&path, error)),
        }
    }

    /// Moves the file of a damaged blob out of the store. Returns the new path, or `None` if the file has been replaced.
    ///
    /// It stays there until the store has a good copy, and then as one of the newest [`ASIDE_MAX`], so that operators can
    /// examine it. If the disk is full, replaced files are deleted.
    pub fn set_aside(&self, blob: &BlobFile) -> Result<Option<PathBuf>, StorageError> {
        let digest = blob.digest();
        let path = self.path(digest);
        let folder = self.inner.layout.damaged();
        durable_file::create_dir_durably(folder)?;
        self.inner.layout.make_room_in_damaged(if self.require_room().is_ok() { ASIDE_MAX } else { 1 })?;
        let _turn = self.inner.naming.lock();
        if !blob.is_at(&path) {
            return Ok(None);
        }
        let target = self.inner.layout.aside(digest);
        match fs::rename(&path, &target) {
            Ok(()) => {
                self.inner.room.remove(length_of(&target));
                Ok(Some(target))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(StorageError::io(&path, error)),
        }
    }

    /// Damaged files that have not been replaced yet. [`BlobStore::take_back`] returns them to the store.
    pub fn not_replaced(&self) -> Result<Vec<BlobFile>, StorageError> {
        let mut files = Vec::new();
        for digest in self.inner.layout.all_aside()? {
            if self.size_on_disk(&digest)?.is_none() {
                let path = self.inner.layout.aside(&digest);
                let opened = File::open(&path).and_then(|file| Ok((file.metadata()?.len(), file)));
                let (size, file) = opened.map_err(|error| StorageError::io(&path, error))?;
                files.push(BlobFile::new(file, size, digest, None));
            }
        }
        Ok(files)
    }

    /// Returns a file to the store that turned out to be intact.
    pub fn take_back(&self, digest: &Digest) -> Result<(), StorageError> {
        let aside = self.inner.layout.aside(digest);
        let path = self.path(digest);
        let _turn = self.inner.naming.lock();
        if self.size_on_disk(digest)?.is_none() {
            fs::rename(&aside, &path).map_err(|error| StorageError::io(&path, error))?;
            self.inner.room.add(length_of(&path));
            durable_file::sync_folder(&self.inner.layout.folder(digest))?;
        }
        Ok(())
    }

    /// All blobs with their sizes in bytes, in no particular order. For large stores prefer [`BlobStore::for_each`].
    pub fn list(&self) -> Result<Vec<(Digest, u64)>, StorageError> {
        let mut blobs = Vec::new();
        self.for_each(&mut |digest, size_bytes| blobs.push((digest, size_bytes)))?;
        Ok(blobs)
    }

    /// Calls `visit` for each blob with its size in bytes, in no particular order. May miss blobs that are added or
    /// removed in the meantime.
    pub fn for_each(&self, visit: &mut dyn FnMut(Digest, u64)) -> Result<(), StorageError> {
        self.inner.layout.walk(&mut |digest, size_bytes| {
            if !self.is_unsynced(&digest) {
                visit(digest, size_bytes);
            }
        })
    }

    /// The disk space that unfinished blobs use, in bytes. May miss some that are added or removed in the meantime.
    pub fn staging_bytes(&self) -> u64 {
        let Ok(entries) = fs::read_dir(self.inner.layout.staging()) else { return 0 };
        entries.flatten().filter_map(|entry| entry.metadata().ok()).map(|metadata| metadata.len()).sum()
    }

    /// The path of a blob, whether or not it exists.
    pub fn path(&self, digest: &Digest) -> PathBuf {
        self.inner.layout.blob(digest)
    }

    /// The time since a blob was written, by this machine's clock; `None` if it is missing or the time is unknown.
    pub fn age(&self, digest: &Digest) -> Option<Duration> {
        fs::metadata(self.path(digest)).ok()?.modified().ok()?.elapsed().ok()
    }

    fn is_unsynced(&self, digest: &Digest) -> bool {
        self.inner.unsynced.lock().contains_key(digest)
    }

    fn size_on_disk(&self, digest: &Digest) -> Result<Option<u64>, StorageError> {
        let path = self.path(digest);
        match fs::metadata(&path) {
            Ok(metadata) => Ok(Some(metadata.len())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(StorageError::io(&path, error)),
        }
    }

    /// Durably gives a synced file of `length` bytes the name of its blob. It replaces an existing file, which may be
    /// damaged. Returns the size of that file in bytes, or 0.
    fn publish(&self, staged: &Path, digest: &Digest, length: u64) -> Result<u64, StorageError> {
        let target = self.path(digest);
        let is_there = {
            let mut unsynced = self.inner.unsynced.lock();
            let others = unsynced.get(digest).copied().unwrap_or(0);
            // A good copy exists already, and after a power cut one of the two files will be there.
            let is_there = others == 0 && self.size_on_disk(digest).is_ok_and(|size| size == Some(length));
            if !is_there {
                unsynced.insert(*digest, others + 1);
            }
            is_there
        };
        let renamed = {
            let _turn = self.inner.naming.lock();
            let replaced = length_of(&target);
            let renamed =
                fs::rename(staged, &target).map(|()| replaced).map_err(|error| StorageError::io(&target, error));
            if renamed.is_ok() {
                self.found_readable(digest);
            }
            renamed
        };
        if renamed.is_ok() {
            // After a power cut the rename itself may be lost, and we would have acknowledged a blob that no node can
            // find. If this sync fails, the digest stays in the list: it can never be known whether the name is
            // durable.
            durable_file::sync_folder(&self.inner.layout.folder(digest))?;
        }
        if !is_there {
            let mut unsynced = self.inner.unsynced.lock();
            match unsynced.get_mut(digest) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(unsynced.remove(digest)),
            }
        }
        renamed
    }
}

/// The size of a file in bytes; 0 if it is missing or unknown.
fn length_of(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |metadata| metadata.len())
}

#[cfg(test)]
mod tests;
