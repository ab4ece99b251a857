//! The dates of first sight must outlast everything. Without them, an image with a later finding would be denied.

use std::fs;

use anyhow::{Result, ensure};
use chaos_tests::cluster::Cluster;
use chaos_tests::image::OCI_MANIFEST;
use chaos_tests::scanner::{OPENSSL, POLICY, Scanner, ZLIB};

use super::{NAMES, SCANS, admits, on_policy, push, scans_of, with_webhooks};
use crate::fixture::{command, push_small, succeeds};
use crate::second_site::{catch_up, follow};

/// Scans `v1` again. It must still be admitted.
async fn rescan(scanner: &Scanner, cluster: &Cluster) -> Result<()> {
    scanner.publish(&[OPENSSL, ZLIB])?;
    let _process = scanner.start(cluster).await?;
    scanner.logs("1 critical").await?;
    admits(cluster, "v1", ZLIB[0]).await
}

/// Lets `v1` pass, and then finds [`ZLIB`] in it.
async fn with_later_finding(cluster: &Cluster) -> Result<Scanner> {
    let client = cluster.client();
    let scanner = Scanner::new(&[OPENSSL], &[])?;
    let process = scanner.start(cluster).await?;
    let image = push(&client, "v1", &["zlib"]).await?;
    admits(cluster, "v1", "").await?;
    drop(process);
    let first = scans_of(&client, &image).await?.remove(0);
    let manifest = client.manifest(SCANS, &first).await?.body;
    rescan(&scanner, cluster).await?;

    // Retention only deletes the superseded scan, and pushing that again changes nothing.
    client.apply("{kind: retention, scans: [{repositories: '**', keep_newest: 1}]}").await?;
    client.post("/api/v1/retention/run").await?.expect(&[200])?;
    client.manifest(SCANS, &first).await?.expect(&[404])?;
    client.put_manifest(SCANS, &first, OCI_MANIFEST, manifest).await?.expect(&[201])?;
    admits(cluster, "v1", ZLIB[0]).await?;
    client.post("/api/v1/retention/run").await?.expect(&[200])?;
    ensure!(scans_of(&client, &image).await?.len() == 1);
    Ok(scanner)
}

#[test]
#[ignore = "needs test tools"]
fn they_survive_retention_a_prune_a_new_key_and_a_restore() -> Result<()> {
    on_policy(async |cluster, _| {
        let scanner = with_later_finding(cluster).await?;
        let file = cluster.folder().join("git.yaml");
        fs::write(&file, format!("{POLICY}---\n{NAMES}"))?;
        succeeds(cluster, &["apply", "-f", &file.to_string_lossy(), "--prune", "--source=git", "--yes"]).await?;
        fs::remove_file(scanner.path("key"))?;
        ensure!(scanner.init(cluster).await.is_err_and(|error| error.to_string().contains("retire-key")));
        succeeds(cluster, &["scanner", "retire-key"]).await?;
        scanner.init(cluster).await?;

        let archive = cluster.folder().join("archive").display().to_string();
        succeeds(cluster, &["export", "--everything", &archive]).await?;
        let restored = Cluster::start(with_webhooks()).await?;
        succeeds(&restored, &["import", "--everything", &archive]).await?;
        admits(&restored, "v1", ZLIB[0]).await?;
        rescan(&scanner, &restored).await
    })
}

#[test]
#[ignore = "slow"]
fn they_survive_a_switch_of_sites() -> Result<()> {
    on_policy(async |source, there| {
        let scanner = with_later_finding(source).await?;
        let follower = Cluster::start(with_webhooks()).await?;
        follower.client().apply(&format!("{POLICY}---\n{NAMES}")).await?;
        follow(&follower, source, "").await?;
        catch_up(&follower, there).await?;
        let (_, said) = command(&follower, &["follow", "check"]).await?;
        ensure!(said.contains("does not trust all of the primary's scanner keys"), "{said}");
        scanner.init(&follower).await?;
        admits(&follower, "v1", ZLIB[0]).await?;
        rescan(&scanner, &follower).await?;
        succeeds(&follower, &["follow", "take-over", "--yes"]).await?;
        rescan(&scanner, &follower).await
    })
}

#[test]
#[ignore = "slow"]
fn they_survive_when_a_site_begins_to_follow() -> Result<()> {
    on_policy(async |follower, _| {
        let scanner = with_later_finding(follower).await?;
        let source = Cluster::start(with_webhooks()).await?;
        push_small(&source, "other/app", "v1").await?;
        follow(follower, &source, &format!("repositories: [other/**, {SCANS}]")).await?;
        catch_up(follower, &source.client()).await?;
        let said = succeeds(follower, &["follow", "resume", "--dry-run"]).await?;
        ensure!(said.contains("lacks 1 scan"), "{said}");
        rescan(&scanner, follower).await
    })
}
