//! Recovery after a majority was lost for good.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use chaos_tests::client::Way;
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::Image;
use chaos_tests::wait::until_ok;
use flotilla_storage::{Keyspace, Metadata as _, MetadataStore};

use crate::fixture::{SOON, block_on, each, flotilla, has_file, on_own_cluster, push_small};

/// How long it may take until the survivor accepts pushes.
const RECOVERED_WITHIN: Duration = Duration::from_secs(60);

/// Runs a command for the data directory of a node.
async fn on_data(cluster: &Cluster, node: usize, arguments: &[&str], asked: usize) -> Result<(bool, String)> {
    let dir = cluster.node(node).data_dir.to_str().context("a path")?;
    flotilla(&[arguments, &["--data-dir", dir, "--url", &cluster.node(asked).url]].concat()).await
}

#[test]
#[ignore = "slow"]
fn one_survivor_becomes_a_new_cluster_that_others_join() -> Result<()> {
    block_on(async {
        let cluster = Cluster::start(Options::with_args(["--replicas", "2"])).await?;
        let result = recover(&cluster).await;
        cluster.judged(result)
    })
}

async fn recover(cluster: &Cluster) -> Result<()> {
    let mut images = Vec::new();
    for number in 0..40 {
        let image = Image::random(&mut rand::rng(), &[100_000]);
        let pushed = cluster.client().push("app", &format!("v{number}"), &image, Way::Put).await?;
        images.push((pushed, chaos_tests::image::sha256(&image.blobs[1])));
    }
    cluster.settled(&cluster.nodes().iter().collect::<Vec<_>>(), SOON).await?;
    until_ok(SOON, "the first node deletes its surplus copies", async || {
        let is_elsewhere = |(_, layer): &(_, String)| !cluster.node(0).blob_file(layer).exists();
        ensure!(images.iter().any(is_elsewhere), "it still has all blobs");
        Ok(())
    })
    .await?;
    let (done, said) = on_data(cluster, 0, &["cluster", "recover", "--yes"], 0).await?;
    ensure!(!done && said.contains("has a quorum"), "{said}");

    let [survivor, other, lost] = [0, 1, 2].map(|index| cluster.node(index));
    other.kill();
    lost.kill();
    let client = cluster.client_of(survivor);
    until_ok(SOON, "the survivor notices", async || {
        let status = cluster.status(survivor).await?;
        ensure!(status.verdict == "no_quorum", "{status:?}");
        Ok(())
    })
    .await?;
    let (done, said) = on_data(cluster, 0, &["cluster", "recover"], 0).await?;
    ensure!(!done && said.contains("--yes"), "{said}");
    let (done, said) = on_data(cluster, 0, &["cluster", "recover", "--yes"], 0).await?;
    ensure!(done && said.contains("Restart the node"), "{said}");
    // Other survivors must not do the same.
    let status = client.get("/api/v1/cluster").await?.expect(&[200])?;
    ensure!(status.json()["recovers"] == true, "{}", status.text());
    // If the quorum returns, the node must not form a second cluster.
    other.restart()?;
    until_ok(SOON, "the request is withdrawn", async || {
        ensure!(!survivor.data_dir.join("next-start").exists(), "it is still there");
        Ok(())
    })
    .await?;
    let request = async || {
        until_ok(SOON, "the survivor notices again", async || {
            let (done, said) = on_data(cluster, 0, &["cluster", "recover", "--yes"], 0).await?;
            ensure!(done, "{said}");
            Ok(())
        })
        .await
    };
    other.kill();
    request().await?;
    // The same if it returns while the node is stopped.
    survivor.stop().await?;
    other.restart()?;
    lost.restart()?;
    survivor.restart()?;
    cluster.wait_ready(SOON).await?;
    ensure!(survivor.log().contains("a majority of the old one is running again"), "{}", survivor.log_tail());
    ensure!(cluster.status(survivor).await?.nodes.len() == 3, "it left its cluster");
    other.kill();
    lost.kill();
    request().await?;
    // The time of the last change that it knows.
    ensure!(said.contains("This node has data up to revision") && said.contains(" (20"), "{said}");
    survivor.stop().await?;
    survivor.restart()?;
    until_ok(RECOVERED_WITHIN, "the survivor accepts pushes", async || {
        let image = Image::random(&mut rand::rng(), &[2_000]);
        Ok(client.push("app", "after", &image, Way::Put).await.map(drop)?)
    })
    .await?;

    let log = survivor.log();
    let mut incomplete = 0;
    for (pushed, layer) in &images {
        let is_here = survivor.blob_file(layer).exists();
        let image = format!("app:{}", pushed.tag);
        let is_named = log.lines().any(|line| line.contains("lacks a part") && line.contains(&format!("\"{image}\"")));
        ensure!(is_named != is_here, "{image}: complete {is_here}, reported {is_named}\n{log}");
        match is_here {
            true => client.verify(pushed).await?,
            false => incomplete += 1,
        }
    }
    ensure!(incomplete > 0, "some blobs were on the lost nodes only");

    // A lost node comes back with its old data. It has no say.
    lost.restart()?;
    until_ok(SOON, "the lost node notices that it does not belong", async || {
        ensure!(lost.log().contains("some peers belong to another cluster"), "{}", lost.log_tail());
        Ok(())
    })
    .await?;
    push_small(cluster, "app", "beside").await?;
    survivor.kill();
    survivor.restart()?;
    until_ok(SOON, "the survivor starts although the lost node runs", async || {
        push_small(cluster, "app", "restarted").await
    })
    .await?;
    let members = cluster.status(survivor).await?.nodes.len();
    ensure!(members == 1, "{members} members");
    lost.kill();

    // The other survivor brings back the blobs that only it has.
    let (done, said) = on_data(cluster, 1, &["node", "rebuild", "--yes"], 0).await?;
    ensure!(done, "{said}");
    other.restart()?;
    lost.wipe()?;
    lost.restart()?;
    cluster.settled(&cluster.nodes().iter().collect::<Vec<_>>(), RECOVERED_WITHIN).await?;
    let mut ids = BTreeSet::new();
    for client in each(cluster) {
        ids.insert(client.get("/api/v1/cluster").await?.expect(&[200])?.json()["cluster_id"].to_string());
    }
    ensure!(ids.len() == 1, "the nodes know the cluster as {ids:?}");
    for (pushed, _) in &images {
        client.verify(pushed).await.with_context(|| pushed.tag.clone())?;
    }
    Ok(())
}

