//! What the owner of a team does without the command line.

use anyhow::{Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use serde_json::json;

use super::browser::{FormBrowser, PostForm, between};
use super::{browser_of, on_teams, push};
use crate::fixture::{add, tags_of, want};

/// Pushes an index with one platform of 30 kB, and returns its digest.
async fn push_index(client: &Client, tag: &str) -> Result<String> {
    let platform = Image::random(&mut rand::rng(), &[30_000]);
    client.push("pay", &platform.digest, &platform, Way::Put).await?;
    let entry = descriptor(OCI_MANIFEST, &platform.manifest);
    let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [entry]}).to_string();
    client.put_manifest("pay", tag, OCI_INDEX, index.clone().into()).await?.expect(&[201])?;
    Ok(sha256(index.as_bytes()))
}

#[test]
fn an_owner_gets_below_the_quota_by_deleting_images() -> Result<()> {
    on_teams(async |cluster, root, _| {
        let owner = browser_of(cluster, "owner").await?;
        let mut quotas = Vec::from_iter((0..1000).map(|number| json!({"path": format!("t{number}"), "limit": "1GiB"})));
        quotas.push(json!({"path": "pay", "limit": "100KB"}));
        root.apply(&json!({"kind": "retention", "quotas": quotas}).to_string()).await?;
        let first = push_index(root, "a").await?;
        let second = push_index(root, "b").await?;
        let third = push_index(root, "c").await?;
        ensure!(push_index(root, "d").await.is_err());
        ensure!(owner.page("/ui/repositories/pay", 200).await?.matches("type=\"checkbox\"").count() == 3);

        let delete = format!("/ui/actions/delete-images/pay?images={first}&images={second}");
        let form = owner.plan(&delete).await?;
        owner.undo(&owner.confirm(&form).await?).await?;
        owner.was_sent(&form).await?;
        ensure!(push_index(root, "d").await.is_err());
        let deleted = owner.act(&delete).await?;
        root.delete(&format!("/v2/pay/manifests/{third}?platforms=true")).await?.expect(&[202])?;
        for tag in ["d", "e", "f"] {
            push_index(root, tag).await?;
        }
        ensure!(tags_of(root, "pay").await? == ["d", "e", "f"]);
        let undo = PostForm::only_in(&deleted)?;
        ensure!(owner.page(&undo.path, 409).await?.contains("does not fit into its quota"));
        ensure!(owner.page("/ui/actions/restore-tags/pay?tags=a", 409).await?.contains("does not fit into its quota"));
        ensure!(owner.post(&undo, &[]).await?.expect(&[409])?.text().contains("Nothing was changed"));
        Ok(())
    })
}

#[test]
fn an_owner_sets_up_retention_and_sees_what_it_deletes() -> Result<()> {
    on_teams(async |cluster, root, _| {
        let owner = browser_of(cluster, "owner").await?;
        for tag in ["v1", "pr-1", "pr-2", "pr-3"] {
            push(root, "pay/app", tag).await?;
        }
        for build in 1..=3 {
            let image = Image::random(&mut rand::rng(), &[]);
            for tag in [format!("main-{build}"), format!("sha-{build}")] {
                root.push("pay/app", &tag, &image, Way::Put).await?;
            }
        }
        let set = |fields: &str| format!("/ui/actions/set-retention/pay?review=1&patterns=pay+pay/**&{fields}");
        owner.page(&set("tags=pr-*"), 400).await?;
        owner.page(&set("keep_newest=1&patterns=web/**"), 403).await?;
        let plan = owner.page(&set("tags=pr-*&keep_newest=2"), 200).await?;
        ensure!(plan.contains("would delete 1 tag") && plan.contains("pay/app:pr-1"), "{plan}");
        owner.act(&set("tags=pr-*&keep_newest=2")).await?;
        let rule = between(&owner.page("/ui/teams/pay?tab=retention", 200).await?, "set-retention/pay?rule=", "\"")?;
        owner.act(&set(&format!("rule={rule}&tags=pr-*&keep_newest=1"))).await?;
        owner.page(&format!("/ui/actions/remove-retention/pay?rule={rule}"), 409).await?;
        owner.act(&set("tags=main-*+sha-*&keep_newest=2&count=images")).await?;

        want(root, Method::POST, "/api/v1/retention/run", &[], "", &[200]).await?;
        let tags = tags_of(root, "pay/app").await?;
        ensure!(tags == ["main-2", "main-3", "pr-3", "sha-2", "sha-3", "v1"], "{tags:?}");
        Ok(())
    })
}

#[test]
fn colleagues_are_added_by_their_addresses_and_learn_whom_to_ask() -> Result<()> {
    on_teams(async |cluster, root, _| {
        let owner = browser_of(cluster, "owner").await?;
        root.apply("{kind: issuer, name: corp, url: 'http://127.0.0.1:1', audience: a, username: email, login: {}}")
            .await?;
        let member = |kind: &str, name: &str| {
            format!("/ui/actions/add-member/pay?review=1&may=push&patterns=pay/app&kind={kind}&name={name}")
        };
        owner.page(&member("user", "corp/dana"), 400).await?;
        ensure!(owner.act(&member("group", "corp/Pay+Team")).await?.contains("groups_claim"));
        let added = owner.act(&member("user", "dana@example.com")).await?;
        ensure!(added.contains("corp/dana@example.com") && !added.contains("groups_claim"), "{added}");

        let ci = cluster.client().logged_in("ci", &add(cluster, &["robot", "add", "ci"]).await?);
        owner.act(&member("robot", "ci")).await?;
        ensure!(root.get("/api/v1/documents/access/pay").await?.text().matches("may:").count() == 1);
        for (repository, helper) in [("pay/other", "robot:owner"), ("web/app", "an administrator")] {
            let said =
                want(&ci, Method::POST, &format!("/v2/{repository}/blobs/uploads/"), &[], "", &[403]).await?.text();
            ensure!(
                said.contains("it may push to pay/app") && said.contains(helper) && !said.contains("rival"),
                "{said}"
            );
        }
        Ok(())
    })
}

