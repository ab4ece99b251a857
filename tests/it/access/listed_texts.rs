//! The list of documents with their texts.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::Client;
use chaos_tests::wait::until_ok;
use serde_json::Value;

use super::{administrator, on_protected_node, run_as};
use crate::fixture::{SOON, add};

const RULES: &str = "kind: access
rules: [{who: ['user:auditor', 'user:both'], may: audit}]
delegations:
- {name: team, path: team, owners: ['user:owner', 'user:both']}
- {name: other, path: other, owners: ['user:nobody']}
---
{kind: access, name: team}
---
{kind: access, name: other}";

async fn versions(client: &Client, query: &str) -> Result<Vec<Value>> {
    let list = client.get(&format!("/api/v1/documents{query}")).await?.expect(&[200])?.json();
    list["versions"].as_array().cloned().context("versions")
}

#[test]
fn a_list_has_the_texts_that_its_client_can_read_one_by_one_and_the_audit_log_names_them() -> Result<()> {
    on_protected_node(async |cluster, root| {
        root.apply(RULES).await?;
        for team in ["team", "other"] {
            add(cluster, &["robot", "add", &format!("{team}.ci"), "--team", team]).await?;
        }
        for user in ["owner", "auditor", "both"] {
            let password = add(cluster, &["user", "add", user]).await?;
            let client = cluster.client().logged_in(user, &password);
            let listed = versions(&client, "?texts=true").await?;
            ensure!(listed.len() == versions(&client, "").await?.len());
            let mut read = BTreeSet::new();
            for version in versions(root, "").await? {
                let name = version["document"].as_str().context("a name")?;
                let alone = client.get(&format!("/api/v1/documents/{name}")).await?;
                let text = listed.iter().find(|one| one["document"] == name).and_then(|one| one["text"].as_str());
                ensure!(text.map(str::to_owned) == (alone.status == 200).then(|| alone.text()), "{user}: {name}");
                read.extend(text.map(|_| name.to_owned()));
            }
            ensure!(read.contains("access/team") && read.contains("robot/team.ci") == (user != "auditor"), "{read:?}");

            until_ok(SOON, "the audit log names the documents", async || {
                let log = root.get(&format!("/api/v1/audit?who=user:{user}")).await?.json();
                let records = log["records"].as_array().into_iter().flatten();
                let lists = records.filter(|record| record["path"] == "/api/v1/documents");
                let operations = lists.flat_map(|record| record["operations"].as_array().into_iter().flatten());
                let reads = operations.filter(|operation| operation["verb"] == "read_document");
                let named = BTreeSet::from_iter(reads.filter_map(|read| Some(read["name"].as_str()?.to_owned())));
                ensure!(named == read, "{named:?}");
                Ok(())
            })
            .await?;

            let robots = run_as(cluster, &format!("{user}:{password}"), "robot list").await;
            match robots {
                Ok((table, _)) => {
                    ensure!(user != "auditor" && table.contains("team.ci") && !table.contains("other.ci"))
                }
                Err(error) => {
                    ensure!(user == "auditor" && error.to_string().contains("only administrators"), "{error}")
                }
            }
        }
        Ok(())
    })
}

#[test]
fn texts_come_in_pages_of_a_limited_size() -> Result<()> {
    on_protected_node(async |cluster, root| {
        let admin = administrator(cluster, "admin").await?;
        let comment = format!("# {}\n", "x".repeat(60_000));
        for number in 0..20 {
            root.apply(&format!("{comment}kind: cluster\nname: c{number}")).await?;
        }
        ensure!(versions(root, "?texts=true&only=cluster").await?.len() == 18);
        ensure!(versions(root, "?texts=true&only=cluster/c1&only=robot").await?.len() == 2);
        let (all, _) = run_as(cluster, &admin, "get cluster").await?;
        ensure!(all.matches(&comment).count() == 20 && !all.contains("robot"));
        Ok(())
    })
}
