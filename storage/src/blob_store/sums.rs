//! The checksums of the pieces of a blob, stored next to it. Verifying what is read with them costs a fraction of
//! computing its digest, and also works if only a part is read.
//!
//! The checksums depend only on the content, so they are never out of date. They are not synced, because missing
//! checksums do no harm (ADR 0008).

use std::fs::{self, File};
use std::io::ErrorKind;
use std::ops::Range;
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
            self.current = if self.current_bytes == 0 {
                crc_fast::crc32_iscsi(part)
            } else {
                crc32c::crc32c_append(self.current, part)
            };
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
    pub fn matches(&self, offset: u64, bytes: &[u8]) -> bool {
        let first = usize::try_from(offset / SUMMED_BYTES as u64).unwrap_or(usize::MAX);
        let sums = self.0.get(first..).unwrap_or_default().iter();
        let pieces = bytes.chunks(SUMMED_BYTES);
        // Every pulled byte passes here. This crate computes the same checksum, in a little over half of the time.
        pieces.len() <= sums.len() && pieces.zip(sums).all(|(piece, sum)| crc_fast::crc32_iscsi(piece) == *sum)
    }

    /// The checksums as text, for other nodes.
    pub fn to_hex(&self) -> String {
        hex::encode(self.0.iter().flat_map(|sum| sum.to_le_bytes()).collect::<Vec<u8>>())
    }

    /// Reads the result of [`Sums::to_hex`]; `None` unless it has the checksums of exactly `length` bytes.
    pub fn from_hex(text: &[u8], length: u64) -> Option<Self> {
        let sums = Self::decode(&hex::decode(text).ok()?)?;
        (sums.0.len() as u64 == length.div_ceil(SUMMED_BYTES as u64)).then_some(sums)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (sums, rest) = bytes.as_chunks::<4>();
        rest.is_empty().then(|| Self(sums.iter().map(|sum| u32::from_le_bytes(*sum)).collect()))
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
        if u32::from_le_bytes(*piece_bytes) as usize != SUMMED_BYTES {
            return None;
        }
        Self::decode(sums)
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

    /// The checksums of a part of the blob; `None` if there are none, or unless the part consists of whole pieces.
    pub fn sums_of(&self, part: &Range<u64>) -> Option<Sums> {
        let piece = SUMMED_BYTES as u64;
        let ends_with_piece = part.end.is_multiple_of(piece) || part.end == self.size;
        if !part.start.is_multiple_of(piece) || !ends_with_piece {
            return None;
        }
        let first = usize::try_from(part.start / piece).ok()?;
        let end = usize::try_from(part.end.div_ceil(piece)).ok()?;
        Some(Sums(self.sums.as_ref()?.0.get(first..end)?.to_vec()))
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
    fn the_checksums_of_a_part_travel_as_text() {
        let bytes: Vec<u8> = (0..3 * SUMMED_BYTES + 77).map(|number| (number % 251) as u8).collect();
        let size = bytes.len() as u64;
        let piece = SUMMED_BYTES as u64;
        let digest = Digest::of(Algorithm::Sha256, &bytes);
        let blob = BlobFile::new(tempfile::tempfile().unwrap(), size, digest, Some(summed(&bytes, 1000)));
        let text = blob.sums_of(&(piece..size)).unwrap().to_hex();
        assert!(Sums::from_hex(text.as_bytes(), size - piece).unwrap().matches(0, &bytes[SUMMED_BYTES..]));
        assert_eq!(Sums::from_hex(text.as_bytes(), size), None);
        assert_eq!(Sums::from_hex(b"0011223", 1), None);
        assert_eq!([1..piece, 0..piece + 1, 0..9 * piece].map(|part| blob.sums_of(&part)), [None, None, None]);
    }

    #[test]
    fn the_checksum_is_crc32c() {
        assert_eq!(summed(b"123456789", 4), Sums(vec![0xe306_9283]));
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
