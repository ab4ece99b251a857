//! Changes in the pages: who may make them, that they do what was shown, and how they are undone.

mod browser;
mod forgery;
mod once;
mod situations;
mod team_lead;

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::Image;
use chaos_tests::wait::until_ok;

use crate::fixture::{SOON, add, on_cluster_with, want};
use crate::surface::read;
use browser::{FormBrowser, PostForm, between};

const TEAMS: &str = "kind: access
delegations:
  - {name: pay, path: pay, owners: ['robot:owner']}
  - {name: web, path: web, owners: ['robot:rival']}
rules:
  - {who: ['robot:manager'], may: manage, repositories: ['pay/**']}
  - {who: ['robot:writer'], may: push, repositories: ['pay/**']}
  - {who: ['robot:reader'], may: pull, repositories: ['pay/**']}
  - {who: ['robot:auditor'], may: audit}
";

/// Removes the rule that keeps 50 tags in `pay/**`.
const REMOVE_RULE: &str = "remove-retention/pay?rule=3265105928225264425";

/// The paths of the pages that accept POST, as `route.rs` declares them.
fn posting_routes() -> Result<BTreeSet<String>> {
    let code = read("src/http/route.rs")?;
    let (_, rest) = code.split_once("static PAGES").context("the routes of the pages")?;
    let (pages, _) = rest.split_once("\n};").context("their end")?;
    let changes = |declaration: &&str| ["POST", "PUT", "PATCH", "DELETE"].iter().any(|it| declaration.contains(it));
    let posting = pages.split("Resource::new(").skip(1).filter(changes);
    Ok(posting.filter_map(|declaration| declaration.split('"').nth(1)).map(str::to_owned).collect())
}

/// What a tag was set to, and when.
struct PushedVersion {
    digest: String,
    revision: u64,
}

/// Pushes a new image.
async fn push(client: &Client, repository: &str, tag: &str) -> Result<PushedVersion> {
    let image = Image::random(&mut rand::rng(), &[]);
    client.push(repository, tag, &image, Way::Post).await?;
    let history = client.get(&format!("/api/v1/repositories/{repository}/tags/{tag}/history")).await?.json();
    Ok(PushedVersion {
        digest: image.digest,
        revision: history["history"][0]["revision"].as_u64().context("a revision")?,
    })
}

/// Checks what a tag points at; `None` if it must not exist.
async fn points_at(client: &Client, repository: &str, tag: &str, version: Option<&PushedVersion>) -> Result<()> {
    let reply = client.manifest(repository, tag).await?.expect(&[200, 404])?;
    let found = if reply.status == 200 { reply.header("docker-content-digest") } else { None };
    ensure!(found == version.map(|version| version.digest.as_str()), "{repository}:{tag} points at {found:?}");
    Ok(())
}

/// Adds a robot, and logs it in on the login page.
async fn browser_of(cluster: &Cluster, name: &str) -> Result<FormBrowser> {
    FormBrowser::logged_in(cluster.client(), name, &add(cluster, &["robot", "add", name]).await?).await
}

/// Runs a test on a registry with [`TEAMS`]. It gets the client and the browser of an administrator.
fn on_teams(test: impl AsyncFnOnce(&Cluster, &Client, &FormBrowser) -> Result<()>) -> Result<()> {
    on_cluster_with(Options { nodes: 1, auth: true, ..Options::default() }, async |cluster| {
        let token = add(cluster, &["robot", "add", "root", "--group", "admins"]).await?;
        let root = cluster.client().logged_in("root", &token);
        root.apply(TEAMS).await?;
        test(cluster, &root, &FormBrowser::logged_in(cluster.client(), "root", &token).await?).await
    })
}

