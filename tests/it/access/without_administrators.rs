//! What needs no administrator: the undo of an owner, and the end of one's own tokens.

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Method, Reply, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::Image;
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use super::token;
use super::visitor::{Visitor, between};
use crate::fixture::{SOON, add, command, on_cluster_with, succeeds, tags_of, want};

const REVOKE: &str = "/api/v1/account/revoke";

const RULES: &str = "kind: access
delegations: [{name: pay, path: pay, owners: ['user:lea']}]
rules: [{who: ['user:eve'], may: admin}, {who: ['robot:hidden-ci'], may: pull, repositories: ['**']}]
";

/// Runs a test on one node that wants logins. The test gets an administrator.
fn on_one_node(test: impl AsyncFnOnce(&Cluster, &Client) -> Result<()>) -> Result<()> {
    on_cluster_with(Options { nodes: 1, auth: true, ..Options::default() }, async |cluster| {
        let root = cluster.client().logged_in("root", &add(cluster, &["user", "add", "root", "--admin"]).await?);
        root.apply(RULES).await?;
        test(cluster, &root).await
    })
}

async fn user(cluster: &Cluster, name: &str) -> Result<Client> {
    Ok(cluster.client().logged_in(name, &add(cluster, &["user", "add", name]).await?))
}

fn image() -> Image {
    Image::random(&mut rand::rng(), &[20_000])
}

/// Asks for an undo, whose response must name nothing that is hidden from the owner.
async fn undo(owner: &Client, request: Value, status: u16) -> Result<Reply> {
    let reply = want(owner, Method::POST, "/api/v1/undo", &[], request.to_string(), &[status]).await?;
    ensure!(!reply.text().contains("hidden") && !reply.text().contains("payroll"), "{request}: {}", reply.text());
    Ok(reply)
}

#[test]
fn the_undo_of_an_owner_ends_at_their_path() -> Result<()> {
    on_one_node(async |cluster, root| {
        let lea = user(cluster, "lea").await?;
        let eve = user(cluster, "eve").await?;
        let good = image();
        let bad = image();
        root.push("pay/app", "v1", &good, Way::Put).await?;
        root.push("hidden/old", "v1", &bad, Way::Put).await?;
        for repository in ["pay/app", "payroll/app"] {
            eve.push(repository, "v1", &bad, Way::Put).await?;
        }
        root.push("hidden/copy", "v1", &bad, Way::Put).await?;
        eve.delete("/api/v1/repositories/hidden/old").await?.expect(&[200])?;
        eve.apply("{kind: cluster, name: hidden}\n---\n{kind: access, name: pay}").await?;

        for (by, repositories) in [("eve", json!(["*/old", "*l/**"])), ("nobody", json!([])), ("root", json!(["a"]))] {
            let request = json!({"by": by, "since": "1h", "repositories": repositories, "dry_run": true});
            let plan = undo(&lea, request, 200).await?;
            ensure!(plan.json()["tags"] == json!([]) && !plan.text().contains("no account"), "{}", plan.text());
        }

        let done = undo(&lea, json!({"by": "eve", "since": "1h", "repositories": ["**"]}), 200).await?.json();
        ensure!(done["paths"] == json!(["pay"]) && done["pushed"][0]["is_copy"] == false, "{done}");
        ensure!(done["documents"][0]["document"] == "access/pay", "{done}");
        root.pull_manifest("pay/app", "v1", &good.digest).await?;
        ensure!(tags_of(root, "payroll/app").await? == ["v1"]);
        root.manifest("hidden/old", "v1").await?.expect(&[404])?;

        undo(&lea, done["reversal"].clone(), 200).await?;
        root.pull_manifest("pay/app", "v1", &bad.digest).await?;
        Ok(())
    })
}

#[test]
fn the_undo_of_an_owner_keeps_to_quotas_and_immutable_tags() -> Result<()> {
    on_one_node(async |cluster, root| {
        let lea = user(cluster, "lea").await?;
        root.apply("{kind: settings, immutable_tags: [{name: releases, repositories: '**', tags: 'r*'}]}").await?;
        root.apply("{kind: retention, quotas: [{repositories: 'pay/**', limit: 30KiB}]}").await?;
        root.push("pay/old", "v1", &image(), Way::Put).await?;
        lea.delete("/api/v1/repositories/pay/old").await?.expect(&[200])?;
        lea.push("pay/new", "r1", &image(), Way::Put).await?;

        let request = json!({"by": "lea", "since": "1h"});
        ensure!(undo(&lea, request.clone(), 409).await?.text().contains("exceed a quota"));
        root.manifest("pay/old", "v1").await?.expect(&[404])?;
        root.apply("{kind: retention, quotas: [{repositories: 'pay/**', limit: 50KiB}]}").await?;
        ensure!(undo(&lea, request, 200).await?.text().contains("it is immutable"));
        ensure!(tags_of(root, "pay/old").await? == ["v1"] && tags_of(root, "pay/new").await? == ["r1"]);
        Ok(())
    })
}

