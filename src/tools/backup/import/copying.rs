//! Pushes the images of an import, each manifest after its parts.

use std::collections::{BTreeMap, HashSet};

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;
use flotilla_storage::planted::Bug;
use futures::future::LocalBoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _, future, stream};
use parking_lot::Mutex;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, RequestBuilder, Response};

use super::blobs::PushedBlob;
use super::options::Import;
use super::present::Present;
use super::provider::Provider;
use super::source::{ImportSource, PUSHES, RestoredExport, TRANSFERS, Unavailable, WantedImage, name_of};
use crate::cache::client::RemoteReferrer;
use crate::client::api::{self, Failure, GaveUp};
use crate::process::progress::ProgressBar;
use crate::registry::image::{Descent, Manifest, is_index};
use crate::registry::oci::manifest_document::ManifestDocument;
use crate::registry::oci::restore::Restore;
use crate::tools::backup::inventory::{ImageKey, Parts};
use crate::tools::backup::layout::{Descriptor, Destination};
use crate::tools::backup::other_registry::REFERRERS_MAX;

impl Import {
    /// Copies images, unless the registry has them. Returns those that are complete.
    ///
    /// A tag of another registry has no descriptor yet. It is only looked up when its turn comes, because a limit on
    /// requests could otherwise be used up before anything is copied.
    pub(super) async fn copy_all(
        &self,
        source: &ImportSource,
        registry: &Present,
        images: Vec<WantedImage>,
        progress: &ProgressBar,
    ) -> Vec<(Destination, Descriptor)> {
        let outcomes = &Mutex::new(BTreeMap::new());
        let copies = stream::iter(images).enumerate().map(|(number, (to, image))| async move {
            let image = match (image, &source.provider, &to.tag) {
                (None, Provider::Registry(other), Some(tag)) => other.image(&to.repository, tag).await?,
                (image, ..) => image?,
            };
            let key = (to.repository.clone(), image.digest);
            let is_first = !outcomes.lock().contains_key(&key);
            if is_first {
                outcomes.lock().insert(key.clone(), Ok(()));
                source.media_types.lock().insert(image.digest, image.media_type.clone());
                let name = name_of(&key, &Vec::from_iter(to.tag.as_ref().map(Tag::as_str)));
                let copied = match source.missing.check_end() {
                    Ok(()) => self.copy(source, registry, &to.repository, image.digest, &name).await,
                    end => end,
                };
                outcomes.lock().insert(key, copied);
            }
            Some((number, (to, image)))
        });
        let copies = copies.buffer_unordered(PUSHES).inspect(|_| progress.add(1)).filter_map(future::ready);
        let images: BTreeMap<_, _> = copies.collect().await;

        let outcomes = outcomes.lock();
        let mut failed = BTreeMap::<_, (_, Vec<&str>)>::new();
        let key = |(to, image): &(Destination, Descriptor)| (to.repository.clone(), image.digest);
        for image in images.values() {
            if let Some(Err(error)) = outcomes.get(&key(image)) {
                failed.entry(key(image)).or_insert((error, Vec::new())).1.extend(image.0.tag.as_ref().map(Tag::as_str));
            }
        }
        failed.iter().for_each(|(key, (error, tags))| source.missing.note(name_of(key, tags), error));
        images.into_values().filter(|image| outcomes.get(&key(image)).is_some_and(Result::is_ok)).collect()
    }

    /// Copies an image, and what refers to it, such as signatures.
    ///
    /// # Errors
    /// With the context [`GaveUp`] if the reason also concerns all others.
    async fn copy(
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
        push(digest).await?;
        // An archive lists them like all others.
        let Provider::Registry(other) = &source.provider else { return Ok(()) };
        let mut descent = Descent::new([digest]);
        let mut subjects = Vec::new();
        let mut indexes =
            HashSet::<Digest>::from_iter(source.media_type(&digest).filter(|kind| is_index(kind)).map(|_| digest));
        while let Some(subject) = descent.next() {
            if indexes.contains(&subject) {
                let entries = Manifest::read(&other.manifest(repository, &subject).await?).manifests;
                indexes.extend(entries.iter().filter(|entry| entry.is_nested_index()).map(|entry| entry.digest));
                descent.add(entries.iter().map(|entry| entry.digest));
            }
            subjects.push(subject);
        }
        let mut known: HashSet<Digest> = subjects.iter().copied().collect();
        while !subjects.is_empty() {
            let lists = stream::iter(std::mem::take(&mut subjects));
            let lists = lists.map(async |subject| other.referrers(repository, &subject, name).await);
            for RemoteReferrer { digest, media_type } in lists.buffered(PUSHES).try_concat().await? {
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
            let turn = source.pushes.acquire().await;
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
            let blobs = blobs.map(|blob| self.push_blob(source, &repository, blob).map_ok(|pushed| (*blob, pushed)));
            let mut was_needed = !registry.suspect.contains(&key);
            for (blob, pushed) in blobs.buffer_unordered(TRANSFERS).try_collect::<Vec<_>>().await? {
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
        if !is_here && source.provider.has(repository, &child).await? {
            self.push(source, registry, repository.clone(), child).await?;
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
        let answer =
            async { api::succeeded(self.node.open(method, path, fill).await.map_err(Failure::Temporary)?).await };
        answer.await.map_err(|failure| match failure {
            Failure::Temporary(error) => Failure::Temporary(error.context(Unavailable)),
            refused => refused,
        })
    }
}
