//! A cluster that follows another one. `chaos-tests second-site` has the bad link and the failing leaders, and
//! `chaos-tests two-sites` the combinations of faults.

mod bad_days;
mod mistakes;
mod notices;
pub(crate) mod retention;
mod scanner_keys;
mod teams;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{Image, sha256};
use chaos_tests::signing::Key;
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use crate::fixture::{SOON, add, command, on_cluster_with, push_index, push_small, succeeds, tags_of, want};
use crate::reporters;

const APP: &str = "team/app";

fn single() -> Options {
    Options { nodes: 1, ..Options::default() }
}

pub(crate) fn on_sites(test: impl AsyncFnOnce(&Cluster, &Cluster) -> Result<()>) -> Result<()> {
    on_sites_with(single(), test)
}

fn on_sites_with(source: Options, test: impl AsyncFnOnce(&Cluster, &Cluster) -> Result<()>) -> Result<()> {
    on_cluster_with(source, async |source| {
        let follower = Cluster::start(single()).await?;
        follower.judged(test(source, &follower).await)
    })
}

pub(crate) async fn follow(follower: &Cluster, source: &Cluster, more: &str) -> Result<()> {
    follower.client().apply(&format!("kind: follow\nname: other\nurls: {:?}\n{more}", source.urls())).await?;
    Ok(())
}

async fn status_when(site: &Cluster, holds: impl Fn(&Value) -> bool) -> Result<Value> {
    until_ok(SOON, "the follower has the expected status", async || {
        let status = site.client().get("/api/v1/follows").await?.json()["follows"][0].clone();
        ensure!(holds(&status), "{status}");
        Ok(status)
    })
    .await
}

pub(crate) async fn catch_up(follower: &Cluster, source: &Client) -> Result<()> {
    let reply = source.get("/api/v1/follows").await?;
    let revision = reply.header("flotilla-revision").context("a revision")?;
    succeeds(follower, &["follow", "wait", "--revision", revision, "--wait", "60s"]).await.map(drop)
}

async fn history(site: &Cluster, tag: &str) -> Result<Value> {
    Ok(site.client().get(&format!("/api/v1/repositories/{APP}/tags/{tag}/history")).await?.json()["history"].clone())
}

#[test]
fn transactions_stay_atomic_and_an_erased_repository_stays_in_the_history() -> Result<()> {
    on_sites(async |source, follower| {
        let there = source.client();
        let here = follower.client();
        let (image, first) = push_small(source, APP, "v1").await?;
        push_small(source, "other", "v1").await?;
        // This mistake must leave no trace.
        follow(follower, follower, "").await?;
        here.delete("/api/v1/documents/follow/other").await?.expect(&[200])?;
        follow(follower, source, "repositories: [team/**]").await?;
        succeeds(follower, &["follow", "wait", "--wait", "60s"]).await?;
        here.verify(&first).await?;
        here.manifest("other", "v1").await?.expect(&[404])?;
        push_small(follower, "other", "own").await?;
        here.post("/v2/team/new/blobs/uploads/").await?.expect(&[403])?;
        for path in ["/v2/team/app/manifests/v1", "/api/v1/repositories/team/app"] {
            here.delete(path).await?.expect(&[403])?;
        }

        let changes =
            (0..700).map(|number| json!({"repository": APP, "tag": format!("t{number}"), "digest": image.digest}));
        let body = json!({"changes": Vec::from_iter(changes)}).to_string();
        want(&here, Method::POST, "/api/v1/transactions", &[], body.clone(), &[403]).await?;
        want(&there, Method::POST, "/api/v1/transactions", &[], body, &[200]).await?;
        catch_up(follower, &there).await?;
        let one = history(follower, "t0").await?;
        let other = history(follower, "t699").await?;
        ensure!(one[0]["revision"].is_u64() && one[0]["revision"] == other[0]["revision"], "{one} {other}");

        succeeds(source, &["repository", "delete", APP, "--erase", "--yes"]).await?;
        catch_up(follower, &there).await?;
        here.manifest(APP, "v1").await?.expect(&[404])?;
        succeeds(follower, &["follow", "take-over", "--yes"]).await?;
        succeeds(follower, &["repository", "restore", APP]).await?;
        Ok(here.verify(&first).await?)
    })
}

