//! The chart's scanner, with the real Trivy and a database on the machines' disks.

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, ensure};
use serde_json::json;

use super::SOON;
use super::installation::{Installation, Login, PUBLIC, REGISTRY};
use crate::client::Way;
use crate::machines::images;
use crate::scanner::database::{self, Advisory};
use crate::scanner::{OPENSSL, POLICY, ZLIB, alpine_files};
use crate::scenarios::say;
use crate::wait::with_retries;

const TRIVY: &str = "localhost/trivy:test";

/// Where the machines have the database.
const CACHE_DIR: &str = "/var/lib/trivy";

pub(super) async fn scanner(on: &Installation) -> Result<()> {
    say("install the chart with the scanner", install(on)).await?;
    let login = on.first_administrator().await?;
    login.client.apply(&format!("{PUBLIC}\n---\n{POLICY}")).await?;
    push(&login, "vulnerable", "openssl").await?;
    say("a vulnerable image is denied", is_denied(on, "vulnerable", OPENSSL[0])).await?;

    push(&login, "clean", "zlib").await?;
    let pushed = Instant::now();
    let image = format!("--image={REGISTRY}/public/app:clean");
    let said = on.cluster.kubernetes.kubectl_with(&["-n=default", "create", "deployment", "app", &image], "").await?;
    ensure!(said.done, "{}", said.err);
    say("a clean image starts after its push", runs(on)).await?;
    ensure!(pushed.elapsed() < Duration::from_secs(30), "that is too slow");

    // Now only the pod is a reason to scan it again.
    push(&login, "next", "musl").await?;
    publish(on, &[OPENSSL, ZLIB]).await?;
    say("a new CVE raises the alert", is_alerted(&login)).await?;
    let listed = on.flotilla(&["running", "--severity=critical"]).await?;
    ensure!(listed.contains("Deployment default/app"), "{listed}");
    on.kubectl(&["delete", "pods", "-n=default", "--all"]).await?;
    say("its pod is replaced", runs(on)).await?;
    say("a lost key is only replaced on request", replace_key(on, &login)).await
}

async fn install(on: &Installation) -> Result<()> {
    let archive = on.cluster.path("trivy.tar");
    images::write_archive(&images::trivy()?, TRIVY, &archive)?;
    on.cluster.load(&archive, TRIVY).await?;
    publish(on, &[OPENSSL]).await?;
    let folders = ["db", "java-db"];
    // These values stand in for the internet.
    let trivy = json!({
        "image": TRIVY,
        // These kubelets do not count ephemeral storage.
        "resources": {"requests": {"memory": "512Mi"}},
        "extraEnv": [{"name": "TRIVY_SKIP_DB_UPDATE", "value": "true"}],
        "extraVolumes": folders.map(|name| json!({"name": name, "hostPath": {"path": format!("{CACHE_DIR}/{name}")}})),
        "extraVolumeMounts": folders.map(|name| json!({"name": name, "mountPath": format!("/var/cache/flotilla-trivy/{name}")})),
    });
    on.release("flotilla", &json!({"scanner": {"enabled": true, "trivy": trivy}}), &[]).await?;
    on.rolled_out().await?;
    on.machines_are_set_up().await?;
    with_retries(2 * SOON, "the scanner works", async || on.flotilla(&["scanner", "status"]).await).await?;
    Ok(())
}

async fn publish(on: &Installation, advisories: &[Advisory<'_>]) -> Result<()> {
    let built = SystemTime::now();
    for machine in &on.cluster.all {
        database::write(&machine.file(CACHE_DIR)?, advisories, built)?;
        machine.run(&format!("chmod -R a+rX {CACHE_DIR}")).await?;
    }
    Ok(())
}

async fn push(login: &Login, tag: &str, package: &str) -> Result<()> {
    let image = images::sleeper_with_files(tag, &alpine_files("3.99.1", &[package]))?;
    login.client.push("public/app", tag, &image, Way::Put).await?;
    Ok(())
}

async fn is_denied(on: &Installation, tag: &str, finding: &str) -> Result<()> {
    let image = format!("--image={REGISTRY}/public/app:{tag}");
    with_retries(SOON, "the pod is denied", async || {
        let said =
            on.cluster.kubernetes.kubectl_with(&["-n=default", "run", tag, &image, "--dry-run=server"], "").await?;
        ensure!(!said.done && said.err.contains(finding), "{}{}", said.out, said.err);
        Ok(())
    })
    .await
}

async fn runs(on: &Installation) -> Result<()> {
    with_retries(SOON, "the pod runs", async || {
        let pods = on.get("/api/v1/namespaces/default/pods").await?;
        ensure!(pods["items"][0]["status"]["phase"] == "Running", "{pods}");
        Ok(())
    })
    .await
}

async fn is_alerted(login: &Login) -> Result<()> {
    login.has_problem("new_critical_finding", ZLIB[0]).await?;
    with_retries(SOON, "the leader has the metric", async || {
        let metrics = login.client.get("/metrics").await?.text();
        let count = metrics
            .lines()
            .find_map(|line| line.strip_prefix("flotilla_running_scanned_images{result=\"new_critical\"} "));
        ensure!(count.is_some_and(|count| count != "0"), "it is {count:?}");
        Ok(())
    })
    .await
}

/// This also shows that the policy, which covers all images, does not deny the scanner's own pod.
async fn replace_key(on: &Installation, login: &Login) -> Result<()> {
    on.kubectl(&["delete", "secret", "flotilla-scanner"]).await?;
    login.has_problem("scanner_stopped", "retire-key").await?;
    on.flotilla(&["scanner", "retire-key"]).await?;
    with_retries(SOON, "there is a new key", async || on.kubectl(&["get", "secret", "flotilla-scanner"]).await).await?;
    on.kubectl(&["delete", "pod", "-l=app.kubernetes.io/name=flotilla-scanner"]).await?;
    push(login, "rebuilt", "zlib").await?;
    is_denied(on, "rebuilt", ZLIB[0]).await?;
    on.flotilla(&["scanner", "wait", "public/app:clean"]).await.map(drop)
}
