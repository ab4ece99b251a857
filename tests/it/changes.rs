//! What consensus adds: conditions, the past, several changes at once, and the feed of changes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Method, Reply};
use chaos_tests::cluster::{Options, binary};
use chaos_tests::image::{OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use futures::future::try_join_all;
use serde_json::{Value, json};
use tokio::io::AsyncBufReadExt as _;

use crate::fixture::{ZEROS, each, has, is_error, on_cluster, on_cluster_with, on_own_cluster, want};

const EXAMPLE: &str = "application/vnd.example";

/// Manifests that name nothing are the cheapest content.
fn manifest(name: &str) -> Bytes {
    json!({"schemaVersion": 2, "mediaType": EXAMPLE, "name": name}).to_string().into()
}

async fn put(
    client: &Client,
    repository: &str,
    reference: &str,
    name: &str,
    headers: &[(&str, &str)],
) -> Result<Reply> {
    let mut all = vec![("content-type", EXAMPLE)];
    all.extend(headers);
    Ok(client.send(Method::PUT, &format!("/v2/{repository}/manifests/{reference}"), &all, manifest(name)).await?)
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", sha256(&manifest(name)))
}

fn revision(reply: &Reply) -> Result<u64> {
    Ok(reply.header("flotilla-revision").context("no revision")?.parse()?)
}

#[test]
fn a_tag_changes_only_on_its_condition() -> Result<()> {
    on_cluster(async |cluster| {
        let repository = "changes/conditions";
        let clients = each(cluster);
        let absent = [("if-none-match", "*")];
        put(&clients[0], repository, "v", "one", &absent).await?.expect(&[201])?;
        for client in &clients {
            let refused = put(client, repository, "v", "two", &absent).await?;
            is_error(&refused, &[412], &["DENIED"])?;
            has(&refused, "etag", &quoted("one"))?;
            let refused = put(client, repository, "v", "two", &[("if-match", &quoted("two"))]).await?;
            is_error(&refused, &[412], &["DENIED"])?;
            is_error(
                &put(client, repository, "v", "two", &[("if-match", "W/\"x\"")]).await?,
                &[400],
                &["UNSUPPORTED"],
            )?;
            is_error(&put(client, repository, "none", "two", &[("if-match", "*")]).await?, &[412], &["DENIED"])?;
        }
        put(&clients[1], repository, "v", "two", &[("if-match", &quoted("one"))]).await?.expect(&[201])?;
        let path = format!("/v2/{repository}/manifests/v");
        let delete = async |condition: &str| {
            clients[2].send(Method::DELETE, &path, &[("if-match", condition)], Bytes::new()).await
        };
        is_error(&delete(&quoted("one")).await?, &[412], &["DENIED"])?;
        delete(&quoted("two")).await?.expect(&[202])?;
        is_error(&delete(&quoted("two")).await?, &[412], &["DENIED"])?;
        let digest = sha256(&manifest("three"));
        is_error(&put(&clients[0], repository, &digest, "three", &absent).await?, &[400], &["UNSUPPORTED"])?;
        Ok(())
    })
}

#[test]
fn the_past_of_a_tag_can_be_read_and_brought_back() -> Result<()> {
    on_cluster(async |cluster| {
        let repository = "changes/past";
        let clients = each(cluster);
        let first = revision(&put(&clients[0], repository, "v", "one", &[]).await?.expect(&[201])?)?;
        put(&clients[1], repository, "other", "one", &[]).await?.expect(&[201])?;
        let second = revision(&put(&clients[1], repository, "v", "two", &[]).await?.expect(&[201])?)?;
        let path = format!("/v2/{repository}/manifests/v");
        let gone = revision(&clients[2].delete(&path).await?.expect(&[202])?)?;
        for client in &clients {
            for (at, name) in [(first, "one"), (second - 1, "one"), (second, "two"), (gone - 1, "two")] {
                let then = client.get(&format!("{path}?revision={at}")).await?.expect(&[200])?;
                has(&then, "docker-content-digest", &sha256(&manifest(name)))?;
            }
            is_error(&client.get(&format!("{path}?revision={}", first - 1)).await?, &[404], &["MANIFEST_UNKNOWN"])?;
            is_error(&client.get(&format!("{path}?revision={gone}")).await?, &[404], &["MANIFEST_UNKNOWN"])?;
            is_error(&client.get(&format!("{path}?revision=99999999")).await?, &[400], &["UNSUPPORTED"])?;
            let history =
                client.get(&format!("/api/v1/repositories/{repository}/tags/v/history")).await?.expect(&[200])?;
            let versions = history.json()["history"].as_array().context("no list")?.clone();
            let told: Vec<_> = versions
                .iter()
                .map(|version| (version["revision"].as_u64(), version["digest"].as_str().map(str::to_owned)))
                .collect();
            let digest = |name: &str| Some(sha256(&manifest(name)));
            ensure!(
                told == [(Some(gone), None), (Some(second), digest("two")), (Some(first), digest("one"))],
                "{told:?}"
            );
        }
        let rollback = format!("/api/v1/repositories/{repository}/tags/v/rollback");
        let back = |to: u64| json!({"revision": to}).to_string();
        want(&clients[0], Method::POST, &rollback, &[], back(first), &[200]).await?;
        has(&clients[1].get(&path).await?.expect(&[200])?, "docker-content-digest", &sha256(&manifest("one")))?;
        want(&clients[0], Method::POST, &rollback, &[("if-match", &quoted("two"))], back(second), &[412]).await?;
        want(&clients[0], Method::POST, &rollback, &[], back(gone), &[404]).await?;
        want(&clients[0], Method::POST, &rollback, &[], "{}", &[400]).await?;
        Ok(())
    })
}

/// Rolls a tag back to a deleted manifest: with a wrong condition, while the tag is immutable, and at last with success.
async fn check_refused_rollbacks(client: &Client) -> Result<()> {
    let first = revision(&client.put_manifest("app", "v1", EXAMPLE, manifest("one")).await?)?;
    client.put_manifest("app", "v1", EXAMPLE, manifest("two")).await?.expect(&[201])?;
    let deleted = format!("/v2/app/manifests/{}", sha256(&manifest("one")));
    client.delete(&deleted).await?.expect(&[202])?;
    let path = "/api/v1/repositories/app/tags/v1/rollback";
    let body = json!({ "revision": first }).to_string();

    want(client, Method::POST, path, &[("if-match", &quoted("other"))], body.clone(), &[412]).await?;
    client.get(&deleted).await?.expect(&[404])?;
    client.apply("{kind: settings, immutable_tags: [{name: fixed, repositories: app, tags: v1}]}").await?;
    want(client, Method::POST, path, &[], body.clone(), &[403]).await?;
    client.get(&deleted).await?.expect(&[404])?;
    client.apply("{kind: settings}").await?;
    want(client, Method::POST, path, &[("if-match", &quoted("two"))], body, &[200]).await?;
    client.get(&deleted).await?.expect(&[200])?;
    Ok(())
}

#[test]
fn a_refused_rollback_leaves_a_deleted_image_deleted() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        check_refused_rollbacks(&cluster.client()).await
    })
}

