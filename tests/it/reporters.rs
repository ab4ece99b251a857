//! The reports of other Kubernetes clusters, sent by hand. The test of an image's life runs the real reporter.

use anyhow::{Result, ensure};
use chaos_tests::client::{Client, Method};
use serde_json::{Value, json};

use crate::access::on_protected;
use crate::fixture::{add, tags_of, want};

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