#[test]
fn forms_and_plans_can_be_understood() -> Result<()> {
    on_teams(async |cluster, root, _| {
        let owner = browser_of(cluster, "owner").await?;
        mistakes(&owner).await?;
        lower_permission(root, &owner).await?;
        large_retention_plan(root, &owner).await
    })
}

async fn mistakes(owner: &FormBrowser) -> Result<()> {
    let member = "add-member/pay?kind=group&may=pull";
    for (form, field, reason) in [
        (format!("{member}&name=a&patterns=api"), "patterns", "“api” is not within pay"),
        (format!("{member}&name=a&patterns=pay/**b"), "patterns", "** must be a whole"),
        (format!("{member}&name=a%09b&patterns=pay"), "name", "Remove the control characters"),
        (format!("{member}&name=&patterns=pay"), "name", "Enter the name"),
        ("add-robot/pay?name=Pay!&days=30".to_owned(), "name", "This is not a valid name"),
        ("set-retention/pay?patterns=pay&count=tags&keep_for=6m".to_owned(), "keep_for", "Instead of 6m"),
        ("set-retention/pay?patterns=pay&count=tags&keep_newest=99999".to_owned(), "keep_newest", "At most"),
    ] {
        let page = owner.get(&format!("/ui/actions/{form}&review=1"), &[]).await?.expect(&[400, 403])?.text();
        let beside = between(&page, &format!("<input name=\"{field}\""), "</label>")?.replace(['“', '”'], "\"");
        ensure!(beside.contains(&format!("role=\"alert\">{}", reason.replace(['“', '”'], "\""))), "{form}: {page}");
        ensure!(!page.contains("rules[") && !page.contains("access/pay"), "{page}");
    }
    Ok(())
}

async fn lower_permission(root: &Client, owner: &FormBrowser) -> Result<()> {
    let add = "/ui/actions/add-member/pay?kind=group&name=ops&patterns=pay/api,+pay/web&review=1";
    owner.act(&format!("{add}&may=manage")).await?;
    let plan = owner.page(&format!("{add}&may=pull"), 200).await?;
    ensure!(plan.contains("keeps the permission manage for pay/api, pay/web"), "{plan}");
    let edit = between(&owner.page("/ui/teams/pay", 200).await?, "/ui/actions/change-member/", "\"")?;
    let edit = format!("/ui/actions/change-member/{edit}");
    ensure!(owner.page(&edit, 200).await?.contains("value=\"pay/api pay/web\""));
    let changed = owner.act(&format!("{edit}&may=pull&patterns=pay/api&review=1")).await?;
    let rules = async || anyhow::Ok(root.get("/api/v1/documents/access/pay").await?.text());
    let lowered = rules().await?;
    ensure!(lowered.contains("may: pull") && !lowered.contains("manage") && !lowered.contains("pay/web"), "{lowered}");
    owner.undo(&changed).await?;
    ensure!(rules().await?.contains("may: manage"));
    Ok(())
}

async fn large_retention_plan(root: &Client, owner: &FormBrowser) -> Result<()> {
    let digest = push(root, "pay/aaa", "b0").await?.digest;
    let change = |number| json!({"repository": "pay/aaa", "tag": format!("b{number:04}"), "digest": digest});
    for numbers in [0..600, 600..1200] {
        let changes = json!({"changes": Vec::from_iter(numbers.map(change))}).to_string();
        want(root, Method::POST, "/api/v1/transactions", &[("content-type", "application/json")], changes, &[200])
            .await?;
    }
    for tag in ["1.0", "1.1", "1.2"] {
        push(root, "pay/svc", tag).await?;
    }
    let set = "/ui/actions/set-retention/pay?review=1&keep_newest=2&patterns=";
    let plan = owner.page(&format!("{set}pay/**"), 200).await?;
    ensure!(plan.contains("would delete 1,200 tags") && plan.contains("listed=pay%2Fsvc\">1 tag<"), "{plan}");
    let mut page = owner.page(&format!("{set}pay/**&listed=pay/aaa"), 200).await?;
    let mut listed = page.matches("pay/aaa:b").count();
    while let Ok(next) = between(&page, "rel=\"next\" href=\"", "\"") {
        page = owner.page(&next, 200).await?;
        listed += page.matches("pay/aaa:b").count();
    }
    ensure!(listed == 1199, "{listed} tags are listed");

    root.apply("{kind: retention, rules: [{repositories: '**', keep_for: 90d}]}").await?;
    let plan = owner.page(&format!("{set}pay/svc"), 200).await?;
    ensure!(plan.contains("would delete 0 tags") && plan.contains("not pushed for 90"), "{plan}");
    Ok(())
}