#[test]
#[ignore = "slow"]
fn a_rollback_of_a_large_index_is_one_change_and_needs_room_in_the_quota() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let parts = Vec::from_iter((0..1200).map(|number| manifest(&number.to_string())));
        for some in parts.chunks(20) {
            let push = async |part: &Bytes| client.put_manifest("app", &sha256(part), EXAMPLE, part.clone()).await;
            try_join_all(some.iter().map(push)).await?;
        }
        let entries = Vec::from_iter(parts.iter().map(|part| descriptor(EXAMPLE, part)));
        let index = Bytes::from(json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries}).to_string());
        let pushed = revision(&client.put_manifest("app", "v1", OCI_INDEX, index.clone()).await?.expect(&[201])?)?;
        let path_of = |manifest: &Bytes| format!("/v2/app/manifests/{}", sha256(manifest));
        client.delete(&path_of(&index)).await?.expect(&[202])?;
        for some in parts.chunks(20) {
            try_join_all(some.iter().map(async |part| client.delete(&path_of(part)).await?.expect(&[202]))).await?;
        }

        let path = "/api/v1/repositories/app/tags/v1/rollback";
        let body = json!({ "revision": pushed }).to_string();
        client.apply("{kind: retention, quotas: [{repositories: app, limit: 100KiB}]}").await?;
        want(&client, Method::POST, path, &[], body.clone(), &[403]).await?;
        client.get(&path_of(&parts[0])).await?.expect(&[404])?;
        client.apply("{kind: retention}").await?;
        want(&client, Method::POST, path, &[], body, &[200]).await?;
        for manifest in [&index, &parts[0], &parts[1199]] {
            client.get(&path_of(manifest)).await?.expect(&[200])?;
        }
        Ok(())
    })
}

