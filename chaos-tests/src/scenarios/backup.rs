//! A backup while clients push and the leader is killed, a second one with few new images, and a restore.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures::{StreamExt, TryStreamExt, stream};

use super::MIB;
use crate::client::Way;
use crate::cluster::{Cluster, Options};
use crate::fixture::{flotilla, stored};
use crate::image::Image;
use crate::wait::until_ok;
use crate::workload::random;

/// Clients that push at the same time.
const AT_ONCE: usize = 16;
const PUSHED_WITHIN: Duration = Duration::from_secs(60);
const READY_WITHIN: Duration = Duration::from_secs(60);
const REPOSITORIES: usize = 20;
/// The config of an image and its manifest are small, the layer is a file.
const LAYER_BYTES: usize = 40_000;
/// A second export may write this many times the size of the new images: it also has a new index.
const OVERHEAD_MAX: f64 = 1.5;

/// Backs up a registry with this many images, and again with one percent more.
pub async fn backup(images: usize, seed: u64) -> anyhow::Result<()> {
    let source = Cluster::start(Options::default()).await?;
    let target = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
    let folder = tempfile::tempdir()?;
    let result = run(&source, &target, folder.path(), images, seed).await;
    source.judged(target.judged(result))
}

async fn run(source: &Cluster, target: &Cluster, folder: &Path, images: usize, seed: u64) -> anyhow::Result<()> {
    let archive = folder.to_str().context("a path")?;
    push(source, 0, images, seed).await?;
    let began = Instant::now();
    let urls = source.urls().join(",");
    let arguments = ["export", "--url", &urls, archive];
    let leader = source.leader().await?;
    let kill = async {
        // As soon as the first blobs are there.
        until_ok(READY_WITHIN, "the export has begun", async || {
            ensure!(folder.join("blobs/sha256").read_dir()?.count() > 10, "no blobs yet");
            Ok(())
        })
        .await?;
        leader.kill();
        leader.restart()?;
        push(source, images, images + 10, seed).await
    };
    let (exported, killed) = tokio::join!(flotilla(&arguments), kill);
    killed?;
    let (done, said) = exported?;
    ensure!(done, "{said}");
    println!("{}{:.1?}, {} killed meanwhile", said, began.elapsed(), leader.name);

    source.wait_ready(READY_WITHIN).await?;
    let (done, said) = flotilla(&arguments).await?;
    ensure!(done, "{said}");
    let before = size(folder)?;
    let summaries_before = size(&folder.join("summaries"))?;
    let more = (images / 100).max(1);
    push(source, images + 10, images + 10 + more, seed).await?;
    let began = Instant::now();
    let (done, said) = flotilla(&arguments).await?;
    ensure!(done, "{said}");
    let written = size(folder)? - before;
    let new = more * LAYER_BYTES;
    let ratio = written as f64 / new as f64;
    println!("{more} new images, {:.1?}: {written} bytes written, {ratio:.2} times their layers", began.elapsed());
    let index = folder.join("index.json").metadata()?.len();
    // The new index and its summary depend on the number of all images.
    let summary = size(&folder.join("summaries"))? - summaries_before;
    ensure!(summary < index, "a summary of {summary} bytes for an index of {index}");
    let for_images = written - index - summary;
    ensure!(for_images as f64 / (new as f64) < OVERHEAD_MAX, "{written} bytes for {new}, the index has {index}");

    let began = Instant::now();
    let (done, said) = flotilla(&["import", "--url", &target.node(0).url, archive]).await?;
    ensure!(done, "{said}");
    println!("{}{:.1?}", said, began.elapsed());
    let there = stored(&source.client()).await?;
    let here = stored(&target.client()).await?;
    ensure!(there == here, "{} entries in the source, {} after the restore", there.len(), here.len());
    println!("source and restore have the same {} tags and manifests; {} MiB", here.len(), size(folder)? / MIB);
    Ok(())
}

async fn push(cluster: &Cluster, from: usize, to: usize, seed: u64) -> anyhow::Result<()> {
    let client = cluster.client();
    let client = &client;
    let pushes = (from..to).map(|number| async move {
        let image = Image::random(&mut random(seed, 7, number as u64), &[LAYER_BYTES]);
        let repository = format!("backup/r{}", number % REPOSITORIES);
        until_ok(PUSHED_WITHIN, "it is pushed", async || {
            Ok(client.push(&repository, &format!("v{number}"), &image, Way::Put).await?)
        })
        .await
    });
    stream::iter(pushes).buffer_unordered(AT_ONCE).try_for_each(|_| async { Ok(()) }).await
}

/// The size of all files, in bytes.
fn size(folder: &Path) -> anyhow::Result<u64> {
    let mut bytes = 0;
    for entry in folder.read_dir()? {
        let entry = entry?;
        bytes += if entry.file_type()?.is_dir() { size(&entry.path())? } else { entry.metadata()?.len() };
    }
    Ok(bytes)
}
