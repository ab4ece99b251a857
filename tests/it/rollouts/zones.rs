//! Six nodes in three zones: a blob enters each zone once, and pulls stay there.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use actix_web::HttpResponse;
use actix_web::body::SizedStream;
use anyhow::{Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::Cluster;
use chaos_tests::image::Image;
use chaos_tests::wait::with_retries;
use futures::future::{ready, try_join_all};
use futures::{StreamExt as _, stream};
use tokio_util::sync::CancellationToken;

use super::{Blob, MIB, PATIENCE, Reader, has_zones, in_zones, status_at, store};
use crate::stand_in::{Proxy, on_registries_with};
use crate::upstreams::settings;

const ZONES: [&str; 6] = ["a", "b", "c", "a", "b", "c"];

#[test]
#[ignore = "slow"]
fn pulls_stay_in_their_zone_and_a_blob_of_an_upstream_enters_each_zone_once() -> Result<()> {
    on_registries_with(in_zones(&ZONES, 3), async |origin, proxy, cluster| {
        cluster.client().apply(&settings(&proxy.url, "")).await?;
        has_zones(cluster, &ZONES).await?;
        let readers: Vec<Reader> = (0..ZONES.len()).map(|index| Reader::of(cluster, index)).collect();
        stored_blobs_cross_no_zone(cluster, &readers).await?;
        an_arriving_blob_crosses_once_for_each_zone(&origin.client(), proxy, &readers).await?;

        with_retries(PATIENCE, "the loss of a zone is survived", async || {
            let status = status_at(&readers[0].client).await?;
            ensure!(status["survives_zone_loss"] == true && status["critical_zones"].is_null(), "{status}");
            Ok(())
        })
        .await
    })
}

/// How many bytes all nodes together have fetched from other zones for their clients.
async fn crossed_bytes(readers: &[Reader]) -> Result<usize> {
    let fetched = try_join_all(readers.iter().map(|reader| reader.fetched_bytes())).await?;
    Ok(fetched.into_iter().sum())
}

async fn stored_blobs_cross_no_zone(cluster: &Cluster, readers: &[Reader]) -> Result<()> {
    // With and without a passing copy, and on different holders.
    let blobs = [100_000, 100_000, 2 * MIB, 2 * MIB].map(Blob::random);
    store(cluster, &blobs.each_ref(), 3).await?;
    for blob in &blobs {
        try_join_all(readers.iter().map(|reader| reader.pull(blob))).await?;
    }
    let crossed = crossed_bytes(readers).await?;
    ensure!(crossed == 0, "{crossed} bytes have crossed zones");
    Ok(())
}

async fn an_arriving_blob_crosses_once_for_each_zone(origin: &Client, proxy: &Proxy, readers: &[Reader]) -> Result<()> {
    let layer = Blob::random(2 * MIB);
    origin.push("app", "v1", &Image::of(Bytes::from_static(b"{}"), vec![layer.content.clone()]), Way::Put).await?;
    let all_have_asked = CancellationToken::new();
    let downloads = hold_back_half(proxy, &layer, all_have_asked.clone());

    for reader in readers {
        reader.client.manifest("hub/app", "v1").await?.expect(&[200])?;
    }
    let path = format!("/v2/hub/app/blobs/{}", layer.digest);
    let responses = try_join_all(readers.iter().map(|reader| reader.begin(&path))).await?;
    all_have_asked.cancel();
    for body in try_join_all(responses.into_iter().map(reqwest::Response::bytes)).await? {
        ensure!(body == layer.content, "wrong bytes of the upstream's layer");
    }

    let downloads = downloads.load(Ordering::Relaxed);
    ensure!(downloads == 1, "the upstream has sent the layer {downloads} times");
    let crossed = crossed_bytes(readers).await?;
    let size = layer.size();
    ensure!((2 * size..2 * size + size / 2).contains(&crossed), "{crossed} bytes have crossed zones for {size}");
    Ok(())
}

/// Makes the upstream send the second half of a blob only after a signal. Returns how often the blob was requested.
fn hold_back_half(proxy: &Proxy, blob: &Blob, signal: CancellationToken) -> Arc<AtomicUsize> {
    let downloads = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&downloads);
    let path = blob.path();
    let content = blob.content.clone();
    proxy.now(move |request| {
        if request.path() != path {
            return None;
        }
        if request.method().as_str() == "GET" {
            counted.fetch_add(1, Ordering::Relaxed);
        }
        let first = content.slice(..content.len() / 2);
        let second = content.slice(content.len() / 2..);
        let signal = signal.clone();
        let later = async move {
            signal.cancelled().await;
            second
        };
        let body = stream::once(ready(first)).chain(stream::once(later)).map(Ok::<Bytes, io::Error>);
        Some(HttpResponse::Ok().body(SizedStream::new(content.len() as u64, body.boxed_local())))
    });
    downloads
}
