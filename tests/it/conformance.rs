//! The official conformance program of the OCI distribution specification: as it comes on a node as it comes, and with
//! everything on, against one node and through a balancer that sends each request to another node.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use chaos_tests::balancer::Balancer;
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::tools;
use tokio::process::Command;
use tokio::time::timeout;

use crate::fixture::{ROOT, add, each, on_cluster_with, on_own_cluster};

/// How many checks this version of the program has with its default settings. Two are disabled. Others are skipped if the
/// registry answers that it does not do this: it does not mount a blob from a repository that the access token is not for.
const DEFAULT_CHECKS: [(&str, u64); 3] = [("tests", 854), ("skipped", 4), ("disabled", 2)];
/// How many it has with everything on.
const ALL_CHECKS: u64 = 1032;
/// What turns everything on.
const EVERYTHING: [(&str, &str); 2] = [("OCI_VERSION", "dev"), ("OCI_DATA_SPARSE", "true")];
const TIMEOUT: Duration = Duration::from_secs(300);
/// Into the run, which takes some seconds.
const KILLED_AFTER: Duration = Duration::from_secs(1);

#[test]
#[ignore = "needs test tools"]
fn the_official_conformance_program_passes_as_it_comes() -> Result<()> {
    let [program] = tools::find(["conformance"])?;
    on_cluster_with(Options { nodes: 1, auth: true, ..Options::default() }, async |cluster| {
        let password = add(cluster, &["user", "add", "conformance", "--admin"]).await?;
        let login = [("OCI_USERNAME", "conformance"), ("OCI_PASSWORD", &password)];
        let totals = run(&program, &cluster.node(0).url, &login).await?;
        println!("conformance, default settings: {totals:?}");
        ensure!(totals == DEFAULT_CHECKS.map(|(kind, count)| (kind.to_owned(), count)).into(), "{totals:?}");
        Ok(())
    })
}

#[test]
#[ignore = "needs test tools"]
fn the_official_conformance_program_passes_with_everything_on_on_one_node_and_over_all() -> Result<()> {
    let [program] = tools::find(["conformance"])?;
    on_own_cluster(async |cluster| {
        allow_sparse_images(cluster).await?;
        let balancer = Balancer::start(&cluster.urls()).await?;
        for (name, url) in [("one node", &cluster.urls()[0]), ("three nodes", &balancer.url)] {
            let totals = run(&program, url, &EVERYTHING).await.context(name)?;
            println!("conformance, {name}: {totals:?}");
            passed(&totals).context(name)?;
        }
        Ok(())
    })
}

/// The clients' requests go to the nodes that do not lead, each to the next: a request or an upload
/// session that is on the dying node itself dies with it, and this program tries nothing twice.
#[test]
#[ignore = "conformance under failures"]
fn the_official_conformance_program_passes_while_the_leader_is_killed() -> Result<()> {
    let [program] = tools::find(["conformance"])?;
    on_own_cluster(async |cluster| {
        allow_sparse_images(cluster).await?;
        let leader = cluster.leader().await?;
        let others: Vec<String> =
            cluster.nodes().iter().filter(|node| node.name != leader.name).map(|node| node.url.clone()).collect();
        let balancer = Balancer::start(&others).await?;
        let killed = async {
            tokio::time::sleep(KILLED_AFTER).await;
            leader.kill();
            println!("{}, the leader, is killed", leader.name);
        };
        let (totals, ()) = futures::join!(run(&program, &balancer.url, &EVERYTHING), killed);
        let totals = totals?;
        println!("conformance, the leader killed: {totals:?}");
        passed(&totals)?;
        ensure!(cluster.leader().await?.name != leader.name, "another node leads by now");
        Ok(())
    })
}

/// The README, its badge and the page behind it say what the tests above demand.
#[test]
fn the_badge_tells_the_truth() -> Result<()> {
    let read = |file: &str| std::fs::read_to_string(format!("{ROOT}/{file}"));
    let default = DEFAULT_CHECKS[0].1;
    let all = format!("{},{:03}", ALL_CHECKS / 1000, ALL_CHECKS % 1000);
    let told = format!("{default} checks by default, {all} in full: no failures");
    let [badge, readme, page] = ["docs/conformance.svg", "README.md", "docs/conformance.md"].map(read);
    ensure!(badge?.matches(&told).count() == 3, "the badge does not say «{told}»");
    ensure!(readme?.contains(&format!("[![OCI conformance: {told}](docs/conformance.svg)]")), "README.md: «{told}»");
    let passed = default - DEFAULT_CHECKS[1].1 - DEFAULT_CHECKS[2].1;
    let rows = [
        format!("| {default} | {passed} | {} | {} | 0 |", DEFAULT_CHECKS[1].1, DEFAULT_CHECKS[2].1),
        format!("| {all} | {all} | 0 | 0 | 0 |"),
    ];
    let page = page?;
    for row in rows {
        ensure!(page.contains(&row), "docs/conformance.md does not have «{row}»");
    }
    Ok(())
}

/// Nothing failed, nothing was skipped, and all ran.
fn passed(totals: &BTreeMap<String, u64>) -> Result<()> {
    let count = |kind: &str| totals.get(kind).copied().unwrap_or_default();
    ensure!(["failures", "errors", "skipped", "disabled"].map(count) == [0; 4], "{totals:?}");
    ensure!(count("tests") == ALL_CHECKS, "{totals:?}");
    Ok(())
}

/// The program also pushes images whose layers are not there, which the default refuses.
async fn allow_sparse_images(cluster: &Cluster) -> Result<()> {
    let settings = r#"{"kind": "settings", "missing_content": [{"repositories": "conformance/**", "mode": "all"}]}"#;
    each(cluster)[0].apply(settings).await.map(drop)
}

/// Runs it with these settings, and otherwise its own; the counts of its report, by name.
async fn run(program: &PathBuf, url: &str, settings: &[(&str, &str)]) -> Result<BTreeMap<String, u64>> {
    let results = tempfile::tempdir()?;
    let child = Command::new(program)
        .current_dir(results.path())
        .env_clear()
        .envs([("OCI_REGISTRY", url.trim_start_matches("http://")), ("OCI_TLS", "disabled")])
        .envs(settings.iter().copied())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let output = timeout(TIMEOUT, child.wait_with_output()).await.context("it did not end")??;
    let report = std::fs::read_to_string(results.path().join("results/junit.xml")).context("no report")?;
    let text = || String::from_utf8_lossy(&[&*output.stdout, &output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "{}: {}", output.status, failures(&report).unwrap_or_else(text));
    totals(&report)
}

/// The counts of the report's first element.
fn totals(report: &str) -> Result<BTreeMap<String, u64>> {
    let start = report.find("<testsuites").context("not a report")?;
    let head = report[start..].split('>').next().unwrap_or_default();
    let attributes = head.split_whitespace().filter_map(|attribute| attribute.split_once('='));
    Ok(attributes.filter_map(|(name, value)| Some((name.to_owned(), value.trim_matches('"').parse().ok()?))).collect())
}

/// The first lines of what failed.
fn failures(report: &str) -> Option<String> {
    let at = report.find("<failure").or_else(|| report.find("<error"))?;
    let from = report[..at].rfind("<testcase").unwrap_or(at);
    Some(report[from..].chars().take(3000).collect())
}
