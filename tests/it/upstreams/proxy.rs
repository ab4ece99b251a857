//! A proxy in front of a registry. It counts requests and bytes, and misbehaves on demand.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use actix_web::dev::ServerHandle;
use actix_web::http::header::LastModified;
use actix_web::web::{self, Data};
use actix_web::{App, HttpRequest, HttpResponse, HttpServer};
use anyhow::Result;
use bytes::Bytes;
use chaos_tests::image::{OCI_MANIFEST, sha256};
use futures::StreamExt as _;
use parking_lot::Mutex;
use serde_json::json;

/// How the proxy answers.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) enum Behaviour {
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
pub(super) struct Proxy {
    pub(super) url: String,
    behaviour: Arc<Mutex<Behaviour>>,
    /// How many bytes of bodies it sent.
    pub(super) sent: Arc<AtomicU64>,
    /// How many requests it got, by method and path.
    pub(super) requests: Arc<Mutex<BTreeMap<String, u64>>>,
    pub(super) handle: ServerHandle,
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
    let path = if request.path().starts_with("/api/") { request.uri().to_string() } else { request.path().to_owned() };
    let mut forwarded = shared.http.request(method, format!("{}{path}", shared.target));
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
    let sent = shared.sent.clone();
    let is_lie = behaviour == Behaviour::Lies;
    let pause = behaviour == Behaviour::Slow;
    let mut left = match behaviour {
        Behaviour::Cuts(bytes) => bytes,
        _ => usize::MAX,
    };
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
    pub(super) fn start(target: &str) -> Result<Self> {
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

    pub(super) fn now(&self, behaviour: Behaviour) {
        *self.behaviour.lock() = behaviour;
    }

    pub(super) fn asked(&self, request: &str) -> u64 {
        self.requests.lock().get(request).copied().unwrap_or_default()
    }
}
