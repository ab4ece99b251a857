//! A team's retention document at two sites. Only the primary changes it.

use std::fs;

use anyhow::{Result, ensure};
use chaos_tests::client::Method;
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::tools;
use chaos_tests::wait::until_ok;

use super::bad_days::pair;
use super::scanner_keys::{await_copying, pair_with_scanner_key};
use super::teams::{TEAMS, document_when, retention, status_says};
use super::{catch_up, follow, on_sites, single, status_when};
use crate::fixture::{SOON, command, on_cluster_with, push_small, succeeds, tags_of, want};

const PAUSED: &str = "retention is paused for the team pay";

async fn has_rule(site: &Cluster, team: &str, count: u8) -> Result<()> {
    until_ok(SOON, &format!("{team} keeps {count} tags"), async || {
        let text = document_when(&site.client(), &format!("retention/{team}"), 200).await?;
        ensure!(text.starts_with(&retention(team, count)), "{text}");
        Ok(())
    })
    .await
}

/// Starts a stopped site with this release, and completes its upgrade.
pub(crate) async fn upgrade(site: &Cluster) -> Result<()> {
    site.node(0).set_program(&binary()?);
    site.node(0).restart()?;
    site.wait_ready(SOON).await?;
    let raise = async || Ok(site.client().post("/api/v1/cluster/upgrade").await?.expect(&[204])?);
    until_ok(SOON, "the level is raised", raise).await.map(drop)
}

/// Runs a test with two sites of the previous release.
pub(super) fn on_former_sites(test: impl AsyncFnOnce(&Cluster, &Cluster) -> Result<()>) -> Result<()> {
    let former = Options { binary: Some(tools::previous_release()?), ..single() };
    on_cluster_with(former.clone(), async |a| test(a, &Cluster::start(former).await?).await)
}

#[test]
fn a_replica_cannot_change_its_copy_and_git_skips_it() -> Result<()> {
    on_sites(async |a, b| {
        a.client().apply(&[TEAMS, &retention("pay", 1), &retention("web", 1)].join("\n---\n")).await?;
        pair(a, b, "accounts: true").await?;
        let file = b.folder().join("git.yaml");
        fs::write(&file, retention("pay", 7))?;
        let git = ["apply", "-f", &file.to_string_lossy(), "--prune", "--source", "git", "--yes"];
        let (is_done, said) = command(b, &git).await?;
        ensure!(is_done && said.contains("change it there"), "{said}");
        let said = succeeds(b, &git[..3]).await?;
        ensure!(said.contains("retention/pay skipped") && !said.contains("removes"), "{said}");
        want(&b.client(), Method::DELETE, "/api/v1/documents/retention/pay", &[], "", &[403]).await?;
        has_rule(b, "pay", 1).await?;

        succeeds(a, &["follow", "hand-over"]).await?;
        b.client().apply(&retention("web", 7)).await?;
        b.client().delete("/api/v1/documents/retention/pay").await?.expect(&[200])?;
        document_when(&a.client(), "retention/pay", 404).await?;
        has_rule(a, "web", 7).await?;
        ensure!(!command(a, &["status"]).await?.1.contains("is paused"));
        Ok(())
    })
}

#[test]
fn rules_that_only_the_replica_has_delete_no_replicated_image_after_a_switch() -> Result<()> {
    on_sites(async |a, b| {
        for (repository, tag) in [("pay/app", "v1"), ("pay/app", "v2"), ("web/app", "v1"), ("web/app", "v2")] {
            push_small(a, repository, tag).await?;
        }
        a.client().apply(TEAMS).await?;
        b.client().apply(&[TEAMS, &retention("pay", 1)].join("\n---\n")).await?;
        pair(a, b, "accounts: true").await?;
        status_says(b, PAUSED).await?;
        let file = b.folder().join("git.yaml");
        fs::write(&file, retention("web", 1))?;
        let said = succeeds(b, &["apply", "-f", &file.to_string_lossy(), "--prune", "--source", "git"]).await?;
        ensure!(said.contains("retention/web skipped"), "{said}");

        succeeds(a, &["follow", "hand-over"]).await?;
        succeeds(b, &["retention", "run"]).await?;
        for repository in ["pay/app", "web/app"] {
            ensure!(tags_of(&b.client(), repository).await? == ["v1", "v2"]);
        }
        Ok(())
    })
}

