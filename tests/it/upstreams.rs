//! Images of other registries: another Flotilla, behind a proxy that counts and misbehaves.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use actix_web::dev::ServerHandle;
use actix_web::http::header::LastModified;
use actix_web::web::{self, Data};
use actix_web::{App, HttpRequest, HttpResponse, HttpServer};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Method, Reply, Way};
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::distribution::Distribution;
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use chaos_tests::wait::until_ok;
use chaos_tests::webhooks::{Hook, pod};
use chaos_tests::{pods, tools};
use futures::StreamExt as _;
use futures::future::try_join_all;
use parking_lot::Mutex;
use serde_json::json;

use crate::access::on_protected;
use crate::fixture::{RUNTIME, SOON, add, each, flotilla, has, is_error, on_own_cluster, push_small, want};
use crate::node_setup::{self, Containerd};

/// How the proxy answers.
#[derive(Clone, Debug, Default, PartialEq)]
enum Behaviour {
    #[default]
    Forwards,
    /// With this status, for every request.
    Refuses(u16),
    /// Breaks each body after so many bytes.
    Cuts(usize),
    /// Changes the last byte of each body.
    Lies,
    /// Sends a redirect to this address.
    Redirects(String),
    /// Waits between the pieces of a body.
    Slow,
    /// Names another digest in the header.
    Mislabels,
    /// Sends a body without an end.
    Endless,
    /// Does not answer.
    Silent,
    /// Does not know the list of referrers.
    IsOld,
    /// Says that it has had everything since this time.
    Dates(SystemTime),
}

/// A proxy before a registry.
struct Proxy {
    url: String,
    behaviour: Arc<Mutex<Behaviour>>,
    /// How many bytes of bodies it sent.
    sent: Arc<AtomicU64>,
    /// How many requests it got, by method and path.
    requests: Arc<Mutex<BTreeMap<String, u64>>>,
    handle: ServerHandle,
}

#[derive(Clone)]
struct Shared {
    target: String,
    http: reqwest::Client,
    behaviour: Arc<Mutex<Behaviour>>,
    sent: Arc<AtomicU64>,
    requests: Arc<Mutex<BTreeMap<String, u64>>>,
}

