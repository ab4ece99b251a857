//! Two sites with switches, restores, accounts and retention.

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::Way;
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::image::{Image, sha256};
use chaos_tests::life::{TwoSitesOptions, two_sites};
use chaos_tests::signing::Key;
use chaos_tests::tools;
use chaos_tests::wait::until_ok;
use serde_json::Value;

use super::{APP, catch_up, follow, history, on_sites, on_sites_with, single, status_when};
use crate::fixture::{SOON, add, block_on, command, has_file, on_cluster_with, push_small, succeeds, tags_of};
use crate::stand_in::{Proxy, status};
use crate::upstreams::settings;

/// Lets each site ask the other. The first one leads.
pub(super) async fn pair(source: &Cluster, follower: &Cluster, more: &str) -> Result<()> {
    push_small(source, APP, "v1").await?;
    follow(follower, source, more).await?;
    catch_up(follower, &source.client()).await?;
    follow(source, follower, more).await?;
    status_when(source, |status| status["state"] == "leading").await.map(drop)
}

async fn followers(source: &Cluster) -> Result<Value> {
    Ok(source.client().get("/api/v1/follows").await?.json()["followers"].clone())
}

#[test]
#[ignore = "slow"]
fn a_generated_bad_week_breaks_no_rule() -> Result<()> {
    let options = TwoSitesOptions {
        minutes: 0,
        seeds: None,
        skip: Vec::new(),
        jobs: 1.try_into()?,
        replay: None,
        shrink_seconds: 0,
    };
    block_on(two_sites(&options, 1))
}

#[test]
fn a_site_gives_way_to_a_take_over_and_is_not_healthy_until_it_follows() -> Result<()> {
    on_sites(async |a, b| {
        pair(a, b, "").await?;
        succeeds(b, &["follow", "take-over", "--yes"]).await?;
        let status = status_when(a, |status| status["takes_pushes"] == false).await?;
        ensure!(status["switch"]["number"] == 1 && status["switch"]["is_here"] == false, "{status}");
        a.client().post("/v2/team/app/blobs/uploads/").await?.expect(&[403])?;
        until_ok(SOON, "the verdict changes", async || {
            let (is_healthy, said) = command(a, &["status"]).await?;
            ensure!(!is_healthy && said.contains("took over"), "{said}");
            Ok(())
        })
        .await?;
        succeeds(a, &["status", "--wait", "10s"]).await?;
        a.client().get("/readyz").await?.expect(&[200])?;

        let (_, pushed) = push_small(b, APP, "v2").await?;
        let (is_done, said) = command(b, &["follow", "resume", "--yes"]).await?;
        ensure!(!is_done && said.contains("this site took over"), "{said}");
        succeeds(a, &["follow", "resume", "--yes"]).await?;
        catch_up(a, &b.client()).await?;
        Ok(a.client().verify(&pushed).await?)
    })
}

#[test]
fn a_site_with_images_of_its_own_stays_writable_until_a_person_decides() -> Result<()> {
    on_sites(async |source, follower| {
        push_small(source, APP, "v1").await?;
        push_small(follower, APP, "own").await?;
        follow(follower, source, "").await?;
        let status = status_when(follower, |status| status["state"] == "stopped").await?;
        ensure!(status["error"].to_string().contains("team/app:own"), "{status}");
        push_small(follower, APP, "later").await?;
        succeeds(follower, &["follow", "resume", "--yes"]).await?;
        catch_up(follower, &source.client()).await?;
        ensure!(tags_of(&follower.client(), APP).await? == ["v1"]);
        Ok(())
    })
}

#[test]
fn a_copied_account_cannot_be_changed_but_its_token_ends_at_both_sites() -> Result<()> {
    on_sites(async |a, b| {
        add(a, &["robot", "add", "ci"]).await?;
        pair(a, b, "accounts: true").await?;
        let (is_done, said) = command(b, &["robot", "token", "ci"]).await?;
        ensure!(!is_done && said.contains("change it there"), "{said}");
        let file = b.folder().join("git.yaml");
        std::fs::write(&file, "{kind: robot, name: ci, groups: [admins], tokens: []}")?;
        let said =
            succeeds(b, &["apply", "-f", file.to_str().context("a path")?, "--prune", "--source", "git", "--yes"])
                .await?;
        ensure!(said.contains("it is left alone"), "{said}");

        let said = succeeds(b, &["delete", "robot/ci"]).await?;
        ensure!(said.contains("its tokens have been revoked"), "{said}");
        until_ok(SOON, "the source knows that", async || {
            ensure!(a.client().get("/api/v1/revocations").await?.text().contains("robot/ci"));
            Ok(())
        })
        .await
    })
}

