//! The records of how an image was built, which BuildKit lists in its index. The kubelet never asks for them, but docker 29
//! fails without them. So they are fetched in the background with the image of their platform.

use std::time::{Duration, Instant};

use flotilla_raft::{RepositoryName, WholeState as _};
use flotilla_storage::Digest;
use quick_cache::sync::Cache;
use serde_json::Value;

use super::running::RunningOnce;
use super::stored::digest_in;
use super::{Cached, Fetcher, RETRY_EVERY};
use crate::oci::extract::Reference;
use crate::remote::RemoteError;

/// How long the attestations of an image count as complete. A quota may have evicted them since.
const COMPLETE_FOR: Duration = Duration::from_secs(60 * 60);

/// For how many images that is remembered, and how many are completed at a time.
const REMEMBERED_MAX: usize = 100_000;
const RUNNING_MAX: usize = 400;

/// The most attestations of an index, signatures of an attestation, and blobs of either that are fetched.
const FETCHED_MAX: usize = 32;

/// How the types of layers begin that only say something about an image. No runtime unpacks them.
const STATEMENTS: [&str; 4] = [
    "application/vnd.in-toto",
    "application/vnd.dsse.envelope",
    "application/vnd.dev.sigstore.bundle",
    "application/vnd.dev.cosign.simplesigning",
];

/// The images whose attestations have been looked for.
pub(super) struct Attestations {
    /// When to look again, with and without signers.
    due: Cache<(RepositoryName, Digest, bool), Instant>,
    running: RunningOnce<()>,
}

impl Default for Attestations {
    fn default() -> Self {
        Self { due: Cache::new(REMEMBERED_MAX), running: RunningOnce::up_to(RUNNING_MAX) }
    }
}

impl Fetcher {
    /// Begins to fetch the attestations for a manifest that a client pulls: for an index, those of the platforms that are here.
    /// If there are signers, also fetches its signatures.
    pub(super) fn fetch_attestations(&self, cached: &Cached, pulled: Digest) {
        let key = (cached.repository.clone(), pulled, self.wants_signatures().unwrap_or_default());
        if self.0.attestations.due.get(&key).is_some_and(|due| due > Instant::now()) {
            return;
        }
        let (fetcher, of) = (self.clone(), cached.clone());
        drop(self.0.attestations.running.start(cached, &pulled.to_string(), async move {
            let mut pause = COMPLETE_FOR;
            if let Err(problem) = fetcher.complete(&of, pulled).await {
                tracing::warn!(%problem, repository = %of.repository, digest = %pulled, "cannot fetch the attestations of an image");
                pause = of.upstream.fresh_for.min(RETRY_EVERY);
            }
            fetcher.0.attestations.due.insert(key, Instant::now() + pause);
            Ok(())
        }));
    }

    async fn complete(&self, cached: &Cached, pulled: Digest) -> Result<(), RemoteError> {
        let registry = self.0.consensus.registry();
        let is_index =
            registry.manifest(&cached.repository, &pulled)?.is_some_and(|record| !record.manifests.is_empty());
        // cosign signs the index, not its platforms.
        let mut result = match self.wants_signatures()? && !registry.is_in_index(&cached.repository, &pulled)? {
            true => self.signatures_of(cached, pulled).await,
            false => Ok(()),
        };
        for index in if is_index { vec![pulled] } else { self.naming(cached, pulled).await? } {
            let listed = attestations_in(&self.document(cached, &index).await?);
            for (attestation, image) in listed.into_iter().take(FETCHED_MAX) {
                if image == pulled || is_index && registry.manifest(&cached.repository, &image)?.is_some() {
                    result = result.and(self.fetch_signed(cached, attestation).await);
                }
            }
        }
        result
    }

    /// Fetches an attestation and its signatures, which docker pulls as well.
    async fn fetch_signed(&self, cached: &Cached, attestation: Digest) -> Result<(), RemoteError> {
        self.fetch_whole(cached, attestation).await?;
        let signatures = self.list(cached, Some(attestation)).await;
        let digests: Vec<_> = signatures.names.iter().take(FETCHED_MAX).filter_map(|name| name.parse().ok()).collect();
        for signature in digests {
            self.fetch_whole(cached, signature).await?;
        }
        signatures.error.clone().map_or(Ok(()), Err)
    }

    async fn fetch_whole(&self, cached: &Cached, digest: Digest) -> Result<(), RemoteError> {
        let (_, record) = self.kept(cached, &Reference::Digest(digest)).await?;
        for blob in record.blobs.into_iter().take(FETCHED_MAX) {
            self.keep_blob(cached, blob).await?;
        }
        Ok(())
    }

    /// Whether a manifest is only an attestation or a signature of an image that is here. The tag of an image must not move
    /// to one.
    pub(super) async fn is_statement(
        &self,
        cached: &Cached,
        reference: &Reference,
        digest: Digest,
        manifest: &Value,
    ) -> Result<bool, RemoteError> {
        let is_statement = |layer: &Value| {
            layer["mediaType"].as_str().is_some_and(|kind| STATEMENTS.iter().any(|known| kind.starts_with(known)))
        };
        let has_statements =
            manifest["layers"].as_array().is_some_and(|layers| !layers.is_empty() && layers.iter().all(is_statement));
        if !has_statements || !manifest["manifests"].is_null() {
            return Ok(false);
        }
        // Another node may have stored the image a moment ago.
        let _ = self.0.consensus.read_barrier().await;
        let subject = match reference {
            Reference::Tag(tag) => tag.companion_of(),
            Reference::Digest(_) => digest_in(&manifest["subject"]["digest"]),
        };
        if let Some(subject) = subject
            && self.0.consensus.registry().manifest(&cached.repository, &subject)?.is_some()
        {
            return Ok(true);
        }
        Ok(matches!(reference, Reference::Digest(_)) && !self.naming(cached, digest).await?.is_empty())
    }
}

/// The attestations in an index, each with the image that it describes.
pub(super) fn attestations_in(index: &Value) -> Vec<(Digest, Digest)> {
    let pair = |entry: &Value| {
        Some((digest_in(&entry["digest"])?, digest_in(&entry["annotations"]["vnd.docker.reference.digest"])?))
    };
    index["manifests"].as_array().into_iter().flatten().filter_map(pair).collect()
}
