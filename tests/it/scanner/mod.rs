//! The scanner with the real Trivy, and the policy that reads its results (invariant I54). `chaos-tests kubernetes scanner` has
//! the chart, and `chaos-tests scanner` the measurements.

mod keeping;
mod permissions;
mod systems;

use std::fs;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::image::Image;
use chaos_tests::scanner::{OPENSSL, POLICY, Scanner, ZLIB, alpine, alpine_files, database, image_of};
use chaos_tests::wait::until_ok;
use chaos_tests::webhooks::{Hook, pod};

use crate::fixture::{SOON, on_cluster_with, push_index_of, succeeds, want};
use crate::problems::Views;
use crate::search::says;
use crate::{reporters, upstreams};

const APP: &str = "team/app";
const SCANS: &str = "flotilla__scans";
const NAMES: &str = "{kind: settings, registry_names: [reg.example]}";

fn with_webhooks() -> Options {
    Options { nodes: 1, webhooks: true, ..Options::default() }
}

/// Runs a test on a node that enforces [`POLICY`].
fn on_policy(test: impl AsyncFnOnce(&Cluster, &Client) -> Result<()>) -> Result<()> {
    on_cluster_with(with_webhooks(), async |cluster| {
        cluster.client().apply(&format!("{POLICY}---\n{NAMES}")).await?;
        test(cluster, &cluster.client()).await
    })
}

/// Pushes an image with these packages to [`APP`].
async fn push(client: &Client, tag: &str, packages: &[&str]) -> Result<Image> {
    let image = alpine(packages)?.variant(tag);
    client.push(APP, tag, &image, Way::Put).await?;
    Ok(image)
}

/// Waits for a verdict with these words. The image is a tag of [`APP`], or a full name.
async fn verdict(cluster: &Cluster, image: &str, allowed: bool, words: &str) -> Result<()> {
    let image = if image.contains('/') { image.to_owned() } else { format!("reg.example/{APP}:{image}") };
    let api_server = cluster.api_server()?;
    until_ok(3 * SOON, &format!("{image} is allowed: {allowed}, with {words:?}"), async || {
        let verdict = api_server.admit("shop", &image).await?;
        ensure!(
            verdict.allowed == allowed && format!("{} {:?}", verdict.message, verdict.warnings).contains(words),
            "{verdict:?}"
        );
        Ok(())
    })
    .await
}

async fn admits(cluster: &Cluster, image: &str, warning: &str) -> Result<()> {
    verdict(cluster, image, true, warning).await
}

async fn denies(cluster: &Cluster, image: &str, reason: &str) -> Result<()> {
    verdict(cluster, image, false, reason).await
}

async fn except(client: &Client, findings: &str) -> Result<()> {
    let exception = format!("{{findings: [{findings}], images: ['**/team/app'], reason: a test, until: 2099-01-01}}");
    client.apply(&format!("{POLICY}  except: [{exception}]\n")).await.map(drop)
}

/// The digests of the scans of an image.
async fn scans_of(client: &Client, image: &Image) -> Result<Vec<String>> {
    let listed = client.get(&format!("/v2/{SCANS}/referrers/{}", image.digest)).await?.json();
    Ok(listed["manifests"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|it| Some(it["digest"].as_str()?.to_owned()))
        .collect())
}

/// The exit status of `flotilla scanner wait`.
async fn waited(cluster: &Cluster, tag: &str, timeout: &str) -> Result<Option<i32>> {
    let mut command = tokio::process::Command::new(binary()?);
    command.args(["scanner", "wait", &format!("{APP}:{tag}"), "--wait", timeout, "--url", &cluster.node(0).url]);
    Ok(command.output().await?.status.code())
}

