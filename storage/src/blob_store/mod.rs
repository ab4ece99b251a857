//! Content-addressed files: `blobs/<algorithm>/ab/abcd…`. Each file is first written in `staging/`. If a blob has more
//! than one piece, the file `abcd….sums` next to it holds the checksums of its pieces.
//!
//! A blob that is visible here is durable, and its content matched its digest when it was sealed.

mod direct;
mod layout;
mod passing;
mod room;
mod staging;
mod sums;

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::digest::Digest;
use crate::durable_file;
use crate::error::{StorageError, if_exists};
use layout::BlobPaths;
pub use passing::{PassingFile, PassingFiles, PassingWriter};
use room::Room;
use staging::StagingPurpose;
pub use staging::{SealError, StagedDigests, Staging};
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
    paths: BlobPaths,
    room: Room,
    /// Digests whose file has its final name, but whose directory is not synced yet, with the number of seals in
    /// progress. These blobs count as missing: a node must never claim to have a blob that a power cut may remove.
    unsynced: Mutex<HashMap<Digest, usize>>,
    /// Digests whose file could not be read. A digest stays here until its file is replaced or can be read again.
    unreadable: Mutex<HashSet<Digest>>,
    /// Held while a blob's file is renamed into or out of its place.
    naming: Mutex<()>,
}