#[test]
fn a_transaction_changes_all_of_its_tags_or_none() -> Result<()> {
    on_cluster(async |cluster| {
        let one = "changes/swap-a";
        let two = "changes/swap-b";
        let clients = each(cluster);
        for (repository, tag, name) in [(one, "x", "one"), (two, "y", "two")] {
            put(&clients[0], repository, tag, name, &[]).await?.expect(&[201])?;
        }
        put(&clients[0], one, "keep", "two", &[]).await?.expect(&[201])?;
        put(&clients[0], two, "keep", "one", &[]).await?.expect(&[201])?;
        let first = sha256(&manifest("one"));
        let second = sha256(&manifest("two"));
        let change = async |number: usize, changes: Value, statuses: &[u16]| {
            let body = json!({"changes": changes}).to_string();
            want(&clients[number % 3], Method::POST, "/api/v1/transactions", &[], body, statuses).await
        };
        let swap = |to: [&String; 2]| {
            json!([
                {"repository": one, "tag": "x", "digest": to[0], "if_match": format!("\"{}\"", to[1])},
                {"repository": two, "tag": "y", "digest": to[1], "if_match": format!("\"{}\"", to[0])},
            ])
        };
        for round in 0..20 {
            let to = if round % 2 == 0 { [&second, &first] } else { [&first, &second] };
            let at = revision(&change(round, swap(to), &[200]).await?)?;
            for (repository, tag, digest) in [(one, "x", to[0]), (two, "y", to[1])] {
                let reply =
                    clients[(round + 1) % 3].get(&format!("/v2/{repository}/manifests/{tag}?revision={at}")).await?;
                has(&reply.expect(&[200])?, "docker-content-digest", digest)?;
            }
            is_error(&change(round + 1, swap(to), &[412]).await?, &[412], &["DENIED"])?;
        }
        let half = json!([{"repository": one, "tag": "x"}, {"repository": two, "tag": "y", "digest": ZEROS}]);
        let refused = change(0, half, &[404]).await?;
        ensure!(refused.text().contains("changes[1]"), "{}", refused.text());
        clients[1].head(&format!("/v2/{one}/manifests/x")).await?.expect(&[200])?;
        change(0, json!([]), &[400]).await?;
        change(0, json!([{"repository": one, "tag": "x", "tga": 1}]), &[400]).await?;
        Ok(())
    })
}

/// Reads the feed by polls, each at another node, until `count` events have come.
async fn poll(clients: &[Client], mut since: String, repository: &str, count: usize) -> Result<Vec<Value>> {
    let mut events = Vec::new();
    let mut turn = 0;
    // The changes are made meanwhile, and how long they take depends on the machine.
    let mut last_event = Instant::now();
    while events.len() < count {
        ensure!(
            last_event.elapsed() < Duration::from_secs(30),
            "nothing for 30 s after {} of {count} events",
            events.len()
        );
        turn += 1;
        let path = format!("/api/v1/watch?since={since}&repository={repository}&wait=2");
        // A node that was just killed does not answer: the next one goes on.
        let Ok(reply) = clients[turn % clients.len()].get(&path).await else { continue };
        if reply.status == 503 {
            continue;
        }
        let answer = reply.expect(&[200])?.json();
        since = answer["next"].as_str().context("no next")?.to_owned();
        for event in answer["events"].as_array().context("no events")? {
            events.push(event.clone());
            last_event = Instant::now();
        }
    }
    Ok(events)
}

