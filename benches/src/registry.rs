//! A registry under measurement, and the operations that the workloads time.

use std::{
    collections::HashMap,
    sync::{
        Arc, RwLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use registry_client::{
    Client, Method, Reply,
    RequestError::Wrong,
    Way, http,
    image::{Image, OCI_MANIFEST},
    path_of,
};
use reqwest::Url;

use crate::{cli::Rotate, content::Blob};

const CONTENT_DIGEST: &str = "docker-content-digest";

/// Enough for a large layer that many clients pull over a slow network.
const REQUEST_WITHIN: Duration = Duration::from_secs(3600);

/// One registry: its nodes, its server processes and how to talk to it.
#[derive(Debug)]
pub(crate) struct Registry {
    /// `A` or `B`.
    pub(crate) label: String,
    /// Server processes whose cost is counted.
    pub(crate) pids: Vec<i32>,
    anonymous: Client,
    /// `name:password`
    user: Option<String>,
    /// By repository.
    logged_in: RwLock<HashMap<String, Client>>,
    rotate: Rotate,
    next: AtomicUsize,
}

/// A page of a tag list.
#[derive(Debug)]
pub(crate) struct TagPage {
    /// The tags of this page, in the order received.
    pub(crate) tags: Vec<String>,
    /// The path of the next page, from the `Link` header.
    pub(crate) next: Option<String>,
}

impl Registry {
    /// A registry reached at `urls`.
    pub(crate) fn new(
        label: &str,
        urls: &[Url],
        pids: &[i32],
        user: Option<&str>,
        rotate: Rotate,
        insecure: bool,
    ) -> Result<Self> {
        ensure!(!urls.is_empty(), "registry {label} has no URL");
        ensure!(user.is_none_or(|user| user.contains(':')), "credentials have the form user:password");
        let http =
            http().tls_danger_accept_invalid_certs(insecure).http1_only().pool_max_idle_per_host(1024).build()?;
        let urls = urls.iter().map(|url| url.origin().ascii_serialization()).collect();
        Ok(Self {
            label: label.to_owned(),
            pids: pids.to_vec(),
            anonymous: Client::over(http, urls).with_timeout(REQUEST_WITHIN),
            user: user.map(str::to_owned),
            logged_in: RwLock::default(),
            rotate,
            next: AtomicUsize::new(0),
        })
    }

    /// Logs in for these repositories. Called before every round, so that a token (which lives for a minute or more)
    /// seldom expires within one.
    pub(crate) async fn authorize(&self, repositories: &[String]) -> Result<()> {
        let user = self.user.as_deref().and_then(|user| user.split_once(':'));
        for repository in repositories {
            let client = self.anonymous.log_in(user, repository).await?;
            self.logged_in.write().expect("no holder of this lock panics").insert(repository.clone(), client);
        }
        Ok(())
    }

    /// Starts an operation on the next node.
    pub(crate) fn session(self: &Arc<Self>) -> Session {
        Session { registry: self.clone(), node: self.next_node() }
    }

    /// One session for each node.
    pub(crate) fn each_node(self: &Arc<Self>) -> Vec<Session> {
        (0..self.anonymous.urls().len()).map(|node| Session { registry: self.clone(), node }).collect()
    }

    fn next_node(&self) -> usize {
        self.next.fetch_add(1, Ordering::Relaxed) % self.anonymous.urls().len()
    }
}

/// The requests of one operation: to one node, or to the next one each time ([`Rotate`]).
#[derive(Debug)]
pub(crate) struct Session {
    registry: Arc<Registry>,
    node: usize,
}

impl Session {
    fn client(&self, repository: &str) -> Client {
        let logged_in = self.registry.logged_in.read().expect("no holder of this lock panics");
        let client = logged_in.get(repository).unwrap_or(&self.registry.anonymous);
        match self.registry.rotate {
            Rotate::Operation => client.only(self.node),
            Rotate::Request => client.clone().starting_at(self.registry.next_node()),
        }
    }

    /// Uploads a blob.
    pub(crate) async fn push_blob(&self, repository: &str, blob: &Blob, way: Way) -> Result<()> {
        check_header(&self.client(repository).upload(repository, blob, way).await?, &blob.digest)
    }

    /// Stores the manifest of an image under a tag.
    pub(crate) async fn put_manifest(&self, repository: &str, tag: &str, image: &Image<Blob>) -> Result<()> {
        let reply = self.client(repository).put_manifest(repository, tag, OCI_MANIFEST, image.manifest.clone()).await?;
        check_header(&reply.expect(&[201])?, &image.digest)
    }

    /// Pushes blobs, then the manifest under `tag`.
    pub(crate) async fn push_image(&self, repository: &str, tag: &str, image: &Image<Blob>, way: Way) -> Result<()> {
        for blob in &image.blobs {
            self.push_blob(repository, blob, way).await?;
        }
        self.put_manifest(repository, tag, image).await
    }

    /// Gets a manifest and checks that it is the one expected, byte by byte through its digest.
    pub(crate) async fn get_manifest(&self, repository: &str, reference: &str, expected: &str) -> Result<()> {
        check_header(&self.client(repository).pull_manifest(repository, reference, expected).await?, expected)
    }

    /// HEAD of a manifest; `Docker-Content-Digest` must be there and right.
    pub(crate) async fn head_manifest(&self, repository: &str, reference: &str, expected: &str) -> Result<()> {
        let client = self.client(repository);
        let path = format!("/v2/{repository}/manifests/{reference}");
        let reply =
            client.send(Method::HEAD, &path, &[("accept", OCI_MANIFEST)], Bytes::new()).await?.expect(&[200])?;
        ensure!(reply.header(CONTENT_DIGEST).is_some(), Wrong(format!("{}: no Docker-Content-Digest", reply.request)));
        check_header(&reply, expected)
    }

    /// Pulls a blob; checks its digest when `hash` is set, and otherwise its length. Answers the bytes received.
    pub(crate) async fn pull_blob(&self, repository: &str, blob: &Blob, hash: bool) -> Result<u64> {
        let client = self.client(repository);
        if hash {
            return Ok(client.pull_blob(repository, &blob.digest).await?);
        }
        let path = format!("/v2/{repository}/blobs/{}", blob.digest);
        let mut size = 0;
        let reply = client.download(&path, |piece| size += piece.len() as u64).await?;
        ensure!(size == blob.size, Wrong(format!("{}: {size} bytes instead of {}", reply.request, blob.size)));
        check_header(&reply, &blob.digest).map(|()| size)
    }

    /// HEAD of a blob that must not exist.
    pub(crate) async fn head_absent_blob(&self, repository: &str, digest: &str) -> Result<()> {
        let reply = self.client(repository).head(&format!("/v2/{repository}/blobs/{digest}")).await?;
        ensure!(reply.status != 200, Wrong(format!("the registry says that it holds {digest}, which nobody pushed")));
        Ok(reply.expect(&[404]).map(drop)?)
    }

    /// The first page of the tag list after `last`, of at most `n` tags.
    pub(crate) async fn first_tags(&self, repository: &str, n: u64, last: Option<&str>) -> Result<TagPage> {
        let last = last.map_or_else(String::new, |last| format!("&last={last}"));
        self.tags_at(repository, &format!("/v2/{repository}/tags/list?n={n}{last}")).await
    }

    /// The page that a `Link` header named.
    pub(crate) async fn tags_at(&self, repository: &str, path: &str) -> Result<TagPage> {
        #[derive(serde::Deserialize)]
        struct TagList {
            tags: Option<Vec<String>>,
        }
        let reply = self.client(repository).get(path).await?.expect(&[200])?;
        let link = reply.header("link").and_then(|link| link.split_once('<')?.1.split_once('>'));
        let list: TagList = serde_json::from_slice(&reply.body).context("cannot parse the list of tags")?;
        Ok(TagPage { tags: list.tags.unwrap_or_default(), next: link.map(|(target, _)| path_of(target).to_owned()) })
    }
}

/// A registry may leave the digest out, but must not name another one.
fn check_header(reply: &Reply, expected: &str) -> Result<()> {
    let named = reply.header(CONTENT_DIGEST).unwrap_or(expected);
    ensure!(named == expected, Wrong(format!("{}: Docker-Content-Digest {named}, expected {expected}", reply.request)));
    Ok(())
}
