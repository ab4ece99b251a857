//! Reads a range for one client from the parts of a passing copy. Where there can be no part, because the disk is full,
//! slow or faulty, it reads the length of one part directly from a holder, and then tries again.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::{BlobFile, Digest, PassingFile};
use tokio::sync::watch;
use tokio::time::timeout;

use super::PART_MAX;
use super::part::{PartEnd, PartProgress, PassingPart};
use crate::blobs::file::read_first_piece;
use crate::blobs::growing::ByteLocation;
use crate::blobs::remote::RemoteReader;
use crate::blobs::{BlobError, Blobs, Transfer};
use crate::peers::client::Checks;
use crate::process::blocking::blocking;

/// How long a reader waits for a fetch that is still far from its range, before it starts one of its own.
const AHEAD_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a reader waits for a piece from the disk, before it turns to a holder.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);

/// A range of a blob that this node does not have.
pub(in crate::blobs) struct PassingReader {
    blobs: Blobs,
    digest: Digest,
    size: u64,
    /// The part of the blob that has not been read yet.
    range: Range<u64>,
    transfer: Transfer,
    source: Option<PieceSource>,
}

enum PieceSource {
    Part(PartReader),
    Holder(Box<RemoteReader>),
}

/// Counts its part as in use.
struct PartReader {
    blobs: Blobs,
    part: Arc<PassingPart>,
    changes: watch::Receiver<PartProgress>,
    /// The part's file, once this reader has needed it.
    opened: Option<Arc<BlobFile>>,
    has_read_ahead: bool,
}

/// What a part has at an offset.
enum Lookup {
    Memory(Bytes),
    File(Arc<PassingFile>, Range<u64>),
    /// The part ends before the offset, for this reason. There is none if it was shortened, and is still being fetched.
    Beyond(Option<PartEnd>),
}

impl PassingReader {
    pub(in crate::blobs) fn new(blobs: Blobs, digest: Digest, size: u64, range: Range<u64>) -> Self {
        Self { blobs, digest, size, range, transfer: Transfer::begin(), source: None }
    }

    /// The next piece; `None` at the end.
    ///
    /// # Errors
    /// No node provides the bytes with their checksums.
    pub(in crate::blobs) async fn next(&mut self) -> Result<Option<Bytes>, BlobError> {
        // A round without a piece has brought a part nearer to the range, or turns to a holder.
        while !self.range.is_empty() {
            let piece = match self.source.take() {
                Some(PieceSource::Part(part)) => self.read_part(part).await?,
                Some(PieceSource::Holder(holder)) => self.read_holder(holder).await?,
                None => {
                    self.source = Some(self.choose_source());
                    None
                }
            };
            if let Some(piece) = piece {
                self.range.start += piece.len() as u64;
                return Ok(Some(piece));
            }
        }
        Ok(None)
    }

    fn choose_source(&self) -> PieceSource {
        let Some(part) = self.blobs.passing_part(self.digest, self.size, &self.range) else { return self.holder() };
        PieceSource::Part(PartReader::new(self.blobs.clone(), part))
    }

    fn holder(&self) -> PieceSource {
        let stretch = self.range.start..self.range.end.min(self.range.start + PART_MAX);
        PieceSource::Holder(Box::new(RemoteReader::new(self.blobs.clone(), self.digest, stretch, Checks::ByHolder)))
    }

    async fn read_holder(&mut self, mut holder: Box<RemoteReader>) -> Result<Option<Bytes>, BlobError> {
        let piece = holder.next().await?;
        if piece.is_some() {
            self.source = Some(PieceSource::Holder(holder));
        }
        Ok(piece)
    }

