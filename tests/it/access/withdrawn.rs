//! Withdrawing a right ends it.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Method, Way};
use chaos_tests::image::Image;
use chaos_tests::wait::until_ok;

use super::visitor::Visitor;
use super::{on_protected, on_protected_node};
use crate::fixture::{SOON, add};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

#[test]
fn logging_out_ends_that_session_at_every_node() -> Result<()> {
    on_protected(async |cluster, _| {
        let password = add(cluster, &["user", "add", "carol"]).await?;
        let first = &cluster.node(0).url;
        let mut browser = Visitor::logged_in(first, "carol", &password).await?;
        let mut other_browser = Visitor::logged_in(first, "carol", &password).await?;
        let mut thief = browser.clone();
        for url in cluster.urls() {
            ensure!(thief.has_session(&url).await?);
        }
        let proof = browser.proof(first).await?;
        browser.send(Method::POST, first, "/logout", &proof).await?.expect(&[303])?;
        for url in cluster.urls() {
            ensure!(!thief.clone().has_session(&url).await?, "the copy works at {url}");
            let reply = thief.clone().send(Method::POST, &url, "/ui/account/token", &proof).await?;
            ensure!(reply.status != 200, "the copy has made a token at {url}");
            ensure!(other_browser.has_session(&url).await?, "another session has ended at {url}");
        }
        Ok(())
    })
}

#[test]
fn logging_out_ends_an_open_watch_of_that_session() -> Result<()> {
    on_protected_node(async |cluster, root| {
        let password = add(cluster, &["user", "add", "carol"]).await?;
        root.apply("{kind: access, rules: [{who: ['user:carol'], may: pull, repositories: ['**']}]}").await?;
        let url = &cluster.node(0).url;
        let mut browser = Visitor::logged_in(url, "carol", &password).await?;
        let proof = browser.proof(url).await?;
        let cookies = Vec::from_iter(browser.cookies.iter().map(|(name, value)| format!("{name}={value}")));
        let watch = reqwest::Client::new().get(format!("{url}/api/v1/watch?wait=5"));
        let watch = watch.header("cookie", cookies.join("; ")).send().await?.error_for_status()?;

        browser.send(Method::POST, url, "/logout", &proof).await?.expect(&[303])?;
        root.push("later/app", "v1", &Image::random(&mut rand::rng(), &[100]), Way::Put).await?;
        let events = watch.text().await?;
        ensure!(!events.contains("later/app"), "{events}");
        Ok(())
    })
}

#[test]
fn the_repositories_of_a_team_are_only_public_while_its_delegation_says_so() -> Result<()> {
    on_protected_node(async |cluster, root| {
        let delegate = async |is_public: bool| {
            let team = format!("{{name: pay, path: pay, owners: ['group:leads'], public: {is_public}}}");
            root.apply(&format!("{{kind: access, delegations: [{team}], rules: []}}")).await
        };
        delegate(true).await?;
        root.apply("{kind: access, name: pay, rules: [{who: [anonymous], may: pull, repositories: ['pay/**']}]}")
            .await?;
        root.push("pay/app", "v1", &Image::random(&mut rand::rng(), &[100]), Way::Put).await?;
        let with_token = cluster.client().log_in(None, "pay/app").await?;
        with_token.manifest("pay/app", "v1").await?.expect(&[200])?;

        delegate(false).await?;
        for client in [&with_token, &cluster.client()] {
            client.manifest("pay/app", "v1").await?.expect(&[401, 403])?;
        }
        until_ok(SOON, "the status names the rule", async || {
            let status = root.get("/api/v1/cluster").await?.expect(&[200])?.text();
            ensure!(status.contains("document_ineffective") && status.contains("access/pay"), "{status}");
            Ok(())
        })
        .await?;

        delegate(true).await?;
        cluster.client().manifest("pay/app", "v1").await?.expect(&[200])?;
        Ok(())
    })
}

#[test]
fn a_rotated_token_has_the_lifetime_of_its_predecessor() -> Result<()> {
    on_protected_node(async |cluster, root| {
        let days_left = async |arguments: &[&str]| {
            add(cluster, arguments).await?;
            let robot = root.get("/api/v1/documents/robot/ci").await?.expect(&[200])?.text();
            let (_, newest) = robot.rsplit_once("sha256").context("a token")?;
            let Some((_, rest)) = newest.split_once("expires") else { return Ok(None) };
            let time = rest.trim_start_matches(|letter: char| !letter.is_ascii_digit());
            let left = humantime::parse_rfc3339_weak(&time[..19])?.duration_since(SystemTime::now())?;
            anyhow::Ok(Some(left.div_duration_f64(DAY).round() as u64))
        };
        ensure!(days_left(&["robot", "add", "ci", "--expires", "90d"]).await? == Some(90));
        ensure!(days_left(&["robot", "token", "ci"]).await? == Some(90));
        ensure!(days_left(&["robot", "token", "ci", "--expires", "7d"]).await? == Some(7));
        ensure!(days_left(&["robot", "token", "ci", "--revoke"]).await? == Some(7));
        ensure!(days_left(&["robot", "token", "ci", "--expires", "never"]).await?.is_none());
        ensure!(days_left(&["robot", "token", "ci"]).await?.is_none());
        Ok(())
    })
}
