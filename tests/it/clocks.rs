//! Days without power, and dates in the future. The test of an image's life combines them with the other features.

use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{random_bytes, sha256};
use chaos_tests::wait::{until, until_ok};

use crate::access::token;
use crate::fixture::{SOON, add, command, has_file, on_cluster_with, push_small, succeeds, tags_of};
use crate::problems::Views;
use crate::second_site::{catch_up, follow};

const APP: &str = "team/app";

const HOUR_S: i64 = 60 * 60;
const DAY_S: i64 = 24 * HOUR_S;
const YEAR_S: i64 = 365 * DAY_S;

fn with_clock() -> Options {
    Options { nodes: 1, clocks: true, ..Options::default() }
}

/// The right time, formatted as the nodes do, so that the texts can be compared.
fn now() -> String {
    humantime::format_rfc3339_millis(SystemTime::now()).to_string()
}

/// Cuts the power of a single node, and starts it with a clock that is this far ahead.
async fn restart(cluster: &Cluster, ahead_s: i64) -> Result<()> {
    cluster.node(0).kill();
    cluster.node(0).set_clock(ahead_s)?;
    cluster.node(0).restart()?;
    cluster.wait_ready(SOON).await
}

/// Waits until a background task has finished a round with a date in the future.
async fn has_run_ahead(client: &Client, name: &str) -> Result<()> {
    until_ok(SOON, &format!("the task {name} has run"), async || {
        let status = client.get("/api/v1/cluster?tasks=true").await?.expect(&[200])?.json();
        let tasks = status["tasks"].as_array().context("a list of tasks")?;
        let task = tasks.iter().find(|task| task["name"] == name).context("there is no such task")?;
        let ran = humantime::parse_rfc3339(task["last_success"].as_str().context("it has not run")?)?;
        ensure!(ran > SystemTime::now(), "{task}");
        Ok(())
    })
    .await
}

/// Pushes a blob that no manifest names, and that is large enough to be a file. Returns its digest.
async fn push_garbage(cluster: &Cluster) -> Result<String> {
    let blob = random_bytes(&mut rand::rng(), 20_000);
    cluster.client().push_blob(APP, &blob, Way::Put).await?;
    let digest = sha256(&blob);
    has_file(cluster.node(0), &digest).await?;
    Ok(digest)
}

/// Fails if a blob was collected. A pull might restart its grace time.
async fn is_kept(client: &Client, digest: &str) -> Result<()> {
    let uses = client.get(&format!("/api/v1/gc/blobs/{digest}")).await?.expect(&[200])?.json();
    ensure!(uses["repositories"][0]["repository"] == APP, "{uses}");
    Ok(())
}

async fn is_collected(cluster: &Cluster, digest: &str) -> Result<()> {
    let file = cluster.node(0).blob_file(digest);
    until(SOON, "the unused file is deleted", async || (!file.exists()).then_some(())).await
}

/// The tags of all repositories, each with the time of its push.
async fn dates(cluster: &Cluster) -> Result<Vec<(String, String)>> {
    let images = cluster.client().get("/api/v1/images").await?.expect(&[200])?.json();
    let mut dates = Vec::new();
    for tag in images["tags"].as_array().context("a list of tags")? {
        let name = tag["tag"].as_str().context("a tag")?;
        let pushed = tag["pushed"].as_str().context("a time")?;
        dates.push((name.to_owned(), pushed.to_owned()));
    }
    Ok(dates)
}

async fn tags_in_the_future(cluster: &Cluster) -> Result<Vec<String>> {
    let dates = dates(cluster).await?;
    let now = now();
    Ok(dates.into_iter().filter(|(_, pushed)| *pushed > now).map(|(tag, _)| tag).collect())
}

