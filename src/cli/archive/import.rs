//! `flotilla import`: pushes the images of an archive or of another registry.

mod options;
mod provider;
mod tags;

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use flotilla_raft::rules::glob;
use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;
use futures::future::LocalBoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future, stream};
use parking_lot::Mutex;
use reqwest::header::{CONTENT_TYPE, LOCATION};
use reqwest::{Body, Method, RequestBuilder, Response, StatusCode};

use super::layout::{BLOB, BLOCKS, DOCUMENTS, Descriptor, Destination, EXPORTS, INDEX, Index, REVISION};
use super::listing::list_images;
use super::missing::Missing;
use super::other_registry::{OtherRegistry, REFERRERS_MAX};
use super::store::Archive;
use crate::api::images::ImageManifest;
use crate::api::status::ClusterStatus;
use crate::cli::api::{self, Failure, GaveUp};
use crate::cli::block;
use crate::cli::output::{complain, counted, say};
use crate::documents::block::Block;
use crate::documents::split;
use crate::health::members::Blobs;
use crate::oci::manifest_document::{ManifestDocument, is_index};
use crate::remote::RemoteReferrer;
use provider::Provider;
use tags::Changed;

pub(in crate::cli) use options::Import;

/// How many images are pushed at a time.
const PUSHES: usize = 8;

/// How often a long import reports its progress.
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// What the registry has, and what has been pushed since.
#[derive(Default)]
struct Present {
    manifests: Mutex<HashSet<(RepositoryName, Digest)>>,
    /// Manifests that it lists, but cannot read. They are pushed again if the source has them.
    unreadable: HashSet<(RepositoryName, Digest)>,
    /// Manifests that it has, but whose blobs may be lost. They are pushed again as well.
    suspect: HashSet<(RepositoryName, Digest)>,
    /// The manifests that were missing or lacked a blob, and have been pushed.
    imported: Mutex<HashSet<(RepositoryName, Digest)>>,
    tags: HashSet<(RepositoryName, Tag)>,
}

/// What an import needs to know about its source.
struct ImportSource {
    provider: Provider,
    media_types: Mutex<HashMap<Digest, String>>,
    missing: Missing,
}