/// Every action in an order in which each has something to do, with what it needs.
fn all_actions(name: &str, revision: u64, replaced: &str) -> Vec<(&'static str, String)> {
    vec![
        ("manage", format!("roll-back-tag/pay/{name}?tag=v1&revision={revision}")),
        ("manage", format!("delete-tags/pay/{name}?tags=v1")),
        ("manage", format!("restore-tags/pay/{name}?tags=v1")),
        ("push", format!("promote?repository=pay/{name}&image=v1&to=pay/prod/{name}&review=1")),
        ("manage", format!("delete-images/pay/{name}?untagged=1")),
        ("manage", format!("restore-images/pay/{name}?images={replaced}&review=1")),
        ("own", "set-retention/pay?patterns=pay/**&keep_newest=50&review=1".to_owned()),
        ("own", REMOVE_RULE.to_owned()),
        ("manage", format!("delete-repository/pay/{name}")),
        ("manage", format!("restore-repository/pay/{name}")),
        ("own", format!("add-robot/pay?name=pay.{name}&days=30&may=push&patterns=pay/**&review=1")),
        ("own", format!("renew-token/pay?robot=pay.{name}&days=never&review=1")),
        ("own", format!("revoke-token/pay?robot=pay.{name}")),
        ("own", format!("add-member/pay?kind=group&name={name}&may=pull&patterns=pay/docs&review=1")),
        ("own", format!("change-member/pay?who=group:{name}&rule=pull+pay/docs&may=push&patterns=pay/docs&review=1")),
        ("own", format!("remove-member/pay?who=group:{name}")),
        ("own", "revert-members/pay".to_owned()),
        ("own", format!("delete-robot/pay?robot=pay.{name}")),
    ]
}

#[test]
fn each_kind_of_account_can_do_what_it_can_do_by_the_api() -> Result<()> {
    let actions = posting_routes()?.iter().filter(|route| route.starts_with("/ui/actions/")).count();
    ensure!(all_actions("", 0, "").len() == actions, "an action is missing from this test");
    on_teams(async |cluster, root, admin| {
        let anonymous = FormBrowser::without_session(cluster.client());
        let accounts: [(&str, &[&str]); 6] = [
            ("owner", &["push", "manage", "own"]),
            ("manager", &["push", "manage"]),
            ("writer", &["push"]),
            ("reader", &[]),
            ("auditor", &[]),
            ("rival", &[]),
        ];
        for (name, may) in accounts {
            let browser = browser_of(cluster, name).await?;
            let proof = browser.proof().await?;
            let first = push(root, &format!("pay/{name}"), "v1").await?;
            let second = push(root, &format!("pay/{name}"), "v1").await?;
            for (needed, action) in all_actions(name, first.revision, &second.digest) {
                let address = format!("/ui/actions/{action}");
                if may.contains(&needed) {
                    browser.act(&address).await.with_context(|| format!("{name}: {action}"))?;
                    continue;
                }
                let form = admin.plan(&address).await?;
                browser.get(&address, &[]).await?.expect(&[403, 404])?;
                browser.post(&form.with("proof", &proof), &[]).await?.expect(&[403, 404])?;
                anonymous.get(&address, &[]).await?.expect(&[401])?;
                anonymous.post(&form, &[]).await?.expect(&[401])?;
                // This would be refused if they had changed anything.
                admin.confirm(&form).await.with_context(|| format!("the administrator: {action}"))?;
            }
            points_at(root, &format!("pay/prod/{name}"), "v1", Some(&first)).await?;
        }
        Ok(())
    })
}

#[test]
fn an_action_does_what_was_shown_or_nothing_and_can_be_undone() -> Result<()> {
    on_teams(async |cluster, root, admin| {
        let owner = browser_of(cluster, "owner").await?;
        tags(root, &owner).await.context("tags")?;
        promotions(root, &owner).await.context("promotions")?;
        repositories(root, &owner).await.context("repositories")?;
        robots(cluster, &owner).await.context("robots")?;
        members(root, &owner, admin).await.context("members")?;
        sentences(root).await.context("the audit log")?;
        results_are_personal(root, &owner, admin).await.context("results")?;
        documents_from_git(root, admin).await.context("Git")?;
        earlier_rules(cluster, root).await.context("earlier rules")?;
        the_switch(root, admin).await.context("the switch")
    })
}