#[test]
#[ignore = "slow"]
fn fsck_finds_and_repairs_damage() -> Result<()> {
    on_own_cluster(async |cluster| {
        let (_, image) = push_small(cluster, "app", "v1").await?;
        let blob = chaos_tests::image::random_bytes(&mut rand::rng(), 300_000);
        cluster.client().push_blob("app", &blob, Way::Put).await?;
        let node = cluster.node(1);
        has_file(node, &chaos_tests::image::sha256(&blob)).await?;
        let fsck = async |arguments: &[&str]| {
            let dir = node.data_dir.to_str().context("a path")?;
            flotilla(&[&["fsck", "--data-dir", dir], arguments].concat()).await
        };
        let (intact, said) = fsck(&[]).await?;
        ensure!(!intact && said.contains("stop the node first"), "{said}");
        node.stop().await?;
        let (intact, said) = fsck(&[]).await?;
        ensure!(intact && said.contains("0 damaged"), "{said}");

        let file = node.blob_file(&chaos_tests::image::sha256(&blob));
        let mut bytes = fs::read(&file)?;
        bytes[200_000] ^= 1;
        fs::write(&file, bytes)?;
        let (intact, said) = fsck(&["--repair"]).await?;
        ensure!(!intact && said.contains(&format!("{} is damaged", file.display())), "{said}");
        let (intact, said) = fsck(&[]).await?;
        ensure!(intact, "{said}");
        node.restart()?;
        until_ok(SOON, "the node copies the blob again", async || {
            ensure!(fs::read(&file)? == blob, "{} differs", file.display());
            Ok(())
        })
        .await?;

        // Metadata cannot be repaired, but the other nodes have it.
        node.stop().await?;
        let log = node.data_dir.join("raft").join("db");
        let mut bytes = fs::read(&log)?;
        bytes[4096..].fill(0xff);
        fs::write(&log, bytes)?;
        let (intact, said) = fsck(&[]).await?;
        ensure!(!intact && said.contains("flotilla node rebuild"), "{said}");
        node.restart()?;
        until_ok(SOON, "the node stops with the reason", async || {
            ensure!(!node.alive() && node.log().contains("flotilla node rebuild"), "{}", node.log_tail());
            Ok(())
        })
        .await?;
        let (done, said) = on_data(cluster, 1, &["node", "rebuild", "--yes"], 0).await?;
        ensure!(done, "{said}");
        node.restart()?;
        cluster.wait_ready(SOON).await?;
        until_ok(SOON, "the node has the image again", async || Ok(cluster.client_of(node).verify(&image).await?))
            .await?;

        // Now it does not even know who it was.
        node.stop().await?;
        for file in ["format", "node.id"] {
            fs::write(node.data_dir.join(file), "")?;
            let (intact, said) = fsck(&[]).await?;
            ensure!(!intact && said.contains("flotilla node rebuild"), "{said}");
        }
        let (done, said) = on_data(cluster, 1, &["node", "rebuild", "--yes"], 0).await?;
        ensure!(done && said.contains("flotilla node replace"), "{said}");
        node.restart()?;
        cluster.wait_ready(SOON).await?;
        until_ok(SOON, "it replaces its former self", async || {
            let (done, said) = flotilla(&["node", "replace", &node.name, "--url", &cluster.node(0).url]).await?;
            ensure!(done, "{said}");
            Ok(())
        })
        .await?;
        Ok(cluster.client_of(node).verify(&image).await?)
    })
}

