//! The scanner, and the policy that reads its results, in a registry with many scanned images.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::Value;

use super::say;
use crate::client::{Client, Way};
use crate::cluster::{Cluster, Options};
use crate::fixture::on_own_cluster;
use crate::image::{Image, OCI_MANIFEST, descriptor, sha256};
use crate::process::{Process, peak_rss_bytes};
use crate::scanner::{OPENSSL, POLICY, Scanner, ZLIB, alpine};
use crate::signing::Key;
use crate::webhooks::{Hook, pod};

const SCANS: &str = "flotilla__scans";

/// How many images are reviewed with each policy.
const REVIEWED: usize = 500;

/// An idle scanner starts no Trivy and needs little memory, a push overtakes the round, and reviews are as fast as with signatures.
pub async fn scanner(images: usize) -> Result<()> {
    on_own_cluster(Options { nodes: 1, webhooks: true, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let scanner = Scanner::new(&[OPENSSL], &[])?;
        let image = alpine(&["zlib"])?;
        let process = scanner.start(cluster).await?;
        client.push("first", "v1", &image, Way::Put).await?;
        scanner.logs("Scanned first@").await?;
        drop(process);
        let key = Key::parse(&scanner.read("key"))?;
        say("push the images with their scans", fill(&client, &key, &image, images)).await?;
        compare_reviews(cluster, &key, &image, images.min(REVIEWED)).await?;

        // The round comes to this repository last.
        client.push("last", "v1", &image.variant("last"), Way::Put).await?;
        let before = scanner.read("starts").lines().count();
        let process = scanner.start(cluster).await?;
        say("a round in which only the last image is due", scanner.logs("Scanned last@")).await?;
        let starts = scanner.read("starts").lines().count() - before;
        ensure!(starts == 1, "Trivy was started {starts} times");
        check_memory(&process)?;

        scanner.publish(&[OPENSSL, ZLIB])?;
        scanner.logs("Scanned app/").await?;
        client.push("new", "v1", &image.variant("new"), Way::Put).await?;
        say("scan a new push while all others are due", scanner.logs("Scanned new@")).await?;
        let others = scanner.read("log").matches("Scanned app/").count();
        ensure!(others < 50, "{others} images of the round came first");
        check_memory(&process)
    })
    .await
}

/// Trivy would take an hour, so this signs its result for one image again for others with the same layers.
async fn fill(client: &Client, key: &Key, image: &Image, count: usize) -> Result<()> {
    let text = |value: &Value| value.as_str().map(str::to_owned).context("no text");
    let listed = client.get(&format!("/v2/{SCANS}/referrers/{}", image.digest)).await?.json();
    let scan = client.manifest(SCANS, &text(&listed["manifests"][0]["digest"])?).await?.json();
    let bundle = client.get(&format!("/v2/{SCANS}/blobs/{}", text(&scan["layers"][0]["digest"])?)).await?.json();
    let statement: Value = serde_json::from_slice(&BASE64_STANDARD.decode(text(&bundle["dsseEnvelope"]["payload"])?)?)?;
    let push = async |number: usize| {
        let repository = format!("app/{number}");
        let image = image.variant(&repository);
        client.push(&repository, "v1", &image, Way::Put).await?;
        if number < REVIEWED {
            key.sign(client, &repository, &image.digest).await?;
        }
        let summary = key.bundle(&image.digest, &text(&statement["predicateType"])?, &statement["predicate"])?;
        let summary = Bytes::from(summary.to_string());
        client.push_blob(SCANS, &summary, Way::Put).await?;
        let mut scan = scan.clone();
        scan["layers"][0] = descriptor(&text(&bundle["mediaType"])?, &summary);
        scan["subject"] = descriptor(OCI_MANIFEST, &image.manifest);
        let scan = Bytes::from(scan.to_string());
        client.put_manifest(SCANS, &sha256(&scan), OCI_MANIFEST, scan).await?.expect(&[201])?;
        anyhow::Ok(())
    };
    stream::iter(0..count).map(push).buffer_unordered(32).try_collect().await
}

async fn compare_reviews(cluster: &Cluster, key: &Key, image: &Image, count: usize) -> Result<()> {
    let scanned = format!("{POLICY}namespaces: [scanned]\n");
    let signed = scanned.replace("{deny: critical, fixable: true}", "[release]").replace("scanned", "signed");
    let settings = "{kind: settings, registry_names: [reg.example]}\n".to_owned();
    cluster.client().apply(&[settings, key.signer("release"), scanned, signed].join("---\n")).await?;
    let api_server = cluster.api_server()?;
    let mut sums = [Duration::ZERO; 2];
    for number in 0..count {
        let repository = format!("app/{number}");
        let pinned = format!("reg.example/{repository}:v1@{}", image.variant(&repository).digest);
        for (namespace, sum) in ["scanned", "signed"].into_iter().zip(&mut sums) {
            let review = pod(namespace, &[&pinned]);
            let began = Instant::now();
            let verdict = api_server.call(Hook::Validate, &review).await?;
            *sum += began.elapsed();
            ensure!(verdict.allowed, "{}", verdict.message);
        }
    }
    let [scanned, signed] = sums.map(|sum| sum / count as u32);
    println!(
        "on average, the first review of an image takes {scanned:.2?} with `scanned`, and {signed:.2?} with `signed`"
    );
    ensure!(scanned < 2 * signed, "scans are much slower than signatures");
    Ok(())
}

fn check_memory(process: &Process) -> Result<()> {
    let peak_mib = peak_rss_bytes(process.id())? >> 20;
    println!("the scanner has used at most {peak_mib} MiB");
    ensure!(peak_mib < 100, "that is too much memory");
    Ok(())
}
