//! A failover while the former primary has no `follow` document for its replica.

use anyhow::{Result, ensure};
use chaos_tests::cluster::Cluster;
use chaos_tests::wait::until_ok;

use super::retention::{on_former_sites, upgrade};
use super::scanner_keys::await_copying;
use super::teams::status_says;
use super::{APP, catch_up, follow, on_sites, single, status_when};
use crate::fixture::{SOON, push_small, succeeds, tags_of};

const SCOPE: &str = "repositories: [team/**]";

async fn fail_over(a: &Cluster, b: &Cluster) -> Result<()> {
    push_small(a, APP, "v1").await?;
    follow(b, a, SCOPE).await?;
    catch_up(b, &a.client()).await?;
    a.node(0).kill();
    let said = succeeds(b, &["follow", "take-over", "--yes"]).await?;
    ensure!(said.contains("the other one stops taking pushes"), "{said}");
    a.node(0).restart()?;
    a.wait_ready(SOON).await?;
    status_says(a, "pushes to team/** have stopped").await
}

async fn upload_status(site: &Cluster, repository: &str) -> Result<u16> {
    Ok(site.client().post(&format!("/v2/{repository}/blobs/uploads/")).await?.status)
}

#[test]
fn the_former_primary_stops_pushes_to_what_was_followed_and_can_become_a_replica() -> Result<()> {
    on_sites(async |a, b| {
        fail_over(a, b).await?;
        ensure!(upload_status(a, APP).await? == 403 && upload_status(a, "other/app").await? == 202);

        push_small(b, APP, "v2").await?;
        follow(a, b, SCOPE).await?;
        succeeds(a, &["follow", "resume", "--yes"]).await?;
        catch_up(a, &b.client()).await?;
        ensure!(tags_of(&a.client(), APP).await? == ["v1", "v2"]);
        succeeds(b, &["follow", "hand-over"]).await?;
        push_small(a, APP, "v3").await.map(drop)
    })
}

#[test]
fn one_command_overrules_a_replica_which_cannot_stop_the_primary_again() -> Result<()> {
    on_sites(async |a, b| {
        fail_over(a, b).await?;
        succeeds(a, &["follow", "take-over", "--yes"]).await?;
        status_when(b, |status| status["takes_pushes"] == false).await?;

        let query = format!("follower={}&repositories=team/**&accounts=false&level=11&number=99", "1".repeat(32));
        a.client().post(&format!("/api/v1/source/take-over?{query}")).await?.expect(&[409])?;
        push_small(a, APP, "v2").await.map(drop)
    })
}

#[test]
fn a_notice_with_the_highest_number_can_be_overruled() -> Result<()> {
    on_sites(async |a, _| {
        let site = "1".repeat(32);
        let query = format!("follower={site}&repositories=team/**&accounts=false&level=11&number={}", u64::MAX);
        a.client().post(&format!("/api/v1/source/take-over?{query}")).await?.expect(&[204])?;
        ensure!(upload_status(a, APP).await? == 403);
        succeeds(a, &["follow", "take-over", "--yes"]).await?;
        let query = format!("follower={site}&repositories=team/**&accounts=false&level=11");
        let said = a.client().get(&format!("/api/v1/source/site?{query}")).await?.expect(&[200])?.text();
        ensure!(said.contains(r#""number":1001"#), "{said}");
        push_small(a, APP, "v1").await.map(drop)
    })
}

#[test]
fn a_primary_with_a_follow_document_only_believes_the_site_that_it_asks() -> Result<()> {
    on_sites(async |a, b| {
        super::bad_days::pair(a, b, SCOPE).await?;
        let query = format!("follower={}&repositories=team/**&accounts=false&level=11&number=99", "1".repeat(32));
        a.client().post(&format!("/api/v1/source/take-over?{query}")).await?.expect(&[409])?;
        ensure!(upload_status(a, APP).await? == 202);
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_former_primary_that_only_gives_way_for_some_repositories_is_reported() -> Result<()> {
    on_sites(async |a, b| {
        super::bad_days::pair(a, b, "repositories: [team/**, base/**]").await?;
        succeeds(b, &["follow", "take-over", "--yes"]).await?;
        status_when(a, |status| status["state"] == "stopped").await?;
        succeeds(a, &["follow", "resume", "--yes"]).await?;
        status_when(b, |status| status["error"].is_null()).await?;

        follow(a, b, SCOPE).await?;
        status_says(b, "both may take pushes").await?;
        ensure!(upload_status(a, "base/app").await? == 202 && upload_status(a, APP).await? == 403);
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_deleted_document_or_one_for_other_repositories_does_not_keep_the_primary_from_stopping() -> Result<()> {
    on_sites(async |a, b| {
        super::bad_days::pair(a, b, SCOPE).await?;
        succeeds(a, &["follow", "hand-over"]).await?;
        succeeds(b, &["follow", "hand-over"]).await?;
        let name = status_when(a, |status| status["state"] == "leading").await?["name"].clone();
        a.client().delete(&format!("/api/v1/documents/follow/{}", name.as_str().unwrap())).await?.expect(&[200])?;
        succeeds(b, &["follow", "take-over", "--yes"]).await?;
        status_says(a, "pushes to team/** have stopped").await?;
        ensure!(upload_status(a, APP).await? == 403);
        Ok(())
    })?;
    on_sites(async |a, b| {
        let third = &Cluster::start(single()).await?;
        push_small(third, "team/part/app", "v1").await?;
        follow(a, third, "repositories: [team/part/**]").await?;
        catch_up(a, &third.client()).await?;
        fail_over(a, b).await?;
        ensure!(upload_status(a, APP).await? == 403);

        push_small(third, "team/part/app", "v2").await?;
        until_ok(SOON, "it still follows the third site", async || {
            ensure!(tags_of(&a.client(), "team/part/app").await? == ["v1", "v2"]);
            Ok(())
        })
        .await?;
        Ok(())
    })
}

#[test]
#[ignore = "needs an earlier release"]
fn a_take_over_from_before_the_upgrade_stops_nothing() -> Result<()> {
    on_former_sites(async |a, b| {
        push_small(a, APP, "v1").await?;
        follow(b, a, SCOPE).await?;
        catch_up(b, &a.client()).await?;
        succeeds(b, &["follow", "take-over", "--yes"]).await?;
        for site in [a, b] {
            site.node(0).stop().await?;
            upgrade(site).await?;
        }
        await_copying(a, b).await?;
        ensure!(upload_status(a, APP).await? == 202);
        succeeds(b, &["follow", "take-over", "--yes"]).await?;
        status_says(a, "pushes to team/** have stopped").await
    })
}
