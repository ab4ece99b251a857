//! Documents that a ConfigMap declares, with a real API server.

use anyhow::{Result, ensure};
use chaos_tests::client::Method;
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::kubernetes::Kubernetes;
use chaos_tests::tools;
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use crate::fixture::{SOON, command, succeeds, want};

const NOW: [&str; 3] = ["apply", "--config-map", "--if-changed"];

async fn apply(kubernetes: &Kubernetes, object: &Value) -> Result<()> {
    let said = kubernetes.kubectl_with(&["apply", "-f", "-"], &object.to_string()).await?;
    ensure!(said.done, "{}", said.err);
    Ok(())
}

async fn declare(kubernetes: &Kubernetes, text: &str) -> Result<()> {
    let data = json!({"documents.yaml": text});
    apply(kubernetes, &json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "declared"}, "data": data}))
        .await
}

async fn has_history(cluster: &Cluster, wanted: &str) -> Result<()> {
    let settings = cluster.client().get("/api/v1/documents/settings/default").await?.text();
    ensure!(settings.contains(wanted), "{settings}");
    Ok(())
}

async fn is_refused(cluster: &Cluster, words: &str) -> Result<()> {
    let (is_done, said) = command(cluster, &NOW).await?;
    ensure!(!is_done && said.contains(words), "{said}");
    let (_, status) = command(cluster, &["status"]).await?;
    ensure!(status.contains("documents_refused") && status.contains(words), "{status}");
    Ok(())
}

/// Starts an API server with a StatefulSet whose ConfigMap has this text, and a node of that set.
async fn start(text: &str) -> Result<(Kubernetes, Cluster)> {
    let kubernetes = Kubernetes::start(tools::find(["etcd", "kube-apiserver", "kubectl"])?).await?;
    let labels = json!({"a": "b"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "a", "image": "a"}]}});
    let set = json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet",
        "metadata": {"name": "flotilla", "annotations": {"flotilla.dev/documents": "declared"}},
        "spec": {"selector": {"matchLabels": labels}, "template": template},
    });
    apply(&kubernetes, &set).await?;
    declare(&kubernetes, text).await?;
    let kubeconfig = kubernetes.kubeconfig().display().to_string();
    let options = Options::with_args(["--kubeconfig", &kubeconfig, "--kubernetes-release", "flotilla"]);
    let cluster = Cluster::start(Options { nodes: 1, ..options }).await?;
    Ok((kubernetes, cluster))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs test tools"]
async fn a_config_map_is_applied_once_and_a_bad_one_changes_nothing() -> Result<()> {
    let (kubernetes, cluster) = start("kind: settings\nhistory: 10d").await?;
    let result = follows_the_config_map(&kubernetes, &cluster).await;
    cluster.judged(result)
}

async fn follows_the_config_map(kubernetes: &Kubernetes, cluster: &Cluster) -> Result<()> {
    until_ok(SOON, "the node applies it by itself", async || has_history(cluster, "10d").await).await?;
    succeeds(cluster, &NOW).await?;
    cluster.client().apply("kind: settings\nhistory: 99d").await?;
    cluster.node(0).kill();
    cluster.node(0).restart()?;
    cluster.wait_ready(SOON).await?;
    let said = succeeds(cluster, &NOW).await?;
    ensure!(said.contains("changed by hand"), "{said}");
    has_history(cluster, "99d").await?;
    succeeds(cluster, &["apply", "--config-map"]).await?;

    declare(kubernetes, "kind: settings\nhistory: 20d\n---\nkind: access\nrule: []").await?;
    is_refused(cluster, "access/default, field rule").await?;
    declare(kubernetes, "").await?;
    is_refused(cluster, "write []").await?;
    ensure!(kubernetes.kubectl(&["delete", "configmap", "declared"]).await?.done);
    is_refused(cluster, "does not exist").await?;
    has_history(cluster, "10d").await?;

    // While it was gone, the job of an earlier release may have applied something else.
    cluster.client().apply("kind: settings\nhistory: 99d").await?;
    declare(kubernetes, "kind: settings\nhistory: 10d").await?;
    succeeds(cluster, &NOW).await?;
    has_history(cluster, "10d").await?;
    outlasts_a_restore(kubernetes, cluster).await
}

/// The backup has a robot that Git has deleted since, and an earlier token of another one.
async fn outlasts_a_restore(kubernetes: &Kubernetes, cluster: &Cluster) -> Result<()> {
    let robot = |name: &str, digit: &str| {
        let hash = digit.repeat(64);
        format!(
            "kind: robot\nname: {name}\ntokens: [{{sha256: {hash}}}]\n# flotilla: the source of robot/{name} is helm\n"
        )
    };
    declare(kubernetes, &robot("ci", "a")).await?;
    succeeds(cluster, &NOW).await?;
    let client = cluster.client();
    let backup = format!("{}---\n{}", robot("ci", "b"), robot("gone", "c"));
    want(&client, Method::PUT, "/api/v1/documents?restore=true", &[], backup, &[200]).await?;
    succeeds(cluster, &NOW).await?;
    client.get("/api/v1/documents/robot/gone").await?.expect(&[404])?;
    let kept = client.get("/api/v1/documents/robot/ci").await?.text();
    ensure!(kept.contains(&"a".repeat(64)), "{kept}");
    Ok(())
}
