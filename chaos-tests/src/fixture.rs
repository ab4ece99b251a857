//! What scenarios and tests need besides a cluster: the program as operators run it, small pushes, who votes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::client::{Client, Method, Pushed, Way};
use crate::cluster::{Cluster, Options, binary};
use crate::image::Image;
use crate::wait::until_ok;

/// How long anything may take that is not bound to a promise of its own.
pub const SOON: Duration = Duration::from_secs(20);

/// How long it may take until a learner votes: it must have kept up for ten seconds.
pub const GROWN: Duration = Duration::from_secs(120);

/// Runs a check on a cluster of its own, whose nodes it may stop.
///
/// # Errors
/// The cluster does not start, or what the check says.
pub async fn on_own_cluster(options: Options, check: impl AsyncFnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    let mut cluster = Cluster::start(options).await?;
    let result = check(&mut cluster).await;
    cluster.judged(result)
}

/// Runs the program: whether it succeeded, and what it said.
pub async fn flotilla(arguments: &[&str]) -> Result<(bool, String)> {
    let output = tokio::process::Command::new(binary()?).args(arguments).output().await?;
    let said = [output.stdout, output.stderr].concat();
    Ok((output.status.success(), String::from_utf8_lossy(&said).into_owned()))
}

/// A new token for the document of a robot. `flotilla robot add` would take a process for each.
#[must_use]
pub fn robot_token() -> String {
    let secret: [u8; 32] = rand::random();
    let mut bytes = secret.to_vec();
    bytes.extend_from_slice(&Sha256::digest(secret)[..4]);
    format!("flotilla-robot-{}", BASE64_URL_SAFE_NO_PAD.encode(bytes))
}

/// A client of each node.
pub fn each(cluster: &Cluster) -> Vec<Client> {
    cluster.nodes().iter().map(|node| cluster.client_of(node)).collect()
}

/// A small image, pushed to the first node.
pub async fn push_small(cluster: &Cluster, repository: &str, tag: &str) -> Result<(Image, Pushed)> {
    let image = Image::random(&mut rand::rng(), &[2_000]);
    let pushed = each(cluster)[0].push(repository, tag, &image, Way::Put).await?;
    Ok((image, pushed))
}

/// Creates an account with the cluster secret. Returns its password or token.
pub async fn add(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    let secret = cluster.secret_file();
    let secret = secret.to_str().context("a path")?;
    let urls = cluster.urls().join(",");
    let (done, said) = flotilla(&[arguments, &["--url", &urls, "--secret-file", secret]].concat()).await?;
    ensure!(done, "{arguments:?}: {said}");
    let printed = said.lines().find_map(|line| line.strip_prefix("password: ").or(line.strip_prefix("token: ")));
    Ok(printed.with_context(|| said.clone())?.to_owned())
}

/// `flotilla node …` at one of the nodes: whether it succeeded, and what it said.
pub async fn node(cluster: &Cluster, asked: usize, arguments: &[&str]) -> Result<(bool, String)> {
    flotilla(&[&["node"], arguments, &["--url", &cluster.node(asked).url]].concat()).await
}

/// Waits until so many of so many members vote.
pub async fn has_voters(cluster: &Cluster, asked: usize, members: usize, wanted: usize) -> Result<()> {
    until_ok(GROWN, &format!("{wanted} of {members} members vote"), async || {
        let status = cluster.status(cluster.node(asked)).await?;
        let votes = status.nodes.iter().filter(|member| member.role != "learner").count();
        ensure!(status.nodes.len() == members && votes == wanted, "{:?}", status.nodes);
        Ok(())
    })
    .await
}

/// All tags and manifests of a registry, without revisions and times.
pub async fn stored(client: &Client) -> Result<BTreeSet<String>> {
    let mut all = BTreeSet::new();
    let mut next = Some("/api/v1/images".to_owned());
    while let Some(path) = next {
        let page = client.get(&path).await?.expect(&[200])?;
        let mut rows = page.json();
        for kind in ["tags", "manifests"] {
            for row in rows[kind].as_array_mut().context("a list")? {
                let fields = row.as_object_mut().context("an object")?;
                fields.retain(|name, _| !["revision", "rank", "pushed"].contains(&name.as_str()));
                all.insert(row.to_string());
            }
        }
        next = page.header("link").and_then(|link| Some(link.strip_prefix('<')?.split_once('>')?.0.to_owned()));
    }
    Ok(all)
}

/// Reports what runs in a cluster, as a reporter does. Returns the node's answer.
pub async fn report_running(client: &Client, cluster: &str, entries: &[Value]) -> Result<Value> {
    let path = format!("/api/v1/clusters/{cluster}/report");
    let asked = client.get(&path).await?.expect(&[200])?.json();
    let body = json!({
        "revision": asked["revision"], "time_ms": asked["time_ms"], "identity": format!("uid-{cluster}"),
        "platforms": ["linux/amd64"], "unchecked_namespaces": [], "images": entries,
    });
    let headers = [("content-type", "application/json")];
    Ok(client.send(Method::PUT, &path, &headers, body.to_string().into()).await?.expect(&[200])?.json())
}