#[test]
fn a_tag_that_either_site_stops_whatever_it_names_stays_stopped() -> Result<()> {
    on_sites(async |primary, replica| {
        let digest = sha256(b"bad");
        let resolved = format!("digests: ['{digest}']");
        let unresolved = format!("{resolved}, unresolved: true");
        let cases = [
            ("a", unresolved.as_str(), resolved.as_str()),
            ("b", "digests: []", resolved.as_str()),
            ("c", resolved.as_str(), "digests: []"),
        ];
        for (name, at_primary, at_replica) in cases {
            for (site, fields) in [(primary, at_primary), (replica, at_replica)] {
                let block =
                    format!("{{kind: block, name: {name}, image: 'hub.example/{name}:1', reason: x, {fields}}}");
                site.client().apply(&block).await?;
            }
        }
        follow(replica, primary, "").await?;
        until_ok(SOON, "the blocks are united", async || {
            for (name, ..) in cases {
                let text = succeeds(replica, &["get", &format!("block/{name}")]).await?;
                ensure!(text.contains(&digest) && text.contains("unresolved: true"), "{text}");
            }
            Ok(())
        })
        .await
    })
}

#[test]
fn a_block_overtakes_a_large_image_whose_tag_waits_for_it() -> Result<()> {
    on_sites(async |source, follower| {
        let there = source.client();
        let here = follower.client();
        push_small(source, APP, "bad").await?;
        follow(follower, source, "rate: 64KiB").await?;
        catch_up(follower, &there).await?;
        let large = there.push(APP, "large", &Image::random(&mut rand::rng(), &[12 << 20]), Way::Put).await?;
        succeeds(source, &["block", "team/app:bad", "--reason", "a test", "--yes"]).await?;
        until_ok(SOON, "the block arrives", async || Ok(here.manifest(APP, "bad").await?.expect(&[403])?)).await?;
        status_when(follower, |status| status["lag_bytes"].as_u64() > Some(1 << 20)).await?;
        here.manifest(APP, "large").await?.expect(&[503])?;
        ensure!(here.manifest(APP, "unknown").await?.expect(&[404])?.header("warning").is_some());
        for site in [source, follower] {
            site.node(0).kill();
            site.node(0).restart()?;
            site.wait_ready(SOON).await?;
        }
        ensure!(tags_of(&here, APP).await? == ["bad"]);
        follow(follower, source, "").await?;
        catch_up(follower, &there).await?;
        Ok(here.verify(&large).await?)
    })
}

#[test]
fn what_runs_at_the_follower_stays_available_by_digest() -> Result<()> {
    on_sites(async |source, follower| {
        let there = source.client();
        let here = follower.client();
        let runs = push_small(source, APP, "runs").await?.0;
        let idle = push_small(source, APP, "idle").await?.0;
        here.apply("{kind: cluster, name: v1}").await?;
        follow(follower, source, "").await?;
        catch_up(follower, &there).await?;
        reporters::report(&here, &here.get(reporters::PATH).await?.json(), "uid", &[&runs.digest], 200).await?;
        succeeds(source, &["repository", "delete", APP, "--yes"]).await?;
        let report_until_gone = async |running: &[&str], gone: &Image| {
            until_ok(SOON, "the unused image is deleted", async || {
                reporters::report(&here, &here.get(reporters::PATH).await?.json(), "uid", running, 200).await?;
                Ok(here.manifest(APP, &gone.digest).await?.expect(&[404])?)
            })
            .await
        };
        report_until_gone(&[&runs.digest], &idle).await?;
        catch_up(follower, &there).await?;
        here.manifest(APP, "runs").await?.expect(&[404])?;
        here.get(&format!("/v2/{APP}/blobs/{}", sha256(&idle.blobs[1]))).await?.expect(&[404])?;
        here.pull_manifest(APP, &runs.digest, &runs.digest).await?;
        here.pull_blob(APP, &sha256(&runs.blobs[1])).await?;
        report_until_gone(&[], &runs).await.map(drop)
    })
}

#[test]
fn a_follower_keeps_the_index_that_it_has_signed_for_a_running_platform() -> Result<()> {
    on_sites(async |source, follower| {
        let there = source.client();
        let here = follower.client();
        let (signed, platforms) = push_index(&there, APP, "signed", &["amd64", "arm64"]).await?;
        let (idle, _) = push_index(&there, APP, "idle", &["amd64"]).await?;
        let key = Key::new()?;
        here.apply(&format!("{}repository: sigs\n---\n{{kind: cluster, name: v1}}", key.signer("own"))).await?;
        key.sign(&here, "sigs", &signed).await?;
        follow(follower, source, "repositories: [team/**]").await?;
        catch_up(follower, &there).await?;
        let report = async || {
            let turn = here.get(reporters::PATH).await?.json();
            reporters::report(&here, &turn, "uid", &[&platforms[0]], 200).await
        };
        report().await?;
        succeeds(source, &["repository", "delete", APP, "--yes"]).await?;
        until_ok(SOON, "the unused index is deleted", async || {
            report().await?;
            Ok(here.manifest(APP, &idle).await?.expect(&[404])?)
        })
        .await?;
        catch_up(follower, &there).await?;
        here.manifest(APP, &signed).await?.expect(&[200])?;
        Ok(())
    })
}

