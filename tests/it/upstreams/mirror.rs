//! containerd uses the cluster as a mirror of an upstream.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::Way;
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::{namespaces, tools};

use super::proxy::Behaviour;
use super::{settings, with_upstream};
use crate::access::on_protected;
use crate::fixture::{add, flotilla};
use crate::node_setup::{self, Containerd};

/// Starts a containerd that pulls images of `hub.example` from the cluster.
async fn mirrored(cluster: &Cluster, programs: [PathBuf; 2], folder: &Path) -> Result<Containerd> {
    let root = folder.join("machine");
    let mut arguments = vec!["node-setup", "--root", root.to_str().context("a path")?, "--registry", "hub.example"];
    let urls = cluster.urls();
    arguments.extend(urls.iter().flat_map(|url| ["--mirror", url]));
    let (done, said) = flotilla(&arguments).await?;
    ensure!(done, "{said}");
    Containerd::start(programs, folder, &root.join("etc/containerd/certs.d")).await
}

#[test]
#[ignore = "slow"]
fn a_mirror_can_require_a_login() -> Result<()> {
    let programs = tools::find(["containerd", "ctr"])?;
    namespaces::require()?;
    on_protected(async |cluster, admin| {
        let upstream = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        let image = node_setup::image(&[10_000])?;
        upstream.client().push("library/app", "v1", &image, Way::Put).await?;
        admin.apply(&settings(&upstream.node(0).url, "")).await?;
        let folder = tempfile::tempdir()?;
        let mut containerd = mirrored(cluster, programs, folder.path()).await?;
        // Then containerd asks the original registry, which does not exist.
        ensure!(containerd.pull("hub.example/library/app:v1").await.is_err(), "it pulled without a login");
        containerd.login = Some(format!("kubelet:{}", add(cluster, &["user", "add", "kubelet", "--admin"]).await?));
        let (digest, _) = containerd.pull("hub.example/library/app:v1").await?;
        ensure!(digest == image.digest, "{digest}");
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn containerd_uses_the_cluster_as_a_mirror() -> Result<()> {
    let programs = tools::find(["containerd", "ctr"])?;
    namespaces::require()?;
    with_upstream(async |origin, proxy, cluster| {
        let image = node_setup::image(&[10_000; 5])?;
        origin.push("library/app", "v1", &image, Way::Put).await?;
        let folder = tempfile::tempdir()?;
        let containerd = mirrored(cluster, programs, folder.path()).await?;
        let (digest, _) = containerd.pull("hub.example/library/app:v1").await?;
        ensure!(digest == image.digest, "{digest}");
        proxy.now(Behaviour::Refuses(500));
        let (digest, _) = containerd.pull("hub.example/library/app:v1").await?;
        ensure!(digest == image.digest, "{digest}");
        Ok(())
    })
}
