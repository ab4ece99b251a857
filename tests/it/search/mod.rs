//! The index of images: `flotilla search`, bases, and the limits of the index. `pages/search.rs` has the pages.

mod generated;

use std::fs;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Node, Options};
use chaos_tests::fixture::{on_own_cluster, report_running};
use chaos_tests::image::{Image, OCI_CONFIG, OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use chaos_tests::reports::{Finding, SBOM, SCAN, Subject, sbom, scan};
use chaos_tests::signing::Key;
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use crate::fixture::{SOON, add, block_on, command, on_cluster_with, want};
use crate::second_site::{follow, on_sites};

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
pub(crate) async fn says(cluster: &Cluster, line: &str, wanted: &[&str]) -> Result<bool> {
    until_ok(SOON, line, async || {
        let (is_done, said) = command(cluster, &Vec::from_iter(line.split(' '))).await?;
        let mut rest = said.as_str();
        for part in wanted {
            match part.strip_prefix('!') {
                Some(absent) => ensure!(!said.contains(absent), "{part}: {said}"),
                None => rest = rest.split_once(part).with_context(|| format!("{part}: {said}"))?.1,
            }
        }
        Ok(is_done)
    })
    .await
}

async fn push_scanned(client: &Client, name: &str, report: &Value) -> Result<Image> {
    let (repository, tag) = name.split_once(':').context("a tag")?;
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
        client.push("shop/named", "1", &image(&["debian 11.9", "named"]).annotated(named), Way::Post).await?;
        says(cluster, "inspect shop/named:1", &["library/debian:12", "according to an annotation", "moved on"]).await?;
        says(cluster, "search --base debian:12", &["shop/named:1", "3 of 5 images have"]).await?;
        client.push("shop/chained", "1", &image(&["debian 11.9", "named", "chained"]), Way::Post).await?;
        says(cluster, "search debian:12", &["shop/chained:1", "4 of 6 images have", "1 of them is known to run"])
            .await?;

        // Without the old base, nothing says where these layers come from.
        client.delete(&format!("/v2/library/debian/manifests/{}", old.digest)).await?.expect(&[202])?;
        let wanted = ["unknown", "shop/app:1.0.0", "base/java:21", "2 of 6 images could not be judged"];
        ensure!(!says(cluster, "search --base debian:12 --unknown", &wanted).await?);
        says(cluster, "running --base debian:12", &["shop/app:1.0.0", "may come from"]).await?;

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
fn a_known_first_layer_does_not_rule_out_a_lost_base_with_several_layers() -> Result<()> {
    on_cluster_with(one_node(), async |cluster| {
        let client = cluster.client();
        let old = image(&["debian 12.0"]);
        client.push("library/debian", "12.0", &old, Way::Post).await?;
        client.push("base/java", "21", &image(&["debian 12.1", "java 21.1"]), Way::Post).await?;
        client.push("library/debian", "12.1", &image(&["debian 12.1"]), Way::Post).await?;
        let on = |digest: &str| json!({"org.opencontainers.image.base.name": "reg.example/other:1", "org.opencontainers.image.base.digest": digest});
        let direct = image(&["debian 12.0", "tools", "direct"]).annotated(on(&old.digest));
        client.push("shop/direct", "1", &direct, Way::Post).await?;
        ensure!(says(cluster, "search --base base/java:21", &["0 of 4 images", "All others have"]).await?);

        // The earlier base/java:21 is gone, as after a restore.
        client.push("shop/app", "1", &image(&["debian 12.0", "java 21.0", "app"]), Way::Post).await?;
        let chained = image(&["debian 12.0", "java 21.0", "runtime", "chained"]).annotated(on(&sha256(b"runtime")));
        client.push("shop/chained", "1", &chained, Way::Post).await?;
        let wanted = ["shop/app:1", "may come from", "shop/chained:1", "may come from", "2 of 6 images could not"];
        ensure!(!says(cluster, "search --base base/java:21 --unknown", &wanted).await?);
        Ok(())
    })
}

#[test]
fn a_full_index_drops_the_largest_images_and_says_so() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::with_args(["--index-memory", "200KiB"]) }, async |cluster| {
        let client = cluster.client();
        client.apply(DOCUMENTS).await?;
        push_scanned(&client, "small:1", &scan(&[SPRING], "", 1)).await?;
        let huge = push_scanned(&client, "huge:1", &scan(&[], "", 1)).await?;
        let packages = (0..2000).map(|number| (format!("package-{number}"), "1.0".to_owned()));
        Subject { client: &client, repository: "huge", digest: &huge.digest }
            .attest(&Key::new()?, SBOM, &sbom(packages))
            .await?;
        let wanted = ["small:1", "spring-beans 5.3.17", "huge:1", "too large"];
        report_running(&client, "prod", &[running("huge:1", &huge.digest)]).await?;
        says(cluster, "search spring --unknown", &wanted).await?;

        let mut mediums = Vec::new();
        for number in 0..6 {
            let repository = format!("medium-{number}");
            let medium = push_scanned(&client, &format!("{repository}:1"), &scan(&[], "", 1)).await?;
            let packages = (0..300).map(|package| (format!("{number}-{package}"), "1.0".to_owned()));
            let subject = Subject { client: &client, repository: &repository, digest: &medium.digest };
            subject.attest(&Key::new()?, SBOM, &sbom(packages)).await?;
            mediums.push(running(&format!("{repository}:1"), &medium.digest));
        }
        says(cluster, "search spring --unknown", &["spring-beans 5.3.17", "medium-", "the index is full"]).await?;

        report_running(&client, "prod", &mediums).await?;
        ensure!(!says(cluster, "running --package spring", &["not indexed yet"]).await?, "it has given an all-clear");
        Ok(())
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

#[test]
fn a_match_names_its_platform_unless_all_have_it() -> Result<()> {
    on_cluster_with(one_node(), async |cluster| {
        let client = cluster.client();
        client.apply(DOCUMENTS).await?;
        let zlib = ["CVE-2026-2000", "LOW", "zlib", "1.3", ""];
        let mut entries = Vec::new();
        for (architecture, findings) in [("amd64", &[zlib][..]), ("arm64", &[zlib, SPRING])] {
            let image = Image::of(
                json!({"os": "linux", "architecture": architecture}).to_string().into(),
                vec![architecture.into()],
            );
            client.push("app", &image.digest, &image, Way::Post).await?;
            let subject = Subject { client: &client, repository: "app", digest: &image.digest };
            subject.attest(&Key::new()?, SCAN, &scan(findings, architecture, 1)).await?;
            let mut entry = descriptor(OCI_MANIFEST, &image.manifest);
            entry["platform"] = json!({"os": "linux", "architecture": architecture});
            entries.push(entry);
        }
        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries}).to_string();
        client.put_manifest("app", "1", OCI_INDEX, index.clone().into()).await?.expect(&[201])?;
        report_running(&client, "prod", &[running("app:1", &sha256(index.as_bytes()))]).await?;
        says(cluster, "search CVE-2022-22965", &["spring-beans 5.3.17 (linux/arm64)"]).await?;
        says(cluster, "search CVE-2026-2000", &["zlib 1.3", "!linux/"]).await?;
        says(cluster, "running --cve CVE-2022-22965", &["0 of 1 image has"]).await?;
        let findings = client.get("/api/v1/inspection?image=app:1&findings=").await?.json()["findings"].clone();
        ensure!(
            findings[0]["platforms"] == json!(["linux/arm64"]) && findings[1]["platforms"] == json!([]),
            "{findings}"
        );
        let page = client.get("/ui/repositories/app?image=1&findings=spring-beans+5.3.17").await?.text();
        ensure!(page.contains("Listed for <bdi>linux/arm64<") && !page.contains("zlib"), "{page}");

        // The digest of a platform means only that one as a base.
        client.push("shop/on-amd64", "1", &image(&["amd64", "more"]), Way::Post).await?;
        client.push("shop/on-arm64", "1", &image(&["arm64", "more"]), Way::Post).await?;
        let search = format!("search --base app@{}", entries[1]["digest"].as_str().context("a digest")?);
        says(cluster, &search, &["!shop/on-amd64", "shop/on-arm64", "1 of 3 images has"]).await?;

        // A base outside the path counts as soon as it has been pushed.
        client.push("bases/late", "1", &image(&["amd64"]), Way::Post).await?;
        let found = client.get("/api/v1/search?base=bases/late:1&path=shop").await?.json();
        let is_found = found["affected"][0]["image"] == "shop/on-amd64:1";
        ensure!(is_found || found["gaps"]["not_indexed"] == 2, "{found}");
        Ok(())
    })
}