#[test]
fn what_was_below_a_cache_of_the_source_is_not_deleted_without_a_question() -> Result<()> {
    on_sites(async |a, b| {
        a.client().apply(&crate::upstreams::settings(&b.urls()[0], "")).await?;
        let (_, own) = push_small(b, "hub/own", "v1").await?;
        pair(a, b, "").await?;
        a.client().delete("/api/v1/documents/settings/default").await?.expect(&[200])?;
        status_when(b, |status| status["error"].to_string().contains("hub/own:v1")).await?;
        Ok(b.client().verify(&own).await?)
    })
}

#[test]
fn a_repository_that_becomes_a_cache_while_it_is_copied_holds_nothing_up() -> Result<()> {
    on_sites(async |a, b| {
        let link = Proxy::start(&a.urls()[0])?;
        link.now(|request| if request.uri().to_string().contains("hub") { status(404) } else { None });
        b.client().apply(&format!("{{kind: follow, name: other, urls: [{:?}]}}", link.url)).await?;
        catch_up(b, &a.client()).await?;
        push_small(a, "hub/app", "v1").await?;
        status_when(b, |status| status["error"].to_string().contains("hub/app")).await?;
        a.client().apply(&crate::upstreams::settings(&b.urls()[0], "")).await?;
        let (_, pushed) = push_small(a, APP, "v1").await?;
        catch_up(b, &a.client()).await?;
        Ok(b.client().verify(&pushed).await?)
    })
}

#[test]
fn a_run_from_git_only_prunes_the_copies_that_it_has_declared() -> Result<()> {
    on_sites(async |a, b| {
        let sync = async |site: &Cluster, documents: &str| {
            let file = site.folder().join("git.yaml");
            std::fs::write(&file, documents)?;
            let file = file.to_str().context("a path")?;
            succeeds(site, &["apply", "-f", file, "--prune", "--source", "git", "--yes"]).await
        };
        let robot = "{kind: robot, name: ci, tokens: []}";
        let other = "{kind: policy, name: kept, mode: warn, default: approve}";
        sync(a, robot).await?;
        pair(a, b, "accounts: true").await?;
        succeeds(b, &["follow", "take-over", "--yes"]).await?;
        let said = sync(b, other).await?;
        ensure!(said.contains("it came from git at another site"), "{said}");
        b.client().get("/api/v1/documents/robot/ci").await?.expect(&[200])?;
        sync(b, &format!("{robot}\n---\n{other}")).await?;
        ensure!(sync(b, other).await?.contains("robot/ci deleted"));
        Ok(())
    })
}

#[test]
fn a_check_names_the_signer_whose_signatures_would_stay_behind() -> Result<()> {
    on_sites(async |a, b| {
        pair(a, b, "repositories: [team/**]").await?;
        let key = Key::new()?;
        let mut documents = vec![settings(&a.node(0).url, "")];
        for (name, repository) in [("followed", "team/sigs"), ("cached", "hub/sigs"), ("left", "sigs")] {
            documents.push(format!("{}repository: {repository}\n", key.signer(name)));
        }
        for site in [a, b] {
            site.client().apply(&documents.join("---\n")).await?;
        }
        let (is_ready, said) = command(b, &["follow", "check"]).await?;
        let lines = Vec::from_iter(said.lines().filter(|line| line.contains("signatures")));
        let wanted = "- the signatures of signer/left are not copied: follow the repository sigs as well";
        ensure!(!is_ready && lines == [wanted], "{said}");
        Ok(())
    })
}

#[test]
fn a_leader_that_cannot_log_in_at_the_other_site_is_not_healthy() -> Result<()> {
    on_sites(async |a, b| {
        pair(a, b, "").await?;
        follow(a, b, "credentials_file: missing").await?;
        until_ok(SOON, "the verdict changes", async || {
            let (is_healthy, said) = command(a, &["status"]).await?;
            ensure!(!is_healthy && said.contains("would not notice"), "{said}");
            Ok(())
        })
        .await?;
        push_small(a, APP, "v2").await.map(drop)
    })
}

