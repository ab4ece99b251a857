//! Another registry, whose images are imported while it runs.

mod harbor;
mod pace;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use flotilla_raft::rules::glob;
use flotilla_raft::{CacheNotes, RepositoryName, Tag};
use flotilla_storage::Digest;
use futures::stream::BoxStream;
use futures::{StreamExt as _, future, stream};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use super::console::Console;
use super::layout::Descriptor;
use super::missing::Missing;
use crate::cache::client::{
    Fault, Observed, Paged, RemoteClient, RemoteError, RemoteManifest, RemoteReferrer, RemoteRepository,
};
use crate::client::api::{self, Failure, GaveUp, NoAnswer, RETRY_TIMEOUT};
use crate::documents::upstreams::Upstream;
use crate::process::progress::{Amount, ProgressBar};
use crate::registry::image::is_index;
use crate::registry::oci::extract::Reference;
use crate::values::credentials::DockerConfig;
use pace::Pace;

/// How many repositories are listed at a time.
const LOOKUPS: usize = 16;

/// What the registry fails to provide for this long, while it provides something else, is damaged.
const DAMAGED_AFTER: Duration = Duration::from_secs(10);

/// The longest pause between requests to a registry that limits them, and does not say for how long.
const LIMITED_PAUSE: Duration = Duration::from_secs(5);

/// The most repositories of a registry, and the most tags of a repository.
const REPOSITORIES_MAX: usize = 200_000;
const TAGS_MAX: usize = 10_000_000;

/// The most signatures and other manifests that refer to an image.
pub(super) const REFERRERS_MAX: usize = 10_000;

/// The largest manifest, in bytes.
const MANIFEST_MAX: usize = 16 << 20;

/// A registry that follows the OCI Distribution Specification.
///
/// What it lists but cannot provide is noted, and the rest is still copied. An error with the context [`GaveUp`] concerns
/// the whole registry, which is not asked any more from then on.
pub(super) struct OtherRegistry {
    client: Arc<RemoteClient>,
    upstream: Upstream,
    /// Manifests that were read before. Many registries limit how many manifests a client may read.
    manifests: Mutex<HashMap<Digest, Bytes>>,
    /// When Harbor says that each tag was pushed, and with which image.
    pushes: Mutex<HashMap<(RepositoryName, Tag), (Digest, SystemTime)>>,
    missing: Missing,
    console: &'static dyn Console,
    /// Registries limit these kinds of requests separately. While manifests are refused, the images that have begun still get
    /// their blobs.
    manifest_pace: Pace,
    blob_pace: Pace,
    list_pace: Pace,
    /// When it last had what was asked for.
    provided: Mutex<Instant>,
    /// Whether a connection to it has ever succeeded. Until then, the URL may be mistyped, and waiting would be in vain.
    was_reached: AtomicBool,
    /// Why it is no longer asked for referrers. GHCR limits these requests separately, so images are still copied.
    referrers_limit: OnceLock<RemoteError>,
}

/// What a registry lists.
#[derive(Default)]
pub(super) struct RemoteContents {
    pub(super) repositories: BTreeSet<RepositoryName>,
    pub(super) tags: BTreeSet<(RepositoryName, Tag)>,
    /// The images without a tag. Only Harbor lists them.
    pub(super) untagged: BTreeSet<(RepositoryName, Digest)>,
    pub(super) is_harbor: bool,
    pub(super) cache_notes: CacheNotes,
}

impl OtherRegistry {
    pub(super) fn open(
        url: &str,
        credentials: Option<PathBuf>,
        missing: Missing,
        console: &'static dyn Console,
    ) -> anyhow::Result<Self> {
        let (root, folder) = crate::values::url::registry(url).map_err(|reason| anyhow!("{reason}"))?;
        ensure!(
            folder.is_empty(),
            "choose images with --repository, not with a path. If the API is below a path, end the URL with /v2"
        );
        if let Some(file) = &credentials {
            // The error would repeat it.
            let is_login = file.to_str().is_some_and(|text| text.contains(':') && !text.starts_with("env:"));
            ensure!(
                !is_login || file.exists(),
                "--credentials: expected a file that `docker login` wrote, or env:NAME"
            );
            DockerConfig::read(file).context("--credentials")?;
        }
        let upstream = Upstream::at(&root.parse()?, credentials);
        Ok(Self {
            client: Arc::new(RemoteClient::new(Arc::new([upstream.clone()]), Observed::default(), None)),
            upstream,
            manifests: Mutex::default(),
            pushes: Mutex::default(),
            missing,
            console,
            manifest_pace: Pace::new(),
            blob_pace: Pace::new(),
            list_pace: Pace::new(),
            provided: Mutex::new(Instant::now()),
            was_reached: AtomicBool::new(false),
            referrers_limit: OnceLock::new(),
        })
    }