#[test]
fn a_copy_that_reaches_beyond_the_replicated_repositories_waits_for_an_administrator() -> Result<()> {
    on_sites(async |a, b| {
        for tag in ["v1", "v2"] {
            push_small(b, "pay/local", tag).await?;
        }
        a.client().apply(&[TEAMS, &retention("pay", 1)].join("\n---\n")).await?;
        follow(b, a, "repositories: [pay/prod/**]\naccounts: true").await?;
        catch_up(b, &a.client()).await?;
        status_says(b, PAUSED).await?;
        succeeds(b, &["retention", "run"]).await?;
        ensure!(tags_of(&b.client(), "pay/local").await? == ["v1", "v2"]);

        ensure!(succeeds(b, &["retention", "plan"]).await?.contains("paused for the team pay"));

        succeeds(b, &["retention", "confirm", "pay"]).await?;
        await_copying(a, b).await?;
        ensure!(!command(b, &["retention", "confirm", "pay"]).await?.0, "it still waits");
        succeeds(b, &["retention", "run"]).await?;
        ensure!(tags_of(&b.client(), "pay/local").await? == ["v2"]);
        Ok(())
    })
}

#[test]
fn only_an_administrator_ends_a_pause_and_not_a_deletion_at_the_primary_or_a_new_version() -> Result<()> {
    on_sites(async |a, b| {
        for tag in ["v1", "v2"] {
            push_small(b, "pay/local", tag).await?;
        }
        b.client().apply("{kind: retention, rules: [{repositories: '**', keep_newest: 1}]}").await?;
        a.client().apply(&[TEAMS, &retention("pay", 9)].join("\n---\n")).await?;
        follow(b, a, "repositories: [pay/prod/**]\naccounts: true").await?;
        status_says(b, PAUSED).await?;
        a.client().delete("/api/v1/documents/retention/pay").await?.expect(&[200])?;
        await_copying(a, b).await?;
        ensure!(!document_when(&b.client(), "retention/pay", 200).await?.contains("keep_newest"));
        status_says(b, PAUSED).await?;

        succeeds(b, &["follow", "take-over", "--yes"]).await?;
        b.client().apply(&retention("pay", 1)).await?;
        succeeds(b, &["retention", "run"]).await?;
        ensure!(tags_of(&b.client(), "pay/local").await? == ["v1", "v2"]);
        succeeds(b, &["retention", "confirm", "retention/pay"]).await?;
        succeeds(b, &["retention", "run"]).await?;
        ensure!(tags_of(&b.client(), "pay/local").await? == ["v2"]);
        Ok(())
    })
}

#[test]
fn the_pause_follows_the_replicated_repositories_when_they_change() -> Result<()> {
    on_sites(async |a, b| {
        a.client().apply(&[TEAMS, &retention("pay", 1)].join("\n---\n")).await?;
        for (scope, is_paused) in [("'**'", false), ("pay/prod/**", true), ("'**'", false)] {
            follow(b, a, &format!("repositories: [{scope}]\naccounts: true")).await?;
            has_rule(b, "pay", 1).await?;
            until_ok(SOON, "the plan follows the scope", async || {
                ensure!(succeeds(b, &["retention", "plan"]).await?.contains("is paused") == is_paused);
                Ok(())
            })
            .await?;
        }
        Ok(())
    })
}

#[test]
fn a_failback_keeps_the_rule_that_was_changed_after_the_failover() -> Result<()> {
    on_sites(async |a, b| {
        a.client().apply(&[TEAMS, &retention("pay", 1)].join("\n---\n")).await?;
        push_small(a, "pay/app", "v1").await?;
        pair(a, b, "accounts: true").await?;
        let backup = a.folder().join("backup").to_string_lossy().into_owned();
        succeeds(a, &["export", "--everything", &backup]).await?;
        a.node(0).kill();
        a.node(0).wipe()?;
        succeeds(b, &["follow", "take-over", "--yes"]).await?;
        b.client().apply(&retention("pay", 100)).await?;
        for tag in ["v2", "v3", "v4"] {
            push_small(b, "pay/app", tag).await?;
        }

        a.node(0).restart()?;
        a.wait_ready(SOON).await?;
        status_says(a, "pushes to ** have stopped").await?;
        succeeds(a, &["import", "--everything", &backup]).await?;
        status_when(a, |status| status["state"] == "stopped").await?;
        succeeds(a, &["follow", "resume", "--yes"]).await?;
        catch_up(a, &b.client()).await?;
        succeeds(b, &["follow", "hand-over"]).await?;
        succeeds(a, &["retention", "run"]).await?;
        has_rule(a, "pay", 100).await?;
        ensure!(tags_of(&a.client(), "pay/app").await? == ["v1", "v2", "v3", "v4"]);
        Ok(())
    })
}