#[test]
fn after_more_than_history_it_compares_and_deletes_only_at_the_end() -> Result<()> {
    on_sites(async |source, follower| {
        let there = source.client();
        let here = follower.client();
        push_small(source, APP, "old").await?;
        follow(follower, source, "rate: 64KiB").await?;
        catch_up(follower, &there).await?;
        follower.node(0).kill();
        there.apply("{kind: settings, history: 1s}").await?;
        there.delete("/v2/team/app/manifests/old").await?.expect(&[202])?;
        there.push(APP, "new", &Image::random(&mut rand::rng(), &[12 << 20]), Way::Put).await?;
        until_ok(SOON, "the deletion is forgotten", async || {
            push_small(source, "other", "v1").await?;
            ensure!(history(source, "old").await?[0].is_null());
            Ok(())
        })
        .await?;
        there.apply("{kind: settings, history: 1d}").await?;
        follower.node(0).restart()?;
        let status =
            status_when(follower, |it| it["state"] == "comparing" && it["lag_bytes"].as_u64() > Some(0)).await?;
        ensure!(status["revision"].is_null() && tags_of(&here, APP).await? == ["old"], "{status}");
        follow(follower, source, "").await?;
        catch_up(follower, &there).await?;
        ensure!(tags_of(&here, APP).await? == ["new"]);
        Ok(())
    })
}

#[test]
fn a_lost_permission_stops_it_and_accounts_need_their_own() -> Result<()> {
    on_cluster_with(Options { auth: true, ..single() }, async |source| {
        let root = source.client().logged_in("root", &add(source, &["user", "add", "root", "--admin"]).await?);
        let secrets = source.folder().join("secrets");
        let token = add(source, &["robot", "add", "site"]).await?;
        std::fs::create_dir_all(secrets.join("follow"))?;
        std::fs::write(secrets.join("follow/login"), format!("\u{feff}site:{token}\r\n"))?;
        let extra_args = vec!["--secrets-dir".to_owned(), secrets.display().to_string()];
        let follower = &Cluster::start(Options { extra_args, ..single() }).await?;
        let grant = async |pattern: &str, more: &str| {
            let rules = format!(
                "{{who: ['user:root'], may: admin}}, {{who: ['robot:site'], may: follow, repositories: ['{pattern}']}}"
            );
            root.apply(&format!("{{kind: access, rules: [{rules}, {more}]}}")).await
        };
        let pushed = root.push(APP, "v1", &Image::random(&mut rand::rng(), &[100_000]), Way::Put).await?;
        grant("**", "").await?;
        follow(follower, source, "credentials_file: login").await?;
        catch_up(follower, &root).await?;
        grant("other/**", "").await?;
        status_when(follower, |status| status["state"] == "stopped").await?;
        follower.client().verify(&pushed).await?;

        grant("**", "").await?;
        follow(follower, source, "credentials_file: login\naccounts: true").await?;
        status_when(follower, |status| status["error"].to_string().contains("follow-accounts")).await?;
        follower.client().get("/api/v1/documents/user/root").await?.expect(&[404])?;
        grant("**", "{who: ['robot:site'], may: follow-accounts}").await?;
        catch_up(follower, &root).await?;
        follower.client().get("/api/v1/documents/user/root").await?.expect(&[200])?;
        let said = follower.client().delete("/api/v1/documents/robot/site").await?.text();
        ensure!(said.contains("change it there"), "{said}");
        Ok(())
    })
}

#[test]
fn neither_an_erased_image_nor_a_quota_stalls_it_and_an_immutable_tag_is_a_question() -> Result<()> {
    on_sites(async |source, follower| {
        let there = source.client();
        let here = follower.client();
        let (_, first) = push_small(source, APP, "v1").await?;
        follow(follower, source, "").await?;
        catch_up(follower, &there).await?;
        here.apply("{kind: settings, immutable_tags: [{name: releases, repositories: '**', tags: 'v*'}]}").await?;
        here.apply("{kind: retention, quotas: [{repositories: team/**, limit: 1MiB}]}").await?;
        follower.node(0).kill();
        push_small(source, "gone", "latest").await?;
        succeeds(source, &["repository", "delete", "gone", "--erase", "--yes"]).await?;
        let second = there.push(APP, "v1", &Image::random(&mut rand::rng(), &[3 << 20]), Way::Put).await?;
        follower.node(0).restart()?;
        let status = status_when(follower, |status| status["state"] == "stopped").await?;
        ensure!(status["error"].to_string().contains("rule 'releases'"), "{status}");
        here.verify(&first).await?;
        let said = succeeds(follower, &["follow", "resume", "--yes"]).await?;
        ensure!(said.contains("immutable here"), "{said}");
        catch_up(follower, &there).await?;
        Ok(here.verify(&second).await?)
    })
}