async fn forward(shared: Data<Shared>, request: HttpRequest) -> HttpResponse {
    *shared.requests.lock().entry(format!("{} {}", request.method(), request.path())).or_default() += 1;
    let behaviour = shared.behaviour.lock().clone();
    match &behaviour {
        Behaviour::Refuses(status) => {
            let status = (*status).try_into().expect("a status");
            let errors = json!({"errors": [{"code": "X", "message": "the reason of the upstream"}]});
            return HttpResponse::build(status).insert_header(("retry-after", "77")).json(errors);
        }
        Behaviour::Redirects(target) => {
            return HttpResponse::TemporaryRedirect().insert_header(("location", target.as_str())).finish();
        }
        Behaviour::Endless => {
            let pieces = futures::stream::repeat_with(|| Ok::<_, std::io::Error>(Bytes::from(vec![b' '; 64 << 10])));
            return HttpResponse::Ok().content_type(OCI_MANIFEST).streaming(pieces);
        }
        Behaviour::Silent => return futures::future::pending().await,
        Behaviour::IsOld if request.path().contains("/referrers/") => return HttpResponse::NotFound().finish(),
        _ => {}
    }
    let method = reqwest::Method::from_bytes(request.method().as_str().as_bytes()).expect("a method");
    let mut forwarded = shared.http.request(method, format!("{}{}", shared.target, request.path()));
    if let Some(range) = request.headers().get("range") {
        forwarded = forwarded.header("range", range.as_bytes());
    }
    let Ok(answer) = forwarded.send().await else { return HttpResponse::BadGateway().finish() };
    let mut response = HttpResponse::build(answer.status().as_u16().try_into().expect("a status"));
    for name in ["content-type", "docker-content-digest", "content-range"] {
        if let Some(value) = answer.headers().get(name) {
            response.insert_header((name, value.as_bytes()));
        }
    }
    if behaviour == Behaviour::Mislabels {
        response.insert_header(("docker-content-digest", sha256(b"something else")));
    }
    if let Behaviour::Dates(time) = behaviour {
        response.insert_header(LastModified(time.into()));
    }
    let length: u64 =
        answer.headers().get("content-length").and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or(0);
    let (sent, is_lie) = (shared.sent.clone(), behaviour == Behaviour::Lies);
    let (pause, mut left) = (
        behaviour == Behaviour::Slow,
        match behaviour {
            Behaviour::Cuts(bytes) => bytes,
            _ => usize::MAX,
        },
    );
    let mut came = 0;
    let body = answer.bytes_stream().then(move |piece| async move {
        if pause {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        piece
    });
    let body = body.map(move |piece| {
        let mut piece: Vec<u8> = piece.map_err(std::io::Error::other)?.into();
        came += piece.len() as u64;
        if is_lie && came == length {
            *piece.last_mut().expect("a byte") ^= 1;
        }
        if piece.len() > left {
            return Err(std::io::Error::other("cut"));
        }
        left -= piece.len();
        sent.fetch_add(piece.len() as u64, Ordering::Relaxed);
        Ok(Bytes::from(piece))
    });
    match request.method().as_str() {
        "HEAD" => response
            .no_chunking(length)
            .body(actix_web::body::SizedStream::new(length, futures::stream::empty::<std::io::Result<Bytes>>())),
        _ => response.body(actix_web::body::SizedStream::new(length, Box::pin(body))),
    }
}

impl Proxy {
    fn start(target: &str) -> Result<Self> {
        let shared = Shared {
            target: target.to_owned(),
            http: reqwest::Client::new(),
            behaviour: Arc::default(),
            sent: Arc::default(),
            requests: Arc::default(),
        };
        let Shared { behaviour, sent, requests, .. } = shared.clone();
        let app = move || App::new().app_data(Data::new(shared.clone())).default_service(web::to(forward));
        let server = HttpServer::new(app).workers(1).disable_signals().bind("127.0.0.1:0")?;
        let url = format!("http://{}", server.addrs()[0]);
        let server = server.run();
        let handle = server.handle();
        tokio::spawn(server);
        Ok(Self { url, behaviour, sent, requests, handle })
    }

    fn now(&self, behaviour: Behaviour) {
        *self.behaviour.lock() = behaviour;
    }

    fn asked(&self, request: &str) -> u64 {
        self.requests.lock().get(request).copied().unwrap_or_default()
    }
}

/// The settings with an upstream at this URL.
pub(crate) fn settings(url: &str, more: &str) -> String {
    format!(
        "kind: settings\n{more}upstreams:\n- {{images: hub.example/**, repositories: hub/**, url: '{url}', fresh_for: 1s}}\n"
    )
}

/// Runs a test with an upstream that has no other clients, and three nodes that fetch from it.
fn with_upstream(test: impl AsyncFnOnce(&Client, &Proxy, &Cluster) -> Result<()>) -> Result<()> {
    RUNTIME.block_on(async {
        let upstream = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        let cluster = Cluster::start(Options::default()).await?;
        let proxy = Proxy::start(&upstream.node(0).url)?;
        cluster.client().apply(&settings(&proxy.url, "")).await?;
        let result = test(&upstream.client(), &proxy, &cluster).await;
        proxy.handle.stop(false).await;
        upstream.judged(cluster.judged(result))
    })
}

pub(crate) async fn pull(client: &Client, repository: &str, image: &Image) -> Result<()> {
    let manifest = client.manifest(repository, &image.digest).await?.expect(&[200])?;
    ensure!(manifest.body == image.manifest, "another manifest");
    for blob in &image.blobs {
        let path = format!("/v2/{repository}/blobs/{}", sha256(blob));
        let pulled = client.get(&path).await?.expect(&[200])?;
        ensure!(pulled.body == *blob, "another blob");
    }
    Ok(())
}

#[test]
fn an_image_is_fetched_once_and_served_without_its_upstream() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let image = Image::random(&mut rand::rng(), &[3_000, 4_000_000]);
        origin.push("library/app", "v1", &image, Way::Put).await?;
        let pulls = (0..30).map(|number| {
            let client = each(cluster)[number % 3].clone();
            async move {
                let path = "/v2/library/app/manifests/v1?ns=hub.example";
                let manifest = client.get(path).await?.expect(&[200])?;
                has(&manifest, "docker-content-digest", &sha256(&manifest.body))?;
                Ok::<_, anyhow::Error>(client)
            }
        });
        let clients = try_join_all(pulls).await?;
        try_join_all(clients.iter().map(|client| pull(client, "hub/library/app", &image))).await?;
        let bytes = image.blobs.iter().map(|blob| blob.len() as u64).sum::<u64>() + image.manifest.len() as u64;
        let sent = proxy.sent.load(Ordering::Relaxed);
        println!("the upstream sent {sent} bytes for an image of {bytes} bytes and 30 clients");
        ensure!(sent == bytes, "it sent {sent} bytes instead of {bytes}");

        proxy.now(Behaviour::Refuses(500));
        for client in each(cluster) {
            until_ok(SOON, "the node has all of it", async || pull(&client, "hub/library/app", &image).await).await?;
        }
        until_ok(SOON, "the tag may be out of date", async || {
            let stale = cluster.client().manifest("hub/library/app", "v1").await?.expect(&[200])?;
            let warning = stale.header("warning").context("no warning")?;
            ensure!(warning.contains("hub.example answers 500"), "{warning}");
            Ok(())
        })
        .await?;

        // What another repository has is not downloaded again, but only if the upstream confirms it.
        proxy.now(Behaviour::Forwards);
        origin.push("library/copy", "v1", &image, Way::Put).await?;
        pull(&cluster.client(), "hub/library/copy", &image).await?;
        for blob in &image.blobs {
            let path = format!("/v2/library/copy/blobs/{}", sha256(blob));
            let asked = ["HEAD", "GET"].map(|method| proxy.asked(&format!("{method} {path}")));
            ensure!(asked == [1, 0], "{path}: {asked:?}");
        }
        let hidden = format!("/v2/hub/library/other/blobs/{}", sha256(&image.blobs[0]));
        cluster.client().get(&hidden).await?.expect(&[404])?;

        // A tag that moves there also moves here.
        let next = Image::random(&mut rand::rng(), &[2_000]);
        origin.push("library/app", "v1", &next, Way::Put).await?;
        until_ok(SOON, "the tag has moved", async || {
            let manifest = cluster.client().manifest("hub/library/app", "v1").await?.expect(&[200])?;
            ensure!(manifest.body == next.manifest, "not yet");
            Ok(())
        })
        .await?;

        // Nobody has pulled its layer. While the upstream is away, clients get the last version that is complete here.
        proxy.now(Behaviour::Refuses(500));
        until_ok(SOON, "the last complete version is served", async || {
            let stale = cluster.client().manifest("hub/library/app", "v1").await?.expect(&[200])?;
            stale.header("warning").context("no warning")?;
            ensure!(stale.body == image.manifest, "not yet");
            pull(&cluster.client(), "hub/library/app", &image).await
        })
        .await?;
        proxy.now(Behaviour::Forwards);

        // A tag that cannot be moved here does not move for some clients only.
        let fixed = "immutable_tags: [{name: fixed, repositories: 'hub/**', tags: '*'}]\n";
        cluster.client().apply(&settings(&proxy.url, fixed)).await?;
        let latest = Image::random(&mut rand::rng(), &[2_000]);
        origin.push("library/app", "v1", &latest, Way::Put).await?;
        until_ok(SOON, "the new version is refused", async || {
            let stale = cluster.client().manifest("hub/library/app", "v1").await?.expect(&[200])?;
            ensure!(stale.body == next.manifest, "another version");
            let warning = stale.header("warning").context("no warning")?;
            ensure!(warning.contains("immutable"), "{warning}");
            Ok(())
        })
        .await?;

        let refused = cluster.client().push("hub/library/app", "mine", &next, Way::Put).await;
        ensure!(
            refused.is_err_and(|error| error.to_string().contains("push to another repository")),
            "it was accepted"
        );
        Ok(())
    })
}

