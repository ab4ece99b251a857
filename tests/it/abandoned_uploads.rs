//! Uploads that one client abandons do not stop the pushes of others.

use std::net::IpAddr;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Way, http};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{random_bytes, sha256};
use chaos_tests::wait::until_ok;
use chaos_tests::{namespaces, script};

use crate::fixture::{SOON, add, each, is_error, on_cluster_with};

/// Too large for a log entry, so that its session has a file, and copies on other nodes.
const FILE_BYTES: usize = 20 << 10;

/// Opens an upload and sends this many bytes. Returns its location and the digest of the bytes.
async fn begin(opener: &Client, sender: &Client, size: usize) -> Result<(String, String)> {
    let bytes = random_bytes(&mut rand::rng(), size);
    let location = opener.open_upload("team/app").await?;
    sender.patch(&location, None, bytes.clone()).await?.expect(&[202])?;
    Ok((location, sha256(&bytes)))
}

/// Tries to begin uploads, and finishes none.
async fn abandon(client: &Client, count: usize, size: usize) -> Result<()> {
    for _ in 0..count {
        let opened = client.post("/v2/team/app/blobs/uploads/").await?.expect(&[202, 429])?;
        if opened.status == 202 {
            client.patch(&opened.location()?, None, vec![0; size].into()).await?.expect(&[202])?;
        }
    }
    Ok(())
}

/// A client without a login, at another loopback address than all others.
fn from_elsewhere(cluster: &Cluster) -> Result<Client> {
    Ok(Client::over(http().local_address(IpAddr::from([127, 0, 0, 2])).build()?, cluster.urls()))
}

#[test]
fn the_account_with_the_most_uploads_loses_its_oldest_with_its_copies() -> Result<()> {
    on_cluster_with(Options { auth: true, ..Options::with_args(["--max-uploads", "6"]) }, async |cluster| {
        let mut accounts = Vec::new();
        for name in ["alice", "ci"] {
            let password = add(cluster, &["user", "add", name, "--admin"]).await?;
            accounts.push(Client::new(cluster.urls()).logged_in(name, &password));
        }
        let alice = &accounts[0];
        let ci = &accounts[1];
        // The bytes of both are forwarded by another node.
        let (paused, digest) = begin(&alice.only(0), &alice.only(1), 10).await?;
        let (oldest, _) = begin(&ci.only(0), &ci.only(1), FILE_BYTES).await?;
        let has_copies = async |wanted: bool| {
            let mut copies = 0.0;
            for node in cluster.nodes() {
                copies += cluster.metric(node, "flotilla_upload_copies").await?;
            }
            ensure!((copies > 0.0) == wanted, "{copies} copies");
            Ok(())
        };
        until_ok(SOON, "the upload has copies", async || has_copies(true).await).await?;
        abandon(&ci.only(0), 10, 1).await?;

        alice.only(0).push_blob("team/app", &Bytes::from("pushed all the same"), Way::Put).await?;
        alice.only(2).close_upload(&paused, &digest, Bytes::new()).await?.expect(&[201])?;
        is_error(&ci.only(1).get(&oldest).await?, &[404], &["BLOB_UPLOAD_UNKNOWN"])?;
        until_ok(SOON, "its copies are deleted", async || has_copies(false).await).await
    })
}

#[test]
fn clients_without_a_login_are_told_apart_by_address_and_repository() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::with_args(["--max-uploads", "6"]) }, async |cluster| {
        let careless = &each(cluster)[0];
        let other = from_elsewhere(cluster)?;
        let (paused, digest) = begin(&other, &other, 10).await?;
        for (client, repository) in [(&other, "team/app"), (careless, "team/other")] {
            abandon(careless, 10, 1).await?;
            client.push_blob(repository, &Bytes::from("pushed all the same"), Way::Put).await?;
        }
        other.close_upload(&paused, &digest, Bytes::new()).await?.expect(&[201])?;
        Ok(())
    })
}

#[test]
fn abandoned_uploads_do_not_use_up_the_open_files() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let pid = cluster.node(0).pid().context("a process")?.to_string();
        ensure!(Command::new("prlimit").args(["--pid", &pid, "--nofile=128:"]).status()?.success());
        let other = from_elsewhere(cluster)?;
        let (paused, digest) = begin(&other, &other, FILE_BYTES).await?;
        abandon(&each(cluster)[0], 128, FILE_BYTES).await?;
        other.close_upload(&paused, &digest, Bytes::new()).await?.expect(&[201])?;
        Ok(())
    })
}

#[test]
#[ignore = "needs test tools"]
fn abandoned_uploads_do_not_keep_the_disk_full() -> Result<()> {
    namespaces::require()?;
    let folder = tempfile::tempdir()?;
    let options = Options { nodes: 1, ..Options::with_args(["--min-free", "112MiB", "--body-timeout", "1s"]) };
    on_cluster_with(options, async |cluster| {
        let node = cluster.node(0);
        let program = folder.path().join("flotilla");
        let mount = format!("-t tmpfs -o size=128m tmpfs {}", script::quoted(&node.data_dir));
        script::write_wrapper_with_mount(&program, &mount)?;
        node.stop().await?;
        node.set_program(&program);
        node.restart()?;
        cluster.wait_ready(SOON).await?;

        let careless = &each(cluster)[0];
        let other = from_elsewhere(cluster)?;
        let mut is_full = false;
        for _ in 0..16 {
            is_full = is_full || abandon(careless, 1, 2 << 20).await.is_err();
        }
        ensure!(is_full, "the disk is not full");
        let blob = random_bytes(&mut rand::rng(), 4 << 20);
        until_ok(SOON, "a blob fits again", async || Ok(other.push_blob("team/app", &blob, Way::Put).await?)).await?;
        Ok(())
    })
}
