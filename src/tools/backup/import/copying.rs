//! Pushes an image of an import, each manifest after its parts.

use std::collections::HashSet;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use flotilla_storage::planted::Bug;
use futures::future::LocalBoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _, future, stream};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, RequestBuilder, Response};

use super::blob_schedule::{BlobSize, PushedBlob, TRANSFERS};
use super::options::Import;
use super::present::Present;
use super::provider::Provider;
use super::source::{ImportSource, RestoredExport, Unavailable, name_of};
use super::window::PUSHES;
use crate::cache::client::RemoteReferrer;
use crate::client::api::{self, Failure, GaveUp};
use crate::registry::image::{Descent, Manifest, is_index};
use crate::registry::oci::manifest_document::ManifestDocument;
use crate::registry::oci::restore::Restore;
use crate::tools::backup::inventory::{ImageKey, Parts};
use crate::tools::backup::other_registry::{OtherRegistry, REFERRERS_MAX, optional};

impl Import {
    /// Copies an image, and what refers to it, such as signatures.
    ///
    /// # Errors
    /// With the context [`GaveUp`] if the reason also concerns all others.
    pub(super) async fn copy(
        &self,
        source: &ImportSource,
        registry: &Present,
        repository: &RepositoryName,
        digest: Digest,
        name: &str,
    ) -> anyhow::Result<()> {
        if self.dry_run {
            let key = (repository.clone(), digest);
            if !registry.lists(&key) {
                registry.imported.lock().insert(key);
            }
            return Ok(());
        }
        let push = async |digest| {
            let pushed = self.push(source, registry, repository.clone(), digest).await;
            match pushed {
                Err(error) if error.is::<GaveUp>() && !source.has_ended(repository, &error).await => {
                    Err(anyhow!("{error:#}"))
                }
                pushed => pushed,
            }
        };
        // An archive lists them like all others.
        let Provider::Registry(other) = &source.provider else { return push(digest).await };
        let is_index = source.media_type(&digest).is_some_and(|kind| is_index(&kind));
        let subjects = if is_index { with_platforms(other, repository, digest).await? } else { vec![digest] };
        let mut known: HashSet<Digest> = subjects.iter().copied().collect();
        let referrers_of = async |subjects: Vec<Digest>| {
            let lists = stream::iter(subjects).map(async |subject| other.referrers(repository, &subject, name).await);
            lists.buffered(PUSHES).try_concat().await
        };
        let ((), mut referrers) = future::try_join(push(digest), referrers_of(subjects)).await?;
        while !referrers.is_empty() {
            let mut subjects = Vec::new();
            for RemoteReferrer { digest, media_type } in referrers {
                if !known.insert(digest) {
                    continue;
                }
                ensure!(known.len() < REFERRERS_MAX, "too many manifests refer to it");
                source.media_types.lock().extend(media_type.map(|media_type| (digest, media_type)));
                match push(digest).await {
                    Err(error) if error.is::<GaveUp>() => return Err(error),
                    pushed => source.missing.or_note(format_args!("{repository}@{digest}"), pushed),
                };
                subjects.push(digest);
            }
            referrers = referrers_of(subjects).await?;
        }
        Ok(())
    }

