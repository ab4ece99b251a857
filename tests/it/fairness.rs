//! One client cannot take what all share, and sizes that cannot fit are refused at once. `chaos-tests fairness` measures
//! the same under load.

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{OCI_INDEX, descriptor, random_bytes, sha256};
use chaos_tests::raw::Connection;
use chaos_tests::scenarios::fairness::{is_reported, with_open_files};
use chaos_tests::wait::until_ok;
use serde_json::json;

use crate::fixture::{SOON, ZEROS, add, each, is_error, on_cluster, on_cluster_with, push_index_of, push_small};

/// The connections of a node that may open 512 files, and how many of them may watch.
const CONNECTIONS: usize = 128;
const WATCHERS: usize = 112;

/// Runs a test on a small node, with an administrator and the `Authorization` header of a robot.
fn on_small_node(test: impl AsyncFnOnce(&Cluster, Client, &str) -> Result<()>) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let binary = with_open_files(folder.path(), 4 * CONNECTIONS)?;
    let limits = ["--audit-max-size", "2MiB"];
    let options = Options { nodes: 1, auth: true, binary: Some(binary), ..Options::with_args(limits) };
    on_cluster_with(options, async |cluster| {
        let admin = add(cluster, &["robot", "add", "admin", "--group", "admins"]).await?;
        let admin = Client::new(cluster.urls()).logged_in("admin", &admin);
        let token = add(cluster, &["robot", "add", "ci"]).await?;
        admin.apply("kind: access\nrules:\n- {who: ['robot:ci'], may: push, repositories: ['ci/**']}\n").await?;
        test(cluster, admin, &format!("Basic {}", BASE64_STANDARD.encode(format!("ci:{token}")))).await
    })
}

/// Sends a GET on a new connection. Returns the status, and the connection.
async fn held(cluster: &Cluster, path: &str, authorization: &str) -> Result<(u16, Connection)> {
    let mut connection = Connection::open(&cluster.node(0).url).await?;
    connection.request("GET", path, &[&format!("Authorization: {authorization}")]).await?;
    let head = connection.head(SOON).await?;
    ensure!(head.status != 429 || head.header("retry-after").is_some(), "{head:?}");
    Ok((head.status, connection))
}

#[test]
fn idle_connections_of_one_client_keep_neither_others_nor_probes_out() -> Result<()> {
    on_small_node(async |cluster, admin, robot| {
        let mut connections = Vec::new();
        for _ in 0..CONNECTIONS / 2 {
            connections.push(held(cluster, "/v2/", robot).await?.1);
        }
        // These never send anything.
        for _ in 0..2 * CONNECTIONS {
            connections.push(Connection::open(&cluster.node(0).url).await?);
        }
        Client::new(cluster.urls()).get("/healthz").await?.expect(&[200])?;
        connections[CONNECTIONS / 2].until_closed(SOON).await?;
        is_reported(&admin, "127.0.0.1 (connections)").await
    })
}

#[test]
fn the_client_with_the_most_watchers_gives_one_up_for_another() -> Result<()> {
    on_small_node(async |cluster, admin, robot| {
        let mut watchers = Vec::new();
        for number in 0..=WATCHERS {
            let (status, connection) = held(cluster, "/api/v1/watch", robot).await?;
            ensure!(status == if number < WATCHERS { 200 } else { 429 }, "watcher {number} got {status}");
            watchers.push(connection);
        }
        admin.get("/api/v1/watch?wait=0").await?.expect(&[200])?;
        is_reported(&admin, "robot:ci (watchers)").await
    })
}

