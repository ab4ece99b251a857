//! Nodes that belong to an installation in Kubernetes, with a real API server: the Secret, the ConfigMap that keeps empty
//! nodes from forming a second cluster, and images that run.

use std::path::Path;
use std::process::{Command, Output};

use anyhow::{Context, Result, ensure};
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::kubernetes::Kubernetes;
use chaos_tests::tools;
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use crate::fixture::{SOON, each, is_error, push_small, tags_of};

/// Starts a node without a secret. It ends once the Secret exists.
fn first_start(kubeconfig: &str, folder: &Path) -> Result<Output> {
    let data_dir = folder.join("data").display().to_string();
    let secret_file = folder.join("mounted/cluster.secret").display().to_string();
    let started = Command::new(binary()?)
        .args([
            "serve",
            "--listen",
            "127.0.0.1:0",
            "--peer-listen",
            "127.0.0.1:0",
            "--peer-advertise",
            "n:1",
            "--data-dir",
            &data_dir,
        ])
        .args(["--secret-file", &secret_file, "--kubeconfig", kubeconfig, "--kubernetes-release", "flotilla"])
        .output()?;
    Ok(started)
}

async fn kubectl(kubernetes: &Kubernetes, arguments: &[&str], input: &str) -> Result<String> {
    let said = kubernetes.kubectl_with(arguments, input).await?;
    ensure!(said.done, "{arguments:?}: {}", said.err);
    Ok(said.out)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_installation_has_one_secret_one_cluster_and_keeps_what_runs() -> Result<()> {
    let programs = tools::find(["etcd", "kube-apiserver", "kubectl"])?;
    let mut kubernetes = Kubernetes::start(programs).await?;
    let kubeconfig = kubernetes.kubeconfig().display().to_string();
    let folder = tempfile::tempdir()?;
    let secret = ["get", "secret", "flotilla-secret", "-o", "jsonpath={.data.cluster\\.secret}"];
    for _ in 0..2 {
        let ended = first_start(&kubeconfig, folder.path())?;
        ensure!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
    }
    ensure!(!kubectl(&kubernetes, &secret, "").await?.is_empty(), "the Secret is empty");

    let options = Options::with_args(["--kubeconfig", &kubeconfig, "--kubernetes-release", "flotilla"]);
    let cluster = Cluster::start(options).await?;
    let result = one_cluster(&mut kubernetes, &cluster, folder.path()).await;
    cluster.judged(result)
}

async fn one_cluster(kubernetes: &mut Kubernetes, cluster: &Cluster, folder: &Path) -> Result<()> {
    let client = cluster.client();
    let id = client.get("/api/v1/cluster").await?.expect(&[200])?.json()["cluster_id"].clone();
    until_ok(SOON, "the cluster's id is recorded", async || {
        let found = ["get", "configmap", "flotilla-cluster", "-o", "jsonpath={.data.id}"];
        let found = kubectl(kubernetes, &found, "").await?;
        ensure!(json!(found) == id, "{found}");
        Ok(())
    })
    .await?;

    for tag in ["runs", "planned", "old", "new"] {
        push_small(cluster, "ci/app", tag).await?;
    }
    let container = |tag: &str| json!([{"name": "a", "image": format!("registry.example:5000/ci/app:{tag}")}]);
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}, "spec": {"containers": container("runs")}});
    let labels = json!({"app": "a"});
    let scaled_to_zero = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "a"},
        "spec": {"replicas": 0, "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": container("planned")}}},
    });
    for object in [pod, scaled_to_zero] {
        kubectl(kubernetes, &["create", "-f", "-"], &object.to_string()).await?;
    }
    client.apply("kind: retention\nrules:\n- {repositories: 'ci/**', keep_newest: 1}\n").await?;
    let plan: Value = client.get("/api/v1/retention/plan").await?.expect(&[200])?.json();
    ensure!(plan["total"] == 1 && plan["tags"][0]["tag"] == "old", "{plan}");
    client.post("/api/v1/retention/run").await?.expect(&[200])?;
    ensure!(tags_of(&each(cluster)[2], "ci/app").await? == ["new", "planned", "runs"]);

    // Another secret would not fit the cluster, and empty nodes would hide that all images are lost.
    kubectl(kubernetes, &["delete", "secret", "flotilla-secret"], "").await?;
    let refused = first_start(&kubernetes.kubeconfig().display().to_string(), folder)?;
    let said = String::from_utf8_lossy(&[refused.stdout, refused.stderr].concat()).into_owned();
    ensure!(!refused.status.success() && said.contains("create it again from your copy"), "{said}");
    // All nodes end first: an empty node would join one that still runs.
    cluster.nodes().iter().for_each(|node| node.kill());
    for node in cluster.nodes() {
        node.wipe()?;
        node.restart()?;
    }
    until_ok(SOON, "the nodes say why they wait", async || {
        let mut said = String::new();
        for client in each(cluster) {
            said += &client.get("/readyz").await?.expect(&[503])?.text();
        }
        ensure!(said.contains("had a cluster before"), "{said}");
        Ok(())
    })
    .await?;
    kubectl(kubernetes, &["delete", "configmap", "flotilla-cluster"], "").await?;
    cluster.wait_ready(SOON).await?;

    push_small(cluster, "ci/app", "old").await.context("a new cluster")?;
    client.apply("kind: retention\nrules:\n- {repositories: 'ci/**', keep_tags: [x]}\n").await?;
    kubernetes.hang()?;
    is_error(&client.post("/api/v1/retention/run").await?, &[503], &["UNAVAILABLE"])?;
    ensure!(tags_of(&client, "ci/app").await? == ["old"], "deleted without knowing what runs");
    Ok(())
}
