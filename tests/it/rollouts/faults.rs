//! Pulls from a node without a copy succeed when its own disk fails, and when a holder does.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::cluster::Cluster;
use chaos_tests::disk::Disk;
use chaos_tests::namespaces;
use chaos_tests::wait::until;
use futures::future::try_join_all;

use super::{Blob, MIB, PATIENCE, Reader, holders, on_single_copies, on_zones, restart_with, store};

/// Changes one bit in the middle of a file.
fn flip_a_bit(path: &Path) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let middle = file.metadata()?.len() / 2;
    let mut byte = [0];
    file.read_exact_at(&mut byte, middle)?;
    file.write_all_at(&[byte[0] ^ 1], middle)
}

fn cut_in_half(path: &Path) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    file.set_len(file.metadata()?.len() / 2)
}

fn delete(path: &Path) -> io::Result<()> {
    fs::remove_file(path)
}

#[test]
fn a_node_serves_the_right_bytes_when_its_passing_copy_is_damaged_or_cannot_be_written() -> Result<()> {
    on_single_copies(async |cluster| {
        let blob = Blob::random(2 * MIB);
        store(cluster, &[&blob], 1).await?;
        let [reader, other] = Reader::all::<2>(cluster, &blob.digest)?;

        for harm in [flip_a_bit, cut_in_half, delete] {
            reader.pull(&blob).await?;
            reader.keeps(&blob.digest, blob.size()).await?;
            let before = reader.fetched_bytes().await?;
            let (path, _) = reader.passing_files(&blob.digest).pop().context("a file")?;
            harm(&path)?;
            // For a moment, the node may still have the bytes in memory.
            reader.pull_until(&blob, "it asks the holder", async || Ok(reader.fetched_bytes().await? > before)).await?;
            until(PATIENCE, "the file is deleted", async || (!path.exists()).then_some(())).await?;
        }

        // Permissions would not stop root.
        let away = other.staging.with_extension("away");
        fs::rename(&other.staging, &away)?;
        fs::write(&other.staging, "not a directory")?;
        serves_without_a_copy(&other, &blob).await?;
        fs::remove_file(&other.staging)?;
        fs::rename(&away, &other.staging)?;

        // No disk has that much free space.
        restart_with(cluster, reader.index, "--min-free", "4EiB").await?;
        serves_without_a_copy(&reader, &blob).await
    })
}

async fn serves_without_a_copy(reader: &Reader, blob: &Blob) -> Result<()> {
    try_join_all((0..4).map(|_| reader.pull(blob))).await?;
    reader.pull_range(blob, 7..MIB + 7).await?;
    let kept = reader.metric("flotilla_passing_copies_bytes").await?;
    ensure!(kept == 0, "it keeps {kept} bytes");
    Ok(())
}

/// A file system on which every write waits, until this is dropped.
struct Frozen(PathBuf);

impl Frozen {
    fn new(folder: &Path) -> Result<Self> {
        ensure!(Command::new("fsfreeze").arg("--freeze").arg(folder).status()?.success(), "fsfreeze has failed");
        Ok(Self(folder.to_owned()))
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(&self.0).status();
    }
}

#[test]
#[ignore = "slow"]
fn a_volume_that_takes_no_writes_holds_up_no_client_and_fills_no_memory() -> Result<()> {
    namespaces::require()?;
    on_single_copies(async |cluster| {
        let small = Blob::random(8 * MIB);
        let large = Blob::random(200 * MIB);
        store(cluster, &[&small, &large], 1).await?;
        let has_neither =
            |index: &usize| [&small, &large].iter().all(|blob| holders(cluster, &blob.digest) != [*index]);
        let reader = Reader::of(cluster, (0..3).find(has_neither).context("a node without a copy")?);
        let _disk = Disk::under(&reader.staging, 512)?;
        let frozen = Frozen::new(&reader.staging)?;

        try_join_all((0..4).map(|_| reader.pull(&small))).await?;
        reader.has_fetched_once(&small, 0).await?;
        let before = cluster.node(reader.index).peak_rss_bytes()?;
        reader.pull(&large).await?;
        let grown = cluster.node(reader.index).peak_rss_bytes()? - before;
        ensure!(grown < 128 * MIB as u64, "its memory has grown by {grown} bytes");

        drop(frozen);
        reader.keeps(&small.digest, small.size()).await
    })
}

#[test]
fn a_node_reads_in_its_own_zone_and_turns_to_another_when_that_copy_is_damaged_or_its_holder_dies() -> Result<()> {
    on_zones(&["a", "a", "b"], 2, async |cluster| {
        let intact = Blob::random(2 * MIB);
        let damaged = Blob::random(2 * MIB);
        // A node is at most one part ahead of its clients, so it cannot have the third part when the holder dies.
        let large = Blob::random(61 * MIB);
        store(cluster, &[&intact, &damaged, &large], 2).await?;

        let (reader, _) = reader_and_near_holder(cluster, &intact)?;
        reader.pull(&intact).await?;
        let crossed = reader.fetched_bytes().await?;
        ensure!(crossed == 0, "{crossed} bytes have crossed zones");

        let (reader, holder) = reader_and_near_holder(cluster, &damaged)?;
        flip_a_bit(&cluster.node(holder).blob_file(&damaged.digest))?;
        try_join_all((0..3).map(|_| reader.pull(&damaged))).await?;

        let (reader, holder) = reader_and_near_holder(cluster, &large)?;
        let before = reader.fetched_bytes().await?;
        let path = large.path();
        let responses = try_join_all((0..2).map(|_| reader.begin(&path))).await?;
        cluster.node(holder).kill();
        for body in try_join_all(responses.into_iter().map(reqwest::Response::bytes)).await? {
            ensure!(body == large.content, "wrong bytes after the holder has died");
        }
        ensure!(reader.fetched_bytes().await? > before, "the holder died after the transfer");
        Ok(())
    })
}

/// The first two nodes share a zone, so only one of them has a blob. Returns the other one, and the number of the holder.
fn reader_and_near_holder(cluster: &Cluster, blob: &Blob) -> Result<(Reader, usize)> {
    let [reader] = Reader::all::<1>(cluster, &blob.digest)?;
    ensure!(reader.index < 2, "both copies are in one zone");
    let holder = 1 - reader.index;
    Ok((reader, holder))
}
