//! What holds for every request on the client port: who may send it, when it is answered, how it ends and what is recorded.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Node};
use chaos_tests::image::{OCI_MANIFEST, random_bytes, sha256};
use chaos_tests::raw::Connection;
use chaos_tests::wait::until_ok;
use serde_json::json;

use crate::fixture::{BODY_TIMEOUT, SOON, each, has, is_error, on_cluster, on_own_cluster, push_small, want};

const STALLED_CLIENTS: usize = 300;
/// More than a socket's buffers hold.
const LARGE_BYTES: usize = 16 << 20;

async fn push_large(client: &Client, repository: &str) -> Result<String> {
    let blob = random_bytes(&mut rand::rng(), LARGE_BYTES);
    client.push_blob(repository, &blob, Way::Put).await?;
    Ok(sha256(&blob))
}

/// Asks for a blob and reads no byte of it.
async fn stall(node: &Node, repository: &str, digest: &str) -> Result<Connection> {
    let mut connection = Connection::open(&node.url).await?;
    connection.request("GET", &format!("/v2/{repository}/blobs/{digest}"), &[]).await?;
    Ok(connection)
}

async fn in_flight(cluster: &Cluster, node: &Node) -> Result<f64> {
    cluster.metric(node, "flotilla_http_requests_in_flight").await
}