#[test]
#[ignore = "needs test tools"]
fn an_image_is_denied_until_each_platform_has_passed() -> Result<()> {
    on_policy(async |cluster, client| {
        let scanner = Scanner::new(&[OPENSSL], &[])?;
        scanner.init(cluster).await?;
        let clean = push(client, "clean", &["zlib"]).await?;
        let vulnerable = push(client, "vulnerable", &["openssl"]).await?;
        push_index_of(client, APP, "mixed", &[(&clean.digest, "amd64"), (&vulnerable.digest, "arm64")]).await?;
        except(client, OPENSSL[0]).await?;
        denies(cluster, "vulnerable", "not been scanned yet").await?;
        // The scan may arrive between the two webhooks.
        let early = cluster.api_server()?.call(Hook::Mutate, &pod("shop", &["reg.example/team/app:clean"])).await?;
        ensure!(early.patch.is_some(), "{early:?}");
        ensure!(waited(cluster, "clean", "0s").await? == Some(4));

        let _process = scanner.start(cluster).await?;
        ensure!(waited(cluster, "clean", "1m").await? == Some(0));
        admits(cluster, "mixed", "").await?;
        client.apply(POLICY).await?;
        denies(cluster, "mixed", "for linux/arm64, it has CVE-2099-0001 (critical) in openssl 1.0-r0, fixed in 2.0-r0")
            .await?;
        ensure!(waited(cluster, "vulnerable", "1m").await? == Some(1));
        says(cluster, "search CVE-2099-0001", &["(linux/arm64)", "by flotilla-scanner", "2 of 3 images have"]).await?;
        says(cluster, "search zlib", &["2 of 3 images have", "All others have an SBOM"]).await?;
        client.manifest(APP, "vulnerable").await?.expect(&[200])?;
        Ok(())
    })
}

#[test]
#[ignore = "needs test tools"]
fn later_findings_and_a_dead_scanner_stop_nothing_without_a_grace() -> Result<()> {
    on_policy(async |cluster, client| {
        let raised = |severity| ["CVE-2099-0003", severity, "musl", "2.0-r0"];
        let fixed = |version| ["CVE-2099-0004", "CRITICAL", "curl", version];
        let scanner = Scanner::new(&[raised("HIGH"), fixed("")], &[])?;
        let process = scanner.start(cluster).await?;
        let image = push(client, "v1", &["zlib", "musl", "curl"]).await?;
        push(client, "v2", &["busybox"]).await?;
        admits(cluster, "v1", "").await?;
        client.apply("{kind: cluster, name: v1}").await?;
        reporters::report(client, &client.get(reporters::PATH).await?.json(), "uid", &[&image.digest], 200).await?;

        scanner.publish(&[ZLIB, raised("CRITICAL"), fixed("2.0-r0")])?;
        scanner.logs("3 critical").await?;
        drop(process);
        admits(cluster, "v1", ZLIB[0]).await?;
        Views::of(cluster).show(cluster, "new_critical_finding", ZLIB[0]).await?;
        ensure!(succeeds(cluster, &["running", "--severity=critical"]).await?.contains(APP));
        client.apply(&POLICY.replace("true", "true, grace: 1s")).await?;
        denies(cluster, "v1", "CVE-2099-0004").await
    })
}

#[test]
#[ignore = "needs test tools"]
fn the_clean_scan_of_a_revoked_key_excuses_no_later_finding() -> Result<()> {
    on_policy(async |cluster, client| {
        let thief = Scanner::new(&[ZLIB], &[])?;
        let process = thief.start(cluster).await?;
        push(client, "v1", &["openssl"]).await?;
        admits(cluster, "v1", "").await?;
        drop(process);
        succeeds(cluster, &["scanner", "retire-key"]).await?;
        let scanner = Scanner::new(&[OPENSSL], &[])?;
        let _process = scanner.start(cluster).await?;
        admits(cluster, "v1", OPENSSL[0]).await?;

        let stored = client.get("/api/v1/documents/scanner/default").await?;
        let text = stored.text();
        let (revoking, _) = text.split_once("former_keys:").context("a former key")?;
        let edit = [("if-match", stored.header("etag").context("a revision")?)];
        want(client, Method::PUT, "/api/v1/documents", &edit, revoking.to_owned(), &[200]).await?;
        denies(cluster, "v1", OPENSSL[0]).await
    })
}