    /// If it is a Flotilla, which of its cached repositories are private. The credentials are those for `repository`.
    async fn cache_notes(&self, repository: &RepositoryName) -> anyhow::Result<CacheNotes> {
        let page = async |path: &str| match self.client.get_json(&self.upstream, path, repository.as_str()).await {
            Err(error) if error.is_temporary() => Err(error.into()),
            page => Ok(page.ok()),
        };
        super::cache_notes::all_pages(page).await.context("cannot tell whether the source has private cached images")
    }

    /// Notes the content of a manifest, so that it is not read again.
    pub(super) fn remember(&self, digest: Digest, manifest: Bytes) {
        self.manifests.lock().insert(digest, manifest);
    }

    /// What the repositories that match a glob contain.
    ///
    /// # Errors
    /// The registry has no list of its repositories, or does not answer.
    pub(super) async fn contents(&self, pattern: &str) -> anyhow::Result<RemoteContents> {
        let mut contents = RemoteContents { is_harbor: self.is_harbor().await, ..RemoteContents::default() };
        let repositories = self.repositories(pattern, contents.is_harbor).await?;
        let parsed = |name: &String| self.missing.or_note(name, name.parse::<RepositoryName>().map_err(Into::into));
        contents.repositories = repositories.iter().filter_map(parsed).collect();
        let first = contents.repositories.first().cloned();
        let notes = async {
            match &first {
                Some(repository) => self.cache_notes(repository).await,
                None => Ok(CacheNotes::default()),
            }
        };
        let (notes, ()) = future::join(notes, self.add_images(&mut contents)).await;
        contents.cache_notes = notes?;
        Ok(contents)
    }

    async fn add_images(&self, contents: &mut RemoteContents) {
        if contents.is_harbor {
            // In a proxy cache project, the usual list has all tags of the upstream.
            self.add_artifacts(contents).await;
        } else {
            let progress = ProgressBar::start("read", Amount::Count(contents.repositories.len() as u64, "tag list"));
            let tags = stream::iter(contents.repositories.clone()).map(|name| self.tags(name));
            contents.tags =
                tags.buffer_unordered(LOOKUPS).inspect(|_| progress.add(1)).flat_map(stream::iter).collect().await;
        }
    }

    async fn repositories(&self, pattern: &str, is_harbor: bool) -> anyhow::Result<Vec<String>> {
        let wanted = glob(pattern).with_context(|| format!("{pattern} is not a valid pattern"))?;
        let mut repositories = Vec::new();
        // A plain name needs no list, which some registries do not have.
        if let Some((fixed, _)) = pattern.split_once(['*', '?', '[', '{']) {
            let folder = fixed.trim_end_matches(|letter| letter != '/');
            let of_harbor = if is_harbor { self.harbor_repositories(fixed).await } else { None };
            repositories = match of_harbor {
                Some(names) => names,
                None => self.catalog(folder).await?,
            };
            repositories.retain(|name| wanted.is_match(name));
            repositories.sort();
            repositories.dedup();
        } else {
            repositories.push(pattern.to_owned());
        }
        ensure!(
            !repositories.is_empty(),
            "{self} lists no repository that matches {pattern}. Some registries do not list all: name one with --repository"
        );
        Ok(repositories)
    }

    /// At least the repositories below a folder, as far as they can be listed.
    async fn catalog(&self, folder: &str) -> anyhow::Result<Vec<String>> {
        let (names, listed) = self
            .list(REPOSITORIES_MAX, async |list| self.client.repositories(&self.upstream, folder, list).await)
            .await;
        match self.judged(None, listed).await.context("cannot list _catalog") {
            Err(error) if error.is::<NoAnswer>() => Err(error),
            Err(error) if names.is_empty() && error.is::<GaveUp>() => Err(error),
            Err(error) if names.is_empty() => {
                bail!("{error:#}. If {self} does not list its repositories, name one with --repository")
            }
            listed => {
                self.missing.or_note("the rest of the list of repositories", listed);
                Ok(names)
            }
        }
    }