/// Otherwise, whoever may push here could replace the image of another registry on every machine.
#[test]
fn a_local_repository_never_stands_in_for_an_image_of_another_registry() -> Result<()> {
    on_own_cluster(async |cluster| {
        let (image, _) = push_small(cluster, "x/y", "v1").await?;
        let blob = sha256(&image.blobs[0]);
        let paths = ["manifests/v1", "tags/list", &format!("blobs/{blob}"), &format!("manifests/{}", image.digest)];
        let is_elsewhere = async |registry: &str| {
            for client in each(cluster) {
                for path in paths {
                    let path = format!("/v2/x/y/{path}?ns={registry}");
                    let refused = client.get(&path).await?;
                    is_error(&refused, &[404], &["NAME_UNKNOWN"])?;
                    ensure!(refused.text().contains("no upstream"), "{}", refused.text());
                    client.head(&path).await?.expect(&[404])?;
                }
            }
            Ok::<_, anyhow::Error>(())
        };
        let is_here = async |registry: &str| {
            for client in each(cluster) {
                for path in paths {
                    client.get(&format!("/v2/x/y/{path}?ns={registry}")).await?.expect(&[200])?;
                }
            }
            Ok::<_, anyhow::Error>(())
        };
        // `flotilla node-setup` lets containerd reach this registry under another name than images have.
        let own = ["localhost:5001", "registry.example.com:5000", "flotilla.flotilla.svc:5000", "127.0.0.1:5000", ""];
        for registry in own {
            is_here(registry).await?;
        }
        for registry in ["quay.io", "docker.io", "Quay.io", "https://quay.io"] {
            is_elsewhere(registry).await?;
        }
        let log = cluster.node(0).log();
        ensure!(log.matches("a machine uses this cluster as a mirror").count() == 2, "{log}");

        let settings = "kind: settings\nregistry_names: [reg.example]\n\
                        aliases: [{images: 'ghcr.io/**', repositories: 'x/**'}]\nupstreams:\n\
                        - {images: 'quay.io/team/**', repositories: 'quay/**', url: 'http://127.0.0.1:1'}\n\
                        - {images: 'old.example:5000/team/**', repositories: 'old/**', url: 'http://127.0.0.1:1'}\n";
        cluster.client().apply(settings).await?;
        for registry in ["reg.example", "reg.example:5000", "localhost:5001", "ghcr.io"] {
            is_here(registry).await?;
        }
        for registry in ["quay.io", "old.example:5000", "registry.example.com:5000"] {
            is_elsewhere(registry).await?;
        }
        Ok(())
    })
}

#[test]
fn an_index_is_kept_without_the_platforms_that_nobody_asks_for() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let images = [(); 2].map(|()| Image::random(&mut rand::rng(), &[20_000]));
        for image in &images {
            origin.push("multi", "some", image, Way::Put).await?;
        }
        let children: Vec<_> = images.iter().map(|image| descriptor(OCI_MANIFEST, &image.manifest)).collect();
        let index = Bytes::from(json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": children}).to_string());
        origin.put_manifest("multi", "all", OCI_INDEX, index.clone()).await?.expect(&[201])?;
        let client = cluster.client();
        let pulled = client.manifest("hub/multi", "all").await?.expect(&[200])?;
        ensure!(pulled.body == index, "another index");
        pull(&client, "hub/multi", &images[0]).await?;
        ensure!(proxy.asked(&format!("GET /v2/multi/manifests/{}", images[1].digest)) == 0, "it fetched both");
        // Signatures come with the image.
        let mut signature: serde_json::Value = serde_json::from_slice(&images[0].manifest)?;
        signature["subject"] = descriptor(OCI_INDEX, &index);
        let signature = Bytes::from(signature.to_string());
        let digest = sha256(&signature);
        origin.put_manifest("multi", &digest, OCI_MANIFEST, signature).await?.expect(&[201])?;
        let referrers = client.get(&format!("/v2/hub/multi/referrers/{}", sha256(&index))).await?.expect(&[200])?;
        ensure!(referrers.text().contains(&digest), "{}", referrers.text());
        // Registries without such a list have a tag instead.
        proxy.now(Behaviour::IsOld);
        let note = Bytes::from(
            json!({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "artifactType": "example/note",
            "config": descriptor("application/vnd.oci.image.config.v1+json", &images[0].blobs[0]), "layers": [],
            "subject": descriptor(OCI_MANIFEST, &images[0].manifest)})
            .to_string(),
        );
        let digest = sha256(&note);
        let notes = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [descriptor(OCI_MANIFEST, &note)]});
        origin.put_manifest("multi", &digest, OCI_MANIFEST, note).await?.expect(&[201])?;
        let tag = images[0].digest.replace(':', "-");
        origin.put_manifest("multi", &tag, OCI_INDEX, notes.to_string().into()).await?.expect(&[201])?;
        let referrers = client.get(&format!("/v2/hub/multi/referrers/{}", images[0].digest)).await?.expect(&[200])?;
        ensure!(referrers.text().contains(&digest), "{}", referrers.text());
        let mut metrics = String::new();
        for client in each(cluster) {
            metrics += &client.get("/metrics").await?.expect(&[200])?.text();
        }
        ensure!(metrics.contains("flotilla_upstream_requests_total{upstream=\"hub.example\""), "{metrics}");
        let page = client.get("/ui/repositories/hub/multi?image=all").await?.expect(&[200])?;
        ensure!(page.text().contains(&images[1].digest[..19]), "{}", page.text());
        Ok(())
    })
}