#[test]
#[ignore = "needs test tools"]
fn after_days_without_power_deletions_wait_for_an_hour_and_keep_pulled_skips_those_days() -> Result<()> {
    on_cluster_with(with_clock(), async |cluster| {
        let client = cluster.client();
        let views = Views::of(cluster);
        let rules = "[{repositories: 'team/**', keep_pulled: 30d}, {repositories: 'ci/**', keep_for: 30d}]";
        client.apply(&format!("{{kind: retention, rules: {rules}}}")).await?;
        let (_, pulled) = push_small(cluster, APP, "pulled").await?;
        push_small(cluster, "ci/web", "old").await?;
        let garbage = push_garbage(cluster).await?;
        client.verify(&pulled).await?;
        // The node reports its pulls for a plan.
        succeeds(cluster, &["retention", "plan"]).await?;

        restart(cluster, 40 * DAY_S).await?;
        views.show(cluster, "deletions_paused", "was off for 40d").await?;
        has_run_ahead(&client, "retention").await?;
        has_run_ahead(&client, "garbage collection").await?;
        ensure!(tags_of(&client, "ci/web").await? == ["old"]);
        is_kept(&client, &garbage).await?;

        succeeds(cluster, &["retention", "run"]).await?;
        client.manifest("ci/web", "old").await?.expect(&[404])?;
        ensure!(tags_of(&client, APP).await? == ["pulled"]);

        cluster.node(0).set_clock(40 * DAY_S + HOUR_S)?;
        views.lose(cluster, "deletions_paused").await?;
        is_collected(cluster, &garbage).await
    })
}

#[test]
#[ignore = "needs test tools"]
fn after_a_start_in_the_future_a_reset_lets_retention_undo_and_garbage_collection_work_again() -> Result<()> {
    on_cluster_with(with_clock(), async |cluster| {
        let client = cluster.client();
        let views = Views::of(cluster);
        client.apply("{kind: settings, garbage_grace: 12h}").await?;
        push_small(cluster, "other", "deleted").await?;
        push_small(cluster, APP, "d").await?;
        let before_the_jump = now();

        restart(cluster, YEAR_S).await?;
        push_small(cluster, APP, "c").await?;
        push_small(cluster, APP, "b").await?;
        client.delete("/v2/other/manifests/deleted").await?.expect(&[202])?;
        let garbage = push_garbage(cluster).await?;

        restart(cluster, 0).await?;
        views.show(cluster, "time_ahead", "flotilla cluster reset-time").await?;
        let (is_done, said) = command(cluster, &["cluster", "reset-time"]).await?;
        ensure!(!is_done && said.contains("add --yes"), "{said}");
        client.post("/api/v1/cluster/reset-time?now=2026-01-02T00:00:00Z").await?.expect(&[409])?;
        ensure!(tags_in_the_future(cluster).await? == ["b", "c"]);
        views.show(cluster, "time_ahead", "is in the future").await?;
        let plan = ["undo", "--dry-run", "--by", "anonymous", "--since"];
        let said = succeeds(cluster, &[&plan[..], &["1s"]].concat()).await?;
        ensure!(said.contains("time is in the future"), "{said}");

        let said = succeeds(cluster, &["cluster", "reset-time", "--yes"]).await?;
        ensure!(said.contains("time was set back"), "{said}");
        views.lose(cluster, "time_ahead").await?;
        push_small(cluster, APP, "a").await?;
        let found = dates(cluster).await?;
        let is_right = |pushed: &String| *pushed >= before_the_jump && *pushed <= now();
        ensure!(found.iter().all(|(tag, pushed)| tag == "d" || is_right(pushed)), "{found:?}");

        client.apply("{kind: retention, rules: [{repositories: 'team/**', keep_newest: 2}]}").await?;
        succeeds(cluster, &["retention", "run"]).await?;
        let tags = tags_of(&client, APP).await?;
        ensure!(tags == ["a", "b"], "{tags:?}");

        let undo = ["undo", "--yes", "--by", "anonymous", "--repository", "other"];
        let after_the_reset = now();
        let period = ["--since", before_the_jump.as_str(), "--until", after_the_reset.as_str()];
        let said = succeeds(cluster, &[&undo[..], &period[..]].concat()).await?;
        ensure!(said.contains("have the time of the reset"), "{said}");
        let said = succeeds(cluster, &[&plan[..], &["1h", "--until", before_the_jump.as_str()]].concat()).await?;
        ensure!(said.contains("have the time of the reset"), "{said}");
        let said = succeeds(cluster, &[&plan[..], &[after_the_reset.as_str()]].concat()).await?;
        ensure!(!said.contains("have the time of the reset"), "{said}");
        ensure!(tags_of(&client, "other").await? == ["deleted"]);

        cluster.node(0).set_clock(11 * HOUR_S)?;
        succeeds(cluster, &["gc", "run"]).await?;
        is_kept(&client, &garbage).await?;
        cluster.node(0).set_clock(13 * HOUR_S)?;
        succeeds(cluster, &["gc", "run"]).await?;
        is_collected(cluster, &garbage).await
    })
}

