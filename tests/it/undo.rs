//! `flotilla undo`, and deleted repositories. `chaos-tests incident` has the large case.

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::Options;
use chaos_tests::image::{Image, sha256};
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use crate::access::on_protected_node;
use crate::fixture::{SOON, add, command, on_cluster_with, push_small, succeeds, tags_of, want};

fn image() -> Image {
    Image::random(&mut rand::rng(), &[20_000])
}

async fn undo(client: &Client, request: Value) -> Result<Value> {
    Ok(want(client, Method::POST, "/api/v1/undo", &[], request.to_string(), &[200]).await?.json())
}

#[test]
fn a_stolen_token_cannot_erase_and_only_its_own_images_are_blocked() -> Result<()> {
    on_protected_node(async |cluster, root| {
        let thief = cluster.client().logged_in("manager", &add(cluster, &["user", "add", "manager"]).await?);
        root.apply("{kind: settings, immutable_tags: [{name: releases, repositories: '**', tags: 'r*'}]}").await?;
        let good = image();
        let bad = image();
        let kept = root.push("team/app", "v1", &good, Way::Put).await?;
        let revision =
            root.manifest("team/app", "v1").await?.header("flotilla-revision").context("a revision")?.to_owned();
        thief.push("team/copy", "r1", &good, Way::Put).await?;
        thief.delete("/api/v1/repositories/team/app?erase=true").await?.expect(&[403])?;
        for _ in 0..2 {
            thief.delete("/api/v1/repositories/team/app").await?.expect(&[200])?;
            thief.push("team/app", "v1", &bad, Way::Put).await?;
        }
        for path in [format!("manifests/v1?revision={revision}"), format!("blobs/{}", sha256(&good.blobs[1]))] {
            root.get(&format!("/v2/team/app/{path}")).await?.expect(&[404])?;
        }
        let secret = cluster.secret_file().display().to_string();
        let arguments = ["undo", "--by", "manager", "--since", "1h", "--block", "--secret-file", &secret];
        let (done, said) = command(cluster, &arguments).await?;
        ensure!(!done && said.contains("add --yes") && said.contains("it is immutable"), "{said}");
        root.pull_manifest("team/app", "v1", &bad.digest).await?;

        let said = succeeds(cluster, &[&arguments[..], &["--yes"]].concat()).await?;
        ensure!(said.contains("Blocked 1 manifest") && said.contains("a copy"), "{said}");
        root.verify(&kept).await?;
        root.manifest("team/app", &bad.digest).await?.expect(&[403])?;
        let plan = undo(root, json!({"by": "root", "since": "1h", "dry_run": true})).await?;
        ensure!(plan["documents"][1]["command"] == "flotilla delete settings/default", "{plan}");
        Ok(())
    })
}

#[test]
fn a_repeated_copy_follows_an_undo_in_its_source_but_keeps_its_own_pushes() -> Result<()> {
    on_protected_node(async |cluster, root| {
        let thief = cluster.client().logged_in("manager", &add(cluster, &["user", "add", "manager"]).await?);
        let [good, bad, own] = [(); 3].map(|()| image());
        for tag in ["live", "next"] {
            root.push("team/old", tag, &good, Way::Put).await?;
            thief.push("team/old", tag, &bad, Way::Put).await?;
        }
        let secret = cluster.secret_file().display().to_string();
        let copy = ["promote", "--all", "team/old", "team/new", "--secret-file", &secret];
        succeeds(cluster, &copy).await?;
        root.push("team/new", "next", &own, Way::Put).await?;

        succeeds(cluster, &["undo", "--by", "manager", "--since", "1h", "--yes", "--secret-file", &secret]).await?;
        let said = succeeds(cluster, &copy).await?;
        ensure!(root.manifest("team/new", "live").await?.body == good.manifest, "{said}");
        ensure!(root.manifest("team/new", "next").await?.body == own.manifest, "{said}");
        Ok(())
    })
}