    /// Pushes a manifest with everything that it names, unless the registry has it.
    fn push<'a>(
        &'a self,
        source: &'a ImportSource,
        registry: &'a Present,
        repository: RepositoryName,
        digest: Digest,
    ) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        async move {
            let key = (repository.clone(), digest);
            if registry.manifests.lock().contains(&key) {
                return Ok(());
            }
            if !source.provider.may_have(&digest) {
                if registry.lists(&key) {
                    return Ok(());
                }
                bail!("neither {} nor the registry has the manifest {digest} of {repository}: import an earlier export first", source.provider);
            }
            let turn = source.window.manifests.acquire().await;
            source.missing.check_end()?;
            let manifest = source.provider.manifest(&repository, &digest).await?;
            let parts = Parts::parse(&digest, source.media_type(&digest).as_deref(), &manifest)?;
            let document = &parts.document;
            let absent = source.absent(&key, &parts);

            // Its platforms need turns of their own.
            if !document.manifests.is_empty() {
                drop(turn);
            }

            // Some registries allow images with missing parts. The one here decides for itself.
            let children = stream::iter(document.manifests.iter().filter(|child| !absent.contains(*child)));
            let children = children.map(|child| self.push_child(source, registry, &repository, *child));
            let lacking_children: Vec<_> = children.buffered(PUSHES).try_collect().await?;
            let mut lacking = lacking_children.into_iter().flatten().last();

            let blobs = document.blobs.iter().chain(&document.either).chain(&document.mentions);
            let blobs = stream::iter(blobs.filter(|blob| !absent.contains(*blob)));
            let sizes = BlobSize::all_in(&manifest, &source.progress);
            let blobs = blobs.map(|blob| {
                let size = sizes.get(blob).copied().unwrap_or(BlobSize::Large);
                self.push_blob(source, &repository, blob, size).map_ok(|pushed| (*blob, pushed))
            });
            let mut was_needed = !registry.suspect.contains(&key);
            for (blob, pushed) in blobs.buffer_unordered(TRANSFERS).try_collect::<Vec<_>>().await? {
                source.progress.add_bytes(&blob, u64::MAX);
                was_needed |= pushed == PushedBlob::Uploaded;
                if pushed == PushedBlob::Nowhere && !document.mentions.contains(&blob) && !registry.lists(&(repository.clone(), blob)) {
                    lacking = Some(blob);
                }
            }

            let was_fetched = |export: &RestoredExport| export.inventory.was_fetched(&key, !absent.is_empty());
            // A push would keep an image that the cache has here from ever being evicted.
            let is_fetched = if registry.lists(&key) {
                registry.fetched.lock().contains(&key)
            } else {
                source.export.as_ref().is_some_and(was_fetched)
            };
            let is_partial = !absent.is_empty() && lacking.is_none() && !Bug::ImportPartialAsWhole.is_planted();
            let restore = Restore { is_fetched, is_partial, ..source.terms(source.pushed_ms(&key)) };
            let put = self.put_manifest(source, &key, &document.media_type, manifest, restore).await;
            match lacking {
                Some(lacking) => put.with_context(|| format!("{} lacks {lacking}", source.provider))?,
                None => put?,
            }
            if let Some(lacking) = lacking
                && source.export.is_some()
            {
                source.missing.note_incomplete(name_of(&key, &[]), &source.provider, &lacking);
                registry.incomplete.lock().insert(repository.clone());
            }
            if is_fetched {
                registry.fetched.lock().insert(key.clone());
            }
            if was_needed {
                registry.imported.lock().insert(key.clone());
            }
            registry.manifests.lock().insert(key);
            Ok(())
        }
        .boxed_local()
    }

    /// Pushes a manifest that an index names. Returns its digest if neither the source nor the registry has it.
    async fn push_child(
        &self,
        source: &ImportSource,
        registry: &Present,
        repository: &RepositoryName,
        child: Digest,
    ) -> anyhow::Result<Option<Digest>> {
        let key = (repository.clone(), child);
        let is_here = registry.manifests.lock().contains(&key);
        if !is_here && source.provider.may_have(&child) {
            // Another registry may lack some platforms.
            optional(self.push(source, registry, repository.clone(), child).await)?;
            source.window.note_completed();
        }
        Ok(if registry.lists(&key) { None } else { Some(child) })
    }

    pub(super) async fn put_manifest(
        &self,
        source: &ImportSource,
        (repository, digest): &ImageKey,
        media_type: &str,
        manifest: Bytes,
        restore: Restore,
    ) -> anyhow::Result<()> {
        let path = format!("/v2/{repository}/manifests/{digest}");
        let path = match ManifestDocument::parse(Some(media_type), &manifest) {
            Ok(_) => source.path(path, restore),
            // No client could push it.
            Err(_) => restore.added_to(&path),
        };
        let fill = |request: RequestBuilder| request.header(CONTENT_TYPE, media_type).body(manifest.clone());
        let put = api::with_retries(async || self.request(Method::PUT, &path, fill).await).await;
        let advice =
            if restore.is_partial { ", which was only partly stored (that needs an administrator)" } else { "" };
        put.map(drop).with_context(|| format!("cannot push {repository}@{digest}{advice}"))
    }

    /// Sends a request to the registry here. If its node hangs, the next attempt goes to another.
    pub(super) async fn request(
        &self,
        method: Method,
        path: &str,
        fill: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, Failure> {
        let fill = |request: RequestBuilder| fill(request.timeout(api::RETRY_TIMEOUT));
        self.node.attempt(method, path, fill).await.map_err(|failure| match failure {
            Failure::Temporary(error) => Failure::Temporary(error.context(Unavailable)),
            refused => refused,
        })
    }
}

/// An index, and all manifests below it.
async fn with_platforms(
    other: &OtherRegistry,
    repository: &RepositoryName,
    index: Digest,
) -> anyhow::Result<Vec<Digest>> {
    let mut descent = Descent::new([index]);
    let mut indexes = HashSet::from([index]);
    let mut all = Vec::new();
    while let Some(digest) = descent.next() {
        if indexes.contains(&digest) {
            let entries = Manifest::read(&other.manifest(repository, &digest).await?).manifests;
            indexes.extend(entries.iter().filter(|entry| entry.is_nested_index()).map(|entry| entry.digest));
            descent.add(entries.iter().map(|entry| entry.digest));
        }
        all.push(digest);
    }
    Ok(all)
}
