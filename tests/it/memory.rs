//! Documents that are small on the wire and would be large in memory.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use chaos_tests::webhooks::{Hook, pod};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;

use crate::fixture::push_small;

/// Requests at a time.
const PARALLEL: usize = 48;

/// What a node may ever take in all, in bytes. A copy of the referrers for each request would exceed it by far.
const PEAK_MAX: u64 = 900 << 20;

/// About 4 MB of JSON whose values would take 60 MB.
fn many_values() -> String {
    format!("[{}0]", "0,".repeat(1_900_000))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn many_documents_of_many_values_at_once_take_bounded_memory() -> Result<()> {
    let cluster = Cluster::start(Options { nodes: 1, webhooks: true, ..Options::default() }).await?;
    let result = async {
        // The node parses these one at a time, so a request may have a long wait.
        let client = &cluster.client().with_timeout(Duration::from_secs(60));
        let repository = "memory/app";
        let (image, pushed) = push_small(&cluster, repository, "v1").await?;
        client.push_blob(repository, &Bytes::from_static(b"{}"), Way::Put).await?;
        let values = many_values();
        let index = format!(r#"{{"schemaVersion":2,"mediaType":"{OCI_INDEX}","manifests":[],"x":{values}}}"#);
        at_once(async || put(client, repository, &pushed.digest.replace(':', "-"), OCI_INDEX, &index).await).await?;
        below(&cluster, "pushes of manifests")?;

        let referrers = format!("/v2/{repository}/referrers/{}", pushed.digest);
        at_once(async || get(client, &referrers).await).await?;
        below(&cluster, "referrers that an index lists")?;

        // Annotations may be as large as a manifest, and lists of referrers have them.
        for number in 0..8 {
            let manifest = json!({
                "schemaVersion": 2, "mediaType": OCI_MANIFEST, "layers": [],
                "config": descriptor("application/vnd.oci.empty.v1+json", b"{}"),
                "subject": descriptor(OCI_MANIFEST, &image.manifest),
                "annotations": {"number": number.to_string(), "large": "x".repeat(4_000_000)},
            });
            let manifest = manifest.to_string();
            put(client, repository, &sha256(manifest.as_bytes()), OCI_MANIFEST, &manifest).await?;
        }
        at_once(async || get(client, &referrers).await).await?;
        below(&cluster, "referrers with large annotations")?;

        let api_server = cluster.api_server()?;
        let mut review = pod("prod", &["nginx"]);
        review["request"]["object"]["x"] = serde_json::from_str(&values)?;
        at_once(async || {
            // An answer, or a refusal for the time being.
            let _ = api_server.call_at(0, Hook::Validate, &review).await;
            Ok(())
        })
        .await?;
        below(&cluster, "admission reviews")
    };
    let result = result.await;
    cluster.judged(result)
}

async fn at_once(request: impl AsyncFn() -> Result<()>) -> Result<()> {
    stream::iter(0..PARALLEL).map(|_| request()).buffer_unordered(PARALLEL).try_collect().await
}

/// Done, or refused for the time being.
async fn put(client: &Client, repository: &str, reference: &str, kind: &str, manifest: &str) -> Result<()> {
    let reply = client.put_manifest(repository, reference, kind, Bytes::from(manifest.to_owned())).await?;
    reply.expect(&[201, 429])?;
    Ok(())
}

async fn get(client: &Client, path: &str) -> Result<()> {
    client.get(path).await?.expect(&[200, 429])?;
    Ok(())
}

fn below(cluster: &Cluster, after: &str) -> Result<()> {
    let peak = cluster.node(0).peak_rss_bytes()?;
    println!("{} MiB after {after}", peak >> 20);
    ensure!(peak < PEAK_MAX, "{} MiB after {after}", peak >> 20);
    Ok(())
}
