//! In Kubernetes, nodes take the zones of their machines, but only when that cannot do any harm.

use std::fs;
use std::sync::Arc;

use actix_web::{HttpMessage as _, HttpRequest, HttpResponse};
use anyhow::{Result, ensure};
use bytes::Bytes;
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::wait::{until, with_retries};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::{Blob, PATIENCE, Reader, has_zones, holders, problems, restart_with, status_at, store};
use crate::fixture::block_on;
use crate::stand_in::Proxy;

const PODS: &str = "/api/v1/namespaces/default/pods/flotilla-";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Stands in for an API server. The pod `flotilla-N` runs on `machine-N`.
struct ApiServer {
    state: Arc<Mutex<ApiState>>,
    kubeconfig: NamedTempFile,
    _proxy: Proxy,
}

#[derive(Default)]
struct ApiState {
    is_up: bool,
    machines: Vec<Value>,
    /// The ConfigMap that the nodes write; null until they have created it.
    config_map: Value,
    /// The path and query of every request.
    requests: Vec<String>,
}

impl ApiState {
    fn respond(&mut self, request: &HttpRequest) -> HttpResponse {
        self.requests.push(request.uri().to_string());
        if !self.is_up {
            return HttpResponse::InternalServerError().json(failure(500, "InternalError"));
        }
        match self.object(request) {
            Some(object) => HttpResponse::Ok().json(object),
            None => HttpResponse::NotFound().json(failure(404, "NotFound")),
        }
    }

    /// Carries out a request, and returns the object of the response.
    fn object(&mut self, request: &HttpRequest) -> Option<Value> {
        let path = request.path();
        if path == "/api/v1/nodes" {
            return Some(json!({"apiVersion": "v1", "kind": "NodeList", "metadata": {}, "items": self.machines}));
        }
        if let Some(ordinal) = path.strip_prefix(PODS) {
            let ordinal: usize = ordinal.parse().ok()?;
            let spec = json!({"nodeName": format!("machine-{ordinal}"), "containers": []});
            return Some(json!({"metadata": {"name": format!("flotilla-{ordinal}")}, "spec": spec}));
        }
        let body = request.extensions().get::<Bytes>()?.clone();
        match (request.method().as_str(), path.strip_prefix(CONFIG_MAPS)?) {
            ("POST", "") => self.config_map = serde_json::from_slice(&body).ok()?,
            (_, "/flotilla-cluster") if self.config_map.is_null() => return None,
            ("GET", "/flotilla-cluster") => {}
            ("PATCH", "/flotilla-cluster") => {
                let patch: Value = serde_json::from_slice(&body).ok()?;
                json_patch::merge(&mut self.config_map, &patch);
            }
            _ => return None,
        }
        Some(self.config_map.clone())
    }
}

fn failure(code: u16, reason: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Status", "status": "Failure", "code": code, "reason": reason, "message": reason})
}

impl ApiServer {
    /// It has no machines, and is down.
    fn start() -> Result<Self> {
        let proxy = Proxy::start("")?;
        let state = Arc::new(Mutex::new(ApiState::default()));
        let shared = Arc::clone(&state);
        proxy.now(move |request| Some(shared.lock().respond(request)));
        let kubeconfig = NamedTempFile::new()?;
        let contexts = "current-context: a\ncontexts: [{name: a, context: {cluster: a}}]";
        let clusters = format!("clusters: [{{name: a, cluster: {{server: '{}'}}}}]", proxy.url);
        fs::write(kubeconfig.path(), format!("{contexts}\n{clusters}"))?;
        Ok(Self { state, kubeconfig, _proxy: proxy })
    }

    fn set_up(&self, is_up: bool) {
        self.state.lock().is_up = is_up;
    }

    fn add_machine(&self, ordinal: usize, zone: &str) {
        let metadata = json!({"name": format!("machine-{ordinal}"), "labels": {"topology.kubernetes.io/zone": zone}});
        self.state.lock().machines.push(json!({"metadata": metadata}));
    }

    async fn has_published(&self, ordinal: usize, zone: &str) -> Result<()> {
        let key = format!("flotilla.dev/zone-{ordinal}");
        with_retries(PATIENCE, &format!("{key} is {zone}"), async || {
            let annotations = self.state.lock().config_map["metadata"]["annotations"].clone();
            ensure!(annotations[key.as_str()] == zone, "{annotations}");
            Ok(())
        })
        .await
    }

    /// How many requests have had this text in their path or query.
    fn requests(&self, text: &str) -> usize {
        self.state.lock().requests.iter().filter(|request| request.contains(text)).count()
    }

    /// Waits until [`ApiServer::requests`] has reached a number. Nodes pause between their requests, so they have had time
    /// to do what they must not do.
    async fn has_requests(&self, text: &str, count: usize) -> Result<()> {
        let what = format!("{count} requests for {text}");
        until(PATIENCE, &what, async || (self.requests(text) >= count).then_some(())).await
    }
}

