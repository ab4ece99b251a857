//! Stands in for other registries: a Flotilla behind a proxy that answers some requests as they would.

use std::sync::Arc;

use actix_web::dev::ServerHandle;
use actix_web::web::{self, Data};
use actix_web::{App, HttpMessage as _, HttpRequest, HttpResponse, HttpServer};
use anyhow::Result;
use chaos_tests::cluster::{Cluster, Options};
use parking_lot::Mutex;

use crate::fixture::block_on;

/// Answers a request in place of the registry, or lets it pass. Its body is among its extensions.
type Rule = Box<dyn FnMut(&HttpRequest) -> Option<HttpResponse> + Send>;

/// A proxy before a registry.
pub(crate) struct Proxy {
    pub(crate) url: String,
    rule: Arc<Mutex<Rule>>,
    handle: ServerHandle,
}

#[derive(Clone)]
struct Shared {
    target: String,
    http: reqwest::Client,
    rule: Arc<Mutex<Rule>>,
}

async fn forward(shared: Data<Shared>, request: HttpRequest, body: web::Bytes) -> HttpResponse {
    request.extensions_mut().insert(body.clone());
    let own = (shared.rule.lock())(&request);
    if let Some(own) = own {
        return own;
    }
    let method = reqwest::Method::from_bytes(request.method().as_str().as_bytes()).expect("a method");
    let url = format!("{}{}", shared.target, request.uri());
    let mut forwarded = shared.http.request(method, url).body(body);
    for name in ["if-match", "if-none-match"] {
        if let Some(value) = request.headers().get(name) {
            forwarded = forwarded.header(name, value.as_bytes());
        }
    }
    let Ok(answer) = forwarded.send().await else { return HttpResponse::BadGateway().finish() };
    let mut response = HttpResponse::build(answer.status().as_u16().try_into().expect("a status"));
    // Before version 1.1 of the specification, nobody had to send the digest.
    let digest = if request.path().starts_with("/v2/old/") { None } else { Some("docker-content-digest") };
    for name in ["content-type", "etag", "link"].into_iter().chain(digest) {
        if let Some(value) = answer.headers().get(name) {
            response.insert_header((name, value.as_bytes()));
        }
    }
    response.body(answer.bytes().await.unwrap_or_default())
}

impl Proxy {
    pub(crate) fn start(target: &str) -> Result<Self> {
        // reqwest needs one, and another test may have installed it.
        #[expect(deprecated, reason = "the registry uses ring, too")]
        let _ = rustls::crypto::ring::default_provider().install_default();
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

    pub(crate) fn now(&self, rule: impl FnMut(&HttpRequest) -> Option<HttpResponse> + Send + 'static) {
        *self.rule.lock() = Box::new(rule);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        drop(self.handle.stop(false));
    }
}

/// Runs a test with a registry, a proxy before it, and a single empty node.
pub(crate) fn on_registries(test: impl AsyncFnOnce(&Cluster, &Proxy, &Cluster) -> Result<()>) -> Result<()> {
    on_registries_with(Options { nodes: 1, ..Options::default() }, test)
}

/// Runs a test with a registry, a proxy before it, and an empty cluster with these options.
pub(crate) fn on_registries_with(
    options: Options,
    test: impl AsyncFnOnce(&Cluster, &Proxy, &Cluster) -> Result<()>,
) -> Result<()> {
    block_on(async {
        let origin = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        let target = Cluster::start(options).await?;
        let proxy = Proxy::start(&origin.node(0).url)?;
        let result = test(&origin, &proxy, &target).await;
        origin.judged(target.judged(result))
    })
}

pub(crate) fn status(status: u16) -> Option<HttpResponse> {
    Some(HttpResponse::build(status.try_into().expect("a status")).finish())
}
