//! Actions together with retention, ended tokens, restored disks, a second site and an upgrade.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use chaos_tests::cluster::Cluster;
use chaos_tests::wait::until_ok;

use super::browser::{FormBrowser, PostForm};
use super::{on_teams, points_at, push};
use crate::fixture::{SOON, tags_of};
use crate::second_site::{catch_up, follow, on_sites};

#[test]
fn restored_tags_bring_their_images_back_and_keep_their_place_for_retention() -> Result<()> {
    on_teams(async |_, root, admin| {
        let first = push(root, "pay/ci", "b1").await?;
        let second = push(root, "pay/ci", "b2").await?;
        push(root, "pay/ci", "b3").await?;
        push(root, "pay/ci", "b4").await?;
        let deleted = admin.act("/ui/actions/delete-tags/pay/ci?tags=b1,b2").await?;
        for version in [&first, &second] {
            root.delete(&format!("/v2/pay/ci/manifests/{}", version.digest)).await?.expect(&[202])?;
        }
        admin.undo(&deleted).await?;
        points_at(root, "pay/ci", "b1", Some(&first)).await?;
        points_at(root, "pay/ci", "b2", Some(&second)).await?;
        let deleted = admin.act("/ui/actions/delete-tags/pay/ci?tags=b1").await?;
        admin.undo(&deleted).await?;

        root.apply("{kind: retention, rules: [{repositories: pay/ci, keep_newest: 2}]}").await?;
        root.post("/api/v1/retention/run").await?.expect(&[200])?;
        let kept = tags_of(root, "pay/ci").await?;
        ensure!(kept == ["b3", "b4"], "{kept:?}");
        let page = admin.page("/ui/actions/restore-tags/pay/ci?tags=b1", 200).await?;
        ensure!(page.contains("the same rule would delete it again"), "{page}");

        let history = root.get("/api/v1/repositories/pay/ci/tags/b1/history").await?.expect(&[200])?.json();
        let restored_at = &history["history"][1]["revision"];
        let page = admin.page(&format!("/ui/actions/roll-back-tag/pay/ci?tag=b1&revision={restored_at}"), 200).await?;
        ensure!(page.contains("as old as it was before") && page.contains("would delete it again"), "{page}");
        Ok(())
    })
}

#[test]
fn the_plan_for_a_new_token_only_counts_tokens_that_work() -> Result<()> {
    on_teams(async |_, root, admin| {
        let token = format!("{{sha256: {}, expires: '2020-01-01T00:00:00Z'}}", "ab".repeat(32));
        root.apply(&format!("{{kind: robot, name: pay.ci, team: pay, tokens: [{token}]}}")).await?;
        let renew = "/ui/actions/renew-token/pay?robot=pay.ci&days=30&review=1";
        let page = admin.page(renew, 200).await?;
        ensure!(!page.contains("keeps working"), "{page}");
        admin.confirm(&PostForm::only_in(&page)?).await?;
        let page = admin.page(renew, 200).await?;
        ensure!(page.contains("<dd>The current one keeps working</dd>"), "{page}");
        Ok(())
    })
}

async fn start_again(cluster: &Cluster) -> Result<()> {
    cluster.node(0).restart()?;
    cluster.wait_ready(SOON).await
}

#[test]
fn a_form_survives_a_restart_but_not_the_return_to_an_older_disk() -> Result<()> {
    on_teams(async |cluster, root, admin| {
        let node = cluster.node(0);
        let older = node.data_dir.with_extension("older");
        push(root, "pay/dev", "v1").await?;
        let promote = admin.plan("/ui/actions/promote?repository=pay/dev&image=v1&to=pay/prod&review=1").await?;
        node.stop().await?;
        ensure!(Command::new("cp").arg("-a").arg(&node.data_dir).arg(&older).status()?.success());
        start_again(cluster).await?;

        // These revisions leave room for another push in the other history.
        push(root, "pay/other", "v1").await?;
        push(root, "pay/other", "v2").await?;
        let undo = PostForm::only_in(&admin.confirm(&promote).await?)?;
        let delete = admin.plan("/ui/actions/delete-repository/pay/prod").await?;
        let lost = push(root, "pay/other", "v3").await?;
        node.stop().await?;
        fs::remove_dir_all(&node.data_dir)?;
        fs::rename(&older, &node.data_dir)?;
        start_again(cluster).await?;

        let unseen = push(root, "pay/prod", "v1").await?;
        until_ok(SOON, "the revisions of the forms exist again", async || {
            ensure!(push(root, "pay/other", "v1").await?.revision > lost.revision);
            Ok(())
        })
        .await?;
        admin.is_outdated(&undo).await?;
        admin.is_outdated(&delete).await?;
        points_at(root, "pay/prod", "v1", Some(&unseen)).await
    })
}

#[test]
fn a_following_site_offers_and_allows_no_change_of_its_copies() -> Result<()> {
    on_sites(async |source, follower| {
        let there = source.client();
        push(&there, "app", "v1").await?;
        push(&there, "app", "gone").await?;
        follow(follower, source, "").await?;
        catch_up(follower, &there).await?;
        there.delete("/v2/app/manifests/gone").await?.expect(&[202])?;
        catch_up(follower, &there).await?;

        let browser = FormBrowser::without_session(follower.client());
        let page = browser.page("/ui/repositories/app", 200).await?;
        ensure!(!page.contains("/ui/actions/delete-") && !page.contains("/ui/actions/restore-"), "{page}");
        for action in ["delete-tags/app?tags=v1", "restore-tags/app?tags=gone", "delete-repository/app"] {
            let page = browser.page(&format!("/ui/actions/{action}"), 403).await?;
            ensure!(page.contains("Go back") && PostForm::all_in(&page)?.is_empty(), "{page}");
        }
        Ok(())
    })
}
