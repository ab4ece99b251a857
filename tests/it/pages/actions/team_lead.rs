//! What the owner of a team does without the command line.

use anyhow::{Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use serde_json::json;

use super::browser::between;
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
        owner.is_outdated(&form).await?;
        ensure!(push_index(root, "d").await.is_err());
        owner.act(&delete).await?;
        root.delete(&format!("/v2/pay/manifests/{third}?platforms=true")).await?.expect(&[202])?;
        for tag in ["d", "e", "f"] {
            push_index(root, tag).await?;
        }
        ensure!(tags_of(root, "pay").await? == ["d", "e", "f"]);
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