#[test]
fn a_node_whose_state_differs_from_the_others_stops() -> Result<()> {
    block_on(async {
        let cluster = Cluster::start(Options::default()).await?;
        let result = lose_a_row(&cluster).await;
        cluster.judged(result)
    })
}

async fn lose_a_row(cluster: &Cluster) -> Result<()> {
    let (_, image) = push_small(cluster, "app", "v1").await?;
    let node = cluster.node(2);
    until_ok(SOON, "the tag is stored", async || {
        cluster.client_of(node).verify(&image).await?;
        node.stop().await?;
        let dir = node.data_dir.clone();
        let tags = [Keyspace::Tag.prefix()];
        let lose = move || {
            let state = MetadataStore::open(&dir)?;
            let (tag, _) = state.scan(&tags, None, 1)?.pop().context("only the log has it")?;
            // Without its checksum, the node reads all rows again.
            state.write(&vec![(tag, None), ([&[Keyspace::Meta.prefix()], &b"checksum"[..]].concat(), None)])?;
            Ok::<_, anyhow::Error>(state.flush()?)
        };
        let lost = tokio::task::spawn_blocking(lose).await?;
        node.restart()?;
        lost
    })
    .await?;
    until_ok(SOON, "the node stops", async || {
        ensure!(!node.alive(), "it runs");
        Ok(())
    })
    .await?;
    ensure!(node.log().contains("the state of this node differs"), "{}", node.log_tail());
    for other in &cluster.nodes()[..2] {
        ensure!(other.alive() && !other.log().contains("the state of this node differs"), "{}", other.log_tail());
    }
    // The others may have noticed the difference, too. Elsewhere, these messages mean that the test has failed.
    for node in cluster.nodes() {
        fs::write(cluster.folder().join(format!("{}.log", node.name)), "")?;
    }
    Ok(())
}