async fn tags(root: &Client, owner: &FormBrowser) -> Result<()> {
    let first = push(root, "pay/app", "v1").await?;
    let other = push(root, "pay/app", "v2").await?;
    let delete = "/ui/actions/delete-tags/pay/app?tags=v1,v2";
    let page = owner.page(delete, 200).await?;
    ensure!(page.contains(&first.digest) && page.contains("You can undo this until"), "{page}");
    let second = push(root, "pay/app", "v1").await?;
    owner.is_outdated(&PostForm::only_in(&page)?).await?;
    points_at(root, "pay/app", "v2", Some(&other)).await?;

    let form = owner.plan(delete).await?;
    // Such forms were shown before the cluster was restored.
    owner.is_outdated(&form.with("seen", &u64::MAX.to_string())).await?;
    owner.is_outdated(&form.with("era", "1")).await?;
    let result = owner.confirm(&form).await?;
    points_at(root, "pay/app", "v2", None).await?;
    owner.undo(&result).await?;
    // The tags are as they were shown, but the form has been used.
    owner.was_sent(&form).await?;
    points_at(root, "pay/app", "v1", Some(&second)).await?;

    let roll_back = format!("/ui/actions/roll-back-tag/pay/app?tag=v1&revision={}", first.revision);
    let result = owner.act(&roll_back).await?;
    points_at(root, "pay/app", "v1", Some(&first)).await?;
    owner.undo(&result).await?;
    points_at(root, "pay/app", "v1", Some(&second)).await?;
    let result = owner.act(&roll_back).await?;
    push(root, "pay/app", "v1").await?;
    owner.is_outdated(&PostForm::only_in(&result)?).await
}

async fn promotions(root: &Client, owner: &FormBrowser) -> Result<()> {
    let questions = owner.page("/ui/actions/promote?repository=pay/dev&image=v1&to=pay/prod", 200).await?;
    ensure!(PostForm::all_in(&questions)?.is_empty() && questions.contains("value=\"pay/prod\""), "{questions}");
    let promote = "/ui/actions/promote?repository=pay/dev&image=v1&to=pay/prod&review=1";
    push(root, "pay/dev", "v1").await?;
    let form = owner.plan(promote).await?;
    let source = push(root, "pay/dev", "v1").await?;
    owner.is_outdated(&form).await?;
    let form = owner.plan(promote).await?;
    let replaced = push(root, "pay/prod", "v1").await?;
    owner.is_outdated(&form).await?;
    owner.is_outdated(&form.with("seen", &u64::MAX.to_string())).await?;

    let page = owner.page(promote, 200).await?;
    ensure!(page.contains(&format!("title=\"{}\"", replaced.digest)), "{page}");
    let result = owner.confirm(&PostForm::only_in(&page)?).await?;
    points_at(root, "pay/prod", "v1", Some(&source)).await?;
    owner.undo(&result).await?;
    points_at(root, "pay/prod", "v1", Some(&replaced)).await?;
    owner.page(&promote.replace("pay/prod", "web/prod"), 403).await?;
    Ok(())
}

async fn repositories(root: &Client, owner: &FormBrowser) -> Result<()> {
    let delete = "/ui/actions/delete-repository/pay/old";
    push(root, "pay/old", "v1").await?;
    let form = owner.plan(delete).await?;
    let late = push(root, "pay/old", "v2").await?;
    owner.is_outdated(&form).await?;

    let form = owner.plan(delete).await?;
    push(root, "pay/unrelated", "v1").await?;
    let deleted = owner.confirm(&form).await?;
    points_at(root, "pay/old", "v2", None).await?;
    let restored = owner.undo(&deleted).await?;
    points_at(root, "pay/old", "v2", Some(&late)).await?;
    owner.undo(&restored).await?;
    // That form was for the first deletion.
    owner.was_sent(&PostForm::only_in(&deleted)?).await?;
    points_at(root, "pay/old", "v2", None).await
}