#[test]
#[ignore = "slow"]
fn clients_that_stop_reading_are_disconnected() -> Result<()> {
    on_cluster(async |cluster| {
        let node = cluster.node(0);
        let client = &each(cluster)[0];
        let digest = push_large(client, "guard/stalled").await?;
        let mut stalled = Vec::new();
        for _ in 0..STALLED_CLIENTS {
            stalled.push(stall(node, "guard/stalled", &digest).await?);
        }
        // A worker that waited for one of them would neither begin the others nor answer this.
        until_ok(SOON, "all downloads have begun", async || {
            let count = in_flight(cluster, node).await?;
            ensure!(count >= STALLED_CLIENTS as f64, "{count} in flight");
            Ok(())
        })
        .await?;
        until_ok(BODY_TIMEOUT * 3 + SOON, "they are gone", async || {
            let count = in_flight(cluster, node).await?;
            ensure!(count < STALLED_CLIENTS as f64 / 10.0, "{count} in flight");
            Ok(())
        })
        .await?;
        drop(stalled);
        client.pull_blob("guard/stalled", &digest).await?;
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn stalled_clients_do_not_delay_the_end_of_a_node() -> Result<()> {
    on_own_cluster(async |cluster| {
        let node = cluster.node(0);
        let client = &each(cluster)[0];
        let digest = push_large(client, "guard/stop").await?;
        let _download = stall(node, "guard/stop", &digest).await?;
        let location = client.open_upload("guard/stop").await?;
        let mut upload = Connection::open(&node.url).await?;
        upload.request("PATCH", &location, &["Content-Length: 1000"]).await?;
        until_ok(SOON, "both have begun", async || {
            ensure!(in_flight(cluster, node).await? >= 3.0);
            Ok(())
        })
        .await?;
        let began = Instant::now();
        node.stop().await?;
        // The limit is 20 seconds.
        ensure!(began.elapsed() < Duration::from_secs(12), "it took {:?}", began.elapsed());
        Ok(())
    })
}

#[test]
fn a_node_that_stops_lets_uploads_finish_that_are_between_two_requests() -> Result<()> {
    on_own_cluster(async |cluster| {
        let node = cluster.node(0);
        let client = &each(cluster)[0];
        let bytes = random_bytes(&mut rand::rng(), 100_000);
        let location = client.open_upload("guard/restart").await?;
        let location = client.patch(&location, None, bytes.clone()).await?.expect(&[202])?.location()?;
        let finished = async {
            until_ok(SOON, "it is stopping", async || client.get("/readyz").await?.expect(&[503]).map_err(Into::into))
                .await?;
            let refused = client.post("/v2/guard/restart/blobs/uploads/").await?;
            is_error(&refused, &[503], &["UNAVAILABLE"])?;
            ensure!(refused.header("retry-after").is_some(), "{:?}", refused.headers);
            client.close_upload(&location, &sha256(&bytes), Bytes::new()).await?.expect(&[201])?;
            Ok(())
        };
        let (stopped, finished) = futures::join!(node.stop(), finished);
        finished.and(stopped)
    })
}

#[test]
fn a_transaction_is_not_cut_off_by_the_end_of_a_node() -> Result<()> {
    on_own_cluster(async |cluster| {
        let (image, _) = push_small(cluster, "guard/transaction", "v1").await?;
        let node = cluster.node(0);
        let change = json!({"repository": "guard/transaction", "tag": "v2", "digest": image.digest});
        let body = json!({ "changes": [change] }).to_string();
        let mut connection = Connection::open(&node.url).await?;
        let length = format!("Content-Length: {}", body.len());
        connection.request("POST", "/api/v1/transactions", &[&length]).await?;
        connection.write(&body.as_bytes()[..10]).await?;
        until_ok(SOON, "it has begun", async || {
            ensure!(in_flight(cluster, node).await? >= 2.0);
            Ok(())
        })
        .await?;
        let client = &each(cluster)[0];
        let finished = async {
            until_ok(SOON, "it is stopping", async || client.get("/readyz").await?.expect(&[503]).map_err(Into::into))
                .await?;
            connection.write(&body.as_bytes()[10..]).await?;
            let answer = connection.head(SOON).await?;
            ensure!(answer.status == 200, "{answer:?}");
            Ok(())
        };
        let (stopped, finished) = futures::join!(node.stop(), finished);
        finished.and(stopped)
    })
}

/// Sets the soft limit of open files of a running node, which has more than 16 open.
fn limit_files(node: &Node, limit: &str) -> Result<()> {
    let pid = node.pid().context("it runs")?.to_string();
    let status = Command::new("prlimit").args(["--pid", &pid, &format!("--nofile={limit}")]).status()?;
    ensure!(status.success(), "prlimit: {status}");
    Ok(())
}

#[test]
fn too_many_open_files_are_no_damage() -> Result<()> {
    on_own_cluster(async |cluster| {
        let node = cluster.node(0);
        let client = &each(cluster)[0];
        let digest = push_large(client, "guard/files").await?;
        cluster.settled(&[node, cluster.node(1), cluster.node(2)], SOON).await?;
        let mut connection = Connection::open(&node.url).await?;
        connection.request("GET", "/healthz", &[]).await?;
        connection.head(SOON).await?;
        connection.body("alive\n".len(), SOON).await?;
        let passes = || node.log().matches("verified all files").count();
        let before = passes();
        limit_files(node, "16:")?;
        connection.request("POST", "/api/v1/scrub", &["Content-Length: 0"]).await?;
        let scrub = connection.head(SOON).await?;
        connection.body(scrub.header("content-length").context("a length")?.parse()?, SOON).await?;
        // The other nodes may not be within reach either.
        connection.request("GET", &format!("/v2/guard/files/blobs/{digest}"), &[]).await?;
        let busy = connection.head(SOON).await?;
        let scrubbed = until_ok(SOON, "the scrub has ended", async || {
            ensure!(passes() > before);
            Ok(())
        });
        let scrubbed = scrubbed.await;
        limit_files(node, "1024:")?;
        scrubbed?;
        ensure!([200, 503].contains(&busy.status), "{busy:?}");
        // The node could not accept the connections of the others for a while.
        let held = until_ok(SOON, "the node reports its blobs", async || {
            let status = cluster.status(cluster.node(1)).await?;
            status.member(&node.name).and_then(|member| member.blobs.clone()).context("its blobs")
        })
        .await?;
        ensure!(held.is_settled(), "{held:?}");
        ensure!(!node.log().contains("fetching another copy"), "{}", node.log_tail());
        client.pull_blob("guard/files", &digest).await?;
        Ok(())
    })
}

#[test]
fn web_pages_of_other_origins_change_nothing() -> Result<()> {
    on_cluster(async |cluster| {
        push_small(cluster, "guard/pages", "v1").await?;
        for client in each(cluster) {
            let host = client.urls()[0].trim_start_matches("http://").to_owned();
            let own = format!("http://{host}");
            for (method, path) in [
                (Method::POST, "/api/v1/gc/run"),
                (Method::POST, "/api/v1/scrub"),
                (Method::DELETE, "/v2/guard/pages/manifests/v1"),
                (Method::POST, "/v2/guard/pages/blobs/uploads/"),
            ] {
                for headers in [
                    ("sec-fetch-site", "cross-site"),
                    ("sec-fetch-site", "same-site"),
                    ("origin", "http://evil.example"),
                    ("origin", "null"),
                ] {
                    let refused = client.send(method.clone(), path, &[headers], Bytes::new()).await?;
                    is_error(&refused, &[403], &["DENIED"])?;
                }
                let rebound = [("origin", "http://evil.example"), ("host", "evil.example")];
                is_error(&client.send(method, path, &rebound, Bytes::new()).await?, &[403], &["DENIED"])?;
            }
            let page = [("origin", own.as_str()), ("sec-fetch-site", "same-origin")];
            want(&client, Method::POST, "/v2/guard/pages/blobs/uploads/", &page, "", &[202]).await?;
            want(&client, Method::GET, "/v2/", &[("sec-fetch-site", "cross-site")], "", &[200]).await?;
        }
        Ok(())
    })
}

#[test]
fn a_manifest_is_never_a_web_page() -> Result<()> {
    on_cluster(async |cluster| {
        let (image, _) = push_small(cluster, "guard/types", "v1").await?;
        for client in each(cluster) {
            // Without a mediaType, its Content-Type alone says what it is.
            let mut manifest: serde_json::Value = serde_json::from_slice(&image.manifest)?;
            manifest.as_object_mut().context("an object")?.remove("mediaType");
            let manifest = Bytes::from(manifest.to_string());
            for wrong in
                ["text/html", "Text/Plain; charset=utf-8", "image/svg+xml", "application/x-www-form-urlencoded"]
            {
                let refused = client.put_manifest("guard/types", "v2", wrong, manifest.clone()).await?;
                is_error(&refused, &[400], &["MANIFEST_INVALID"])?;
                ensure!(refused.text().contains(OCI_MANIFEST), "it does not name a right type: {}", refused.text());
            }
            client.put_manifest("guard/types", "v2", OCI_MANIFEST, manifest).await?.expect(&[201])?;
            for path in ["/v2/guard/types/manifests/v2", "/v2/", "/v2/guard/types/manifests/none", "/v2/nonsense"] {
                let reply = client.get(path).await?;
                has(&reply, "x-content-type-options", "nosniff")?;
                ensure!(
                    reply.header("content-security-policy").is_some_and(|policy| policy.contains("sandbox")),
                    "{path}"
                );
            }
        }
        Ok(())
    })
}

#[test]
fn probes_and_the_api_behave_as_every_other_route() -> Result<()> {
    on_cluster(async |cluster| {
        for client in each(cluster) {
            for path in ["/startupz", "/healthz", "/readyz", "/metrics", "/api/v1/cluster", "/api/v1/documents"] {
                let head = client.head(path).await?.expect(&[200])?;
                ensure!(head.body.is_empty() && head.header("x-request-id").is_some(), "{path}: {head:?}");
                let posted = client.send(Method::PATCH, path, &[], Bytes::new()).await?;
                is_error(&posted, &[405], &["UNSUPPORTED"])?;
                ensure!(posted.header("allow").is_some_and(|allow| allow.starts_with("GET, HEAD")), "{posted:?}");
            }
            is_error(&client.get("/nothing").await?, &[404], &["UNSUPPORTED"])?;
            let large = Bytes::from(vec![b' '; 2 << 20]);
            let json = [("content-type", "application/json")];
            for path in ["/api/v1/transactions", "/api/v1/repositories/a/tags/b/rollback"] {
                let refused = client.send(Method::POST, path, &json, large.clone()).await?;
                is_error(&refused, &[413], &["SIZE_INVALID"])?;
            }
        }
        Ok(())
    })
}

#[test]
fn requests_are_counted_by_route_and_never_by_repository() -> Result<()> {
    on_cluster(async |cluster| {
        push_small(cluster, "guard/counted", "v1").await?;
        let client = &each(cluster)[0];
        client.manifest("guard/counted", "v1").await?.expect(&[200])?;
        client.manifest("guard/counted", "none").await?.expect(&[404])?;
        let route = r#"route="/v2/{repository}/manifests/{reference}",method="GET""#;
        let page = until_ok(SOON, "they are counted", async || {
            let page = client.get("/metrics").await?.expect(&[200])?.text();
            for counted in [
                format!("flotilla_http_requests_total{{{route},status=\"2xx\"}}"),
                format!("flotilla_http_requests_total{{{route},status=\"4xx\"}}"),
                format!("flotilla_http_request_duration_seconds_bucket{{le=\"0.001\",{route}}}"),
                format!("flotilla_http_sent_bytes_total{{{route}}}"),
            ] {
                ensure!(page.contains(&counted), "{counted} is not in {page}");
            }
            Ok(page)
        })
        .await?;
        ensure!(!page.contains("guard/counted"), "a repository is a label");
        Ok(())
    })
}
