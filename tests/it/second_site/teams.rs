//! Teams at two sites: what their owners can reach through a copy, and what an older site gets.

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Method};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::wait::until_ok;
use tokio::sync::watch;
use tokio::time::timeout;

use super::bad_days::pair;
use super::{catch_up, follow, on_sites, status_when};
use crate::fixture::{SOON, add, command, on_cluster_with, push_small, succeeds, tags_of, want};
use crate::stand_in::{Proxy, status};

const ROLES: &str = "/api/v1/follow-roles";

pub(super) const TEAMS: &str =
    "{kind: access, delegations: [{name: pay, path: pay, owners: ['user:lead']}, {name: web, path: web}]}";

/// A robot with one token, whose hash repeats a digit.
fn robot(name: &str, team: Option<&str>, digit: &str) -> String {
    let team = team.map_or_else(String::new, |team| format!("team: {team}, "));
    format!("{{kind: robot, name: {name}, {team}tokens: [{{sha256: '{}'}}]}}", digit.repeat(64))
}

pub(super) fn retention(team: &str, count: u8) -> String {
    format!("{{kind: retention, name: {team}, rules: [{{repositories: '{team}/**', keep_newest: {count}}}]}}")
}

/// Waits until a request for a document has this status. Returns the body.
pub(super) async fn document_when(site: &Client, name: &str, status: u16) -> Result<String> {
    let path = format!("/api/v1/documents/{name}");
    until_ok(SOON, &format!("{name} has the status {status}"), async || {
        Ok(site.get(&path).await?.expect(&[status])?.text())
    })
    .await
}

pub(super) async fn status_says(site: &Cluster, text: &str) -> Result<()> {
    until_ok(SOON, &format!("the status says \"{text}\""), async || {
        let (_, said) = command(site, &["status"]).await?;
        ensure!(said.contains(text), "{said}");
        Ok(())
    })
    .await
}

#[test]
fn the_robots_of_teams_leave_the_followers_own_robots_and_rules_alone() -> Result<()> {
    on_sites(async |a, b| {
        let there = a.client();
        let here = b.client();
        let own_rule =
            "{kind: access, name: web, rules: [{who: ['robot:later'], may: push, repositories: ['web/**']}]}";
        let retention = "{kind: retention, name: pay, rules: [{repositories: 'pay/**', keep_newest: 1}]}";
        for document in [robot("deploy", None, "1").as_str(), robot("mirror", None, "2").as_str(), own_rule, retention]
        {
            here.apply(document).await?;
        }
        follow(b, a, "repositories: [team/**]\naccounts: true").await?;
        catch_up(b, &there).await?;

        there.apply(TEAMS).await?;
        for (name, digit) in [("deploy", "1"), ("thief", "2"), ("later", "3"), ("pay.ci", "4")] {
            there.apply(&robot(name, Some("pay"), digit)).await?;
        }
        document_when(&here, "robot/pay.ci", 200).await?;
        until_ok(SOON, "each robot that is left out is a problem", async || {
            let (_, said) = command(b, &["status"]).await?;
            let reasons = ["a robot with that name", "a token of this site's robot/mirror", "access/web gives it"];
            ensure!(reasons.iter().all(|reason| said.contains(reason)), "{said}");
            Ok(())
        })
        .await?;
        for name in ["robot/thief", "robot/later"] {
            document_when(&here, name, 404).await?;
        }

        there.apply(&robot("deploy", Some("pay"), "5")).await?;
        for name in ["deploy", "thief", "pay.ci"] {
            there.delete(&format!("/api/v1/documents/robot/{name}")).await?.expect(&[200])?;
        }
        document_when(&here, "robot/pay.ci", 404).await?;
        let ended = here.get("/api/v1/revocations").await?.text();
        ensure!(ended.contains("robot/pay.ci") && !ended.contains("disabled"), "{ended}");
        ensure!(document_when(&here, "robot/deploy", 200).await?.trim() == robot("deploy", None, "1"));

        for name in ["robot/deploy", "access/web"] {
            here.delete(&format!("/api/v1/documents/{name}")).await?.expect(&[200])?;
        }
        document_when(&here, "robot/later", 200).await?;
        // Without the robot here, the tokens that have ended there count, too. Each has two fingerprints.
        until_ok(SOON, "both tokens of robot/deploy have ended", async || {
            let ended = here.get("/api/v1/revocations").await?.json();
            let accounts = ended["accounts"].as_array().context("accounts")?;
            let record = accounts.iter().find(|record| record["account"] == "robot/deploy").context("a record")?;
            ensure!(record["fingerprints"].as_array().is_some_and(|all| all.len() == 4), "{record}");
            Ok(())
        })
        .await?;

        // The copied delegation has put this site's retention document in force.
        for tag in ["v1", "v2"] {
            push_small(b, "pay/app", tag).await?;
        }
        succeeds(b, &["retention", "run"]).await?;
        ensure!(tags_of(&here, "pay/app").await? == ["v2"]);

        ensure!(!command(b, &["status"]).await?.1.contains("keep no tags"));
        there.apply("{kind: access, rules: []}").await?;
        status_says(b, "keep no tags").await
    })
}

