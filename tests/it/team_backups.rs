//! Teams in backups.

use anyhow::{Context as _, Result, ensure};
use chaos_tests::cluster::{Cluster, Options};

use crate::fixture::{on_cluster_with, succeeds};

const TEAM: &str = "{kind: access, delegations: [{name: pay, path: pay, owners: ['user:ann']}]}";

fn single() -> Options {
    Options { nodes: 1, ..Options::default() }
}

async fn exported(cluster: &Cluster) -> Result<String> {
    let archive = cluster.folder().join("backup").to_str().context("a path")?.to_owned();
    succeeds(cluster, &["export", "--everything", &archive]).await?;
    Ok(archive)
}

#[test]
fn an_older_backup_takes_no_robot_from_its_team_and_names_the_owners_that_return() -> Result<()> {
    on_cluster_with(single(), async |cluster| {
        let client = cluster.client();
        let rule = "rules: [{who: ['robot:ci'], may: push, repositories: ['**']}], delegations";
        client.apply(&TEAM.replace("delegations", rule)).await?;
        let global = format!("{{kind: robot, name: ci, groups: [admins], tokens: [{{sha256: '{}'}}]}}", "1".repeat(64));
        client.apply(&global).await?;
        let archive = exported(cluster).await?;

        let of_team = format!("{{kind: robot, name: ci, team: pay, tokens: [{{sha256: '{}'}}]}}", "2".repeat(64));
        client.apply(&format!("{}\n---\n{of_team}", TEAM.replace("ann", "bob"))).await?;
        let said = succeeds(cluster, &["import", "--everything", "--yes", &archive]).await?;
        for warning in [
            "it is in the team pay now, and was global in the backup",
            "robot:ci belongs to the team pay",
            "the team pay is now owned by user:ann, instead of user:bob",
        ] {
            ensure!(said.contains(warning), "{said}");
        }
        ensure!(client.get("/api/v1/documents/robot/ci").await?.text().trim() == of_team);
        Ok(())
    })
}

#[test]
fn more_documents_than_fit_into_one_change_are_restored_without_warnings() -> Result<()> {
    on_cluster_with(single(), async |cluster| {
        let client = cluster.client();
        client.apply(TEAM).await?;
        client.apply("{kind: robot, name: pay.ci, team: pay, tokens: []}").await?;
        for number in 0..5 {
            client.apply(&format!("kind: access\nname: team{number}\n# {}\n", "x".repeat(250_000))).await?;
        }
        let archive = exported(cluster).await?;

        let restored = &Cluster::start(single()).await?;
        let said = succeeds(restored, &["import", "--everything", "--yes", &archive]).await?;
        ensure!(!said.contains("warning"), "{said}");
        ensure!(succeeds(restored, &["get"]).await? == succeeds(cluster, &["get"]).await?);
        restored.judged(Ok(()))
    })
}
