//! The checksums of the pieces of a blob, stored next to it. Verifying what is read with them costs a fraction of
//! computing its digest, and also works if only a part is read.
//!
//! The checksums depend only on the content, so they are never out of date. They are not synced, because missing
//! checksums do no harm (ADR 0008).

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::digest::{Algorithm, Digest, Hasher};
use crate::durable_file;
use crate::error::StorageError;
use crate::format::{self, kind};
use crate::planted::Bug;

/// The size of a piece with one checksum, in bytes. It is a multiple of a page, and divides 120 KiB, which is how much
/// is read from the page cache at once.
pub const SUMMED_BYTES: usize = 40 << 10;

const VERSION: u8 = 1;

/// The CRC32C of each piece of [`SUMMED_BYTES`]. The last piece may be shorter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sums(Vec<u32>);

/// Computes the checksums of bytes that arrive in order.
#[derive(Debug, Clone, Default)]
pub struct Summing {
    /// The checksums of the complete pieces.
    done: Vec<u32>,
    /// The checksum of the incomplete last piece.
    current: u32,
    /// The length of the incomplete last piece.
    current_bytes: usize,
}

impl Summing {
    /// Appends bytes.
    pub fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (part, rest) = bytes.split_at(bytes.len().min(SUMMED_BYTES - self.current_bytes));
            self.current = crc32c::crc32c_append(self.current, part);
            self.current_bytes += part.len();
            bytes = rest;
            if self.current_bytes == SUMMED_BYTES {
                self.done.push(std::mem::take(&mut self.current));
                self.current_bytes = 0;
            }
        }
    }

    /// The checksums of all bytes so far.
    pub fn finish(mut self) -> Sums {
        if self.current_bytes > 0 {
            self.done.push(self.current);
        }
        Sums(self.done)
    }
}

impl Sums {
    /// The digest of all checksums. Two copies are considered equal if this digest is the same (ADR 0013).
    pub(super) fn digest(&self) -> Digest {
        let mut hasher = Hasher::new(Algorithm::Sha256);
        for sum in &self.0 {
            hasher.update(&sum.to_le_bytes());
        }
        hasher.finish()
    }

    /// Whether the checksums match `bytes`, which begin at `offset`. Both ends are multiples of [`SUMMED_BYTES`], or
    /// the end of the blob.
    fn matches(&self, offset: u64, bytes: &[u8]) -> bool {
        let first = usize::try_from(offset / SUMMED_BYTES as u64).unwrap_or(usize::MAX);
        let sums = self.0.get(first..).unwrap_or_default().iter();
        let pieces = bytes.chunks(SUMMED_BYTES);
        pieces.len() <= sums.len() && pieces.zip(sums).all(|(piece, sum)| crc32c::crc32c(piece) == *sum)
    }

    /// Writes the checksums to `staged` and renames that file to `target`, so that a reader finds either all or none of
    /// them.
    pub(super) fn write(&self, staged: &Path, target: &Path) -> Result<(), StorageError> {
        let mut payload = Vec::with_capacity(4 + 4 * self.0.len());
        payload.extend_from_slice(&(SUMMED_BYTES as u32).to_le_bytes());
        payload.extend(self.0.iter().flat_map(|sum| sum.to_le_bytes()));
        fs::write(staged, format::seal(kind::BLOB_SUMS, VERSION, &payload))
            .and_then(|()| fs::rename(staged, target))
            .map_err(|error| StorageError::io(target, error))
    }

    /// Reads the checksums at `path`; `None` if they are missing or unusable. The scrub then creates new ones.
    pub(super) fn read(path: &Path) -> Option<Self> {
        let bytes = durable_file::read(path)
            .inspect_err(|error| tracing::warn!(%error, "could not read the checksums of a blob"))
            .ok()??;
        let payload = format::open(kind::BLOB_SUMS, VERSION, &bytes)
            .inspect_err(|error| tracing::debug!(path = %path.display(), %error, "ignoring unusable checksums"))
            .ok()?;

        let (piece_bytes, sums) = payload.split_first_chunk::<4>()?;
        let (sums, rest) = sums.as_chunks::<4>();
        if u32::from_le_bytes(*piece_bytes) as usize != SUMMED_BYTES || !rest.is_empty() {
            return None;
        }
        Some(Self(sums.iter().map(|sum| u32::from_le_bytes(*sum)).collect()))
    }

