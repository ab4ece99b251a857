//! A pod that names one platform depends on the signed index above it, wherever the signature is stored.

use anyhow::{Result, ensure};
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::Image;
use chaos_tests::kubernetes::Kubernetes;
use chaos_tests::signing::Key;
use chaos_tests::tools;
use chaos_tests::wait::until_ok;

use crate::fixture::{SOON, block_on, is_deleted, push_index, push_index_of, succeeds};
use crate::stand_in::{Proxy, on_registries_with, status};
use crate::upstreams::{pull, settings};

const DOCUMENTS: &str = "
kind: retention
rules: [{repositories: app, keep_newest: 10}]
quotas: [{repositories: 'hub/**', limit: 1MB}]
---
kind: policy
name: signed
mode: enforce
default: approve
rules: [{images: ['**'], verb: {require: {signed: [release]}}}]
";

/// The digests of a platform, of the index that lists it, and of the index that lists that one.
struct Nested {
    platform: String,
    inner: String,
    outer: String,
}

impl Nested {
    async fn push(client: &Client, repository: &str) -> Result<Self> {
        let (inner, mut platforms) = push_index(client, repository, "inner", &["amd64"]).await?;
        let outer = push_index_of(client, repository, "outer", &[(&inner, "")]).await?;
        Ok(Self { platform: platforms.remove(0), inner, outer })
    }
}

#[test]
#[ignore = "slow"]
fn an_index_that_is_signed_in_the_repository_of_a_signer_is_kept_for_its_running_platform() -> Result<()> {
    let programs = tools::find(["etcd", "kube-apiserver", "kubectl"])?;
    let kubernetes = block_on(Kubernetes::start(programs))?;
    let kubeconfig = kubernetes.kubeconfig().display().to_string();
    let options = Options { nodes: 1, ..Options::with_args(["--kubeconfig", &kubeconfig]) };
    on_registries_with(options, async |origin, proxy, cluster| {
        let key = Key::new()?;
        let settings = settings(&proxy.url, "registry_names: [reg.example]\ngarbage_grace: 1s\n");
        let signer = key.signer("release");
        cluster.client().apply(&format!("{settings}---\n{signer}repository: sigs\n---{DOCUMENTS}")).await?;
        retention_keeps_it(&kubernetes, cluster, &key).await?;
        eviction_keeps_it(&kubernetes, origin, proxy, cluster, &key).await
    })
}

async fn retention_keeps_it(kubernetes: &Kubernetes, cluster: &Cluster, key: &Key) -> Result<()> {
    let client = cluster.client();
    let nested = Nested::push(&client, "app").await?;
    key.sign(&client, "sigs", &nested.outer).await?;
    let image = format!("reg.example/app@{}", nested.platform);
    run(kubernetes, "pushed", &image).await?;
    let said = succeeds(cluster, &["promote", &format!("app@{}", nested.platform), "prod:v1"]).await?;
    ensure!(said.contains("signatures stay behind"), "{said}");

    let (unused, _) = push_index(&client, "app", "unused", &["amd64"]).await?;
    for tag in ["inner", "outer", "unused"] {
        client.delete(&format!("/v2/app/manifests/{tag}")).await?.expect(&[202])?;
    }
    until_ok(SOON, "the index that lost its tag last is deleted", async || {
        client.post("/api/v1/gc/run").await?.expect(&[200])?;
        is_deleted(&client, "app", &unused).await
    })
    .await?;
    is_admitted(cluster, &image).await
}

async fn eviction_keeps_it(
    kubernetes: &Kubernetes,
    origin: &Cluster,
    proxy: &Proxy,
    cluster: &Cluster,
    key: &Key,
) -> Result<()> {
    let client = cluster.client();
    let nested = Nested::push(&origin.client(), "web").await?;
    key.sign(&client, "sigs", &nested.outer).await?;
    let image = format!("hub.example/web@{}", nested.platform);
    run(kubernetes, "cached", &image).await?;
    for digest in [&nested.outer, &nested.inner, &nested.platform] {
        client.manifest("hub/web", digest).await?.expect(&[200])?;
    }

    // Only one of these fits, and the indexes were pulled before both.
    for tag in ["first", "second"] {
        let large = Image::random(&mut rand::rng(), &[600_000]);
        origin.client().push("large", tag, &large, Way::Put).await?;
        until_ok(SOON, "it is the only large image", async || {
            client.manifest("hub/large", tag).await?.expect(&[200])?;
            pull(&client, "hub/large", &large).await?;
            let stored = client.get("/v2/hub/large/tags/list?stored=true").await?.expect(&[200])?.json();
            ensure!(stored["tags"] == serde_json::json!([tag]), "{stored}");
            Ok(())
        })
        .await?;
        // This lists the pods again. Eviction spares what was pulled since the last list.
        client.post("/api/v1/gc/run").await?.expect(&[200])?;
    }
    proxy.now(|_| status(503));
    is_admitted(cluster, &image).await
}

async fn run(kubernetes: &Kubernetes, pod: &str, image: &str) -> Result<()> {
    let said = kubernetes.kubectl(&["run", pod, "--image", image]).await?;
    ensure!(said.done, "{}", said.err);
    Ok(())
}

async fn is_admitted(cluster: &Cluster, image: &str) -> Result<()> {
    let said = succeeds(cluster, &["policy", "explain", image, "-n", "default"]).await?;
    ensure!(said.contains("may run"), "{said}");
    Ok(())
}
