//! Files with parts of blobs that this node only passes on to its clients. They use space that nothing else needs, and
//! are deleted as soon as something does.
//!
//! They are never synced, and never outlive the process. They lie in `staging/`, which every release empties when it
//! starts.

use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::sums::{BlobFile, Sums};
use crate::digest::Digest;
use crate::error::StorageError;
use crate::sync;

/// The extension of these files.
const EXTENSION: &str = "passing";

/// The most files at a time. Their checksums are kept in memory.
const FILES_MAX: usize = 8192;

/// Orders the uses of all files.
static USES: AtomicU64 = AtomicU64::new(0);

/// Whether the file at `path` is one of these.
pub(super) fn is_passing(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == EXTENSION)
}

/// The file of one part of a blob. Offsets count from the beginning of the part.
#[derive(Debug)]
pub struct PassingFile {
    path: PathBuf,
    digest: Digest,
    size: u64,
    sums: Sums,
    /// The space that is set aside for the file, in bytes.
    reserved: AtomicU64,
    written: AtomicU64,
    last_use: AtomicU64,
    is_deleted: AtomicBool,
}

impl PassingFile {
    /// Opens the file. Only the bytes that have been written can be read.
    pub fn open(&self) -> io::Result<BlobFile> {
        Ok(BlobFile::new(File::open(&self.path)?, self.size, self.digest, Some(self.sums.clone())))
    }

    /// Records a use. The files that were not used for the longest time are deleted first. Does not block.
    pub fn touch(&self) {
        self.last_use.store(USES.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Whether the file has been deleted. Does not block.
    pub fn is_deleted(&self) -> bool {
        self.is_deleted.load(Ordering::Relaxed)
    }

    /// Frees the file's space, even if a slow client still has it open.
    fn erase(&self) {
        let emptied = File::options().write(true).open(&self.path).and_then(|file| file.set_len(0));
        match fs::remove_file(&self.path).and(emptied) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(path = %self.path.display(), %error, "could not delete a file; the next start deletes it");
            }
            _ => {}
        }
    }
}

/// Fills a [`PassingFile`]. Dropping it gives back the space that was not used.
#[derive(Debug)]
pub struct PassingWriter {
    files: Arc<PassingFiles>,
    part: Arc<PassingFile>,
    file: File,
    length: u64,
}

impl PassingWriter {
    /// The file, for its readers.
    pub fn file(&self) -> &Arc<PassingFile> {
        &self.part
    }

    /// Appends bytes.
    ///
    /// # Errors
    /// Fails if the disk fails, or if the file was deleted to make room.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        let failed = |error| StorageError::io(&self.part.path, error);
        self.file.write_all_at(bytes, self.length).map_err(failed)?;
        let mut list = self.files.list.lock();
        if self.part.is_deleted() {
            return Err(failed(ErrorKind::NotFound.into()));
        }
        self.length += bytes.len() as u64;
        self.part.written.store(self.length, Ordering::Relaxed);
        list.written += bytes.len() as u64;
        Ok(())
    }

    /// Starts to write the file to the disk, so that the page cache does not fill with unwritten pages.
    pub fn finish(self) {
        sync::start_writeback(&self.file, 0, self.length);
    }
}

impl Drop for PassingWriter {
    fn drop(&mut self) {
        let mut list = self.files.list.lock();
        if !self.part.is_deleted() {
            let reserved = self.part.reserved.swap(self.length, Ordering::Relaxed);
            list.reserved = list.reserved - reserved + self.length;
        }
    }
}

/// All such files of a store.
#[derive(Debug, Default)]
pub struct PassingFiles {
    /// Never held during I/O.
    list: Mutex<FileList>,
}

/// All sizes are in bytes.
#[derive(Debug, Default)]
struct FileList {
    files: Vec<Arc<PassingFile>>,
    reserved: u64,
    /// Includes files that are being deleted.
    written: u64,
    /// How much the files may use, as of the last call of [`PassingFiles::shrink_to`].
    budget: u64,
}

impl FileList {
    fn take(&mut self, position: usize) -> Arc<PassingFile> {
        let file = self.files.swap_remove(position);
        file.is_deleted.store(true, Ordering::Relaxed);
        self.reserved -= file.reserved.load(Ordering::Relaxed);
        file
    }

    /// Takes the least recently used files off the list, until the rest is within the limits.
    fn take_excess(&mut self) -> Vec<Arc<PassingFile>> {
        let mut taken = Vec::new();
        while self.reserved > self.budget || self.files.len() > FILES_MAX {
            let last_use = |position: &usize| self.files[*position].last_use.load(Ordering::Relaxed);
            let Some(oldest) = (0..self.files.len()).min_by_key(last_use) else { break };
            taken.push(self.take(oldest));
        }
        taken
    }
}

impl PassingFiles {
    /// The size of all files, in bytes. Does not block.
    pub fn bytes(&self) -> u64 {
        self.list.lock().written
    }

    /// How many bytes the files may use, as of the last look at the disk. Does not block.
    pub fn budget(&self) -> u64 {
        self.list.lock().budget
    }

    /// Deletes files until they use at most `budget` bytes.
    pub(super) fn shrink_to(&self, budget: u64) {
        let excess = {
            let mut list = self.list.lock();
            list.budget = budget;
            list.take_excess()
        };
        self.erase(&excess);
    }

