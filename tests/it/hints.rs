//! Nodes whose names resolve to an old IP address. Each node has its own `/etc/hosts`.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::Way;
use chaos_tests::cluster::{Cluster, Node, Options};
use chaos_tests::image::{Image, sha256};
use chaos_tests::script;
use chaos_tests::wait::until_ok;

use crate::fixture::{SOON, has_file};

const NAME: &str = "moving.test";

/// Writes a program that runs Flotilla with this file as `/etc/hosts`.
fn with_hosts(program: &Path, hosts: &Path) -> Result<()> {
    script::write_wrapper_with_mount(program, &format!("--bind {} /etc/hosts", script::quoted(hosts)))
}

async fn logs(node: &Node, text: &str) -> Result<()> {
    until_ok(SOON, text, async || node.log().contains(text).then_some(()).context("not in the log")).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs test tools"]
async fn a_node_is_found_at_its_new_ip_address_and_its_copy_is_not() -> Result<()> {
    chaos_tests::namespaces::require()?;
    let folder = tempfile::tempdir()?;
    let program = folder.path().join("flotilla");
    let hosts = folder.path().join("hosts");
    fs::write(&hosts, format!("127.0.0.2 {NAME}\n"))?;
    with_hosts(&program, &hosts)?;
    let mut cluster = Cluster::start(Options { nodes: 2, binary: Some(program), ..Options::default() }).await?;
    let result = moves(&mut cluster, &hosts).await;
    cluster.judged(result)
}

async fn moves(cluster: &mut Cluster, hosts: &Path) -> Result<()> {
    // The calls of all nodes come from 127.0.0.1.
    let new_ip = cluster.prepare(&[])?.peer_address.clone();
    let advertised = new_ip.replace("127.0.0.1", NAME);
    let old_ip = new_ip.replace("127.0.0.1", "127.0.0.2");
    cluster.node_mut(2).set_argument("--peer-advertise", &advertised);
    cluster.node_mut(2).set_argument("--peer-listen", &old_ip);
    cluster.node(2).restart()?;
    cluster.wait_ready(SOON).await?;
    cluster.settled(&cluster.nodes().iter().collect::<Vec<_>>(), SOON).await?;

    // On the copy's machine, the name leads to the copy. Only the other nodes see the original.
    cluster.node(2).pause()?;
    let original = cluster.node(2).data_dir.clone();
    let copy = cluster.prepare(&[])?.data_dir.clone();
    ensure!(Command::new("cp").arg("-a").args([original, copy]).status()?.success());
    cluster.node(2).resume()?;
    let program = hosts.with_file_name("copy");
    let own_hosts = hosts.with_file_name("hosts-of-copy");
    fs::write(&own_hosts, format!("127.0.0.1 {NAME}\n"))?;
    with_hosts(&program, &own_hosts)?;
    let copy = cluster.node_mut(3);
    copy.set_program(&program);
    copy.set_argument("--peer-advertise", &advertised);
    copy.set_argument("--peer-listen", &new_ip);
    copy.restart()?;
    until_ok(SOON, "the copy stops", async || (!copy.alive()).then_some(()).context("it runs")).await?;
    ensure!(copy.log().contains("copy"), "{}", copy.log_tail());
    ensure!(cluster.nodes()[..2].iter().all(|node| !node.log().contains("using its IP address")));

    cluster.node(2).stop().await?;
    cluster.node_mut(2).set_argument("--peer-listen", &new_ip);
    cluster.node(2).restart()?;
    cluster.settled(&cluster.nodes()[..3].iter().collect::<Vec<_>>(), SOON).await?;
    let image = Image::random(&mut rand::rng(), &[100_000]);
    cluster.client_of(cluster.node(0)).push("app", "moved", &image, Way::Put).await?;
    has_file(cluster.node(2), &sha256(image.blobs.iter().max_by_key(|blob| blob.len()).context("a layer")?)).await?;

    fs::write(hosts, format!("127.0.0.1 {NAME}\n"))?;
    logs(cluster.node(0), "answers under its name again").await
}
