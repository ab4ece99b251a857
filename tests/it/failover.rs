//! What the leader does to the pods of nodes that do not answer, with a real API server. The test writes the pods' status,
//! so that it can undo a mark at once; `chaos-tests` has real kubelets and Services.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::cluster::{Cluster, Node, Options};
use chaos_tests::kubernetes::Kubernetes;
use chaos_tests::tools;
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use crate::fixture::SOON;
use crate::problems::Views;

const PODS: [&str; 3] = ["flotilla-0", "flotilla-1", "flotilla-2"];

async fn kubectl(kubernetes: &Kubernetes, command: &str, input: &Value) -> Result<String> {
    let said = kubernetes.kubectl_with(&command.split(' ').collect::<Vec<_>>(), &input.to_string()).await?;
    ensure!(said.done, "{command}: {}", said.err);
    Ok(said.out)
}

async fn set_ready(kubernetes: &Kubernetes, pod: &str) -> Result<()> {
    let status = json!({"status": {"conditions": [{"type": "Ready", "status": "True", "reason": null}]}});
    kubectl(kubernetes, &format!("patch pod {pod} --subresource=status -p {status}"), &Value::Null).await.map(drop)
}

async fn marked(kubernetes: &Kubernetes) -> Result<Vec<String>> {
    let pods: Value = serde_json::from_str(&kubectl(kubernetes, "get pods -o json", &Value::Null).await?)?;
    let is_marked = |pod: &&Value| pod["status"]["conditions"][0]["reason"] == "FlotillaNodeUnreachable";
    let marked = pods["items"].as_array().context("a list")?.iter().filter(is_marked);
    Ok(marked.filter_map(|pod| pod["metadata"]["name"].as_str().map(str::to_owned)).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_pod_of_a_silent_node_is_marked_once_and_only_with_a_quorum() -> Result<()> {
    let programs = tools::find(["etcd", "kube-apiserver", "kubectl"])?;
    let kubernetes = Kubernetes::start(programs).await?;
    for pod in PODS {
        kubectl(&kubernetes, &format!("run {pod} --image=flotilla"), &Value::Null).await?;
    }
    kubectl(&kubernetes, "create role objects --verb=* --resource=configmaps,events,statefulsets", &Value::Null)
        .await?;
    kubectl(&kubernetes, "create rolebinding objects --role=objects --user=node", &Value::Null).await?;
    let kubeconfig = tempfile::NamedTempFile::new()?;
    fs::write(&kubeconfig, fs::read_to_string(kubernetes.kubeconfig())?.replace("{token:", "{as: node, token:"))?;

    let kubeconfig = kubeconfig.path().display().to_string();
    let options = Options::with_args(["--kubeconfig", &kubeconfig, "--kubernetes-release", "flotilla"]);
    let mut cluster = Cluster::launch(&options)?;
    cluster.nodes().iter().for_each(|node| node.kill());
    // A member cannot be renamed, and the first start may have created a cluster.
    kubectl(&kubernetes, "delete configmap flotilla-cluster --ignore-not-found", &Value::Null).await?;
    for (index, pod) in PODS.into_iter().enumerate() {
        let node = cluster.node_mut(index);
        node.set_argument("--name", pod);
        node.name = pod.to_owned();
        if node.data_dir.exists() {
            node.wipe()?;
        }
        node.restart()?;
    }
    let result = marks(&kubernetes, &cluster).await;
    cluster.judged(result)
}

async fn marks(kubernetes: &Kubernetes, cluster: &Cluster) -> Result<()> {
    cluster.wait_ready(SOON).await?;
    let views = Views::of(cluster);
    views.show(cluster, "failover_slow", "forbidden").await?;
    kubectl(kubernetes, "create role pods --verb=get,patch --resource=pods,pods/status", &Value::Null).await?;
    kubectl(kubernetes, "create rolebinding pods --role=pods --user=node", &Value::Null).await?;
    views.lose(cluster, "failover_slow").await?;

    cluster.node(2).pause()?;
    set_ready(kubernetes, PODS[0]).await?;
    set_ready(kubernetes, PODS[1]).await?;
    set_ready(kubernetes, PODS[2]).await?;
    until_ok(SOON, "only the silent pod is marked", async || {
        let marked = marked(kubernetes).await?;
        ensure!(marked == [PODS[2]], "{marked:?}");
        Ok(())
    })
    .await?;
    // By then, the follower has read the mark, too.
    announces(cluster, cluster.node(0), "node_away").await?;
    set_ready(kubernetes, PODS[2]).await?;
    views.show(cluster, "pod_cut_off", "flotilla-2 does not answer, but its kubelet").await?;
    ensure!(marked(kubernetes).await?.is_empty(), "the pod was marked again");
    cluster.node(2).resume()?;
    views.lose(cluster, "pod_cut_off").await?;

    let leader = cluster.leader().await?;
    let followers: Vec<_> = cluster.nodes().iter().filter(|node| node.name != leader.name).collect();
    followers.iter().try_for_each(|node| node.pause())?;
    announces(cluster, leader, "no_quorum").await?;
    ensure!(marked(kubernetes).await?.is_empty(), "a leader without a quorum has marked a pod");
    followers.iter().try_for_each(|node| node.resume())?;
    Ok(())
}

/// Waits until a problem of the members has lasted for five seconds.
async fn announces(cluster: &Cluster, node: &Node, problem: &str) -> Result<()> {
    until_ok(SOON, problem, async || {
        let metrics = cluster.client_of(node).get("/metrics").await?.text();
        ensure!(metrics.contains(&format!("flotilla_problems{{name=\"{problem}\"}} 1")), "not announced yet");
        Ok(())
    })
    .await
}
