//! Documents that are small on the wire and would be large in memory.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use chaos_tests::tools;
use chaos_tests::webhooks::{Hook, pod};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Map, Value, json};

use crate::fixture::{SOON, on_cluster_with, push_small, succeeds};
use crate::second_site::retention::upgrade;
use crate::second_site::{catch_up, follow};

const APP: &str = "memory/app";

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

#[test]
fn large_referrers_are_listed_with_all_their_annotations() -> Result<()> {
    on_cluster_with(single(), async |cluster| {
        let referrers = push_referrers(cluster, 20_000).await?;
        lists_all(&cluster.client(), APP, &referrers).await
    })
}

#[test]
fn a_large_referrer_whose_manifest_is_lost_hides_no_other() -> Result<()> {
    on_cluster_with(single(), async |cluster| {
        let referrers = push_referrers(cluster, 20_000).await?;
        let node = cluster.node(0);
        node.stop().await?;
        std::fs::remove_file(node.blob_file(&sha256(referrers[1].as_bytes())))?;
        node.restart()?;
        cluster.wait_ready(SOON).await?;
        ensure!(listed(&cluster.client(), APP, &referrers[0]).await?.len() == referrers.len());
        Ok(())
    })
}

#[test]
fn a_policy_that_would_take_too_much_memory_is_refused_with_advice() -> Result<()> {
    on_cluster_with(single(), async |cluster| {
        let client = cluster.client();
        client.apply(&costly_policy("first", 40)).await?;
        for (rules, said) in [(40, "the largest is policy/"), (80, "with their anchors expanded")] {
            let refusal = client.apply(&costly_policy("second", rules)).await.err().context("it was applied")?;
            ensure!(format!("{refusal:#}").contains(said), "{refusal:#}");
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs an earlier release"]
fn the_large_referrers_and_policies_of_the_last_release_stay_usable() -> Result<()> {
    on_cluster_with(Options { binary: Some(tools::previous_release()?), ..single() }, async |primary| {
        let client = primary.client().with_timeout(Duration::from_secs(60));
        let referrers = push_referrers(primary, 250_000).await?;
        let policy = costly_policy("large", 80);
        client.apply(&policy).await?;
        primary.node(0).stop().await?;
        upgrade(primary).await?;

        lists_all(&client, APP, &referrers).await?;
        client.apply(&policy).await?;
        for referrer in &referrers {
            put(&client, APP, &sha256(referrer.as_bytes()), OCI_MANIFEST, referrer).await?;
        }
        succeeds(primary, &["promote", &format!("{APP}:v1"), "prod/app"]).await?;
        lists_all(&client, "prod/app", &referrers).await?;

        let replica = Cluster::start(single()).await?;
        follow(&replica, primary, "").await?;
        catch_up(&replica, &client).await?;
        replica.judged(lists_all(&replica.client(), APP, &referrers).await)?;

        let archive = primary.folder().join("archive").display().to_string();
        succeeds(primary, &["export", "--everything", &archive]).await?;
        let restored = Cluster::start(single()).await?;
        succeeds(&restored, &["import", &archive, "--restore"]).await?;
        restored.client().get("/api/v1/documents/policy/large").await?.expect(&[200])?;
        restored.judged(lists_all(&restored.client(), APP, &referrers).await)
    })
}

fn single() -> Options {
    Options { nodes: 1, ..Options::default() }
}

/// A policy with an estimated memory of about 1 MiB for each rule.
fn costly_policy(name: &str, rules: usize) -> String {
    // The wildcards count, but a class compiles quickly.
    let pattern = format!("r.io/[a{}]", "?".repeat(1100));
    let first = format!("- {{verb: deny, images: &all [&one '{pattern}'{}]}}\n", ", *one".repeat(6));
    let others = "- {verb: deny, images: *all}\n".repeat(rules - 1);
    format!("kind: policy\nname: {name}\nmode: warn\ndefault: approve\nrules:\n{first}{others}")
}

/// Pushes an image with three referrers: an ordinary one, one with `count` annotations, and one with a single huge one.
async fn push_referrers(cluster: &Cluster, count: usize) -> Result<Vec<String>> {
    let client = cluster.client().with_timeout(Duration::from_secs(60));
    let (image, _) = push_small(cluster, APP, "v1").await?;
    client.push_blob(APP, &Bytes::from_static(b"{}"), Way::Put).await?;
    let many = Map::from_iter((0..count).map(|number| (format!("{number:x}"), json!("é"))));
    let mut referrers = Vec::new();
    for annotations in [json!({"a": "b"}), many.into(), json!({"bundle": "\"x".repeat(700_000)})] {
        let manifest = json!({
            "schemaVersion": 2, "mediaType": OCI_MANIFEST, "layers": [],
            "config": descriptor("application/vnd.oci.empty.v1+json", b"{}"),
            "subject": descriptor(OCI_MANIFEST, &image.manifest), "annotations": annotations,
        });
        let manifest = manifest.to_string();
        put(&client, APP, &sha256(manifest.as_bytes()), OCI_MANIFEST, &manifest).await?;
        referrers.push(manifest);
    }
    Ok(referrers)
}

/// The descriptors on all pages of the list that this referrer belongs to.
async fn listed(client: &Client, repository: &str, referrer: &str) -> Result<Vec<Value>> {
    let referrer: Value = serde_json::from_str(referrer)?;
    let subject = referrer["subject"]["digest"].as_str().context("a subject")?;
    let mut listed = Vec::new();
    let mut next = Some(format!("/v2/{repository}/referrers/{subject}"));
    while let Some(path) = next {
        let reply = client.get(&path).await?.expect(&[200])?;
        listed.append(reply.json()["manifests"].as_array_mut().context("a list")?);
        next = reply.header("link").and_then(|link| link.split(['<', '>']).nth(1)).map(str::to_owned);
    }
    Ok(listed)
}

/// Checks that the pages of a list have exactly these referrers of one subject, with their annotations.
async fn lists_all(client: &Client, repository: &str, referrers: &[String]) -> Result<()> {
    let listed = listed(client, repository, &referrers[0]).await?;
    ensure!(listed.len() == referrers.len(), "{repository} lists {} referrers", listed.len());
    for referrer in referrers {
        let digest = sha256(referrer.as_bytes());
        let entry = listed.iter().find(|entry| entry["digest"] == digest).context("a referrer is missing")?;
        let pushed: Value = serde_json::from_str(referrer)?;
        ensure!(entry["annotations"] == pushed["annotations"], "{digest} has other annotations in {repository}");
    }
    Ok(())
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
