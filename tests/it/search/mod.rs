//! The index of images: `flotilla search`, bases, and the limits of the index. `pages/search.rs` has the pages.

mod generated;

use std::fs;

use anyhow::{Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::fixture::{on_own_cluster, report_running};
use chaos_tests::image::{Image, sha256};
use chaos_tests::reports::{Finding, SBOM, SCAN, Subject, sbom, scan};
use chaos_tests::signing::Key;
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use crate::fixture::{SOON, block_on, command, on_cluster_with};

const SPRING: Finding<'_> = ["CVE-2022-22965", "CRITICAL", "spring-beans", "5.3.17", "5.3.18"];

const DOCUMENTS: &str =
    "kind: settings\nregistry_names: [reg.example]\n---\nkind: cluster\nname: prod\nreport_every: 15m\n";

fn one_node() -> Options {
    Options { nodes: 1, ..Options::default() }
}

fn image(layers: &[&str]) -> Image {
    let config = json!({"os": "linux", "architecture": "amd64", "author": layers.join(" ")});
    Image::of(config.to_string().into(), layers.iter().map(|layer| Bytes::from(layer.to_string())).collect())
}

fn running(name: &str, digest: &str) -> Value {
    json!({"image": format!("reg.example/{name}"), "namespace": "shop", "digest": digest})
}

/// Waits until a command prints all of `wanted`, in this order. A text that begins with `!` must be absent. Returns whether the
/// command has succeeded.
async fn says(cluster: &Cluster, line: &str, wanted: &[&str]) -> Result<bool> {
    until_ok(SOON, line, async || {
        let (is_done, said) = command(cluster, &Vec::from_iter(line.split(' '))).await?;
        let mut rest = said.as_str();
        for part in wanted {
            match part.strip_prefix('!') {
                Some(absent) => ensure!(!said.contains(absent), "{part}: {said}"),
                None => rest = rest.split_once(part).ok_or_else(|| anyhow::anyhow!("{part}: {said}"))?.1,
            }
        }
        Ok(is_done)
    })
    .await
}

async fn push_scanned(client: &Client, name: &str, report: &Value) -> Result<Image> {
    let (repository, tag) = name.split_once(':').unwrap();
    let image = image(&[name]);
    client.push(repository, tag, &image, Way::Post).await?;
    Subject { client, repository, digest: &image.digest }.attest(&Key::new()?, SCAN, report).await?;
    Ok(image)
}

#[test]
fn what_runs_comes_first_and_an_answer_with_gaps_is_no_all_clear() -> Result<()> {
    on_cluster_with(one_node(), async |cluster| {
        let client = cluster.client();
        client.apply(DOCUMENTS).await?;
        push_scanned(&client, "a/older:1.0.0", &scan(&[SPRING], "", 1)).await?;
        push_scanned(&client, "a/older:1.1.0", &scan(&[], "", 1)).await?;
        let moved = push_scanned(&client, "shop/api:main", &scan(&[SPRING], "", 1)).await?;
        client.push("shop/api", "main", &image(&["newer"]), Way::Post).await?;
        push_scanned(&client, "shop/stale:1", &scan(&[], "", 8 * 24)).await?;
        report_running(&client, "prod", &[running("shop/api:main", &moved.digest)]).await?;

        let wanted =
            ["reg.example/shop/api:main", "spring-beans 5.3.17", "prod", "a/older:1.0.0", "2 of 5 images have"];
        for question in ["CVE-2022-22965", "spring-beans@5.3", "--severity high"] {
            ensure!(!says(cluster, &format!("search {question}"), &wanted).await?, "some images were not judged");
        }
        let gaps =
            ["shop/stale:1", "outdated", "No image is known to have", "1 without a scan, 1 with an outdated scan"];
        says(cluster, "search CVE-2026-9999 --unknown", &gaps).await?;
        ensure!(
            says(cluster, "search CVE-2026-9999 --path a", &["0 of 2 images have", "All others have a scan"]).await?
        );
        says(cluster, "running --cve CVE-2022-22965", &["1 of 2 images has", "!a/older"]).await?;
        let layer = sha256(b"a/older:1.1.0");
        says(cluster, &format!("search --layer {}", &layer[7..19]), &["a/older:1.1.0", "1 of 5 images has"])
            .await
            .map(drop)
    })
}

#[test]
fn an_image_names_its_base_and_an_old_base_lists_what_is_built_on_it() -> Result<()> {
    on_cluster_with(one_node(), async |cluster| {
        let client = cluster.client();
        client.apply(DOCUMENTS).await?;
        let old = image(&["debian 12.0"]);
        let app = image(&["debian 12.0", "java", "app"]);
        client.push("library/debian", "12", &old, Way::Post).await?;
        client.push("base/java", "21", &image(&["debian 12.0", "java"]), Way::Post).await?;
        client.push("shop/app", "1.0.0", &app, Way::Post).await?;
        client.push("shop/static", "1", &image(&["static"]), Way::Post).await?;
        report_running(&client, "prod", &[running("shop/app:1.0.0", &app.digest)]).await?;
        says(cluster, "inspect shop/app:1.0.0", &["Base", "base/java:21@sha256:", "!moved"]).await?;
        says(cluster, "inspect shop/static:1", &["Base", "unknown: no annotation names one"]).await?;

        client.push("library/debian", "12", &image(&["debian 12.1"]), Way::Post).await?;
        says(cluster, "inspect base/java:21", &["library/debian:12@sha256:", "the tag 12 has moved on since"]).await?;
        let derived = ["reg.example/shop/app:1.0.0", "moved on", "prod", "base/java:21", "!static"];
        says(cluster, &format!("inspect library/debian@{}", old.digest), &derived).await?;
        ensure!(says(cluster, "search --base docker.io/library/debian:12", &derived).await?);
        let page = client.get("/ui/search?q=debian:12").await?.text();
        ensure!(page.contains("2 of 4 images have the base debian:12"), "{page}");

        // The base of this one was never here.
        let named = json!({
            "org.opencontainers.image.base.name": "reg.example/library/debian:12",
            "org.opencontainers.image.base.digest": sha256(b"debian 11.9"),
        });
        client.push("shop/named", "1", &image(&["other"]).annotated(named), Way::Post).await?;
        says(cluster, "inspect shop/named:1", &["library/debian:12", "according to an annotation", "moved on"]).await?;
        says(cluster, "search --base debian:12", &["shop/named:1", "3 of 5 images have"]).await?;
        ensure!(
            !says(cluster, "search --base alpine:3", &["No image is known", "4 of 5 images could not be judged"])
                .await?
        );

        // Docker compresses the layers of a base anew.
        for (name, layers, ids) in
            [("base/zstd", vec!["zstd"], vec!["a"]), ("shop/gzip", vec!["gzip", "b"], vec!["a", "b"])]
        {
            let config = json!({"rootfs": {"diff_ids": Vec::from_iter(ids.iter().map(|id| sha256(id.as_bytes())))}});
            let image = Image::of(config.to_string().into(), layers.into_iter().map(Bytes::from).collect());
            client.push(name, "1", &image, Way::Post).await?;
        }
        says(cluster, "inspect shop/gzip:1", &["Base", "base/zstd:1"]).await.map(drop)
    })
}

#[test]
fn a_full_index_drops_the_largest_image_and_says_so() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::with_args(["--index-memory", "200KiB"]) }, async |cluster| {
        let client = cluster.client();
        push_scanned(&client, "small:1", &scan(&[SPRING], "", 1)).await?;
        let huge = push_scanned(&client, "huge:1", &scan(&[], "", 1)).await?;
        let packages = (0..2000).map(|number| (format!("package-{number}"), "1.0".to_owned()));
        Subject { client: &client, repository: "huge", digest: &huge.digest }
            .attest(&Key::new()?, SBOM, &sbom(packages))
            .await?;
        let wanted = ["small:1", "spring-beans 5.3.17", "huge:1", "`index_memory`", "1 not indexed"];
        says(cluster, "search spring --unknown", &wanted).await.map(drop)
    })
}

#[test]
fn the_file_of_the_index_gives_way_on_a_full_disk() -> Result<()> {
    block_on(on_own_cluster(one_node(), async |cluster| {
        push_scanned(&cluster.client(), "app:1", &scan(&[SPRING], "", 1)).await?;
        says(cluster, "search spring", &["1 of 1 image has"]).await?;
        let file = cluster.node(0).data_dir.join("image-index");
        cluster.node(0).stop().await?;
        ensure!(fs::metadata(&file)?.len() > 0);

        cluster.node_mut(0).set_argument("--min-free", "1000TiB");
        cluster.node(0).restart()?;
        says(cluster, "search spring", &["1 of 1 image has"]).await?;
        cluster.node(0).stop().await?;
        ensure!(!file.exists());
        cluster.node(0).restart()?;
        says(cluster, "search spring", &["1 of 1 image has"]).await.map(drop)
    }))
}
