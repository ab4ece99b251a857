//! What people do about their own accounts, and what administrators do about those of others.

use std::fs;

use anyhow::{Context, Result, ensure};
use chaos_tests::client::{Method, Way};
use chaos_tests::cluster::Cluster;
use chaos_tests::image::Image;
use serde_json::json;

use super::on_protected;
use super::visitor::Visitor;
use crate::fixture::{command, want};

/// `htpasswd -nbB Dora_M wonderland`, as Windows saves it.
const HTPASSWD: &str =
    "\u{feff}# The old registry\r\nDora_M:$2y$05$Zm9vYmFyYmF6cXV4MTIzNO3jQiUBW4DKRd8pjFZAyHLw6NM7S4Pie\r\n";

/// Runs a command with the cluster secret: whether it succeeded, and what it said.
async fn operate(cluster: &Cluster, arguments: &[&str]) -> Result<(bool, String)> {
    let secret = cluster.secret_file();
    command(cluster, &[arguments, &["--secret-file", secret.to_str().context("a path")?]].concat()).await
}

async fn import_dora(cluster: &Cluster) -> Result<(bool, String)> {
    let file = cluster.folder().join("htpasswd");
    fs::write(&file, HTPASSWD)?;
    operate(cluster, &["user", "import", file.to_str().context("a path")?]).await
}

#[test]
fn users_change_their_password_and_nothing_else() -> Result<()> {
    on_protected(async |cluster, root| {
        let (done, said) = import_dora(cluster).await?;
        ensure!(done, "{said}");
        let (done, said) = operate(cluster, &["user", "groups", "dora-m", "--add", "shop"]).await?;
        ensure!(done, "{said}");
        root.apply("kind: access\nrules: [{who: ['group:shop'], may: pull, repositories: ['shop/**']}]").await?;
        for repository in ["shop/cart", "team/app"] {
            root.push(repository, "v1", &Image::random(&mut rand::rng(), &[2_000]), Way::Put).await?;
        }
        let dora = cluster.client().logged_in("Dora_M", "wonderland");
        let node = &cluster.node(0).url;
        let listed = dora.get("/api/v1/repositories").await?.expect(&[200])?.text();
        ensure!(listed.contains("shop/cart") && !listed.contains("team"), "{listed}");
        let mut browser = Visitor::logged_in(node, "dora-m", "wonderland").await?;
        let token = browser.token(node).await?;
        let personal = cluster.client().logged_in("token", &token);

        for (client, body, status) in [
            (&dora, json!({"current": "wrong", "new": "looking-glass"}), 403),
            (&personal, json!({"current": token, "new": "looking-glass"}), 403),
            (&dora, json!({"current": "wonderland", "new": "short"}), 400),
            (&dora, json!({"current": "wonderland", "new": "looking-glass", "groups": ["admins"]}), 400),
            (&dora, json!({"current": "wonderland", "new": "looking-glass"}), 200),
        ] {
            want(client, Method::PUT, "/api/v1/account/password", &[], body.to_string(), &[status]).await?;
        }
        let profile = cluster.client().logged_in("dora-m", "looking-glass").get("/api/v1/account").await?.json();
        ensure!(profile["groups"] == json!(["shop"]) && profile["permissions"] == json!(["pull shop/**"]), "{profile}");
        dora.get("/v2/").await?.expect(&[401])?;
        personal.get("/v2/").await?.expect(&[401])?;
        ensure!(!browser.has_session(node).await?);
        Ok(())
    })
}
