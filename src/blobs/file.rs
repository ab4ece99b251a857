//! Reads this node's own copy of a blob. Each piece is compared with its checksum before it is used.

use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_storage::{BlobFile, BlobStore, Digest, SUMMED_BYTES, StorageError};
use futures::{Stream, TryStreamExt, stream};

use super::pieces::{Buffer, PIECE_MAX, Transfer};
use crate::process::blocking::blocking;

/// The most bytes that are read from the page cache at once: few enough to stay in a core's cache, together with their
/// encrypted copy.
const CACHED_PIECE: usize = 3 * SUMMED_BYTES;

/// A part of a blob's file, read in pieces. Pieces in the page cache are read on this thread, all others on the
/// blocking pool.
pub(crate) struct FileReader {
    blob: Arc<BlobFile>,
    transfer: Transfer,
    range: Range<u64>,
    /// Where the next piece begins.
    position: u64,
}

impl FileReader {
    /// Opens this node's copy of a blob and reads the first bytes of `range`. `None` if there is no copy. Both are one
    /// task on the blocking pool, because most blobs have no second piece.
    /// # Errors
    /// `Io`, or `Corrupt` if the bytes have changed since they were written.
    pub(crate) async fn open(
        disk: BlobStore,
        digest: Digest,
        range: Range<u64>,
    ) -> Result<Option<(Self, Bytes)>, StorageError> {
        let transfer = Transfer::begin();
        let piece = next_piece(&range, range.start, transfer.piece_size());
        let opened = blocking(move || -> Result<_, StorageError> {
            let Some(blob) = disk.open_blob(&digest)? else { return Ok(None) };
            let first = read_piece(&blob, piece).map_err(|error| StorageError::io(&disk.path(&digest), error))?;
            Ok(Some((blob, first)))
        });
        let Some((blob, first)) = opened.await?? else { return Ok(None) };
        let position = range.start + first.len() as u64;
        Ok(Some((Self { blob: Arc::new(blob), transfer, range, position }, first)))
    }

    /// Whether every piece is compared with a checksum.
    pub(crate) fn is_checked(&self) -> bool {
        self.blob.is_checked()
    }

    /// The next piece; `None` at the end.
    pub(crate) async fn next(&mut self) -> Option<io::Result<Bytes>> {
        if self.position >= self.range.end {
            return None;
        }
        let piece = match self.read_cached() {
            Some(piece) => piece,
            None => {
                let piece = next_piece(&self.range, self.position, self.transfer.piece_size());
                let blob = Arc::clone(&self.blob);
                let read = tokio::task::spawn_blocking(move || read_piece(&blob, piece));
                read.await.unwrap_or_else(|error| Err(io::Error::other(error)))
            }
        };
        match &piece {
            Ok(piece) => self.position += piece.len() as u64,
            Err(error) => tracing::error!(%error, "cannot read the file of a blob"),
        }
        Some(piece)
    }

    /// Streams `first`, and then the rest of the bytes.
    pub(crate) fn after(self, first: Bytes) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
        let first = (!first.is_empty()).then_some(Ok(first));
        let rest = stream::unfold(self, |mut file| async move { file.next().await.map(|piece| (piece, file)) });
        futures::StreamExt::chain(stream::iter(first), rest)
    }

    /// Reads the next piece if it is in the page cache. `None` if it is not, or if the file system cannot tell. Never
    /// waits for the disk, so it may run on an async thread. Using another thread would cost more than this read.
    fn read_cached(&self) -> Option<io::Result<Bytes>> {
        let size = self.transfer.piece_size();
        let piece = next_piece(&self.range, self.position, size.min(CACHED_PIECE));
        let summed = summed(&piece, self.blob.size);
        let length = length(&summed);
        // Buffers of the largest size are pooled, but too large while there are many transfers.
        let mut buffer = Buffer::new(size.max(length));
        let target = &mut [io::IoSliceMut::new(buffer.first(length))];
        let count =
            rustix::io::preadv2(&self.blob.file, target, summed.start, rustix::io::ReadWriteFlags::NOWAIT).ok()?;
        (count == length).then(|| checked(&self.blob, buffer, &summed, &piece))
    }
}

/// Streams this node's own copy, which is opened when the first piece is requested.
pub(crate) fn local_file(
    disk: BlobStore,
    digest: Digest,
    range: Range<u64>,
) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
    let opened = async move {
        let opened = FileReader::open(disk, digest, range).await.map_err(io::Error::other)?;
        let (reader, first) = opened.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "its file is missing"))?;
        Ok::<_, io::Error>(reader.after(first))
    };
    stream::once(opened).try_flatten()
}

