//! Retention rules.

use anyhow::{Context, Result, ensure};
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor};
use chaos_tests::signing::{BUNDLE, attach};
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use crate::fixture::{
    SOON, ZEROS, each, flotilla, is_deleted, on_cluster, on_cluster_with, on_own_cluster, push_small, succeeds, tags_of,
};

const RULES: &str = "kind: retention
rules:
- {repositories: 'retained/**', keep_newest: 2, keep_tags: ['v*']}
";

#[test]
fn retention_deletes_what_no_rule_keeps_and_can_be_undone() -> Result<()> {
    on_cluster(async |cluster| {
        let client = cluster.client();
        let mut images = Vec::new();
        for tag in ["v1", "main", "a", "b", "c"] {
            let image = Image::random(&mut rand::rng(), &[50_000]);
            client.push("retained/app", tag, &image, Way::Put).await?;
            images.push(image);
        }
        let signature = |image: &Image| image.digest.replace(':', "-") + ".sig";
        let kept = signature(&images[0]);
        client.push("retained/app", &kept, &Image::random(&mut rand::rng(), &[1_000]), Way::Put).await?;
        push_small(cluster, "free/app", "old").await?;
        client.apply(RULES).await?;
        let url = cluster.node(1).url.clone();
        let retention = async |what: &str| flotilla(&["retention", what, "--url", &url, "--json"]).await;

        let (done, said) = retention("plan").await?;
        ensure!(done, "{said}");
        let plan: Value = serde_json::from_str(&said)?;
        let tags = plan["tags"].as_array().context("tags")?;
        let tags: Vec<_> = tags.iter().filter_map(|tag| tag["tag"].as_str()).collect();
        ensure!(tags == ["a", "main"] && plan["total"] == 2, "{said}");
        let bytes = plan["frees_bytes"].as_u64().context("a size")?;
        ensure!((100_000..110_000).contains(&bytes), "{bytes}");

        let (done, said) = retention("run").await?;
        ensure!(done && said.contains("\"deleted\":2"), "{said}");
        for client in each(cluster) {
            ensure!(tags_of(&client, "retained/app").await? == ["b", "c", kept.as_str(), "v1"]);
            ensure!(tags_of(&client, "free/app").await? == ["old"]);
        }
        let history = client.get("/api/v1/repositories/retained/app/tags/a/history").await?.expect(&[200])?.json();
        ensure!(history["history"][0]["actor"] == "retention", "{history}");
        let before = history["history"][1]["revision"].to_string();
        let undone = flotilla(&["tag", "rollback", "retained/app:a", "--to", &before, "--url", &url]).await?;
        ensure!(undone.0, "{}", undone.1);
        let again = client.manifest("retained/app", "a").await?.expect(&[200])?;
        ensure!(again.header("docker-content-digest") == Some(images[2].digest.as_str()));
        client.delete("/api/v1/documents/retention/default").await?.expect(&[200])?;
        Ok(())
    })
}

#[test]
fn images_that_were_pulled_are_kept_and_those_without_a_tag_are_deleted() -> Result<()> {
    on_own_cluster(async |cluster| {
        let client = cluster.client();
        let (old, _) = push_small(cluster, "ci/app", "old").await?;
        for tag in ["pulled", "checked"] {
            push_small(cluster, "ci/app", tag).await?;
        }
        client.apply("kind: settings\ngarbage_grace: 1s\n").await?;
        client.apply("kind: retention\nrules:\n- {repositories: 'ci/**', keep_pulled: 3650d}\n").await?;
        let url = cluster.node(1).url.clone();
        let retention = async |what: &str| flotilla(&["retention", what, "--url", &url, "--json"]).await;
        let (_, said) = retention("plan").await?;
        ensure!(said.contains("\"total\":0"), "pulls are not known for ten years: {said}");

        let rule = |keeps: &str| format!("kind: retention\nrules:\n- {{repositories: 'ci/**', {keeps}}}\n");
        client.only(2).manifest("ci/app", "pulled").await?.expect(&[200])?;
        client.apply(&rule("keep_pulled: 1s")).await?;
        // Pulls are recorded late, so one counts for hours. A push only counts for the second.
        until_ok(SOON, "only the pulled tag is left", async || {
            let (done, said) = retention("run").await?;
            let tags = tags_of(&client, "ci/app").await?;
            ensure!(done && tags == ["pulled"], "{tags:?}: {said}");
            Ok(())
        })
        .await?;

        client.apply(&rule("keep_tags: [pulled]")).await?;
        until_ok(SOON, "an image without a tag is deleted", async || {
            client.post("/api/v1/gc/run").await?.expect(&[200])?;
            is_deleted(&client, "ci/app", &old.digest).await
        })
        .await?;
        client.manifest("ci/app", "pulled").await?.expect(&[200])?;
        Ok(())
    })
}

/// Attaches something to an image under each kind of tag. Returns the tags.
async fn push_companions(cluster: &Cluster, repository: &str, digest: &str) -> Result<Vec<String>> {
    let tags = ["", ".att", ".sbom", ".sig"].map(|suffix| digest.replace(':', "-") + suffix);
    let referrer = attach(&cluster.client(), repository, Some(digest), BUNDLE, &json!({})).await?;
    let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [descriptor(OCI_MANIFEST, &referrer)]});
    cluster.client().put_manifest(repository, &tags[0], OCI_INDEX, index.to_string().into()).await?.expect(&[201])?;
    for tag in &tags[1..] {
        push_small(cluster, repository, tag).await?;
    }
    Ok(tags.into())
}