#[test]
#[ignore = "needs test tools"]
fn no_incomplete_scan_is_clean_and_each_kind_has_its_exception() -> Result<()> {
    on_policy(async |cluster, client| {
        let scanner = Scanner::new(&[OPENSSL], &[])?;
        let _process = scanner.start(cluster).await?;
        let endless = alpine(&["zlib"])?;
        fs::write(scanner.path("held"), &endless.digest)?;
        client.push(APP, "endless", &endless, Way::Put).await?;
        let images = [
            ("no-packages", image_of(&[("note", "text".to_owned())])?),
            ("unknown-distribution", image_of(&alpine_files("3.98.1", &["openssl"]))?),
            ("scan-failed", Image::of_layers(vec!["no archive".into()])),
        ];
        for (flaw, image) in &images {
            client.push(APP, flaw, image, Way::Put).await?;
        }
        for (flaw, _) in images {
            denies(cluster, flaw, &format!("findings: [{flaw}]")).await?;
            let shown = succeeds(cluster, &["inspect", &format!("{APP}:{flaw}")]).await?;
            ensure!(shown.contains("unknown: ") && !shown.contains("no findings"), "{shown}");
            except(client, flaw).await?;
            admits(cluster, flaw, "").await?;
        }
        denies(cluster, "endless", "not been scanned yet").await
    })
}

#[test]
#[ignore = "slow"]
fn an_outdated_database_signs_nothing_and_a_silent_scanner_is_a_problem() -> Result<()> {
    on_policy(async |cluster, client| {
        let views = Views::of(cluster);
        let scanner = Scanner::new(&[OPENSSL], &[])?;
        let process = scanner.start(cluster).await?;
        database::write(&scanner.path(""), &[], SystemTime::now() - Duration::from_secs(8 * 24 * 60 * 60))?;
        scanner.logs("outdated").await?;
        let image = push(client, "v1", &["openssl"]).await?;
        views.show(cluster, "scanner_stopped", "outdated").await?;
        ensure!(waited(cluster, "v1", "3s").await? == Some(4) && scans_of(client, &image).await?.is_empty());
        scanner.publish(&[OPENSSL])?;
        denies(cluster, "v1", OPENSSL[0]).await?;
        views.lose(cluster, "scanner_stopped").await?;
        drop(process);
        until_ok(5 * SOON, "it is missed", async || views.show(cluster, "scanner_stopped", "silent").await).await
    })
}

#[test]
#[ignore = "slow"]
fn the_first_use_of_a_cached_image_recovers_by_itself() -> Result<()> {
    on_policy(async |cluster, client| {
        let upstream = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        let clean = push(&upstream.client(), "clean", &["zlib"]).await?;
        push_index_of(&upstream.client(), APP, "v1", &[(&clean.digest, "arm64")]).await?;
        client.apply(&upstreams::settings(&upstream.node(0).url, "")).await?;
        let scanner = Scanner::new(&[OPENSSL], &[])?;
        let process = scanner.start(cluster).await?;
        denies(cluster, "hub.example/team/app:v1", "not been scanned yet").await?;
        admits(cluster, "hub.example/team/app:v1", "").await?;
        drop(process);
        succeeds(cluster, &["repository", "delete", "hub/team/app", "--erase", "--yes"]).await?;
        client.post("/api/v1/retention/run").await?.expect(&[200])?;
        admits(cluster, "hub.example/team/app:v1", "").await
    })
}

#[test]
fn apply_and_status_say_that_nothing_enforces_a_policy() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let file = cluster.folder().join("policy.yaml");
        fs::write(&file, POLICY)?;
        let said = succeeds(cluster, &["apply", "-f", &file.to_string_lossy()]).await?;
        ensure!(said.contains("no node serves the webhooks") && said.contains("there is no scanner"), "{said}");
        Views::of(cluster).show(cluster, "policy_unenforced", "policy/scanned").await
    })
}