/// Runs a test on the nodes of an installation, whose machines have these zones. Further machines do not exist yet.
fn on_installation(
    mut options: Options,
    machines: &[&str],
    test: impl AsyncFnOnce(&mut Cluster, &ApiServer) -> Result<()>,
) -> Result<()> {
    block_on(async {
        let api_server = ApiServer::start()?;
        for (ordinal, zone) in machines.iter().enumerate() {
            api_server.add_machine(ordinal, zone);
        }
        let kubeconfig = api_server.kubeconfig.path().display().to_string();
        let arguments = ["--kubeconfig", kubeconfig.as_str(), "--kubernetes-release", "flotilla"];
        options.extra_args.extend(arguments.map(str::to_owned));

        // The nodes need the names of pods. While the API server is down, they create no cluster with other names.
        let mut cluster = Cluster::launch(&options)?;
        cluster.nodes().iter().for_each(|node| node.kill());
        api_server.set_up(true);
        for ordinal in 0..options.nodes {
            let node = cluster.node_mut(ordinal);
            let pod = format!("flotilla-{ordinal}");
            node.set_argument("--name", &pod);
            node.name = pod;
            if node.data_dir.exists() {
                node.wipe()?;
            }
            node.restart()?;
        }
        let ready = cluster.wait_ready(PATIENCE).await;
        cluster.judged(ready)?;
        let result = test(&mut cluster, &api_server).await;
        cluster.judged(result)
    })
}

#[test]
#[ignore = "slow"]
fn zones_are_recorded_once_all_are_known_unless_they_are_configured_and_outlast_the_api_server() -> Result<()> {
    // Only the first node has a configured zone, which differs from that of its machine.
    let options = Options { zones: vec!["a".to_owned()], ..Options::default() };
    on_installation(options, &["elsewhere", "a"], async |cluster, api_server| {
        api_server.has_published(0, "elsewhere").await?;
        api_server.has_published(1, "a").await?;
        api_server.has_requests("machine-2", 3).await?;
        has_zones(cluster, &["a", "", ""]).await?;
        let status = status_at(&cluster.client()).await?;
        ensure!(status["survives_zone_loss"].is_null(), "{status}");

        api_server.add_machine(2, "b");
        api_server.has_published(2, "b").await?;
        has_zones(cluster, &["a", "a", "b"]).await?;
        with_retries(PATIENCE, "the zone with two of three nodes is critical", async || {
            let status = status_at(&cluster.client()).await?;
            ensure!(status["survives_zone_loss"] == false && status["critical_zones"] == json!(["a"]), "{status}");
            Ok(())
        })
        .await?;

        api_server.set_up(false);
        cluster.node(2).kill();
        cluster.node(2).restart()?;
        cluster.wait_ready(PATIENCE).await?;
        let pod = format!("{PODS}2");
        api_server.has_requests(&pod, api_server.requests(&pod) + 3).await?;
        has_zones(cluster, &["a", "a", "b"]).await
    })
}

#[test]
#[ignore = "slow"]
fn zones_wait_until_every_node_has_room_for_its_new_share() -> Result<()> {
    const BLOB_BYTES: usize = 20_000;
    on_installation(Options::with_args(["--replicas", "2"]), &["a", "a"], async |cluster, api_server| {
        let blobs: Vec<Blob> = (0..40).map(|_| Blob::random(BLOB_BYTES)).collect();
        store(cluster, &Vec::from_iter(&blobs), 2).await?;
        let placement = |cluster: &Cluster| Vec::from_iter(blobs.iter().map(|blob| holders(cluster, &blob.digest)));
        let before = placement(cluster);
        let client = Reader::of(cluster, 0).client;
        let shows = async |name: &str, is_shown: bool| {
            with_retries(PATIENCE, &format!("{name} is shown: {is_shown}"), async || {
                let problems = problems(&client).await?;
                ensure!(problems.iter().any(|problem| problem == name) == is_shown, "{problems:?}");
                Ok(())
            })
            .await
        };

        // The third node has about two thirds of the blobs. As the only node of its zone, it would get all of them.
        let held = before.iter().filter(|holders| holders.contains(&2)).count();
        let limit = format!("{}B", held * BLOB_BYTES + BLOB_BYTES / 2);
        restart_with(cluster, 2, "--storage-limit", &limit).await?;
        shows("storage_nearly_full", true).await?;
        api_server.add_machine(2, "b");
        shows("zones_waiting", true).await?;
        has_zones(cluster, &["", "", ""]).await?;
        ensure!(placement(cluster) == before, "blobs have moved");

        restart_with(cluster, 2, "--storage-limit", "1GB").await?;
        has_zones(cluster, &["a", "a", "b"]).await?;
        with_retries(PATIENCE, "each zone has one copy of each blob", async || {
            let now = placement(cluster);
            ensure!(now.iter().all(|holders| holders.len() == 2 && holders.contains(&2)), "{now:?}");
            Ok(())
        })
        .await?;
        shows("zones_waiting", false).await
    })
}