#[test]
#[ignore = "slow"]
fn a_loop_does_not_push_the_records_of_others_out_of_the_audit_log() -> Result<()> {
    on_small_node(async |cluster, admin, robot| {
        let robot = Client::new(cluster.urls()).authorized(robot);
        admin.push_blob("team/app", &Bytes::from("before the loop"), Way::Post).await?;
        let change = |repository: &str, number| json!({"repository": repository, "tag": format!("{number:t>128}"), "digest": ZEROS});
        let changes: Vec<_> =
            (0..49).map(|number| change("ci/app", number)).chain([change("secret/app", 49)]).collect();
        let body = Bytes::from(json!({ "changes": changes }).to_string());
        until_ok(3 * SOON, "the log is full", async || {
            for _ in 0..100 {
                robot.send(Method::POST, "/api/v1/transactions", &[], body.clone()).await?.expect(&[403])?;
            }
            ensure!(admin.get("/api/v1/cluster").await?.text().contains("robot:ci (audit log)"));
            Ok(())
        })
        .await?;
        let kept = admin.get("/api/v1/audit?repository=team/app").await?.json();
        ensure!(kept["records"][0]["who"] == "robot:admin", "{kept}");
        let refused = admin.get("/api/v1/audit?repository=secret/app").await?.json();
        let names = refused["records"][0]["also"].as_array().context("no record names the refused repository")?;
        ensure!(names.len() == 10, "{names:?}");
        Ok(())
    })
}

#[test]
fn an_announced_size_that_cannot_fit_is_refused_before_its_bytes_in_every_form() -> Result<()> {
    let options = Options::with_args(["--max-blob-size", "900TB", "--storage-limit", "800TB"]);
    on_cluster_with(options, async |cluster| {
        let owner = &each(cluster)[0];
        owner.apply("kind: retention\nquotas:\n- {repositories: 'team/**', limit: 1MiB}\n").await?;
        let stored = random_bytes(&mut rand::rng(), 600_000);
        owner.push_blob("team/app", &stored, Way::Put).await?;
        const TB: u64 = 1_000_000_000_000;
        for (repository, size, status, words) in [
            ("other/app", 901 * TB, 413, "`max_blob_size`"),
            ("other/app", 801 * TB, 503, "`storage_limit`"),
            ("other/app", 799 * TB, 503, "`min_free`"),
            ("team/app", 700_000, 403, "quota for team/**"),
        ] {
            // The second node forwards the request.
            for (method, has_range, node) in [
                ("POST", false, 0),
                ("PUT", false, 0),
                ("PATCH", false, 0),
                ("PATCH", true, 0),
                ("PUT", false, 1),
                ("PATCH", false, 1),
            ] {
                let path = match method {
                    "POST" => format!("/v2/{repository}/blobs/uploads/?digest={ZEROS}"),
                    "PUT" => format!("{}?digest={ZEROS}", owner.open_upload(repository).await?),
                    _ => owner.open_upload(repository).await?,
                };
                let headers = [format!("Content-Length: {size}"), format!("Content-Range: 0-{}", size - 1)];
                let headers: Vec<_> = headers.iter().take(1 + usize::from(has_range)).map(String::as_str).collect();
                let mut connection = Connection::open(&cluster.node(node).url).await?;
                connection.request(method, &path, &headers).await?;
                let head = connection.head(SOON).await.with_context(|| format!("{method} at {node}, {words}"))?;
                let body = connection.body(head.header("content-length").context("a length")?.parse()?, SOON).await?;
                let said = String::from_utf8_lossy(&body);
                ensure!(head.status == status && said.contains(words), "{method} at {node}: {} {said}", head.status);
            }
        }
        // What the repository already holds needs no room.
        for way in [Way::Post, Way::Put, Way::Patch, Way::Chunks(250_000)] {
            owner.push_blob("team/app", &stored, way).await?;
        }
        Ok(())
    })
}

#[test]
fn indexes_are_nested_up_to_a_limit_unless_they_are_stored_or_restored() -> Result<()> {
    on_cluster(async |cluster| {
        let client = &each(cluster)[0];
        let repository = "fairness/nested";
        let mut digest = push_small(cluster, repository, "v1").await?.1.digest;
        for _ in 0..32 {
            digest = push_index_of(client, repository, "v1", &[(&digest, "")]).await?;
        }
        let entry = descriptor(OCI_INDEX, &client.manifest(repository, "v1").await?.body);
        let index = Bytes::from(json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [entry]}).to_string());
        let put = async |reference: &str| client.put_manifest(repository, reference, OCI_INDEX, index.clone()).await;
        is_error(&put("v2").await?, &[400], &["MANIFEST_INVALID"])?;
        put(&format!("{}?restore=true", sha256(&index))).await?.expect(&[201])?;
        client.manifest(repository, &sha256(&index)).await?.expect(&[200])?;
        put("v2").await?.expect(&[201])?;
        Ok(())
    })
}