#[test]
fn a_misbehaving_upstream_leaves_nothing_wrong() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let image = Image::random(&mut rand::rng(), &[3_000_000]);
        origin.push("app", "v1", &image, Way::Put).await?;
        let (client, blob) = (cluster.client(), format!("/v2/hub/app/blobs/{}", sha256(&image.blobs[1])));
        for (status, expected, code, said) in [
            (401, 403, "DENIED", "hub.example"),
            (403, 403, "DENIED", "refuses access"),
            (404, 404, "MANIFEST_UNKNOWN", "no such image"),
            (429, 429, "TOOMANYREQUESTS", "limits requests: the reason of the upstream"),
            (500, 503, "UNAVAILABLE", "answers 500"),
        ] {
            proxy.now(Behaviour::Refuses(status));
            let refused = client.manifest("hub/app", "v1").await?;
            is_error(&refused, &[expected], &[code])?;
            ensure!(refused.text().contains(said), "{}", refused.text());
            if status == 429 {
                has(&refused, "retry-after", "77")?;
            }
        }
        proxy.now(Behaviour::Redirects("http://127.0.0.2/secret".into()));
        let refused = client.manifest("hub/app", "v1").await?;
        is_error(&refused, &[503], &["UNAVAILABLE"])?;
        ensure!(refused.text().contains("private address 127.0.0.2"), "{}", refused.text());
        proxy.now(Behaviour::Lies);
        is_error(&client.manifest("hub/app", "v1").await?, &[502], &["UNAVAILABLE"])?;
        let before = proxy.sent.load(Ordering::Relaxed);
        for client in each(cluster) {
            let wrong = client.get(&blob).await;
            let is_refused = wrong.as_ref().is_ok_and(|refused| refused.status == 502);
            ensure!(is_refused || wrong.is_err(), "a wrong blob was completed: {wrong:?}");
        }
        let downloads = (proxy.sent.load(Ordering::Relaxed) - before) / 3_000_000;
        ensure!(downloads <= 3, "three clients caused {downloads} downloads");

        for (behaviour, status, said) in [
            (Behaviour::Mislabels, 502, "does not match its digest"),
            (Behaviour::Endless, 502, "cannot be read"),
            (Behaviour::Silent, 503, "no response in time"),
        ] {
            proxy.now(behaviour);
            let patient = client.clone().with_timeout(Duration::from_secs(60));
            let refused = patient.manifest("hub/app", "v1").await?;
            is_error(&refused, &[status], &["UNAVAILABLE"])?;
            ensure!(refused.text().contains(said), "{}", refused.text());
        }

        // A page is no manifest.
        proxy.now(Behaviour::Redirects(format!("{}/metrics", cluster.node(0).url)));
        is_error(&client.manifest("hub/app", "v1").await?, &[503], &["UNAVAILABLE"])?;

        // Each attempt continues where the last one ended.
        proxy.now(Behaviour::Cuts(1_000_000));
        proxy.sent.store(0, Ordering::Relaxed);
        let pulled = client.get(&blob).await?.expect(&[200])?;
        ensure!(pulled.body == image.blobs[1], "another blob");
        let sent = proxy.sent.load(Ordering::Relaxed);
        ensure!(sent == pulled.body.len() as u64, "it sent {sent} bytes");
        proxy.now(Behaviour::Forwards);
        client.manifest("hub/app", "v1").await?.expect(&[200])?;
        pull(&client, "hub/app", &image).await?;
        // Whoever has a copy does not wait long.
        proxy.now(Behaviour::Silent);
        until_ok(SOON, "the tag is compared again", async || {
            let stale = client.manifest("hub/app", "v1").await?.expect(&[200])?;
            let warning = stale.header("warning").context("no warning")?;
            ensure!(warning.contains("does not answer in time"), "{warning}");
            Ok(())
        })
        .await
    })
}

#[test]
fn a_pull_continues_when_the_node_that_fetches_dies() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let image = Image::random(&mut rand::rng(), &[80_000_000]);
        origin.push("large", "v1", &image, Way::Put).await?;
        // Otherwise the blob would not be kept for nodes that ask later.
        cluster.client().manifest("hub/large", "v1").await?.expect(&[200])?;
        proxy.now(Behaviour::Slow);
        let path = format!("/v2/hub/large/blobs/{}", sha256(&image.blobs[1]));
        // Only the first node in the order of placement asks the upstream. Clients of the others must not notice its end.
        let mut pulls: Vec<_> = each(cluster)
            .into_iter()
            .map(|client| {
                let path = path.clone();
                tokio::spawn(async move { client.send(Method::GET, &path, &[], Bytes::new()).await })
            })
            .collect();
        until_ok(SOON, "a part has arrived", async || {
            ensure!(proxy.sent.load(Ordering::Relaxed) > 60_000_000, "not yet");
            Ok(())
        })
        .await?;
        let fetches = |log: String| log.contains("fetching a blob from its upstream");
        let first = cluster.nodes().iter().position(|node| fetches(node.log())).context("nobody fetches it")?;
        cluster.node(first).kill();
        drop(pulls.remove(first));
        for pull in pulls {
            let pulled = pull.await??.expect(&[200])?;
            ensure!(pulled.body == image.blobs[1], "another blob");
        }
        let (sent, size) = (proxy.sent.load(Ordering::Relaxed), image.blobs[1].len() as u64);
        println!("the upstream sent {sent} bytes for a blob of {size} bytes, although the first node was killed");
        // What only the first node had is lost. From the beginning, it would be over 140 MB.
        ensure!(sent < size * 3 / 2, "it sent {sent} bytes");
        Ok(())
    })
}

