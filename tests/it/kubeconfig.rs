//! A node on a machine that has a proxy, with a `kubeconfig` or an upstream.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use actix_web::HttpResponse;
use anyhow::{Result, ensure};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::script;
use serde_json::{Value, json};

use crate::fixture::{command, flotilla, on_cluster_with};
use crate::reporters::{PATH, report};
use crate::stand_in::Proxy;

/// Writes a program that is `flotilla` with these variables.
pub(crate) fn with_variables(folder: &Path, variables: &str) -> Result<PathBuf> {
    let program = folder.join("flotilla");
    script::write_wrapper(&program, &format!("env {variables}"))?;
    Ok(program)
}

/// Starts a node with these variables, and this cluster in its kubeconfig. Returns whether `flotilla running` succeeds,
/// what it says, and the node's log.
async fn running(folder: &Path, variables: &str, api_server: Value) -> Result<(bool, String, String)> {
    let program = with_variables(folder, variables)?;
    let kubeconfig = folder.join("kubeconfig");
    let config = json!({
        "current-context": "a",
        "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
        "clusters": [{"name": "a", "cluster": api_server}],
        "users": [{"name": "a", "user": {}}],
    });
    fs::write(&kubeconfig, config.to_string())?;
    let options = Options::with_args(["--kubeconfig", &kubeconfig.display().to_string()]);
    let cluster = Cluster::start(Options { nodes: 1, binary: Some(program), ..options }).await?;
    let (done, said) = flotilla(&["running", "--url", &cluster.node(0).url]).await?;
    Ok((done, said, cluster.node(0).log()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_api_server_is_asked_directly_whatever_proxy_the_environment_names() -> Result<()> {
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let proxy = format!("http://{}", silent.local_addr()?);
    let api_server = Proxy::start(&proxy)?;
    for variables in [
        format!("HTTPS_PROXY={proxy} NO_PROXY=127.0.0.1"),
        format!("-u HTTPS_PROXY -u NO_PROXY -u no_proxy https_proxy={proxy}"),
        "HTTPS_PROXY='not a URL'".to_owned(),
    ] {
        let was_asked = Arc::new(AtomicBool::new(false));
        let asked = Arc::clone(&was_asked);
        api_server.now(move |_| {
            asked.store(true, Ordering::Relaxed);
            Some(HttpResponse::Ok().json(json!({"items": []})))
        });
        let (_, said, _) = running(tempfile::tempdir()?.path(), &variables, json!({"server": api_server.url})).await?;
        ensure!(was_asked.load(Ordering::Relaxed), "{variables}: {said}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_succeeds_with_a_warning_in_a_cluster_without_webhooks() -> Result<()> {
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let api_server = Proxy::start(&format!("http://{}", silent.local_addr()?))?;
    api_server.now(|request| {
        if request.path().contains("webhookconfigurations/") || request.path().contains("configmaps/") {
            let status = json!({"kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404});
            return Some(HttpResponse::NotFound().json(status));
        }
        Some(HttpResponse::Ok().json(json!({"items": []})))
    });
    let of_chart = "FLOTILLA_KUBERNETES_RELEASE=flotilla";
    let (done, said, _) = running(tempfile::tempdir()?.path(), of_chart, json!({"server": api_server.url})).await?;
    ensure!(done && said.contains("the webhooks are not installed"), "{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_in_the_file_is_refused_without_its_password_and_commands_point_to_the_log() -> Result<()> {
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let address = silent.local_addr()?;
    let api_server = json!({"server": format!("http://{address}"), "proxy-url": format!("http://a:hunter2@{address}")});
    let (_, said, log) = running(tempfile::tempdir()?.path(), "", api_server).await?;
    ensure!(said.contains("cannot use its `kubeconfig`"), "{said}");
    ensure!(log.contains("proxy-url is not supported") && !log.contains("hunter2"), "{log}");
    Ok(())
}

#[test]
fn the_report_of_another_cluster_does_not_hide_an_unusable_kubeconfig() -> Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    fs::write(file.path(), "current-context: gone")?;
    let options = Options::with_args(["--kubeconfig", &file.path().display().to_string()]);
    on_cluster_with(Options { nodes: 1, ..options }, async |cluster| {
        let client = cluster.client();
        client.apply("{kind: cluster, name: v1}").await?;
        report(&client, &client.get(PATH).await?.expect(&[200])?.json(), "uid", &["v1"], 200).await?;
        for arguments in [&["running"][..], &["running", "--cve", "CVE-2026-1234"], &["search", "CVE-2026-1234"]] {
            let (is_done, said) = command(cluster, arguments).await?;
            ensure!(!is_done && said.contains("cannot use its `kubeconfig`"), "{arguments:?}: {said}");
        }
        Ok(())
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pull_says_that_it_is_the_proxy_that_fails_without_its_password() -> Result<()> {
    // Without encoding, the user and the digits of the password are taken for the address of the proxy.
    for (proxy, is_raw) in [("http://a:hunter2@127.0.0.1:1", false), ("http://localhost:1/hunter2@127.0.0.1:1", true)] {
        let folder = tempfile::tempdir()?;
        let program = with_variables(folder.path(), &format!("-u NO_PROXY -u no_proxy HTTPS_PROXY={proxy}"))?;
        let cluster = Cluster::start(Options { nodes: 1, binary: Some(program), ..Options::default() }).await?;
        cluster.client().apply(&crate::upstreams::settings("https://hub.example", "")).await?;
        let said = cluster.client().manifest("hub/app", "v1").await?.expect(&[503])?.text();
        ensure!(
            said.contains("through the proxy") && said.contains("%2F") == is_raw && !said.contains("hunter2"),
            "{said}"
        );
    }
    Ok(())
}
