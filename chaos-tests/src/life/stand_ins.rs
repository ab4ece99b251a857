//! The two servers that a node asks: its upstream, and the API server of Kubernetes. Both answer from memory, so a sequence
//! starts at once, and shrinking can afford hundreds of them.

use std::future;
use std::io;
use std::sync::Arc;

use anyhow::Result;
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, JoinSet};

use super::content::{CONTENT, Piece};
use super::model::{Pod, Upstream};
use super::names::{Blob, Manifest, Reference, Repository, Tag};
use crate::image::{OCI_CONFIG, OCI_LAYER, OCI_MANIFEST};

/// A repository of the upstream that is only pulled to fill the cache.
pub(super) const FILLER: &str = "filler";

const JSON: &str = "application/json";

type Answer = Response<Full<Bytes>>;

/// A server on loopback, and what it answers from. Dropping it stops it.
pub(super) struct StandIn<State> {
    pub(super) url: String,
    pub(super) state: Arc<Mutex<State>>,
    accepting: JoinHandle<()>,
}

/// What the upstream serves.
#[derive(Default)]
pub(super) struct Served {
    pub(super) upstream: Upstream,
    /// The manifests and blobs in [`FILLER`].
    fillers: Vec<Piece>,
    pub(super) requests: u64,
}

impl<State: Default + Send + 'static> StandIn<State> {
    /// If `answer` returns nothing, the connection is closed.
    async fn start(answer: fn(&mut State, &str) -> Option<Answer>) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let state = Arc::new(Mutex::default());
        let shared = state.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            future::ready(answer(&mut shared.lock(), request.uri().path()).ok_or(io::Error::other("switched off")))
        });
        let accepting = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((connection, _)) = listener.accept().await {
                let _ = connection.set_nodelay(true);
                connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(connection), service.clone()));
            }
        });
        Ok(Self { url, state, accepting })
    }
}

impl<State> Drop for StandIn<State> {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

impl StandIn<Served> {
    pub(super) async fn upstream() -> Result<Self> {
        Self::start(|served, path| {
            served.requests += 1;
            // Eviction can also be tested while the repositories of a sequence cannot be reached.
            let answers = !served.upstream.is_off || path.starts_with(&format!("/v2/{FILLER}/"));
            answers.then(|| served.find(path).unwrap_or_else(not_found))
        })
        .await
    }

    /// Adds an image of about this size to [`FILLER`]. Returns the digests of its manifest and its layer.
    pub(super) fn add_filler(&self, size_bytes: usize) -> (String, String) {
        let fillers = &mut self.state.lock().fillers;
        let config = Piece::new(OCI_CONFIG, "{}");
        let layer = Piece::new(OCI_LAYER, format!("{}{}", fillers.len(), " ".repeat(size_bytes)));
        let manifest = json!({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config.descriptor(), "layers": [layer.descriptor()]});
        let manifest = Piece::new(OCI_MANIFEST, manifest);
        let digests = (manifest.digest.clone(), layer.digest.clone());
        fillers.extend([config, layer, manifest]);
        digests
    }
}

impl Served {
    fn find(&self, path: &str) -> Option<Answer> {
        let [name, kind, reference] = *path.strip_prefix("/v2/")?.split('/').collect::<Vec<_>>() else {
            return (path == "/v2/").then(|| found(&Piece::new(JSON, "{}")));
        };
        if name == FILLER {
            return self.fillers.iter().find(|piece| piece.digest == reference && kind != "referrers").map(found);
        }
        let repository: Repository = format!("hub/{name}").parse().ok()?;
        let has = |manifest: &Manifest| self.upstream.manifests.contains(&(repository, *manifest));
        match kind {
            "manifests" => {
                let tagged = Tag::with_text(reference)
                    .ok()
                    .and_then(|tag| self.upstream.resolve(Reference::by_tag(repository, tag)));
                tagged.or(Manifest::with_digest(reference).ok().filter(has)).map(|manifest| found(manifest.piece()))
            }
            "blobs" => Blob::with_digest(reference).ok().map(|blob| found(blob.piece())),
            "referrers" if repository == Repository::Hub => {
                let attachments = Manifest::with_digest(reference).into_iter().flat_map(Manifest::attachments);
                Some(found(&CONTENT.index_of(attachments.filter(|one| one.is_referrer() && has(one)).collect())))
            }
            _ => None,
        }
    }
}

impl StandIn<Vec<Pod>> {
    /// A cluster with one machine for amd64, and no workloads but pods.
    pub(super) async fn kubernetes() -> Result<Self> {
        Self::start(|pods, path| {
            let items = match path {
                "/api/v1/pods" => pods.iter().enumerate().map(pod).collect(),
                "/api/v1/nodes" => {
                    vec![json!({"metadata": {"labels": {"kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64"}}})]
                }
                "/api/v1/namespaces/kube-system" => {
                    return Some(found(&Piece::new(JSON, json!({"metadata": {"uid": "life"}}))));
                }
                _ if path.contains("webhookconfigurations") => return Some(not_found()),
                _ => Vec::new(),
            };
            Some(found(&Piece::new(JSON, json!({"metadata": {}, "items": items}))))
        })
        .await
    }

    pub(super) fn kubeconfig(&self) -> Value {
        json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "life",
            "clusters": [{"name": "life", "cluster": {"server": self.url}}],
            "users": [{"name": "life", "user": {}}],
            "contexts": [{"name": "life", "context": {"cluster": "life", "user": "life"}}],
        })
    }
}

fn pod((number, pod): (usize, &Pod)) -> Value {
    let pulled = pod.runs.map(|manifest| Reference::by_digest(pod.spec.repository, manifest).in_pod());
    json!({
        "metadata": {"name": format!("pod-{number}"), "namespace": "prod"},
        "spec": {"containers": [{"name": "main", "image": pod.spec.in_pod()}]},
        "status": {
            "phase": if pulled.is_some() { "Running" } else { "Pending" },
            "containerStatuses": [{"name": "main", "imageID": pulled.unwrap_or_default()}],
        },
    })
}

fn found(piece: &Piece) -> Answer {
    let response =
        Response::builder().header("content-type", piece.media_type).header("content-length", piece.bytes.len());
    response.header("docker-content-digest", &piece.digest).body(piece.bytes.clone().into()).expect("valid headers")
}

fn not_found() -> Answer {
    let body = json!({"errors": [{"code": "MANIFEST_UNKNOWN", "message": "not found"}]}).to_string();
    Response::builder().status(404).header("content-type", JSON).body(body.into()).expect("valid headers")
}