    /// The tags of a repository, as far as they can be listed and imported.
    async fn tags(&self, repository: RepositoryName) -> Vec<(RepositoryName, Tag)> {
        let (mut tags, listed) =
            self.list(TAGS_MAX, async |list| self.remote(&repository).tags(true, list).await).await;
        let listed = self.judged(Some(&repository), listed).await.context("cannot list the tags");
        tags.sort();
        tags.dedup();
        let rest = if tags.is_empty() { "" } else { ": the rest of its tags" };
        self.missing.or_note(format_args!("{repository}{rest}"), listed);
        let parsed = |tag: String| {
            let parsed = tag.parse::<Tag>().map_err(Into::into);
            Some((repository.clone(), self.missing.or_note(format_args!("{repository}:{tag}"), parsed)?))
        };
        tags.into_iter().filter_map(parsed).collect()
    }

    /// Whether the registry has a manifest.
    pub(super) async fn has(&self, repository: &RepositoryName, digest: &Digest) -> anyhow::Result<bool> {
        Ok(self.find(repository, digest).await?.is_some())
    }

    /// Describes a manifest; `None` if the registry does not have it.
    pub(super) async fn find(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> anyhow::Result<Option<Descriptor>> {
        optional(self.resolve(repository, Reference::Digest(*digest)).await)
    }

    /// The manifest that a tag or a digest names.
    async fn resolve(&self, repository: &RepositoryName, reference: Reference) -> anyhow::Result<Descriptor> {
        let found =
            self.with_retries(&self.manifest_pace, async || self.remote(repository).resolve(&reference).await).await;
        let RemoteManifest { digest, media_type, body } = self.judged(Some(repository), found).await?;
        self.manifests.lock().extend(body.map(|body| (digest, body)));
        Ok(Descriptor { media_type: media_type.unwrap_or_default(), digest, size: 0, annotations: BTreeMap::new() })
    }

    /// The image of a tag. If it cannot be looked up, that is noted.
    pub(super) async fn image(&self, repository: &RepositoryName, tag: &Tag) -> Option<Descriptor> {
        let image = self.resolve(repository, Reference::Tag(tag.clone())).await;
        self.missing.or_note(format_args!("{repository}:{tag}"), image)
    }

    /// What refers to a manifest, such as signatures. If that is unknown, it is noted under the name of the `image`.
    pub(super) async fn referrers(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        image: &str,
    ) -> anyhow::Result<Vec<RemoteReferrer>> {
        let remote = self.remote(repository);
        let known = |digest: &Digest| self.manifests.lock().get(digest).cloned();
        let (found, listed) = match self.referrers_limit.get() {
            Some(limit) => (Vec::new(), Err(limit.clone().into())),
            None => self.list(REFERRERS_MAX, async |list| remote.referrers(digest, known, list).await).await,
        };
        let error = listed.as_ref().err().and_then(|error| error.downcast_ref::<RemoteError>());
        let listed = match error.filter(|error| error.is_limit()) {
            Some(limit) => Err(self.referrers_limit.get_or_init(|| limit.clone()).clone().into()),
            None => self.judged(Some(repository), listed).await,
        };
        match listed {
            Err(error) if error.is::<GaveUp>() => return Err(error),
            Err(error) => self.missing.note_unknown_signatures(image, &error),
            Ok(()) => {}
        }
        Ok(found)
    }

    /// A manifest. Its digest has been verified.
    ///
    /// # Errors
    /// The registry does not have it, or sends another one.
    pub(super) async fn manifest(&self, repository: &RepositoryName, digest: &Digest) -> anyhow::Result<Bytes> {
        if let Some(known) = self.manifests.lock().get(digest) {
            return Ok(known.clone());
        }
        let found = self
            .with_retries(&self.manifest_pace, async || {
                self.remote(repository).manifest(&Reference::Digest(*digest)).await
            })
            .await;
        let RemoteManifest { media_type, body, .. } = self.judged(Some(repository), found).await?;
        if media_type.as_deref().is_some_and(is_index) {
            self.manifests.lock().insert(*digest, body.clone());
        }
        Ok(body)
    }

    /// Whether a repository has a blob.
    pub(super) async fn has_blob(&self, repository: &RepositoryName, digest: &Digest) -> anyhow::Result<bool> {
        let found = self.with_retries(&self.blob_pace, async || self.remote(repository).find_blob(digest).await).await;
        Ok(optional(self.judged(Some(repository), found).await)?.is_some())
    }

    /// The bytes of a blob; `None` if the registry does not have it. The registry here compares them with the digest.
    pub(super) async fn blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> anyhow::Result<Option<BoxStream<'static, std::io::Result<Bytes>>>> {
        let found = self.with_retries(&self.blob_pace, async || self.remote(repository).blob(digest, 0).await).await;
        Ok(optional(self.judged(Some(repository), found).await)?.map(|blob| blob.stream()))
    }