#[test]
fn whatever_runs_is_counted_and_a_base_needs_no_tag() -> Result<()> {
    on_cluster_with(one_node(), async |cluster| {
        let client = cluster.client();
        client.apply(DOCUMENTS).await?;
        let base = image(&["ubuntu"]);
        client.push("ubuntu", &base.digest, &base, Way::Post).await?;
        client.push("app", "1", &image(&["ubuntu", "app"]), Way::Post).await?;
        says(cluster, "search --base ubuntu", &["app:1", "1 of 1 image has"]).await?;

        let wasm = client.manifest("app", "1").await?.text().replace(OCI_CONFIG, "application/vnd.wasm.config.v0+json");
        client.put_manifest("app", "wasm", OCI_MANIFEST, wasm.clone().into()).await?.expect(&[201])?;
        report_running(&client, "prod", &[running("app:wasm", &sha256(wasm.as_bytes()))]).await?;
        says(cluster, "running --cve CVE-2026-1234", &["app:wasm", "1 of 1 image could not be judged"]).await.map(drop)
    })
}

#[test]
#[ignore = "slow"]
fn a_node_without_a_quorum_gives_no_all_clear() -> Result<()> {
    on_cluster_with(Options::default(), async |cluster| {
        push_scanned(&cluster.client(), "app:1", &scan(&[], "", 1)).await?;
        ensure!(says(cluster, "search CVE-2026-1234", &["0 of 1 image has"]).await?);
        cluster.node(1).kill();
        cluster.node(2).kill();
        let asked = cluster.client().only(0).with_timeout(SOON);
        let answer = asked.get("/api/v1/search?cve=CVE-2026-1234").await?.expect(&[200])?.json();
        ensure!(answer["warnings"].to_string().contains("no quorum"), "{answer}");
        Ok(())
    })
}

