//! The scanner's keys at two sites: retirements travel with the accounts, and trust only comes from the primary.

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::Method;
use chaos_tests::cluster::Cluster;
use chaos_tests::image::sha256;
use chaos_tests::wait::until_ok;

use super::bad_days::pair;
use super::on_sites;
use super::retention::{on_former_sites, upgrade};
use super::teams::{document_when, status_says};
use crate::fixture::{SOON, command, succeeds, want};

/// Gives two sites the same key, and pairs them. `more` has further fields of their `follow` documents.
pub(super) async fn pair_with_scanner_key(primary: &Cluster, replica: &Cluster, more: &str) -> Result<()> {
    let key = primary.folder().join("key");
    for site in [primary, replica] {
        succeeds(site, &["scanner", "init", "--key-file", &key.to_string_lossy()]).await?;
    }
    pair(primary, replica, more).await
}

/// Waits until the document `scanner` has a field, and no key that can log in.
async fn retired_in(site: &Cluster, field: &str) -> Result<()> {
    until_ok(SOON, &format!("the key is in {field}"), async || {
        let keys = document_when(&site.client(), "scanner/default", 200).await?;
        ensure!(!keys.contains("login:") && keys.contains(field), "{keys}");
        Ok(())
    })
    .await
}

async fn status_lacks(site: &Cluster, text: &str) -> Result<()> {
    until_ok(SOON, &format!("the status does not say \"{text}\""), async || {
        let (_, said) = command(site, &["status"]).await?;
        ensure!(said.contains("revision") && !said.contains(text), "{said}");
        Ok(())
    })
    .await
}

/// Waits for a whole round of copying. The second block arrives in a later round than the first.
pub(super) async fn await_copying(from: &Cluster, to: &Cluster) -> Result<()> {
    for _ in 0..2 {
        let name = format!("b{}", rand::random::<u32>());
        let digest = sha256(name.as_bytes());
        let block = format!("{{kind: block, name: {name}, image: '{digest}', digests: ['{digest}'], reason: test}}");
        from.client().apply(&block).await?;
        document_when(&to.client(), &format!("block/{name}"), 200).await?;
    }
    Ok(())
}

/// Revokes all former keys, as `flotilla edit scanner` does if they are removed.
async fn revoke(site: &Cluster) -> Result<()> {
    let client = site.client();
    let read = client.get("/api/v1/documents/scanner/default").await?.expect(&[200])?;
    let revision = read.header("etag").context("a revision")?;
    want(&client, Method::PUT, "/api/v1/documents", &[("if-match", revision)], "kind: scanner", &[200]).await?;
    retired_in(site, "revoked:").await
}

#[test]
fn a_replica_that_copies_accounts_but_no_scans_retires_the_keys_that_the_primary_retires() -> Result<()> {
    on_sites(async |a, b| {
        pair_with_scanner_key(a, b, "repositories: [team/**]\naccounts: true").await?;
        succeeds(a, &["scanner", "retire-key"]).await?;
        retired_in(b, "former_keys:").await?;
        status_says(b, "its key was retired at another site").await?;
        revoke(a).await?;
        retired_in(b, "revoked:").await
    })
}

#[test]
fn without_accounts_no_site_retires_the_key_of_the_other() -> Result<()> {
    on_sites(async |a, b| {
        pair_with_scanner_key(a, b, "repositories: [team/**]").await?;
        succeeds(b, &["scanner", "retire-key"]).await?;
        await_copying(b, a).await?;
        ensure!(document_when(&a.client(), "scanner/default", 200).await?.contains("login:"));
        ensure!(command(b, &["follow", "check"]).await?.1.contains("that the replica has retired"));
        status_says(a, "still accepts a scanner key").await
    })
}

#[test]
fn each_site_can_have_its_own_key_and_only_the_replica_trusts_both() -> Result<()> {
    on_sites(async |a, b| {
        for site in [a, b] {
            succeeds(site, &["scanner", "init", "--key-file", &site.folder().join("key").to_string_lossy()]).await?;
        }
        pair(a, b, "accounts: true").await?;
        await_copying(b, a).await?;
        for (site, count) in [(a, 1), (b, 2)] {
            let keys = document_when(&site.client(), "scanner/default", 200).await?;
            ensure!(keys.contains("login:") && keys.matches("BEGIN PUBLIC KEY").count() == count, "{keys}");
        }
        succeeds(b, &["follow", "check"]).await.map(drop)
    })
}

#[test]
fn a_key_that_was_retired_just_before_a_take_over_ends_at_the_former_primary() -> Result<()> {
    on_sites(async |a, b| {
        pair_with_scanner_key(a, b, "accounts: true").await?;
        a.node(0).kill();
        succeeds(b, &["scanner", "retire-key"]).await?;
        succeeds(b, &["follow", "take-over", "--yes"]).await?;
        a.node(0).restart()?;
        a.wait_ready(SOON).await?;
        retired_in(a, "former_keys:").await
    })
}

#[test]
fn a_scanner_key_that_a_lost_primary_had_retired_is_retired_at_the_new_one() -> Result<()> {
    on_sites(async |a, b| {
        pair_with_scanner_key(a, b, "accounts: true").await?;
        a.node(0).kill();
        succeeds(b, &["follow", "take-over", "--yes"]).await?;
        b.node(0).kill();
        // The primary has not heard of the take-over.
        a.node(0).restart()?;
        a.wait_ready(SOON).await?;
        succeeds(a, &["scanner", "retire-key"]).await?;
        b.node(0).restart()?;
        retired_in(b, "former_keys:").await?;
        status_says(b, "its key was retired at another site").await?;

        succeeds(b, &["scanner", "retire-key"]).await?;
        status_lacks(b, "scanner_stopped").await
    })
}

#[test]
fn a_shared_key_that_the_replica_retires_is_retired_at_the_primary() -> Result<()> {
    on_sites(async |a, b| {
        pair_with_scanner_key(a, b, "accounts: true").await?;
        succeeds(b, &["scanner", "retire-key"]).await?;
        retired_in(a, "former_keys:").await
    })
}

#[test]
#[ignore = "needs an earlier release"]
fn a_switchover_between_the_upgrades_of_two_sites_retires_no_key() -> Result<()> {
    on_former_sites(async |a, b| {
        succeeds(a, &["scanner", "init", "--key-file", &a.folder().join("key").to_string_lossy()]).await?;
        pair(a, b, "accounts: true").await?;
        b.node(0).stop().await?;
        upgrade(b).await?;
        await_copying(a, b).await?;
        succeeds(a, &["follow", "hand-over"]).await?;
        await_copying(b, a).await?;
        ensure!(document_when(&a.client(), "scanner/default", 200).await?.contains("login:"));
        Ok(())
    })
}