async fn robots(cluster: &Cluster, owner: &FormBrowser) -> Result<()> {
    let client_in = |result: &str| {
        let token = between(result, "<code>echo ", " | docker login")?;
        anyhow::Ok(cluster.client().logged_in("robot", &token))
    };
    let form = owner.plan("/ui/actions/add-robot/pay?name=pay.ci&days=30&may=push&patterns=pay/ci&review=1").await?;
    let added = owner.post(&form, &[]).await?.expect(&[200])?;
    ensure!(added.header("cache-control") == Some("no-store"), "a cache may keep the token");
    let first = client_in(&added.text())?;
    push(&first, "pay/ci", "v1").await?;
    owner.was_sent(&form).await?;
    owner.page("/ui/actions/add-robot/pay?name=pay.ci&days=30&review=1", 409).await?;
    owner.page("/ui/actions/add-robot/pay?name=root&days=30&review=1", 403).await?;
    owner.page("/ui/actions/renew-token/pay?robot=root&days=30&review=1", 404).await?;

    let form = owner.plan("/ui/actions/renew-token/pay?robot=pay.ci&days=90&review=1").await?;
    let second = client_in(&owner.confirm(&form).await?)?;
    owner.was_sent(&form).await?;
    first.get("/v2/").await?.expect(&[200])?;
    let listed = owner.page("/ui/teams/pay?tab=robots", 200).await?;
    ensure!(listed.matches("/revoke-token/pay?robot=pay.ci").count() == 1 && listed.contains("Created "), "{listed}");
    let revoked = owner.act("/ui/actions/revoke-token/pay?robot=pay.ci").await?;
    ensure!(revoked.contains("href=\"/ui/teams/pay?tab=robots\">Continue"), "{revoked}");
    first.get("/v2/").await?.expect(&[401])?;
    second.get("/v2/").await?.expect(&[200])?;
    let foreign = owner.page("/ui/actions/add-robot/pay?name=web.deploy&days=30&review=1", 200).await?;
    ensure!(foreign.contains("does not begin with “pay.”"), "{foreign}");
    owner.act("/ui/actions/renew-token/pay?robot=pay.ci&days=90&earlier=end&review=1").await?;
    second.get("/v2/").await?.expect(&[401])?;

    let added = owner.act("/ui/actions/add-robot/pay?name=pay.try&days=30&may=pull&patterns=pay/ci&review=1").await?;
    let deleted = owner.undo(&added).await?;
    ensure!(PostForm::all_in(&deleted)?.is_empty(), "an ended token cannot return: {deleted}");
    client_in(&added)?.get("/v2/").await?.expect(&[401])?;
    Ok(())
}

async fn members(root: &Client, owner: &FormBrowser, admin: &FormBrowser) -> Result<()> {
    let rules = async || anyhow::Ok(root.get("/api/v1/documents/access/pay").await?.expect(&[200])?.text());
    let before = rules().await?;
    ensure!(before.contains("robot:pay.ci") && !before.contains("robot:pay.try"), "{before}");
    let add = "/ui/actions/add-member/pay?kind=group&name=support&may=pull&patterns=pay/app&review=1";
    let forms = [owner.plan(add).await?, admin.plan(add).await?];
    let result = owner.act("/ui/actions/remove-member/pay?who=robot:pay.ci").await?;
    owner.is_outdated(&forms[0]).await?;
    admin.is_outdated(&forms[1]).await?;
    owner.undo(&result).await?;
    ensure!(rules().await? == before);

    owner.act(add).await?;
    ensure!(rules().await?.contains("group:support"));
    owner.page(&add.replace("pay/app", "web/**"), 403).await?;
    owner.page(&add.replace("may=pull", "may=admin"), 400).await?;
    owner.page(&add.replace("kind=group", "kind=anonymous"), 403).await?;
    Ok(())
}

/// The audit log has the sentences that the commands get, and none for a plan that was only shown.
async fn sentences(root: &Client) -> Result<()> {
    until_ok(SOON, "the audit log has all changes", async || {
        let found = root.get("/api/v1/audit?who=robot:owner").await?.expect(&[200])?.text();
        for sentence in [
            "deleted the tags pay/app:v1 and pay/app:v2.",
            "rolled the tag pay/app:v1 back to revision ",
            "promoted pay/dev:v1 to pay/prod:v1, replacing sha256:",
            "deleted the repository pay/old, which deleted",
            "restored the repository pay/old, which",
            "created the documents robot/pay.ci and access/pay, and gave robot/pay.ci a new token: ",
            "changed the document robot/pay.ci, and gave robot/pay.ci a new token.",
            "changed the document robot/pay.ci, gave robot/pay.ci a new token, and revoked all earlier tokens of robot/pay.ci.",
            "changed the document access/pay: ",
            "rolled the document access/pay back to revision ",
            "failed to change tags: a condition was not met.",
        ] {
            ensure!(found.contains(&format!("robot:owner {sentence}")), "{sentence} is not in {found}");
        }
        ensure!(!found.contains("dry run"), "{found}");
        Ok(())
    })
    .await
}

