//! A scanner key that one site ends: the other site ends it, too, or warns.

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::Method;
use chaos_tests::cluster::Cluster;
use chaos_tests::wait::until_ok;

use super::bad_days::pair;
use super::teams::{document_when, status_says};
use super::{catch_up, follow, on_sites, status_when};
use crate::fixture::{SOON, command, succeeds, want};

const ACCEPTED_HERE: &str = "this site still accepts a scanner key";
const STILL_COUNTS: &str = "the scans of a former key still count here";

/// Gives two sites the same key, and pairs them. `more` has further fields of their `follow` documents.
pub(super) async fn pair_with_scanner_key(primary: &Cluster, replica: &Cluster, more: &str) -> Result<()> {
    let key = primary.folder().join("key");
    for site in [primary, replica] {
        succeeds(site, &["scanner", "init", "--key-file", &key.to_string_lossy()]).await?;
    }
    pair(primary, replica, more).await
}

/// Waits until the document `scanner` has a field, and no key that can log in.
async fn ended_in(site: &Cluster, field: &str) -> Result<()> {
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

/// Revokes all former keys, as `flotilla edit scanner` does if they are removed.
async fn revoke(site: &Cluster) -> Result<()> {
    let client = site.client();
    let read = client.get("/api/v1/documents/scanner/default").await?.expect(&[200])?;
    let revision = read.header("etag").context("a revision")?;
    want(&client, Method::PUT, "/api/v1/documents", &[("if-match", revision)], "kind: scanner", &[200]).await?;
    ended_in(site, "revoked:").await
}

#[test]
fn a_replica_that_copies_accounts_but_no_scans_ends_the_keys_that_the_primary_ends() -> Result<()> {
    on_sites(async |a, b| {
        pair_with_scanner_key(a, b, "repositories: [team/**]\naccounts: true").await?;
        succeeds(a, &["scanner", "retire-key"]).await?;
        ended_in(b, "former_keys:").await?;
        status_says(b, "the other site has retired its key").await?;
        revoke(a).await?;
        ended_in(b, "revoked:").await
    })
}

#[test]
fn a_site_that_copies_no_accounts_warns_of_an_ended_key_even_after_the_other_is_lost() -> Result<()> {
    on_sites(async |a, b| {
        pair_with_scanner_key(a, b, "repositories: [team/**]").await?;
        succeeds(a, &["scanner", "retire-key"]).await?;
        status_says(b, ACCEPTED_HERE).await?;
        revoke(a).await?;
        until_ok(SOON, "the revocation is noted", async || {
            ensure!(document_when(&b.client(), "scanner/default", 200).await?.contains("revoked_elsewhere:"));
            Ok(())
        })
        .await?;

        a.node(0).kill();
        b.node(0).kill();
        b.node(0).restart()?;
        b.wait_ready(SOON).await?;
        status_says(b, ACCEPTED_HERE).await?;
        succeeds(b, &["scanner", "retire-key"]).await?;
        succeeds(b, &["follow", "take-over", "--yes"]).await?;
        status_says(b, STILL_COUNTS).await?;
        revoke(b).await?;
        status_lacks(b, "scanner").await
    })
}

#[test]
fn a_replica_ends_a_key_that_the_primary_only_knows_from_a_backup_and_warns_once_it_revokes_it() -> Result<()> {
    on_sites(async |a, b| {
        for site in [a, b] {
            succeeds(site, &["scanner", "init", "--key-file", &site.folder().join("key").to_string_lossy()]).await?;
        }
        let backup = b.folder().join("backup").to_string_lossy().into_owned();
        succeeds(b, &["export", "--everything", &backup]).await?;
        succeeds(a, &["import", "--everything", "--yes", &backup]).await?;

        // The primary has no `follow` document, so it copies nothing back.
        follow(b, a, "repositories: [team/**]\naccounts: true").await?;
        ended_in(b, "former_keys:").await?;
        revoke(b).await?;
        status_says(b, "still trusts the scans of a key that has been revoked here").await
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
        ended_in(a, "former_keys:").await
    })
}

#[test]
fn a_site_that_has_lost_the_lead_does_not_stop_the_scanner_of_the_new_primary() -> Result<()> {
    on_sites(async |a, b| {
        pair_with_scanner_key(a, b, "accounts: true").await?;
        succeeds(b, &["follow", "take-over", "--yes"]).await?;
        status_when(a, |status| status["state"] == "stopped").await?;
        succeeds(a, &["scanner", "retire-key"]).await?;
        status_says(b, ACCEPTED_HERE).await?;
        ensure!(document_when(&b.client(), "scanner/default", 200).await?.contains("login:"));
        Ok(())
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
        ended_in(b, "former_keys:").await?;
        status_says(b, "the other site has retired its key").await?;

        succeeds(b, &["scanner", "retire-key"]).await?;
        status_lacks(b, "scanner_stopped").await
    })
}

#[test]
fn a_scanner_key_that_a_replica_retires_after_a_switch_stays_valid_at_the_primary() -> Result<()> {
    on_sites(async |a, b| {
        pair_with_scanner_key(a, b, "accounts: true").await?;
        succeeds(a, &["follow", "hand-over"]).await?;
        catch_up(a, &b.client()).await?;
        succeeds(a, &["scanner", "retire-key"]).await?;
        let path = "/api/v1/follows";
        let name = a.client().get(path).await?.json()["follows"][0]["name"].take();
        succeeds(a, &["delete", &format!("follow/{}", name.as_str().context("a name")?), "--yes"]).await?;

        // The second block arrives in a later round than the first, so the keys have been compared by then.
        for (name, digit) in [("first", "1"), ("second", "2")] {
            let digest = format!("sha256:{}", digit.repeat(64));
            a.client()
                .apply(&format!(
                    "{{kind: block, name: {name}, image: '{digest}', digests: ['{digest}'], reason: test}}"
                ))
                .await?;
            document_when(&b.client(), &format!("block/{name}"), 200).await?;
        }
        ensure!(document_when(&b.client(), "scanner/default", 200).await?.contains("login:"));
        Ok(())
    })
}