#[test]
fn a_blob_is_kept_although_the_node_that_fetches_it_is_stopped() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let image = Image::random(&mut rand::rng(), &[20_000_000]);
        origin.push("app", "v1", &image, Way::Put).await?;
        cluster.client().manifest("hub/app", "v1").await?.expect(&[200])?;
        proxy.now(Behaviour::Slow);
        let path = format!("/v2/hub/app/blobs/{}", sha256(&image.blobs[1]));
        let clients = each(cluster);
        let pulls = try_join_all(clients.iter().map(|client| client.get(&path)));
        let stopped = async {
            until_ok(SOON, "a part has arrived", async || {
                ensure!(proxy.sent.load(Ordering::Relaxed) > 5_000_000, "not yet");
                Ok(())
            })
            .await?;
            let fetches = |log: String| log.contains("fetching a blob from its upstream");
            let first = cluster.nodes().iter().position(|node| fetches(node.log())).context("nobody fetches it")?;
            cluster.node(first).stop().await?;
            Ok::<_, anyhow::Error>(first)
        };
        let (pulls, first) = futures::join!(pulls, stopped);
        for pulled in pulls? {
            ensure!(pulled.expect(&[200])?.body == image.blobs[1], "another blob");
        }
        proxy.now(Behaviour::Refuses(500));
        let other = &clients[(first? + 1) % clients.len()];
        until_ok(SOON, "the blob is stored", async || {
            other.get(&path).await?.expect(&[200])?;
            Ok(())
        })
        .await
    })
}

#[test]
fn a_layer_that_several_images_share_is_fetched_once() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let image = Image::random(&mut rand::rng(), &[20_000_000]);
        let (names, digest) = (["one", "two", "three"], sha256(&image.blobs[1]));
        for name in names {
            origin.push(name, "v1", &image, Way::Put).await?;
            cluster.client().manifest(&format!("hub/{name}"), "v1").await?.expect(&[200])?;
        }
        proxy.now(Behaviour::Slow);
        let pull = async |client: &Client, name: &str| {
            let pulled = client.get(&format!("/v2/hub/{name}/blobs/{digest}")).await?.expect(&[200])?;
            ensure!(pulled.body == image.blobs[1], "another blob");
            Ok(())
        };
        let clients = each(cluster);
        let others = async {
            until_ok(SOON, "a part has arrived", async || {
                ensure!(proxy.sent.load(Ordering::Relaxed) > 1_000_000, "not yet");
                Ok(())
            })
            .await?;
            futures::try_join!(pull(&clients[1], names[1]), pull(&clients[2], names[2])).map(drop)
        };
        futures::try_join!(pull(&clients[0], names[0]), others)?;
        let asked = names.map(|name| proxy.asked(&format!("GET /v2/{name}/blobs/{digest}")));
        ensure!(asked == [1, 0, 0], "the upstream was asked {asked:?} times");
        Ok(())
    })
}

#[test]
fn images_that_were_pulled_longest_ago_make_room_for_others() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let quota = "---\nkind: retention\nquotas: [{repositories: 'hub/**', limit: 10MB}]\n";
        let fixed = "immutable_tags: [{name: fixed, repositories: hub/app, tags: v0}]\n";
        let client = cluster.client();
        // What somebody pushed before the repository belonged to an upstream is not deleted.
        client.apply("kind: settings\n").await?;
        let own = client.push("hub/own", "v1", &Image::random(&mut rand::rng(), &[100_000]), Way::Put).await?;
        client.apply(&(settings(&proxy.url, fixed) + quota)).await?;
        let images: Vec<_> = (0..8).map(|_| Image::random(&mut rand::rng(), &[2_000, 3_000_000])).collect();
        let has = async |number: usize| {
            let list = client.get("/v2/hub/app/tags/list?stored=true").await?.expect(&[200])?;
            Ok::<_, anyhow::Error>(list.text().contains(&format!("\"v{number}\"")))
        };
        for (number, image) in images.iter().enumerate() {
            origin.push("app", &format!("v{number}"), image, Way::Put).await?;
            client.manifest("hub/app", &format!("v{number}")).await?.expect(&[200])?;
            pull(&client, "hub/app", image).await?;
            until_ok(SOON, "the image is kept", async || {
                let sizes = client.get("/api/v1/repositories").await?.expect(&[200])?.json();
                let bytes = sizes["repositories"][0]["bytes"].as_u64().context("a size")?;
                ensure!(bytes <= 10_000_000, "{bytes} bytes");
                ensure!(bytes >= 3_000_000 * (number as u64 + 1).min(3), "only {bytes} bytes");
                Ok(())
            })
            .await?;
        }
        ensure!(has(7).await? && has(6).await? && has(0).await?, "the newest or the immutable one is gone");
        ensure!(!has(1).await? && !has(4).await?, "nothing made room");
        client.verify(&own).await?;
        // Nothing makes room for an image that only claims to be large.
        let claims = json!({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": descriptor("x/y", b"{}"),
            "layers": [{"mediaType": "x/y", "digest": sha256(b"small"), "size": 9_900_000}]});
        origin.push_blob("app", &Bytes::from_static(b"{}"), Way::Put).await?.expect(&[201])?;
        origin.push_blob("app", &Bytes::from_static(b"small"), Way::Put).await?.expect(&[201])?;
        origin.put_manifest("app", "claims", OCI_MANIFEST, claims.to_string().into()).await?.expect(&[201])?;
        client.manifest("hub/app", "claims").await?.expect(&[200])?;
        ensure!(has(7).await? && has(6).await?, "an image made room for nothing");
        // What is larger than the quota is passed on, and so are blobs that no image here needs.
        let large = Image::random(&mut rand::rng(), &[4_000_000; 3]);
        origin.push("app", "large", &large, Way::Put).await?;
        client.manifest("hub/app", "large").await?.expect(&[200])?;
        pull(&client, "hub/app", &large).await?;
        for _ in 0..4 {
            let image = Image::random(&mut rand::rng(), &[3_000_000]);
            origin.push("app", "blob", &image, Way::Put).await?;
            let path = format!("/v2/hub/app/blobs/{}", sha256(&image.blobs[1]));
            has_length(&client.head(&path).await?.expect(&[200])?, 3_000_000)?;
            ensure!(client.get(&path).await?.expect(&[200])?.body == image.blobs[1]);
        }
        ensure!(has(7).await? && has(6).await?, "an image made room in vain");
        // Whatever is gone can be pulled again.
        pull(&client, "hub/app", &images[1]).await?;
        // Nothing is left on the disks.
        until_ok(SOON, "the files are deleted", async || {
            for node in cluster.nodes() {
                let file = node.blob_file(&sha256(&images[4].blobs[2]));
                ensure!(!file.exists(), "{}", file.display());
            }
            Ok(())
        })
        .await
    })
}