    /// Creates an empty file for `size` bytes, and deletes others to make room for it.
    pub(super) fn create(
        self: &Arc<Self>,
        folder: &Path,
        digest: Digest,
        size: u64,
        sums: Sums,
    ) -> Result<PassingWriter, StorageError> {
        if size > self.budget() {
            return Err(StorageError::Full { folder: folder.to_owned(), reason: "has no space to spare".to_owned() });
        }
        let now = USES.fetch_add(1, Ordering::Relaxed);
        // The files of the last process may still be there, so the name is random.
        let path = folder.join(format!("{}-{:016x}.{EXTENSION}", digest.hex(), RandomState::new().hash_one(now)));
        let file = File::create_new(&path).map_err(|error| StorageError::io(&path, error))?;
        let part = Arc::new(PassingFile {
            path,
            digest,
            size,
            sums,
            reserved: AtomicU64::new(size),
            written: AtomicU64::new(0),
            last_use: AtomicU64::new(now),
            is_deleted: AtomicBool::new(false),
        });
        let excess = {
            let mut list = self.list.lock();
            list.files.push(Arc::clone(&part));
            list.reserved += size;
            list.take_excess()
        };
        self.erase(&excess);
        Ok(PassingWriter { files: Arc::clone(self), part, file, length: 0 })
    }

    /// Deletes a file, unless that has happened.
    pub fn delete(&self, file: &Arc<PassingFile>) {
        let taken = {
            let mut list = self.list.lock();
            let position = list.files.iter().position(|listed| Arc::ptr_eq(listed, file));
            position.map(|position| list.take(position))
        };
        self.erase(taken.as_slice());
    }

    /// Stops counting files that somebody else has deleted. Looks at one of them, and only at all if that one is gone.
    pub fn forget_vanished(&self) {
        let is_gone = |file: &Arc<PassingFile>| file.path.try_exists().is_ok_and(|exists| !exists);
        let sample = {
            let files = &self.list.lock().files;
            files.get(RandomState::new().hash_one(()) as usize % files.len().max(1)).cloned()
        };
        if sample.as_ref().is_some_and(is_gone) {
            let files = self.list.lock().files.clone();
            files.iter().filter(|file| is_gone(file)).for_each(|file| self.delete(file));
        }
    }

    fn erase(&self, files: &[Arc<PassingFile>]) {
        for file in files {
            file.erase();
            self.list.lock().written -= file.written.load(Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Algorithm, BlobStore, SUMMED_BYTES, Summing};

    const PART: u64 = 2 * SUMMED_BYTES as u64;

    /// A store whose limit leaves room for four parts, and for as much again.
    fn store(dir: &Path) -> BlobStore {
        let store = BlobStore::open(dir, 0).unwrap();
        store.set_limit(Some(8 * PART));
        store
    }

    fn begin(store: &BlobStore, content: &[u8]) -> Result<PassingWriter, StorageError> {
        let mut summing = Summing::default();
        summing.update(content);
        store.create_passing(Digest::of(Algorithm::Sha256, content), content.len() as u64, summing.finish())
    }

    fn part(store: &BlobStore, byte: u8) -> Arc<PassingFile> {
        let content = vec![byte; PART as usize];
        let mut writer = begin(store, &content).unwrap();
        writer.write(&content).unwrap();
        Arc::clone(writer.file())
    }

    #[test]
    fn they_take_half_of_the_room_and_the_least_recently_used_is_deleted_first() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path());
        let parts = [0, 1, 2, 3].map(|byte| part(&store, byte));
        parts[0].touch();
        part(&store, 4);
        assert_eq!(parts.each_ref().map(|part| part.is_deleted()), [false, true, false, false]);
        assert_eq!(store.passing().bytes(), 4 * PART);
        assert!(matches!(begin(&store, &vec![0; 5 * PART as usize]), Err(StorageError::Full { .. })));
        assert_eq!(store.passing().bytes(), 4 * PART, "nothing is deleted for a file that cannot fit");
    }

    #[test]
    fn they_count_for_nothing_and_give_way_to_a_blob_that_needs_all_the_room() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path());
        let parts = [0, 1, 2, 3].map(|byte| part(&store, byte));
        let opened = parts[0].open().unwrap();
        assert_eq!((store.used_bytes(), store.staging_bytes(), store.list().unwrap()), (0, 0, Vec::new()));

        let mut staging = store.stage().unwrap();
        for _ in 0..8 {
            staging.write(&vec![9; PART as usize]).unwrap();
            assert!(store.used_bytes() + store.passing().bytes() <= 8 * PART);
        }
        assert!(parts.iter().all(|part| part.is_deleted()));
        assert_eq!(opened.file.metadata().unwrap().len(), 0, "an open file must not keep its space");
    }

    #[test]
    fn a_file_that_is_deleted_while_it_is_written_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path());
        let mut writer = begin(&store, &[1; PART as usize]).unwrap();
        writer.write(&[1; SUMMED_BYTES]).unwrap();
        store.passing().delete(writer.file());
        writer.write(&[1; SUMMED_BYTES]).expect_err("deleted");
        drop(writer);
        assert_eq!(store.passing().bytes(), 0);
        assert_eq!(fs::read_dir(dir.path().join("staging")).unwrap().count(), 0);
        assert!([0, 1, 2, 3].map(|byte| part(&store, byte)).iter().all(|part| !part.is_deleted()));
    }

    #[test]
    fn files_that_an_operator_has_deleted_no_longer_count_as_free_space() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path());
        let parts = [0, 1].map(|byte| part(&store, byte));
        store.passing().forget_vanished();
        assert_eq!(store.passing().bytes(), 2 * PART);
        parts.iter().for_each(|part| fs::remove_file(&part.path).unwrap());
        store.passing().forget_vanished();
        assert_eq!(store.passing().bytes(), 0);
    }

    #[test]
    fn they_leave_the_space_that_others_on_a_shared_disk_need() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path());
        let kept = part(&store, 1);
        store.set_passing_floor(u64::MAX);
        store.trim_passing().unwrap();
        assert!(kept.is_deleted());
        store.require_room().unwrap();
    }
}