async fn results_are_personal(root: &Client, owner: &FormBrowser, admin: &FormBrowser) -> Result<()> {
    push(root, "pay/app", "once").await?;
    let done = owner.post(&owner.plan("/ui/actions/delete-tags/pay/app?tags=once").await?, &[]).await?;
    let address = done.header("location").context("a redirect")?;
    let again = push(root, "pay/app", "once").await?;
    owner.page(address, 200).await?;
    points_at(root, "pay/app", "once", Some(&again)).await?;
    admin.page(address, 404).await?;
    owner.page(&address.replace('?', "?AAAA"), 404).await?;
    Ok(())
}

async fn documents_from_git(root: &Client, admin: &FormBrowser) -> Result<()> {
    let remove = "/ui/actions/remove-member/pay?who=group:support";
    let form = admin.plan(remove).await?;
    let rules = root.get("/api/v1/documents/access/pay").await?.expect(&[200])?.text();
    want(root, Method::POST, "/api/v1/documents/sync?source=git", &[], rules, &[200]).await?;
    ensure!(admin.page(remove, 403).await?.contains("comes from the source git"));
    admin.post(&form, &[]).await?.expect(&[403])?;
    admin.page("/ui/actions/add-robot/pay?name=pay.git&days=30&may=pull&patterns=pay/ci&review=1", 403).await?;
    let team = admin.page("/ui/teams/pay", 200).await?;
    ensure!(team.contains("the source") && !team.contains("/ui/actions/add-member/"), "{team}");
    let robots = admin.page("/ui/teams/pay?tab=robots", 200).await?;
    ensure!(robots.contains("/ui/actions/add-robot/"), "{robots}");
    // A session's cookie still does not count for the API.
    admin.get("/api/v1/documents", &[]).await?.expect(&[401])?;
    Ok(())
}

/// "Undo" never removes rules that were there before the change.
async fn earlier_rules(cluster: &Cluster, root: &Client) -> Result<()> {
    let rival = browser_of(cluster, "rival").await?;
    root.apply("{kind: access, name: web, rules: [{who: ['robot:web.ci'], may: pull, repositories: ['web/**']}]}")
        .await?;
    let page = rival.page("/ui/actions/add-robot/web?name=web.ci&days=30&review=1", 200).await?;
    ensure!(page.contains("already names robot:web.ci"), "{page}");
    let added = rival.confirm(&PostForm::only_in(&page)?).await?;
    ensure!(PostForm::all_in(&added)?.is_empty(), "{added}");

    root.apply("{kind: access, name: web, rules: []}").await?;
    root.apply(&TEAMS.replace("path: web", "path: site")).await?;
    let page = rival.page("/ui/actions/revert-members/web", 409).await?;
    ensure!(page.contains("ask an administrator"), "{page}");
    Ok(())
}

async fn the_switch(root: &Client, admin: &FormBrowser) -> Result<()> {
    let delete = "/ui/actions/delete-tags/pay/app?tags=v2";
    let form = admin.plan(delete).await?;
    ensure!(admin.page("/ui/repositories/pay/app", 200).await?.contains("/ui/actions/"));
    root.apply("{kind: settings, page_actions: false}").await?;
    ensure!(admin.page(delete, 403).await?.contains("do not allow changes in the web UI"));
    admin.post(&form, &[]).await?.expect(&[403])?;
    for address in ["/ui/repositories/pay/app", "/ui/repositories/pay/app?image=v2", "/ui/teams/pay"] {
        ensure!(!admin.page(address, 200).await?.contains("/ui/actions/"), "{address} has a button");
    }
    root.apply("{kind: settings, immutable_tags: [{name: kept, repositories: pay/app, tags: v2}]}").await?;
    ensure!(admin.page(delete, 403).await?.contains("is immutable"));
    admin.post(&form, &[]).await?.expect(&[403])?;
    Ok(())
}
