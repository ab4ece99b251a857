//! Hooks, with a receiver whose answers the test chooses. `receivers.rs` has real ones.

mod chats;
mod mistakes;
mod receivers;

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_web::dev::ServerHandle;
use actix_web::http::header::HeaderMap;
use actix_web::{App, HttpRequest, HttpResponse, HttpServer, web};
use anyhow::{Context, Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::Image;
use chaos_tests::wait::{until, until_ok};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::fixture::{RUNTIME, SOON, command, on_cluster_with, succeeds, want};
use crate::second_site::{catch_up, follow, on_sites};

const KEY: &str = "whsec_MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIzNDU2Nzg5MDE=";

/// The files in the hooks' directory of secrets.
const SECRETS: [(&str, &str); 2] = [("token", "Bearer hunter22\r\n"), ("key", KEY)];

/// The receiver only answers with this status to real events, and accepts test events.
const EVENTS_REFUSED: u16 = 409;

struct Received {
    at: Instant,
    headers: HeaderMap,
    body: Value,
}

/// For each path: the requests so far, and the status of the next response if it is not 200.
type Paths = Mutex<BTreeMap<String, (Vec<Received>, Option<u16>)>>;

struct Receiver {
    url: String,
    paths: Arc<Paths>,
    server: ServerHandle,
}

async fn receive(paths: web::Data<Paths>, request: HttpRequest, body: web::Bytes) -> HttpResponse {
    let mut paths = paths.lock();
    let (received, status) = paths.entry(request.path()[1..].to_owned()).or_default();
    let body = serde_json::from_slice(&body).unwrap_or_default();
    received.push(Received { at: Instant::now(), headers: request.headers().clone(), body });
    let is_test = request.headers().get("webhook-id").is_some_and(|id| id.as_bytes().starts_with(b"test_"));
    if is_test && *status == Some(EVENTS_REFUSED) {
        return HttpResponse::Ok().finish();
    }
    let mut response = HttpResponse::build(status.unwrap_or(200).try_into().expect("a status"));
    if *status == Some(429) {
        response.insert_header(("retry-after", "3"));
    }
    response.insert_header(("location", "/elsewhere")).body(format!("no way to {}\x1b[2K", request.path()))
}

impl Receiver {
    fn start() -> Result<Self> {
        let paths = Arc::<Paths>::default();
        let shared = web::Data::from(paths.clone());
        let app = move || App::new().app_data(shared.clone()).default_service(web::to(receive));
        let server = HttpServer::new(app).workers(1).disable_signals().bind("127.0.0.1:0")?;
        let url = format!("http://{}", server.addrs()[0]);
        let server = server.run();
        let receiver = Self { url, paths, server: server.handle() };
        RUNTIME.spawn(server);
        Ok(receiver)
    }

    fn hook(&self, name: &str, fields: &str) -> String {
        format!("{{kind: hook, name: {name}, url: '{}/{name}', {fields}}}\n---\n", self.url)
    }

    fn answer(&self, path: &str, status: u16) {
        self.paths.lock().entry(path.to_owned()).or_default().1 = Some(status);
    }

    /// Something about each request to a path.
    fn each<T>(&self, path: &str, pick: impl Fn(&Received) -> T) -> Vec<T> {
        self.paths.lock().get(path).map(|(received, _)| received.iter().map(pick).collect()).unwrap_or_default()
    }

    /// The type and subject of each CloudEvent at a path, without repetitions, once the last one is this.
    async fn events_up_to(&self, path: &str, last: &str) -> Result<Vec<String>> {
        let text = |value: &Value| value.as_str().unwrap_or_default().trim_start_matches("dev.flotilla.").to_owned();
        until(SOON, &format!("{last} arrives at {path}"), async || {
            let mut events =
                self.each(path, |one| format!("{} {}", text(&one.body["type"]), text(&one.body["subject"])));
            events.dedup();
            events.last().is_some_and(|event| event == last).then_some(events)
        })
        .await
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        drop(self.server.stop(false));
    }
}

/// Runs a test on nodes that have these files for hooks, besides [`SECRETS`].
fn with_secrets(nodes: usize, files: &[(&str, &str)], test: impl AsyncFnOnce(&Cluster) -> Result<()>) -> Result<()> {
    let folder = tempfile::tempdir()?;
    fs::create_dir(folder.path().join("hooks"))?;
    for (name, text) in SECRETS.iter().chain(files) {
        fs::write(folder.path().join("hooks").join(name), text)?;
    }
    let options = Options::with_args(["--secrets-dir", folder.path().to_str().context("a path")?]);
    on_cluster_with(Options { nodes, ..options }, test)
}

async fn push(client: &Client, repository: &str, tag: &str) -> Result<Image> {
    let image = Image::random(&mut rand::rng(), &[2_000]);
    client.push(repository, tag, &image, Way::Put).await?;
    Ok(image)
}

/// Points tags at an image in one revision.
async fn tag_all(client: &Client, repository: &str, image: &Image, tags: impl Iterator<Item = String>) -> Result<()> {
    let changes = Vec::from_iter(tags.map(|tag| json!({"repository": repository, "tag": tag, "digest": image.digest})));
    let body = json!({ "changes": changes }).to_string();
    want(client, Method::POST, "/api/v1/transactions", &[], body, &[200]).await.map(drop)
}

async fn status_shows(cluster: &Cluster, words: &str) -> Result<String> {
    until_ok(3 * SOON, &format!("the status shows {words}"), async || {
        let (_, said) = command(cluster, &["status"]).await?;
        ensure!(said.contains(words), "{said}");
        Ok(said)
    })
    .await
}

#[test]
fn a_follower_announces_copies_with_their_ids_and_not_what_it_first_finds() -> Result<()> {
    let receiver = Receiver::start()?;
    on_sites(async |source, follower| {
        let there = source.client();
        let here = follower.client();
        push(&there, "app", "old").await?;
        there.apply(&receiver.hook("source", "")).await?;
        here.apply(&[receiver.hook("copies", ""), receiver.hook("own", "copies: false")].concat()).await?;
        follow(follower, source, "").await?;
        catch_up(follower, &there).await?;
        push(&there, "app", "new").await?;
        for path in ["source", "copies"] {
            ensure!(receiver.events_up_to(path, "tag.put app:new").await?.len() == 1);
        }
        let first_id = |path| receiver.each(path, |one| one.body["id"].clone()).remove(0);
        ensure!(first_id("source") == first_id("copies"));

        succeeds(follower, &["follow", "take-over", "--yes"]).await?;
        push(&here, "app", "own").await?;
        ensure!(receiver.events_up_to("own", "tag.put app:own").await?.len() == 1);
        Ok(())
    })
}

#[test]
fn each_hook_gets_what_it_asks_for_from_its_creation_on() -> Result<()> {
    let receiver = Receiver::start()?;
    with_secrets(1, &[], async |cluster| {
        let client = cluster.client();
        let upstream = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        push(&upstream.client(), "base", "v1").await?;
        push(&client, "team/app", "before").await?;
        let silent = TcpListener::bind("127.0.0.1:0").await?;
        let documents = [
            format!("{{kind: hook, name: silent, url: 'http://{}'}}\n---\n", silent.local_addr()?),
            receiver.hook("usual", ""),
            receiver.hook("all", "signatures: true, cache: true, events: [tag.put]"),
            receiver.hook("flux", "format: harbor, repositories: ['team/**'], tags: ['v*'], authorization_file: token"),
            format!(
                "{{kind: settings, registry_names: ['reg.example:5000'], upstreams: [{{images: 'hub.example/**', \
                 repositories: 'hub/**', url: '{}'}}]}}",
                upstream.node(0).url
            ),
        ];
        client.apply(&documents.concat()).await?;

        let image = push(&client, "team/app", "v1").await?;
        let signature = format!("{}.sig", image.digest.replace(':', "-"));
        push(&client, "team/app", &signature).await?;
        client.manifest("hub/base", "v1").await?.expect(&[200])?;
        client.delete("/v2/team/app/manifests/v1").await?.expect(&[202])?;
        let block =
            |name| format!("{{kind: block, name: {name}, image: 'a:b', reason: CVE-1, digests: ['{}']}}", image.digest);
        client.apply(&format!("{}\n---\n{}", block("b"), block("a"))).await?;
        client.delete("/api/v1/documents/block/b").await?.expect(&[200])?;
        push(&client, "other", "v2").await?;
        push(&client, "team/app", "v3").await?;

        let ends = ["tag.put other:v2", "tag.put team/app:v3"];
        let usual = [
            "tag.put team/app:v1",
            "tag.delete team/app:v1",
            "block.put block/a",
            "block.put block/b",
            "block.delete block/b",
        ];
        let found = receiver.events_up_to("usual", ends[1]).await?;
        ensure!(found == [&usual[..], &ends].concat(), "{found:?}");
        let found = receiver.events_up_to("all", ends[1]).await?;
        ensure!(
            found == [&[usual[0], &format!("tag.put team/app:{signature}"), "tag.put hub/base:v1"][..], &ends].concat(),
            "{found:?}"
        );
        let urls = || receiver.each("flux", |one| one.body["event_data"]["resources"][0]["resource_url"].clone());
        until(SOON, "both pushes arrive", async || (urls().len() >= 2).then_some(())).await?;
        ensure!(urls() == ["reg.example:5000/team/app:v1", "reg.example:5000/team/app:v3"], "{:?}", urls());
        let headers = receiver.each("flux", |one| one.headers.clone()).remove(0);
        ensure!(headers.get("authorization").is_some_and(|value| value == "Bearer hunter22"), "{headers:?}");
        let own = client.get("/api/v1/cluster").await?.json()["cluster_id"].as_str().context("an id")?.replace('-', "");
        let id = headers.get("webhook-id").context("an id")?.to_str()?;
        ensure!(id.starts_with(&own) && !id.contains('.'), "{id}");
        Ok(())
    })
}

#[test]
fn later_documents_neither_drop_nor_add_events() -> Result<()> {
    let receiver = Receiver::start()?;
    with_secrets(1, &[], async |cluster| {
        let client = cluster.client();
        let silent = TcpListener::bind("127.0.0.1:0").await?;
        receiver.answer("down", 503);
        let slow = format!("{{kind: hook, name: slow, url: 'http://{}'}}", silent.local_addr()?);
        client
            .apply(&[receiver.hook("down", ""), receiver.hook("wider", "repositories: [other]"), slow].concat())
            .await?;
        push(&client, "hub/app", "v1").await?;
        push(&client, "app", "v1").await?;
        let slow = until(SOON, "the lag is shown", async || {
            let hooks = client.get("/api/v1/hooks").await.ok()?.json();
            Some(hooks["hooks"][1].clone()).filter(|slow| slow["lag_seconds"].as_u64() > Some(0))
        });
        ensure!(slow.await?["failure"].is_null(), "the lag is only shown after the timeout");

        let settings = "{kind: settings, upstreams: [{images: 'hub.example/**', repositories: 'hub/**'}]}";
        client.apply(&(receiver.hook("wider", "") + settings)).await?;
        receiver.answer("down", 200);
        push(&client, "app", "v2").await?;
        ensure!(receiver.events_up_to("wider", "tag.put app:v2").await?.len() == 1);
        let found = receiver.events_up_to("down", "tag.put app:v2").await?;
        ensure!(found == ["tag.put hub/app:v1", "tag.put app:v1", "tag.put app:v2"], "{found:?}");
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_refused_event_is_retried_and_reported_until_a_person_skips_it() -> Result<()> {
    let receiver = Receiver::start()?;
    with_secrets(3, &[("url", &format!("{}/secret-path\n", receiver.url))], async |cluster| {
        let client = cluster.client();
        for (path, status) in [("secret-path", 400), ("moved", 307), ("busy", 429)] {
            receiver.answer(path, status);
        }
        let hooks =
            [receiver.hook("moved", ""), receiver.hook("busy", ""), receiver.hook("lacking", "signing_key_file: none")];
        client
            .apply(&format!("{}{{kind: hook, name: chat, url_file: url, signing_key_file: key}}", hooks.concat()))
            .await?;
        for tag in ["v1", "v2"] {
            push(&client, "app", tag).await?;
        }
        let said = status_shows(cluster, "the hook chat cannot deliver").await?;
        ensure!(said.contains(r"400 Bad Request: no way to /***\u001b") && !said.contains("secret-path"), "{said}");
        ensure!(receiver.events_up_to("secret-path", "tag.put app:v1").await?.len() == 1);
        let mut signatures = receiver.each("secret-path", |one| one.headers.get("webhook-signature").cloned());
        signatures.dedup();
        ensure!(signatures.len() > 2, "the attempts are not signed anew: {signatures:?}");
        let times = receiver.each("busy", |one| one.at);
        ensure!(
            times.len() > 1 && times.windows(2).all(|pair| pair[1] - pair[0] >= Duration::from_secs(3)),
            "{times:?}"
        );
        ensure!(receiver.each("elsewhere", |_| ()).is_empty(), "a redirect was followed");

        let listed = succeeds(cluster, &["hook", "list"]).await?;
        ensure!(
            ["redirects are not followed", "hooks/none", "429"].iter().all(|words| listed.contains(words)),
            "{listed}"
        );
        for node in cluster.nodes() {
            ensure!(cluster.metric(node, "flotilla_hook_lag_seconds").await? >= 9.0);
            ensure!(cluster.client_of(node).get("/ui/hooks").await?.text().contains("400 Bad Request"));
        }
        let (done, said) = command(cluster, &["hook", "test", "moved"]).await?;
        ensure!(!done && said.contains("307"), "{said}");

        succeeds(cluster, &["hook", "skip", "chat"]).await?;
        receiver.events_up_to("secret-path", "tag.put app:v2").await?;
        receiver.answer("secret-path", 200);
        push(&client, "app", "v3").await?;
        ensure!(receiver.events_up_to("secret-path", "tag.put app:v3").await?.len() == 3);
        succeeds(cluster, &["hook", "skip", "moved", "--all"]).await?;
        receiver.answer("moved", 200);
        push(&client, "app", "v4").await?;
        let found = receiver.events_up_to("moved", "tag.put app:v4").await?;
        ensure!(!found.iter().any(|event| event.ends_with("v2") || event.ends_with("v3")), "{found:?}");
        succeeds(cluster, &["hook", "test", "moved"]).await?;
        let (done, said) = command(cluster, &["hook", "skip", "moved"]).await?;
        ensure!(!done && said.contains("none is skipped"), "{said}");
        Ok(())
    })
}

#[test]
fn forgotten_versions_of_a_block_are_a_gap_that_costs_no_other_event() -> Result<()> {
    let receiver = Receiver::start()?;
    with_secrets(1, &[], async |cluster| {
        let client = cluster.client();
        receiver.answer("blocks", 503);
        receiver.answer("tags", 503);
        let hooks =
            [receiver.hook("blocks", "events: [tag.put, block.put]"), receiver.hook("tags", "events: [tag.put]")];
        client.apply(&hooks.concat()).await?;
        push(&client, "app", "first").await?;
        for version in 0..=flotilla_raft::VERSIONS_MAX {
            client
                .apply(&format!(
                    "{{kind: block, name: b, image: 'other.example/app:v1', digests: [], reason: CVE-{version}}}"
                ))
                .await?;
        }
        push(&client, "app", "last").await?;
        receiver.answer("blocks", 200);
        let said = status_shows(cluster, "the hook blocks has missed the events").await?;
        ensure!(!said.contains("hook tags has missed"), "{said}");
        let events = receiver.events_up_to("blocks", "tag.put app:last").await?;
        ensure!(events[0] == "tag.put app:first", "{events:?}");
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn only_a_hook_that_has_missed_events_reports_a_gap() -> Result<()> {
    let receiver = Receiver::start()?;
    with_secrets(1, &[], async |cluster| {
        let client = cluster.client();
        receiver.answer("down", 503);
        let hooks = [receiver.hook("down", ""), receiver.hook("idle", "repositories: [other]")];
        let before = client.apply(&hooks.concat()).await?;
        let image = push(&client, "app", "first").await?;
        let many =
            async |round: usize| tag_all(&client, "app", &image, (0..10).map(|tag| format!("t{round}-{tag}"))).await;
        for round in 0..40 {
            many(round).await?;
        }
        // Besides these: the push, and the failure of `down`.
        let entries = client.apply("{kind: settings, history: 8s}").await? - before;
        ensure!(entries < 40 + 10, "{entries} log entries");

        let mut round = 40;
        until_ok(3 * SOON, "the gap is reported", async || {
            round += 1;
            many(round).await?;
            let hooks = client.get("/api/v1/hooks").await?.json();
            ensure!(hooks["hooks"][0]["gap"]["first"].as_u64() > Some(before), "{hooks}");
            Ok(())
        })
        .await?;
        cluster.node(0).kill();
        cluster.node(0).restart()?;
        cluster.wait_ready(SOON).await?;
        receiver.answer("down", 200);
        push(&client, "other", "last").await?;
        ensure!(receiver.events_up_to("idle", "tag.put other:last").await?.len() == 1);
        receiver.events_up_to("down", "tag.put other:last").await?;
        let said = status_shows(cluster, "the hook down has missed the events").await?;
        ensure!(!said.contains("hook idle"), "{said}");
        Ok(())
    })
}