/// The next part of `range` to read, from `position` on: about `size` bytes, but at least to the end of the block that
/// shares a checksum.
fn next_piece(range: &Range<u64>, position: u64, size: usize) -> Range<u64> {
    let summed = SUMMED_BYTES as u64;
    let end = (position - position % summed) + (size as u64 - size as u64 % summed).max(summed);
    position..end.min(range.end).max(position)
}

/// The part of a file of `size` bytes that must be read to compare `piece` with its checksums.
fn summed(piece: &Range<u64>, size: u64) -> Range<u64> {
    let summed = SUMMED_BYTES as u64;
    let start = piece.start - piece.start % summed;
    start..piece.end.next_multiple_of(summed).min(size).max(piece.end)
}

fn length(range: &Range<u64>) -> usize {
    usize::try_from(range.end - range.start).unwrap_or(usize::MAX)
}

fn read_piece(blob: &BlobFile, piece: Range<u64>) -> io::Result<Bytes> {
    if piece.is_empty() {
        return Ok(Bytes::new());
    }
    let summed = summed(&piece, blob.size);
    let length = length(&summed);
    // Buffers of the largest size are pooled.
    let mut buffer = Buffer::new(if length > PIECE_MAX / 2 { length.max(PIECE_MAX) } else { length });
    blob.file.read_exact_at(buffer.first(length), summed.start)?;
    checked(blob, buffer, &summed, &piece)
}

/// Returns `piece` out of the bytes that were read, if they match their checksums.
fn checked(blob: &BlobFile, buffer: Buffer, summed: &Range<u64>, piece: &Range<u64>) -> io::Result<Bytes> {
    if !blob.is_right(summed.start, buffer.as_ref()) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the blob is damaged"));
    }
    let skipped = length(&(summed.start..piece.start));
    Ok(buffer.freeze().slice(skipped..skipped + length(piece)))
}

#[cfg(test)]
mod tests {
    use flotilla_storage::Algorithm;

    use super::*;

    const S: u64 = SUMMED_BYTES as u64;

    #[test]
    fn pieces_begin_anywhere_and_end_where_a_checksum_does() {
        assert_eq!(next_piece(&(0..10 * S), 0, CACHED_PIECE), 0..3 * S);
        assert_eq!(next_piece(&(0..10 * S), 0, PIECE_MAX), 0..6 * S);
        assert_eq!(next_piece(&(0..10 * S), S + 5, CACHED_PIECE), S + 5..4 * S);
        assert_eq!(next_piece(&(0..10 * S), 0, 1), 0..S);
        assert_eq!(next_piece(&(7..9), 7, PIECE_MAX), 7..9);
        assert_eq!(next_piece(&(7..7), 7, PIECE_MAX), 7..7);
        assert_eq!((summed(&(7..9), 20), summed(&(7..9), 10 * S)), (0..20, 0..S));
        assert_eq!(summed(&(S + 5..4 * S), 10 * S), S..4 * S);
    }

    #[tokio::test]
    async fn every_range_is_what_was_stored_or_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let disk = BlobStore::open(dir.path(), 0).unwrap();
        let content: Vec<u8> = (0..8 * S + 123).map(|number| (number % 251) as u8).collect();
        let digest = Digest::of(Algorithm::Sha256, &content);
        let mut staging = disk.stage().unwrap();
        staging.write(&content).unwrap();
        staging.seal(&digest).unwrap();
        let size = content.len() as u64;
        let read = async |range: Range<u64>| {
            let pieces: Result<Vec<Bytes>, _> = local_file(disk.clone(), digest, range).try_collect().await;
            pieces.map(|pieces| pieces.concat())
        };
        for range in [0..size, 0..1, S - 1..S + 1, 5..7 * S, size - 1..size, 3 * S..4 * S, 9..9] {
            assert!(
                read(range.clone()).await.unwrap() == content[range.start as usize..range.end as usize],
                "{range:?}"
            );
        }
        let mut damaged = content.clone();
        damaged[7 * SUMMED_BYTES + 3] ^= 1;
        std::fs::write(disk.path(&digest), &damaged).unwrap();
        assert!(read(0..7 * S).await.unwrap() == content[..7 * SUMMED_BYTES]);
        for range in [0..size, 7 * S..7 * S + 1, 8 * S - 1..8 * S] {
            assert!(read(range.clone()).await.is_err(), "{range:?}");
        }
    }
}
