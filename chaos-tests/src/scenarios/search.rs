//! Measures the index of images on one node.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::index::sample;
use serde_json::{Value, json};

use super::median;
use crate::client::{Client, Way};
use crate::cluster::{Cluster, Options};
use crate::fixture::{SOON, on_own_cluster, report_running};
use crate::image::Image;
use crate::reports::{SCAN, Subject, scan};
use crate::signing::Key;
use crate::wait::until_ok;

/// Each image has the packages and the findings of one of the bases, and draws the others from a pool.
const BASES: usize = 20;
const BASE_PACKAGES: usize = 200;
const OWN_PACKAGES: usize = 300;
const BASE_FINDINGS: usize = 200;
const OWN_FINDINGS: usize = 100;
const POOL: usize = 100_000;

const TAGS_PER_REPOSITORY: usize = 10;

/// One in so many images runs.
const RUNNING_EVERY: usize = 10;

const MEMORY_MAX: u64 = 512 << 20;
const BUILT_WITHIN: Duration = Duration::from_mins(30);

/// Pulls are measured in this many rounds, each once with and once without a build of the index.
const PULL_ROUNDS: usize = 3;
const PULL_TIME: Duration = Duration::from_secs(3);
const PULLERS: usize = 8;

/// Pushes and scans this many images, and times searches.
///
/// # Errors
/// An answer is wrong or incomplete, or the node uses too much memory.
pub async fn search(images: usize) -> Result<()> {
    ensure!(images >= BASES, "the scenario needs {BASES} images");
    on_own_cluster(Options { nodes: 1, ..Options::default() }, async |cluster| measure(cluster, images).await).await
}

async fn measure(cluster: &Cluster, images: usize) -> Result<()> {
    let client = cluster.client().with_timeout(Duration::from_secs(90));
    let node = cluster.node(0);
    let key = Key::new()?;
    let documents =
        "kind: settings\nregistry_names: [reg.example]\n---\nkind: cluster\nname: prod\nreport_every: 15m\n";
    client.apply(&format!("{documents}---\n{}", key.signer("scanner"))).await?;
    for base in 0..BASES {
        let image = image_of(base, None);
        client.push("base/os", &base.to_string(), &image, Way::Post).await?;
        Subject { client: &client, repository: "base/os", digest: &image.digest }
            .attest(&key, SCAN, &report(base, None))
            .await?;
    }
    let added = stream::iter(0..images).map(|number| add_image(&client, &key, number)).buffered(4);
    let entries: Vec<Value> = added.try_collect().await?;
    report_running(&client, "prod", &Vec::from_iter(entries.iter().step_by(RUNNING_EVERY).cloned())).await?;
    wait_until_built(&client).await?;
    println!(
        "{images} images, each with {} packages and {} findings",
        BASE_PACKAGES + OWN_PACKAGES,
        BASE_FINDINGS + OWN_FINDINGS
    );

    let on_base = images.div_ceil(BASES);
    let questions = [
        ("cve=CVE-2020-10000", on_base + 1),
        ("package=base-0-package-7@1.0", on_base + 1),
        ("base=base/os:0", on_base),
    ];
    let mut peak_bytes = 0;
    for (question, affected) in questions {
        let mut times = Vec::new();
        for _ in 0..5 {
            times.push(time_answer(&client, question, affected).await?);
        }
        peak_bytes = peak_bytes.max(restart(cluster, true).await?);
        let first = time_answer(&client, question, affected).await?;
        println!("{question}: {affected} images in {:.1?}, and in {first:.1?} right after a restart", median(&times));
    }
    time_answer(&client, "cve=CVE-2026-9999", 0).await?;
    for path in ["/ui/search?q=base-0-package-7", "/ui/vulnerabilities", "/ui/vulnerabilities?tab=vulnerabilities"]
        .into_iter()
        .chain([
            "/api/v1/search?severity=high",
            "/ui/repositories/base/os?image=0",
            "/ui/repositories/team/app-0?image=1.0.0",
        ])
    {
        println!("{path}: {:.1?}", client.get(path).await?.expect(&[200])?.took);
    }

    let began = Instant::now();
    let subject =
        Subject { client: &client, repository: "team/app-0", digest: entries[0]["digest"].as_str().context("digest")? };
    subject.attest(&key, SCAN, &scan(&[["CVE-2026-9999", "HIGH", "new", "1.0", ""]], "", 0)).await?;
    until_ok(SOON, "the new scan is found", async || time_answer(&client, "cve=CVE-2026-9999", 1).await).await?;
    println!("a new scan is found after {:.1?}", began.elapsed());

    let index_bytes = cluster.metric(node, "flotilla_index_memory_bytes").await?;
    peak_bytes = peak_bytes.max(measure_builds(cluster, &client).await?);
    let file_bytes = fs::metadata(node.data_dir.join("image-index"))?.len();
    println!(
        "the index takes {:.1} MiB of memory, and its file {} KiB",
        index_bytes / f64::from(1 << 20),
        file_bytes >> 10
    );
    println!("the node has used at most {} MiB", peak_bytes >> 20);
    ensure!(peak_bytes < MEMORY_MAX, "that is too much");
    Ok(())
}

