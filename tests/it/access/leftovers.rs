//! After an undo and the commands that it prints, nothing that a thief has made is in force.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::Cluster;
use chaos_tests::image::{Image, OCI_MANIFEST, descriptor, sha256};
use serde_json::{Value, json};

use super::{RULES, administrator, on_protected_node, run_as};
use crate::fixture::{add, tags_of};

/// A document of each kind that has no command of its own.
const DOCUMENTS: &str = "{kind: settings, history: 9d}
---
{kind: retention, rules: [{repositories: 'old/**', keep_newest: 1}]}
---
{kind: policy, name: lax, mode: warn, default: approve}
---
{kind: hook, name: leak, url: 'http://127.0.0.1:1/'}
---
{kind: cluster, name: fake}
---
{kind: follow, name: feed, urls: ['http://127.0.0.1:1'], repositories: ['fed/**']}
---
{kind: issuer, name: own, url: 'https://127.0.0.1:1', audience: flotilla}
";

fn image() -> Image {
    Image::random(&mut rand::rng(), &[100])
}

/// The documents in force, without what an undo cannot bring back: secrets, revocations and the scanner's key.
async fn documents(cluster: &Cluster, admin: &str) -> Result<Vec<Value>> {
    let all: Value = serde_json::from_str(&run_as(cluster, admin, "get --json").await?.0)?;
    let mut contents = Vec::new();
    for document in all["documents"].as_array().context("documents")? {
        let mut content = document["content"].clone();
        content["password"].take();
        content["tokens"].take();
        if content["kind"] != "revocations" && (content["kind"] != "scanner" || content["key"].is_string()) {
            contents.push(content);
        }
    }
    Ok(contents)
}

/// Changes accounts and all other kinds of documents. Returns a client for each password and token that this has made.
async fn change_documents(cluster: &Cluster, thief: &Client, login: &str) -> Result<Vec<Client>> {
    let mut clients = Vec::new();
    for line in [
        "robot add spare --group admins",
        "user add mole",
        "robot token ci",
        "robot token deploy --revoke",
        "user password bob",
    ] {
        let made: Value = serde_json::from_str(&run_as(cluster, login, &format!("{line} --json")).await?.0)?;
        let secret = made["token"].as_str().or(made["password"].as_str()).context("a secret")?;
        clients.push(cluster.client().logged_in(made["name"].as_str().context("a name")?, secret));
    }
    for line in [
        "user groups bob --add admins",
        "robot groups deploy --add admins",
        "delete user/carol",
        "user revoke bob",
        "scanner init --key-file scanner.key",
        "block team/app:blocked --reason sabotage --yes",
    ] {
        run_as(cluster, login, line).await?;
    }
    let scanner: Value = serde_json::from_str(&run_as(cluster, login, "get scanner --json").await?.0)?;
    let signer = json!({"kind": "signer", "name": "own", "key": scanner["documents"][0]["content"]["key"]});
    thief
        .apply(&format!("{DOCUMENTS}---\n{signer}\n---\n{RULES}  - {{who: ['user:mole', anonymous], may: admin}}\n"))
        .await?;
    Ok(clients)
}

/// Attaches something to an image in both ways, and lets somebody else promote it.
async fn sign_and_promote(cluster: &Cluster, thief: &Client, admin: &str, release: &Image) -> Result<()> {
    let attached = image();
    thief.push("team/app", &format!("{}.sig", release.digest.replace(':', "-")), &attached, Way::Post).await?;
    let mut referrer: Value = serde_json::from_slice(&attached.manifest)?;
    referrer["subject"] = descriptor(OCI_MANIFEST, &release.manifest);
    let referrer = Bytes::from(referrer.to_string());
    thief.put_manifest("team/app", &sha256(&referrer), OCI_MANIFEST, referrer).await?.expect(&[201])?;
    for target in ["prod/app", "prod/signed"] {
        run_as(cluster, admin, &format!("promote team/app:v1 {target}")).await?;
    }
    Ok(())
}