#[test]
#[ignore = "needs test tools"]
fn a_seeded_site_keeps_the_order_of_pushes_and_no_document_reverses_its_take_over() -> Result<()> {
    on_sites_with(Options { clocks: true, ..single() }, async |source, follower| {
        let there = source.client();
        let here = follower.client();
        let large = Image::random(&mut rand::rng(), &[12 << 20]);
        for tag in ["b", "d", "c", "a"] {
            there.push(APP, tag, &large, Way::Put).await?;
        }
        let archive = source.folder().join("export").display().to_string();
        succeeds(source, &["export", &archive]).await?;
        succeeds(follower, &["import", &archive]).await?;
        // At this rate, the image could not arrive in time.
        follow(follower, source, "rate: 64KiB").await?;
        catch_up(follower, &there).await?;
        // Within a minute, pushing the same image again changes nothing.
        source.node(0).set_clock(120)?;
        there.push(APP, "b", &large, Way::Put).await?;
        catch_up(follower, &there).await?;
        here.apply("{kind: retention, rules: [{repositories: '**', keep_newest: 2}]}").await?;
        ensure!(here.post("/api/v1/retention/run").await?.json()["deleted"] == 0);

        ensure!(succeeds(follower, &["follow", "take-over", "--yes"]).await?.contains("up to its revision"));
        here.delete("/api/v1/documents/follow/other").await?.expect(&[200])?;
        follow(follower, source, "").await?;
        status_when(follower, |status| status["state"] == "leading").await?;
        until_ok(SOON, "the former primary has given way", async || {
            there.post(&format!("/v2/{APP}/blobs/uploads/")).await?.expect(&[403])?;
            Ok(())
        })
        .await?;
        succeeds(follower, &["retention", "run"]).await?;
        let tags = tags_of(&here, APP).await?;
        ensure!(tags == ["a", "b"], "{tags:?}");
        Ok(())
    })
}

#[test]
fn it_deletes_nothing_because_the_source_was_restored() -> Result<()> {
    on_sites(async |source, follower| {
        let restored = &Cluster::start(single()).await?;
        let archive = source.folder().join("export").display().to_string();
        push_small(source, APP, "old").await?;
        succeeds(source, &["export", &archive]).await?;
        let (image, newer) = push_small(source, APP, "new").await?;
        follow(follower, source, "").await?;
        catch_up(follower, &source.client()).await?;
        succeeds(restored, &["import", &archive]).await?;
        follow(follower, restored, "").await?;
        status_when(follower, |status| status["state"] == "stopped").await?;
        let (done, said) = command(follower, &["follow", "resume"]).await?;
        ensure!(!done && said.contains("team/app:new"), "{said}");
        ensure!(said.contains("flotilla export --repository team/app rescued"), "{said}");
        follower.client().verify(&newer).await?;
        succeeds(follower, &["follow", "resume", "--yes"]).await?;
        catch_up(follower, &restored.client()).await?;
        ensure!(tags_of(&follower.client(), APP).await? == ["old"]);
        ensure!(history(follower, "new").await?[1]["digest"] == image.digest);
        Ok(())
    })
}

#[test]
fn caches_are_left_out_and_two_sites_never_follow_each_other() -> Result<()> {
    on_sites(async |source, follower| {
        let hub = &Cluster::start(single()).await?;
        let there = source.client();
        push_small(hub, "app", "v1").await?;
        there.apply(&crate::upstreams::settings(&hub.urls()[0], "")).await?;
        there.manifest("hub/app", "v1").await?.expect(&[200])?;
        follow(follower, source, "").await?;
        catch_up(follower, &there).await?;
        follower.client().manifest("hub/app", "v1").await?.expect(&[404])?;
        there.delete("/api/v1/documents/settings/default").await?.expect(&[200])?;
        catch_up(follower, &there).await?;
        ensure!(tags_of(&follower.client(), "hub/app").await? == ["v1"], "it is no longer a cache");

        follow(source, follower, "").await?;
        status_when(source, |status| status["state"] == "leading").await?;
        let (done, said) = command(source, &["follow", "resume", "--yes"]).await?;
        ensure!(!done && said.contains("follows this"), "{said}");
        for (leader, next) in [(source, follower), (follower, source)] {
            let (_, pushed) = push_small(leader, APP, "v1").await?;
            succeeds(leader, &["follow", "hand-over"]).await?;
            next.client().verify(&pushed).await?;
            leader.client().delete("/v2/team/app/manifests/v1").await?.expect(&[403])?;
        }
        Ok(())
    })
}
