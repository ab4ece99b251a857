//! The retention documents of teams.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::Client;
use chaos_tests::cluster::Options;
use chaos_tests::wait::until_ok;
use serde_json::Value;

use super::{Staff, TEAMS, is_refused, on_teams, on_teams_with, push_tags, single};
use crate::fixture::{SOON, tags_of};

const HOUR: Duration = Duration::from_secs(60 * 60);

/// The retention document of a team whose path is its name.
fn keep_newest(team: &str, count: usize) -> String {
    format!("{{kind: retention, name: {team}, rules: [{{repositories: '{team}/**', keep_newest: {count}}}]}}")
}

async fn push_builds(root: &Client) -> Result<()> {
    for repository in ["pay/app", "web/app"] {
        push_tags(root, repository, &["old", "recent"]).await?;
    }
    Ok(())
}

async fn plan(client: &Client) -> Result<Value> {
    Ok(client.get("/api/v1/retention/plan").await?.expect(&[200])?.json())
}

fn time(value: &Value) -> Result<SystemTime> {
    Ok(humantime::parse_rfc3339(value.as_str().context("a time")?)?)
}

#[test]
fn the_rules_of_owners_need_no_default_document_and_end_with_the_delegation() -> Result<()> {
    on_teams(async |_, Staff { root, lead, .. }| {
        push_builds(root).await?;
        lead.apply(&keep_newest("pay", 1)).await?;
        root.get("/api/v1/documents/retention/default").await?.expect(&[404])?;
        let without_owners = TEAMS.replace("['group:leads']", "[]");
        let only_for_access = TEAMS.replace(", owners: ['group:leads']", "");
        for (access, total) in [(TEAMS, 1), (only_for_access.as_str(), 0), (without_owners.as_str(), 1)] {
            root.apply(access).await?;
            let plan = plan(root).await?;
            ensure!(plan["total"] == total, "{access}{plan}");
        }

        root.delete("/api/v1/documents/access/default").await?.expect(&[200])?;
        root.post("/api/v1/retention/run").await?.expect(&[200])?;
        ensure!(tags_of(root, "pay/app").await? == ["old", "recent"]);

        root.apply(TEAMS).await?;
        root.post("/api/v1/retention/run").await?.expect(&[200])?;
        ensure!(tags_of(root, "pay/app").await? == ["recent"]);
        ensure!(tags_of(root, "web/app").await? == ["old", "recent"]);
        Ok(())
    })
}

/// Pushes to a repository and deletes it. Returns for how long it can be restored.
async fn restorable_for(client: &Client, repository: &str) -> Result<Duration> {
    push_tags(client, repository, &["v1"]).await?;
    client.delete(&format!("/api/v1/repositories/{repository}")).await?.expect(&[200])?;
    let list = client.get("/api/v1/deleted-repositories").await?.expect(&[200])?.json();
    let mut all = list["repositories"].as_array().into_iter().flatten();
    let deleted = all.find(|one| one["repository"] == repository).with_context(|| list.to_string())?;
    Ok(time(&deleted["restorable_until"])?.duration_since(time(&deleted["deleted_at"])?)?)
}

#[test]
fn owners_can_neither_shorten_nor_extend_the_history() -> Result<()> {
    on_teams(async |_, Staff { root, lead, .. }| {
        let document = |rules: &str| format!("{{kind: retention, name: pay, rules: [{rules}]}}");
        let short = "{repositories: pay/builds, keep_newest: 5, history: 2h}";
        let wide = "{repositories: 'pay/**', keep_newest: 5}";
        is_refused(lead, &document(short), 403, "`history`").await?;

        root.apply("{kind: retention, rules: [{repositories: pay/scratch, keep_newest: 5, history: 1h}]}").await?;
        root.apply(&document(short)).await?;
        for rules in [short.replace("2h", "1s"), short.replace("pay/builds", "pay/app"), wide.to_owned()] {
            is_refused(lead, &document(&rules), 403, "`history`").await?;
        }
        lead.delete("/api/v1/documents/retention/pay").await?.expect(&[403])?;

        // Of several rules, the longest history counts. That of an owner has no say.
        lead.apply(&document(&format!("{short}, {wide}"))).await?;
        for (repository, hours) in [("pay/scratch", 1), ("pay/builds", 2), ("pay/app", 7 * 24)] {
            let kept = restorable_for(lead, repository).await?;
            ensure!(kept == HOUR * hours, "{repository} is kept for {kept:?}");
        }
        Ok(())
    })
}

#[test]
fn the_hour_of_notice_counts_for_each_document_alone() -> Result<()> {
    on_teams(async |_, Staff { root, lead, rival }| {
        let deletes_from = async |client: &Client| time(&plan(client).await?["deletes_from"]);
        push_builds(root).await?;
        lead.apply(&keep_newest("pay", 1)).await?;
        let for_pay = deletes_from(lead).await?;

        rival.apply(&keep_newest("web", 1)).await?;
        let for_web = deletes_from(rival).await?;
        ensure!(for_web > for_pay);
        ensure!(deletes_from(lead).await? == for_pay, "another team has postponed the deletions");
        ensure!(deletes_from(root).await? == for_pay, "the plan of everything has the first deletion");

        lead.apply(&keep_newest("pay", 1).replace("pay/**", "pay/app")).await?;
        ensure!(deletes_from(lead).await? > for_web);
        ensure!(deletes_from(rival).await? == for_web, "another team has postponed the deletions");
        Ok(())
    })
}

#[test]
#[ignore = "needs test tools"]
fn the_leader_deletes_for_one_team_while_the_document_of_another_is_new() -> Result<()> {
    on_teams_with(Options { clocks: true, ..single() }, async |cluster, Staff { root, lead, rival }| {
        push_builds(root).await?;
        lead.apply(&keep_newest("pay", 1)).await?;
        let node = cluster.node(0);
        node.set_clock(2 * HOUR.as_secs() as i64)?;
        rival.apply(&keep_newest("web", 1)).await?;

        // The leader applies the rules at its start, and then only every ten minutes.
        node.kill();
        node.restart()?;
        cluster.wait_ready(SOON).await?;
        until_ok(SOON, "the older rules are applied", async || {
            let tags = tags_of(root, "pay/app").await?;
            ensure!(tags == ["recent"], "{tags:?}");
            Ok(())
        })
        .await?;
        let plan = plan(rival).await?;
        ensure!(plan["tags"][0]["tag"] == "old" && plan["deletes_from"].is_string(), "{plan}");
        Ok(())
    })
}
