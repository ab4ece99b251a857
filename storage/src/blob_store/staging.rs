//! New blobs: a file is hashed while it is written, and only becomes visible if its digest matches. For a copy, its
//! checksums are enough.

use std::fs::{self, File, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::BlobStore;
use super::direct::Direct;
use super::sums::{SUMMED_BYTES, Summing, Sums};
use crate::digest::{Algorithm, Digest, Hasher};
use crate::error::StorageError;
use crate::sync;

/// Write-back is started in the background after this many bytes, so that the final sync is short.
const WRITEBACK_BYTES: u64 = 8 << 20;
const READ_BYTES: usize = 256 << 10;

/// Files of at least this length are written with direct I/O, in bytes.
const DIRECT_FROM: u64 = 1 << 20;

/// Why a staged file did not become a blob. The staged file is deleted in any case.
#[derive(Debug, Clone, thiserror::Error)]
pub enum SealError {
    /// The content does not match the expected digest.
    #[error("the content has the digest {actual}")]
    DigestMismatch {
        /// The actual digest, with the same algorithm.
        actual: Digest,
    },
    /// The disk failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// What a file is staged for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// See [`BlobStore::stage`].
    New,
    /// See [`BlobStore::stage_copy`].
    Copy,
    /// See [`BlobStore::stage_in_transit`].
    Transit,
}

/// The digest and checksums of the bytes so far.
#[derive(Debug)]
struct Running {
    /// `None` for a copy.
    sha256: Option<Hasher>,
    sums: Summing,
}

impl Running {
    fn new(purpose: Purpose) -> Self {
        Self { sha256: (purpose != Purpose::Copy).then(|| Hasher::new(Algorithm::Sha256)), sums: Summing::default() }
    }
}

/// A blob that is being written. Dropping it without [`Staging::seal`] deletes its file.
#[derive(Debug)]
pub struct Staging {
    store: BlobStore,
    file: File,
    path: PathBuf,
    length: u64,
    /// How many bytes count against the store's limit.
    counted: u64,
    purpose: Purpose,
    /// `None` after a truncation, when the file must be read again to compute them.
    running: Option<Running>,
    writeback_from: u64,
    dirty: bool,
    /// Writes the end of the file, once it is large.
    direct: Option<Direct>,
    /// Direct writes do not work for this file.
    never_direct: bool,
    /// A sync or a direct write failed. The kernel may have dropped pages, and the next sync would succeed without
    /// them.
    failed: bool,
}

impl Staging {
    pub(super) fn create(store: BlobStore, purpose: Purpose) -> Result<Self, StorageError> {
        if purpose == Purpose::Transit { store.require_free_space() } else { store.require_room() }?;
        loop {
            let path = store.inner.layout.staging().join(format!("{:016x}", RandomState::new().hash_one(())));
            match OpenOptions::new().read(true).write(true).create_new(true).open(&path) {
                Ok(file) => {
                    return Ok(Staging {
                        store,
                        file,
                        path,
                        length: 0,
                        counted: 0,
                        purpose,
                        running: Some(Running::new(purpose)),
                        writeback_from: 0,
                        dirty: true,
                        direct: None,
                        never_direct: false,
                        failed: false,
                    });
                }
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => return Err(StorageError::io(&path, error)),
            }
        }
    }

    /// Appends bytes.
    ///
    /// # Errors
    /// `Full` or `Io`. The length is then unchanged, and the same bytes can be written again. The exception is `Io` for
    /// a large file: all further writes fail with `Closed`.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        if self.failed {
            return Err(StorageError::Closed);
        }
        self.store.require_free_space()?;
        if self.purpose != Purpose::Transit {
            self.count_at_least(self.length + bytes.len() as u64)?;
        }
        self.dirty = true;
        if self.direct.is_none() && self.length >= DIRECT_FROM && !self.never_direct {
            self.go_direct()?;
        }
        let written = match &mut self.direct {
            Some(direct) => direct.write(bytes).inspect_err(|_| self.failed = true),
            None => self.file.write_all_at(bytes, self.length),
        };
        written.map_err(|error| StorageError::io(&self.path, error))?;
        self.length += bytes.len() as u64;
        if let Some(running) = &mut self.running {
            if let Some(sha256) = &mut running.sha256 {
                sha256.update(bytes);
            }
            running.sums.update(bytes);
        }
        if self.direct.is_none() && self.length - self.writeback_from >= WRITEBACK_BYTES {
            self.start_writeback();
        }
        Ok(())
    }

    fn count_at_least(&mut self, length: u64) -> Result<(), StorageError> {
        if length > self.counted {
            self.store.inner.room.stage(length - self.counted)?;
            self.counted = length;
        }
        Ok(())
    }

    fn count_at_most(&mut self, length: u64) {
        if length < self.counted {
            self.store.inner.room.unstage(self.counted - length);
            self.counted = length;
        }
    }

    fn go_direct(&mut self) -> Result<(), StorageError> {
        let start = Direct::start(self.length);
        let mut tail = vec![0; usize::try_from(self.length - start).unwrap_or_default()];
        self.file.read_exact_at(&mut tail, start).map_err(|error| StorageError::io(&self.path, error))?;
        self.direct = Direct::open(&self.path, start, &tail);
        self.never_direct = self.direct.is_none();
        Ok(())
    }

    /// The file, for reading what has been written so far. Call this before the first write, because the file then stays in
    /// the page cache.
    pub fn share(&mut self) -> Result<File, StorageError> {
        self.never_direct = true;
        self.file.try_clone().map_err(|error| StorageError::io(&self.path, error))
    }

    /// The number of bytes written so far.
    pub fn len(&self) -> u64 {
        self.length
    }

    /// Whether nothing has been written yet.
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// The path of the bytes until they are sealed.
    pub fn file_path(&self) -> &Path {
        &self.path
    }

    /// Starts the write-back of all new bytes, without waiting for it. This also happens automatically every 8 MiB.
    pub fn start_writeback(&mut self) {
        if self.length > self.writeback_from {
            sync::start_writeback(&self.file, self.writeback_from, self.length - self.writeback_from);
            self.writeback_from = self.length;
        }
    }

    /// Makes everything written so far durable (`fdatasync`), for example while more data is arriving.
    ///
    /// # Errors
    /// `Io`, and from then on `Closed`, because a second sync may succeed although bytes were lost.
    pub fn sync(&mut self) -> Result<(), StorageError> {
        if self.failed {
            return Err(StorageError::Closed);
        }
        if self.dirty {
            let flushed = self.direct.as_mut().map_or(Ok(()), Direct::flush);
            let synced =
                flushed.and_then(|()| self.file.sync_data()).map_err(|error| StorageError::io(&self.path, error));
            self.failed = synced.is_err();
            synced?;
            self.dirty = false;
            self.writeback_from = self.length;
        }
        Ok(())
    }

    /// Reads written bytes at an offset into `buffer`. Returns how many, or 0 at the end.
    pub fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<usize, StorageError> {
        // A failed write may have left bytes beyond the length, and a direct write may have left padding. Neither is
        // content.
        let in_file = self.direct.as_ref().map_or(self.length, Direct::offset);
        if let Some(direct) = self.direct.as_ref().filter(|_| offset >= in_file) {
            let skip = usize::try_from(offset - in_file).unwrap_or(usize::MAX);
            let pending = direct.pending().get(skip..).unwrap_or_default();
            let count = buffer.len().min(pending.len());
            buffer[..count].copy_from_slice(&pending[..count]);
            return Ok(count);
        }
        let left = usize::try_from(in_file.saturating_sub(offset)).unwrap_or(usize::MAX);
        let end = buffer.len().min(left);
        self.file.read_at(&mut buffer[..end], offset).map_err(|error| StorageError::io(&self.path, error))
    }

    /// Drops everything from `length` on. Does nothing if the file is not longer.
    pub fn truncate(&mut self, length: u64) -> Result<(), StorageError> {
        if length >= self.length {
            return Ok(());
        }
        if self.failed {
            return Err(StorageError::Closed);
        }
        match &mut self.direct {
            Some(direct) if length >= direct.offset() => direct.truncate(length),
            _ => self.cut_file(length)?,
        }
        self.length = length;
        self.writeback_from = self.writeback_from.min(length);
        self.running = (length == 0).then(|| Running::new(self.purpose));
        self.count_at_most(length);
        self.dirty = true;
        Ok(())
    }

    fn cut_file(&mut self, length: u64) -> Result<(), StorageError> {
        self.direct = None;
        self.file.set_len(length).map_err(|error| StorageError::io(&self.path, error))
    }

    /// The digest of everything written so far, and that of its checksums, for [`Staging::seal_copy`]. For sha256 both are
    /// already known, unless [`Staging::truncate`] has shortened the file. Otherwise the file is read again.
    pub fn digests(&self, algorithm: Algorithm) -> Result<(Digest, Digest), StorageError> {
        let (digest, sums) = self.measure(algorithm)?;
        Ok((digest, sums.digest()))
    }

    /// Makes the content durable and visible under its digest. Returns its size in bytes.
    ///
    /// If the store already has the blob, this file replaces the existing one.
    ///
    /// # Errors
    /// `DigestMismatch` if the content has another digest; nothing becomes visible then. `Storage` if the disk failed.
    pub fn seal(self, digest: &Digest) -> Result<u64, SealError> {
        let (actual, sums) = self.measure(digest.algorithm())?;
        if actual != *digest {
            return Err(SealError::DigestMismatch { actual });
        }
        self.publish(digest, &sums)
    }

    /// [`Staging::seal`] for a copy of content that has been hashed elsewhere. It is only hashed again if its checksums do
    /// not have the digest `sums` (ADR 0013).
    pub fn seal_copy(self, digest: &Digest, sums: &Digest) -> Result<u64, SealError> {
        match self.running.as_ref().map(|running| running.sums.clone().finish()) {
            Some(own) if own.digest() == *sums => self.publish(digest, &own),
            _ => self.seal(digest),
        }
    }

    fn publish(mut self, digest: &Digest, sums: &Sums) -> Result<u64, SealError> {
        self.count_at_least(self.length)?;
        // A failed write has been counted.
        self.count_at_most(self.length);
        if let Some(mut direct) = self.direct.take() {
            direct.flush().map_err(|error| StorageError::io(&self.path, error))?;
        }
        // Remove what a failed write may have left, and padding. Neither was hashed.
        let on_disk = self.file.metadata().map_err(|error| StorageError::io(&self.path, error))?.len();
        if on_disk != self.length {
            self.file.set_len(self.length).map_err(|error| StorageError::io(&self.path, error))?;
            self.dirty = true;
        }
        self.sync()?;
        let replaced = self.store.publish(&self.path, digest, self.length)?;
        self.store.inner.room.seal(std::mem::take(&mut self.counted), replaced);
        if self.length > SUMMED_BYTES as u64 {
            self.store.keep_sums(digest, sums);
        }
        Ok(self.length)
    }

    fn measure(&self, algorithm: Algorithm) -> Result<(Digest, Sums), StorageError> {
        match (&self.running, algorithm) {
            (Some(Running { sha256: Some(sha256), sums }), Algorithm::Sha256) => {
                Ok((sha256.clone().finish(), sums.clone().finish()))
            }
            _ => self.read_again(algorithm),
        }
    }

    fn read_again(&self, algorithm: Algorithm) -> Result<(Digest, Sums), StorageError> {
        let mut hasher = Hasher::new(algorithm);
        let mut sums = Summing::default();
        let mut buffer = vec![0; READ_BYTES];
        let mut offset = 0;
        while offset < self.length {
            let count = self.read_at(offset, &mut buffer)?;
            if count == 0 {
                return Err(StorageError::corrupt(format!("{} was truncated", self.path.display())));
            }
            hasher.update(&buffer[..count]);
            sums.update(&buffer[..count]);
            offset += count as u64;
        }
        Ok((hasher.finish(), sums.finish()))
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        self.count_at_most(0);
        // After a successful seal, the file has been moved.
        match fs::remove_file(&self.path) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(path = %self.path.display(), %error, "could not delete a staging file")
            }
        }
    }
}
