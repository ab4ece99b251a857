//! Another registry, whose images are imported while it runs.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use flotilla_raft::rules::glob;
use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::{Algorithm, Digest};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use parking_lot::Mutex;
use reqwest::header::{ACCEPT, CONTENT_TYPE, HeaderMap, LINK};
use reqwest::{Method, Response};
use serde::Deserialize;

use super::layout::{Descriptor, REFERENCE};
use super::missing::Missing;
use crate::cli::api::{self, Failure, GaveUp, PATIENCE};
use crate::documents::upstreams::{Upstream, registry_url};
use crate::http::DOCKER_CONTENT_DIGEST;
use crate::oci::manifest_document::is_index;
use crate::upstream::UpstreamError;
use crate::upstream::client::{self, Client, MANIFESTS, causes, read};
use crate::upstream::metrics::Metrics;

/// How many tags are looked up at a time.
const LOOKUPS: usize = 16;

/// What the registry fails to provide for this long, while it provides something else, is damaged.
const DAMAGED_AFTER: Duration = Duration::from_secs(10);

/// The most pages of a list.
const PAGES_MAX: usize = 100_000;

/// The most signatures and other manifests that refer to an image.
pub(super) const REFERRERS_MAX: usize = 10_000;

/// The largest list or manifest, in bytes.
const DOCUMENT_MAX: usize = 16 << 20;

/// A registry that follows the OCI Distribution Specification.
///
/// What it lists but cannot provide is noted, and the rest is still copied. An error with the context [`GaveUp`] concerns
/// the whole registry, which is not asked any more from then on.
pub(super) struct OtherRegistry {
    client: Client,
    upstream: Upstream,
    /// Indexes that were read before. Many registries limit how many manifests a client may read.
    indexes: Mutex<HashMap<Digest, Bytes>>,
    missing: Missing,
    /// When it last had what was asked for.
    provided: Mutex<Instant>,
}

/// A page of `/v2/_catalog` or of a list of tags.
#[derive(Deserialize)]
struct Names {
    #[serde(alias = "repositories", alias = "tags")]
    names: Option<Vec<String>>,
}

/// A page of the manifests that refer to another one.
#[derive(Deserialize)]
struct Referrers {
    manifests: Option<Vec<Descriptor>>,
}

impl OtherRegistry {
    /// # Errors
    /// The URL is invalid.
    pub(super) fn open(url: &str, credentials: Option<PathBuf>, missing: Missing) -> anyhow::Result<Self> {
        let url = registry_url(url).map_err(|reason| anyhow!("{reason}; choose images with --repository"))?;
        if let Some(file) = &credentials {
            client::credentials(file, "").context("--credentials")?;
        }
        let upstream = Upstream::at(&url, credentials);
        let client = Client::new(Arc::new([upstream.clone()]), Metrics::default(), true);
        Ok(Self { client, upstream, indexes: Mutex::default(), missing, provided: Mutex::new(Instant::now()) })
    }

    /// All tags in the repositories that match a glob. `indexes` are known already.
    ///
    /// # Errors
    /// The registry has no list of its repositories, or does not answer.
    pub(super) async fn images(
        &self,
        pattern: &str,
        indexes: HashMap<Digest, Bytes>,
    ) -> anyhow::Result<Vec<Descriptor>> {
        *self.indexes.lock() = indexes;
        let wanted = glob(pattern).with_context(|| format!("{pattern} is not a valid pattern"))?;
        let mut repositories = Vec::new();
        // A plain name needs no list, which some registries do not have.
        if pattern.contains(['*', '?', '[', '{']) {
            match self.names(None, &mut repositories).await {
                Err(error) if repositories.is_empty() && error.is::<GaveUp>() => return Err(error),
                Err(error) if repositories.is_empty() => {
                    bail!("{error:#}. If {self} does not list its repositories, name one with --repository")
                }
                listed => {
                    self.missing.or_note("the rest of the list of repositories", listed);
                }
            }
            repositories.retain(|name| wanted.is_match(name));
        } else {
            repositories.push(pattern.to_owned());
        }
        ensure!(
            !repositories.is_empty(),
            "{self} lists no repository that matches {pattern}. Some registries do not list all: name one with --repository"
        );
        let tags = stream::iter(repositories).map(|name| self.tags(name)).buffer_unordered(LOOKUPS);
        let tags: Vec<(RepositoryName, Tag)> = tags.flat_map(stream::iter).collect().await;
        let look = |(repository, tag): (RepositoryName, Tag)| async move {
            self.missing.or_note(format_args!("{repository}:{tag}"), self.image(&repository, &tag).await)
        };
        Ok(stream::iter(tags).map(look).buffer_unordered(LOOKUPS).filter_map(future::ready).collect().await)
    }