#[test]
#[ignore = "needs test tools"]
fn a_date_in_the_future_and_its_reset_revive_no_token_and_lose_no_audit_record() -> Result<()> {
    on_cluster_with(Options { auth: true, ..with_clock() }, async |cluster| {
        let client = cluster.client();
        let password = add(cluster, &["user", "add", "root", "--admin"]).await?;
        let root = client.logged_in("root", &password);
        let ann = client.logged_in("ann", &add(cluster, &["user", "add", "ann"]).await?);
        let robot = client.logged_in("ci", &add(cluster, &["robot", "add", "ci"]).await?);
        let token_of_root = client.authorized(&format!("Bearer {}", token(&root, &[]).await?));
        let token_of_ann = client.authorized(&format!("Bearer {}", token(&ann, &[]).await?));
        for visitor in [&robot, &token_of_ann] {
            visitor.get("/v2/").await?.expect(&[200])?;
        }
        root.manifest("audited", "v1").await?.expect(&[404])?;
        let is_audited = async || {
            let found = root.get("/api/v1/audit?repository=audited").await?.expect(&[200])?.json();
            ensure!(found["records"][0]["path"] == "/v2/audited/manifests/v1", "{found}");
            anyhow::Ok(())
        };
        until_ok(SOON, "the request is recorded", async || is_audited().await).await?;

        // Unlike the cluster secret, a password works whatever the clock of the command shows.
        let user = format!("root:{password}");
        cluster.node(0).set_clock(YEAR_S)?;
        succeeds(cluster, &["user", "revoke", "ann", "--user", &user]).await?;
        root.delete("/api/v1/documents/robot/ci").await?.expect(&[200])?;
        has_run_ahead(&root, "audit expiry").await?;

        cluster.node(0).set_clock(0)?;
        succeeds(cluster, &["cluster", "reset-time", "--yes", "--user", &user]).await?;
        for visitor in [&robot, &token_of_ann] {
            visitor.get("/v2/").await?.expect(&[401])?;
        }
        let new_token_of_ann = client.authorized(&format!("Bearer {}", token(&ann, &[]).await?));
        for visitor in [&token_of_root, &new_token_of_ann] {
            visitor.get("/v2/").await?.expect(&[200])?;
        }
        is_audited().await
    })
}

#[test]
#[ignore = "needs test tools"]
fn followers_continue_after_a_reset_and_get_the_corrected_dates() -> Result<()> {
    on_cluster_with(with_clock(), async |source| {
        let there = source.client();
        let connected = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        let absent = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        push_small(source, APP, "before").await?;
        for follower in [&connected, &absent] {
            follow(follower, source, "").await?;
            catch_up(follower, &there).await?;
        }

        source.node(0).set_clock(YEAR_S)?;
        push_small(source, APP, "future").await?;
        for follower in [&connected, &absent] {
            catch_up(follower, &there).await?;
            ensure!(tags_in_the_future(follower).await? == ["future"]);
        }
        absent.node(0).kill();

        source.node(0).set_clock(0)?;
        succeeds(source, &["cluster", "reset-time", "--yes"]).await?;
        connected.judged(has_caught_up(&connected, source).await)?;

        // The last change that the absent follower knows is now dated after the election that follows it.
        restart(source, 0).await?;
        push_small(source, APP, "after").await?;
        absent.node(0).restart()?;
        absent.wait_ready(SOON).await?;
        connected.judged(has_caught_up(&connected, source).await)?;
        absent.judged(has_caught_up(&absent, source).await)
    })
}

/// Waits until a follower has the tags of its source with their dates. None may be in the future.
async fn has_caught_up(follower: &Cluster, source: &Cluster) -> Result<()> {
    let expected = dates(source).await?;
    until_ok(SOON, "the follower has the tags of its source", async || {
        let status = follower.client().get("/api/v1/follows").await?.expect(&[200])?.json();
        ensure!(status["follows"][0]["state"] == "following", "{status}");
        let found = dates(follower).await?;
        ensure!(found == expected, "it has {found:?} instead of {expected:?}");
        Ok(())
    })
    .await?;
    let late = tags_in_the_future(follower).await?;
    ensure!(late.is_empty(), "{late:?} are still dated in the future");
    let problems = follower.client().get("/api/v1/cluster").await?.expect(&[200])?.json()["problems"].to_string();
    ensure!(!problems.contains("follow_stopped"), "{problems}");
    Ok(())
}
