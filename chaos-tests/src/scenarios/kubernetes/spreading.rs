//! Where the scheduler puts the nodes, and what they report about it.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use super::SOON;
use super::installation::{CHART, Installation, Login, is_healthy};
use crate::client::Way;
use crate::image::Image;
use crate::scenarios::say;
use crate::wait::with_retries;

/// A cluster of Node objects without kubelets, each with four processors.
struct BusyCluster {
    /// For each zone, the requested share of each machine in percent. At 95, a pod no longer fits.
    zones: [&'static [u32]; 3],
    replicas: usize,
    /// How many pods each zone gets, each on a machine of its own as far as there are any. The others wait.
    expected: [usize; 3],
}

const BUSY_CLUSTERS: [BusyCluster; 7] = [
    BusyCluster { zones: [&[50; 3]; 3], replicas: 3, expected: [1, 1, 1] },
    BusyCluster { zones: [&[50; 3]; 3], replicas: 9, expected: [3, 3, 3] },
    BusyCluster { zones: [&[10; 5], &[80; 5], &[80; 5]], replicas: 3, expected: [1, 1, 1] },
    BusyCluster { zones: [&[10; 5], &[80; 5], &[80; 5]], replicas: 9, expected: [3, 3, 3] },
    BusyCluster { zones: [&[50; 3], &[50; 3], &[50; 2]], replicas: 9, expected: [3, 3, 3] },
    BusyCluster { zones: [&[70; 2], &[70; 2], &[95; 2]], replicas: 3, expected: [1, 1, 0] },
    BusyCluster { zones: [&[10, 95], &[95; 2], &[95; 2]], replicas: 3, expected: [1, 0, 0] },
];

pub(super) async fn spreading(on: &Installation) -> anyhow::Result<()> {
    for (number, cluster) in BUSY_CLUSTERS.iter().enumerate() {
        let what = format!("{} pods in {:?} become {:?}", cluster.replicas, cluster.zones, cluster.expected);
        say(&what, cluster.schedule(on, &format!("busy-{number}"))).await?;
    }

    on.kubectl(&["cordon", "m2", "m3"]).await?;
    say("a node that cannot form a cluster names the pod that waits", wait_for_three_machines(on)).await?;
    let login = on.install("strictSpreading=false").await?;
    on.kubectl(&["uncordon", "m2", "m3"]).await?;
    let pushed = login.client.push("app", "v1", &Image::random(&mut rand::rng(), &[100_000]), Way::Put).await?;
    say("three nodes on one machine are reported", login.has_problem("nodes_not_spread", "worker node m1")).await?;

    // This is too early: the volume of the first pod to be replaced is where the pod may no longer go.
    on.apply(&CHART, "strictSpreading=hosts").await?;
    say("a pod that waits is reported", login.has_problem("pod_pending", "flotilla-2 cannot be scheduled")).await?;
    on.kubectl(&["cordon", "m1"]).await?;
    for pod in ["flotilla-2", "flotilla-1"] {
        say(&format!("move {pod}"), move_waiting_node(on, &login, pod)).await?;
    }
    on.kubectl(&["uncordon", "m1"]).await?;
    on.rolled_out().await?;
    is_healthy(&login.client, 3).await?;
    login.has_no_problem("nodes_not_spread").await?;
    login.has_no_problem("pod_pending").await?;
    login.client.verify(&pushed).await?;

    on.kubectl(&["label", "node", "m1", "m2", "topology.kubernetes.io/zone=a"]).await?;
    on.kubectl(&["label", "node", "m3", "topology.kubernetes.io/zone=b"]).await?;
    say("two nodes in one zone are reported", login.has_problem("nodes_not_spread", "zone a")).await
}

async fn wait_for_three_machines(on: &Installation) -> anyhow::Result<()> {
    let rule = json!({
        "topologyKey": "kubernetes.io/hostname", "maxSkew": 1, "minDomains": 3, "whenUnsatisfiable": "DoNotSchedule",
        "nodeTaintsPolicy": "Honor",
    });
    on.release("flotilla", &json!({"strictSpreading": "hosts", "topologySpreadConstraints": [rule]}), &[]).await?;
    on.has_event("NoCluster", "cannot be scheduled").await?;
    on.uninstall().await
}

async fn move_waiting_node(on: &Installation, login: &Login, pod: &str) -> anyhow::Result<()> {
    login.has_problem("pod_pending", pod).await?;
    on.kubectl(&["delete", "pvc", &format!("data-{pod}"), "--wait=false"]).await?;
    on.kubectl(&["delete", "pod", pod]).await?;
    with_retries(SOON, "the pod has another machine", async || on.machine_of(pod).await.map(drop)).await
}

impl BusyCluster {
    /// `name` is that of the release, and selects the machines.
    async fn schedule(&self, on: &Installation, name: &str) -> anyhow::Result<()> {
        let mut items = self.machines(name);
        let template = pod_template(on, name).await?;
        for ordinal in 0..self.replicas {
            let metadata = json!({"name": format!("{name}-{ordinal}"), "labels": template["metadata"]["labels"]});
            items.push(json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": template["spec"]}));
        }
        let list = json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string();
        on.kubectl_with(&["create", "-n", "default", "--validate=false", "-f", "-"], &list).await?;

        let path = format!("/api/v1/namespaces/default/pods?labelSelector=app.kubernetes.io/instance={name}");
        with_retries(SOON, "the scheduler has decided", async || {
            let pods = on.get(&path).await?;
            let pods = pods["items"].as_array().context("no pods")?;
            ensure!(pods.iter().all(|pod| pod["status"]["conditions"].is_array()), "it has not seen all pods");
            let used = Vec::from_iter(pods.iter().filter_map(|pod| pod["spec"]["nodeName"].as_str()));
            for (zone, expected) in self.expected.into_iter().enumerate() {
                let here = Vec::from_iter(used.iter().filter(|machine| machine.contains(&format!("zone-{zone}"))));
                let machines = BTreeSet::from_iter(&here).len();
                ensure!(here.len() == expected && machines == expected.min(self.zones[zone].len()), "{used:?}");
            }
            Ok(())
        })
        .await?;
        let machines = format!("/api/v1/nodes?labelSelector=cluster={name}");
        on.cluster.kubernetes.client().delete(&machines).await?.expect(&[200])?;
        Ok(())
    }

    /// Each machine, with a pod that requests its share.
    fn machines(&self, name: &str) -> Vec<Value> {
        let mut items = Vec::new();
        for (zone, shares) in self.zones.iter().enumerate() {
            for (number, share) in shares.iter().enumerate() {
                let machine = format!("{name}-zone-{zone}-{number}");
                let labels = json!({
                    "cluster": name, "kubernetes.io/hostname": machine, "topology.kubernetes.io/zone": zone.to_string(),
                });
                items.push(json!({
                    "apiVersion": "v1", "kind": "Node", "metadata": {"name": machine, "labels": labels},
                    "status": {"capacity": {"cpu": "4", "memory": "16000Mi", "pods": "100"}},
                }));
                let requests = json!({"cpu": format!("{}m", 40 * share), "memory": format!("{}Mi", 160 * share)});
                let container = json!({"name": "app", "image": "app", "resources": {"requests": requests}});
                items.push(json!({
                    "apiVersion": "v1", "kind": "Pod", "metadata": {"name": machine},
                    "spec": {"nodeName": machine, "containers": [container]},
                }));
            }
        }
        items
    }
}

/// That of the chart, without a claim. It tolerates machines that are not ready.
async fn pod_template(on: &Installation, name: &str) -> anyhow::Result<Value> {
    let values = format!(
        "--set=image.repository=flotilla,strictSpreading=zones,serviceAccount.name=default,nodeSelector.cluster={name},\
         tolerations[0].operator=Exists,extraVolumes[0].name=data"
    );
    let rendered =
        on.helm_output(&["template", name, &CHART, &values, "--show-only=templates/statefulset.yaml"]).await?;
    let convert = ["create", "--dry-run=client", "--validate=false", "-o=jsonpath={.spec.template}", "-f", "-"];
    Ok(serde_json::from_str(&on.kubectl_with(&convert, &rendered).await?)?)
}
