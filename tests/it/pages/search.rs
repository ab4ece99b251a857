//! The search, and the list of vulnerabilities.

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::Options;
use chaos_tests::image::{Image, OCI_CONFIG, OCI_MANIFEST, sha256};
use chaos_tests::reports::{Finding, SCAN, Subject, scan};
use chaos_tests::signing::Key;
use chaos_tests::wait::until_ok;
use serde_json::json;

use super::{neighbour, page};
use crate::fixture::{SOON, add, on_cluster_with, push_small};

const OPENSSL: Finding<'_> = ["CVE-2026-1234", "CRITICAL", "libssl3", "3.5.1", "3.5.2"];

const COMMIT: &str = "2cab84f0d1e2a3b4c5d6e7f8091a2b3c4d5e6f70";

/// A page must have all of `wanted`. A text that begins with `!` must be absent.
pub(super) async fn shows(client: &Client, path: &str, wanted: &[&str]) -> Result<()> {
    // On a busy machine, a page may not wait long enough for the index.
    let text = until_ok(SOON, "the images are indexed", async || {
        let text = page(client, path, 200).await?;
        ensure!(!text.contains("not indexed"), "{text}");
        Ok(text)
    });
    let text = text.await?;
    for part in wanted {
        let is_right = part.strip_prefix('!').map_or(text.contains(part), |absent| !text.contains(absent));
        ensure!(is_right, "{part} at {path}: {text}");
    }
    Ok(())
}

#[test]
fn only_auditors_find_the_labels_of_a_blocked_image() -> Result<()> {
    on_cluster_with(Options { nodes: 1, auth: true, ..Options::default() }, async |cluster| {
        let token = add(cluster, &["robot", "add", "root", "--group", "admins"]).await?;
        let root = cluster.client().logged_in("root", &token);
        let token = add(cluster, &["robot", "add", "reader"]).await?;
        let reader = cluster.client().logged_in("reader", &token);
        root.apply("{kind: access, rules: [{who: ['robot:reader'], may: pull, repositories: ['pay/**']}]}").await?;
        let labels = json!({
            "org.opencontainers.image.description": "Charges cards",
            "org.opencontainers.image.revision": COMMIT,
        });
        let config = json!({"os": "linux", "architecture": "amd64", "config": {"Labels": labels}});
        let image = Image::of(config.to_string().into(), vec!["layer".into()]);
        root.push("pay/api", "v1", &image, Way::Put).await?;
        shows(&reader, "/ui/search?q=cards", &["Charges cards"]).await?;

        root.apply(&format!("{{kind: block, name: b, image: 'a:b', reason: CVE-1, digests: ['{}']}}", image.digest))
            .await?;
        for path in ["/", "/ui/search?q=cards", "/ui/repositories/pay/api", "/ui/repositories/pay/api?image=v1"] {
            shows(&root, path, &["Charges cards"]).await?;
            shows(&reader, path, &["!Charges cards"]).await?;
        }
        shows(&reader, &format!("/ui/search?q={COMMIT}"), &["!?image=v1"]).await
    })
}