#[test]
#[ignore = "needs an earlier release"]
fn sites_that_disagree_are_upgraded_in_either_order_and_lose_no_rule_or_key() -> Result<()> {
    for is_primary_first in [true, false] {
        on_former_sites(async |a, b| {
            a.client().apply(&[TEAMS, &retention("pay", 1), &retention("web", 1)].join("\n---\n")).await?;
            pair_with_scanner_key(a, b, "accounts: true").await?;
            has_rule(b, "pay", 1).await?;
            b.client().apply(&retention("pay", 9)).await?;
            b.client().apply("kind: scanner").await?;
            await_copying(b, a).await?;

            for (count, site) in (2..).zip(if is_primary_first { [a, b] } else { [b, a] }) {
                site.node(0).stop().await?;
                upgrade(site).await?;
                a.client().apply(&retention("web", count)).await?;
                has_rule(b, "web", count).await?;
                await_copying(b, a).await?;
                ensure!(document_when(&a.client(), "scanner/default", 200).await?.contains("login:"));
                ensure!(!document_when(&b.client(), "scanner/default", 200).await?.contains("login:"));
            }

            status_says(b, PAUSED).await?;
            status_says(a, "still accepts a scanner key").await?;
            ensure!(!command(b, &["status"]).await?.1.contains("paused for the team web"));
            status_when(b, |status| status["state"] == "following").await?;
            let history = b.client().get("/api/v1/documents/retention/pay/history").await?.json();
            let own = format!("retention/pay?revision={}", history["versions"][1]["revision"]);
            ensure!(document_when(&b.client(), &own, 200).await?.starts_with(&retention("pay", 9)));
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "needs an earlier release"]
fn a_document_that_is_deleted_while_the_replica_is_being_upgraded_is_deleted_there() -> Result<()> {
    on_former_sites(async |a, b| {
        a.client().apply(&[TEAMS, &retention("pay", 1)].join("\n---\n")).await?;
        pair(a, b, "accounts: true").await?;
        has_rule(b, "pay", 1).await?;
        b.node(0).stop().await?;
        a.client().delete("/api/v1/documents/retention/pay").await?.expect(&[200])?;
        upgrade(b).await?;
        document_when(&b.client(), "retention/pay", 404).await.map(drop)
    })
}

#[test]
#[ignore = "needs an earlier release"]
fn a_replica_that_goes_back_to_the_previous_release_still_has_its_own_rules() -> Result<()> {
    on_former_sites(async |a, b| {
        a.client().apply(&[TEAMS, &retention("pay", 1)].join("\n---\n")).await?;
        follow(b, a, "repositories: [pay/prod/**]\naccounts: true").await?;
        has_rule(b, "pay", 1).await?;
        b.client().apply(&retention("pay", 9)).await?;
        b.client().apply("{kind: retention, rules: [{repositories: '**', keep_newest: 1}]}").await?;
        for tag in ["v1", "v2"] {
            push_small(b, "pay/local", tag).await?;
        }

        b.node(0).stop().await?;
        b.node(0).set_program(&binary()?);
        b.node(0).restart()?;
        b.wait_ready(SOON).await?;
        status_says(b, PAUSED).await?;

        b.node(0).stop().await?;
        b.node(0).set_program(&tools::previous_release()?);
        b.node(0).restart()?;
        b.wait_ready(SOON).await?;
        b.client().post("/api/v1/retention/run").await?.expect(&[200])?;
        ensure!(tags_of(&b.client(), "pay/local").await? == ["v1", "v2"]);
        Ok(())
    })
}