fn has_length(reply: &Reply, bytes: u64) -> Result<()> {
    has(reply, "content-length", &bytes.to_string())
}

/// A narrow quota makes room below itself, and an immutable tag keeps the image of each platform.
#[test]
fn only_images_below_the_quota_that_is_reached_make_room() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let quotas = "---\nkind: retention\nquotas:\n- {repositories: 'hub/**', limit: 10MB}\n- {repositories: 'hub/small/**', limit: 4MB}\n";
        let fixed = "immutable_tags: [{name: fixed, repositories: 'hub/**', tags: 'pin*'}]\n";
        let client = cluster.client();
        client.apply(&(settings(&proxy.url, fixed) + quotas)).await?;
        let pulled = async |repository: &str, tag: &str| {
            let image = Image::random(&mut rand::rng(), &[1_500_000]);
            origin.push(repository, tag, &image, Way::Put).await?;
            let repository = format!("hub/{repository}");
            client.manifest(&repository, tag).await?.expect(&[200])?;
            pull(&client, &repository, &image).await?;
            until_ok(SOON, "the image is kept", async || {
                let tags = client.get(&format!("/v2/{repository}/tags/list?stored=true")).await?.expect(&[200])?;
                ensure!(tags.text().contains(&format!("\"{tag}\"")), "{}", tags.text());
                Ok(())
            })
            .await?;
            Ok::<_, anyhow::Error>(image)
        };
        // A tag that somebody set keeps its image. That is only possible while the settings do not have the upstream.
        let chosen = pulled("small/app", "chosen").await?;
        let change = json!({"changes": [{"repository": "hub/small/app", "tag": "mine", "digest": chosen.digest}]});
        let set = async |status| {
            want(&client, Method::POST, "/api/v1/transactions", &[], change.to_string(), &[status]).await
        };
        is_error(&set(403).await?, &[403], &["DENIED"])?;
        client.apply("kind: settings\n").await?;
        until_ok(SOON, "the settings are in force", async || set(200).await).await?;
        client.apply(&settings(&proxy.url, fixed)).await?;

        let platform = pulled("wide/pinned", "v1").await?;
        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX,
            "manifests": [descriptor(OCI_MANIFEST, &platform.manifest)]});
        origin.put_manifest("wide/pinned", "pin1", OCI_INDEX, index.to_string().into()).await?.expect(&[201])?;
        client.manifest("hub/wide/pinned", "pin1").await?.expect(&[200])?;
        for number in 0..3 {
            pulled("wide/app", &format!("v{number}")).await?;
        }
        for number in 0..5 {
            pulled("small/app", &format!("v{number}")).await?;
        }
        let tags = client.get("/v2/hub/wide/app/tags/list?stored=true").await?.expect(&[200])?.json();
        ensure!(tags["tags"].as_array().is_some_and(|tags| tags.len() == 3), "{tags}");
        for number in 3..9 {
            pulled("wide/app", &format!("v{number}")).await?;
        }
        proxy.now(Behaviour::Refuses(500));
        client.manifest("hub/wide/pinned", "pin1").await?.expect(&[200])?;
        client.manifest("hub/small/app", "mine").await?.expect(&[200])?;
        pull(&client, "hub/small/app", &chosen).await?;
        pull(&client, "hub/wide/pinned", &platform).await
    })
}

#[test]
fn images_are_held_back_until_their_upstream_has_had_them_for_long_enough() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let document = settings(&proxy.url, "").replace("fresh_for: 1s", "fresh_for: 1s, min_age: 3d");
        let client = cluster.client();
        client.apply(&document).await?;
        let images = [(); 3].map(|()| Image::random(&mut rand::rng(), &[20_000]));
        let day = Duration::from_secs(24 * 60 * 60);
        let aged = |days: u32| Behaviour::Dates(SystemTime::now() - day * days);
        origin.push("app", "v1", &images[0], Way::Put).await?;
        proxy.now(aged(4));
        ensure!(client.manifest("hub/app", "v1").await?.expect(&[200])?.body == images[0].manifest);
        pull(&client, "hub/app", &images[0]).await?;

        // A tag that has moved to a new image stays where it was.
        proxy.now(aged(2));
        origin.push("app", "v1", &images[1], Way::Put).await?;
        until_ok(SOON, "the new image is known", async || {
            let held = client.manifest("hub/app", "v1").await?.expect(&[200])?;
            ensure!(held.body == images[0].manifest, "it is served");
            let warning = held.header("warning").context("no warning")?;
            ensure!(
                warning.contains("has only been at hub.example for 2d") && warning.contains("min_age is 3d"),
                "{warning}"
            );
            Ok(())
        })
        .await?;
        let refused = client.manifest("hub/app", &images[1].digest).await?;
        is_error(&refused, &[403], &["DENIED"])?;
        origin.push("app", "v2", &images[1], Way::Put).await?;
        is_error(&client.manifest("hub/app", "v2").await?, &[403], &["DENIED"])?;

        // Without a date from the registry, that of the image counts; without any, it is refused.
        proxy.now(Behaviour::Forwards);
        is_error(&client.manifest("hub/app", &images[1].digest).await?, &[403], &["DENIED"])?;
        origin.push("app", "v3", &images[2], Way::Put).await?;
        let unknown = client.manifest("hub/app", "v3").await?;
        is_error(&unknown, &[403], &["DENIED"])?;
        ensure!(unknown.text().contains("cannot find out how long"), "{}", unknown.text());
        let config = Bytes::from(
            json!({"created": "2020-01-02T03:04:05.678+02:00", "rootfs": {"diff_ids": ["one"]}}).to_string(),
        );
        let dated = Image::of(config, vec![images[2].blobs[1].clone()]);
        origin.push("app", "v4", &dated, Way::Put).await?;
        client.manifest("hub/app", "v4").await?.expect(&[200])?;
        // An index also lists how an image was built, which has no date.
        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [
            descriptor(OCI_MANIFEST, &images[2].manifest), descriptor(OCI_MANIFEST, &dated.manifest)]});
        origin.put_manifest("app", "v5", OCI_INDEX, index.to_string().into()).await?.expect(&[201])?;
        client.manifest("hub/app", "v5").await?.expect(&[200])?;
        Ok(())
    })
}

