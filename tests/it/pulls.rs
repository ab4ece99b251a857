//! The counts of pulls, and the images that nobody uses.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{Image, OCI_INDEX, random_bytes};
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use crate::access::token;
use crate::fixture::{
    SOON, add, command, each, on_cluster_with, on_own_cluster, push_index, push_small, succeeds, want,
};
use crate::reporters;
use crate::second_site::{catch_up, follow, on_sites};

const APP: &str = "team/app";

const HOUR_S: u64 = 60 * 60;

async fn json_at(client: &Client, path: &str) -> Result<Value> {
    Ok(client.get(path).await?.expect(&[200])?.json())
}

/// Asks for the unused images. That makes all nodes report their pulls.
async fn unused(client: &Client) -> Result<Value> {
    json_at(client, "/api/v1/unused-images").await
}

/// Waits until a new node has reached the level at which it counts.
async fn is_counting(client: &Client) -> Result<()> {
    until_ok(SOON, "pulls are counted", async || {
        let list = json_at(client, "/api/v1/repositories").await?;
        ensure!(list["counted_days"] == 1, "{list}");
        Ok(())
    })
    .await
}

/// Checks the pulls of an image in the only repository, and that it has no others.
async fn has_pulls(client: &Client, tag: &str, expected: u64) -> Result<()> {
    let image = json_at(client, &format!("/api/v1/inspection?image={APP}:{tag}")).await?;
    ensure!(image["pulls"] == expected && (image["last_pulled"].is_string() || expected == 0), "{image}");
    let list = json_at(client, "/api/v1/repositories").await?;
    ensure!(list["repositories"][0]["pulls"] == expected, "{list}");
    Ok(())
}

fn manifest_path(reference: &str) -> String {
    format!("/v2/{APP}/manifests/{reference}")
}

async fn push_signature(client: &Client, subject: &str) -> Result<String> {
    let tag = format!("{}.sig", subject.replace(':', "-"));
    client.push(APP, &tag, &Image::random(&mut rand::rng(), &[100]), Way::Put).await?;
    Ok(tag)
}

#[test]
fn a_pull_counts_once_at_whichever_nodes_and_survives_a_restart() -> Result<()> {
    on_own_cluster(async |cluster| {
        let nodes = each(cluster);
        for node in &nodes {
            is_counting(node).await?;
        }
        let (index, platforms) = push_index(&nodes[0], APP, "v1", &["amd64", "arm64"]).await?;

        // A second tag, a signature and a follower's copy.
        let manifest = nodes[0].manifest(APP, "v1").await?.expect(&[200])?.body;
        nodes[0].put_manifest(APP, "latest", OCI_INDEX, manifest).await?.expect(&[201])?;
        nodes[0].manifest(APP, "v1").await?.expect(&[200])?;
        let signature = push_signature(&nodes[0], &index).await?;
        let as_follower = [("user-agent", concat!("flotilla/", env!("CARGO_PKG_VERSION"))), ("accept", "*/*")];
        want(&nodes[1], Method::GET, &manifest_path(&index), &as_follower, "", &[200]).await?;
        let answer = unused(&nodes[0]).await?;
        ensure!(
            answer["unused"].is_null() && answer.to_string().contains("less than a day, not for 30 days"),
            "{answer}"
        );
        has_pulls(&nodes[0], "v1", 0).await?;

        nodes[0].head(&manifest_path("v1")).await?.expect(&[200])?;
        nodes[1].manifest(APP, &index).await?.expect(&[200])?;
        nodes[2].manifest(APP, &platforms[1]).await?.expect(&[200])?;
        nodes[2].manifest(APP, &signature).await?.expect(&[200])?;
        unused(&nodes[0]).await?;
        for node in &nodes {
            has_pulls(node, "latest", 1).await?;
        }

        // A kubelet that has the image.
        nodes[2].head(&manifest_path("v1")).await?.expect(&[200])?;
        cluster.node(2).stop().await?;
        cluster.node(2).restart()?;
        cluster.wait_ready(SOON).await?;
        has_pulls(&nodes[2], "v1", 2).await?;

        let tags = json_at(&nodes[1], &format!("/api/v1/tags/{APP}")).await?;
        ensure!(tags["tags"][0]["pulls"] == 2, "{tags}");
        let said = succeeds(cluster, &["inspect", "team/app:v1"]).await?;
        ensure!(said.contains("2 in the last day"), "{said}");
        let (is_done, said) = command(cluster, &["repository", "list", "--unused"]).await?;
        ensure!(!is_done && said.contains("cannot tell"), "{said}");
        Ok(())
    })
}

#[test]
fn the_pulls_at_a_follower_count_once_at_its_source() -> Result<()> {
    on_sites(async |source, follower| {
        let there = source.client();
        let here = follower.client();
        is_counting(&there).await?;
        is_counting(&here).await?;
        push_small(source, APP, "v1").await?;
        follow(follower, source, "").await?;
        catch_up(follower, &there).await?;
        // This makes the source report what it has counted.
        unused(&there).await?;
        has_pulls(&there, "v1", 0).await?;

        for expected in [2, 4] {
            for _ in 0..2 {
                here.manifest(APP, "v1").await?.expect(&[200])?;
            }
            // After a start, a follower reports at once, and repeats all its totals.
            follower.node(0).stop().await?;
            follower.node(0).restart()?;
            follower.wait_ready(SOON).await?;
            until_ok(SOON, "the source has the pulls", async || has_pulls(&there, "v1", expected).await).await?;
        }
        let answer = unused(&here).await?;
        ensure!(answer.to_string().contains("another site leads"), "{answer}");
        Ok(())
    })
}

