//! Many clients pull the same blobs from nodes that have no copy of them: passing copies, and zones.

mod faults;
mod fetching;
mod learnt_zones;
mod passing_only;
mod zones;

use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Method, Way, plain_http};
use chaos_tests::cluster::{Cluster, Node, Options};
use chaos_tests::fixture::on_own_cluster;
use chaos_tests::image::{random_bytes, sha256};
use chaos_tests::wait::with_retries;
use serde_json::Value;

use crate::fixture::{block_on, each, files_beside_metadata, has, want};

const MIB: usize = 1 << 20;

/// How long a step may take. Large blobs are slow in a debug build, and nodes repeat some attempts after growing pauses.
const PATIENCE: Duration = Duration::from_secs(90);

/// A blob of the repository `app`.
struct Blob {
    content: Bytes,
    digest: String,
}

impl Blob {
    fn random(size_bytes: usize) -> Self {
        // Random bytes are slow in a debug build. The period is a prime, so a piece at a wrong offset is still noticed.
        let period = random_bytes(&mut rand::rng(), 100_003);
        let content = Bytes::from(period.repeat(size_bytes.div_ceil(period.len()))).slice(..size_bytes);
        Self { digest: sha256(&content), content }
    }

    fn size(&self) -> usize {
        self.content.len()
    }

    fn path(&self) -> String {
        format!("/v2/app/blobs/{}", self.digest)
    }
}

/// A node, as its clients and its operator see it. It may be restarted in the meantime.
struct Reader {
    index: usize,
    /// It follows no redirects, so whatever it gets comes from this node.
    client: Client,
    staging: PathBuf,
}

impl Reader {
    fn of(cluster: &Cluster, index: usize) -> Self {
        let node = cluster.node(index);
        Self { index, client: cluster.client_of(node).with_timeout(PATIENCE), staging: node.data_dir.join("staging") }
    }

    /// The nodes that have no copy of a blob. There must be `N` of them.
    fn all<const N: usize>(cluster: &Cluster, digest: &str) -> Result<[Self; N]> {
        let holders = holders(cluster, digest);
        let others = (0..cluster.nodes().len()).filter(|index| !holders.contains(index));
        let readers: Vec<Self> = others.map(|index| Self::of(cluster, index)).collect();
        readers.try_into().ok().with_context(|| format!("the nodes {holders:?} have {digest}"))
    }

    async fn pull(&self, blob: &Blob) -> Result<()> {
        let reply = self.client.get(&blob.path()).await?.expect(&[200])?;
        ensure!(reply.body == blob.content, "{}: wrong bytes", reply.request);
        Ok(())
    }

    async fn pull_range(&self, blob: &Blob, range: Range<usize>) -> Result<()> {
        let positions = format!("{}-{}", range.start, range.end - 1);
        let header = format!("bytes={positions}");
        let reply = want(&self.client, Method::GET, &blob.path(), &[("range", header.as_str())], "", &[206]).await?;
        has(&reply, "content-range", &format!("bytes {positions}/{}", blob.size()))?;
        ensure!(reply.body == blob.content.slice(range), "{}: wrong bytes for {header}", reply.request);
        Ok(())
    }

    /// Pulls a blob again and again until a condition holds. Every pull must succeed.
    async fn pull_until(&self, blob: &Blob, what: &str, condition: impl AsyncFn() -> Result<bool>) -> Result<()> {
        let began = Instant::now();
        loop {
            self.pull(blob).await?;
            if condition().await? {
                return Ok(());
            }
            ensure!(began.elapsed() < PATIENCE, "not within {PATIENCE:?}: {what}");
        }
    }

    /// Begins a pull on a connection of its own, and does not read the body.
    async fn begin(&self, path: &str) -> Result<reqwest::Response> {
        let response = plain_http(PATIENCE).get(format!("{}{path}", self.client.next_url())).send().await?;
        ensure!(response.status().as_u16() == 200, "{path}: {}", response.status());
        Ok(response)
    }

