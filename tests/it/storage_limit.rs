//! Blobs stay within `storage_limit`, or within the size of a volume in Kubernetes.

use anyhow::{Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Node, Options};
use chaos_tests::fixture::on_own_cluster;
use chaos_tests::image::{Image, random_bytes, sha256};
use chaos_tests::kubernetes::Kubernetes;
use chaos_tests::tools;
use chaos_tests::wait::until_ok;
use serde_json::json;

use crate::fixture::{SOON, block_on, files_beside_metadata, on_cluster_with, succeeds};
use crate::old_data::{on_old_data, replay_log};
use crate::problems::Views;
use crate::stand_in::on_registries_with;
use crate::upstreams::settings;

/// Three blobs of this size nearly fill the limit of 1 MB.
const BLOB_BYTES: usize = 310_000;

/// Pushes a new blob, and returns the status of the response.
async fn push(client: &Client, repository: &str) -> Result<u16> {
    let blob = random_bytes(&mut rand::rng(), BLOB_BYTES);
    let path = format!("/v2/{repository}/blobs/uploads/?digest={}", sha256(&blob));
    Ok(client.send(Method::POST, &path, &[], blob).await?.status)
}

fn is_within_limit(node: &Node) -> Result<()> {
    let bytes: u64 = files_beside_metadata(&node.data_dir.join("blobs")).iter().map(|(_, bytes)| bytes).sum();
    ensure!(bytes <= 1_000_000, "{} has {bytes} bytes of blobs", node.name);
    Ok(())
}

#[test]
fn at_its_limit_a_node_refuses_pushes_passes_on_cached_images_and_can_be_cleaned_up() -> Result<()> {
    let options = Options { nodes: 1, ..Options::with_args(["--storage-limit", "1MB"]) };
    on_registries_with(options, async |origin, proxy, cluster| {
        let client = cluster.client();
        let views = Views::of(cluster);
        client.apply(&settings(&proxy.url, "garbage_grace: 1s\nhistory: 1s\n")).await?;
        let image = Image::random(&mut rand::rng(), &[BLOB_BYTES; 3]);
        let pushed = client.push("app", "v1", &image, Way::Put).await?;
        views.show(cluster, "storage_nearly_full", "Warning storage_nearly_full").await?;
        cluster.node(0).stop().await?;
        cluster.node(0).restart()?;
        cluster.wait_ready(SOON).await?;
        ensure!(push(&client, "app").await? == 503);
        views.show(cluster, "storage_full", "Problem storage_full").await?;
        client.verify(&pushed).await?;

        let remote = Image::random(&mut rand::rng(), &[BLOB_BYTES]);
        origin.client().push("tool", "v1", &remote, Way::Put).await?;
        client.manifest("hub/tool", "v1").await?.expect(&[200])?;
        for blob in &remote.blobs {
            ensure!(client.pull_blob("hub/tool", &sha256(blob)).await? == blob.len() as u64);
        }
        is_within_limit(cluster.node(0))?;

        succeeds(cluster, &["repository", "delete", "app", "--yes"]).await?;
        until_ok(SOON, "there is room again", async || {
            succeeds(cluster, &["gc", "run"]).await?;
            ensure!(push(&client, "other").await? == 201);
            Ok(())
        })
        .await?;

        // One blob that is too large does not make the node full.
        let oversized = random_bytes(&mut rand::rng(), 4 * BLOB_BYTES);
        ensure!(client.push_blob("app", &oversized, Way::Put).await.is_err());
        succeeds(cluster, &["status", "--wait", "10s"]).await.map(drop)
    })
}

#[test]
fn copies_and_repair_stay_within_the_limit() -> Result<()> {
    block_on(on_own_cluster(Options::default(), async |cluster| {
        cluster.node(0).stop().await?;
        cluster.node_mut(0).set_argument("--storage-limit", "1MB");
        cluster.node(0).restart()?;
        cluster.wait_ready(SOON).await?;
        let image = Image::random(&mut rand::rng(), &[BLOB_BYTES; 6]);
        let pushed = cluster.client_of(cluster.node(1)).push("app", "v1", &image, Way::Put).await?;
        cluster.client_of(cluster.node(0)).verify(&pushed).await?;
        until_ok(SOON, "the node has what fits", async || {
            let status = cluster.client_of(cluster.node(0)).get("/api/v1/cluster").await?;
            ensure!(status.json()["nodes"][0]["blobs"]["missing"] == 3, "{}", status.text());
            ensure!(status.text().contains("storage_full"), "{}", status.text());
            Ok(())
        })
        .await?;
        is_within_limit(cluster.node(0))
    }))
}

#[test]
#[ignore = "slow"]
fn the_size_of_its_volume_limits_a_new_installation_and_warns_an_upgraded_one() -> Result<()> {
    let programs = tools::find(["etcd", "kube-apiserver", "kubectl"])?;
    let kubernetes = block_on(Kubernetes::start(programs))?;
    let kubeconfig = kubernetes.kubeconfig().display().to_string();
    let options =
        |name| Options { nodes: 1, ..Options::with_args(["--kubeconfig", &kubeconfig, "--kubernetes-release", name]) };
    let claim = |name: &str, size: &str| {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}});
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec})
    };
    let create = async |object: serde_json::Value| {
        let said = kubernetes.kubectl_with(&["create", "-f", "-"], &object.to_string()).await?;
        ensure!(said.done, "{}", said.err);
        Ok(())
    };
    for name in ["upgraded", "new"] {
        let template =
            json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "a", "image": "a"}]}});
        let spec = json!({"selector": {"matchLabels": {"a": "b"}}, "template": template, "volumeClaimTemplates": [claim("data", "1M")]});
        block_on(create(
            json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name}, "spec": spec}),
        ))?;
    }

    on_old_data("d6a7ecc", "stopped", options("upgraded"), async |cluster| {
        // Its empty disk must not make it a new installation.
        replay_log(cluster, cluster.node(1), &cluster.client()).await?;
        for node in [0, 1, 1, 1, 1] {
            ensure!(push(&cluster.client_of(cluster.node(node)), "app").await? == 201);
        }
        Views::of(cluster).show(cluster, "storage_nearly_full", "does not enforce it").await
    })?;

    on_cluster_with(options("new"), async |cluster: &Cluster| {
        let client = cluster.client();
        for wanted in [201, 201, 201, 503] {
            ensure!(push(&client, "app").await? == wanted);
        }
        create(claim("data-n1", "1.5Mi")).await?;
        until_ok(SOON, "the expanded claim counts", async || {
            ensure!(push(&client, "app").await? == 201);
            Ok(())
        })
        .await
    })
}
