//! Fetches the signatures of a cached image, so that admission can check them while its upstream is away.

use std::time::{Duration, Instant};

use flotilla_raft::{RepositoryName, WholeState as _};
use flotilla_storage::planted::Bug;
use flotilla_storage::{Digest, StorageError};
use quick_cache::sync::Cache;

use super::single_flight::RunningOnce;
use super::{Cached, Fetcher, RETRY_EVERY};
use crate::cache::client::RemoteError;
use crate::process::blocking::blocking;
use crate::registry::image::{Companion, ImageGraph};
use crate::registry::oci::extract::Reference;
use crate::trust::signatures::formats::{COUNT_MAX, SIZE_MAX, config_of_signature, signatures_in};
use crate::trust::signatures::search::newest_of_each_kind;

/// For how many images the last attempt is remembered, and for how many signatures are fetched at a time.
const REMEMBERED_MAX: usize = 100_000;
const RUNNING_MAX: usize = 400;

/// How soon a review that lacks a signature may ask the upstream again. Pipelines sign an image just after they push it.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// The tags under which cosign puts what it signs.
const SIGNED: [Companion; 2] = [Companion::Signatures, Companion::Attestations];

/// One search for the signatures of a manifest at its upstream.
#[derive(Clone)]
struct Attempt {
    result: Result<(), RemoteError>,
    ended: Instant,
    /// The manifests of the signatures that it has stored.
    stored: Vec<Digest>,
}

/// The images whose signatures have been looked for.
pub(super) struct FetchedSignatures {
    attempts: Cache<(RepositoryName, Digest), Attempt>,
    running: RunningOnce<()>,
}

impl Default for FetchedSignatures {
    fn default() -> Self {
        Self { attempts: Cache::new(REMEMBERED_MAX), running: RunningOnce::up_to(RUNNING_MAX) }
    }
}

impl Fetcher {
    /// Makes sure that a repository has the signatures that its upstream has for a manifest.
    ///
    /// # Errors
    /// Why there may be more.
    pub(crate) async fn fetch_signatures(
        &self,
        repository: &RepositoryName,
        subject: Digest,
    ) -> Result<(), RemoteError> {
        match self.cached(repository)? {
            Some(cached) => self.signatures_of(&cached, subject, cached.upstream.fresh_for.min(ASK_AGAIN_AFTER)).await,
            None => Ok(()),
        }
    }

    /// Fetches the signatures of a cached image from every upstream that admission would ask for them.
    pub(super) async fn signatures_of_image(&self, cached: &Cached, image: Digest) -> Result<(), RemoteError> {
        let beside_image = self.signatures_of(cached, image, cached.upstream.fresh_for).await;
        let of_signers = self.signatures_of_signers(cached, image).await;
        beside_image.and(of_signers)
    }

    /// Fetches the signatures of a cached image into those repositories of signers that are cached.
    pub(super) async fn signatures_of_signers(&self, cached: &Cached, image: Digest) -> Result<(), RemoteError> {
        let mut repositories = self.0.maintenance.documents().signature_repositories(self.0.consensus.registry())?;
        repositories.remove(&cached.repository);
        let mut result = Ok(());
        for repository in repositories {
            let Some(of_signer) = self.cached(&repository)? else { continue };
            if let Err(error) = self.signatures_of(&of_signer, image, of_signer.upstream.fresh_for).await {
                // Callers would take a limit or an outage for that of the image's upstream, and leave its other images out.
                result = Err(RemoteError::invalid(format!("cannot fetch signatures into {repository}: {error}")));
            }
        }
        result
    }

    /// Whether the image is here that an attachment in this repository belongs to.
    pub(super) fn has_subject(
        &self,
        repository: &RepositoryName,
        subject: Option<Digest>,
    ) -> Result<bool, StorageError> {
        let Some(subject) = subject else { return Ok(false) };
        let registry = self.0.consensus.registry();
        // The images of a signer's repository are elsewhere.
        if self.0.maintenance.documents().signature_repositories(registry)?.contains(repository) {
            return registry.manifest_exists(&subject);
        }
        Ok(registry.manifest(repository, &subject)?.is_some())
    }

