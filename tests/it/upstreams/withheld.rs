//! Blocks and cooldowns hold for worker nodes, for pods, and for clients that choose from a list of tags.

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::Image;
use chaos_tests::wait::until_ok;
use serde_json::json;

use super::settings;
use crate::fixture::{SOON, push_index, push_small, succeeds, tags_of};
use crate::stand_in::{on_registries, on_registries_with, status};

fn with_cooldown(url: &str, fields: &str) -> String {
    settings(url, "").replace("fresh_for: 1s", &format!("fresh_for: 1s, {fields}"))
}

/// Resolves a tag as containerd does, and returns why its manifest is then refused. The origin must not have that.
async fn refusal(client: &Client, origin: &Cluster, tag: &str) -> Result<String> {
    let resolved = client.head(&format!("/v2/app/manifests/{tag}?ns=hub.example")).await?.expect(&[200])?;
    let digest = resolved.header("docker-content-digest").context("a digest")?;
    origin.client().manifest("app", digest).await?.expect(&[403, 404])?;
    Ok(client.get(&format!("/v2/app/manifests/{digest}?ns=hub.example")).await?.expect(&[403])?.text())
}

#[test]
fn a_runtime_is_bound_to_a_refusal_but_may_go_to_the_origin_after_a_failure() -> Result<()> {
    on_registries(async |origin, proxy, cluster| {
        let client = cluster.client();
        client.apply(&settings(&proxy.url, "")).await?;
        for tag in ["bad", "new", "other"] {
            push_small(origin, "app", tag).await?;
        }
        let (index, _) = push_index(&origin.client(), "app", "partly", &["amd64", "arm64"]).await?;
        let platform = client.manifest("hub/app", &index).await?.json()["manifests"][0]["digest"].clone();
        client.apply(&json!({"kind": "block", "name": "p", "image": platform, "reason": "one platform", "digests": [platform]}).to_string()).await?;
        succeeds(cluster, &["block", "hub.example/app:bad", "--reason", "malware", "--yes"]).await?;
        ensure!(refusal(&client, origin, "partly").await?.contains("one platform"));
        client.apply(&with_cooldown(&proxy.url, "min_age: 7d")).await?;
        for (tag, reason) in [("bad", "malware"), ("new", "min_age is")] {
            let said = refusal(&client, origin, tag).await?;
            ensure!(said.contains(reason), "{said}");
            client.head(&format!("/v2/hub/app/manifests/{tag}")).await?.expect(&[403])?;
        }

        // The worker node may have a login of its own.
        proxy.now(|_| status(403));
        ensure!(client.head("/v2/app/manifests/other?ns=hub.example").await?.status >= 400);
        ensure!(refusal(&client, origin, "bad").await?.contains("malware"));
        // It may also have its own rate limit, which must not end a cooldown.
        proxy.now(|_| status(429));
        ensure!(refusal(&client, origin, "other").await?.contains("may be too new"));
        client.apply(&settings(&proxy.url, "")).await?;
        client.head("/v2/app/manifests/other?ns=hub.example").await?.expect(&[429])?;
        Ok(())
    })
}

#[test]
fn admission_knows_the_cooldown_and_only_an_administrator_lets_it_believe_a_builder() -> Result<()> {
    on_registries_with(Options { nodes: 1, webhooks: true, ..Options::default() }, async |origin, proxy, cluster| {
        let config = json!({"created": "2020-01-01T00:00:00Z", "rootfs": {"diff_ids": ["one"]}});
        let backdated = Image::of(config.to_string().into(), vec!["layer".into()]);
        origin.client().push("app", "v1", &backdated, Way::Put).await?;
        let api_server = cluster.api_server()?;
        let by_digest = format!("hub.example/app@{}", backdated.digest);
        cluster.client().apply(&with_cooldown(&proxy.url, "min_age: 7d")).await?;
        for image in [by_digest.as_str(), "hub.example/app:v1"] {
            let verdict = api_server.admit("any", image).await?;
            ensure!(!verdict.allowed && verdict.message.starts_with("too new: "), "{verdict:?}");
        }

        proxy.now(|_| status(503));
        let unknown = api_server.admit("any", &format!("hub.example/other@{}", backdated.digest)).await?;
        ensure!(!unknown.allowed && unknown.message.starts_with("age not checked: "), "{unknown:?}");
        let released = format!("min_age: 7d, released: ['{}']", backdated.digest);
        cluster.client().apply(&with_cooldown(&proxy.url, &released)).await?;
        ensure!(api_server.admit("any", &by_digest).await?.allowed);
        proxy.now(|_| None);
        cluster.client().apply(&with_cooldown(&proxy.url, "min_age: 7d, age_from: image")).await?;
        until_ok(SOON, "its own date counts", async || {
            Ok(cluster.client().manifest("hub/app", "v1").await?.expect(&[200])?)
        })
        .await?;
        cluster.client().apply(&with_cooldown(&proxy.url, "min_age: 7d")).await?;
        ensure!(api_server.admit("any", &by_digest).await?.allowed, "what is cached counts as old");
        Ok(())
    })
}

#[test]
fn a_list_of_tags_ends_with_the_newest_version_that_may_be_pulled() -> Result<()> {
    on_registries(async |origin, proxy, cluster| {
        let client = cluster.client();
        client.apply(&settings(&proxy.url, "")).await?;
        for tag in ["1.0.0", "1.0.1", "1.1.0", "2.0.0", "latest"] {
            push_small(origin, "app", tag).await?;
        }
        client.manifest("hub/app", "1.0.0").await?.expect(&[200])?;
        let (fix, _) = push_small(origin, "app", "1.0.2").await?;
        client.apply(&with_cooldown(&proxy.url, &format!("min_age: 7d, released: ['{}']", fix.digest))).await?;
        let tags = tags_of(&client, "hub/app").await?;
        ensure!(tags == ["1.0.0", "1.0.1", "1.0.2", "latest"], "{tags:?}");

        // Listing has begun the cooldown of the newest version.
        client.apply(&with_cooldown(&proxy.url, "min_age: 1s")).await?;
        until_ok(SOON, "it is listed", async || {
            ensure!(tags_of(&client, "hub/app").await?.contains(&"1.1.0".to_owned()));
            Ok(())
        })
        .await
    })
}

#[test]
fn a_backup_keeps_the_first_sightings() -> Result<()> {
    on_registries(async |origin, proxy, cluster| {
        push_small(origin, "app", "v1").await?;
        push_small(origin, "app", "old").await?;
        cluster.client().apply(&settings(&proxy.url, "")).await?;
        cluster.client().manifest("hub/app", "old").await?.expect(&[200])?;
        cluster.client().apply(&with_cooldown(&proxy.url, "min_age: 7d")).await?;
        cluster.client().manifest("hub/app", "v1").await?.expect(&[403])?;
        let archive = cluster.folder().join("archive").display().to_string();
        succeeds(cluster, &["export", "--everything", &archive]).await?;
        let restored = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        succeeds(&restored, &["import", "--everything", &archive]).await?;
        let sightings = async |site: &Cluster| {
            let page = site.client().get("/api/v1/cache-notes?row=0").await?.json();
            page["notes"]["sightings"].as_array().cloned().context("a list")
        };
        let (before, after) = (sightings(cluster).await?, sightings(&restored).await?);
        // What was cached gets one, so that it is not held back until the restore has reached it.
        let is_kept = before.len() == 1 && after.contains(&before[0]);
        ensure!(is_kept && after.iter().any(|sighting| sighting["time_ms"] == 0), "{before:?} {after:?}");
        Ok(())
    })
}
