//! `flotilla import`: pushes the images of an archive or of another registry.

mod documents;
mod options;
mod present;
mod provider;
mod tags;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use flotilla_raft::rules::glob;
use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;
use flotilla_storage::planted::Bug;
use futures::future::LocalBoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future, stream};
use parking_lot::Mutex;
use reqwest::header::{CONTENT_TYPE, LOCATION};
use reqwest::{Body, Method, RequestBuilder, Response, StatusCode};

use super::holdings::elsewhere;
use super::inventory::{ImageKey, Inventory, Parts};
use super::layout::{BLOB, BLOCKS, DOCUMENTS, Descriptor, Destination, EXPORTS, INDEX, Index, REVISION};
use super::missing::Missing;
use super::other_registry::{OtherRegistry, REFERRERS_MAX};
use super::store::Archive;
use crate::cache::client::RemoteReferrer;
use crate::cli::api::{self, Failure, GaveUp};
use crate::cli::image_names;
use crate::cli::output::{complain, counted, say};
use crate::cli::progress::{Amount, ProgressBar};
use crate::registry::image::{Descent, Manifest, is_index};
use crate::registry::oci::manifest_document::ManifestDocument;
use crate::registry::oci::restore::Restore;
use crate::values::url::without_login;
use present::Present;
use provider::Provider;
use tags::Changed;

pub(in crate::cli) use options::Import;

/// How many images are pushed at a time.
const PUSHES: usize = 8;

/// What an import needs to know about its source.
struct ImportSource {
    provider: Provider,
    /// `None` unless the images come from an export and keep their names.
    export: Option<RestoredExport>,
    media_types: Mutex<HashMap<Digest, String>>,
    missing: Missing,
}

/// An export that is restored.
struct RestoredExport {
    inventory: Inventory,
    /// What it left out because of `--after`, if that is needed to infer its gaps.
    elsewhere: HashSet<Digest>,
    /// The manifests that the registry had lost.
    lost: Vec<ImageKey>,
}

impl RestoredExport {
    async fn of(archive: &Archive, index: &Index) -> Self {
        let mut inventory = Inventory::of(archive, index).await;
        inventory.infer_fetched(archive, index).await;
        // A damaged index of another export must not prevent a restore.
        let elsewhere =
            if inventory.is_exact() { HashSet::new() } else { elsewhere(archive).await.unwrap_or_default() };
        Self { inventory, elsewhere, lost: index.lost_manifests().collect() }
    }
}

/// What became of a blob.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PushedBlob {
    Uploaded,
    /// The registry had it.
    Present,
    /// Neither the registry nor the source has it.
    Nowhere,
}

impl ImportSource {
    fn media_type(&self, digest: &Digest) -> Option<String> {
        self.media_types.lock().get(digest).cloned()
    }

    /// What a manifest names that the exported repository did not hold.
    fn absent(&self, key: &ImageKey, parts: &Parts) -> HashSet<Digest> {
        let Some(RestoredExport { inventory, elsewhere, .. }) = &self.export else { return HashSet::new() };
        let absent =
            inventory.absent(key, parts, |digest| self.provider.may_have(digest) || elsewhere.contains(digest));
        if inventory.is_doubtful(parts, &absent) {
            self.missing.note_doubtful(name_of(key, &[]));
        }
        absent
    }

    /// The path of a request that writes something of this source.
    fn path(&self, path: String, restore: Restore) -> String {
        if self.export.is_some() { restore.added_to(&path) } else { path }
    }

    /// Whether an error with the context [`GaveUp`] concerns all images, and not only one whose blob is damaged.
    async fn has_ended(&self, repository: &RepositoryName, error: &anyhow::Error) -> bool {
        let has_ended = error.is::<Unavailable>()
            || match &self.provider {
                Provider::Archive(archive, _) => archive.has(INDEX).await.is_err(),
                Provider::Registry(other) => other.has_ended(Some(repository), error).await,
            };
        if has_ended {
            self.missing.end(error);
        }
        has_ended
    }
}

/// The context of an error if the registry here does not answer, or accepts nothing.
#[derive(Debug)]
struct Unavailable;

impl fmt::Display for Unavailable {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("the registry here is not available")
    }
}