#[test]
fn a_replica_that_cannot_reach_its_primary_gives_no_all_clear() -> Result<()> {
    on_sites(async |primary, replica| {
        push_scanned(&primary.client(), "app:1", &scan(&[], "", 1)).await?;
        follow(replica, primary, "").await?;
        says(replica, "search CVE-2026-1234", &["0 of 1 image has", "!behind"]).await?;
        primary.nodes().iter().for_each(Node::kill);
        ensure!(!says(replica, "search CVE-2026-1234", &["this site is behind its primary"]).await?);
        Ok(())
    })
}

#[test]
fn a_registry_that_is_being_restored_gives_no_all_clear() -> Result<()> {
    block_on(on_own_cluster(one_node(), async |cluster| {
        let client = cluster.client();
        push_scanned(&client, "app:1", &scan(&[], "", 1)).await?;
        ensure!(says(cluster, "search CVE-2026-1234", &["0 of 1 image has"]).await?);
        let backup = json!({"branch": "x", "revision": 1});
        let start =
            json!({"backup": backup, "made_ms": 1, "key": sha256(b"key"), "is_forced": true, "is_rehearsal": false});
        want(&client, Method::POST, "/api/v1/restore", &[], start.to_string(), &[200]).await?;
        ensure!(!says(cluster, "search CVE-2026-1234", &["this registry is being restored"]).await?);
        Ok(())
    }))
}

#[test]
fn a_report_in_the_repository_of_a_signer_only_counts_for_those_who_may_read_it() -> Result<()> {
    on_cluster_with(Options { auth: true, ..one_node() }, async |cluster| {
        let root =
            cluster.client().logged_in("root", &add(cluster, &["robot", "add", "root", "--group", "admins"]).await?);
        let reader = format!("--user=reader:{}", add(cluster, &["robot", "add", "reader"]).await?);
        let secret = format!("--secret-file={}", cluster.secret_file().display());
        let key = Key::new()?;
        let rules = "{kind: access, rules: [{who: ['robot:reader'], may: pull, repositories: [app]}]}";
        root.apply(&format!("{rules}\n---\n{}repository: scans", key.signer("ci"))).await?;
        let app = image(&["app"]);
        root.push("app", "1", &app, Way::Post).await?;
        says(cluster, &format!("search spring {secret}"), &["1 without an SBOM"]).await?;
        let subject = Subject { client: &root, repository: "scans", digest: &app.digest };
        let attached = subject.attest(&key, SCAN, &scan(&[SPRING], "", 1)).await?;
        says(cluster, &format!("search CVE-2022-22965 {secret}"), &["app:1", "by ci"]).await?;
        says(cluster, &format!("search CVE-2022-22965 {reader}"), &["1 without a scan", "!spring"]).await?;
        root.delete(&format!("/v2/scans/manifests/{attached}")).await?.expect(&[202])?;
        says(cluster, &format!("search CVE-2022-22965 {secret}"), &["1 without a scan", "!spring"]).await.map(drop)
    })
}