#[test]
fn an_owner_sees_the_storage_of_the_path_and_no_names_from_outside() -> Result<()> {
    on_cluster_with(Options { nodes: 1, auth: true, ..Options::default() }, async |cluster| {
        let root = cluster.client().logged_in("root", &add(cluster, &["user", "add", "root", "--admin"]).await?);
        let ann = cluster.client().logged_in("ann", &add(cluster, &["user", "add", "ann"]).await?);
        is_counting(&root).await?;
        root.apply("{kind: access, delegations: [{name: team, path: team, owners: ['user:ann']}]}").await?;
        let quotas = "[{repositories: 'team/**', limit: 1GiB}, {repositories: 'teamwork/**', limit: 1GiB}]";
        root.apply(&format!("{{kind: retention, quotas: {quotas}}}")).await?;
        root.apply("{kind: cluster, name: covert}").await?;
        let image = Image::random(&mut rand::rng(), &[2_000]);
        for repository in [APP, "team/web", "teamwork/app"] {
            root.push(repository, "v1", &image, Way::Put).await?;
        }

        let list = json_at(&ann, "/api/v1/repositories").await?;
        let bytes = list["repositories"][0]["bytes"].as_u64().context("a size")?;
        ensure!(list["paths"] == json!([{"path": "team", "repositories": 2, "bytes": bytes}]), "{list}");
        let quota = json!({"repositories": "team/**", "used_bytes": bytes, "limit_bytes": 1 << 30, "deleted_bytes": 0});
        ensure!(list["quotas"] == json!([quota]) && list["shared_bytes"] == 0, "{list}");
        ensure!(list["hides_sharing"] == true && list["bytes"] == 2 * bytes, "{list}");

        // A client that pushes checks whether the manifest exists.
        let bearer = token(&ann, &["repository:team/app:pull,push"]).await?;
        let pusher = cluster.client().authorized(&format!("Bearer {bearer}"));
        pusher.head(&manifest_path("v1")).await?.expect(&[200])?;

        until_ok(SOON, "the owner's request is recorded", async || {
            let found = json_at(&ann, "/api/v1/audit?who=ann").await?;
            ensure!(found["records"][0]["allowed_by"] == "owner", "{found}");
            Ok(())
        })
        .await?;

        let for_owner = unused(&ann).await?.to_string();
        ensure!(for_owner.contains("cluster is silent") && !for_owner.contains("covert"), "{for_owner}");
        ensure!(unused(&root).await?.to_string().contains("covert"));
        has_pulls(&ann, "v1", 0).await
    })
}

/// Sets the clock of a single node this many hours ahead, and waits until the state has that time.
async fn set_hours_ahead(cluster: &Cluster, hours: u64) -> Result<()> {
    let expected = SystemTime::now() + Duration::from_secs(hours * HOUR_S - 60);
    cluster.node(0).set_clock(i64::try_from(hours * HOUR_S)?)?;
    let client = cluster.client();
    until_ok(SOON, "the state has the new time", async || {
        client.push_blob("ticks", &random_bytes(&mut rand::rng(), 10), Way::Post).await?;
        let status = json_at(&client, "/api/v1/cluster").await?;
        ensure!(humantime::parse_rfc3339(status["last_change"].as_str().context("a time")?)? > expected);
        Ok(())
    })
    .await
}

#[test]
#[ignore = "needs test tools"]
fn after_30_days_without_a_gap_the_unused_images_are_listed() -> Result<()> {
    on_cluster_with(Options { nodes: 1, clocks: true, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        is_counting(&client).await?;
        let (idle, _) = push_index(&client, APP, "idle", &["amd64", "arm64"]).await?;
        push_signature(&client, &idle).await?;
        let (_, platforms) = push_index(&client, APP, "platform", &["amd64"]).await?;
        push_small(cluster, APP, "checked").await?;
        let (retagged, _) = push_small(cluster, APP, "retagged").await?;
        let (running, _) = push_small(cluster, APP, "running").await?;
        client.manifest(APP, "idle").await?.expect(&[200])?;
        unused(&client).await?;

        // More than a day without an entry would be a gap.
        for step in 1..=32 {
            set_hours_ahead(cluster, 23 * step).await?;
            if step == 5 {
                client.head(&manifest_path("checked")).await?.expect(&[200])?;
                client.manifest(APP, &platforms[0]).await?.expect(&[200])?;
                client.push(APP, "again", &retagged, Way::Put).await?;
                ensure!(unused(&client).await?["unused"].is_null());
            }
        }

        client.apply("{kind: cluster, name: v1}").await?;
        let answer = unused(&client).await?;
        ensure!(answer["unused"].is_null() && answer.to_string().contains("cluster is silent"), "{answer}");
        reporters::report(&client, &json_at(&client, reporters::PATH).await?, "uid", &[&running.digest], 200).await?;
        let answer = unused(&client).await?;
        let list = &answer["unused"];
        ensure!(list["total"] == 1 && list["images"][0]["digest"] == idle, "{answer}");
        ensure!(list["bytes"].as_u64() > Some(40_000) && list["images"][0]["last_pulled"].is_string(), "{answer}");
        let said = succeeds(cluster, &["repository", "list", "--unused", "team/**"]).await?;
        ensure!(said.contains("idle") && said.contains("1 unused image,"), "{said}");
        client.apply("{kind: access, delegations: [{name: team, path: team}]}").await?;
        let tab = client.get("/ui/teams/team?tab=unused").await?.expect(&[200])?.text();
        ensure!(tab.contains("idle") && tab.contains("/ui/actions/delete-images/team/"), "{tab}");

        set_hours_ahead(cluster, 23 * 32 + 48).await?;
        let answer = unused(&client).await?;
        ensure!(answer["unused"].is_null() && answer.to_string().contains("was off"), "{answer}");
        Ok(())
    })
}
