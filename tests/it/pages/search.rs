//! The search, and the list of vulnerabilities.

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::Options;
use chaos_tests::image::{Image, OCI_CONFIG, OCI_MANIFEST};
use chaos_tests::reports::{Finding, SCAN, Subject, scan};
use chaos_tests::signing::Key;
use serde_json::json;

use super::page;
use crate::fixture::{add, on_cluster_with, push_small};

const OPENSSL: Finding<'_> = ["CVE-2026-1234", "CRITICAL", "libssl3", "3.5.1", "3.5.2"];

const COMMIT: &str = "2cab84f0d1e2a3b4c5d6e7f8091a2b3c4d5e6f70";

/// A page must have all of `wanted`. A text that begins with `!` must be absent.
async fn shows(client: &Client, path: &str, wanted: &[&str]) -> Result<()> {
    let text = page(client, path, 200).await?;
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
        shows(&client, &format!("/ui/search?q={COMMIT}"), &[release, "Its label", "?image=sha-2cab84f"]).await?;

        let by_id = "/ui/search?q=cve-2026-1234";
        shows(&client, by_id, &["1 image has no scan.", "!Nothing found", "!libssl3"]).await?;
        shows(&client, "/ui/vulnerabilities", &["No scan is known", "!No findings"]).await?;
        let key = Key::new()?;
        let subject = Subject { client: &client, repository: "payments/api", digest: &image.digest };
        subject.attest(&key, SCAN, &scan(&[OPENSSL], "", 1)).await?;
        shows(&client, by_id, &[release, "libssl3 3.5.1", "Unverified", "!has no scan"]).await?;
        client.apply(&key.signer("scanner")).await?;
        shows(&client, by_id, &["libssl3 3.5.1", "!Unverified", "!may be affected"]).await?;

        shows(&client, "/ui/vulnerabilities?path=payments&severity=high&search=SSL", &[release, "1 critical"]).await?;
        shows(&client, "/ui/vulnerabilities?path=pay", &["No images in this path"]).await?;
        shows(&client, "/ui/vulnerabilities?search=zlib", &["No known finding matches"]).await?;
        shows(&client, "/ui/vulnerabilities?tab=vulnerabilities", &["/ui/search?q=CVE-2026-1234", "3.5.2"]).await?;
        shows(&client, "/ui/vulnerabilities?tab=running", &["No Kubernetes cluster is connected"]).await?;

        // Neither of these changes the size of the repository.
        client.delete("/v2/payments/api/manifests/sha-2cab84f").await?.expect(&[202])?;
        client.push("payments/api", "v2.0.0", &image, Way::Put).await?;
        shows(&client, "/ui/search?q=2cab84f", &["?image=v2.0.0", "!?image=sha-2cab84f"]).await
    })
}

#[test]
fn the_release_and_the_image_pushed_last_are_covered() -> Result<()> {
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
                &["?image=3.2.0-alpine", "?image=main", "?image=latest", "!?image=1.0.0", "!buildcache"],
            )
            .await?;
        }
        Ok(())
    })
}
