//! The Helm chart in `deploy/chart`, and the manifests that are rendered from it.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::kubernetes::Kubernetes;
use chaos_tests::tools;

#[test]
#[ignore = "needs test tools"]
fn the_chart_passes_its_checks() -> Result<()> {
    let [helm, ..] = tools::find(["helm", "python/bin/python3", "promtool"])?;
    let check = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/check");
    let output = Command::new(check).env("TOOLS", helm.parent().context("a directory")?).output().context(check)?;
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success() && !said.contains("skipped"), "{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_upgrade_only_spreads_installed_nodes_strictly_if_it_is_told_to() -> Result<()> {
    let [helm] = tools::find(["helm"])?;
    let kubernetes = Kubernetes::start(tools::find(["etcd", "kube-apiserver", "kubectl"])?).await?;
    let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/chart");
    for (release, value, is_strict) in [
        ("new", "", true),
        ("new", "", true),
        ("crowded", ",strictSpreading=false", false),
        ("crowded", "", false),
        ("crowded", ",strictSpreading=hosts", true),
    ] {
        let values = format!("--set=image.repository=flotilla,nameOverride={release}{value}");
        let said = kubernetes.run(&helm, &["upgrade", "--install", release, chart, &values], "").await?;
        ensure!(said.done, "{}", said.err);
        let installed = kubernetes.kubectl(&["get", "statefulset", release, "-o", "json"]).await?;
        ensure!(installed.done, "{}", installed.err);
        ensure!(installed.out.contains("DoNotSchedule") == is_strict, "{release} with {values}");
    }
    Ok(())
}