    /// The tags of a repository, as far as they can be listed and imported.
    async fn tags(&self, name: String) -> Vec<(RepositoryName, Tag)> {
        let Some(repository) = self.missing.or_note(&name, name.parse::<RepositoryName>().map_err(Into::into)) else {
            return Vec::new();
        };
        let mut tags = Vec::new();
        let listed = self.names(Some(&repository), &mut tags).await;
        let rest = if tags.is_empty() { "" } else { ": the rest of its tags" };
        self.missing.or_note(format_args!("{repository}{rest}"), listed);
        let parsed = |tag: String| {
            let parsed = tag.parse::<Tag>().map_err(Into::into);
            Some((repository.clone(), self.missing.or_note(format_args!("{repository}:{tag}"), parsed)?))
        };
        tags.into_iter().filter_map(parsed).collect()
    }

    /// Adds the tags of a repository, or all repositories, to `all`.
    async fn names(&self, repository: Option<&RepositoryName>, all: &mut Vec<String>) -> anyhow::Result<()> {
        let first = repository.map_or("_catalog".to_owned(), |name| format!("{name}/tags/list"));
        let mut next = Some(format!("{first}?n=1000"));
        for _ in 0..PAGES_MAX {
            let Some(path) = next else { return Ok(()) };
            let page =
                self.patiently(repository, async || self.client.list(&self.upstream, repository, &path).await).await;
            let page = page.with_context(|| format!("cannot list {first}"))?;
            let following = following(&page, &first);
            let Names { names } = serde_json::from_slice(&read(page, DOCUMENT_MAX).await?)?;
            all.extend(names.unwrap_or_default());
            next = following?;
        }
        bail!("the list {first} does not end")
    }