#[test]
fn a_copied_administrator_cannot_erase_what_the_follower_has_kept() -> Result<()> {
    let secrets = tempfile::tempdir()?;
    let arguments = ["--secrets-dir", secrets.path().to_str().context("a path")?];
    let options = Options { nodes: 1, auth: true, ..Options::with_args(arguments) };
    on_cluster_with(options.clone(), async |a| {
        let b = &Cluster::start(options).await?;
        let password = add(a, &["user", "add", "root", "--admin"]).await?;
        let there = a.client().logged_in("root", &password);
        let copied = b.client().logged_in("root", &password);
        let own = b.client().logged_in("own", &add(b, &["user", "add", "own", "--admin"]).await?);
        std::fs::create_dir(secrets.path().join("follow"))?;
        std::fs::write(secrets.path().join("follow/a"), format!("root:{password}"))?;
        let pushed = there.push(APP, "v1", &Image::random(&mut rand::rng(), &[2_000]), Way::Put).await?;
        let document = format!("{{kind: follow, name: a, urls: {:?}, credentials_file: a, accounts: true}}", a.urls());
        own.apply(&document).await?;
        until_ok(SOON, "the image arrives", async || Ok(own.verify(&pushed).await?)).await?;

        let erase = format!("/api/v1/repositories/{APP}?erase=true");
        there.delete(&erase).await?.expect(&[200])?;
        until_ok(SOON, "the deletion arrives", async || Ok(own.manifest(APP, "v1").await?.expect(&[404])?)).await?;
        let said = copied.delete(&erase).await?.expect(&[403])?.text();
        ensure!(said.contains("an account of the other site"), "{said}");
        own.delete(&erase).await?.expect(&[200])?;

        // A site that follows anew, and cannot ask which accounts are copies.
        a.node(0).kill();
        own.delete("/api/v1/documents/follow/a").await?.expect(&[200])?;
        own.apply(&document.replace("name: a", "name: again")).await?;
        until_ok(SOON, "no account may erase", async || {
            let said = copied.delete(&erase).await?.text();
            ensure!(said.contains("may be an account of the other site"), "{said}");
            Ok(())
        })
        .await?;
        Ok(())
    })
}

#[test]
fn an_undo_after_a_switch_finds_the_account_that_made_the_change() -> Result<()> {
    on_sites(async |a, b| {
        pair(a, b, "").await?;
        let good = history(a, "v1").await?[0]["digest"].clone();
        a.client().apply("{kind: retention, rules: [{repositories: '**', keep_newest: 1}]}").await?;
        push_small(a, APP, "v2").await?;
        succeeds(a, &["retention", "run"]).await?;
        succeeds(a, &["follow", "hand-over"]).await?;
        ensure!(history(b, "v1").await?[0]["actor"] == "retention via follow:other");
        succeeds(b, &["undo", "--by", "retention", "--since", "1h", "--yes"]).await?;
        ensure!(history(b, "v1").await?[0]["digest"] == good);
        Ok(())
    })
}

#[test]
fn a_follower_gets_a_lost_blob_from_the_source() -> Result<()> {
    on_sites(async |source, follower| {
        let image = Image::random(&mut rand::rng(), &[100_000]);
        let pushed = source.client().push(APP, "v1", &image, Way::Put).await?;
        follow(follower, source, "").await?;
        catch_up(follower, &source.client()).await?;
        let node = follower.node(0);
        let layer = sha256(&image.blobs[1]);
        node.kill();
        std::fs::remove_file(node.blob_file(&layer))?;
        node.restart()?;
        follower.wait_ready(SOON).await?;
        has_file(node, &layer).await?;
        Ok(follower.client().verify(&pushed).await?)
    })
}

#[test]
fn the_source_lists_its_follower_and_neither_writes_while_nothing_changes() -> Result<()> {
    on_sites(async |source, follower| {
        pair(source, follower, "").await?;
        let said = succeeds(source, &["follow", "status"]).await?;
        ensure!(said.contains("replica"), "{said}");
        let last_contact = async || Ok::<_, anyhow::Error>(followers(source).await?[0]["last_contact"].clone());
        let applied =
            async |site: &Cluster| Ok::<_, anyhow::Error>(site.status(site.node(0)).await?.nodes[0].applied_index);
        until_ok(3 * SOON, "the follower asks twice, and nothing is written", async || {
            let before = (applied(source).await?, applied(follower).await?);
            for _ in 0..2 {
                let earlier = last_contact().await?;
                until_ok(SOON, "the follower asks again", async || {
                    ensure!(last_contact().await? != earlier);
                    Ok(())
                })
                .await?;
            }
            ensure!(before == (applied(source).await?, applied(follower).await?));
            Ok(())
        })
        .await
    })
}