#[test]
fn what_is_found_follows_new_scans_signers_and_deleted_tags() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let labels = json!({
            "org.opencontainers.image.description": "Charges <b>cards</b>",
            "org.opencontainers.image.revision": COMMIT,
        });
        let config = json!({"os": "linux", "architecture": "amd64", "config": {"Labels": labels}});
        let image = Image::of(config.to_string().into(), vec!["layer".into()]);
        for tag in ["v1.0.0", "sha-2cab84f"] {
            client.push("payments/api", tag, &image, Way::Put).await?;
        }
        let release = "/ui/repositories/payments/api?image=v1.0.0";
        let short = image.digest.get(7..19).context("digits")?;
        shows(&client, "/ui/search?q=cards+payments", &[release, "Charges &lt;b&gt;cards"]).await?;
        shows(&client, &format!("/ui/search?q={short}"), &[&format!("?image={}", image.digest)]).await?;
        shows(&client, &format!("/ui/search?q={COMMIT}"), &[release, "Its label", "Also sha-2cab84f"]).await?;

        let by_id = "/ui/search?q=cve-2026-1234";
        shows(&client, by_id, &["1 without a scan", "!Nothing found", "!libssl3"]).await?;
        shows(&client, "/ui/vulnerabilities", &["No scan is known", "!No findings", "Only images with a tag"]).await?;
        let key = Key::new()?;
        let subject = Subject { client: &client, repository: "payments/api", digest: &image.digest };
        subject.attest(&key, SCAN, &scan(&[OPENSSL], "", 1)).await?;
        shows(&client, by_id, &[release, "libssl3 3.5.1", "Unverified", "!without a scan"]).await?;
        client.apply(&key.signer("scanner")).await?;
        shows(&client, by_id, &["libssl3 3.5.1", "!Unverified", "!may be affected"]).await?;

        shows(&client, "/ui/vulnerabilities?path=payments&severity=high&search=SSL", &[release, "1 critical"]).await?;
        shows(&client, "/ui/vulnerabilities?path=pay", &["No images in this path"]).await?;
        shows(&client, "/ui/vulnerabilities?search=zlib", &["No known finding matches"]).await?;
        // Neither the beginning of an id nor the name of the repository selects a finding.
        for text in ["CVE-2026-12345", "CVE-2026-0123", "payments", "ssl@3.4"] {
            shows(&client, &format!("/ui/vulnerabilities?search={text}"), &["No known finding matches"]).await?;
        }
        for text in ["cve%E2%80%912026%E2%80%911234", "libssl3@3.5", "ssl+3.5"] {
            for page in ["/ui/vulnerabilities?search", "/ui/search?q"] {
                shows(&client, &format!("{page}={text}"), &[release]).await?;
            }
        }
        shows(&client, "/ui/search?q=CVE-2026", &["expected one id", "!Nothing found"]).await?;
        shows(&client, "/ui/vulnerabilities?tab=vulnerabilities", &["/ui/search?q=CVE-2026-1234", "3.5.2"]).await?;
        shows(&client, "/ui/vulnerabilities?tab=running", &["No Kubernetes cluster is connected"]).await?;

        // Neither of these changes the size of the repository.
        client.delete("/v2/payments/api/manifests/sha-2cab84f").await?.expect(&[202])?;
        client.push("payments/api", "v2.0.0", &image, Way::Put).await?;
        shows(&client, "/ui/search?q=2cab84f", &["?image=v2.0.0", "!sha-2cab84f"]).await
    })
}

#[test]
fn every_tagged_image_is_covered() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let key = Key::new()?;
        for tag in ["latest", "3.2.0-alpine", "1.0.0", "main"] {
            let (image, _) = push_small(cluster, "app", tag).await?;
            let subject = Subject { client: &client, repository: "app", digest: &image.digest };
            subject.attest(&key, SCAN, &scan(&[OPENSSL], "", 1)).await?;
        }
        let cache =
            client.manifest("app", "main").await?.text().replace(OCI_CONFIG, "application/vnd.buildkit.cacheconfig.v0");
        client.put_manifest("app", "buildcache", OCI_MANIFEST, cache.into()).await?.expect(&[201])?;
        for path in ["/ui/vulnerabilities", "/ui/search?q=CVE-2026-1234"] {
            shows(
                &client,
                path,
                &["?image=3.2.0-alpine", "?image=main", "?image=latest", "?image=1.0.0", "!buildcache"],
            )
            .await?;
        }
        Ok(())
    })
}

#[test]
fn every_result_can_be_reached_and_the_highest_version_comes_first() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let (first, _) = push_small(cluster, "app", "1.0.0").await?;
        for minor in 1..60 {
            let tag = format!("1.{minor}.0");
            client.put_manifest("app", &tag, OCI_MANIFEST, first.variant(&tag).manifest).await?.expect(&[201])?;
        }
        let layer = sha256(&first.blobs[1]);
        let mut second_pages = Vec::new();
        for (search, group) in [("1.", "tags"), (&layer[7..19], "layer"), ("CVE-2026-1234", "reports&unknown")] {
            let path = format!("/ui/search?q={search}&only={group}");
            shows(&client, &path, &["1 to 50 of 60", "?image=1.59.0", "!?image=1.9.0"]).await?;
            let next = neighbour(&page(&client, &path, 200).await?, "next")?;
            shows(&client, &next, &["51 to 60 of 60", "?image=1.9.0", "?image=1.0.0"]).await?;
            second_pages.push(next);
        }
        second_pages.push(neighbour(&page(&client, "/ui/vulnerabilities", 200).await?, "next")?);
        client.put_manifest("app", "1.60.0", OCI_MANIFEST, first.variant("1.60.0").manifest).await?.expect(&[201])?;
        for next in &second_pages {
            shows(&client, next, &["52 to 61 of 61", "?image=1.9.0", "!?image=1.10.0"]).await?;
        }
        shows(
            &client,
            "/ui/search?q=zlib",
            &["Nothing is known about the package zlib", "61 without an SBOM", "!Nothing found"],
        )
        .await
    })
}