    fn remote<'a>(&'a self, name: &'a RepositoryName) -> RemoteRepository<'a> {
        RemoteRepository { client: self.client.clone(), upstream: &self.upstream, name, manifest_max: MANIFEST_MAX }
    }

    /// Whether an error with the context [`GaveUp`] concerns the whole registry, and not only one image. Then it is not asked
    /// any more.
    pub(super) async fn has_ended(&self, repository: Option<&RepositoryName>, error: &anyhow::Error) -> bool {
        if self.missing.check_end().is_err() {
            return true;
        }
        let is_limit = error.downcast_ref().is_some_and(RemoteError::is_limit);
        if !is_limit
            && let Some(repository) = repository
            && self.remote(repository).is_reachable().await
        {
            return false;
        }
        self.missing.end(error);
        true
    }

    /// Leaves the context [`GaveUp`] only on an error that concerns the whole registry.
    async fn judged<T>(&self, repository: Option<&RepositoryName>, result: anyhow::Result<T>) -> anyhow::Result<T> {
        match result {
            Err(error) if error.is::<GaveUp>() => {
                if self.has_ended(repository, &error).await {
                    self.missing.check_end()?;
                }
                bail!("{error:#}")
            }
            result => result,
        }
    }

    /// Reads a list of at most `limit` items for as long as it grows. Returns them, and whether these are all.
    async fn list<T: DeserializeOwned>(
        &self,
        limit: usize,
        read: impl AsyncFn(&mut Paged<T>) -> Result<(), RemoteError>,
    ) -> (Vec<T>, anyhow::Result<()>) {
        let mut list = Paged::up_to(limit);
        loop {
            let before = list.items.len();
            let is_complete = self.with_retries(&self.list_pace, async || match read(&mut list).await {
                Err(error) if error.is_temporary() && list.items.len() > before => Ok(false),
                listed => listed.map(|()| true),
            });
            match is_complete.await {
                Ok(false) => {}
                listed => return (list.items, listed.map(drop)),
            }
        }
    }

    /// Repeats a request while the registry is busy or does not answer.
    async fn with_retries<T>(
        &self,
        pace: &Pace,
        mut request: impl AsyncFnMut() -> Result<T, RemoteError>,
    ) -> anyhow::Result<T> {
        let _turn = pace.turn().await;
        let mut failing_since = None;
        api::with_retries(async || {
            self.missing.check_end().map_err(Failure::Final)?;
            let result = request().await;
            match &result {
                Err(error) if error.fault() == Fault::Node && !self.was_reached.load(Ordering::Relaxed) => {
                    return Err(Failure::Final(NoAnswer(error.to_string()).into()));
                }
                _ => self.was_reached.store(true, Ordering::Relaxed),
            }
            let error = match result {
                Ok(answer) => {
                    *self.provided.lock() = Instant::now();
                    return Ok(answer);
                }
                Err(error) => error,
            };
            let since = *failing_since.get_or_insert_with(Instant::now);
            let is_damaged = !error.is_limit() && since.elapsed() > DAMAGED_AFTER && *self.provided.lock() > since;
            if is_damaged || !error.is_temporary() {
                return Err(Failure::Final(error.into()));
            }
            if error.outlasts(RETRY_TIMEOUT) {
                return Err(Failure::Final(anyhow!(error).context(GaveUp::AtOnce)));
            }
            if error.is_limit() {
                pace.slow_down();
            }
            let growing = error.is_limit().then(|| since.elapsed().min(LIMITED_PAUSE));
            tokio::time::sleep(error.retry_after().or(growing).unwrap_or_default()).await;
            Err(Failure::Temporary(error.into()))
        })
        .await
    }
}

impl fmt::Display for OtherRegistry {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.upstream.registry())
    }
}

/// `None` if the registry does not have it.
pub(super) fn optional<T>(found: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match found {
        Err(error) if error.downcast_ref().is_some_and(RemoteError::is_missing) => Ok(None),
        found => found.map(Some),
    }
}