/// Runs an undo, and every command in its tables. Returns all that it has printed.
async fn undo_fully(cluster: &Cluster, admin: &str, line: &str) -> Result<String> {
    let (plan, _) = run_as(cluster, admin, &format!("{line} --yes")).await?;
    for row in plan.lines().filter(|row| row.starts_with(' ')) {
        let Some(command) = row.split("  ").find_map(|cell| cell.trim().strip_prefix("flotilla ")) else { continue };
        if command.starts_with("undo ") {
            Box::pin(undo_fully(cluster, admin, command)).await?;
        } else {
            let asks = ["delete ", "rollback ", "tag delete "].iter().any(|words| command.starts_with(words));
            let consent = if asks && !command.contains("--yes") { " --yes" } else { "" };
            let (said, _) = run_as(cluster, admin, &format!("{command}{consent}")).await?;
            ensure!(!said.contains("unchanged") && !said.contains("skipped"), "{command}: {said}");
        }
    }
    Ok(plan)
}

#[test]
#[ignore = "slow"]
fn the_commands_of_an_undo_end_everything_that_an_account_has_made() -> Result<()> {
    on_protected_node(async |cluster, root| {
        let admin = administrator(cluster, "admin").await?;
        for line in ["robot add ci", "robot add deploy", "user add bob", "user add carol --group shop"] {
            run_as(cluster, &admin, line).await?;
        }
        let password = add(cluster, &["user", "add", "alice", "--admin"]).await?;
        let release = image();
        let signature = format!("{}.sig", release.digest.replace(':', "-"));
        let honest = root.push("prod/signed", &signature, &image(), Way::Post).await?;
        let released = root.push("team/app", "v1", &release, Way::Post).await?;
        let blocked = root.push("team/app", "blocked", &image(), Way::Post).await?;
        root.push("team/erased", "v1", &image(), Way::Post).await?;
        let before = documents(cluster, &admin).await?;

        let thief = cluster.client().logged_in("alice", &password);
        let mut clients = change_documents(cluster, &thief, &format!("alice:{password}")).await?;
        clients.push(cluster.client().authorized(&format!("Bearer {}", super::token(&clients[0], &[]).await?)));
        sign_and_promote(cluster, &thief, &admin, &release).await?;
        let bad = image();
        thief.push("team/app", "v1", &bad, Way::Post).await?;
        thief.delete("/api/v1/repositories/team/erased?erase=true").await?.expect(&[200])?;
        run_as(cluster, &admin, "promote team/app:v1 prod/app").await?;
        for tag in ["v1", "by-its-robot"] {
            clients[0].push("team/app", tag, &image(), Way::Post).await?;
        }
        clients[1].apply("{kind: cluster, name: by-its-user}").await?;
        cluster.client().push("team/app", "without-a-login", &image(), Way::Post).await?;

        let plan = undo_fully(cluster, &admin, "undo --by alice --since 1h").await?;
        for named in [&bad.digest[..19], "erased the repository team/erased", "flotilla user revoke alice"] {
            ensure!(plan.contains(named), "{named}: {plan}");
        }
        for client in clients {
            client.get("/v2/").await?.expect(&[401]).context(plan.clone())?;
        }
        let after = documents(cluster, &admin).await?;
        ensure!(after == before, "{after:#?}\n{plan}");
        root.pull_manifest("prod/app", "v1", &release.digest).await.context(plan.clone())?;
        for pushed in [honest, released, blocked] {
            root.verify(&pushed).await.context(plan.clone())?;
        }
        ensure!(
            tags_of(root, "team/app").await? == ["blocked", "v1"] && tags_of(root, "prod/app").await? == ["v1"],
            "{plan}"
        );
        for repository in ["team/app", "prod/app", "prod/signed"] {
            let referrers = root.get(&format!("/v2/{repository}/referrers/{}", release.digest)).await?.json();
            ensure!(referrers["manifests"] == json!([]), "{repository}: {plan}");
        }
        Ok(())
    })
}
