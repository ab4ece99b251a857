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
#[ignore = "slow"]
fn a_cooldown_stops_no_pod_on_a_leader_that_has_lost_its_quorum() -> Result<()> {
    on_registries_with(Options { webhooks: true, ..Options::default() }, async |origin, proxy, cluster| {
        push_small(origin, "app", "v1").await?;
        let leader = cluster.leader().await?;
        let client = cluster.client_of(leader);
        client.apply(&with_cooldown(&proxy.url, "min_age: 7d")).await?;
        let number = cluster.nodes().iter().position(|node| node.url == leader.url).context("the leader")?;
        for node in cluster.nodes().iter().filter(|node| node.url != leader.url) {
            node.kill();
        }
        let api_server = cluster.api_server()?;
        let review = chaos_tests::webhooks::pod("any", &["hub.example/app:v1"]);
        until_ok(3 * SOON, "the worker node may ask the origin", async || {
            client.head("/v2/app/manifests/v1?ns=hub.example").await?.expect(&[503])?;
            let verdict = api_server.call_at(number, chaos_tests::webhooks::Hook::Validate, &review).await?;
            ensure!(verdict.allowed, "{verdict:?}");
            Ok(())
        })
        .await
    })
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
#[ignore = "slow"]
fn a_cooldown_holds_while_the_upstream_hangs() -> Result<()> {
    crate::fixture::on_cluster_with(Options { nodes: 1, webhooks: true, ..Options::default() }, async |cluster| {
        // It accepts connections, and never answers.
        let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
        let client = cluster.client();
        client.apply(&with_cooldown(&format!("http://{}", silent.local_addr()?), "min_age: 7d")).await?;
        let verdict = cluster.api_server()?.admit("any", "hub.example/app:v1").await?;
        ensure!(!verdict.allowed && verdict.message.starts_with("age not checked: "), "{verdict:?}");

        // containerd asks the origin after 30 seconds.
        let client = client.with_timeout(std::time::Duration::from_secs(28));
        let resolved = client.head("/v2/app/manifests/v2?ns=hub.example").await?.expect(&[200])?;
        ensure!(resolved.header("docker-content-digest").is_some_and(|digest| digest.starts_with("sha256:b10cced0")));
        Ok(())
    })
}

#[test]
fn a_digest_that_is_known_to_be_too_new_stays_denied_while_the_upstream_refuses_the_login() -> Result<()> {
    on_registries_with(Options { nodes: 1, webhooks: true, ..Options::default() }, async |origin, proxy, cluster| {
        let (image, _) = push_small(origin, "app", "v1").await?;
        let by_digest = format!("hub.example/app@{}", image.digest);
        let api_server = cluster.api_server()?;
        cluster.client().apply(&with_cooldown(&proxy.url, "min_age: 7d")).await?;
        ensure!(!api_server.admit("any", &by_digest).await?.allowed);

        // With another `age_from`, the node only has the sighting in its state, as after a restart.
        cluster.client().apply(&with_cooldown(&proxy.url, "min_age: 7d, age_from: first-seen")).await?;
        proxy.now(|_| status(403));
        let verdict = api_server.admit("any", &by_digest).await?;
        ensure!(!verdict.allowed && verdict.message.starts_with("too new: "), "{verdict:?}");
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
fn a_tag_that_another_cluster_runs_may_start_while_the_upstream_is_down() -> Result<()> {
    on_registries_with(Options { nodes: 1, webhooks: true, ..Options::default() }, async |origin, proxy, cluster| {
        let (image, _) = push_small(origin, "app", "v1").await?;
        let client = cluster.client();
        client.apply("{kind: cluster, name: edge}").await?;
        let path = "/api/v1/clusters/edge/report";
        let turn = client.get(path).await?.json();
        let report = json!({
            "revision": turn["revision"], "time_ms": turn["time_ms"], "identity": "uid", "platforms": [],
            "unchecked_namespaces": [],
            "images": [{"image": "hub.example/app:v1", "namespace": "live", "digest": image.digest}],
        });
        crate::fixture::want(&client, chaos_tests::client::Method::PUT, path, &[], report.to_string(), &[200]).await?;
        proxy.now(|_| status(503));
        client.apply(&with_cooldown(&proxy.url, "min_age: 7d")).await?;
        let api_server = cluster.api_server()?;
        let verdict = api_server.admit("live", "hub.example/app:v1").await?;
        ensure!(verdict.allowed, "{verdict:?}");
        client.head("/v2/app/manifests/v1?ns=hub.example").await?.expect(&[503])?;
        ensure!(!api_server.admit("live", "hub.example/app:v2").await?.allowed);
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
#[ignore = "slow"]
fn an_image_that_runs_is_cached_so_that_it_stays_old_after_its_last_pod() -> Result<()> {
    on_registries(async |origin, proxy, cluster| {
        let (image, _) = push_small(origin, "app", "v1").await?;
        let client = cluster.client();
        client.apply("{kind: cluster, name: edge}").await?;
        let path = "/api/v1/clusters/edge/report";
        let turn = client.get(path).await?.json();
        let report = json!({
            "revision": turn["revision"], "time_ms": turn["time_ms"], "identity": "uid", "platforms": [],
            "unchecked_namespaces": [],
            "images": [{"image": "hub.example/app:v1", "namespace": "live", "digest": image.digest}],
        });
        crate::fixture::want(&client, chaos_tests::client::Method::PUT, path, &[], report.to_string(), &[200]).await?;
        client.apply(&with_cooldown(&proxy.url, "min_age: 7d")).await?;
        // A pull would cache the manifest by itself.
        until_ok(3 * SOON, "the manifest is cached", async || {
            let stored = client.get("/api/v1/repositories").await?.expect(&[200])?.json();
            let bytes = stored["repositories"][0]["bytes"].as_u64().unwrap_or(0);
            ensure!(bytes >= image.manifest.len() as u64, "{stored}");
            Ok(())
        })
        .await?;
        // A reporter must not choose where a tag points.
        let stored = client.get("/v2/hub/app/tags/list?stored=true").await?.expect(&[200])?.json();
        ensure!(stored["tags"] == json!([]), "{stored}");
        Ok(())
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

#[test]
fn a_full_cache_withholds_a_blocked_platform_and_does_not_call_a_tag_missing() -> Result<()> {
    on_registries_with(Options { nodes: 1, webhooks: true, ..Options::default() }, async |origin, proxy, cluster| {
        let client = cluster.client();
        client.apply(&settings(&proxy.url, "")).await?;
        client.apply("{kind: retention, quotas: [{repositories: 'hub/**', limit: 100B}]}").await?;
        let (index, _) = push_index(&origin.client(), "app", "partly", &["amd64", "arm64"]).await?;
        let platform = origin.client().manifest("app", &index).await?.json()["manifests"][0]["digest"].clone();
        let block =
            json!({"kind": "block", "name": "p", "image": platform, "reason": "malware", "digests": [platform]});
        client.apply(&block.to_string()).await?;
        ensure!(refusal(&client, origin, "partly").await?.contains("malware"));

        push_small(origin, "app", "v1").await?;
        client.apply(&chaos_tests::signing::Key::new()?.signer("a")).await?;
        let rules = "rules: [{images: ['**'], verb: {require: {signed: [a]}}}]";
        client.apply(&format!("{{kind: policy, name: p, mode: enforce, default: approve, {rules}}}")).await?;
        let verdict = cluster.api_server()?.admit("any", "hub.example/app:v1").await?;
        ensure!(!verdict.allowed && verdict.message.contains("no room"), "{verdict:?}");
        Ok(())
    })
}
