//! A question that nobody can answer means no.

use std::fs;

use anyhow::{Result, ensure};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{OCI_MANIFEST, sha256};
use chaos_tests::signing::{BUNDLE, attach};
use serde_json::json;

use crate::fixture::{command, on_cluster_with, push_index, push_index_of, push_small, succeeds};

/// Runs a command that must change nothing without `--yes`, and then with it.
async fn needs_yes(cluster: &Cluster, arguments: &[&str]) -> Result<()> {
    let contents = async || {
        let reply = cluster.client().get("/api/v1/images").await?.expect(&[200])?;
        let settings =
            cluster.client().get("/api/v1/documents/settings/default").await?.header("etag").map(str::to_owned);
        anyhow::Ok((reply.json()["tags"].clone(), reply.json()["manifests"].clone(), settings))
    };
    let before = contents().await?;
    let (is_done, said) = command(cluster, arguments).await?;
    ensure!(!is_done && said.contains("--yes"), "{arguments:?}: {said}");
    ensure!(contents().await? == before, "{arguments:?} has changed something");
    succeeds(cluster, &[arguments, &["--yes"]].concat()).await?;
    ensure!(contents().await? != before, "{arguments:?} --yes has changed nothing");
    Ok(())
}

#[test]
fn without_a_terminal_a_command_that_would_ask_changes_nothing() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let file = cluster.folder().join("settings.yaml").display().to_string();
        let archive = cluster.folder().join("archive").display().to_string();
        let immutable = "{kind: settings, immutable_tags: [{name: a, repositories: 'prod/**', tags: 'v*'}]}";
        client.apply(immutable).await?;
        fs::write(&file, "kind: settings\n")?;
        let preview = succeeds(cluster, &["apply", "-f", &file, "--diff", "--dry-run"]).await?;
        ensure!(preview.contains("-{kind: settings, immutable_tags"), "{preview}");
        needs_yes(cluster, &["apply", "-f", &file]).await?;
        fs::write(&file, immutable)?;
        needs_yes(cluster, &["apply", "-f", &file, "--diff"]).await?;

        let (image, _) = push_small(cluster, "app", "v1").await?;
        push_small(cluster, "leak", "v1").await?;
        succeeds(cluster, &["export", &archive]).await?;
        needs_yes(cluster, &["tag", "delete", &format!("app@{}", image.digest)]).await?;
        needs_yes(cluster, &["repository", "delete", "leak", "--erase"]).await?;
        needs_yes(cluster, &["import", &archive]).await
    })
}

#[test]
fn an_index_is_deleted_with_the_platforms_that_nothing_else_names() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let (index, platforms) = push_index(&client, "app", "v1", &["amd64", "arm64", "s390x"]).await?;
        push_index_of(&client, "app", "v2", &[(&platforms[1], "arm64")]).await?;
        let tagged = client.manifest("app", &platforms[2]).await?.expect(&[200])?.body;
        client.put_manifest("app", "s390x", OCI_MANIFEST, tagged).await?.expect(&[201])?;
        let plan = succeeds(cluster, &["tag", "delete", &format!("app@{index}"), "--dry-run"]).await?;
        ensure!(plan.contains("those of its 3 platforms"), "{plan}");
        needs_yes(cluster, &["tag", "delete", &format!("app@{index}")]).await?;
        for (platform, status) in platforms.iter().zip([404, 200, 200]) {
            client.manifest("app", platform).await?.expect(&[status])?;
        }
        // Clients that delete the platforms themselves do not fail.
        client.delete(&format!("/v2/app/manifests/{}", platforms[0])).await?.expect(&[202])?;
        succeeds(cluster, &["tag", "rollback", "app:v1"]).await?;
        client.manifest("app", &platforms[0]).await?.expect(&[200])?;
        Ok(())
    })
}

#[test]
fn an_index_leaves_its_platforms_while_a_cluster_does_not_say_what_runs() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let (index, platforms) = push_index(&client, "app", "v1", &["amd64"]).await?;
        client.apply("{kind: cluster, name: silent}").await?;
        let reply = client.delete(&format!("/v2/app/manifests/{index}")).await?.expect(&[202])?;
        ensure!(reply.header("flotilla-platforms-kept") == Some("1"));
        client.manifest("app", &platforms[0]).await?.expect(&[200])?;
        Ok(())
    })
}

#[test]
fn an_index_leaves_the_signature_of_a_platform_that_stays() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let (platform, _) = push_small(cluster, "app", "amd64").await?;
        let signature = sha256(&attach(&client, "app", Some(&platform.digest), BUNDLE, &json!({})).await?);
        let index = push_index_of(&client, "app", "v1", &[(&platform.digest, "amd64"), (&signature, "")]).await?;
        client.delete(&format!("/v2/app/manifests/{index}")).await?.expect(&[202])?;
        client.manifest("app", &signature).await?.expect(&[200])?;
        Ok(())
    })
}