impl Import {
    pub(in crate::cli) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(self.import())
    }

    async fn import(mut self) -> anyhow::Result<ExitCode> {
        if let Some(name) = &self.into_name {
            self.into = Some(image_names::repository_to_fill(&self.node, name).await?);
        }
        let missing = Missing::default();
        let done = self.import_all(&missing).await;
        missing.print();
        let (manifests, Changed { count, conflicts }) = done?;
        if self.everything && !self.dry_run && !missing.is_empty() {
            complain(
                "quotas and `follow` documents, including those from the backup, can refuse the missing images. Before you \
                 import again, see \"If images are missing\" in docs/backup.md",
            );
        }
        conflicts.iter().for_each(complain);
        if !conflicts.is_empty() {
            let were_not = match conflicts.len() {
                _ if self.dry_run => "would not be",
                1 => "was not",
                _ => "were not",
            };
            let conflicts = counted(conflicts.len(), "tag");
            complain(format_args!("{conflicts} {were_not} changed. Use --overwrite to change such tags"));
        }
        self.format.report(&serde_json::json!({
            "manifests": manifests,
            "changed_tags": count,
            "conflicts": conflicts,
            "complete": missing.is_empty(),
            "dry_run": self.dry_run,
        }))?;
        Ok(if conflicts.is_empty() && missing.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    /// Returns how many manifests were imported, and what became of the tags.
    async fn import_all(&self, missing: &Missing) -> anyhow::Result<(usize, Changed)> {
        let is_registry = self.archive.starts_with("http://") || self.archive.starts_with("https://");
        let mut export = None;
        let (provider, found) = match is_registry {
            true => {
                ensure!(
                    self.into.is_none(),
                    "--into only works with archives: images from another registry keep their names"
                );
                let other = OtherRegistry::open(&self.archive, self.credentials.clone(), missing.clone())?;
                (Provider::Registry(Box::new(other)), Vec::new())
            }
            false => {
                ensure!(
                    self.archive.contains("://") || Path::new(&self.archive).is_dir(),
                    "there is no directory {}. For a registry, use a URL that begins with https://",
                    without_login(&self.archive)
                );
                let archive = Archive::open(&self.archive)?;
                let index = self.index(&archive).await?;
                if index.revision().is_some() && self.into.is_none() {
                    export = Some(RestoredExport::of(&archive, &index).await);
                }
                let blobs = archive.blobs().await?.into_keys().collect();
                (Provider::Archive(archive, blobs), index.manifests)
            }
        };
        // Before another registry is read, which may take long: without a login, this fails at once.
        let (registry, indexes) = self.present(&provider).await?;
        if self.everything && registry.tags.is_empty() {
            self.warn_of_hooks().await;
        }
        let mut tags = match &provider {
            Provider::Registry(other) => other.all_tags(&self.repository, indexes).await?,
            Provider::Archive(..) => Vec::new(),
        };
        // So that each run gets further if the other registry limits its requests.
        tags.sort_by_cached_key(|tag| registry.tags.contains(tag));
        let (documents, images): (Vec<_>, Vec<_>) = found.into_iter().partition(|entry| entry.media_type == DOCUMENTS);
        if self.everything && documents.is_empty() {
            complain(format_args!("{provider} has no users, access rules, policies or settings"));
        }
        let (blocks, images): (Vec<_>, Vec<_>) = images.into_iter().partition(|entry| entry.media_type == BLOCKS);
        let wanted = glob(&self.repository).with_context(|| format!("{} is not a valid pattern", self.repository))?;
        let images = images.into_iter().filter(|image| image.media_type != BLOB);
        let images = images.map(|image| Ok((self.reference(&image)?, image)));
        let mut images: Vec<(Destination, Descriptor)> = images.collect::<anyhow::Result<_>>()?;
        images.retain(|(to, _)| wanted.is_match(to.repository.as_str()));
        ensure!(
            !images.is_empty() || !tags.is_empty() || !missing.is_empty() || self.repository == "**",
            "{provider} has no image in {}",
            self.repository
        );

        let repositories: HashSet<RepositoryName> = images.iter().filter_map(|(_, image)| image.repository()).collect();
        ensure!(
            self.into.is_none() || repositories.len() < 2,
            "{provider} has images of {} repositories, so they cannot all be imported into one",
            repositories.len()
        );

        if let Provider::Archive(archive, _) = &provider {
            for entry in blocks {
                self.apply_blocks(archive, &entry, &images).await?;
            }
        }

        for key in export.iter().flat_map(|export| &export.lost) {
            if wanted.is_match(key.0.as_str()) && !registry.lists(key) {
                missing.note(name_of(key, &[]), &anyhow!("the registry had lost it when it was exported"));
            }
        }

        let media_types = images.iter().map(|(_, image)| (image.digest, image.media_type.clone())).collect();
        let source = ImportSource { provider, export, media_types: Mutex::new(media_types), missing: missing.clone() };
        let tags = tags.into_iter().map(|(repository, tag)| (Destination { repository, tag: Some(tag) }, None));
        let images = images.into_iter().map(|(to, image)| (to, Some(image))).chain(tags).collect();
        let images = self.copy_all(&source, &registry, images).await;
        let imported = registry.imported.lock().len();
        let fetched = source.export.is_some().then(|| registry.fetched.into_inner());
        let changed = self.change_tags(&source.provider, images, fetched).await?;
        let manifests = counted(imported, "manifest");
        let tags = counted(changed.count, "tag");
        if self.dry_run {
            // The platforms and signatures in another registry are only found while they are copied.
            let least = if is_registry { "at least " } else { "" };
            say(format_args!("This would import {least}{manifests}, and change {tags}."));
        } else {
            say(format_args!("Imported {manifests}; changed {tags}."));
        }
        for document in documents {
            if let Provider::Archive(archive, _) = &source.provider {
                self.apply_documents(archive, &document).await?;
            }
        }
        Ok((imported, changed))
    }

    /// Copies images, unless the registry has them. Returns those that are complete.
    ///
    /// A tag of another registry has no descriptor yet. It is only looked up when its turn comes, because a limit on
    /// requests could otherwise be used up before anything is copied.
    async fn copy_all(
        &self,
        source: &ImportSource,
        registry: &Present,
        images: Vec<(Destination, Option<Descriptor>)>,
    ) -> Vec<(Destination, Descriptor)> {
        let progress = ProgressBar::start("imported", Amount::Images(images.len() as u64));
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
        while let Some(subject) = subjects.pop() {
            for RemoteReferrer { digest, media_type } in other.referrers(repository, &subject, name).await? {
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

    /// The index of the chosen export.
    async fn index(&self, archive: &Archive) -> anyhow::Result<Index> {
        if !archive.has(INDEX).await? {
            let is_archive = !archive.list(EXPORTS).await?.is_empty();
            ensure!(
                !is_archive,
                "{archive} has no {INDEX}: find the file in {archive}/{EXPORTS} whose annotation {REVISION} is the highest, \
                 and copy it to {archive}/{INDEX}"
            );
            bail!(
                "{archive} is not an archive: it has no {INDEX}. Name exactly the place that `flotilla export` was given"
            );
        }
        let Some(revision) = self.revision else { return archive.get(INDEX).await };
        for export in archive.list(EXPORTS).await? {
            let index: Index = archive.get(export.location.as_ref()).await?;
            if index.revision() == Some(revision) {
                return Ok(index);
            }
        }
        bail!("{archive} has no export of revision {revision}; `flotilla export list {archive}` prints all")
    }

    /// Where an image belongs.
    fn reference(&self, image: &Descriptor) -> anyhow::Result<Destination> {
        let name = image.reference();
        let found = name.and_then(Destination::parse);
        let Some(repository) = self.into.clone() else {
            return found.with_context(|| {
                format!("{} names no repository: choose one with --into", name.unwrap_or("an image in the archive"))
            });
        };
        // Other tools may add the name of a registry.
        let last = || name?.rsplit(':').next()?.parse().ok();
        let tag = found.map_or_else(last, |found| found.tag);
        Ok(Destination { repository, tag })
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
            let manifest = source.provider.manifest(&repository, &digest).await?;
            let parts = Parts::parse(&digest, source.media_type(&digest).as_deref(), &manifest)?;
            let document = &parts.document;
            let absent = source.absent(&key, &parts);

            // Some registries allow images with missing parts. The one here decides for itself.
            let mut lacking = None;
            for child in document.manifests.iter().filter(|child| !absent.contains(*child)) {
                let is_here = registry.manifests.lock().contains(&(repository.clone(), *child));
                if !is_here && source.provider.has(&repository, child).await? {
                    self.push(source, registry, repository.clone(), *child).await?;
                } else if !registry.lists(&(repository.clone(), *child)) {
                    lacking = Some(*child);
                }
            }
            let mut was_needed = !registry.suspect.contains(&key);
            let blobs = document.blobs.iter().chain(&document.either).chain(&document.mentions);
            for blob in blobs.filter(|blob| !absent.contains(*blob)) {
                let pushed = self.push_blob(source, &repository, blob).await?;
                was_needed |= pushed == PushedBlob::Uploaded;
                if pushed == PushedBlob::Nowhere && !document.mentions.contains(blob) && !registry.lists(&(repository.clone(), *blob)) {
                    lacking = Some(*blob);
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
            let restore = Restore { is_fetched, is_partial };
            self.put_manifest(source, &key, &document.media_type, manifest, restore).await?;
            if let Some(lacking) = lacking
                && source.export.is_some()
            {
                source.missing.note_incomplete(name_of(&key, &[]), &source.provider, &lacking);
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

    async fn put_manifest(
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
        let advice = if restore.is_partial {
            ", which was only partly stored (that needs an administrator; during an upgrade to 0.13, run the import again once the settings are applied)"
        } else {
            ""
        };
        put.map(drop).with_context(|| format!("cannot push {repository}@{digest}{advice}"))
    }

    /// Sends a request to the registry here.
    async fn request(
        &self,
        method: Method,
        path: &str,
        fill: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, Failure> {
        let answer =
            async { api::succeeded(self.node.open(method, path, fill).await.map_err(Failure::Temporary)?).await };
        answer.await.map_err(|failure| match failure {
            Failure::Temporary(error) => Failure::Temporary(error.context(Unavailable)),
            refused => refused,
        })
    }

    /// Uploads a blob, unless the registry has it. Does nothing if the source does not have it either: the registry decides
    /// whether it accepts the manifest without it.
    async fn push_blob(
        &self,
        source: &ImportSource,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> anyhow::Result<PushedBlob> {
        let start = source.path(format!("/v2/{repository}/blobs/uploads/?mount={digest}"), Restore::default());
        api::with_retries(async || {
            let started = self.request(Method::POST, &start, |request| request).await?;
            if started.status() == StatusCode::CREATED {
                return Ok(PushedBlob::Present);
            }
            let location = location(&started).map_err(Failure::Final)?;
            let Some(bytes) = source.provider.blob(repository, digest).await? else {
                let cancelled = self.node.open(Method::DELETE, &location, |request| request).await;
                return cancelled.map(|_| PushedBlob::Nowhere).map_err(Failure::Temporary);
            };
            let interrupted = Arc::new(Mutex::new(None));
            let noted = interrupted.clone();
            let bytes = bytes.inspect_err(move |error| *noted.lock() = Some(error.to_string()));
            let separator = if location.contains('?') { '&' } else { '?' };
            let upload = source.path(format!("{location}{separator}digest={digest}"), Restore::default());
            let put = self.request(Method::PUT, &upload, |request| {
                request.header(CONTENT_TYPE, "application/octet-stream").body(Body::wrap_stream(bytes))
            });
            let put = put.await.map(|_| PushedBlob::Uploaded);
            // Then the error of the upload would blame the wrong side.
            match interrupted.lock().take() {
                Some(reason) => Err(Failure::Temporary(anyhow!("{} interrupted {digest}: {reason}", source.provider))),
                None => put,
            }
        })
        .await
        .map_err(|error| match &source.provider {
            Provider::Archive(archive, _) if format!("{error:#}").contains("DIGEST_INVALID") => anyhow!(
                "the blob {digest} in {archive} is damaged; `flotilla export verify {archive}` finds all that are"
            ),
            _ => error.context(format!("cannot push the blob {digest} to {repository}")),
        })
    }
}

/// How messages name an image.
fn name_of((repository, digest): &(RepositoryName, Digest), tags: &[&str]) -> String {
    match tags {
        [] => format!("{repository}@{digest}"),
        tags => format!("{repository}:{} ({digest})", tags.join(", ")),
    }
}

/// The path for the rest of an upload.
fn location(started: &Response) -> anyhow::Result<String> {
    let location = started.headers().get(LOCATION).and_then(|location| location.to_str().ok());
    let url = started.url().join(location.context("the node did not say where to upload")?)?;
    Ok(url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path())))
}
