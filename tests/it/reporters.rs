//! The reports of other Kubernetes clusters, sent by hand. The test of an image's life runs the real reporter.

use anyhow::{Result, ensure};
use chaos_tests::client::{Client, Method};
use chaos_tests::cluster::{Options, binary};
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use crate::access::on_protected;
use crate::fixture::{SOON, add, on_cluster_with, succeeds, tags_of, want};

pub(crate) const PATH: &str = "/api/v1/clusters/v1/report";

/// Reports that these tags of `team/app` are in use, or these digests.
pub(crate) async fn report(client: &Client, turn: &Value, identity: &str, tags: &[&str], status: u16) -> Result<()> {
    let images = Vec::from_iter(
        tags.iter().map(|tag| json!({"image": format!("reg.example/team/app{}{tag}", if tag.contains(':') { '@' } else { ':' }), "namespace": "shop"})),
    );
    let body = json!({
        "revision": turn["revision"], "time_ms": turn["time_ms"], "identity": identity,
        "platforms": [], "unchecked_namespaces": [], "images": images,
    });
    want(client, Method::PUT, PATH, &[], body.to_string(), &[status]).await.map(drop)
}

#[test]
fn retention_only_trusts_a_report_that_was_begun_after_its_plan() -> Result<()> {
    on_protected(async |cluster, root| {
        let reporter =
            cluster.client().only(0).logged_in("reporter", &add(cluster, &["user", "add", "reporter"]).await?);
        for tag in ["old", "new", "unused"] {
            crate::fixture::push_index(root, "team/app", tag, &["amd64"]).await?;
        }
        root.apply(
            "{kind: retention, rules: [{repositories: '**', keep_tags: [none]}]}\n---\n{kind: cluster, name: v1}",
        )
        .await?;
        reporter.get("/api/v1/clusters/other/report").await?.expect(&[403])?;
        let elsewhere = root.only(1);
        let turn =
            async |query: &str| anyhow::Ok(reporter.get(&format!("{PATH}{query}")).await?.expect(&[200])?.json());
        ensure!(elsewhere.post("/api/v1/retention/run").await?.expect(&[503])?.text().contains("clusters report: v1"));

        let first = turn("").await?;
        report(&reporter, &first, "uid", &["old"], 200).await?;
        report(&reporter, &first, "uid", &[], 409).await?;
        let early = turn("").await?;
        report(&reporter, &early, "another", &[], 409).await?;
        let status = elsewhere.get("/api/v1/cluster").await?.text();
        ensure!(status.contains("a second Kubernetes cluster tries to report as v1"), "{status}");
        let answers = async {
            let asked = turn(&format!("?revision={}&time_ms={}", early["revision"], early["time_ms"])).await?;
            ensure!(asked["is_due"] == true, "{asked}");
            report(&reporter, &early, "uid", &["old"], 200).await?;
            // This makes the node that waits hear of the late report.
            elsewhere.get("/api/v1/clusters").await?.expect(&[200])?;
            report(&reporter, &asked, "uid", &["new"], 200).await
        };
        let (run, answered) = tokio::join!(elsewhere.post("/api/v1/retention/run"), answers);
        answered?;
        run?.expect(&[200])?;
        ensure!(tags_of(root, "team/app").await? == ["new", "old"], "one is in use, and the other was not in the plan");

        root.delete("/api/v1/documents/cluster/v1").await?.expect(&[200])?;
        ensure!(elsewhere.post("/api/v1/retention/run").await?.json()["deleted"] == 2);
        Ok(())
    })
}

#[test]
fn running_exits_with_3_until_every_cluster_has_reported() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        client.apply("{kind: cluster, name: v1}").await?;
        let arguments = ["running", "--json", "--url", &cluster.node(0).url];
        let output = tokio::process::Command::new(binary()?).args(arguments).output().await?;
        ensure!(output.status.code() == Some(3), "{output:?}");

        report(&client, &client.get(PATH).await?.expect(&[200])?.json(), "uid", &["running"], 200).await?;
        succeeds(cluster, &["running"]).await?;
        ensure!(client.get("/api/v1/running").await?.expect(&[200])?.json()["complete"] == true);
        Ok(())
    })
}

#[test]
fn a_restart_does_not_make_an_old_report_look_recent() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        client.apply("{kind: cluster, name: v1, report_every: 1s}").await?;
        report(&client, &client.get(PATH).await?.expect(&[200])?.json(), "uid", &["running"], 200).await?;
        let running = async || anyhow::Ok(client.get("/api/v1/running").await?.expect(&[200])?.json());
        until_ok(SOON, "the cluster is silent", async || {
            ensure!(running().await?["complete"] == false);
            Ok(())
        })
        .await?;

        cluster.node(0).kill();
        cluster.node(0).restart()?;
        let first = until_ok(SOON, "the node answers", running).await?;
        ensure!(first["complete"] == false && first["warnings"].to_string().contains("has not reported"), "{first}");
        Ok(())
    })
}

#[test]
fn retention_keeps_in_a_copy_what_runs_under_the_old_name() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        for tag in ["running", "unused", "newest"] {
            crate::fixture::push_index(&client, "team/app", tag, &["amd64"]).await?;
        }
        client
            .apply("{kind: retention, rules: [{repositories: '**', keep_newest: 1}]}\n---\n{kind: cluster, name: v1}")
            .await?;
        report(&client, &client.get(PATH).await?.expect(&[200])?.json(), "uid", &["running"], 200).await?;
        succeeds(cluster, &["promote", "--all", "team/app", "renamed/app"]).await?;
        let expired = async || {
            let plan = client.get("/api/v1/retention/plan").await?.expect(&[200])?.json();
            let tags = plan["tags"].as_array().into_iter().flatten().filter(|tag| tag["repository"] == "renamed/app");
            anyhow::Ok(Value::from_iter(tags.map(|tag| tag["tag"].clone())))
        };
        ensure!(expired().await? == json!(["unused"]));
        client.delete("/api/v1/repositories/team/app").await?.expect(&[200])?;
        ensure!(expired().await? == json!(["running", "unused"]));
        Ok(())
    })
}

#[test]
fn retention_keeps_what_runs_under_the_old_name_in_a_copy_with_a_second_original() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let (pinned, _) = crate::fixture::push_index(&client, "team/app", "pinned", &["amd64"]).await?;
        for (repository, tag) in [("team/app", "running"), ("team/app", "unused"), ("other/app", "newest")] {
            crate::fixture::push_index(&client, repository, tag, &["amd64"]).await?;
        }
        let rules = "{kind: retention, rules: [{repositories: 'merged/**', keep_newest: 1}]}";
        client.apply(&format!("{rules}\n---\n{{kind: cluster, name: v1}}")).await?;
        let turn = client.get(PATH).await?.expect(&[200])?.json();
        report(&client, &turn, "uid", &["running", pinned.as_str()], 200).await?;
        for source in ["team/app", "other/app"] {
            succeeds(cluster, &["promote", "--all", source, "merged/app"]).await?;
        }
        let plan = client.get("/api/v1/retention/plan").await?.expect(&[200])?.json();
        let expired = Value::from_iter(plan["tags"].as_array().into_iter().flatten().map(|tag| tag["tag"].clone()));
        ensure!(expired == json!(["unused"]), "{plan}");
        Ok(())
    })
}