#[test]
fn policies_know_images_that_nobody_has_pulled() -> Result<()> {
    RUNTIME.block_on(async {
        let upstream = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        let cluster = Cluster::start(Options { webhooks: true, ..Options::default() }).await?;
        let test = async {
            let policy = "---\nkind: policy\nname: known\nmode: enforce\ndefault: approve\nrules:\n\
                          - {name: known, images: ['hub.example/**'], verb: {require: {exists: true}}}\n";
            cluster.client().apply(&(settings(&upstream.node(0).url, "") + policy)).await?;
            let image = Image::random(&mut rand::rng(), &[20_000]);
            upstream.client().push("app", "v1", &image, Way::Put).await?;
            let api_server = cluster.api_server()?;
            let text = "hub.example/app:v1";
            let pinned = api_server.call(Hook::Mutate, &pod("prod", &[text])).await?;
            let value = json!(format!("{text}@{}", image.digest));
            ensure!(pinned.patch.as_ref().is_some_and(|patch| patch[0]["value"] == value), "{:?}", pinned.patch);
            let allowed = api_server.call(Hook::Validate, &pod("prod", &[text])).await?;
            ensure!(allowed.allowed, "{}", allowed.message);
            let denied = api_server.call(Hook::Validate, &pod("prod", &["hub.example/app:none"])).await?;
            ensure!(!denied.allowed, "an image that the upstream does not have");
            Ok(())
        };
        let result = test.await;
        upstream.judged(cluster.judged(result))
    })
}

/// Starts a containerd that pulls images of `hub.example` from the cluster.
async fn mirrored(cluster: &Cluster, programs: [PathBuf; 2], folder: &Path) -> Result<Containerd> {
    let root = folder.join("machine");
    let mut arguments = vec!["node-setup", "--root", root.to_str().context("a path")?, "--registry", "hub.example"];
    let urls = cluster.urls();
    arguments.extend(urls.iter().flat_map(|url| ["--mirror", url]));
    let (done, said) = flotilla(&arguments).await?;
    ensure!(done, "{said}");
    Containerd::start(programs, folder, &root.join("etc/containerd/certs.d")).await
}

#[test]
fn a_mirror_can_require_a_login() -> Result<()> {
    let Some(programs) = tools::find(["containerd", "ctr"])? else { return Ok(()) };
    if !pods::allowed()? {
        return Ok(());
    }
    on_protected(async |cluster, admin| {
        let upstream = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        let image = node_setup::image(&[10_000])?;
        upstream.client().push("library/app", "v1", &image, Way::Put).await?;
        admin.apply(&settings(&upstream.node(0).url, "")).await?;
        let folder = tempfile::tempdir()?;
        let mut containerd = mirrored(cluster, programs, folder.path()).await?;
        // Then containerd asks the original registry, which does not exist.
        ensure!(containerd.pull("hub.example/library/app:v1").await.is_err(), "it pulled without a login");
        containerd.login = Some(format!("kubelet:{}", add(cluster, &["user", "add", "kubelet", "--admin"]).await?));
        let (digest, _) = containerd.pull("hub.example/library/app:v1").await?;
        ensure!(digest == image.digest, "{digest}");
        Ok(())
    })
}

#[test]
fn containerd_uses_the_cluster_as_a_mirror() -> Result<()> {
    let Some(programs) = tools::find(["containerd", "ctr"])? else { return Ok(()) };
    if !pods::allowed()? {
        return Ok(());
    }
    with_upstream(async |origin, proxy, cluster| {
        let image = node_setup::image(&[10_000; 5])?;
        origin.push("library/app", "v1", &image, Way::Put).await?;
        let folder = tempfile::tempdir()?;
        let containerd = mirrored(cluster, programs, folder.path()).await?;
        let (digest, _) = containerd.pull("hub.example/library/app:v1").await?;
        ensure!(digest == image.digest, "{digest}");
        proxy.now(Behaviour::Refuses(500));
        let (digest, _) = containerd.pull("hub.example/library/app:v1").await?;
        ensure!(digest == image.digest, "{digest}");
        Ok(())
    })
}