#[test]
fn a_robot_that_is_deleted_while_it_is_copied_leaves_the_followers_own_robot_alone() -> Result<()> {
    on_sites(async |a, b| {
        let there = a.client();
        let here = b.client();
        let names = Vec::from_iter((0..30).map(|number| format!("deploy{number}")));
        let own = Vec::from_iter(names.iter().map(|name| format!("{{kind: robot, name: {name}, tokens: []}}")));
        here.apply(&own.join("\n---\n")).await?;
        there.apply(TEAMS).await?;
        follow(b, a, "repositories: [team/**]\naccounts: true").await?;
        catch_up(b, &there).await?;

        // Some of these deletions fall between the follower's requests for the list and for the text.
        for name in &names {
            there.apply(&format!("{{kind: robot, name: {name}, team: pay, tokens: []}}")).await?;
            there.delete(&format!("/api/v1/documents/robot/{name}")).await?.expect(&[200])?;
        }
        there.apply(&robot("last", Some("pay"), "1")).await?;
        document_when(&here, "robot/last", 200).await?;
        for name in &names {
            here.get(&format!("/api/v1/documents/robot/{name}")).await?.expect(&[200])?;
        }
        Ok(())
    })
}

#[test]
fn an_owner_creates_robots_and_rules_only_at_the_site_that_leads() -> Result<()> {
    let secrets = tempfile::tempdir()?;
    let arguments = ["--secrets-dir", secrets.path().to_str().context("a path")?];
    let options = Options { nodes: 1, auth: true, ..Options::with_args(arguments) };
    on_cluster_with(options.clone(), async |a| {
        let b = &Cluster::start(options).await?;
        let root_password = add(a, &["user", "add", "root", "--admin"]).await?;
        let lead_password = add(a, &["user", "add", "lead"]).await?;
        let admin_here = b.client().logged_in("own", &add(b, &["user", "add", "own", "--admin"]).await?);
        a.client().logged_in("root", &root_password).apply(TEAMS).await?;
        a.client().logged_in("lead", &lead_password).apply(&robot("pay.ci", Some("pay"), "1")).await?;
        std::fs::create_dir(secrets.path().join("follow"))?;
        std::fs::write(secrets.path().join("follow/a"), format!("root:{root_password}"))?;
        let document = format!("{{kind: follow, name: a, urls: {:?}, credentials_file: a, accounts: true}}", a.urls());
        admin_here.apply(&document).await?;
        document_when(&admin_here, "robot/pay.ci", 200).await?;
        let audit = admin_here.get("/api/v1/audit").await?.expect(&[200])?.text();
        ensure!(audit.contains("other_site"), "{audit}");

        let lead_here = b.client().logged_in("lead", &lead_password);
        let rule = "{kind: access, name: pay, rules: [{who: ['user:lead'], may: push, repositories: ['pay/**']}]}";
        for document in [robot("web.ci", Some("pay"), "2"), rule.to_owned()] {
            let said = want(&lead_here, Method::PUT, "/api/v1/documents", &[], document, &[403]).await?.text();
            ensure!(said.contains("create robots, access rules and retention rules there"), "{said}");
        }

        // This is what an import does at a site that has already got its `follow` document from Git.
        let mut backup = admin_here.get(ROLES).await?.expect(&[200])?.json();
        backup["roles"][0]["lead"]["number"] = 1.into();
        want(&admin_here, Method::PUT, ROLES, &[], backup.to_string(), &[204]).await?;
        until_ok(SOON, "the restored site refuses the owner", async || {
            admin_here.delete("/api/v1/documents/access/pay").await?;
            want(&lead_here, Method::PUT, "/api/v1/documents", &[], rule, &[403]).await
        })
        .await?;

        admin_here.post("/api/v1/follows/a/take-over").await?.expect(&[200])?;
        b.judged(lead_here.apply(&robot("pay.deploy", Some("pay"), "3")).await.map(drop))
    })
}

