//! Damage in a node's own data, which sled only notices when a page is read.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use chaos_tests::client::Way;
use chaos_tests::wait::until_ok;
use flotilla_storage::{Keyspace, MetadataStore};

use crate::fixture::{SOON, flotilla, on_own_cluster};

/// How much is added to the state: twice as much as sled keeps in memory.
const FILLED_ROWS: u32 = 16_000;

#[test]
fn a_node_that_reads_damaged_state_stops_until_it_is_rebuilt() -> Result<()> {
    on_own_cluster(async |cluster| {
        // Small enough to be stored in the state.
        let content = chaos_tests::image::random_bytes(&mut rand::rng(), 10_000);
        let digest = chaos_tests::image::sha256(&content);
        cluster.client().push_blob("app", &content, Way::Put).await?;
        let nodes: Vec<_> = cluster.nodes().iter().collect();
        cluster.settled(&nodes, SOON).await?;
        for node in &nodes {
            node.stop().await?;
            let dir = node.data_dir.clone();
            tokio::task::spawn_blocking(move || fill(&dir)).await??;
        }
        nodes.iter().try_for_each(|node| node.restart())?;
        cluster.wait_ready(SOON).await?;

        let node = cluster.node(1);
        damage(&node.data_dir, &content[1000..1032])?;
        let started = node.log().matches(" ready ").count();
        let client = cluster.client_of(node);
        let answer = client.get(&format!("/v2/app/blobs/{digest}")).await;
        ensure!(answer.is_ok_and(|reply| reply.status >= 500), "a damaged blob was served, or was not read");
        let stopped = async |times: usize| {
            until_ok(SOON, "the node stops", async || {
                ensure!(!node.alive(), "it runs");
                Ok(())
            })
            .await?;
            let log = node.log();
            let reasons: Vec<_> =
                log.lines().filter(|line| line.contains("node stopped: cannot use the data")).collect();
            ensure!(reasons.len() == times, "{reasons:?}\n{}", node.log_tail());
            let state = node.data_dir.join("state-");
            let is_clear = |line: &&str| {
                line.contains("`flotilla node rebuild --data-dir") && line.contains(&*state.to_string_lossy())
            };
            ensure!(reasons.iter().all(is_clear), "{reasons:?}");
            Ok(())
        };
        stopped(1).await?;
        node.restart()?;
        stopped(2).await?;
        ensure!(node.log().matches(" ready ").count() == started, "it served requests: {}", node.log_tail());

        let dir = node.data_dir.to_str().context("a path")?;
        let (intact, said) = flotilla(&["fsck", "--data-dir", dir]).await?;
        ensure!(!intact && said.contains("flotilla node rebuild"), "{said}");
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

/// Adds rows that nothing reads, behind those of the blob, so that its pages are no longer in memory after a start.
fn fill(dir: &Path) -> Result<()> {
    let state = MetadataStore::open(dir)?;
    let key = |number: u32| [&[Keyspace::Part.prefix()], &b"z"[..], &number.to_be_bytes()].concat();
    for first in (0..FILLED_ROWS).step_by(100) {
        state.write(&(first..first + 100).map(|number| (key(number), Some(vec![7; 4000]))).collect())?;
    }
    // Without its checksum, the node reads all rows again.
    state.write(&vec![([&[Keyspace::Meta.prefix()], &b"checksum"[..]].concat(), None)])?;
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
