//! The cluster that the tests share, and what most of them need.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Method, Reply, Way};
use chaos_tests::cluster::{Cluster, Node, Options};
pub(crate) use chaos_tests::fixture::{SOON, add, each, flotilla, push_small};
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use chaos_tests::raw::{Connection, Head};
use chaos_tests::wait::until;
use futures::future::LocalBoxFuture;
use serde_json::json;
use tokio::runtime::{Builder, Runtime};

/// The root of the repository.
pub(crate) const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// The shared nodes' limit for a body that stands still.
pub(crate) const BODY_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const ZEROS: &str = "sha256:0000000000000000000000000000000000000000000000000000000000000000";

pub(crate) static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime"));

/// A test of each of these parts of a scenario.
macro_rules! runs {
    ($scenario:ident: $($(#[$attribute:meta])* $part:ident),+ $(,)?) => {
        $(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            $(#[$attribute])*
            async fn $part() -> anyhow::Result<()> {
                chaos_tests::scenarios::$scenario::$part().await
            }
        )+
    };
}
pub(crate) use runs;

/// Runs a future to its end. It is boxed, so that the runtime is not compiled again for each test.
pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> T {
    let work: LocalBoxFuture<'_, T> = Box::pin(work);
    RUNTIME.block_on(work)
}

/// Runs a test on the shared cluster.
pub(crate) fn on_cluster(test: impl AsyncFnOnce(&'static Cluster) -> Result<()>) -> Result<()> {
    block_on(test(shared_cluster()?))
}

fn shared_cluster() -> Result<&'static Cluster> {
    /// A cluster that could not start is not started again by the next test.
    static SHARED: LazyLock<Result<&'static Cluster>> =
        LazyLock::new(|| block_on(Cluster::start(Options::with_args(["--body-timeout", "5s"]))).map(Cluster::shared));
    SHARED.as_ref().copied().map_err(|error| anyhow!("no cluster: {error:?}"))
}

/// Runs a test on a cluster of its own, whose nodes it may stop.
pub(crate) fn on_own_cluster(test: impl AsyncFnOnce(&Cluster) -> Result<()>) -> Result<()> {
    on_cluster_with(Options::default(), test)
}

/// Runs a test on a cluster of its own with these options.
pub(crate) fn on_cluster_with(options: Options, test: impl AsyncFnOnce(&Cluster) -> Result<()>) -> Result<()> {
    let cluster = block_on(Cluster::start(options))?;
    cluster.judged(block_on(test(&cluster)))
}

/// Waits until a node has the file of a blob. Just after a push, its own counts do not show yet that it lacks one.
pub(crate) async fn has_file(node: &Node, digest: &str) -> Result<()> {
    until(SOON, "the node has its copy", async || node.blob_file(digest).exists().then_some(())).await
}

/// Runs a command at any of the nodes: whether it succeeded, and what it said.
pub(crate) async fn command(cluster: &Cluster, arguments: &[&str]) -> Result<(bool, String)> {
    flotilla(&[arguments, &["--url", &cluster.urls().join(",")]].concat()).await
}

/// Runs a command that must succeed, and returns what it said.
pub(crate) async fn succeeds(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    let (done, said) = command(cluster, arguments).await?;
    ensure!(done, "{arguments:?}: {said}");
    Ok(said)
}

/// Pushes an index with a new image for each architecture. Returns its digest, and those of the images.
pub(crate) async fn push_index(
    client: &Client,
    repository: &str,
    tag: &str,
    architectures: &[&str],
) -> Result<(String, Vec<String>)> {
    let mut entries = Vec::new();
    let mut images = Vec::new();
    for architecture in architectures {
        let image = Image::random(&mut rand::rng(), &[20_000]);
        client.push(repository, &image.digest, &image, Way::Put).await?;
        let mut entry = descriptor(OCI_MANIFEST, &image.manifest);
        entry["platform"] = json!({"os": "linux", "architecture": architecture});
        entries.push(entry);
        images.push(image.digest);
    }
    let index = Bytes::from(json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries}).to_string());
    client.put_manifest(repository, tag, OCI_INDEX, index.clone()).await?.expect(&[201])?;
    Ok((sha256(&index), images))
}

/// Pushes an index of manifests that the repository has, each with its architecture if that is not empty. Returns its digest.
pub(crate) async fn push_index_of(
    client: &Client,
    repository: &str,
    tag: &str,
    entries: &[(&str, &str)],
) -> Result<String> {
    let mut listed = Vec::new();
    for (digest, architecture) in entries {
        let manifest = client.manifest(repository, digest).await?.expect(&[200])?;
        let mut entry = descriptor(manifest.header("content-type").unwrap_or_default(), &manifest.body);
        if !architecture.is_empty() {
            entry["platform"] = json!({"os": "linux", "architecture": architecture});
        }
        listed.push(entry);
    }
    let index = Bytes::from(json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": listed}).to_string());
    client.put_manifest(repository, tag, OCI_INDEX, index.clone()).await?.expect(&[201])?;
    Ok(sha256(&index))
}

/// Sends a request and wants one of the statuses; the reply.
pub(crate) async fn want(
    client: &Client,
    method: Method,
    path: &str,
    headers: &[(&str, &str)],
    body: impl Into<Bytes>,
    statuses: &[u16],
) -> Result<Reply> {
    Ok(client.send(method, path, headers, body.into()).await?.expect(statuses)?)
}

/// The status is one of these, the body an OCI error, its code one of those (any, if none is named).
pub(crate) fn is_error(reply: &Reply, statuses: &[u16], codes: &[&str]) -> Result<()> {
    let said = || format!("{} → {} {}", reply.request, reply.status, reply.text());
    ensure!(statuses.contains(&reply.status), "{}, wanted {statuses:?}", said());
    let content_type = reply.header("content-type").unwrap_or_default();
    ensure!(content_type.starts_with("application/json"), "{} as {content_type:?}", said());
    let found = reply.codes();
    ensure!(!found.is_empty(), "{}: no code", said());
    ensure!(reply.json()["errors"][0]["message"].is_string(), "{}: no message", said());
    ensure!(
        codes.is_empty() || found.iter().any(|code| codes.contains(&code.as_str())),
        "{}, wanted {codes:?}",
        said()
    );
    Ok(())
}

/// The header must have exactly this value.
pub(crate) fn has(reply: &Reply, header: &str, value: &str) -> Result<()> {
    ensure!(
        reply.header(header) == Some(value),
        "{}: {header} is {:?}, wanted {value}",
        reply.request,
        reply.header(header)
    );
    Ok(())
}

/// The tags of a repository by the word of one node, without pages.
pub(crate) async fn tags_of(client: &Client, repository: &str) -> Result<Vec<String>> {
    let reply = client.get(&format!("/v2/{repository}/tags/list")).await?.expect(&[200])?;
    tags_in(&reply)
}

/// The tags of one page.
pub(crate) fn tags_in(reply: &Reply) -> Result<Vec<String>> {
    let document = reply.json();
    let tags = document["tags"].as_array().with_context(|| format!("{}: {}", reply.request, reply.text()))?;
    tags.iter().map(|tag| tag.as_str().map(str::to_owned).context("a tag is text")).collect()
}

/// The blob is at every node, by HEAD and byte for byte.
pub(crate) async fn blob_everywhere(
    cluster: &Cluster,
    repository: &str,
    digest: &str,
    size_bytes: usize,
) -> Result<()> {
    for client in each(cluster) {
        let head = client.head(&format!("/v2/{repository}/blobs/{digest}")).await?.expect(&[200])?;
        has(&head, "content-length", &size_bytes.to_string())?;
        has(&head, "docker-content-digest", digest)?;
        ensure!(client.pull_blob(repository, digest).await? == size_bytes as u64, "{}", head.request);
    }
    Ok(())
}

/// The manifest is at every node with these bytes and this type.
pub(crate) async fn manifest_everywhere(
    cluster: &Cluster,
    repository: &str,
    references: &[&str],
    bytes: &[u8],
    media_type: &str,
) -> Result<()> {
    for client in each(cluster) {
        for reference in references {
            let reply = client.manifest(repository, reference).await?.expect(&[200])?;
            ensure!(reply.body == bytes, "{}: {} other bytes", reply.request, reply.body.len());
            has(&reply, "content-type", media_type)?;
        }
    }
    Ok(())
}

/// Checks that a repository no longer has a manifest. Asking for the manifest would count as a pull, which keeps it.
pub(crate) async fn is_deleted(client: &Client, repository: &str, digest: &str) -> Result<()> {
    let images = client.get("/api/v1/images").await?.expect(&[200])?.json();
    let mut manifests = images["manifests"].as_array().context("a list")?.iter();
    ensure!(
        !manifests.any(|one| one["repository"] == repository && one["digest"] == digest),
        "{digest} is still there"
    );
    Ok(())
}

/// The manifest is at no node.
pub(crate) async fn manifest_nowhere(cluster: &Cluster, repository: &str, reference: &str) -> Result<()> {
    for client in each(cluster) {
        let reply = client.manifest(repository, reference).await?;
        is_error(&reply, &[404], &["MANIFEST_UNKNOWN", "NAME_UNKNOWN"])?;
    }
    Ok(())
}

/// The blob is at no node.
pub(crate) async fn blob_nowhere(cluster: &Cluster, repository: &str, digest: &str) -> Result<()> {
    for client in each(cluster) {
        client.head(&format!("/v2/{repository}/blobs/{digest}")).await?.expect(&[404])?;
    }
    Ok(())
}

/// How far an upload is, by the word of one node: its `Range`.
pub(crate) async fn progress(client: &Client, location: &str) -> Result<Option<String>> {
    let reply = client.get(location).await?.expect(&[204])?;
    ensure!(reply.header("location").is_some(), "{}: no Location", reply.request);
    Ok(reply.header("range").map(str::to_owned))
}

/// Whether an upload's `Range` says that nothing has come.
pub(crate) fn nothing_yet(range: Option<&str>) -> bool {
    range.is_none_or(|range| range == "0-0")
}

/// A GET by hand, without any header that is not given; head and body.
pub(crate) async fn raw_get(url: &str, path: &str, headers: &[&str]) -> Result<(Head, Vec<u8>)> {
    let mut connection = Connection::open(url).await?;
    connection.request("GET", path, headers).await?;
    let head = connection.head(SOON).await?;
    let length = head.header("content-length").context("a length")?.parse()?;
    Ok((head, connection.body(length, SOON).await?))
}

/// Files below a data directory that are no part of log or state.
pub(crate) fn files_beside_metadata(folder: &Path) -> Vec<(PathBuf, u64)> {
    let mut found = Vec::new();
    // A folder or file may go while this looks at it: nodes run meanwhile.
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        match entry.metadata() {
            Ok(kind) if kind.is_dir() && !name.starts_with("raft") && !name.starts_with("state") => {
                found.extend(files_beside_metadata(&entry.path()));
            }
            Ok(kind) if kind.is_file() && name != ".reserve" => found.push((entry.path(), kind.len())),
            Ok(_) | Err(_) => {}
        }
    }
    found
}