#[test]
#[ignore = "needs an earlier release"]
fn sites_are_upgraded_one_after_the_other_in_either_order() -> Result<()> {
    let former = Options { binary: Some(tools::previous_release()?), ..single() };
    let upgrade = async |site: &Cluster| {
        site.node(0).stop().await?;
        site.node(0).set_program(&binary()?);
        site.node(0).restart()?;
        site.wait_ready(SOON).await?;
        until_ok(SOON, "the level is raised", async || {
            Ok(site.client().post("/api/v1/cluster/upgrade").await?.expect(&[204])?)
        })
        .await
    };
    // Only the previous release's CLI creates robots at the nodes of both releases.
    let add_robot = async |site: &Cluster, name: &str| {
        let mut cli = tokio::process::Command::new(tools::previous_release()?);
        let output = cli.args(["robot", "add", name, "--url", &site.node(0).url]).output().await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    };
    for is_source_first in [true, false] {
        on_cluster_with(former.clone(), async |a| {
            let b = &Cluster::start(former.clone()).await?;
            let (is_done, said) = command(a, &["robot", "add", "ci"]).await?;
            ensure!(!is_done && said.contains("no such endpoint"), "{said}");
            add_robot(a, "ci").await?;
            pair(a, b, "accounts: true").await?;
            let (first, second) = if is_source_first { (a, b) } else { (b, a) };
            upgrade(first).await?;
            for (leader, next, robot) in [(a, b, "one"), (b, a, "two")] {
                let (_, pushed) = push_small(leader, APP, "v1").await?;
                add_robot(leader, robot).await?;
                succeeds(leader, &["follow", "hand-over"]).await?;
                next.client().verify(&pushed).await?;
                next.client().get(&format!("/api/v1/documents/robot/{robot}")).await?.expect(&[200])?;
            }

            upgrade(second).await?;
            let (_, pushed) = push_small(a, APP, "v2").await?;
            catch_up(b, &a.client()).await?;
            b.client().verify(&pushed).await?;
            succeeds(b, &["follow", "take-over", "--yes"]).await?;
            b.judged(status_when(a, |status| status["takes_pushes"] == false).await.map(drop))
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "needs test tools"]
fn a_pull_at_the_follower_counts_for_retention_at_the_source() -> Result<()> {
    on_sites_with(Options { clocks: true, ..single() }, async |source, follower| {
        let there = source.client();
        there.apply("{kind: retention, rules: [{repositories: '**', keep_pulled: 10h}]}").await?;
        let (_, pulled) = push_small(source, APP, "pulled").await?;
        push_small(source, APP, "idle").await?;
        follow(follower, source, "").await?;
        catch_up(follower, &there).await?;
        source.node(0).set_clock(20 * 3600)?;
        follower.client().verify(&pulled).await?;
        succeeds(source, &["retention", "run"]).await?;
        ensure!(tags_of(&there, APP).await? == ["pulled"]);
        Ok(())
    })
}

#[test]
#[ignore = "needs test tools"]
fn images_count_as_just_pulled_when_the_follow_document_is_deleted() -> Result<()> {
    on_sites_with(Options { clocks: true, ..single() }, async |follower, source| {
        let here = follower.client();
        here.apply("{kind: retention, rules: [{repositories: '**', keep_pulled: 5h}]}").await?;
        push_small(source, APP, "v1").await?;
        follow(follower, source, "").await?;
        catch_up(follower, &source.client()).await?;
        follower.node(0).set_clock(10 * 3600)?;
        here.delete("/api/v1/documents/follow/other").await?.expect(&[200])?;
        succeeds(follower, &["retention", "run"]).await?;
        ensure!(tags_of(&here, APP).await? == ["v1"]);

        follower.node(0).set_clock(20 * 3600)?;
        until_ok(SOON, "the unused tag is deleted", async || {
            succeeds(follower, &["retention", "run"]).await?;
            let listed = here.get("/v2/team/app/tags/list").await?.expect(&[200, 404])?.text();
            ensure!(!listed.contains("v1"), "{listed}");
            Ok(())
        })
        .await
    })
}