#[test]
fn every_change_is_told_once_and_in_order_to_who_polls_and_to_who_streams() -> Result<()> {
    on_cluster(async |cluster| {
        let repository = "changes/watched";
        let clients = each(cluster);
        let since = revision(&put(&clients[0], repository, "start", "start", &[]).await?.expect(&[201])?)?;
        let streamed = tokio::spawn(stream(cluster.urls()[1].clone(), since, repository, 8));
        put(&clients[0], repository, "v", "one", &[]).await?.expect(&[201])?;
        put(&clients[1], "changes/other", "v", "one", &[]).await?.expect(&[201])?;
        put(&clients[1], repository, "v", "two", &[]).await?.expect(&[201])?;
        put(&clients[2], repository, "v", "two", &[]).await?.expect(&[201])?;
        put(&clients[0], repository, "w", "two", &[]).await?.expect(&[201])?;
        let path = format!("/v2/{repository}/manifests/{}", sha256(&manifest("two")));
        clients[0].delete(&path).await?.expect(&[202])?;
        let told = |events: &[Value]| -> Vec<String> {
            let name = |event: &Value| {
                format!("{} {}", event["event"].as_str().unwrap_or("?"), event["data"]["tag"].as_str().unwrap_or("-"))
            };
            events.iter().map(name).collect()
        };
        let wanted = [
            "manifest.put -",
            "tag.put v",
            "manifest.put -",
            "tag.put v",
            "tag.put w",
            "tag.delete v",
            "tag.delete w",
            "manifest.delete -",
        ];
        let polled = poll(&clients, since.to_string(), repository, wanted.len()).await?;
        ensure!(told(&polled) == wanted, "{:?}", told(&polled));
        ensure!(polled[3]["data"]["previous"] == sha256(&manifest("one")), "{}", polled[3]);
        ensure!(polled[3]["data"]["digest"] == sha256(&manifest("two")), "{}", polled[3]);
        ensure!(polled[5]["data"]["digest"].is_null(), "{}", polled[5]);
        // From the middle of a revision: its first event is not told again.
        let middle = polled[5]["id"].as_str().context("an id")?.to_owned();
        let rest = poll(&clients, middle, repository, 2).await?;
        ensure!(told(&rest) == wanted[6..], "{:?}", told(&rest));
        let streamed = tokio::time::timeout(Duration::from_secs(20), streamed).await???;
        ensure!(streamed == polled, "the stream tells something else: {streamed:?}");
        for bad in ["since=x", "since=1&repository=%5B", "since=1&wait=x"] {
            is_error(&clients[0].get(&format!("/api/v1/watch?{bad}")).await?, &[400], &["UNSUPPORTED"])?;
        }
        Ok(())
    })
}

/// The first `count` server-sent events, in the form of a poll's.
async fn stream(url: String, since: u64, repository: &'static str, count: usize) -> Result<Vec<Value>> {
    use futures::StreamExt as _;
    let http = chaos_tests::client::plain_http(Duration::from_secs(60));
    let reply = http.get(format!("{url}/api/v1/watch?since={since}&repository={repository}")).send().await?;
    ensure!(reply.headers()["content-type"] == "text/event-stream", "{:?}", reply.headers());
    let mut text = String::new();
    let mut chunks = reply.bytes_stream();
    let mut events = Vec::new();
    while events.len() < count {
        text.push_str(std::str::from_utf8(&chunks.next().await.context("the stream ended")??)?);
        while let Some((event, rest)) = text.split_once("\n\n") {
            let field = |name: &str| event.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
            if let (Some(id), Some(name), Some(data)) = (field("id:"), field("event:"), field("data:")) {
                events.push(json!({"id": id, "event": name, "data": serde_json::from_str::<Value>(data)?}));
            }
            text = rest.to_owned();
        }
    }
    Ok(events)
}

