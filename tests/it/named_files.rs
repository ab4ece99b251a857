//! The files that documents name: every node checks them, and a secret is not taken for the name of one.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::cluster::{Cluster, Options};

use crate::fixture::{command, flotilla, on_cluster_with, succeeds};
use crate::problems::Views;

/// It has the form of Keycloak's client secrets.
const PASTED: &str = "abcdefghijklmnopQRSTUVWXYZabcdef";

fn issuer(secret: &str) -> String {
    format!("kind: issuer\nname: corp\nurl: 'http://127.0.0.1:1'\naudience: registry\nlogin:\n  secret: {secret}\n")
}

/// Runs a test on nodes that share a directory with the secrets of issuers.
fn with_secrets(nodes: usize, test: impl AsyncFnOnce(&Cluster, &Path) -> Result<()>) -> Result<()> {
    let secrets = tempfile::tempdir()?;
    let issuers = secrets.path().join("issuers");
    fs::create_dir(&issuers)?;
    let options = Options::with_args(["--secrets-dir", secrets.path().to_str().context("a path")?]);
    on_cluster_with(Options { nodes, ..options }, async |cluster| test(cluster, &issuers).await)
}

/// Applies a text with `--diff`: whether that succeeded, and what was said.
async fn apply(cluster: &Cluster, text: &str) -> Result<(bool, String)> {
    let file = cluster.folder().join("issuer.yaml");
    fs::write(&file, text)?;
    command(cluster, &["apply", "-f", file.to_str().context("a path")?, "--diff", "--yes"]).await
}

#[test]
fn apply_names_the_nodes_that_lack_a_file_and_the_status_keeps_that() -> Result<()> {
    with_secrets(3, async |cluster, issuers| {
        let (done, said) = apply(cluster, &issuer("corp-client")).await?;
        let names = Vec::from_iter(cluster.nodes().iter().map(|node| node.name.as_str())).join(", ");
        ensure!(done && said.contains(&format!("login.secret is unusable on {names}: cannot read")), "{said}");
        let views = Views::of(cluster);
        views.show(cluster, "file_unusable", "issuers/corp-client").await?;

        fs::write(issuers.join("corp-client"), "hunter2\n")?;
        let (done, said) = apply(cluster, &issuer("corp-client")).await?;
        ensure!(done && !said.contains("unusable") && !said.contains("not checked"), "{said}");
        views.lose(cluster, "file_unusable").await?;

        let leader = cluster.leader().await?;
        let away = cluster.nodes().iter().rfind(|node| node.name != leader.name).context("a follower")?;
        away.kill();
        let (done, said) = apply(cluster, &issuer("corp-client")).await?;
        ensure!(done && said.contains(&format!("not checked on {}: no answer", away.name)), "{said}");
        Ok(())
    })
}

#[test]
fn a_pasted_secret_is_refused_unless_it_names_a_file_or_was_stored_before() -> Result<()> {
    with_secrets(1, async |cluster, issuers| {
        let client = cluster.client();
        let (done, said) = apply(cluster, &issuer(PASTED)).await?;
        ensure!(!done && said.contains("looks like the secret itself") && !said.contains(PASTED), "{said}");
        let refusal = format!("{:#}", client.apply(&issuer(PASTED)).await.err().context("it was applied")?);
        ensure!(refusal.contains("looks like the secret itself") && !refusal.contains(PASTED), "{refusal}");
        client.get("/api/v1/documents/issuer/corp/history").await?.expect(&[404])?;

        fs::write(issuers.join(PASTED), "hunter2\n")?;
        let (done, said) = apply(cluster, &issuer(PASTED)).await?;
        ensure!(done && !said.contains("unusable"), "{said}");

        // Now it is as if an earlier release had stored the secret.
        fs::remove_file(issuers.join(PASTED))?;
        let (done, said) = apply(cluster, &issuer(PASTED)).await?;
        ensure!(done && said.contains("looks like the secret itself") && !said.contains(PASTED), "{said}");
        Views::of(cluster).show(cluster, "file_unusable", "replace it with a new one").await?;
        let file = cluster.folder().join("corrected.yaml");
        fs::write(&file, issuer("corp-client"))?;
        let status = succeeds(cluster, &["status"]).await?;
        let corrected =
            succeeds(cluster, &["apply", "-f", file.to_str().context("a path")?, "--diff", "--yes"]).await?;
        for text in [status, corrected, cluster.node(0).log()] {
            ensure!(!text.contains(PASTED), "{text}");
        }
        Ok(())
    })
}

#[test]
fn a_token_is_not_taken_for_the_name_of_a_variable() -> Result<()> {
    with_secrets(1, async |cluster, _| {
        let settings = |variable: &str| {
            let upstream = "images: 'a.example/**', repositories: 'a/**', url: 'http://127.0.0.1:1'";
            format!("{{kind: settings, upstreams: [{{{upstream}, credentials: 'env:{variable}'}}]}}")
        };
        for variable in [PASTED.to_owned(), format!("ghp_{PASTED}")] {
            let (done, said) = apply(cluster, &settings(&variable)).await?;
            ensure!(!done && said.contains("looks like the secret itself") && !said.contains(PASTED), "{said}");
        }
        let file = cluster.folder().join("issuer.yaml");
        let (done, said) = flotilla(&["apply", "-f", file.to_str().context("a path")?, "--dry-run"]).await?;
        ensure!(!done && !said.contains("is valid") && !said.contains(PASTED), "{said}");
        cluster.client().get("/api/v1/documents/settings/default/history").await?.expect(&[404])?;
        ensure!(!cluster.node(0).log().contains(PASTED));

        let (done, said) = apply(cluster, &settings("FLOTILLA_ABSENT")).await?;
        ensure!(done && said.contains("Provide the credentials there"), "{said}");
        Ok(())
    })
}
