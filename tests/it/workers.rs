//! The workers of hooks and followers: on a machine without certificate authorities, and when they cannot start.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, ensure};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::wait::{until, until_ok};
use tokio::process::Command;

use crate::fixture::{SOON, block_on, on_own_cluster, push_small, succeeds};
use crate::kubeconfig::with_variables;
use crate::stand_in::{Proxy, status};

#[test]
fn without_certificate_authorities_plain_http_works_and_https_says_what_to_install() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let empty = folder.path().join("empty");
    std::fs::create_dir(&empty)?;
    let program = with_variables(folder.path(), &format!("-u SSL_CERT_FILE SSL_CERT_DIR={}", empty.display()))?;
    let run = async |arguments: &[&str]| {
        let output = Command::new(&program).args(arguments).output().await?;
        anyhow::Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
    };
    block_on(async {
        let cluster = Cluster::start(Options { nodes: 1, binary: Some(program.clone()), ..Options::default() }).await?;
        let result = async {
            let receiver = Proxy::start("")?;
            let has_event = Arc::new(AtomicBool::new(false));
            let received = Arc::clone(&has_event);
            receiver.now(move |_| {
                received.store(true, Ordering::Relaxed);
                status(200)
            });
            cluster.client().apply(&format!("{{kind: hook, name: plain, url: '{}'}}", receiver.url)).await?;
            push_small(&cluster, "app", "v1").await?;
            until(SOON, "the event arrives", async || has_event.load(Ordering::Relaxed).then_some(())).await?;

            let with_tls = Cluster::launch(&Options { nodes: 1, ..Options::with_args(["--tls-enabled", "true"]) })?;
            let https = with_tls.node(0).url.replace("http://", "https://");
            cluster.client().apply(&format!("{{kind: hook, name: secure, url: '{https}'}}")).await?;
            let from_node = ["hook", "test", "secure", "--url", &cluster.node(0).url];
            let from_command_line = ["status", "--url", &https];
            for arguments in [&from_node[..], &from_command_line] {
                until_ok(SOON, "the certificate is refused", async || {
                    let said = run(arguments).await?;
                    ensure!(said.contains("install the package ca-certificates"), "{said}");
                    Ok(())
                })
                .await?;
            }
            Ok(())
        };
        cluster.judged(result.await)
    })
}

#[test]
fn every_node_shows_why_a_follower_cannot_start() -> Result<()> {
    on_own_cluster(async |cluster| {
        let source = Proxy::start("")?;
        source.now(|_| status(503));
        let follow = |name: &str, repositories: &str| {
            format!("{{kind: follow, name: {name}, urls: ['{}'], repositories: [{repositories}]}}\n", source.url)
        };
        cluster.client().apply(&[follow("one", "a, c"), follow("two", "b")].join("---\n")).await?;
        // None of these can take effect, because another one still has its repositories.
        let swapped = [follow("one", "b"), follow("two", "a"), follow("three", "c")].join("---\n");
        let client = cluster.client();
        // The response waits for them in vain.
        tokio::spawn(async move { client.apply(&swapped).await });

        let reason = "follow/one follows some of the same repositories";
        for node in cluster.nodes() {
            let client = cluster.client_of(node);
            until_ok(SOON, "the failure is shown", async || {
                let said = client.get("/api/v1/follows").await?.text();
                ensure!(said.matches(reason).count() == 2, "{said}");
                let metrics = client.get("/metrics").await?.text();
                let mut lines = metrics.lines();
                let lag = lines.find_map(|line| line.strip_prefix("flotilla_follow_lag_seconds{follow=\"three\"} "));
                ensure!(lag.context("no lag")? != "0");
                Ok(())
            })
            .await?;
        }
        ensure!(succeeds(cluster, &["follow", "status"]).await?.contains(reason));
        until_ok(SOON, "it is a problem", async || {
            let said = cluster.client().get("/api/v1/cluster").await?.text();
            ensure!(said.contains(&format!("follow/three cannot run: {reason}")), "{said}");
            Ok(())
        })
        .await?;

        cluster.client().delete("/api/v1/documents/follow/one").await?.expect(&[200])?;
        until_ok(SOON, "the others have started", async || {
            let said = cluster.client().get("/api/v1/cluster").await?.expect(&[200])?.text();
            ensure!(!said.contains(reason), "{said}");
            Ok(())
        })
        .await
    })
}
