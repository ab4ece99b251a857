//! Reads this node's own copy of a blob. Each piece is compared with its checksum before it is used.

use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_storage::{BlobFile, BlobStore, Digest, SUMMED_BYTES, StorageError, Sums};
use futures::{Stream, TryStreamExt, stream};

use super::pieces::{Buffer, PIECE_MAX, Transfer};
use crate::process::blocking::blocking;
use crate::process::platform;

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
    /// Opens this node's copy of a blob and reads the first bytes of `range`. Returns `None` if there is no copy.
    /// Opening and reading are one task on the blocking pool, because most blobs have no second piece.
    ///
    /// # Errors
    /// Returns `Io` if the file cannot be read, or if its bytes have changed since they were written.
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
    pub(crate) fn is_verifiable(&self) -> bool {
        self.blob.is_verifiable()
    }

    /// The checksums of the range; `None` if there are none, or unless the range begins and ends where they do.
    pub(crate) fn checksums(&self) -> Option<Sums> {
        self.blob.sums_of(&self.range)
    }

    /// The next piece; `None` at the end.
    pub(crate) async fn next(&mut self) -> Option<io::Result<Bytes>> {
        if self.position >= self.range.end {
            return None;
        }
        let piece = read_first_piece(&self.blob, &(self.position..self.range.end), &self.transfer).await;
        match &piece {
            Ok(piece) => self.position += piece.len() as u64,
            Err(error) => tracing::error!(%error, "cannot read the file of a blob"),
        }
        Some(piece)
    }

    /// Streams `first`, and then the rest of the bytes.
    pub(crate) fn into_stream(self, first: Bytes) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
        let first = (!first.is_empty()).then_some(Ok(first));
        let rest = stream::unfold(self, |mut file| async move { file.next().await.map(|piece| (piece, file)) });
        futures::StreamExt::chain(stream::iter(first), rest)
    }
}

/// Reads and verifies the first piece of a range that is not empty.
pub(super) async fn read_first_piece(
    blob: &Arc<BlobFile>,
    range: &Range<u64>,
    transfer: &Transfer,
) -> io::Result<Bytes> {
    let size = transfer.piece_size();
    if let Some(piece) = read_cached(blob, range, size) {
        return piece;
    }
    let piece = next_piece(range, range.start, size);
    let blob = Arc::clone(blob);
    let read = tokio::task::spawn_blocking(move || read_piece(&blob, piece));
    read.await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

/// Reads the first piece of a range if it is in the page cache. `None` if it is not, or if the file system cannot tell.
/// Never waits for the disk, so it may run on an async thread. Using another thread would cost more than this read.
fn read_cached(blob: &BlobFile, range: &Range<u64>, size: usize) -> Option<io::Result<Bytes>> {
    let piece = next_piece(range, range.start, size.min(CACHED_PIECE));
    let blocks = covering_blocks(&piece, blob.size);
    let length = length(&blocks);
    // Buffers of the largest size are pooled, but too large while there are many transfers.
    let mut buffer = Buffer::new(size.max(length));
    if !platform::read_if_cached(&blob.file, buffer.fill_first(length), blocks.start) {
        return None;
    }
    Some(verified_piece(blob, buffer, &blocks, &piece))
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
        Ok::<_, io::Error>(reader.into_stream(first))
    };
    stream::once(opened).try_flatten()
}

/// The next part of `range` to read, from `position` on: about `size` bytes, but at least to the end of the block that
/// shares a checksum.
fn next_piece(range: &Range<u64>, position: u64, size: usize) -> Range<u64> {
    let block = SUMMED_BYTES as u64;
    let size = size as u64;
    let block_start = position - position % block;
    let whole_blocks_bytes = (size - size % block).max(block);
    let end = block_start + whole_blocks_bytes;
    position..end.min(range.end).max(position)
}

/// The part of a file of `size` bytes that must be read to compare `piece` with its checksums.
fn covering_blocks(piece: &Range<u64>, size: u64) -> Range<u64> {
    let block = SUMMED_BYTES as u64;
    let start = piece.start - piece.start % block;
    let end = piece.end.next_multiple_of(block).min(size).max(piece.end);
    start..end
}

fn length(range: &Range<u64>) -> usize {
    usize::try_from(range.end - range.start).unwrap_or(usize::MAX)
}

/// Reads and verifies a piece. Does blocking I/O.
fn read_piece(blob: &BlobFile, piece: Range<u64>) -> io::Result<Bytes> {
    if piece.is_empty() {
        return Ok(Bytes::new());
    }
    let blocks = covering_blocks(&piece, blob.size);
    let length = length(&blocks);
    // A large read is rounded up to the largest buffer size, because those buffers are pooled.
    let buffer_size = if length > PIECE_MAX / 2 { length.max(PIECE_MAX) } else { length };
    let mut buffer = Buffer::new(buffer_size);
    blob.file.read_exact_at(buffer.fill_first(length), blocks.start)?;
    verified_piece(blob, buffer, &blocks, &piece)
}

/// Verifies `buffer`, which holds the range `blocks` of the file, and returns the range `piece` of the file from it.
fn verified_piece(blob: &BlobFile, buffer: Buffer, blocks: &Range<u64>, piece: &Range<u64>) -> io::Result<Bytes> {
    if !blob.is_intact(blocks.start, buffer.as_ref()) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the blob is damaged"));
    }
    let skipped = length(&(blocks.start..piece.start));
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
        assert_eq!((covering_blocks(&(7..9), 20), covering_blocks(&(7..9), 10 * S)), (0..20, 0..S));
        assert_eq!(covering_blocks(&(S + 5..4 * S), 10 * S), S..4 * S);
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