    /// Whether there are signers. Without any, the requests would only use up the limit of the upstream.
    pub(super) fn wants_signatures(&self) -> Result<bool, StorageError> {
        Ok(!self.0.maintenance.documents().signers(self.0.consensus.registry())?.is_empty())
    }

    /// Asks the upstream for the signatures of a manifest, unless that was done within `fresh_for` and they are still here.
    async fn signatures_of(&self, cached: &Cached, subject: Digest, fresh_for: Duration) -> Result<(), RemoteError> {
        let key = (cached.repository.clone(), subject);
        let last = self.0.signatures.attempts.get(&key);
        if let Some(Attempt { result, ended, stored }) = &last
            && ended.elapsed() < if result.is_ok() { fresh_for } else { fresh_for.min(RETRY_EVERY) }
            && self.has_all(cached, stored)?
        {
            return result.clone();
        }
        let fetcher = self.clone();
        let of = cached.clone();
        let attempt = async move {
            if last.is_some() {
                fetcher.forget_referrers(&of, subject);
                SIGNED.into_iter().filter_map(|kind| kind.tag(&subject)).for_each(|tag| fetcher.forget_tag(&of, tag));
            }
            let mut stored = Vec::new();
            let result = fetcher.fetch_all_signatures(&of, subject, &mut stored).await;
            fetcher
                .0
                .signatures
                .attempts
                .insert(key, Attempt { result: result.clone(), ended: Instant::now(), stored });
            result
        };
        self.0.signatures.running.start(cached, &subject.to_string(), attempt).await
    }

    /// Whether a repository has all of these manifests. Any node may have evicted them.
    fn has_all(&self, cached: &Cached, manifests: &[Digest]) -> Result<bool, StorageError> {
        for digest in manifests {
            if self.0.consensus.registry().manifest(&cached.repository, digest)?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Adds the manifest of each signature to `stored`, also if others cannot be fetched.
    async fn fetch_all_signatures(
        &self,
        cached: &Cached,
        subject: Digest,
        stored: &mut Vec<Digest>,
    ) -> Result<(), RemoteError> {
        let referrers = self.list(cached, Some(subject)).await;
        let registry = self.0.consensus.registry().clone();
        let repository = cached.repository.clone();
        let mut digests =
            blocking(move || newest_of_each_kind(ImageGraph::new(&registry, &repository), &subject)).await??;
        // Those that could not be stored with the list, so that the reason is reported.
        digests.extend(referrers.names.iter().take(COUNT_MAX).filter_map(|name| name.parse::<Digest>().ok()));
        let digests = digests.into_iter().map(Reference::Digest);
        let tags = SIGNED.into_iter().filter_map(|kind| kind.tag(&subject)).map(Reference::Tag);
        let mut result = referrers.error.clone().map_or(Ok(()), Err);
        for reference in tags.chain(digests) {
            match self.fetch_signature(cached, &reference).await {
                Ok(digest) => stored.push(digest),
                Err(error) if error.is_missing() => {}
                Err(error) if error.is_temporary() => return Err(error),
                Err(error) => result = result.and(Err(error)),
            }
        }
        result
    }

    /// Returns the digest of its manifest.
    async fn fetch_signature(&self, cached: &Cached, reference: &Reference) -> Result<Digest, RemoteError> {
        let (digest, _) = self.kept(cached, reference).await?;
        let manifest = self.document(cached, &digest).await?;
        let layers = signatures_in(&manifest);
        let config = config_of_signature(&manifest);
        for layer in layers.into_iter().filter(|layer| layer.size() <= SIZE_MAX).take(COUNT_MAX) {
            self.keep_blob(cached, layer.digest()).await?;
        }
        // Admission does not read it, but clients cannot copy the signature without it.
        if let Some(config) = config
            && !Bug::SkipConfigOfSignature.is_planted()
            && let Err(error) = self.keep_blob(cached, config).await
        {
            tracing::debug!(%error, repository = %cached.repository, %digest, "cannot fetch the config of a signature");
        }
        Ok(digest)
    }
}
