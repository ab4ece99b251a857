//! Damage in a node's own state.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::Way;
use chaos_tests::cluster::{Cluster, Node, Options};
use chaos_tests::image::{random_bytes, sha256};
use chaos_tests::wait::{until, until_ok};
use flotilla_storage::{Keyspace, Metadata as _, MetadataStore};

use crate::fixture::{SOON, flotilla, on_cluster_with, on_own_cluster};

/// Pushes a blob that is small enough to be stored in the state.
async fn push(cluster: &Cluster) -> Result<(Bytes, String)> {
    let content = random_bytes(&mut rand::rng(), 10_000);
    cluster.client().push_blob("app", &content, Way::Put).await?;
    let digest = sha256(&content);
    for node in cluster.nodes() {
        cluster.client_of(node).pull_blob("app", &digest).await?;
    }
    Ok((content, digest))
}

/// The node stops by itself with the path and the command, and `fsck` agrees.
async fn stops(node: &Node) -> Result<()> {
    until(SOON, "the node stops", async || (!node.alive()).then_some(())).await?;
    let log = node.log_tail();
    let dir = node.data_dir.to_str().context("a path")?;
    ensure!(log.contains(&format!("`flotilla node rebuild --data-dir {dir}")), "{log}");
    let (intact, said) = flotilla(&["fsck", "--data-dir", dir]).await?;
    ensure!(!intact && said.contains("flotilla node rebuild"), "{said}");
    Ok(())
}

#[test]
fn a_running_node_stops_when_it_reads_a_damaged_row() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let (content, digest) = push(cluster).await?;
        let node = cluster.node(0);
        node.stop().await?;
        damage_row(&node.data_dir, &content[1000..1032])?;
        node.restart()?;
        cluster.wait_ready(SOON).await?;
        let answer = cluster.client().get(&format!("/v2/app/blobs/{digest}")).await;
        ensure!(!answer.is_ok_and(|reply| reply.status < 500), "a damaged blob was served, or called missing");
        stops(node).await
    })
}

#[test]
fn a_node_with_a_damaged_file_does_not_start_until_it_is_rebuilt() -> Result<()> {
    on_own_cluster(async |cluster| {
        let (content, digest) = push(cluster).await?;
        let node = cluster.node(1);
        node.stop().await?;
        // sled drops damaged writes that it has not read back yet, and the log would repeat them.
        drop(MetadataStore::open(&node.data_dir)?);
        damage(&node.data_dir, &content[1000..1032])?;
        node.restart()?;
        stops(node).await?;
        ensure!(node.log().matches(" ready ").count() == 1, "it served requests: {}", node.log_tail());

        let client = cluster.client_of(node);
        let dir = node.data_dir.to_str().context("a path")?;
        let other = &cluster.node(0).url;
        let (done, said) = flotilla(&["node", "rebuild", "--data-dir", dir, "--url", other, "--yes"]).await?;
        ensure!(done, "{said}");
        node.restart()?;
        cluster.wait_ready(SOON).await?;
        until_ok(SOON, "the node has the blob again", async || {
            ensure!(client.pull_blob("app", &digest).await? == content.len() as u64, "it is incomplete");
            Ok(())
        })
        .await?;
        node.stop().await?;
        let (intact, said) = flotilla(&["fsck", "--data-dir", dir]).await?;
        ensure!(intact, "{said}");
        Ok(())
    })
}

/// Flips a bit in the row with these bytes, so that the node only notices it when a client needs the row. Damage in the
/// file of a running node would not be read while sled has the page in memory.
fn damage_row(dir: &Path, bytes: &[u8]) -> Result<()> {
    let state = MetadataStore::open(dir)?;
    let mut rows = state.scan(&[Keyspace::Part.prefix()], None, 100)?.into_iter();
    let found =
        rows.find_map(|(key, value)| Some((value.windows(bytes.len()).position(|some| some == bytes)?, key, value)));
    let (at, key, mut value) = found.context("no row has these bytes")?;
    value[at] ^= 1;
    let checksum = [&[Keyspace::Meta.prefix()], &b"checksum"[..]].concat();
    state.write(&vec![(key, Some(value)), (checksum, None)])?;
    Ok(state.flush()?)
}

/// Flips a bit wherever these bytes are stored in a state.
fn damage(dir: &Path, bytes: &[u8]) -> Result<()> {
    let states = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    let is_state = |path: &&std::path::PathBuf| path.to_string_lossy().contains("/state-");
    let path = states.iter().find(is_state).context("a state")?.join("db");
    let stored = fs::read(&path)?;
    let places: Vec<_> = (0..stored.len()).filter(|at| stored[*at..].starts_with(bytes)).collect();
    ensure!(!places.is_empty(), "{} does not contain them", path.display());
    let file = fs::File::options().write(true).open(&path)?;
    places.into_iter().try_for_each(|at| file.write_all_at(&[stored[at] ^ 1], at as u64)).context("damaging")
}