/// Applies the rules until a repository has no other tags than these.
async fn keeps_only(client: &Client, paths: &[&str], repository: &str, mut tags: Vec<String>) -> Result<()> {
    tags.sort();
    until_ok(SOON, "the other tags are deleted", async || {
        for path in paths {
            client.post(path).await?.expect(&[200])?;
        }
        let found = tags_of(client, repository).await?;
        ensure!(found == tags, "{found:?}");
        Ok(())
    })
    .await
}

#[test]
fn signatures_take_no_place_among_the_newest_and_are_deleted_after_their_image() -> Result<()> {
    const RUNS: [&str; 2] = ["/api/v1/retention/run", "/api/v1/gc/run"];
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let mut kept = Vec::from(["v1", "v2", "nightly"].map(String::from));
        let (release, _) = push_small(cluster, "app", "v1").await?;
        push_small(cluster, "app", "v2").await?;
        let (elsewhere, _) = push_small(cluster, "other", "v1").await?;
        for image in [release, elsewhere] {
            kept.extend(push_companions(cluster, "app", &image.digest).await?);
        }
        // The image of these is in another registry.
        let foreign = push_companions(cluster, "signatures", ZEROS).await?;
        let (nightly, _) = push_small(cluster, "app", "nightly").await?;
        let of_nightly = push_companions(cluster, "app", &nightly.digest).await?;
        push_small(cluster, "app", "nightly").await?;
        kept.extend(push_companions(cluster, "app", ZEROS).await?);

        client.apply("kind: retention\nrules: [{repositories: '**', keep_newest: 3}]").await?;
        let plan = client.get("/api/v1/retention/plan").await?.json();
        ensure!(plan["total"] == 0, "{plan}");

        client.apply("kind: settings\ngarbage_grace: 1s\n").await?;
        client.delete(&format!("/v2/app/manifests/{}", nightly.digest)).await?.expect(&[202])?;
        keeps_only(&client, &RUNS, "app", [kept.clone(), of_nightly].concat()).await?;
        client.apply("kind: settings\ngarbage_grace: 1s\nhistory: 1s\n").await?;
        keeps_only(&client, &RUNS, "app", kept).await?;
        ensure!(tags_of(&client, "signatures").await? == foreign, "signatures only go with their image");
        Ok(())
    })
}

#[test]
fn a_pull_keeps_an_image_without_a_tag_and_what_a_rule_deletes_can_be_restored() -> Result<()> {
    on_own_cluster(async |cluster| {
        let client = cluster.client();
        let [pulled, idle] = [(); 2].map(|()| Image::random(&mut rand::rng(), &[100]));
        let pushed = client.push("app", &pulled.digest, &pulled, Way::Put).await?;
        let lost = client.push("app", &idle.digest, &idle, Way::Put).await?;
        for client in each(cluster).iter().skip(2) {
            client.verify(&pushed).await?;
        }
        client.apply("{kind: settings, garbage_grace: 1s, collect_untagged: [{repositories: app, after: 1s}]}").await?;
        until_ok(SOON, "the idle image is deleted", async || {
            client.post("/api/v1/gc/run").await?.expect(&[200])?;
            is_deleted(&client, "app", &idle.digest).await
        })
        .await?;
        client.verify(&pushed).await?;
        let plan = client.get("/api/v1/gc/plan").await?.expect(&[200])?.json();
        let place = client.get(&format!("/api/v1/gc/blobs/{}", pulled.digest)).await?.expect(&[200])?.json();
        for due_at in [&plan["untagged"]["repositories"][0]["due_at"], &place["repositories"][0]["untagged_due_at"]] {
            ensure!(due_at.as_str() > plan["now"].as_str(), "the pull has not postponed it: {plan} {place}");
        }
        client.apply("kind: settings").await?;
        succeeds(cluster, &["undo", "--by", "retention", "--since", "1h", "--yes"]).await?;
        Ok(client.verify(&lost).await?)
    })
}

#[test]
fn images_that_are_named_like_signatures_follow_the_rule_without_displacing_releases() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let hashed = |digit: &str, suffix: &str| format!("sha256-{}{suffix}", digit.repeat(64));
        let tags = ["v1".into(), "v2".into(), hashed("1", ""), hashed("2", ""), hashed("3", ".amd64")];
        for tag in &tags {
            push_small(cluster, "app", tag).await?;
        }
        // The image of this signature may be in another registry.
        let signature = [hashed("4", ".sig")];
        push_small(cluster, "app", &signature[0]).await?;
        let client = cluster.client();
        let rule = "kind: retention\nrules: [{repositories: app, keep_newest: 2}]";
        client.apply(&format!("kind: settings\ngarbage_grace: 1s\n---\n{rule}")).await?;
        keeps_only(&client, &["/api/v1/retention/run"], "app", [&tags[..2], &tags[3..], &signature].concat()).await
    })
}

#[test]
fn signatures_of_untagged_images_are_collected_without_a_retention_rule() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let of_sources = ZEROS.replace(':', "-");
        let of_platform = format!("{of_sources}.amd64");
        for tag in [&of_sources, &of_platform] {
            push_small(cluster, "app", tag).await?;
        }
        push_small(cluster, "free", "v1").await?;
        push_companions(cluster, "free", ZEROS).await?;
        let mut kept = Vec::new();
        for _ in 0..2 {
            let (nightly, _) = push_small(cluster, "app", "nightly").await?;
            kept = push_companions(cluster, "app", &nightly.digest).await?;
        }
        kept.extend(["nightly".to_owned(), of_sources, of_platform]);
        let rule = "collect_untagged: [{repositories: app, after: 1s}]";
        client.apply(&format!("kind: settings\ngarbage_grace: 1s\nhistory: 1s\n{rule}")).await?;
        keeps_only(&client, &["/api/v1/gc/run"], "app", kept).await?;
        ensure!(tags_of(&client, "free").await?.len() == 5, "no rule covers it");
        Ok(())
    })
}