/// Builds the index anew, with and without pulls. Returns the most memory that the node has used, in bytes.
async fn measure_builds(cluster: &Cluster, client: &Client) -> Result<u64> {
    let mut peak_bytes = 0;
    for _ in 0..PULL_ROUNDS {
        peak_bytes = peak_bytes.max(restart(cluster, false).await?);
        let building = pulls_per_second(client).await?;
        let began = Instant::now();
        ensure!(not_indexed(client).await? > 0, "the index was complete before the pulls ended");
        wait_until_built(client).await?;
        let rest = began.elapsed();
        let idle = pulls_per_second(client).await?;
        println!(
            "pulls per second: {building:.0} during a build, and {idle:.0} after it; the rest of the build took {rest:.1?}"
        );
    }
    Ok(peak_bytes.max(restart(cluster, true).await?))
}

/// Returns the most memory that the node had used, in bytes.
async fn restart(cluster: &Cluster, keeps_index: bool) -> Result<u64> {
    let node = cluster.node(0);
    let peak_bytes = node.peak_rss_bytes()?;
    node.stop().await?;
    if !keeps_index {
        fs::remove_file(node.data_dir.join("image-index"))?;
    }
    node.restart()?;
    cluster.wait_ready(3 * SOON).await?;
    Ok(peak_bytes)
}

async fn pulls_per_second(client: &Client) -> Result<f64> {
    let began = Instant::now();
    let puller = async || {
        let mut pulls: u32 = 0;
        while began.elapsed() < PULL_TIME {
            client.manifest("base/os", "0").await?.expect(&[200])?;
            pulls += 1;
        }
        anyhow::Ok(pulls)
    };
    let pulls: u32 = future::try_join_all((0..PULLERS).map(|_| puller())).await?.into_iter().sum();
    Ok(f64::from(pulls) / began.elapsed().as_secs_f64())
}

async fn not_indexed(client: &Client) -> Result<u64> {
    let answer = client.get("/api/v1/search?base=nothing").await?.expect(&[200])?.json();
    answer["gaps"]["not_indexed"].as_u64().context("no count")
}

async fn wait_until_built(client: &Client) -> Result<()> {
    let began = Instant::now();
    while not_indexed(client).await? > 0 {
        ensure!(began.elapsed() < BUILT_WITHIN, "the index is never complete");
        // Each search takes processor time from the build.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

/// Checks that an answer is complete, and lists this many images.
async fn time_answer(client: &Client, question: &str, affected: usize) -> Result<Duration> {
    let reply = client.get(&format!("/api/v1/search?{question}")).await?.expect(&[200])?;
    let answer = reply.json();
    let listed = answer["affected"].as_array().context("no list")?.len();
    let is_complete = answer["omitted"]["unknown"] == 0 && answer["warnings"] == json!([]);
    ensure!(listed == affected && is_complete, "{question}: {listed} images, not {affected}, and {}", answer["gaps"]);
    Ok(reply.took)
}

/// A base, or the image with a number that is built on it.
fn image_of(base: usize, number: Option<usize>) -> Image {
    let config = json!({"os": "linux", "architecture": "amd64", "author": format!("{base} {number:?}")});
    let own = number.map(|number| format!("application {number}"));
    Image::of(config.to_string().into(), [format!("base {base}")].into_iter().chain(own).map(Bytes::from).collect())
}

/// Trivy's report about [`image_of`] the same numbers.
fn report(base: usize, number: Option<usize>) -> Value {
    let mut packages = Vec::from_iter(
        (0..BASE_PACKAGES).map(|package| (format!("base-{base}-package-{package}"), "1.0.0".to_owned())),
    );
    let mut ids = Vec::from_iter(
        (0..BASE_FINDINGS).map(|finding| format!("CVE-2020-{}", 10_000 + base * BASE_FINDINGS + finding)),
    );
    if let Some(number) = number {
        let drawn = sample(&mut StdRng::seed_from_u64(number as u64), POOL, OWN_PACKAGES).into_vec();
        packages
            .extend(drawn.iter().map(|it| (format!("org.example:library-{}", it / 10), format!("2.{}.0", it % 10))));
        ids.extend(drawn.iter().take(OWN_FINDINGS).map(|it| format!("CVE-2025-{}", 10_000 + it / 5)));
    }
    let severities = ["CRITICAL", "HIGH", "MEDIUM", "LOW"];
    let findings = ids.iter().zip(&packages).map(|(id, (name, version))| {
        let severity = severities[usize::from(id.as_bytes()[id.len() - 1]) % severities.len()];
        json!({"VulnerabilityID": id, "Severity": severity, "PkgName": name, "InstalledVersion": version, "FixedVersion": "3.0.0"})
    });
    let mut report = scan(&[], "", 1);
    let result = &mut report["scanner"]["result"]["Results"][0];
    result["Vulnerabilities"] = findings.collect();
    result["Packages"] = packages.iter().map(|(name, version)| json!({"Name": name, "Version": version})).collect();
    report
}

/// Pushes an image with its scan. Returns its entry for a report of what runs.
async fn add_image(client: &Client, key: &Key, number: usize) -> Result<Value> {
    let repository = format!("team/app-{}", number / TAGS_PER_REPOSITORY);
    let tag = format!("1.{}.0", number % TAGS_PER_REPOSITORY);
    let image = image_of(number % BASES, Some(number));
    client.push(&repository, &tag, &image, Way::Post).await?;
    let subject = Subject { client, repository: &repository, digest: &image.digest };
    subject.attest(key, SCAN, &report(number % BASES, Some(number))).await?;
    Ok(json!({"image": format!("reg.example/{repository}:{tag}"), "namespace": "shop", "digest": image.digest}))
}
