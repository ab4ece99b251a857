//! The jobs that read a whole archive, registry or audit log.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use chaos_tests::wait::until_ok;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use registry_client::{Method, Way};
use serde_json::json;

use super::copies::find;
use super::link::Links;
use super::shapes::{FOLDER, REQUESTS, Shape, image, layer};
use super::site::{Site, flotilla};
use super::timing::{OUTPUT, time_one};
use super::{MIB, Row};

/// The archive, in the folder of its registry.
const ARCHIVE: &str = "archive";

/// The size of the layers that are verified, in MiB.
const LAYER_MIB: usize = 32;

/// How many backups are kept.
const NIGHTS: usize = 7;

/// How many tags each image has, and over how many repositories the images are spread.
const TAGS_PER_IMAGE: usize = 10;
const REPOSITORIES: usize = 50;

/// The most changes in one transaction.
const CHANGES_MAX: usize = 500;

/// Verifies an archive with this many MiB of layers, which are in the page cache.
pub(super) async fn verify(size_mib: usize, with_others: bool) -> Result<Vec<Row>> {
    let site = Site::start().await?;
    let client = site.client();
    for number in 0..size_mib.div_ceil(LAYER_MIB) {
        let image = image(vec![layer(LAYER_MIB << 20)], "amd64");
        client.push(&format!("{FOLDER}/model"), &format!("v{number}"), &image, Way::Post).await?;
    }
    site.prepare(&["export", ARCHIVE]).await?;
    let mut commands = vec![("flotilla", flotilla(&["export", "verify", ARCHIVE])?)];
    if with_others {
        let mut openssl = Command::new(find("openssl")?);
        openssl.arg("sha256");
        for file in fs::read_dir(site.folder().join(ARCHIVE).join("blobs/sha256"))? {
            openssl.arg(file?.path());
        }
        commands.push(("openssl", openssl));
    }
    let mut rows = Vec::new();
    for (tool, command) in commands {
        let timing = time_one(command, site.folder(), &[], &Links::default()).await?;
        rows.push(Row { tool, timing, note: String::new() });
    }
    Ok(rows)
}

/// Backs up a registry with this many tags, which gets one new image each night. The last night prunes the first backup.
pub(super) async fn nightly(tags: usize) -> Result<Vec<Row>> {
    let site = Site::start().await?;
    let client = site.client();
    let base = layer(1000);
    let mut shape = Shape::default();
    let mut changes = Vec::new();
    for number in 0..tags / TAGS_PER_IMAGE {
        let name = format!("service-{}", number % REPOSITORIES);
        let image = image(vec![base.clone()], "amd64");
        for alias in 1..TAGS_PER_IMAGE {
            let tag = format!("build-{number}-stage-{alias}");
            changes.push(json!({"repository": format!("{FOLDER}/{name}"), "tag": tag, "digest": image.digest}));
        }
        shape.add(&name, &format!("build-{number}"), image);
    }
    shape.push(&client).await?;
    for changes in changes.chunks(CHANGES_MAX) {
        let body = json!({"changes": changes}).to_string().into();
        let headers = [("content-type", "application/json")];
        client.send(Method::POST, "/api/v1/transactions", &headers, body).await?.expect(&[200])?;
    }

    let keep = NIGHTS.to_string();
    let backup = ["export", "--everything", "--keep", &keep, ARCHIVE];
    for night in 0..NIGHTS {
        site.prepare(&backup).await?;
        let image = image(vec![layer(50_000)], "amd64");
        client.push(&format!("{FOLDER}/service-0"), &format!("night-{night}"), &image, Way::Post).await?;
    }
    let mut links = Links::default();
    let command = site.command(&links.open(site.url()).await?, &backup)?;
    let timing = time_one(command, site.folder(), &[site.pid()?], &links).await?;
    let read_mib = timing.read_bytes as f64 / MIB;
    let index_mib = fs::metadata(site.folder().join(ARCHIVE).join("index.json"))?.len() as f64 / MIB;
    let note = format!("read {read_mib:.1} MiB; each of the {NIGHTS} earlier indexes has {index_mib:.1} MiB");
    Ok(vec![Row { tool: "flotilla", timing, note }])
}

/// Exports an audit log with this many pulls.
pub(super) async fn audit(records: usize) -> Result<Vec<Row>> {
    let site = Site::start().await?;
    let client = site.client();
    let mut shape = Shape::default();
    for number in 0..REPOSITORIES {
        shape.add(&format!("service-{number}"), "live", image(vec![layer(1000)], "amd64"));
    }
    shape.push(&client).await?;
    let pulls = stream::iter(0..records).map(async |number| {
        client.manifest(&format!("{FOLDER}/service-{}", number % REPOSITORIES), "live").await?.expect(&[200]).map(drop)
    });
    pulls.buffer_unordered(REQUESTS).try_collect::<()>().await?;
    // Records of reads are written a moment later, in their order.
    client.manifest("last", "live").await?;
    until_ok(Duration::from_secs(60), "the last pull is recorded", async || {
        ensure!(client.get("/api/v1/audit?repository=last").await?.text().contains("/v2/last/"));
        Ok(())
    })
    .await?;

    let mut links = Links::default();
    let command = site.command(&links.open(site.url()).await?, &["audit", "--csv"])?;
    let timing = time_one(command, site.folder(), &[site.pid()?], &links).await?;
    let lines = fs::read_to_string(site.folder().join(OUTPUT))?.lines().count();
    ensure!(lines > records, "the CSV has only {lines} lines for {records} pulls");
    Ok(vec![Row { tool: "flotilla", timing, note: String::new() }])
}