    /// Deletes the checksums at `path`, if there are any. A failure is only logged.
    pub(super) fn remove(path: &Path) {
        match fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(
                    path = %path.display(),
                    %error,
                    "could not delete checksums; the next comparison of all files does"
                );
            }
            _ => {}
        }
    }
}

/// A blob's file, open for reading, with its checksums.
#[derive(Debug)]
pub struct BlobFile {
    /// The open file. It can be read to its end even if it is deleted in the meantime.
    pub file: File,
    /// The length of the file in bytes.
    pub size: u64,
    digest: Digest,
    sums: Option<Sums>,
}

impl BlobFile {
    pub(super) fn new(file: File, size: u64, digest: Digest, sums: Option<Sums>) -> Self {
        Self { file, size, digest, sums }
    }

    /// The digest of the blob.
    pub fn digest(&self) -> &Digest {
        &self.digest
    }

    /// Whether this is still the file at `path`.
    pub(super) fn is_at(&self, path: &Path) -> bool {
        let Ok(at_path) = fs::metadata(path) else { return false };
        let Ok(opened) = self.file.metadata() else { return false };
        at_path.dev() == opened.dev() && at_path.ino() == opened.ino()
    }

    /// Whether [`BlobFile::is_intact`] can verify the content.
    pub fn is_verifiable(&self) -> bool {
        self.sums.is_some() || self.is_one_piece()
    }

    /// Verifies that `bytes`, which were read at `offset`, are what was sealed: with the checksums, or with the digest
    /// if the blob is a single piece. `offset` must be a multiple of [`SUMMED_BYTES`], and the end must be as well,
    /// unless it is the end of the file. Returns `true` if the content cannot be verified.
    pub fn is_intact(&self, offset: u64, bytes: &[u8]) -> bool {
        if Bug::ServeUnverified.is_planted() {
            return true;
        }
        match &self.sums {
            Some(sums) => sums.matches(offset, bytes),
            None if self.is_one_piece() => Digest::of(self.digest.algorithm(), bytes) == self.digest,
            None => true,
        }
    }

    /// Whether `sums` are already stored for this blob, or the blob needs no checksums.
    pub fn has_sums(&self, sums: &Sums) -> bool {
        self.is_one_piece() || self.sums.as_ref() == Some(sums)
    }

    fn is_one_piece(&self) -> bool {
        self.size <= SUMMED_BYTES as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summed(bytes: &[u8], step: usize) -> Sums {
        let mut summing = Summing::default();
        bytes.chunks(step).for_each(|chunk| summing.update(chunk));
        summing.finish()
    }

    #[test]
    fn any_part_is_compared_however_it_came() {
        let bytes: Vec<u8> = (0..2 * SUMMED_BYTES + 77).map(|number| (number % 251) as u8).collect();
        let sums = summed(&bytes, 1000);
        assert_eq!(sums, summed(&bytes, bytes.len()));
        assert_eq!(summed(b"", 1), Sums(Vec::new()));
        let second = SUMMED_BYTES as u64;
        assert!(sums.matches(0, &bytes) && sums.matches(second, &bytes[SUMMED_BYTES..2 * SUMMED_BYTES]));
        assert!(sums.matches(2 * second, &bytes[2 * SUMMED_BYTES..]));
        assert!(
            !sums.matches(0, &bytes[..bytes.len() - 1])
                && !sums.matches(3 * second, b"more")
                && !sums.matches(second, &bytes)
        );
        let mut other = bytes.clone();
        other[SUMMED_BYTES + 5] ^= 1;
        assert!(sums.matches(0, &other[..SUMMED_BYTES]) && !sums.matches(0, &other));
    }

    #[test]
    fn what_cannot_be_used_is_none() {
        let dir = tempfile::tempdir().unwrap();
        let staged = dir.path().join("staged");
        let path = dir.path().join("sums");
        assert_eq!(Sums::read(&path), None);
        let sums = summed(&[7; 3 * SUMMED_BYTES], 9000);
        sums.write(&staged, &path).unwrap();
        assert_eq!(Sums::read(&path).as_ref(), Some(&sums));
        let mut bytes = fs::read(&path).unwrap();
        bytes[format::HEADER_BYTES + 5] ^= 1;
        fs::write(&path, &bytes).unwrap();
        assert_eq!(Sums::read(&path), None);
        fs::write(&path, "").unwrap();
        assert_eq!(Sums::read(&path), None);
        Sums::remove(&path);
        Sums::remove(&path);
        assert!(!path.exists());
    }
}
