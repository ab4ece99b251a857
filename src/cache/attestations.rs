//! The records of how an image was built, which BuildKit lists in its index. The kubelet never asks for them, but docker 29
//! fails without them. So they are fetched in the background with the image of their platform.

use std::time::{Duration, Instant};

use flotilla_raft::{RepositoryName, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use quick_cache::sync::Cache;

use super::single_flight::RunningOnce;
use super::{Cached, Fetcher, RETRY_EVERY};
use crate::cache::client::RemoteError;
use crate::process::blocking::blocking;
use crate::registry::image::{Descriptor, ImageGraph, Manifest};
use crate::registry::oci::extract::Reference;

/// How long the attestations of an image count as complete. A quota may have evicted them since.
const COMPLETE_FOR: Duration = Duration::from_secs(60 * 60);

/// For how many images that is remembered, and how many are completed at a time.
const REMEMBERED_MAX: usize = 100_000;
const RUNNING_MAX: usize = 400;

/// The most attestations of an index, signatures of an attestation, and blobs of either that are fetched.
const FETCHED_MAX: usize = 32;

/// The most indexes with an image whose attestations are looked for.
const INDEXES_MAX: usize = 8;

/// How the types of layers begin that only say something about an image. No runtime unpacks them.
const STATEMENTS: [&str; 4] = [
    "application/vnd.in-toto",
    "application/vnd.dsse.envelope",
    "application/vnd.dev.sigstore.bundle",
    "application/vnd.dev.cosign.simplesigning",
];

/// The images whose attestations have been looked for.
pub(super) struct Attestations {
    /// When to look again.
    due: Cache<PulledManifest, Instant>,
    running: RunningOnce<()>,
}

/// A manifest, with everything that makes an earlier look at it outdated when it changes.
#[derive(PartialEq, Eq, Hash, Clone)]
struct PulledManifest {
    repository: RepositoryName,
    digest: Digest,
    /// The revision at which it was stored. One that was evicted and fetched again has lost its attachments.
    stored_at: Option<u64>,
    has_signers: bool,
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
        let record = self.0.consensus.registry().manifest(&cached.repository, &pulled).unwrap_or_default();
        let key = PulledManifest {
            repository: cached.repository.clone(),
            digest: pulled,
            stored_at: record.map(|record| record.revision),
            has_signers: self.wants_signatures().unwrap_or_default(),
        };
        if self.0.attestations.due.get(&key).is_some_and(|due| due > Instant::now()) {
            return;
        }
        let fetcher = self.clone();
        let of = cached.clone();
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
        let registry = self.0.consensus.registry().clone();
        let repository = cached.repository.clone();
        let found = blocking(move || {
            let images = ImageGraph::new(&registry, &repository);
            let is_index = images.record(&pulled)?.is_some_and(|record| !record.manifests.is_empty());
            Ok::<_, StorageError>((is_index, images.containers(pulled, INDEXES_MAX)?))
        });
        let (is_index, containers) = found.await??;
        // cosign signs the index, not its platforms.
        let mut result = Ok(());
        if self.wants_signatures()? && containers.is_empty() {
            result = self.signatures_of_image(cached, pulled).await;
        }
        let registry = self.0.consensus.registry();
        for index in if is_index { vec![pulled] } else { containers } {
            let listed: Vec<_> = self.document(cached, &index).await?.attestations().take(FETCHED_MAX).collect();
            for (attestation, image) in listed {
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
        manifest: &Manifest,
    ) -> Result<bool, RemoteError> {
        if !has_only_statements(manifest) {
            return Ok(false);
        }
        // Another node may have stored the image a moment ago.
        let _ = self.0.consensus.read_barrier().await;
        let subject = match reference {
            Reference::Tag(tag) => tag.companion_of(),
            Reference::Digest(_) => manifest.subject.as_ref().map(|subject| subject.digest),
        };
        if self.has_subject(&cached.repository, subject)? {
            return Ok(true);
        }
        let images = ImageGraph::new(self.0.consensus.registry(), &cached.repository);
        Ok(matches!(reference, Reference::Digest(_)) && images.is_listed(&digest)?)
    }
}

/// Whether a manifest has the form of an attestation or a signature.
pub(super) fn has_only_statements(manifest: &Manifest) -> bool {
    let is_statement = |layer: &Descriptor| STATEMENTS.iter().any(|known| layer.media_type.starts_with(known));
    manifest.manifests.is_empty() && !manifest.layers.is_empty() && manifest.layers.iter().all(is_statement)
}