#[test]
fn flotilla_watch_ends_when_nobody_reads_its_output_any_more() -> Result<()> {
    on_cluster(async |cluster| {
        let repository = "changes/unread";
        let client = &each(cluster)[0];
        let since = revision(&put(client, repository, "v", "one", &[]).await?.expect(&[201])?)? - 1;
        let since = since.to_string();
        let arguments = ["watch", "--repository", repository, "--after", &since, "--url", &cluster.node(0).url];
        let mut watch = tokio::process::Command::new(binary()?)
            .args(arguments)
            .stdout(std::process::Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let mut output = tokio::io::BufReader::new(watch.stdout.take().context("its output")?);
        let mut line = String::new();
        output.read_line(&mut line).await?;
        ensure!(serde_json::from_str::<Value>(&line)?["data"]["repository"] == repository, "{line}");
        // As `head -1` does; nothing more happens in the repository.
        drop(output);
        let ended = tokio::time::timeout(Duration::from_secs(30), watch.wait()).await.context("it still runs")??;
        ensure!(ended.success(), "{ended}");
        Ok(())
    })
}

#[test]
fn a_watcher_goes_on_at_another_node_when_its_own_is_killed() -> Result<()> {
    on_own_cluster(async |cluster| {
        let clients = each(cluster);
        let since = revision(&put(&clients[0], "w/app", "start", "start", &[]).await?.expect(&[201])?)?;
        const CHANGES: usize = 300;
        let names: Vec<String> = (0..CHANGES).map(|number| format!("m{number}")).collect();
        let write = async {
            for (number, name) in names.iter().enumerate() {
                if number == CHANGES / 2 {
                    cluster.nodes()[2].kill();
                }
                put(&clients[number % 2], "w/app", "v", name, &[]).await?.expect(&[201])?;
            }
            Ok::<_, anyhow::Error>(())
        };
        let (written, events) = futures::join!(write, poll(&clients, since.to_string(), "w/*", 2 * CHANGES));
        written?;
        let moved: Vec<_> = events?
            .into_iter()
            .filter(|event| event["event"] == "tag.put")
            .map(|event| event["data"]["digest"].clone())
            .collect();
        let wanted: Vec<_> = names.iter().map(|name| Value::from(sha256(&manifest(name)))).collect();
        ensure!(moved == wanted, "{} changes of {}", moved.len(), wanted.len());
        Ok(())
    })
}

#[test]
fn settings_are_shared_and_tags_that_they_keep_do_not_move() -> Result<()> {
    on_own_cluster(async |cluster| {
        let clients = each(cluster);
        let document = r#"{"kind": "settings",
            "immutable_tags": [{"name": "releases", "repositories": "prod/**", "tags": "v*"}],
            "missing_content": [{"repositories": "mirror/**", "mode": "all"}]}"#;
        let revision = clients[1].apply(document).await?;
        for client in &clients {
            let shown = client.get("/api/v1/documents/settings/default").await?.expect(&[200])?;
            has(&shown, "etag", &format!("\"{revision}\""))?;
            ensure!(shown.text().trim_end() == document, "{}", shown.text());
        }
        put(&clients[0], "prod/a", "v1", "one", &[]).await?.expect(&[201])?;
        for client in &clients {
            put(client, "prod/a", "v1", "one", &[]).await?.expect(&[201])?;
            let refused = put(client, "prod/a", "v1", "two", &[]).await?;
            is_error(&refused, &[403], &["DENIED"])?;
            ensure!(refused.text().contains("releases"), "{}", refused.text());
            is_error(&client.delete("/v2/prod/a/manifests/v1").await?, &[403], &["DENIED"])?;
            put(client, "prod/a", "latest", "one", &[]).await?.expect(&[201])?;
        }
        let sparse = json!({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "layers": [],
            "config": {"mediaType": "a/b", "digest": ZEROS, "size": 3}});
        for (repository, status) in [("mirror/a", 201), ("own/a", 400)] {
            let path = format!("/v2/{repository}/manifests/v1");
            want(&clients[0], Method::PUT, &path, &[("content-type", OCI_MANIFEST)], sparse.to_string(), &[status])
                .await?;
        }
        Ok(())
    })
}

#[test]
fn a_watcher_is_told_what_it_cannot_have() -> Result<()> {
    on_cluster(async |cluster| {
        for client in each(cluster) {
            for odd in ["since=99999999", "since=99999999&wait=1", "since=x", "repository=", "repository=[", "wait=x"] {
                is_error(&client.get(&format!("/api/v1/watch?{odd}")).await?, &[400], &["UNSUPPORTED"])?;
            }
            let long = "a*".repeat(300);
            is_error(&client.get(&format!("/api/v1/watch?repository={long}")).await?, &[400], &["UNSUPPORTED"])?;
        }
        Ok(())
    })
}
