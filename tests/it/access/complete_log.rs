//! The audit log has every change, or says that it may not (I55).

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Result, ensure};
use bytes::Bytes;
use chaos_tests::audit_export::{remarks, tags};
use chaos_tests::client::{Method, Way};
use chaos_tests::cluster::{Options, binary};
use chaos_tests::image::Image;
use chaos_tests::wait::until_ok;

use super::{administrator, on_protected_with, run_as};
use crate::fixture::{SOON, on_cluster_with};

#[test]
fn an_empty_search_without_logins_names_the_node_that_did_not_answer() -> Result<()> {
    let extra_args = vec!["--audit-without-auth=true".to_owned()];
    on_cluster_with(Options { extra_args, ..Options::default() }, async |cluster| {
        cluster.node(2).kill();
        let arguments = ["audit", "--by", "alice", "--url", &cluster.node(0).url];
        let output = tokio::process::Command::new(binary()?).args(arguments).output().await?;
        let said = String::from_utf8(output.stderr)?;
        ensure!(output.status.code() == Some(3), "{}: {said}", output.status);
        ensure!(said.contains("no records match") && said.contains("the node n3 did not answer"), "{said}");
        Ok(())
    })
}

#[test]
fn an_administrator_marks_a_gap_after_a_return_to_snapshots() -> Result<()> {
    on_protected_with(&[], async |cluster, root| {
        let admin = administrator(cluster, "operator").await?;
        run_as(cluster, &admin, "cluster mark-gap").await?;
        until_ok(SOON, "another node reports the gap", async || {
            let gaps = root.only(2).get("/api/v1/audit?limit=1").await?.json()["completeness"]["gaps"].to_string();
            ensure!(gaps.contains("restored"), "{gaps}");
            Ok(())
        })
        .await
    })
}

#[test]
#[ignore = "slow"]
fn the_tags_can_be_rebuilt_after_a_flood_of_pulls_and_a_replaced_disk() -> Result<()> {
    on_protected_with(&["--audit-max-size", "1MiB"], async |cluster, root| {
        let admin = administrator(cluster, "operator").await?;
        let mut expected = BTreeMap::new();
        for number in 0..9 {
            let image = Image::random(&mut rand::rng(), &[100]);
            root.only(number % 3).push("public/app", &format!("v{}", number % 4), &image, Way::Post).await?;
            expected.insert(format!("public/app:v{}", number % 4), image.digest);
        }
        root.only(2)
            .delete(&format!("/v2/public/app/manifests/{}", expected["public/app:v1"]))
            .await?
            .expect(&[202])?;
        expected.remove("public/app:v1");
        root.apply("{kind: retention, rules: [{repositories: public/app, keep_newest: 2}]}").await?;
        root.only(2).post("/api/v1/retention/run").await?.expect(&[200])?;
        expected.remove("public/app:v2");

        let agent = "x".repeat(500);
        until_ok(3 * SOON, "every node has deleted reads", async || {
            for _ in 0..600 {
                root.send(Method::GET, "/v2/public/app/manifests/v0", &[("user-agent", &agent)], Bytes::new()).await?;
            }
            let gaps = root.get("/api/v1/audit?limit=1").await?.json()["completeness"]["gaps"].to_string();
            ensure!(gaps.matches("reads_deleted").count() == 3, "{gaps}");
            Ok(())
        })
        .await?;
        let (csv, said) = run_as(cluster, &admin, "audit --changes --csv --since 90d").await?;
        ensure!(tags(&csv, "hub/")? == expected && remarks(&csv).is_empty(), "{csv}");
        ensure!(said.contains("the log is complete since"), "{said}");

        cluster.node(2).kill();
        cluster.node(2).wipe()?;
        cluster.node(2).restart()?;
        until_ok(3 * SOON, "the node has joined again", async || {
            if root.only(2).get("/readyz").await?.status != 200 {
                run_as(cluster, &admin, "node replace n3 --yes").await?;
            }
            Ok(root.only(2).get("/readyz").await?.expect(&[200])?)
        })
        .await?;
        let mut export = tokio::process::Command::new(binary()?);
        export.args(["audit", "--changes", "--csv", "--since", "90d", "--url", &cluster.node(0).url]);
        let output = export.env("FLOTILLA_USER", &admin).output().await?;
        ensure!(output.status.code() == Some(3), "{output:?}");
        let csv = String::from_utf8(output.stdout)?;
        ensure!(tags(&csv, "hub/")? == expected, "{csv}");
        ensure!(remarks(&csv).iter().any(|remark| remark.contains("the node n3 crashed or was lost")), "{csv}");

        let audit = cluster.node(2).data_dir.join("audit");
        until_ok(SOON, "the new disk has copies of the changes", async || {
            let mut copies = String::new();
            for file in fs::read_dir(audit.join("changes"))? {
                copies.push_str(&fs::read_to_string(file?.path())?);
            }
            ensure!(expected.values().all(|digest| copies.contains(digest)));
            Ok(())
        })
        .await?;
        ensure!(!fs::read_to_string(audit.join("audit.jsonl"))?.contains("set_tag"), "a log shipper would find copies");
        Ok(())
    })
}
