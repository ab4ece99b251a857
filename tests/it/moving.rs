//! Imports from another registry that does not provide everything: a Flotilla behind a proxy that fails some requests.

use std::sync::Arc;

use actix_web::dev::ServerHandle;
use actix_web::web::{self, Bytes, Data};
use actix_web::{App, HttpRequest, HttpResponse, HttpServer};
use anyhow::{Result, ensure};
use chaos_tests::client::Way;
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor};
use parking_lot::Mutex;
use serde_json::json;

use crate::fixture::{RUNTIME, flotilla, push_small, tags_of};

/// Answers a request in place of the registry, or lets it pass.
type Rule = Box<dyn FnMut(&HttpRequest) -> Option<HttpResponse> + Send>;

/// A proxy before a registry.
struct Proxy {
    url: String,
    rule: Arc<Mutex<Rule>>,
    handle: ServerHandle,
}

#[derive(Clone)]
struct Shared {
    target: String,
    http: reqwest::Client,
    rule: Arc<Mutex<Rule>>,
}

async fn forward(shared: Data<Shared>, request: HttpRequest) -> HttpResponse {
    let own = (shared.rule.lock())(&request);
    if let Some(own) = own {
        return own;
    }
    let method = reqwest::Method::from_bytes(request.method().as_str().as_bytes()).expect("a method");
    let url = format!("{}{}", shared.target, request.uri());
    let Ok(answer) = shared.http.request(method, url).send().await else { return HttpResponse::BadGateway().finish() };
    let mut response = HttpResponse::build(answer.status().as_u16().try_into().expect("a status"));
    // Before version 1.1 of the specification, nobody had to send the digest.
    let digest = if request.path().starts_with("/v2/old/") { None } else { Some("docker-content-digest") };
    for name in ["content-type", "link"].into_iter().chain(digest) {
        if let Some(value) = answer.headers().get(name) {
            response.insert_header((name, value.as_bytes()));
        }
    }
    response.body(answer.bytes().await.unwrap_or_default())
}

impl Proxy {
    fn start(target: &str) -> Result<Self> {
        let rule: Arc<Mutex<Rule>> = Arc::new(Mutex::new(Box::new(|_| None)));
        let shared = Shared { target: target.to_owned(), http: reqwest::Client::new(), rule: rule.clone() };
        let app = move || App::new().app_data(Data::new(shared.clone())).default_service(web::to(forward));
        let server = HttpServer::new(app).workers(1).disable_signals().bind("127.0.0.1:0")?;
        let url = format!("http://{}", server.addrs()[0]);
        let server = server.run();
        let handle = server.handle();
        tokio::spawn(server);
        Ok(Self { url, rule, handle })
    }

    fn now(&self, rule: impl FnMut(&HttpRequest) -> Option<HttpResponse> + Send + 'static) {
        *self.rule.lock() = Box::new(rule);
    }
}

/// Runs a test with a registry, a proxy before it, and a single empty node.
fn on_registries(test: impl AsyncFnOnce(&Cluster, &Proxy, &Cluster) -> Result<()>) -> Result<()> {
    RUNTIME.block_on(async {
        let origin = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        let target = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        let proxy = Proxy::start(&origin.node(0).url)?;
        let result = test(&origin, &proxy, &target).await;
        proxy.handle.stop(false).await;
        origin.judged(target.judged(result))
    })
}

fn status(status: u16) -> Option<HttpResponse> {
    Some(HttpResponse::build(status.try_into().expect("a status")).finish())
}

#[test]
fn what_another_registry_cannot_provide_is_named_and_the_rest_is_copied() -> Result<()> {
    on_registries(async |origin, proxy, target| {
        for (repository, tag) in
            [("team/app", "v1"), ("team/app", "damaged"), ("team/app", "v2"), ("team/unlisted", "v1"), ("old", "v1")]
        {
            push_small(origin, repository, tag).await?;
        }
        let (incomplete, _) = push_small(origin, "team/app", "incomplete").await?;
        let layer = format!("/v2/team/app/blobs/{}", chaos_tests::image::sha256(&incomplete.blobs[1]));
        proxy.now(move |request| match request.path() {
            "/v2/_catalog" => Some(HttpResponse::Ok().json(json!({
                "repositories": ["Team/Upper", "old", "team/app", "team/unlisted"],
            }))),
            "/v2/team/app/manifests/damaged" => status(500),
            "/v2/team/unlisted/tags/list" => status(504),
            path if path == layer => status(500),
            _ => None,
        });
        let url = &target.node(0).url;
        let (done, said) = flotilla(&["import", &proxy.url, "--url", url]).await?;
        ensure!(!done && said.contains("Imported 3 manifests; changed 3 tags."), "{said}");
        for missing in ["Team/Upper", "team/app:damaged", "team/unlisted", "team/app:incomplete"] {
            let named = said.lines().filter(|line| line.contains(missing) && line.contains(" was not imported: "));
            ensure!(named.count() == 1, "{missing}: {said}");
        }
        let client = target.client();
        ensure!(tags_of(&client, "team/app").await? == ["v1", "v2"] && tags_of(&client, "old").await? == ["v1"]);

        let (done, said) = flotilla(&["import", &proxy.url, "--url", url, "--repository", "Team/Upper"]).await?;
        ensure!(!done && said.contains("lower-case letters"), "{said}");
        proxy.now(|_| None);
        let (done, said) = flotilla(&["import", &proxy.url, "--url", url]).await?;
        ensure!(done && said.contains("Imported 3 manifests; changed 3 tags."), "{said}");
        Ok(())
    })
}

#[test]
fn each_import_from_a_registry_that_limits_pulls_completes_some_images() -> Result<()> {
    const IMAGES: usize = 20;
    const PULLS: usize = 16;
    on_registries(async |origin, proxy, target| {
        let client = origin.client();
        let tags: Vec<_> = (10..10 + IMAGES).map(|number| format!("v{number}")).collect();
        for tag in &tags {
            let platform = Image::random(&mut rand::rng(), &[1_000]);
            client.push("team/multi", &platform.digest, &platform, Way::Put).await?;
            let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX,
                "manifests": [descriptor(OCI_MANIFEST, &platform.manifest)]});
            let index = Bytes::from(index.to_string());
            client.put_manifest("team/multi", tag, OCI_INDEX, index).await?.expect(&[201])?;
        }
        let url = &target.node(0).url;
        // Like Docker Hub, it only counts GET requests for manifests, and does not say how long the limit applies.
        let mut pulls = 0;
        proxy.now(move |request| {
            let is_pull = request.method() == "GET" && request.path().contains("/manifests/");
            pulls += usize::from(is_pull);
            if is_pull && pulls > PULLS { status(429) } else { None }
        });
        let (done, said) = flotilla(&["import", &proxy.url, "--url", url, "--repository", "team/multi"]).await?;
        ensure!(!done && said.contains("run this again later"), "{said}");
        let some = tags_of(&target.client(), "team/multi").await?.len();
        ensure!((1..tags.len()).contains(&some), "{some} tags: {said}");
        proxy.now(|_| None);
        let (done, said) = flotilla(&["import", &proxy.url, "--url", url, "--repository", "team/multi"]).await?;
        ensure!(done, "{said}");
        ensure!(said.contains(&format!("changed {} tags.", IMAGES - some)), "{said}");
        ensure!(tags_of(&target.client(), "team/multi").await? == tags);
        Ok(())
    })
}
