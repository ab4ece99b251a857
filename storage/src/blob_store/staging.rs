//! New blobs: a file is hashed while it is written, and becomes visible only if its digest matches. A copy of content
//! that another node has hashed is verified by its checksums instead.

use std::fs::{self, File, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use super::BlobStore;
use super::direct::DirectWriter;
use super::sums::{SUMMED_BYTES, Summing, Sums};
use crate::digest::{Algorithm, Digest, Hasher};
use crate::error::StorageError;
use crate::sync;

/// Write-back is started in the background after this many bytes, so that the final sync is short.
const WRITEBACK_BYTES: u64 = 8 << 20;

/// The size of one read when a staged file is hashed again, in bytes.
const READ_BYTES: usize = 256 << 10;

/// From this offset on, a file is written with direct I/O, in bytes. Unit tests get there with smaller files.
const DIRECT_FROM: u64 = if cfg!(test) { 1 << 20 } else { 64 << 20 };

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
pub(super) enum StagingPurpose {
    /// A new blob, from [`BlobStore::stage`].
    New,
    /// A copy of a blob that another node hashes, from [`BlobStore::stage_copy`].
    Copy,
    /// A blob that is passed on to clients and perhaps not kept, from [`BlobStore::stage_in_transit`].
    Transit,
}

/// The digest and checksums of the bytes so far.
#[derive(Debug)]
struct RunningHashes {
    /// `None` for a copy, which is not hashed.
    sha256: Option<Hasher>,
    sums: Summing,
}

impl RunningHashes {
    fn new(purpose: StagingPurpose) -> Self {
        let sha256 = match purpose {
            StagingPurpose::New | StagingPurpose::Transit => Some(Hasher::new(Algorithm::Sha256)),
            StagingPurpose::Copy => None,
        };
        Self { sha256, sums: Summing::default() }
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
    purpose: StagingPurpose,
    /// The digest and checksums so far. `None` after a truncation: the file must then be read again to compute them.
    hashes: Option<RunningHashes>,
    /// The offset from which write-back has not been started yet.
    writeback_from: u64,
    /// Whether the file has changed since the last sync.
    dirty: bool,
    /// Writes the end of the file, once it is large.
    direct: Option<DirectWriter>,
    /// Whether direct writes are ruled out for this file.
    never_direct: bool,
    /// Whether a sync or a direct write has failed. The kernel may then have dropped pages, and the next sync would
    /// succeed without them.
    failed: bool,
}

/// The digests of a staged blob.
#[derive(Debug, Clone, Copy)]
pub struct StagedDigests {
    /// The digest of its bytes.
    pub content: Digest,
    /// The digest of its checksums, which [`Staging::seal_copy`] needs.
    pub sums: Digest,
}

impl Staging {
    pub(super) fn create(store: BlobStore, purpose: StagingPurpose) -> Result<Self, StorageError> {
        match purpose {
            StagingPurpose::New | StagingPurpose::Copy => store.require_room()?,
            StagingPurpose::Transit => store.require_free_space()?,
        }
        loop {
            let random_name = format!("{:016x}", RandomState::new().hash_one(()));
            let path = store.inner.paths.staging.join(random_name);
            match OpenOptions::new().read(true).write(true).create_new(true).open(&path) {
                Ok(file) => {
                    return Ok(Staging {
                        store,
                        file,
                        path,
                        length: 0,
                        counted: 0,
                        purpose,
                        hashes: Some(RunningHashes::new(purpose)),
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
    /// After `Full` or `Io`, the length is unchanged, and the same bytes can be written again. The exception is `Io`
    /// for a large file: all further writes then fail with `Closed`.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        if self.failed {
            return Err(StorageError::Closed);
        }
        if self.purpose != StagingPurpose::Transit {
            self.count_at_least(self.length + bytes.len() as u64)?;
        }
        // After the bytes were counted, so that passing files make room for them.
        self.store.require_free_space()?;

        self.dirty = true;
        if self.direct.is_none() && self.length >= DIRECT_FROM && !self.never_direct {
            self.try_direct_io()?;
        }
        let written = match &mut self.direct {
            Some(direct) => direct.write(bytes).inspect_err(|_| self.failed = true),
            None => self.file.write_all_at(bytes, self.length),
        };
        written.map_err(|error| StorageError::io(&self.path, error))?;
        self.length += bytes.len() as u64;

        if let Some(hashes) = &mut self.hashes {
            if let Some(sha256) = &mut hashes.sha256 {
                sha256.update(bytes);
            }
            hashes.sums.update(bytes);
        }
        if self.direct.is_none() && self.length - self.writeback_from >= WRITEBACK_BYTES {
            self.start_writeback();
        }
        Ok(())
    }

    /// Counts at least `length` bytes of this file against the store's limit. Fails if they exceed the limit.
    fn count_at_least(&mut self, length: u64) -> Result<(), StorageError> {
        if length > self.counted {
            self.store.inner.room.stage(length - self.counted)?;
            self.counted = length;
        }
        Ok(())
    }

    /// Stops counting the bytes beyond `length` against the store's limit.
    fn count_at_most(&mut self, length: u64) {
        if length < self.counted {
            self.store.inner.room.unstage(self.counted - length);
            self.counted = length;
        }
    }

    /// Switches to direct writes. If that is not possible, the file keeps using the page cache for good.
    fn try_direct_io(&mut self) -> Result<(), StorageError> {
        let start = DirectWriter::aligned_start(self.length);
        let mut tail = vec![0; usize::try_from(self.length - start).unwrap_or_default()];
        self.file.read_exact_at(&mut tail, start).map_err(|error| StorageError::io(&self.path, error))?;
        self.direct = DirectWriter::open(&self.path, start, &tail);
        self.never_direct = self.direct.is_none();
        Ok(())
    }

    /// Returns a handle for reading what has been written so far. Call this before the first write: it turns direct
    /// writes off, so that the file stays in the page cache.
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
    /// After the first `Io`, every call returns `Closed`, because a second sync may succeed although bytes were lost.
    pub fn sync(&mut self) -> Result<(), StorageError> {
        if self.failed {
            return Err(StorageError::Closed);
        }
        if !self.dirty {
            return Ok(());
        }

        let flushed = match &mut self.direct {
            Some(direct) => direct.flush(),
            None => Ok(()),
        };
        if let Err(error) = flushed.and_then(|()| self.file.sync_data()) {
            self.failed = true;
            return Err(StorageError::io(&self.path, error));
        }
        self.dirty = false;
        self.writeback_from = self.length;
        Ok(())
    }

    /// Reads written bytes at an offset into `buffer`. Returns how many, or 0 at the end.
    pub fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<usize, StorageError> {
        // A failed write may have left bytes beyond the length, and a direct write may have left padding. Neither is
        // content.
        let in_file = self.direct.as_ref().map_or(self.length, DirectWriter::offset);
        if let Some(direct) = &self.direct
            && offset >= in_file
        {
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
            _ => self.truncate_file(length)?,
        }
        self.length = length;
        self.writeback_from = self.writeback_from.min(length);
        self.hashes = (length == 0).then(|| RunningHashes::new(self.purpose));
        self.count_at_most(length);
        self.dirty = true;
        Ok(())
    }

    fn truncate_file(&mut self, length: u64) -> Result<(), StorageError> {
        self.direct = None;
        self.file.set_len(length).map_err(|error| StorageError::io(&self.path, error))
    }

    /// Returns the digests of everything written so far. For sha256, they are already known, unless [`Staging::truncate`]
    /// has shortened the file. Otherwise the file is read again.
    pub fn digests(&self, algorithm: Algorithm) -> Result<StagedDigests, StorageError> {
        let (digest, sums) = self.digest_and_sums(algorithm)?;
        Ok(StagedDigests { content: digest, sums: sums.digest() })
    }

    /// Makes the content durable and visible under its digest. Returns its size in bytes.
    ///
    /// If the store already has the blob, this file replaces the existing one.
    ///
    /// # Errors
    /// Returns `DigestMismatch` if the content has another digest. Nothing becomes visible then.
    pub fn seal(self, digest: &Digest) -> Result<u64, SealError> {
        let (actual, sums) = self.digest_and_sums(digest.algorithm())?;
        if actual != *digest {
            return Err(SealError::DigestMismatch { actual });
        }
        self.publish(digest, &sums)
    }

    /// Seals a copy of content that has been hashed elsewhere, like [`Staging::seal`]. The content is hashed again only
    /// if the digest of its checksums differs from `sums` (ADR 0013).
    pub fn seal_copy(self, digest: &Digest, sums: &Digest) -> Result<u64, SealError> {
        match self.hashes.as_ref().map(|hashes| hashes.sums.clone().finish()) {
            Some(own) if own.digest() == *sums => self.publish(digest, &own),
            _ => self.seal(digest),
        }
    }

    fn publish(mut self, digest: &Digest, sums: &Sums) -> Result<u64, SealError> {
        self.count_at_least(self.length)?;
        // The bytes of a failed write were counted too, but are not part of the blob.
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

    fn digest_and_sums(&self, algorithm: Algorithm) -> Result<(Digest, Sums), StorageError> {
        match (&self.hashes, algorithm) {
            (Some(RunningHashes { sha256: Some(sha256), sums }), Algorithm::Sha256) => {
                Ok((sha256.clone().finish(), sums.clone().finish()))
            }
            _ => self.hash_file(algorithm),
        }
    }

    fn hash_file(&self, algorithm: Algorithm) -> Result<(Digest, Sums), StorageError> {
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