#[test]
fn an_owner_changes_nothing_at_a_site_that_another_has_taken_over_from() -> Result<()> {
    let secrets = tempfile::tempdir()?;
    let arguments = ["--secrets-dir", secrets.path().to_str().context("a path")?];
    let options = Options { nodes: 1, auth: true, ..Options::with_args(arguments) };
    on_cluster_with(options.clone(), async |a| {
        let b = &Cluster::start(options).await?;
        let root_password = add(a, &["user", "add", "root", "--admin"]).await?;
        let lead = a.client().logged_in("lead", &add(a, &["user", "add", "lead"]).await?);
        let own_of_b = b.client().logged_in("own", &add(b, &["user", "add", "own", "--admin"]).await?);
        let root = a.client().logged_in("root", &root_password);
        root.apply(TEAMS).await?;
        lead.apply(&robot("pay.ci", Some("pay"), "1")).await?;
        std::fs::create_dir(secrets.path().join("follow"))?;
        std::fs::write(secrets.path().join("follow/root"), format!("root:{root_password}"))?;
        let following = |source: &Cluster| {
            format!("{{kind: follow, name: other, urls: {:?}, credentials_file: root, accounts: true}}", source.urls())
        };
        own_of_b.apply(&following(a)).await?;
        let root_at_b = b.client().logged_in("root", &root_password);
        document_when(&root_at_b, "robot/pay.ci", 200).await?;
        root.apply(&following(b)).await?;
        let status_has = async |words: &str| {
            until_ok(SOON, words, async || {
                let said = root.get("/api/v1/follows").await?.text();
                ensure!(said.contains(words), "{said}");
                Ok(())
            })
            .await
        };
        status_has(r#""state":"leading""#).await?;

        root_at_b.post("/api/v1/follows/other/take-over").await?.expect(&[200])?;
        status_has(r#""takes_pushes":false"#).await?;
        let said = lead.delete("/api/v1/documents/robot/pay.ci").await?.expect(&[403])?.text();
        ensure!(said.contains("has taken over"), "{said}");
        Ok(())
    })
}

#[test]
fn a_change_that_the_lost_site_has_not_sent_takes_back_no_deletion() -> Result<()> {
    on_sites(async |a, b| {
        let rules = |name: &str, who: &str| {
            format!("{{kind: access, name: {name}, rules: [{{who: [{who}], may: push, repositories: ['{name}/**']}}]}}")
        };
        a.client().apply(&format!("{TEAMS}\n---\n{}", rules("web", "'user:eve'"))).await?;
        pair(a, b, "accounts: true").await?;
        document_when(&b.client(), "access/web", 200).await?;
        succeeds(b, &["follow", "take-over", "--yes"]).await?;
        status_when(a, |status| status["takes_pushes"] == false).await?;

        b.client().delete("/api/v1/documents/access/web").await?.expect(&[200])?;
        a.client().apply(&rules("web", "'user:eve', 'user:ann'")).await?;
        a.client().apply(&rules("pay", "'user:ann'")).await?;
        let (_, said) = command(a, &["follow", "resume", "--dry-run"]).await?;
        ensure!(said.contains("and so will this one: access/web.") && said.contains("them: access/pay."), "{said}");
        succeeds(a, &["follow", "resume", "--yes"]).await?;
        document_when(&a.client(), "access/web", 404).await?;
        document_when(&a.client(), "access/pay", 200).await.map(drop)
    })
}

#[test]
fn rules_that_are_deleted_during_a_hand_over_do_not_come_back_unasked() -> Result<()> {
    on_sites(async |a, b| {
        let rules = "{kind: access, name: web, rules: [{who: ['user:eve'], may: push, repositories: ['web/**']}]}";
        a.client().apply(&format!("{TEAMS}\n---\n{rules}")).await?;
        let to_a = Proxy::start(&a.node(0).url)?;
        let to_b = Proxy::start(&b.node(0).url)?;
        let following = |link: &Proxy| format!("{{kind: follow, name: other, urls: ['{}'], accounts: true}}", link.url);
        push_small(a, "web/app", "v1").await?;
        b.client().apply(&following(&to_a)).await?;
        catch_up(b, &a.client()).await?;
        a.client().apply(&following(&to_b)).await?;
        status_when(a, |status| status["state"] == "leading").await?;
        // From here on, the site that leads has no pushes of its own.
        succeeds(a, &["follow", "hand-over"]).await?;
        catch_up(a, &b.client()).await?;

        // The links fail so that A accepts the lead, and B does not learn of it.
        to_b.now(|_| status(503));
        status_when(a, |status| !status["error"].is_null()).await?;
        let delete_in_between = async {
            status_when(b, |status| status["state"] == "handing-over").await?;
            let (counter, mut refusals) = watch::channel(0);
            to_a.now(move |_| {
                counter.send_modify(|count| *count += 1);
                status(503)
            });
            // Once B repeats its question, no earlier one is still on its way.
            timeout(SOON, refusals.wait_for(|count| *count >= 3)).await??;
            to_b.now(|_| None);
            status_when(a, |status| status["state"] == "leading").await?;
            b.client().delete("/api/v1/documents/access/web").await?.expect(&[200])?;
            to_a.now(|_| None);
            anyhow::Ok(())
        };
        let ((_, said), ()) = tokio::try_join!(command(b, &["follow", "hand-over"]), delete_in_between)?;
        ensure!(!said.contains("Nothing was lost"), "{said}");
        status_when(b, |status| status["state"] == "stopped").await?;
        b.client().get("/api/v1/documents/access/web").await?.expect(&[404])?;
        let said = succeeds(b, &["follow", "resume", "--dry-run"]).await?;
        ensure!(said.contains("those of the other site: access/web."), "{said}");
        Ok(())
    })
}

#[test]
fn a_second_site_may_delete_its_own_rules_before_it_copies_accounts() -> Result<()> {
    on_sites(async |a, b| {
        a.client().apply(TEAMS).await?;
        b.client().apply(TEAMS).await?;
        pair(a, b, "").await?;
        b.client().delete("/api/v1/documents/access/default").await?.expect(&[200])?;
        follow(b, a, "accounts: true").await?;
        document_when(&b.client(), "access/default", 200).await.map(drop)
    })
}

#[test]
fn retention_waits_for_an_hour_after_a_switch() -> Result<()> {
    on_sites(async |a, b| {
        b.client().apply("{kind: retention, rules: [{repositories: '**', keep_newest: 1}]}").await?;
        let deletes_from = async || -> Result<String> {
            let plan = b.client().get("/api/v1/retention/plan").await?.expect(&[200])?.json();
            Ok(plan["deletes_from"].as_str().with_context(|| format!("no time in {plan}"))?.to_owned())
        };
        let after_the_rule = deletes_from().await?;
        pair(a, b, "").await?;
        follow(b, a, "repositories: [team/**]").await?;
        let after_narrowing = deletes_from().await?;
        ensure!(after_narrowing > after_the_rule);
        succeeds(b, &["follow", "take-over", "--yes"]).await?;
        ensure!(deletes_from().await? > after_narrowing);
        Ok(())
    })
}