#[test]
fn a_running_registry_is_imported() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let mut images = Vec::new();
        for (repository, tag) in [("team/app", "v1"), ("team/app", "v2"), ("team/web", "v1"), ("other", "v1")] {
            let image = Image::random(&mut rand::rng(), &[3_000, 100_000]);
            images.push(origin.push(repository, tag, &image, Way::Put).await?);
        }
        let sign = async |repository: &str, subject: &Bytes| {
            let mut signature: serde_json::Value = serde_json::from_slice(subject)?;
            signature["subject"] = descriptor(OCI_MANIFEST, subject);
            let signature = Bytes::from(signature.to_string());
            origin
                .put_manifest(repository, &sha256(&signature), OCI_MANIFEST, signature.clone())
                .await?
                .expect(&[201])?;
            Ok::<_, anyhow::Error>(signature)
        };
        // The image of a platform and a signature can be signed as well.
        let platform = Image::random(&mut rand::rng(), &[3_000]);
        origin.push("team/multi", &platform.digest, &platform, Way::Put).await?;
        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX,
            "manifests": [descriptor(OCI_MANIFEST, &platform.manifest)]});
        origin.put_manifest("team/multi", "v1", OCI_INDEX, index.to_string().into()).await?.expect(&[201])?;
        let signature = sign("team/multi", &platform.manifest).await?;
        let signatures = [
            (platform.manifest.clone(), signature.clone()),
            (signature.clone(), sign("team/multi", &signature).await?),
        ];

        let urls = cluster.urls().join(",");
        let import = async |more: &[&str]| flotilla(&[&["import", &*proxy.url, "--url", &urls], more].concat()).await;
        let (done, said) = import(&["--repository", "team/**"]).await?;
        ensure!(done && said.contains("Imported 7 manifests; changed 4 tags."), "{said}");
        let client = cluster.client();
        for pushed in &images[..3] {
            client.verify(pushed).await?;
        }
        client.manifest("other", "v1").await?.expect(&[404])?;
        for (subject, signature) in &signatures {
            let referrers =
                client.get(&format!("/v2/team/multi/referrers/{}", sha256(subject))).await?.expect(&[200])?;
            ensure!(referrers.text().contains(&sha256(signature)), "{}", referrers.text());
        }
        let (done, said) = import(&["--repository", "team/**"]).await?;
        ensure!(done && said.contains("Imported 0 manifests; changed 0 tags."), "{said}");

        // A tag that moved there also moves here, unless it was moved here.
        let newer = Image::random(&mut rand::rng(), &[2_000]);
        let newer = origin.push("team/app", "v2", &newer, Way::Put).await?;
        let (done, said) = import(&["--repository", "team/**"]).await?;
        ensure!(done && said.contains("Imported 1 manifest; changed 1 tag."), "{said}");
        client.verify(&newer).await?;
        let back = json!({"changes": [{"repository": "team/app", "tag": "v2", "digest": images[1].digest}]});
        want(&client, Method::POST, "/api/v1/transactions", &[], back.to_string(), &[200]).await?;
        let (done, said) = import(&["--repository", "team/app"]).await?;
        ensure!(!done && said.contains("team/app:v2 would return to an earlier image"), "{said}");
        let local = Image::random(&mut rand::rng(), &[2_000]);
        client.push("team/web", "v1", &local, Way::Put).await?;
        let (done, said) = import(&["--repository", "team/web"]).await?;
        ensure!(!done && said.contains("team/web:v1 points at") && said.contains("--overwrite"), "{said}");
        proxy.now(Behaviour::Refuses(429));
        let (done, said) = import(&["--repository", "team/web"]).await?;
        ensure!(!done && said.contains("run this again later"), "{said}");
        Ok(())
    })
}

/// The password `secret`.
const HTPASSWD: &str = "ci:$2b$04$FNvZpC8l2gh065UWL398bOHfMmKF.GEo8hWxk2XYKl0Upjmzk14Qi\n";

#[test]
fn a_docker_registry_with_a_login_is_an_upstream_and_is_imported() -> Result<()> {
    let Some([program]) = tools::find(["docker-registry"])? else { return Ok(()) };
    RUNTIME.block_on(async {
        let folder = tempfile::tempdir()?;
        let place = |name: &str| folder.path().join(name);
        let mut origin = Distribution::new(&program, &place("images"))?;
        fs::write(place("htpasswd"), HTPASSWD)?;
        origin.require_login(&place("htpasswd"))?;
        origin.start().await?;
        let image = Image::random(&mut rand::rng(), &[50_000; 12]);
        let pushed = origin.client().logged_in("ci", "secret").push("library/app", "v1", &image, Way::Put).await?;

        let credentials = json!({"auths": {"hub.example": {"username": "ci", "password": "secret"}}}).to_string();
        let (wrapper, program) = (place("flotilla"), binary()?.canonicalize()?);
        fs::write(&wrapper, format!("#!/bin/sh\nHUB='{credentials}' exec {} \"$@\"\n", program.display()))?;
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
        let cluster = Cluster::start(Options { binary: Some(wrapper), ..Options::default() }).await?;
        let result = async {
            let client = cluster.client();
            let login = |credentials: &str| {
                let settings = settings(&origin.url, "");
                settings.replace("fresh_for", &format!("credentials: '{credentials}', fresh_for"))
            };
            client.apply(&login("env:ABSENT")).await?;
            let refused = client.manifest("hub/library/app", "v1").await?;
            is_error(&refused, &[503], &["UNAVAILABLE"])?;
            ensure!(refused.text().contains("cannot log in"), "{}", refused.text());
            client.apply(&login("env:HUB")).await?;
            // One node has no credentials, so the others fetch everything.
            let node = cluster.node(0);
            node.set_program(&program);
            node.stop().await?;
            node.restart()?;
            cluster.wait_ready(SOON).await?;
            let clients = each(&cluster);
            try_join_all(clients.iter().map(|client| pull(client, "hub/library/app", &image))).await?;
            let tags = clients[0].get("/v2/hub/library/app/tags/list").await?.expect(&[200])?;
            ensure!(tags.json()["tags"] == json!(["v1"]) && tags.header("warning").is_none(), "{tags:?}");
            let referrers = clients[0].get(&format!("/v2/hub/library/app/referrers/{}", image.digest)).await?;
            ensure!(referrers.status == 200 && referrers.header("warning").is_none(), "{referrers:?}");
            let (file, url) = (place("config.json"), cluster.urls().join(","));
            fs::write(&file, credentials.replace("hub.example", origin.url.trim_start_matches("http://")))?;
            let file = file.to_str().context("a path")?;
            let (done, said) = flotilla(&["import", &origin.url, "--url", &url, "--credentials", file]).await?;
            ensure!(done && said.contains("Imported 1 manifest; changed 1 tag."), "{said}");
            client.verify(&pushed).await.map_err(Into::into)
        };
        let result = result.await;
        cluster.judged(result)
    })
}
