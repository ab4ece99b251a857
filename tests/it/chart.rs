//! The Helm chart in `deploy/chart`, and the manifests that are rendered from it.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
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
