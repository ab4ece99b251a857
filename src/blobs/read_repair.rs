//! Keeps a copy of a blob that is streamed from another node, and makes sure that each digest is only fetched once at a
//! time.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::{Digest, SealError};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::Blobs;
use super::writer::StagingWriter;
use crate::process::blocking::blocking;
use crate::process::request_id;

/// How many copies are fetched at a time, for repair and for clients together.
const CLAIMS_MAX: usize = 8;

/// How many copies may be fetched for clients at a time, out of [`CLAIMS_MAX`]. Such a fetch lasts as long as the
/// download, and repair must continue while clients are slow.
const CLIENT_CLAIMS_MAX: usize = 5;

/// How many chunks may wait for the disk.
const QUEUED_CHUNKS: usize = 16;

/// How long a client waits for the disk when the queue is full, before the copy is given up.
const FULL_QUEUE_TIMEOUT: Duration = Duration::from_secs(2);

/// The digests that are being fetched or verified.
#[derive(Clone, Default)]
pub(crate) struct Claims(Arc<Mutex<HashSet<Digest>>>);

/// The right to fetch or verify a digest, until this is dropped.
pub(crate) struct DigestGuard {
    claims: Claims,
    digest: Digest,
}

impl Claims {
    /// Claims a digest for repair. Returns `None` if it is already being fetched or verified, or if too many other
    /// digests are claimed.
    pub(crate) fn claim(&self, digest: Digest) -> Option<DigestGuard> {
        self.claim_below(CLAIMS_MAX, digest)
    }

    /// Claims a digest to verify its file. `None` if it is already being fetched or verified.
    pub(crate) fn claim_to_verify(&self, digest: Digest) -> Option<DigestGuard> {
        self.claim_below(usize::MAX, digest)
    }

    /// Claims a digest if it is not claimed yet and fewer than `limit` digests are.
    fn claim_below(&self, limit: usize, digest: Digest) -> Option<DigestGuard> {
        let mut digests = self.0.lock();
        if digests.len() >= limit {
            return None;
        }
        let is_new = digests.insert(digest);
        // A claim must only be created on success, because dropping it releases the digest.
        if is_new { Some(DigestGuard { claims: self.clone(), digest }) } else { None }
    }
}

impl DigestGuard {
    pub(crate) fn digest(&self) -> Digest {
        self.digest
    }
}

impl Drop for DigestGuard {
    fn drop(&mut self) {
        self.claims.0.lock().remove(&self.digest);
    }
}

/// Keeps a copy of a stream that is sent to a client. If it is dropped before the last byte, nothing is kept, and
/// repair fetches the blob later.
pub(crate) struct ReadRepair {
    /// The queue of the task that writes the copy; `None` once the copy has been given up.
    chunks: Option<mpsc::Sender<Bytes>>,
}

impl ReadRepair {
    /// Begins a copy, unless the blob is already being fetched, or there is no room for it.
    pub(crate) async fn begin(blobs: &Blobs, digest: Digest, size: u64) -> Option<Self> {
        blobs.disk().require_within_limit(size).ok()?;
        let claim = blobs.claims().claim_below(CLIENT_CLAIMS_MAX, digest)?;
        let disk = blobs.disk().clone();
        let staging = match blocking(move || disk.stage()).await.and_then(|staged| staged) {
            Ok(staging) => staging,
            Err(error) => {
                tracing::warn!(%digest, %error, "cannot keep a copy of a blob that is read from another node");
                return None;
            }
        };
        let (chunks, received) = mpsc::channel(QUEUED_CHUNKS);
        let blobs = blobs.clone();
        tokio::spawn(request_id::keep(async move {
            match write_copy(&blobs, StagingWriter::new(staging), received, &digest, size).await {
                Ok(true) => tracing::debug!(%digest, size, "kept a copy of a blob that was read from another node"),
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(%digest, %error, "cannot keep a copy of a blob that was read from another node")
                }
            }
            drop(claim);
        }));
        Some(Self { chunks: Some(chunks) })
    }

    /// Adds the next chunk. Gives up the copy if the disk is too slow.
    pub(crate) async fn push(&mut self, chunk: &Bytes) {
        let Some(chunks) = &self.chunks else { return };
        if !matches!(timeout(FULL_QUEUE_TIMEOUT, chunks.send(chunk.clone())).await, Ok(Ok(()))) {
            self.chunks = None;
        }
    }
}

/// Writes the chunks, and seals the copy if it is complete. Returns whether it was complete.
async fn write_copy(
    blobs: &Blobs,
    mut writer: StagingWriter,
    mut chunks: mpsc::Receiver<Bytes>,
    digest: &Digest,
    size: u64,
) -> Result<bool, SealError> {
    while let Some(chunk) = chunks.recv().await {
        writer.write(chunk).await?;
    }
    if writer.len() != size {
        return Ok(false);
    }
    writer.seal(*digest).await?;
    blobs.local_blobs().stored(digest);
    Ok(true)
}

#[cfg(test)]
mod tests {
    use flotilla_storage::Algorithm;

    use super::*;

    #[test]
    fn a_digest_is_fetched_once_at_a_time() {
        let claims = Claims::default();
        let digest = Digest::of(Algorithm::Sha256, b"a");
        let claim = claims.claim(digest);
        assert!(claim.is_some());
        assert!(claims.claim(digest).is_none());
        drop(claim);
        assert!(claims.claim(digest).is_some());
    }

    #[test]
    fn the_number_of_fetches_is_bounded() {
        let claims = Claims::default();
        let held: Vec<_> = (0..20u8).filter_map(|n| claims.claim(Digest::of(Algorithm::Sha256, &[n]))).collect();
        assert_eq!(held.len(), CLAIMS_MAX);
    }
}