impl ImportSource {
    fn media_type(&self, digest: &Digest) -> Option<String> {
        self.media_types.lock().get(digest).cloned()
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

    async fn import(self) -> anyhow::Result<ExitCode> {
        let missing = Missing::default();
        let done = self.import_all(&missing).await;
        missing.print();
        let Changed { conflicts, .. } = done?;
        conflicts.iter().for_each(complain);
        if !conflicts.is_empty() {
            let were = if conflicts.len() == 1 { "was" } else { "were" };
            let conflicts = counted(conflicts.len(), "tag");
            complain(format_args!("{conflicts} {were} not changed. Use --overwrite to change such tags"));
        }
        Ok(if conflicts.is_empty() && missing.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    async fn import_all(&self, missing: &Missing) -> anyhow::Result<Changed> {
        let is_registry = self.archive.starts_with("http://") || self.archive.starts_with("https://");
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
                let archive = Archive::open(&self.archive)?;
                let found = self.index(&archive).await?.manifests;
                let blobs = archive.blobs().await?.into_keys().collect();
                (Provider::Archive(archive, blobs), found)
            }
        };
        // Before another registry is read, which may take long: without a login, this fails at once.
        let (registry, indexes) = self.present(is_registry).await?;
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

        let repositories: HashSet<RepositoryName> = images
            .iter()
            .filter_map(|(_, image)| Destination::parse(image.reference()?))
            .map(|found| found.repository)
            .collect();
        ensure!(
            self.into.is_none() || repositories.len() < 2,
            "{provider} has images of {} repositories, so they cannot all be imported into one",
            repositories.len()
        );

        if let Provider::Archive(archive, _) = &provider {
            for entry in blocks {
                self.apply_blocks(archive, &entry.digest, &images).await?;
            }
        }

        let media_types = images.iter().map(|(_, image)| (image.digest, image.media_type.clone())).collect();
        let source = ImportSource { provider, media_types: Mutex::new(media_types), missing: missing.clone() };
        let tags = tags.into_iter().map(|(repository, tag)| (Destination { repository, tag: Some(tag) }, None));
        let images = images.into_iter().map(|(to, image)| (to, Some(image))).chain(tags).collect();
        let images = self.copy_all(&source, &registry, images).await;
        let imported = counted(registry.imported.lock().len(), "manifest");
        let changed = self.change_tags(&source.provider, images).await?;
        say(format_args!("Imported {imported}; changed {}.", counted(changed.count, "tag")));
        for document in documents {
            if let Provider::Archive(archive, _) = &source.provider {
                self.apply(archive, &document.digest).await?;
            }
        }
        Ok(changed)
    }

    /// What the registry here has, and the contents of its indexes if they are needed.
    async fn present(&self, needs_indexes: bool) -> anyhow::Result<(Present, HashMap<Digest, Bytes>)> {
        let (mut registry, mut indexes) = (Present::default(), HashMap::new());
        let pattern = self.into.as_ref().map_or("**", RepositoryName::as_str);
        list_images(&self.node, None, pattern, false, async |page| {
            registry.tags.extend(page.tags.into_iter().map(|tag| (tag.repository, tag.tag)));
            for ImageManifest { repository, digest, media_type, content, .. } in page.manifests {
                if let Some(index) = content.as_ref().filter(|_| needs_indexes && is_index(&media_type)) {
                    indexes.insert(digest, STANDARD.decode(index)?.into());
                }
                match content {
                    Some(_) => registry.manifests.get_mut().insert((repository, digest)),
                    None => registry.unreadable.insert((repository, digest)),
                };
            }
            Ok(())
        })
        .await?;
        // A node knows images whose blobs are lost, and pushing them again brings these back.
        let status = self.node.get::<ClusterStatus>("/api/v1/cluster").await;
        let may_be_lost = |blobs: Blobs| blobs.missing > 0 || blobs.nowhere > 0 || !blobs.compared;
        if status.is_ok_and(|(status, _)| status.nodes.iter().any(|node| node.blobs.is_some_and(may_be_lost))) {
            registry.suspect = std::mem::take(registry.manifests.get_mut());
        }
        Ok((registry, indexes))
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
        let (total, reported) = (images.len(), &Cell::new(Instant::now()));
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
        let copies = copies.buffer_unordered(PUSHES).enumerate().filter_map(|(done, image)| {
            if reported.get().elapsed() > REPORT_EVERY {
                complain(format_args!("{} of {} done", done + 1, counted(total, "image")));
                reported.set(Instant::now());
            }
            future::ready(image)
        });
        let images: BTreeMap<_, _> = copies.collect().await;

        let (outcomes, mut failed) = (outcomes.lock(), BTreeMap::<_, (_, Vec<&str>)>::new());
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
        let mut subjects = vec![digest];
        if source.media_type(&digest).is_some_and(|media_type| is_index(&media_type)) {
            let index = other.manifest(repository, &digest).await?;
            if let Ok(Index { manifests, .. }) = serde_json::from_slice(&index) {
                subjects.extend(manifests.iter().map(|image| image.digest));
            }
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
                "{archive} has no {INDEX}: copy the newest file in {archive}/{EXPORTS} to {archive}/{INDEX}"
            );
            bail!("{archive} is not an archive: it has no {INDEX}");
        }
        let Some(revision) = self.revision else { return archive.get(INDEX).await };
        let mut others = Vec::new();
        for export in archive.list(EXPORTS).await? {
            let index: Index = archive.get(export.location.as_ref()).await?;
            match index.annotations.get(REVISION) {
                Some(found) if *found == revision.to_string() => return Ok(index),
                other => others.extend(other.cloned()),
            }
        }
        bail!("{archive} has no export of revision {revision}; it has [{}]", others.join(", "))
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
                if registry.suspect.contains(&key) || registry.unreadable.contains(&key) {
                    return Ok(());
                }
                bail!("neither {} nor the registry has the manifest {digest} of {repository}: import an earlier export first", source.provider);
            }
            let manifest = source.provider.manifest(&repository, &digest).await?;
            let document = ManifestDocument::parse(source.media_type(&digest).as_deref(), &manifest);
            let document = document.map_err(|reason| anyhow!("the manifest {digest} is not valid: {reason}"))?;
            for child in document.manifests {
                // Some registries allow indexes with missing images. The one here decides for itself.
                let is_here = registry.manifests.lock().contains(&(repository.clone(), child));
                if !is_here && source.provider.has(&repository, &child).await? {
                    self.push(source, registry, repository.clone(), child).await?;
                }
            }
            let mut was_needed = !registry.suspect.contains(&key);
            for blob in [document.blobs, document.either, document.mentions].concat() {
                was_needed |= self.push_blob(source, &repository, &blob).await?;
            }
            let path = format!("/v2/{repository}/manifests/{digest}");
            api::patiently(async || {
                let put = self.request(Method::PUT, &path, |request| {
                    request.header(CONTENT_TYPE, &document.media_type).body(manifest.clone())
                });
                put.await
            })
            .await
            .with_context(|| format!("cannot push {repository}@{digest}"))?;
            registry.imported.lock().extend(was_needed.then(|| key.clone()));
            registry.manifests.lock().insert(key);
            Ok(())
        }
        .boxed_local()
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
    /// whether it accepts the manifest without it. Returns whether it was uploaded.
    async fn push_blob(
        &self,
        source: &ImportSource,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> anyhow::Result<bool> {
        let start = format!("/v2/{repository}/blobs/uploads/?mount={digest}");
        api::patiently(async || {
            let started = self.request(Method::POST, &start, |request| request).await?;
            if started.status() == StatusCode::CREATED {
                return Ok(false);
            }
            let location = location(&started).map_err(Failure::Final)?;
            let Some(bytes) = source.provider.blob(repository, digest).await? else {
                let cancelled = self.node.open(Method::DELETE, &location, |request| request).await;
                return cancelled.map(|_| false).map_err(Failure::Temporary);
            };
            let interrupted = Arc::new(Mutex::new(None));
            let noted = interrupted.clone();
            let bytes = bytes.inspect_err(move |error| *noted.lock() = Some(error.to_string()));
            let separator = if location.contains('?') { '&' } else { '?' };
            let upload = format!("{location}{separator}digest={digest}");
            let put = self.request(Method::PUT, &upload, |request| {
                request.header(CONTENT_TYPE, "application/octet-stream").body(Body::wrap_stream(bytes))
            });
            let put = put.await.map(|_| true);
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

    /// Applies the blocks of some images before these arrive, so that they can never be pulled.
    async fn apply_blocks(
        &self,
        archive: &Archive,
        digest: &Digest,
        images: &[(Destination, Descriptor)],
    ) -> anyhow::Result<()> {
        let digests: HashSet<_> = images.iter().map(|(_, image)| image.digest).collect();
        for (_, text) in split(str::from_utf8(&archive.manifest(digest).await?)?) {
            let Block { name, image, digests: blocked, .. } = Block::parse(&text)?;
            if !blocked.iter().any(|digest| digests.contains(digest)) {
                continue;
            }
            let applied = self.apply_block(&name, &blocked, text).await;
            if applied.with_context(|| format!("nothing was imported, because {image} has to be blocked first"))? {
                say(format_args!("Blocked {image}, as it was when it was exported (block/{name})."));
            }
        }
        Ok(())
    }

    /// Creates a block, or adds its digests to the one with its name. Returns whether that changed anything.
    async fn apply_block(&self, name: &str, digests: &[Digest], text: String) -> anyhow::Result<bool> {
        let merged =
            |current: Option<Block>| current.map_or_else(|| Some(text.clone()), |block| block.widened(digests));
        let answer = block::update(&self.node, name, "?restore=true", &merged).await;
        Ok(answer.map_err(Failure::into_error)?.is_some())
    }

    /// Applies the documents in the archive, or says that there are some.
    async fn apply(&self, archive: &Archive, digest: &Digest) -> anyhow::Result<()> {
        if !self.everything {
            say("The archive also contains users, access rules, policies and settings. Apply them with --everything.");
            return Ok(());
        }
        let text = archive.manifest(digest).await?;
        let put = self.node.send(Method::PUT, "/api/v1/documents?restore=true", |request| request.body(text));
        put.await.context("cannot apply the documents")?;
        say("Applied users, access rules, policies and settings.");
        Ok(())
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
