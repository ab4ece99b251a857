//! Passwords and tokens that have ended stay ended. `raft/src/state_machine/tests/accounts.rs` shows that no command gets past
//! the rule; these tests show what people see.

use std::fs;

use anyhow::{Result, ensure};
use chaos_tests::client::{Client, Method};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::wait::until_ok;

use crate::fixture::{SOON, on_cluster_with, succeeds, want};

fn single() -> Options {
    Options { nodes: 1, ..Options::default() }
}

/// A robot with one token, whose hash repeats a digit.
fn robot(name: &str, digit: &str) -> String {
    format!("{{kind: robot, name: {name}, tokens: [{{sha256: '{}'}}]}}", digit.repeat(64))
}

/// The hash of a password, which repeats a letter.
fn hash(letter: &str) -> String {
    format!("$2y$05${}.{}.", letter.repeat(21), letter.repeat(30))
}

fn user(name: &str, letter: &str) -> String {
    format!("{{kind: user, name: {name}, password: '{}'}}", hash(letter))
}

/// Writes a file beside a cluster, and returns its path.
fn file(cluster: &Cluster, text: &str) -> Result<String> {
    let path = cluster.folder().join("input.yaml");
    fs::write(&path, text)?;
    Ok(path.display().to_string())
}

async fn apply(cluster: &Cluster, documents: &[&str], options: &[&str]) -> Result<String> {
    succeeds(cluster, &[&["apply", "--yes", "-f", &file(cluster, &documents.join("\n---\n"))?], options].concat()).await
}

/// The text of a document; empty if there is none.
async fn text(client: &Client, name: &str) -> Result<String> {
    let reply = client.get(&format!("/api/v1/documents/{name}")).await?.expect(&[200, 404])?;
    Ok(if reply.status == 200 { reply.text() } else { String::new() })
}

async fn revision(client: &Client) -> Result<String> {
    Ok(client.get("/api/v1/documents").await?.expect(&[200])?.json()["revision"].to_string())
}

const PRUNE: &[&str] = &["--prune", "--source", "git"];

#[test]
fn every_command_leaves_an_ended_secret_out_and_applies_the_rest() -> Result<()> {
    on_cluster_with(single(), async |cluster| {
        let client = cluster.client();
        let backup = cluster.folder().join("backup").display().to_string();
        apply(cluster, &[&robot("ci", "a"), &user("ann", "a"), &user("bob", "a")], &[]).await?;
        let first = revision(&client).await?;
        succeeds(cluster, &["export", "--everything", &backup]).await?;
        apply(cluster, &[&robot("ci", "b"), &user("ann", "b")], &[]).await?;
        succeeds(cluster, &["delete", "user/bob"]).await?;

        let stale =
            [robot("ci", "a"), user("ann", "a"), user("bob", "a")].map(|it| it.replacen('{', "{groups: [new], ", 1));
        let stale = stale.each_ref().map(String::as_str);
        for said in [
            succeeds(cluster, &["rollback", "robot/ci", "--to", &first]).await?,
            succeeds(cluster, &["rollback", "user/ann", "--to", &first]).await?,
            succeeds(cluster, &["user", "import", &file(cluster, &format!("bob:{}", hash("a")))?]).await?,
            succeeds(cluster, &["import", "--everything", "--yes", &backup]).await?,
            apply(cluster, &[&robot("renamed", "a"), &user("renamed", "a")], &[]).await?,
            apply(cluster, &stale, &[]).await?,
            apply(cluster, &stale, PRUNE).await?,
        ] {
            ensure!(said.contains("is not restored") && !said.contains("created"), "{said}");
        }
        let all = succeeds(cluster, &["get"]).await?;
        ensure!(!all.contains("aaaaaaaa") && all.matches("new").count() == 2, "{all}");
        let said = apply(cluster, &stale, PRUNE).await?;
        ensure!(said.contains("robot/ci unchanged") && said.contains("user/ann unchanged"), "{said}");

        let said = apply(cluster, &[&robot("copy", "b")], &[]).await?;
        ensure!(said.contains("a token of robot/ci is left out") && said.contains("robot/copy skipped"), "{said}");
        let said = apply(cluster, &[&robot("build", "b")], PRUNE).await?;
        ensure!(said.contains("robot/build created") && !said.contains("warning"), "{said}");

        let said = succeeds(cluster, &["rollback", "user/bob", "--to", &first, "--revive-secrets"]).await?;
        ensure!(said.contains("works again") && text(&client, "user/bob").await?.contains(&hash("a")), "{said}");
        Ok(())
    })
}

#[test]
fn whatever_ends_a_secret_names_the_node_that_has_not_confirmed_it() -> Result<()> {
    on_cluster_with(Options::default(), async |cluster| {
        apply(cluster, &[&robot("ci", "1"), &robot("cd", "2"), &user("alice", "a")], &[]).await?;
        let said = succeeds(cluster, &["robot", "token", "ci"]).await?;
        ensure!(!said.contains("caught up"), "{said}");

        cluster.node(2).kill();
        let warning = format!("until they have caught up: {}", cluster.node(2).name);
        let revoke = async || succeeds(cluster, &["robot", "token", "ci", "--revoke"]).await;
        for said in [
            until_ok(SOON, "the others have a leader", revoke).await?,
            succeeds(cluster, &["user", "password", "alice"]).await?,
            apply(cluster, &[&robot("cd", "3")], &[]).await?,
            succeeds(cluster, &["delete", "robot/cd", "--yes"]).await?,
        ] {
            ensure!(said.contains(&warning), "{said}");
        }
        Ok(())
    })
}

