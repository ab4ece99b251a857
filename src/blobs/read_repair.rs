//! Keeps a copy of a blob that is streamed from another node, and makes sure that each digest is only fetched once at a
//! time.

use std::collections::HashSet;
use std::error::Error;
use std::sync::Arc;

use flotilla_storage::Digest;
use futures::TryStreamExt as _;
use parking_lot::Mutex;

use super::Blobs;
use super::writer::StagingWriter;
use crate::process::blocking::blocking;
use crate::process::request_id;

/// How many copies are fetched at a time, for repair and for clients together.
const CLAIMS_MAX: usize = 8;

/// How many copies may be fetched for clients at a time, out of [`CLAIMS_MAX`]. Repair must continue during a
/// rollout.
const CLIENT_CLAIMS_MAX: usize = 5;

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

impl Blobs {
    /// Fetches a blob that belongs on this node in the background, because a client wants it. Repair might only reach it
    /// much later. Does nothing if the blob is already being fetched, or if there is no room for it.
    pub(super) fn keep_copy(&self, digest: Digest, size: u64) {
        if !self.is_within_limit(size) {
            return;
        }
        let Some(claim) = self.claims().claim_below(CLIENT_CLAIMS_MAX, digest) else { return };
        let blobs = self.clone();
        tokio::spawn(request_id::keep(async move {
            match blobs.write_copy(digest, size).await {
                Ok(()) => tracing::debug!(%digest, size, "kept a copy of a blob that was read from another node"),
                Err(error) => {
                    tracing::warn!(%digest, %error, "cannot keep a copy of a blob that was read from another node")
                }
            }
            drop(claim);
        }));
    }

    /// A large blob is read through its passing copy, so it travels only once for this and for the clients.
    async fn write_copy(&self, digest: Digest, size: u64) -> Result<(), Box<dyn Error + Send + Sync>> {
        let disk = self.disk().clone();
        let mut writer = StagingWriter::new(blocking(move || disk.stage()).await??);
        let mut pieces = self.read_elsewhere(digest, size, 0..size).await?;
        while let Some(piece) = pieces.try_next().await? {
            writer.write(piece).await?;
        }
        writer.seal(digest).await?;
        self.local_blobs().stored(&digest);
        Ok(())
    }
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
