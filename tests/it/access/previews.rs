//! What commands say before they change something.

use std::fs;

use anyhow::{Result, ensure};
use chaos_tests::client::{Method, Way};
use chaos_tests::cluster::Cluster;
use chaos_tests::image::Image;
use serde_json::json;

use super::{administrator, on_protected_node, run_as};
use crate::fixture::{add, want};

const TEAM: &str = "{kind: access, delegations: [{name: team, path: team, owners: ['user:ann']}]}";

/// Runs a command, which must say each of these once on standard error. Returns all that it says there.
async fn says(cluster: &Cluster, login: &str, line: &str, expected: &[&str]) -> Result<String> {
    let (_, said) = run_as(cluster, login, line).await?;
    ensure!(expected.iter().all(|text| said.matches(text).count() == 1), "{line}: {said}");
    Ok(said)
}

#[test]
fn a_change_of_documents_says_who_gets_access_and_what_stays() -> Result<()> {
    on_protected_node(async |cluster, root| {
        let admin = administrator(cluster, "admin").await?;
        let password = add(cluster, &["user", "add", "ann"]).await?;
        let ann = format!("ann:{password}");
        root.apply(TEAM).await?;
        let rules = "{kind: access, name: team, rules: [{who: ['user:bob'], may: push, repositories: [team/app]}]}";
        fs::write(cluster.folder().join("team.yaml"), rules)?;
        let said = says(cluster, &admin, "apply -f team.yaml", &["user:bob gains push on team/app"]).await?;
        ensure!(!said.contains("gives back"), "{said}");
        for line in ["apply -f team.yaml -y", "rollback access/team -y", "apply -f team.yaml --prune -y"] {
            cluster.client().logged_in("ann", &password).apply("{kind: access, name: team}").await?;
            says(cluster, &admin, line, &["replaces the change that user:ann made", "gives back access"]).await?;
        }
        says(cluster, &admin, "user add bob", &["access/team already names user:bob (push on team/app)"]).await?;

        says(cluster, &ann, "robot add team.ci --expires 30d", &["this token expires 20"]).await?;
        says(
            cluster,
            &ann,
            "robot token team.ci --expires never",
            &["this token never expires", "unlike the one before"],
        )
        .await?;
        says(cluster, &admin, "delete user/ann --yes", &["its robots: team.ci", "no other owner", "(owner of team)"])
            .await?;
        says(
            cluster,
            &admin,
            "user add ann",
            &["warning: user/ann: user:ann owns the team team, with the robots team.ci"],
        )
        .await?;
        Ok(())
    })
}

#[test]
fn a_deletion_says_what_is_in_use_without_naming_workloads() -> Result<()> {
    on_protected_node(async |cluster, root| {
        let ann = format!("ann:{}", add(cluster, &["user", "add", "ann"]).await?);
        root.apply(&format!("{TEAM}\n---\n{{kind: cluster, name: edge}}")).await?;
        let image = || Image::random(&mut rand::rng(), &[100]);
        let running = image();
        let signature = format!("{}.sig", running.digest.replace(':', "-"));
        root.push("team/app", "live", &running, Way::Post).await?;
        for tag in ["idle", "pulled", &signature] {
            root.push("team/app", tag, &image(), Way::Post).await?;
        }
        root.manifest("team/app", "pulled").await?.expect(&[200])?;
        let said = says(cluster, &ann, "tag delete team/app:idle --dry-run", &["may be in use", "is silent"]).await?;
        ensure!(!said.contains("edge"), "{said}");

        let turn = root.get("/api/v1/clusters/edge/report").await?.json();
        let report = json!({
            "revision": turn["revision"], "time_ms": turn["time_ms"], "identity": "uid", "platforms": [],
            "unchecked_namespaces": [], "images": [{"image": "registry.test/team/app:live", "namespace": "hidden"}],
        });
        want(root, Method::PUT, "/api/v1/clusters/edge/report", &[], report.to_string(), &[200]).await?;
        ensure!(says(cluster, &ann, "tag delete team/app:idle", &[]).await?.is_empty());
        let runs = "new pods may fail to start: team/app:live";
        let pulled = "pulled lately: team/app:pulled";
        let said = says(cluster, &ann, "repository delete team/app --dry-run", &[runs, pulled]).await?;
        ensure!(!said.contains("hidden") && !said.contains("signatures"), "{said}");
        says(cluster, &ann, "tag move team/app:pulled=- --yes", &[pulled]).await?;
        says(cluster, &ann, &format!("tag delete team/app:{signature} --yes"), &["of an image that runs"]).await?;
        says(cluster, &ann, &format!("tag delete team/app@{} --yes", running.digest), &[runs]).await?;
        Ok(())
    })
}