    async fn metric(&self, series: &str) -> Result<usize> {
        let page = self.client.get("/metrics").await?.expect(&[200])?.text();
        let value = page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("there is no metric {series}"))?.parse()?)
    }

    /// How many bytes it has fetched from other zones for its clients.
    async fn fetched_bytes(&self) -> Result<usize> {
        self.metric(r#"flotilla_cross_zone_bytes_total{reason="pull"}"#).await
    }

    /// Checks that it has fetched a blob once, since [`Reader::fetched_bytes`] was `before`.
    async fn has_fetched_once(&self, blob: &Blob, before: usize) -> Result<()> {
        let fetched = self.fetched_bytes().await? - before;
        let size = blob.size();
        // On a busy machine, a node may give up a slow response, and then fetches its last bytes again.
        ensure!((size..size + size / 4).contains(&fetched), "it has fetched {fetched} bytes for a blob of {size}");
        Ok(())
    }

    /// The files of its passing copy of a blob, with their sizes.
    fn passing_files(&self, digest: &str) -> Vec<(PathBuf, u64)> {
        let hex = digest.trim_start_matches("sha256:");
        let mut files = files_beside_metadata(&self.staging);
        files.retain(|(path, _)| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            name.starts_with(hex) && name.ends_with(".passing")
        });
        files
    }

    fn kept_bytes(&self, digest: &str) -> usize {
        self.passing_files(digest).iter().map(|(_, bytes)| *bytes as usize).sum()
    }

    /// Waits until its passing copy of a blob has this size. Clients get the bytes before the disk does.
    async fn keeps(&self, digest: &str, size_bytes: usize) -> Result<()> {
        with_retries(PATIENCE, &format!("the passing copy has {size_bytes} bytes"), async || {
            let kept = self.kept_bytes(digest);
            ensure!(kept == size_bytes, "it has {kept}");
            Ok(())
        })
        .await
    }
}

/// A node for each of these zones, and this many copies of each blob.
fn in_zones(zones: &[&str], copies: usize) -> Options {
    Options {
        nodes: zones.len(),
        zones: zones.iter().map(|zone| (*zone).to_owned()).collect(),
        ..Options::with_args(["--replicas", copies.to_string().as_str()])
    }
}

/// Runs a test on a cluster of its own, once all nodes know these zones.
fn on_zones(zones: &[&str], copies: usize, test: impl AsyncFnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    block_on(on_own_cluster(in_zones(zones, copies), async |cluster| {
        has_zones(cluster, zones).await?;
        test(cluster).await
    }))
}

/// Runs a test on three nodes, of which one has each blob. Every byte between them crosses zones, and so is counted.
fn on_single_copies(test: impl AsyncFnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    on_zones(&["a", "b", "c"], 1, test)
}

async fn status_at(client: &Client) -> Result<Value> {
    Ok(client.get("/api/v1/cluster").await?.expect(&[200])?.json())
}

/// The names of the cluster's problems.
async fn problems(client: &Client) -> Result<Vec<String>> {
    let status = status_at(client).await?;
    let problems = status["problems"].as_array().context("a list of problems")?;
    Ok(problems.iter().filter_map(|problem| problem["name"].as_str()).map(str::to_owned).collect())
}

/// Waits until every node reports these zones for the nodes, in the order of their names. An empty zone is none.
async fn has_zones(cluster: &Cluster, zones: &[&str]) -> Result<()> {
    for client in each(cluster) {
        with_retries(PATIENCE, &format!("the zones are {zones:?}"), async || {
            let status = status_at(&client).await?;
            let nodes = status["nodes"].as_array().context("a list of nodes")?;
            let found: Vec<&str> = nodes.iter().map(|node| node["zone"].as_str().unwrap_or_default()).collect();
            ensure!(found.as_slice() == zones, "they are {found:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// The numbers of the nodes that have a blob among their stored ones.
fn holders(cluster: &Cluster, digest: &str) -> Vec<usize> {
    (0..cluster.nodes().len()).filter(|index| cluster.node(*index).blob_file(digest).exists()).collect()
}

/// Pushes blobs, and waits until only the nodes on which they belong have them.
async fn store(cluster: &Cluster, blobs: &[&Blob], copies: usize) -> Result<()> {
    let client = Reader::of(cluster, 0).client;
    for blob in blobs {
        client.push_blob("app", &blob.content, Way::Put).await?;
    }
    let nodes: Vec<&Node> = cluster.nodes().iter().collect();
    with_retries(PATIENCE, &format!("each blob has {copies} copies"), async || {
        cluster.settled(&nodes, PATIENCE).await?;
        for blob in blobs {
            let holders = holders(cluster, &blob.digest);
            ensure!(holders.len() == copies, "the nodes {holders:?} have {}", blob.digest);
        }
        Ok(())
    })
    .await
}

async fn restart_with(cluster: &mut Cluster, index: usize, flag: &str, value: &str) -> Result<()> {
    let node = cluster.node_mut(index);
    node.kill();
    node.set_argument(flag, value);
    node.restart()?;
    cluster.wait_ready(PATIENCE).await
}