#[test]
fn a_backup_and_a_second_site_know_what_has_ended() -> Result<()> {
    on_cluster_with(single(), async |source| {
        let backup = source.folder().join("backup").display().to_string();
        apply(source, &[&robot("ci", "a"), &robot("old", "c"), &user("ann", "a"), &user("bob", "a")], &[]).await?;
        apply(source, &[&robot("ci", "b"), &user("ann", "b")], &[]).await?;
        succeeds(source, &["user", "revoke", "ann"]).await?;
        ensure!(succeeds(source, &["delete", "revocations"]).await?.contains("skipped"));
        succeeds(source, &["export", "--everything", &backup]).await?;

        let restored = &Cluster::start(single()).await?;
        let said = succeeds(restored, &["import", "--everything", "--yes", &backup]).await?;
        ensure!(!said.contains("warning"), "{said}");
        let records = async |site: &Cluster| anyhow::Ok(site.client().get("/api/v1/revocations").await?.json());
        ensure!(records(restored).await? == records(source).await?);

        let follower = &Cluster::start(single()).await?;
        follower
            .client()
            .apply(&format!("{{kind: follow, name: a, accounts: true, urls: {:?}}}", source.urls()))
            .await?;
        let arrives = async |name: &str| {
            until_ok(SOON, "the account is copied", async || {
                ensure!(!text(&follower.client(), name).await?.is_empty());
                Ok(())
            })
            .await
        };
        arrives("robot/old").await?;
        apply(source, &["{kind: robot, name: old, tokens: []}", &robot("new", "c")], &[]).await?;
        arrives("robot/new").await?;
        follower.client().delete("/api/v1/documents/follow/a").await?.expect(&[200])?;

        for site in [restored, follower] {
            let client = site.client();
            ensure!(text(&client, "revocations/default").await?.contains("name: ann"));
            ensure!(text(&client, "user/bob").await?.contains(&hash("a")));
            let said = apply(site, &[&robot("renamed", "a"), &user("ann", "a")], &[]).await?;
            ensure!(said.contains("robot/renamed skipped") && said.contains("a former password"), "{said}");
        }
        Ok(())
    })
}

#[test]
fn a_restore_deletes_the_ended_accounts_that_a_new_cluster_got_from_git() -> Result<()> {
    on_cluster_with(single(), async |source| {
        let backup = source.folder().join("backup").display().to_string();
        apply(source, &[&robot("ci", "a"), &robot("old", "b"), &user("ann", "a"), &user("bob", "a")], &[]).await?;
        for account in ["robot/ci", "robot/old", "user/bob"] {
            succeeds(source, &["delete", account]).await?;
        }
        succeeds(source, &["export", "--everything", &backup]).await?;

        let restored = &Cluster::start(single()).await?;
        let git = [robot("ci", "a"), robot("renamed", "b"), robot("new", "c"), user("bob", "a"), user("eve", "a")];
        let git = git.each_ref().map(String::as_str);
        apply(restored, &git, PRUNE).await?;
        let said = succeeds(restored, &["import", "--everything", "--yes", &backup]).await?;
        ensure!(said.matches("warning: deleted").count() == 3, "{said}");
        apply(restored, &git, PRUNE).await?;
        for (account, exists) in [
            ("robot/ci", false),
            ("robot/renamed", false),
            ("user/bob", false),
            ("robot/new", true),
            ("user/ann", true),
            ("user/eve", true),
        ] {
            ensure!(text(&restored.client(), account).await?.is_empty() != exists, "{account}: {said}");
        }
        Ok(())
    })
}

#[test]
fn an_old_backup_is_restored_and_its_shared_token_is_reported() -> Result<()> {
    on_cluster_with(single(), async |cluster| {
        let client = cluster.client();
        // The fingerprints of `ci` with the tokens `a` and `b`.
        let revocations = "{kind: revocations, users: [], declared: ['655af74cabbebea5', '8f5aeba65eb07ee1']}";
        let backup = [revocations, &robot("ci", "b"), &robot("copy", "b")].join("\n---\n");
        want(&client, Method::PUT, "/api/v1/documents?restore=true", &[], backup, &[200]).await?;
        let said = apply(cluster, &[&robot("renamed", "a")], &[]).await?;
        ensure!(said.contains("robot/renamed skipped"), "{said}");

        let status = async || anyhow::Ok(client.get("/api/v1/cluster").await?.text());
        ensure!(status().await?.contains("robot:ci and robot:copy have the same token"));
        client.apply(&robot("ci", "c")).await?;
        ensure!(status().await?.contains("robot:copy has a token that has been revoked"));
        client.apply(&robot("copy", "d")).await?;
        ensure!(!status().await?.contains("secret_reused"));
        Ok(())
    })
}
