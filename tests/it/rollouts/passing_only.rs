//! A passing copy only saves a transfer. It is no copy of its blob, grants no access, and takes no room from others.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::Way;
use chaos_tests::cluster::{Cluster, Node};
use chaos_tests::image::Image;
use chaos_tests::wait::with_retries;

use super::{Blob, MIB, PATIENCE, Reader, holders, on_single_copies, problems, restart_with, store};
use crate::fixture::{is_error, push_small, succeeds};

#[test]
fn a_passing_copy_counts_for_nothing_grants_nothing_and_ends_with_its_blob_or_its_process() -> Result<()> {
    on_single_copies(async |cluster| {
        let unused = Blob::random(2 * MIB);
        let layer = Blob::random(2 * MIB);
        // Blocks apply to manifests, and this one is large enough for a passing copy.
        let image = Image::of(Bytes::from_static(b"{}"), vec![layer.content.clone()]).variant(&"x".repeat(MIB));
        let manifest = Blob { content: image.manifest.clone(), digest: image.digest.clone() };
        Reader::of(cluster, 0).client.push("app", "v1", &image, Way::Put).await?;
        push_small(cluster, "other", "v1").await?;
        store(cluster, &[&unused], 1).await?;

        no_count_includes_it(cluster, &unused).await?;
        a_block_applies(cluster, &manifest).await?;
        it_needs_a_link_and_is_collected(cluster, &unused).await?;
        it_does_not_replace_a_dead_holder_or_survive_a_restart(cluster, &layer).await
    })
}

async fn no_count_includes_it(cluster: &Cluster, blob: &Blob) -> Result<()> {
    let nodes: Vec<&Node> = cluster.nodes().iter().collect();
    // The counts of other nodes arrive with their pings.
    let before = with_retries(PATIENCE, "both layers and the manifest are counted", async || {
        let status = cluster.settled(&nodes, PATIENCE).await?;
        let held: u64 = status.nodes.iter().filter_map(|node| node.blobs.as_ref()).map(|blobs| blobs.held).sum();
        ensure!(held == 3, "{held} are counted");
        Ok(status)
    })
    .await?;
    for reader in Reader::all::<2>(cluster, &blob.digest)? {
        reader.pull(blob).await?;
        reader.keeps(&blob.digest, blob.size()).await?;
        for series in ["flotilla_blobs_surplus", "flotilla_staging_bytes"] {
            let value = reader.metric(series).await?;
            ensure!(value == 0, "{series} is {value}");
        }
    }
    let after = cluster.settled(&nodes, PATIENCE).await?;
    for (old, new) in before.nodes.iter().zip(&after.nodes) {
        let old = old.blobs.as_ref().context("counts")?;
        let new = new.blobs.as_ref().context("counts")?;
        ensure!(old.held == new.held && old.held_bytes == new.held_bytes, "{old:?} became {new:?}");
    }
    ensure!(after.failures_tolerated == 0, "{after:?}");
    ensure!(holders(cluster, &blob.digest).len() == 1, "another node has stored the blob");
    Ok(())
}

async fn a_block_applies(cluster: &Cluster, manifest: &Blob) -> Result<()> {
    let [reader, _] = Reader::all::<2>(cluster, &manifest.digest)?;
    reader.client.pull_manifest("app", "v1", &manifest.digest).await?;
    reader.keeps(&manifest.digest, manifest.size()).await?;
    succeeds(cluster, &["block", "app:v1", "--reason", "CVE-1", "--yes"]).await?;
    for reference in ["v1", manifest.digest.as_str()] {
        is_error(&reader.client.manifest("app", reference).await?, &[403], &["DENIED"])?;
    }
    reader.keeps(&manifest.digest, manifest.size()).await
}

/// Both nodes without a copy must have a passing copy of the blob.
async fn it_needs_a_link_and_is_collected(cluster: &Cluster, blob: &Blob) -> Result<()> {
    let readers = Reader::all::<2>(cluster, &blob.digest)?;
    let client = &readers[0].client;
    is_error(&client.get(&format!("/v2/other/blobs/{}", blob.digest)).await?, &[404], &["BLOB_UNKNOWN"])?;
    client.delete(&blob.path()).await?.expect(&[202])?;
    with_retries(PATIENCE, "the deleted blob is refused", async || {
        is_error(&client.get(&blob.path()).await?, &[404], &["BLOB_UNKNOWN"])
    })
    .await?;
    readers[0].keeps(&blob.digest, blob.size()).await?;

    client.apply("{kind: settings, garbage_grace: 1s, history: 1s}").await?;
    with_retries(PATIENCE, "the passing copies are deleted", async || {
        client.post("/api/v1/gc/run").await?.expect(&[200])?;
        for reader in &readers {
            let files = reader.passing_files(&blob.digest);
            ensure!(files.is_empty(), "{files:?}");
        }
        Ok(())
    })
    .await
}

async fn it_does_not_replace_a_dead_holder_or_survive_a_restart(cluster: &Cluster, blob: &Blob) -> Result<()> {
    let [reader, other] = Reader::all::<2>(cluster, &blob.digest)?;
    let holder = cluster.node(holders(cluster, &blob.digest)[0]);
    reader.pull(blob).await?;
    reader.keeps(&blob.digest, blob.size()).await?;
    reader.client.head(&blob.path()).await?.expect(&[200])?;

    holder.kill();
    // A client that pushes must upload the blob again, and no other node can get it.
    reader.client.head(&blob.path()).await?.expect(&[404])?;
    other.client.get(&blob.path()).await?.expect(&[503])?;
    reader.pull(blob).await?;

    let node = cluster.node(reader.index);
    node.kill();
    node.restart()?;
    holder.restart()?;
    cluster.wait_ready(PATIENCE).await?;
    reader.keeps(&blob.digest, 0).await?;
    reader.pull(blob).await
}

#[test]
fn passing_copies_take_half_of_the_room_and_give_way_to_a_push() -> Result<()> {
    on_single_copies(async |cluster| {
        let blob = Blob::random(12 * MIB);
        store(cluster, &[&blob], 1).await?;
        let [reader, _] = Reader::all::<2>(cluster, &blob.digest)?;
        restart_with(cluster, reader.index, "--storage-limit", "8MiB").await?;

        // The push below needs some of this space.
        reader
            .pull_until(&blob, "a part of the blob is kept", async || Ok(reader.kept_bytes(&blob.digest) > 2 * MIB))
            .await?;
        with_retries(PATIENCE, "the passing copy has at most half of the room", async || {
            let kept = reader.kept_bytes(&blob.digest);
            ensure!(kept <= 4 * MIB, "it has {kept} bytes");
            Ok(())
        })
        .await?;

        // The node that receives a push stores it first, wherever it belongs.
        reader.client.push_blob("app", &Blob::random(6 * MIB).content, Way::Put).await?;
        let kept = reader.kept_bytes(&blob.digest);
        ensure!(kept <= MIB, "the passing copy still has {kept} bytes");
        let problems = problems(&reader.client).await?;
        ensure!(!problems.iter().any(|name| name.starts_with("storage_")), "{problems:?}");
        reader.pull(&blob).await
    })
}