#[test]
fn retention_is_previewed_and_only_undone_once_the_rule_spares_the_tags() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        for tag in ["c", "b", "a"] {
            push_small(cluster, "ci/app", tag).await?;
        }
        let file = cluster.folder().join("rules.yaml").display().to_string();
        let keep = async |count: u32| {
            std::fs::write(
                &file,
                format!("{{kind: retention, rules: [{{repositories: ci/app, keep_newest: {count}}}]}}"),
            )?;
            succeeds(cluster, &["apply", "-f", &file, "--yes"]).await
        };
        let said = keep(1).await?;
        ensure!(said.contains("2 tags would be deleted") && said.contains("an hour after"), "{said}");
        succeeds(cluster, &["retention", "run"]).await?;
        let arguments = ["undo", "--by", "retention", "--since", "1h", "--yes"];
        keep(2).await?;
        let (done, said) = command(cluster, &arguments).await?;
        ensure!(!done && said.contains("1 of these tags, such as ci/app:c"), "{said}");
        keep(3).await?;
        succeeds(cluster, &arguments).await?;
        keep(2).await?;
        succeeds(cluster, &["retention", "run"]).await?;
        ensure!(tags_of(&client, "ci/app").await? == ["a", "b"], "the order of pushes has changed");
        Ok(())
    })
}

#[test]
fn a_rollback_of_a_deletion_makes_retention_delete_no_other_tag() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        for tag in ["c", "b", "a"] {
            push_small(cluster, "ci/app", tag).await?;
        }
        let file = cluster.folder().join("rules.yaml").display().to_string();
        std::fs::write(&file, "{kind: retention, rules: [{repositories: ci/app, keep_newest: 2}]}")?;
        succeeds(cluster, &["apply", "-f", &file, "--yes"]).await?;
        succeeds(cluster, &["retention", "run"]).await?;

        let (done, said) = command(cluster, &["tag", "rollback", "ci/app:c"]).await?;
        ensure!(done && said.contains("the same rule would delete it again"), "{said}");
        succeeds(cluster, &["retention", "run"]).await?;
        ensure!(tags_of(&cluster.client(), "ci/app").await? == ["a", "b"], "the order of pushes has changed");

        succeeds(cluster, &["tag", "delete", "ci/app:b", "--yes"]).await?;
        let (done, said) = command(cluster, &["tag", "rollback", "ci/app:b"]).await?;
        ensure!(done && !said.contains("retention"), "{said}");
        Ok(())
    })
}

#[test]
fn a_rollback_says_that_the_earlier_image_is_blocked() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        push_small(cluster, "app", "live").await?;
        succeeds(cluster, &["block", "app:live", "--reason", "malware", "--yes"]).await?;
        push_small(cluster, "app", "live").await?;
        let (done, said) = command(cluster, &["tag", "rollback", "app:live"]).await?;
        ensure!(done && said.contains("the earlier image of live is blocked"), "{said}");
        Ok(())
    })
}

#[test]
fn a_deleted_tag_that_somebody_else_has_rolled_back_is_left_alone() -> Result<()> {
    on_protected_node(async |cluster, root| {
        let manager = cluster.client().logged_in("manager", &add(cluster, &["user", "add", "manager"]).await?);
        for tag in ["rescued", "unwanted"] {
            manager.push("team/app", tag, &image(), Way::Put).await?;
        }
        manager.delete("/v2/team/app/manifests/rescued").await?.expect(&[202])?;
        let secret = cluster.secret_file().display().to_string();
        succeeds(cluster, &["tag", "rollback", "team/app:rescued", "--secret-file", &secret]).await?;
        succeeds(cluster, &["undo", "--by", "user:manager", "--since", "1h", "--yes", "--secret-file", &secret])
            .await?;
        ensure!(tags_of(root, "team/app").await? == ["rescued"]);
        Ok(())
    })
}

#[test]
fn a_change_that_history_has_forgotten_is_reported_and_left_alone() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        client.apply("{kind: settings, history: 1s}").await?;
        push_small(cluster, "app", "v1").await?;
        let (_, second) = push_small(cluster, "app", "v1").await?;
        until_ok(SOON, "the first version is forgotten", async || {
            push_small(cluster, "other", "v1").await?;
            ensure!(client.get("/api/v1/repositories/app/tags/v1/history").await?.json()["history"][1].is_null());
            Ok(())
        })
        .await?;
        let done = undo(&client, json!({"by": "anonymous", "since": "1h", "repositories": ["app"]})).await?;
        ensure!(
            done["conflicts"][0]["name"] == "app:v1" && done["warnings"].to_string().contains("history begins"),
            "{done}"
        );
        Ok(client.verify(&second).await?)
    })
}