    /// Whether the registry has a manifest.
    ///
    /// # Errors
    /// It does not answer, or refuses.
    pub(super) async fn has(&self, repository: &RepositoryName, digest: &Digest) -> anyhow::Result<bool> {
        match self.ask(Method::HEAD, repository, digest).await {
            Ok(_) => Ok(true),
            Err(error) if error.downcast_ref().is_some_and(UpstreamError::is_missing) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Asks for a manifest by its tag or digest.
    async fn ask(
        &self,
        method: Method,
        repository: &RepositoryName,
        reference: impl fmt::Display,
    ) -> anyhow::Result<Response> {
        let path = format!("manifests/{reference}");
        self.patiently(Some(repository), async || {
            let headers = HeaderMap::from_iter([(ACCEPT, MANIFESTS)]);
            self.client.send(method.clone(), &self.upstream, repository, &path, headers).await
        })
        .await
    }

    /// The image of a tag.
    async fn image(&self, repository: &RepositoryName, tag: &Tag) -> anyhow::Result<Descriptor> {
        let found = self.ask(Method::HEAD, repository, tag).await?;
        let text = |name: &str| found.headers().get(name).and_then(|value| value.to_str().ok());
        let media_type = text(CONTENT_TYPE.as_str()).unwrap_or_default().to_owned();
        let digest = match text(DOCKER_CONTENT_DIGEST.as_str()).and_then(|digest| digest.parse().ok()) {
            Some(digest) => digest,
            // Before version 1.1 of the specification, registries did not have to say it.
            None => {
                let manifest = self.ask(Method::GET, repository, tag).await?;
                Digest::of(Algorithm::Sha256, &read(manifest, DOCUMENT_MAX).await?)
            }
        };
        let annotations = BTreeMap::from([(REFERENCE.to_owned(), format!("{repository}:{tag}"))]);
        Ok(Descriptor { media_type, digest, size: 0, annotations })
    }

    /// What refers to a manifest, such as signatures.
    ///
    /// # Errors
    /// The registry does not answer. If it has no list, or a damaged one, this is noted.
    pub(super) async fn referrers(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> anyhow::Result<Vec<Descriptor>> {
        let first = format!("{repository}/referrers/{digest}");
        let what = format!("the list of signatures of {repository}@{digest}");
        let (mut all, mut next) = (Vec::new(), Some(first.clone()));
        for _ in 0..REFERRERS_MAX {
            let Some(path) = next else { return Ok(all) };
            let page = self
                .patiently(Some(repository), async || self.client.list(&self.upstream, Some(repository), &path).await);
            let page = match page.await {
                // Registries before version 1.1 of the specification have no such list, but a tag for it.
                Err(error) if all.is_empty() && error.downcast_ref().is_some_and(UpstreamError::is_unsupported) => {
                    return Ok(all);
                }
                Err(error) if error.is::<GaveUp>() => return Err(error),
                page => self.missing.or_note(&what, page),
            };
            let Some(page) = page else { return Ok(all) };
            let following = following(&page, &first);
            let Some(body) = self.missing.or_note(&what, read(page, DOCUMENT_MAX).await) else { return Ok(all) };
            // Some send a web page instead.
            if all.is_empty() && !body.trim_ascii_start().starts_with(b"{") {
                return Ok(all);
            }
            let page = serde_json::from_slice(&body).map_err(anyhow::Error::from);
            let page = self.missing.or_note(&what, page);
            all.extend(page.and_then(|Referrers { manifests }| manifests).unwrap_or_default());
            next = self.missing.or_note(&what, following).flatten();
            if all.len() >= REFERRERS_MAX {
                break;
            }
        }
        self.missing.note(&what, &anyhow!("it is too long"));
        Ok(all)
    }

    /// A manifest. Its digest has been verified.
    ///
    /// # Errors
    /// The registry does not have it, or sends another one.
    pub(super) async fn manifest(&self, repository: &RepositoryName, digest: &Digest) -> anyhow::Result<Bytes> {
        if let Some(index) = self.indexes.lock().get(digest) {
            return Ok(index.clone());
        }
        let answer = self.ask(Method::GET, repository, digest).await?;
        let media_type = answer.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
        let is_index = media_type.is_some_and(is_index);
        let body = Bytes::from(read(answer, DOCUMENT_MAX).await?);
        ensure!(Digest::of(digest.algorithm(), &body) == *digest, "{self} sent something other than {digest}");
        if is_index {
            self.indexes.lock().insert(*digest, body.clone());
        }
        Ok(body)
    }

    /// The bytes of a blob; `None` if the registry does not have it. The registry here compares them with the digest.
    ///
    /// # Errors
    /// The registry refuses, or does not answer.
    pub(super) async fn blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> anyhow::Result<Option<BoxStream<'static, std::io::Result<Bytes>>>> {
        let path = format!("blobs/{digest}");
        let answer = self.patiently(Some(repository), async || {
            self.client.send(Method::GET, &self.upstream, repository, &path, HeaderMap::new()).await
        });
        match answer.await {
            Ok(answer) => Ok(Some(answer.bytes_stream().map_err(|error| std::io::Error::other(causes(error))).boxed())),
            Err(error) if error.downcast_ref().is_some_and(UpstreamError::is_missing) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether an error with the context [`GaveUp`] concerns the whole registry, and not only one image. Then it is not asked
    /// any more.
    pub(super) async fn has_ended(&self, repository: Option<&RepositoryName>, error: &anyhow::Error) -> bool {
        if self.missing.check_end().is_err() {
            return true;
        }
        let is_limit = error.downcast_ref().is_some_and(UpstreamError::is_limit);
        if let Some(repository) = repository.filter(|_| !is_limit) {
            // `/v2/`, which every registry has.
            let base = self.client.list(&self.upstream, Some(repository), "").await;
            if base.err().is_none_or(|problem| !problem.is_temporary()) {
                return false;
            }
        }
        self.missing.end(error);
        true
    }

    /// Repeats a request while the registry is busy or does not answer.
    async fn patiently(
        &self,
        repository: Option<&RepositoryName>,
        mut request: impl AsyncFnMut() -> Result<Response, UpstreamError>,
    ) -> anyhow::Result<Response> {
        self.missing.check_end()?;
        let mut failing_since = None;
        let answer = api::patiently(async || {
            let answer = request().await;
            let since = *failing_since.get_or_insert_with(Instant::now);
            let problem = match answer {
                Ok(answer) => {
                    *self.provided.lock() = Instant::now();
                    return Ok(answer);
                }
                Err(problem) => problem,
            };
            // It has provided something else in the meantime, so this is damaged.
            if !problem.is_limit() && since.elapsed() > DAMAGED_AFTER && *self.provided.lock() > since {
                return Err(Failure::Final(problem.into()));
            }
            if let Some(pause) = problem.retry_after().filter(|pause| *pause <= PATIENCE) {
                tokio::time::sleep(pause).await;
            }
            Err(failure(problem))
        });
        match answer.await {
            Err(error) if error.is::<GaveUp>() => {
                if self.has_ended(repository, &error).await {
                    self.missing.check_end()?;
                }
                bail!("{error:#}")
            }
            answer => answer,
        }
    }
}

impl fmt::Display for OtherRegistry {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.upstream.registry())
    }
}

fn failure(problem: UpstreamError) -> Failure {
    match problem.is_temporary() {
        true if problem.retry_after().is_some_and(|pause| pause > PATIENCE) => {
            Failure::Final(anyhow!(problem).context(GaveUp::AtOnce))
        }
        true => Failure::Temporary(anyhow!(problem)),
        false => Failure::Final(anyhow!(problem)),
    }
}

/// The path of the next page after `/v2/`, from the `Link` header (distribution specification, «Listing Tags»). `first` is
/// the path of the list. Behind a proxy, the one in the header may be another.
fn following(page: &Response, first: &str) -> anyhow::Result<Option<String>> {
    let links = page.headers().get_all(LINK).iter().filter_map(|links| links.to_str().ok());
    let mut links = links.flat_map(|links| links.split('<')).filter_map(|link| link.split_once('>'));
    let Some((next, _)) = links.find(|(_, parameters)| parameters.contains("next")) else { return Ok(None) };
    let query =
        next.split_once('?').with_context(|| format!("the list {first} continues at an invalid link: {next}"))?.1;
    Ok(Some(format!("{first}?{query}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_continues_whatever_path_a_proxy_put_into_the_link() {
        let next = |link: Option<&str>| {
            let mut page = http::Response::builder();
            page = link.into_iter().fold(page, |page, link| page.header(LINK, link));
            following(&page.body("").unwrap().into(), "a/tags/list").map_err(|error| error.to_string())
        };
        assert_eq!(next(None), Ok(None));
        assert_eq!(next(Some("<https://r/style.css?v=1>; rel=preload")), Ok(None));
        for link in [
            "</v2/a/tags/list?last=b&n=2>; rel=\"next\"",
            "<https://r/api>; rel=help, <https://r/docker/v2/page/a/tags/list?last=b&n=2>; rel=next",
        ] {
            assert_eq!(next(Some(link)), Ok(Some("a/tags/list?last=b&n=2".into())), "{link}");
        }
        assert!(next(Some("</v2/a/tags/list>; rel=next")).unwrap_err().contains("invalid link"));
    }

    #[test]
    fn a_signature_without_annotations_is_listed() {
        let digest = Digest::of(Algorithm::Sha256, b"");
        let list = format!(
            r#"{{"schemaVersion": 2, "manifests": [{{"mediaType": "a/b", "digest": "{digest}", "size": 1, "annotations": null}}]}}"#
        );
        assert_eq!(serde_json::from_str::<Referrers>(&list).unwrap().manifests.unwrap()[0].digest, digest);
    }
}
