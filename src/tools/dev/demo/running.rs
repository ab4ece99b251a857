//! Reports the images of a made-up Kubernetes cluster.

use std::path::PathBuf;
use std::time::Duration;

use reqwest::{Method, RequestBuilder};

use super::catalog::REPOSITORIES;
use crate::client::api::{self, Node};
use crate::registry::other_clusters::protocol::{ClusterReport, ReportTicket, ReportTurn, UsedImage};

const CLUSTER: &str = "example-production";

/// The pause after a failure, before the next node is tried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The documents that make the registry expect the cluster, and recognize the images of the nodes at these URLs.
pub(super) fn documents(urls: &[String]) -> [String; 2] {
    let names = Vec::from_iter(urls.iter().map(|url| host(url)));
    [format!("kind: cluster\nname: {CLUSTER}\n"), format!("kind: settings\nregistry_names: {names:?}\n")]
}

/// Reports for as long as the registry expects the cluster. If it fell silent, retention would pause.
pub(in crate::tools::dev) async fn keep_reporting(urls: Vec<String>, secret_file: PathBuf) {
    for url in urls.iter().cycle() {
        let Some(node) = Node::with_secret(url, secret_file.clone()) else { return };
        if report_while_expected(&node, host(&urls[0])).await.is_ok() {
            return;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn report_while_expected(node: &Node, host: &str) -> anyhow::Result<()> {
    let path = format!("/api/v1/clusters/{CLUSTER}/report");
    let mut last = ReportTicket::default();
    loop {
        let ask = |request: RequestBuilder| request.query(&last).timeout(api::RETRY_TIMEOUT);
        let response = node.open(Method::GET, &path, ask).await?;
        if response.status().is_client_error() {
            return Ok(());
        }
        let ReportTurn { revision, time_ms, is_due } = api::accepted(response).await?.json().await?;
        if is_due {
            last = ReportTicket { revision, time_ms };
            node.send(Method::PUT, &path, |request| request.json(&report(last, host))).await?;
        }
    }
}

/// Each team runs the newest releases of its scanned images.
fn report(ticket: ReportTicket, host: &str) -> ClusterReport {
    let mut images = Vec::new();
    for repository in REPOSITORIES.iter().filter(|repository| repository.findings.is_some()) {
        let Some(version) = repository.versions.last() else { continue };
        let namespace = repository.name.split('/').next().map(str::to_owned);
        images.push(UsedImage { image: format!("{host}/{}:{version}", repository.name), namespace, digest: None });
    }
    ClusterReport {
        revision: ticket.revision,
        time_ms: ticket.time_ms,
        identity: CLUSTER.to_owned(),
        platforms: vec!["linux/amd64".to_owned()],
        unchecked_namespaces: Vec::new(),
        images,
    }
}

fn host(url: &str) -> &str {
    url.trim_start_matches("http://")
}
