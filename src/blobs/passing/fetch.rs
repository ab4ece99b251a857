//! Fills one part: receives it from a holder, and writes it to the disk at the same time. Neither the disk nor a client
//! can slow the receiving down.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{Bytes, BytesMut};
use flotilla_storage::{Digest, SUMMED_BYTES, StorageError, Sums};
use futures::future::join;
use tokio::sync::OwnedSemaphorePermit;

use super::UNWRITTEN_MAX;
use super::part::{PartEnd, PassingPart};
use crate::blobs::holders::HolderResponse;
use crate::blobs::{Blobs, Traffic};
use crate::peers::client::Checks;
use crate::process::blocking::blocking;

/// The task that fills a part. However it ends, the readers of the part learn of it.
pub(super) struct Fetch {
    blobs: Blobs,
    digest: Digest,
    part: Arc<PassingPart>,
    _permit: OwnedSemaphorePermit,
}

/// The response of a holder, in pieces that match its checksums.
struct CheckedResponse {
    response: HolderResponse,
    sums: Sums,
    length: u64,
    /// How many bytes were returned.
    checked: u64,
    /// The bytes after these, which do not fill the range of a checksum yet.
    unchecked: BytesMut,
}

impl Fetch {
    pub(super) fn new(blobs: Blobs, digest: Digest, part: Arc<PassingPart>, permit: OwnedSemaphorePermit) -> Self {
        Self { blobs, digest, part, _permit: permit }
    }

    pub(super) async fn run(self) {
        for holder in self.blobs.holders_to_ask(&self.digest) {
            let range = self.part.start..self.part.end();
            if range.is_empty() {
                return;
            }
            let length = range.end - range.start;
            let asked = self.blobs.ask_holder(&holder, &self.digest, range, Checks::ByBoth, Traffic::Pull).await;
            let Ok(response) = asked else { continue };
            let Some(sums) = response.checksums() else { continue };
            let mut response = CheckedResponse { response, sums, length, checked: 0, unchecked: BytesMut::new() };
            let Some(first) = response.next(&self.digest).await else { continue };
            let written = self.write(response.length, response.sums.clone());
            let ((), written) = join(self.receive(first, response), written).await;
            if let Err(error) = written {
                tracing::debug!(digest = %self.digest, %error, "gave up a part of a passing copy");
            }
            return;
        }
        self.part.finish(PartEnd::Unavailable);
    }

    async fn receive(&self, first: Bytes, mut response: CheckedResponse) {
        let mut next = Some(first);
        while let Some(piece) = next {
            if !self.append(piece) {
                break;
            }
            if self.blobs.inner.passing.unwritten_bytes.load(Ordering::Relaxed) > UNWRITTEN_MAX {
                return self.part.finish(PartEnd::Abandoned);
            }
            next = response.next(&self.digest).await;
        }
        self.part.finish(PartEnd::Received);
    }

    /// Hands a piece to the readers. Returns whether the part needs more.
    fn append(&self, mut piece: Bytes) -> bool {
        let mut needs_more = false;
        self.part.progress.send_modify(|progress| {
            // The part may have been shortened.
            let missing = progress.length.saturating_sub(progress.bytes.len());
            piece.truncate(usize::try_from(missing).unwrap_or(usize::MAX));
            needs_more = missing > piece.len() as u64;
            if !piece.is_empty() {
                self.blobs.inner.passing.unwritten_bytes.fetch_add(piece.len() as u64, Ordering::Relaxed);
                progress.bytes.append(piece);
            }
        });
        needs_more
    }

    /// Writes what arrives, until the part has ended. After an error, the part ends with the bytes that are written.
    async fn write(&self, length: u64, sums: Sums) -> Result<(), StorageError> {
        let written = self.write_file(length, sums).await;
        if written.is_err() {
            self.abandon_unwritten();
        }
        written
    }

    async fn write_file(&self, length: u64, sums: Sums) -> Result<(), StorageError> {
        let disk = self.blobs.disk().clone();
        let digest = self.digest;
        let mut writer = blocking(move || disk.create_passing(digest, length, sums)).await??;
        let file = Arc::clone(writer.file());
        self.part.progress.send_modify(|progress| progress.file = Some(file));

        while let Some(pieces) = self.unwritten().await {
            let count = pieces.len();
            let written = blocking(move || pieces.iter().try_for_each(|piece| writer.write(piece)).map(|()| writer));
            writer = written.await??;
            // Readers have nothing new to read, so they are not woken.
            self.part.progress.send_if_modified(|progress| {
                self.blobs
                    .inner
                    .passing
                    .unwritten_bytes
                    .fetch_sub(progress.bytes.mark_written(count), Ordering::Relaxed);
                false
            });
        }
        blocking(move || writer.finish()).await
    }

    /// Waits for pieces to write; `None` once all are written.
    async fn unwritten(&self) -> Option<Vec<Bytes>> {
        let mut changes = self.part.progress.subscribe();
        let progress = changes.wait_for(|now| !now.bytes.unwritten().is_empty() || now.end.is_some()).await.ok()?;
        let pieces: Vec<Bytes> = progress.bytes.unwritten().iter().cloned().collect();
        if pieces.is_empty() { None } else { Some(pieces) }
    }

    fn abandon_unwritten(&self) {
        self.part.progress.send_modify(|progress| {
            let discarded = progress.bytes.discard_unwritten();
            self.blobs.inner.passing.unwritten_bytes.fetch_sub(discarded, Ordering::Relaxed);
            if progress.length > progress.bytes.len() {
                progress.length = progress.bytes.len();
                progress.end = Some(PartEnd::Abandoned);
            }
        });
    }
}

impl Drop for Fetch {
    fn drop(&mut self) {
        self.abandon_unwritten();
        // A part may be deleted before its file exists, and a failed write may leave an empty one.
        if self.part.is_void()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let part = Arc::clone(&self.part);
            let disk = self.blobs.disk().clone();
            runtime.spawn_blocking(move || part.delete_file(&disk));
        }
    }
}

impl CheckedResponse {
    /// The next piece; `None` at the end, if the response has broken off, or if a checksum does not match.
    async fn next(&mut self, digest: &Digest) -> Option<Bytes> {
        loop {
            self.unchecked.extend_from_slice(&self.response.next().await?);
            let arrived = self.unchecked.len();
            let is_last = self.checked + arrived as u64 == self.length;
            let complete = if is_last { arrived } else { arrived - arrived % SUMMED_BYTES };
            if complete == 0 {
                continue;
            }
            let piece = self.unchecked.split_to(complete).freeze();
            if !self.sums.matches(self.checked, &piece) {
                tracing::warn!(%digest, "a piece of a blob was damaged on its way from another node; asking again");
                return None;
            }
            self.checked += piece.len() as u64;
            return Some(piece);
        }
    }
}
