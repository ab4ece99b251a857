//! Measures pages and searches with large and many reports, under a real API server of Kubernetes.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::json;

use crate::client::{Client, Method, Way};
use crate::cluster::{Cluster, Options};
use crate::image::Image;
use crate::kubernetes::Kubernetes;
use crate::reports::{SBOM, SCAN, Subject, sbom, scan};
use crate::signing::Key;
use crate::tools;

/// How long a repeated request may take, and how much memory a node may use, in bytes.
const REPEATED_WITHIN: Duration = Duration::from_secs(2);
const MEMORY_MAX: u64 = 400 << 20;

/// A search waits 40 seconds for the index. A slow machine may need longer to read all reports once.
const SEARCHES_MAX: usize = 2;

/// The size of the reports of each image.
const FINDINGS: usize = 200;
const PACKAGES: usize = 300;

/// Attaches a signed scan and SBOM to each of many images that run, and a large SBOM and a year of scans to one.
///
/// # Errors
/// An answer is wrong, a repeated request is slow, or the node uses too much memory.
pub async fn reports(images: usize) -> Result<()> {
    let programs = tools::find(["etcd", "kube-apiserver", "kubectl"])?;
    let kubernetes = Kubernetes::start(programs).await?;
    let options = Options::with_args(["--kubeconfig", &kubernetes.kubeconfig().display().to_string()]);
    let cluster = Cluster::start(options).await?;
    let result = measure(&cluster, &kubernetes, images).await;
    cluster.judged(result)
}

async fn measure(cluster: &Cluster, kubernetes: &Kubernetes, images: usize) -> Result<()> {
    let client = cluster.client().with_timeout(Duration::from_secs(90));
    let key = Key::new()?;
    client.apply(&format!("kind: settings\nregistry_names: [reg.example]\n---\n{}", key.signer("scanner"))).await?;
    let added = stream::iter(0..images).map(|number| add_image(&client, kubernetes, &key, number));
    added.buffer_unordered(4).try_collect::<()>().await?;
    let large = push(&client, "large").await?;
    let daily = push(&client, "daily").await?;
    let document = sbom(packages("large", 25_000));
    println!("the large SBOM has {} MB", document.to_string().len() / 1_000_000);
    Subject { client: &client, repository: "large", digest: &large }.attest(&key, SBOM, &document).await?;
    for days in (0..365).rev() {
        let subject = Subject { client: &client, repository: "daily", digest: &daily };
        subject.attest(&key, SCAN, &findings(&format!("day-{days}"), 24 * days)).await?;
    }
    let node = cluster.node(0);
    let affected = images.div_ceil(10);
    let asked = client.only(0);
    for (path, wanted) in [
        ("/ui/repositories/large?image=v1", "25000 packages".to_owned()),
        ("/ui/repositories/large?image=v1&packages=large-24999", "<bdi>large-24999<".to_owned()),
        ("/ui/repositories/daily?image=v1", "day-0".to_owned()),
        ("/ui/repositories/daily", format!("{FINDINGS} high")),
        ("/ui/running?search=CVE-2026-1000", format!("{images} of {images} images have")),
        ("/ui/running?search=CVE-2026-9999", format!(">0 of {images} images have")),
        ("/ui/running?search=group-0-17@1.0", format!("{affected} of {images} images have")),
    ] {
        let first = time_until_shown(&asked, path, &wanted, SEARCHES_MAX).await?;
        let second = time_until_shown(&asked, path, &wanted, 1).await?;
        let third = time_until_shown(&asked, path, &wanted, 1).await?;
        println!("{path}: first {first:.2?}, then {second:.2?} and {third:.2?}");
        ensure!(third < REPEATED_WITHIN, "{path} is slow");
    }
    let peak_bytes = node.peak_rss_bytes()?;
    println!("the node has used at most {} MiB", peak_bytes >> 20);
    ensure!(peak_bytes < MEMORY_MAX, "that is too much");
    Ok(())
}

/// How long it takes until a page shows the wanted text. It is only asked for again if it admits that images are unknown.
async fn time_until_shown(client: &Client, path: &str, wanted: &str, requests_max: usize) -> Result<Duration> {
    let began = Instant::now();
    let mut requests = 0;
    loop {
        let page = client.get(path).await?.expect(&[200])?.text();
        requests += 1;
        if page.contains(wanted) {
            return Ok(began.elapsed());
        }
        let is_cut_short = page.contains("not indexed yet");
        ensure!(is_cut_short && requests < requests_max, "{path} lacks {wanted:?}: {page:.3000}");
        println!("{path}: cut short after {:.2?}", began.elapsed());
    }
}

async fn push(client: &Client, repository: &str) -> Result<String> {
    let config = json!({"os": "linux", "architecture": "amd64", "author": repository}).to_string();
    let image = Image::of(config.into(), vec![Bytes::from(repository.to_owned())]);
    client.push(repository, "v1", &image, Way::Post).await?;
    Ok(image.digest)
}

fn packages(prefix: &str, count: usize) -> impl Iterator<Item = (String, String)> {
    (0..count).map(move |number| (format!("{prefix}-{number}"), "1.0.0".to_owned()))
}

fn findings(package: &str, hours_ago: u64) -> serde_json::Value {
    let ids = Vec::from_iter((0..FINDINGS).map(|number| format!("CVE-2026-{}", 1000 + number)));
    scan(&Vec::from_iter(ids.iter().map(|id| [id, "HIGH", package, "1.0.0", "1.0.1"])), "", hours_ago)
}

async fn add_image(client: &Client, kubernetes: &Kubernetes, key: &Key, number: usize) -> Result<()> {
    let repository = format!("team/app-{number}");
    let digest = push(client, &repository).await?;
    let subject = Subject { client, repository: &repository, digest: &digest };
    subject.attest(key, SCAN, &findings(&repository, 1)).await?;
    subject.attest(key, SBOM, &sbom(packages(&format!("group-{}", number % 10), PACKAGES))).await?;
    let container = json!({"name": "main", "image": format!("reg.example/{repository}:v1")});
    let pod = json!({"metadata": {"name": format!("app-{number}")}, "spec": {"containers": [container]}});
    let path = "/api/v1/namespaces/default/pods";
    let headers = [("content-type", "application/json")];
    kubernetes.client().send(Method::POST, path, &headers, pod.to_string().into()).await?.expect(&[201])?;
    Ok(())
}