    async fn read_part(&mut self, mut reader: PartReader) -> Result<Option<Bytes>, BlobError> {
        let piece = match reader.look_up(&self.range).await {
            Lookup::Memory(piece) => piece,
            Lookup::File(file, range) => {
                let read = timeout(DISK_TIMEOUT, reader.read_file(&file, &range, &self.transfer)).await;
                let Ok(Ok(piece)) = read else {
                    if let Ok(Err(error)) = read {
                        self.delete_unreadable(&reader.part, &file, &error);
                    }
                    self.source = Some(self.holder());
                    return Ok(None);
                };
                piece
            }
            Lookup::Beyond(None | Some(PartEnd::Received)) => return Ok(None),
            Lookup::Beyond(Some(PartEnd::Abandoned)) => {
                self.source = Some(self.holder());
                return Ok(None);
            }
            Lookup::Beyond(Some(PartEnd::Unavailable)) => return Err(BlobError::Unreachable),
        };
        self.read_ahead(&mut reader);
        // After the part's last byte, the next part is looked up, whatever has ended this one.
        if self.range.start + (piece.len() as u64) < reader.part.end() {
            self.source = Some(PieceSource::Part(reader));
        }
        Ok(Some(piece))
    }

    /// Starts the next part, once this one has begun to arrive. So the fetches stay ahead of the fastest client.
    fn read_ahead(&self, reader: &mut PartReader) {
        if std::mem::replace(&mut reader.has_read_ahead, true) {
            return;
        }
        let rest = reader.part.end().max(self.range.start)..self.range.end;
        if !rest.is_empty() {
            self.blobs.passing_part(self.digest, self.size, &rest);
        }
    }

    /// Deletes a part whose file cannot be read, unless that is because it was deleted.
    fn delete_unreadable(&self, part: &Arc<PassingPart>, file: &PassingFile, error: &std::io::Error) {
        if !file.is_deleted() {
            tracing::warn!(digest = %self.digest, %error, "cannot read a passing copy; reading from other nodes");
            let part = Arc::clone(part);
            let disk = self.blobs.disk().clone();
            tokio::task::spawn_blocking(move || part.delete(&disk));
        }
    }
}

impl Drop for PartReader {
    fn drop(&mut self) {
        if self.part.readers.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.blobs.inner.passing.bytes_in_use.fetch_sub(self.part.planned, Ordering::Relaxed);
        }
    }
}

impl PartReader {
    fn new(blobs: Blobs, part: Arc<PassingPart>) -> Self {
        if part.readers.fetch_add(1, Ordering::Relaxed) == 0 {
            blobs.inner.passing.bytes_in_use.fetch_add(part.planned, Ordering::Relaxed);
        }
        let changes = part.progress.subscribe();
        Self { blobs, part, changes, opened: None, has_read_ahead: false }
    }

    /// Waits until the first byte of a range of the blob has arrived, or until it is known that it will not.
    async fn look_up(&mut self, range: &Range<u64>) -> Lookup {
        let wanted = range.start - self.part.start..range.end - self.part.start;
        loop {
            if let Some(found) = find(&self.changes.borrow_and_update(), &wanted) {
                return found;
            }
            let is_decided = |now: &PartProgress| wanted.start < now.bytes.len() || wanted.start >= now.length;
            let has_timed_out = timeout(AHEAD_TIMEOUT, self.changes.wait_for(is_decided)).await.is_err();
            if has_timed_out {
                self.part.leave_to_next(range.start);
            }
        }
    }

    async fn read_file(
        &mut self,
        file: &Arc<PassingFile>,
        range: &Range<u64>,
        transfer: &Transfer,
    ) -> std::io::Result<Bytes> {
        file.touch();
        let opened = match &self.opened {
            Some(opened) => opened,
            None => {
                let file = Arc::clone(file);
                let opened = blocking(move || file.open()).await.map_err(std::io::Error::other)??;
                &*self.opened.insert(Arc::new(opened))
            }
        };
        read_first_piece(opened, range, transfer).await
    }
}

/// `None` if the first byte of `wanted` is still to arrive.
fn find(progress: &PartProgress, wanted: &Range<u64>) -> Option<Lookup> {
    if wanted.start >= progress.length {
        return Some(Lookup::Beyond(progress.end));
    }
    Some(match (progress.bytes.locate(wanted)?, &progress.file) {
        (ByteLocation::Memory(piece), _) => Lookup::Memory(piece),
        (ByteLocation::File(range), Some(file)) => Lookup::File(Arc::clone(file), range),
        (ByteLocation::File(_), None) => Lookup::Beyond(Some(PartEnd::Abandoned)),
    })
}
