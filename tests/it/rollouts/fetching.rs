//! A node without a copy fetches a blob once, however its clients ask for it.

use anyhow::{Result, ensure};
use chaos_tests::cluster::Cluster;
use chaos_tests::wait::with_retries;
use futures::future::try_join_all;

use super::{Blob, MIB, PATIENCE, Reader, on_single_copies, store};

/// The least that a node fetches for a range, in bytes.
const UNIT: usize = 240 << 10;

#[test]
#[ignore = "slow"]
fn a_node_fetches_a_large_blob_once_for_all_its_clients_and_only_what_they_ask_for() -> Result<()> {
    on_single_copies(async |cluster| {
        let small = Blob::random(MIB / 8 - 1);
        let smallest_kept = Blob::random(MIB / 8);
        let abandoned = Blob::random(8 * MIB);
        let ranged = Blob::random(8 * MIB + 12_345);
        let large = Blob::random(32 * MIB + 1);
        store(cluster, &[&small, &smallest_kept, &abandoned, &ranged, &large], 1).await?;

        a_small_blob_is_not_kept(cluster, &small).await?;
        let [reader, _] = Reader::all::<2>(cluster, &smallest_kept.digest)?;
        clients_share_one_fetch(&reader, &smallest_kept, 20).await?;
        the_gauge_shows_the_only_copy(&reader, &smallest_kept).await?;
        let [one, other] = Reader::all::<2>(cluster, &large.digest)?;
        clients_share_one_fetch(&one, &large, 4).await?;
        a_client_that_does_not_read_holds_up_no_other(&other, &large).await?;
        the_first_client_may_hang_up(cluster, &abandoned).await?;
        ranges_fetch_what_they_need(cluster, &ranged).await
    })
}

async fn a_small_blob_is_not_kept(cluster: &Cluster, blob: &Blob) -> Result<()> {
    let [reader, _] = Reader::all::<2>(cluster, &blob.digest)?;
    for _ in 0..2 {
        let before = reader.fetched_bytes().await?;
        reader.pull(blob).await?;
        reader.has_fetched_once(blob, before).await?;
    }
    ensure!(reader.passing_files(&blob.digest).is_empty(), "a small blob has a passing copy");
    Ok(())
}

async fn clients_share_one_fetch(reader: &Reader, blob: &Blob, clients: usize) -> Result<()> {
    let before = reader.fetched_bytes().await?;
    try_join_all((0..clients).map(|_| reader.pull(blob))).await?;
    reader.keeps(&blob.digest, blob.size()).await?;
    reader.pull(blob).await?;
    reader.has_fetched_once(blob, before).await
}

async fn the_gauge_shows_the_only_copy(reader: &Reader, blob: &Blob) -> Result<()> {
    with_retries(PATIENCE, "the gauge has the size of the blob", async || {
        let shown = reader.metric("flotilla_passing_copies_bytes").await?;
        ensure!(shown == blob.size(), "it is {shown}");
        Ok(())
    })
    .await
}

async fn a_client_that_does_not_read_holds_up_no_other(reader: &Reader, blob: &Blob) -> Result<()> {
    let before = reader.fetched_bytes().await?;
    let stalled = reader.begin(&blob.path()).await?;
    reader.pull(blob).await?;
    let late = stalled.bytes().await?;
    ensure!(late == blob.content, "the slow client got wrong bytes");
    reader.has_fetched_once(blob, before).await
}

async fn the_first_client_may_hang_up(cluster: &Cluster, blob: &Blob) -> Result<()> {
    let [reader, _] = Reader::all::<2>(cluster, &blob.digest)?;
    let before = reader.fetched_bytes().await?;
    drop(reader.begin(&blob.path()).await?);
    // The blob has only one part, whose fetch continues without any client.
    reader.keeps(&blob.digest, blob.size()).await?;
    reader.pull(blob).await?;
    reader.has_fetched_once(blob, before).await
}

async fn ranges_fetch_what_they_need(cluster: &Cluster, blob: &Blob) -> Result<()> {
    let size = blob.size();
    let [lazy, parallel] = Reader::all::<2>(cluster, &blob.digest)?;
    let lazy_before = lazy.fetched_bytes().await?;
    lazy.pull_range(blob, 5 * MIB..5 * MIB + 100).await?;

    let before = parallel.fetched_bytes().await?;
    let ranges = (0..size).step_by(MIB).map(|start| start..size.min(start + MIB));
    // Three clients, each with all its ranges at once.
    let requests = ranges.flat_map(|range| [range.clone(), range.clone(), range]);
    try_join_all(requests.map(|range| parallel.pull_range(blob, range))).await?;
    parallel.keeps(&blob.digest, size).await?;
    parallel.pull(blob).await?;
    parallel.has_fetched_once(blob, before).await?;

    // This check comes late, so that a fetch of the whole blob would have had time to show.
    let fetched = lazy.fetched_bytes().await? - lazy_before;
    ensure!((100..=MIB / 2).contains(&fetched), "it has fetched {fetched} bytes for a range of 100");

    for range in [
        0..1,
        size - 1..size,
        2 * UNIT - 1..2 * UNIT + 1,
        4 * UNIT..5 * UNIT,
        MIB + 7..3 * MIB - 11,
        5 * MIB - 333_333..6 * MIB + 1,
        size - UNIT - 5..size - 3,
    ] {
        lazy.pull_range(blob, range).await?;
    }
    // The whole blob consists of the parts that these ranges have left, and of new ones between them.
    lazy.pull(blob).await?;
    lazy.has_fetched_once(blob, lazy_before).await
}