/// The file of a removed blob. Dropping this deletes the file, which takes time if it is large.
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
        let paths = BlobPaths::prepare(dir)?;
        let room = Room::new(dir.to_path_buf(), min_free);
        room.trim_passing()?;
        let unsynced = Mutex::default();
        let unreadable = Mutex::default();
        let naming = Mutex::default();
        Ok(BlobStore { inner: Arc::new(BlobStoreInner { paths, room, unsynced, unreadable, naming }) })
    }

    /// Fails with `Full` if the disk has too little free space, or if the blobs have reached their size limit.
    pub fn require_room(&self) -> Result<(), StorageError> {
        self.require_free_space()?;
        self.require_within_limit(1)
    }

    /// Fails with `Full` if the disk has too little free space. Ignores the size limit of the blobs.
    pub fn require_free_space(&self) -> Result<(), StorageError> {
        self.inner.room.require_free()
    }

    /// Fails with `Full` if another blob of `size` bytes would exceed the size limit. Does not block.
    pub fn require_within_limit(&self, size: u64) -> Result<(), StorageError> {
        self.inner.room.require_within_limit(size)
    }

    /// Limits the size of all blobs, finished or not, in bytes. Call [`BlobStore::measure`] first. Does not block.
    pub fn set_limit(&self, limit: Option<u64>) {
        self.inner.room.set_limit(limit);
    }

    /// Whether the size limit is reached, or is nearly reached and has recently caused a blob to be refused.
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

    /// The free disk space in bytes, including the space of passing files.
    pub fn free_bytes(&self) -> Result<u64, StorageError> {
        self.inner.room.free()
    }

    /// How many more bytes of blobs fit into the free space and the size limit.
    pub fn room_bytes(&self) -> Result<u64, StorageError> {
        self.inner.room.left()
    }

    /// How many more bytes of blobs the limit allows, whatever the disk has free. Does not block.
    pub fn room_within_limit(&self) -> u64 {
        self.inner.room.left_within_limit()
    }

    /// Starts a file for `size` bytes of a blob that this node only passes on. `sums` are the checksums of these bytes.
    ///
    /// # Errors
    /// Returns `Full` if passing files may not use that much space.
    pub fn create_passing(&self, digest: Digest, size: u64, sums: Sums) -> Result<PassingWriter, StorageError> {
        self.trim_passing()?;
        self.inner.room.passing().create(&self.inner.paths.staging, digest, size, sums)
    }

    /// The passing files of this store.
    pub fn passing(&self) -> &PassingFiles {
        self.inner.room.passing()
    }

    /// Deletes passing files until they use at most half of the room that is left. Every write to the store does that,
    /// but other programs may fill the disk, too.
    pub fn trim_passing(&self) -> Result<(), StorageError> {
        self.inner.room.trim_passing().map(drop)
    }

    /// Makes passing files leave this many bytes free, if that is more than `min_free`. Does not block.
    pub fn set_passing_floor(&self, bytes: u64) {
        self.inner.room.set_passing_floor(bytes);
    }

    /// Starts a new blob. Its digest need not be known yet.
    ///
    /// # Errors
    /// Returns `Full` if there is no room for new data.
    pub fn stage(&self) -> Result<Staging, StorageError> {
        Staging::create(self.clone(), StagingPurpose::New)
    }

    /// Starts a copy of a blob that another node hashes, for [`Staging::seal_copy`].
    ///
    /// # Errors
    /// Returns `Full` if there is no room for new data.
    pub fn stage_copy(&self) -> Result<Staging, StorageError> {
        Staging::create(self.clone(), StagingPurpose::Copy)
    }

    /// Starts a blob that is passed on to clients, and perhaps not kept. The size limit applies only when it is sealed.
    ///
    /// # Errors
    /// Returns `Full` if the disk has too little free space.
    pub fn stage_in_transit(&self) -> Result<Staging, StorageError> {
        Staging::create(self.clone(), StagingPurpose::Transit)
    }

    /// Opens a blob for reading; `None` if this node does not have it.
    pub fn open_blob(&self, digest: &Digest) -> Result<Option<BlobFile>, StorageError> {
        let path = self.path(digest);
        let Some(file) = if_exists(&path, File::open(&path))? else { return Ok(None) };
        // This check must follow the open, because the file may have been renamed into place just before.
        if self.is_unsynced(digest) {
            return Ok(None);
        }
        let size = file.metadata().map_err(|error| StorageError::io(&path, error))?.len();
        let has_several_pieces = size > SUMMED_BYTES as u64;
        let sums = if has_several_pieces { Sums::read(&self.inner.paths.sums(digest)) } else { None };
        Ok(Some(BlobFile::new(file, size, *digest, sums)))
    }

    /// Stores the checksums of a blob. A failure is only logged: without checksums, a blob that is read as a whole is
    /// verified by its digest.
    pub fn keep_sums(&self, digest: &Digest, sums: &Sums) {
        let name = format!("{:016x}.sums", RandomState::new().hash_one(digest));
        let staged = self.inner.paths.staging.join(name);
        if let Err(error) = sums.write(&staged, &self.inner.paths.sums(digest)) {
            tracing::warn!(%digest, %error, "could not store the checksums of a blob");
            Sums::remove(&staged);
        }
    }

    /// The size of a blob in bytes; `None` if this node does not have it.
    pub fn size(&self, digest: &Digest) -> Result<Option<u64>, StorageError> {
        let Some(size) = self.size_on_disk(digest)? else { return Ok(None) };
        // This check must follow the lookup, because the file may have been renamed into place just before.
        if self.is_unsynced(digest) { Ok(None) } else { Ok(Some(size)) }
    }

    /// Whether it is certain that a blob has no file, not even one that is still being synced.
    pub fn has_no_file(&self, digest: &Digest) -> bool {
        matches!(self.size_on_disk(digest), Ok(None))
    }

    /// Whether the last attempt to read a blob's file failed. Such a file does not count as a copy.
    pub fn is_unreadable(&self, digest: &Digest) -> bool {
        self.inner.unreadable.lock().contains(digest)
    }

    /// Records that a blob's file cannot be read. The file is kept. Does nothing if `blob` is given and its file has
    /// been replaced since it was opened.
    pub fn found_unreadable(&self, digest: &Digest, blob: Option<&BlobFile>) {
        let _naming = self.inner.naming.lock();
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
        let target = self.inner.paths.staging.join(name);
        let Some(()) = if_exists(&path, fs::rename(&path, &target))? else { return Ok(None) };
        self.inner.room.remove(length_of(&target));
        Sums::remove(&self.inner.paths.sums(digest));
        self.found_readable(digest);
        Ok(Some(TakenOut { path: target }))
    }

    /// Moves the file of a damaged blob out of the store. Returns its new path, or `None` if the file has been
    /// replaced.
    ///
    /// The damaged file is kept until the store has a good copy. After that, the newest [`ASIDE_MAX`] such files are
    /// kept, so that operators can examine them. If the disk is full, the files that have a good copy are deleted.
    pub fn set_aside(&self, blob: &BlobFile) -> Result<Option<PathBuf>, StorageError> {
        let digest = blob.digest();
        let path = self.path(digest);
        let folder = &self.inner.paths.damaged;
        durable_file::create_dir_durably(folder)?;
        let files_to_keep = if self.require_room().is_ok() { ASIDE_MAX } else { 1 };
        self.inner.paths.make_room_in_damaged(files_to_keep)?;

        let _naming = self.inner.naming.lock();
        if !blob.is_at(&path) {
            return Ok(None);
        }
        let target = self.inner.paths.aside(digest);
        let Some(()) = if_exists(&path, fs::rename(&path, &target))? else { return Ok(None) };
        self.inner.room.remove(length_of(&target));
        Ok(Some(target))
    }

    /// Damaged files that have not been replaced yet. [`BlobStore::take_back`] returns them to the store.
    pub fn not_replaced(&self) -> Result<Vec<BlobFile>, StorageError> {
        let mut files = Vec::new();
        for digest in self.inner.paths.all_aside()? {
            if self.size_on_disk(&digest)?.is_none() {
                let path = self.inner.paths.aside(&digest);
                let file = File::open(&path).map_err(|error| StorageError::io(&path, error))?;
                let size = file.metadata().map_err(|error| StorageError::io(&path, error))?.len();
                files.push(BlobFile::new(file, size, digest, None));
            }
        }
        Ok(files)
    }

    /// Moves a file that was set aside back into the store, because it turned out to be intact.
    pub fn take_back(&self, digest: &Digest) -> Result<(), StorageError> {
        let aside = self.inner.paths.aside(digest);
        let path = self.path(digest);
        let _naming = self.inner.naming.lock();
        if self.size_on_disk(digest)?.is_none() {
            fs::rename(&aside, &path).map_err(|error| StorageError::io(&path, error))?;
            self.inner.room.add(length_of(&path));
            durable_file::sync_folder(&self.inner.paths.folder(digest))?;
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
        self.inner.paths.walk(&mut |digest, size_bytes| {
            if !self.is_unsynced(&digest) {
                visit(digest, size_bytes);
            }
        })
    }

    /// The disk space that unfinished blobs use, in bytes. May miss some that are added or removed in the meantime.
    pub fn staging_bytes(&self) -> u64 {
        let Ok(entries) = fs::read_dir(&self.inner.paths.staging) else { return 0 };
        let unfinished = entries.flatten().filter(|entry| !passing::is_passing(&entry.path()));
        unfinished.filter_map(|entry| entry.metadata().ok()).map(|metadata| metadata.len()).sum()
    }

    /// The path of a blob, whether or not it exists.
    pub fn path(&self, digest: &Digest) -> PathBuf {
        self.inner.paths.blob(digest)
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
        Ok(if_exists(&path, fs::metadata(&path))?.map(|metadata| metadata.len()))
    }

    /// Durably renames a synced file of `length` bytes to the path of its blob. This replaces any existing file, which
    /// may be damaged. Returns the size of the replaced file in bytes, or 0 if there was none.
    fn publish(&self, staged: &Path, digest: &Digest, length: u64) -> Result<u64, StorageError> {
        let target = self.path(digest);
        let has_durable_copy = {
            let mut unsynced = self.inner.unsynced.lock();
            let other_seals = unsynced.get(digest).copied().unwrap_or(0);
            // If a durable copy exists, the blob can stay visible: one of the two files survives a power cut.
            let has_durable_copy = other_seals == 0 && self.size_on_disk(digest).is_ok_and(|size| size == Some(length));
            if !has_durable_copy {
                unsynced.insert(*digest, other_seals + 1);
            }
            has_durable_copy
        };

        let renamed = {
            let _naming = self.inner.naming.lock();
            let replaced_bytes = length_of(&target);
            match fs::rename(staged, &target) {
                Ok(()) => {
                    self.found_readable(digest);
                    Ok(replaced_bytes)
                }
                Err(error) => Err(StorageError::io(&target, error)),
            }
        };
        if renamed.is_ok() {
            // After a power cut the rename itself may be lost, and we would have acknowledged a blob that no node can
            // find. If this sync fails, the digest stays in `unsynced`, because we can never know whether the name is
            // durable.
            durable_file::sync_folder(&self.inner.paths.folder(digest))?;
        }

        if !has_durable_copy {
            let mut unsynced = self.inner.unsynced.lock();
            match unsynced.get_mut(digest) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    unsynced.remove(digest);
                }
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