#[test]
fn an_owner_only_learns_the_reasons_in_their_own_document() -> Result<()> {
    on_one_node(async |cluster, _| {
        let lea = user(cluster, "lea").await?;
        add(cluster, &["robot", "add", "hidden-ci", "--expires", "1ms"]).await?;
        add(cluster, &["robot", "add", "pay.ci", "--team", "pay", "--expires", "1ms"]).await?;
        lea.apply("{kind: access, name: pay, rules: [{who: ['user:ann'], may: push, repositories: ['pay/**']}]}")
            .await?;
        for (question, status, said) in [
            ("who=ann&may=push&repository=pay/a", 200, "of the document access/pay"),
            ("who=robot:hidden-ci&may=pull&repository=pay/a", 200, "granted outside"),
            ("who=root&may=pull&repository=pay/a", 200, "granted outside"),
            ("who=nobody&may=pull&repository=pay/a", 200, "no access rule allows it"),
            ("who=robot:pay.ci&may=pull&repository=pay/a", 200, "its last token expired"),
            ("who=root&may=pull&repository=payroll/a", 403, "as an owner"),
            ("who=root&may=admin&repository=pay/a", 403, "as an owner"),
            ("who=root&may=pull", 403, "as an owner"),
        ] {
            let reply = lea.get(&format!("/api/v1/access/explain?{question}")).await?.expect(&[status])?;
            ensure!(reply.text().contains(said), "{question}: {}", reply.text());
        }
        Ok(())
    })
}

#[test]
fn people_end_their_own_tokens_and_sessions() -> Result<()> {
    on_one_node(async |cluster, root| {
        let node = &cluster.node(0).url;
        let ann_password = add(cluster, &["user", "add", "ann"]).await?;
        let bob_password = add(cluster, &["user", "add", "bob"]).await?;
        let ann = cluster.client().logged_in("ann", &ann_password);
        let mut anns_browser = Visitor::logged_in(node, "ann", &ann_password).await?;
        let mut bobs_browser = Visitor::logged_in(node, "bob", &bob_password).await?;
        let anns_login = format!("token:{}", anns_browser.token(node).await?);
        let bob = cluster.client().logged_in("token", &bobs_browser.token(node).await?);

        let bearer = cluster.client().authorized(&format!("Bearer {}", token(&ann, &["repository:a:pull"]).await?));
        bearer.post(REVOKE).await?.expect(&[401])?;
        let robot = cluster.client().logged_in("ci", &add(cluster, &["robot", "add", "ci"]).await?);
        ensure!(robot.post(REVOKE).await?.expect(&[400])?.text().contains("robot token ci --revoke"));
        ensure!(!command(cluster, &["user", "revoke", "bob", "--user", &anns_login]).await?.0);

        let said = succeeds(cluster, &["user", "revoke", "ann", "--user", &anns_login]).await?;
        ensure!(said.contains("has been revoked, too"), "{said}");
        ann.post(REVOKE).await?.expect(&[429])?;
        ensure!(!command(cluster, &["whoami", "--user", &anns_login]).await?.0);
        ensure!(!anns_browser.has_session(node).await?);
        bob.get("/v2/").await?.expect(&[200])?;

        let mut stolen = bobs_browser.clone();
        bobs_browser.send(Method::POST, node, "/ui/account/revoke", "proof=").await?.expect(&[403])?;
        let proof = bobs_browser.proof(node).await?;
        let plan = bobs_browser.get(node, "/ui/account/revoke").await?.expect(&[200])?.text();
        let form = format!("{proof}&shown={}", between(&plan, r#"name="shown" value=""#, "\"")?);
        bobs_browser.send(Method::POST, node, "/ui/account/revoke", &form).await?.expect(&[200])?;
        ensure!(bobs_browser.cookies.is_empty() && !stolen.has_session(node).await?);
        bob.get("/v2/").await?.expect(&[401])?;

        let history = root.get("/api/v1/documents/revocations/default/history").await?.expect(&[200])?.json();
        ensure!(history["versions"].as_array().context("versions")?.len() == 1, "{history}");
        let listed = root.get("/api/v1/documents/revocations/default").await?.expect(&[200])?.text();
        ensure!(listed.contains("ann") && listed.contains("bob"), "{listed}");
        Ok(())
    })
}

#[test]
fn a_copied_user_ends_their_tokens_at_a_second_site() -> Result<()> {
    on_one_node(async |follower, root| {
        let source = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        let password = add(&source, &["user", "add", "ann"]).await?;
        root.apply(&format!("{{kind: follow, name: a, accounts: true, urls: {:?}}}", source.urls())).await?;
        until_ok(SOON, "the account is copied", async || {
            Ok(root.get("/api/v1/documents/user/ann").await?.expect(&[200])?)
        })
        .await?;

        let node = &follower.node(0).url;
        let mut browser = Visitor::logged_in(node, "ann", &password).await?;
        let ann = follower.client().logged_in("token", &browser.token(node).await?);
        ann.post(REVOKE).await?.expect(&[200])?;
        ann.get("/v2/").await?.expect(&[401])?;
        Ok(())
    })
}
