//! Lists of workloads from a real API server, behind a proxy that delays, limits and counts requests.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use actix_web::web::{self, Data};
use actix_web::{App, HttpRequest, HttpResponse, HttpServer};
use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::Image;
use chaos_tests::kubernetes::Kubernetes;
use chaos_tests::tools;
use chaos_tests::wait::until;
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::json;
use tokio::sync::RwLock;

use crate::fixture::{RUNTIME, SOON, block_on, push_small, succeeds, tags_of};
use crate::stand_in::on_registries_with;
use crate::upstreams::settings;

/// What happens to a request for a page of pods other than the first.
enum Fault {
    /// Longer than other requests may take.
    Delay,
    Limit,
    Fail,
    Expire,
}

struct Busy {
    api_server: Client,
    faults: Mutex<VecDeque<Fault>>,
    seen: Mutex<Seen>,
    /// Requests wait while a test holds this.
    gate: RwLock<()>,
}

#[derive(Default)]
struct Seen {
    walks: usize,
    packed_pages: usize,
    user_agent: String,
}

async fn forward(busy: Data<Busy>, request: HttpRequest) -> HttpResponse {
    // Each walk begins with this request.
    busy.seen.lock().walks += usize::from(request.path().contains("/validatingwebhookconfigurations/"));
    drop(busy.gate.read().await);
    let header = |name: &str| request.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    busy.seen.lock().user_agent = header("user-agent").to_owned();
    let token = request.query_string().split_once("continue=").filter(|_| request.path() == "/api/v1/pods");
    if let Some((_, token)) = token {
        let fault = if token.is_empty() { None } else { busy.faults.lock().pop_front() };
        match fault {
            None => {}
            Some(Fault::Delay) => tokio::time::sleep(Duration::from_millis(3500)).await,
            Some(Fault::Limit) => {
                return HttpResponse::TooManyRequests().insert_header(("retry-after", "1")).body("Too many requests");
            }
            Some(Fault::Fail) => return HttpResponse::InternalServerError().finish(),
            Some(Fault::Expire) => {
                return HttpResponse::Gone().json(json!({"kind": "Status", "metadata": {"continue": token}}));
            }
        }
    }
    let path = request.uri().to_string();
    let headers = [("accept-encoding", header("accept-encoding"))];
    let Ok(reply) = busy.api_server.send(Method::GET, &path, &headers, web::Bytes::new()).await else {
        return HttpResponse::BadGateway().finish();
    };
    let mut response = HttpResponse::build(reply.status.try_into().expect("a status"));
    if let Some(encoding) = reply.headers.get("content-encoding") {
        busy.seen.lock().packed_pages += 1;
        response.insert_header(("content-encoding", encoding.as_bytes()));
    }
    response.body(reply.body)
}

#[test]
#[ignore = "slow"]
fn callers_share_a_walk_that_survives_delays_and_limits_and_no_pull_depends_on_it() -> Result<()> {
    let programs = tools::find(["etcd", "kube-apiserver", "kubectl"])?;
    let kubernetes = block_on(Kubernetes::start(programs))?;
    let (faults, seen, gate) = Default::default();
    let busy = Arc::new(Busy { api_server: kubernetes.client(), faults, seen, gate });
    let data = Data::from(busy.clone());
    let app = move || App::new().app_data(data.clone()).default_service(web::to(forward));
    let server = HttpServer::new(app).workers(1).disable_signals().bind("127.0.0.1:0")?;
    let folder = tempfile::tempdir()?;
    let kubeconfig = folder.path().join("kubeconfig").display().to_string();
    let contexts = "current-context: a\ncontexts: [{name: a, context: {cluster: a}}]";
    let clusters = format!("clusters: [{{name: a, cluster: {{server: 'http://{}'}}}}]", server.addrs()[0]);
    std::fs::write(&kubeconfig, format!("{contexts}\n{clusters}"))?;
    let server = server.run();
    let handle = server.handle();
    RUNTIME.spawn(server);
    let options = Options { nodes: 1, ..Options::with_args(["--kubeconfig", &kubeconfig]) };
    let result = on_registries_with(options, async |origin, proxy, cluster| {
        cluster.client().apply(&settings(&proxy.url, "")).await?;
        let rules = "rules: [{repositories: app, keep_newest: 1}], quotas: [{repositories: 'hub/**', limit: 1MB}]";
        cluster.client().apply(&format!("{{kind: retention, {rules}}}")).await?;
        one_walk_survives_faults(&kubernetes, &busy, cluster).await?;
        retention_sees_the_newest_pod(&kubernetes, cluster).await?;
        eviction_does_not_hold_up_pulls(&kubernetes, &busy, origin, cluster).await
    });
    block_on(handle.stop(false));
    result
}

async fn run_pod(kubernetes: &Kubernetes, name: &str, image: &str) -> Result<()> {
    // The API server only compresses large responses.
    let metadata = json!({"name": name, "annotations": {"a": "a".repeat(1000)}});
    let pod = json!({"metadata": metadata, "spec": {"containers": [{"name": "a", "image": image}]}});
    let client = kubernetes.client();
    let headers = [("content-type", "application/json")];
    client
        .send(Method::POST, "/api/v1/namespaces/default/pods", &headers, pod.to_string().into())
        .await?
        .expect(&[201])?;
    Ok(())
}

async fn one_walk_survives_faults(kubernetes: &Kubernetes, busy: &Busy, cluster: &Cluster) -> Result<()> {
    for number in 0..201 {
        run_pod(kubernetes, &format!("pod-{number}"), "reg.example/many:v1").await?;
    }
    busy.faults.lock().extend([Fault::Fail, Fault::Limit, Fault::Limit, Fault::Expire, Fault::Delay]);
    let client = cluster.client().with_timeout(SOON);
    let walks = busy.seen.lock().walks;
    // A new list, which the reports join or use afterwards.
    let plan = succeeds(cluster, &["retention", "plan"]);
    let reports = async {
        until(SOON, "the walk has begun", async || (busy.seen.lock().walks > walks).then_some(())).await?;
        anyhow::Ok(futures::future::try_join_all([(); 5].map(|()| client.get("/api/v1/running"))).await?)
    };
    for report in futures::try_join!(plan, reports)?.1 {
        let report = report.expect(&[200])?.json();
        ensure!(report["images"][0]["pods"] == 201, "{report}");
    }
    let seen = busy.seen.lock();
    ensure!(busy.faults.lock().is_empty() && seen.walks == walks + 1, "{} walks", seen.walks - walks);
    ensure!(seen.packed_pages > 0 && seen.user_agent.starts_with("flotilla/"), "{}", seen.user_agent);
    Ok(())
}

async fn retention_sees_the_newest_pod(kubernetes: &Kubernetes, cluster: &Cluster) -> Result<()> {
    for tag in ["old", "runs", "new"] {
        push_small(cluster, "app", tag).await?;
    }
    succeeds(cluster, &["running"]).await?;
    run_pod(kubernetes, "runs", "reg.example/app:runs").await?;
    succeeds(cluster, &["retention", "run"]).await?;
    ensure!(tags_of(&cluster.client(), "app").await? == ["new", "runs"]);
    Ok(())
}

/// The quota has room for one image. Each is pulled for a pod that is newer than the last list.
async fn eviction_does_not_hold_up_pulls(
    kubernetes: &Kubernetes,
    busy: &Busy,
    origin: &Cluster,
    cluster: &Cluster,
) -> Result<()> {
    let client = cluster.client();
    let pull = async |name: &str| {
        let manifest = client.get(&format!("/v2/hub/{name}/manifests/v1")).await?.expect(&[200])?.json();
        for blob in [&manifest["config"], &manifest["layers"][0]] {
            let digest = blob["digest"].as_str().context("a digest")?;
            client.get(&format!("/v2/hub/{name}/blobs/{digest}")).await?.expect(&[200])?;
        }
        anyhow::Ok(())
    };
    let is_evicted = |name: &str| {
        let log = cluster.node(0).log();
        let repository = format!("hub/{name}");
        log.lines().any(|line| line.contains("to make room") && line.contains(&repository))
    };
    let is_stored = async |name: &str| {
        let report = client.get("/api/v1/running").await.ok()?.json();
        let mut images = report["images"].as_array()?.iter();
        images.any(|image| image["repository"] == format!("hub/{name}") && image["missing"].is_null()).then_some(())
    };
    for name in ["unused", "first", "second"] {
        origin.client().push(name, "v1", &Image::random(&mut rand::rng(), &[600_000]), Way::Put).await?;
    }
    run_pod(kubernetes, "unused", "hub.example/unused:v1").await?;
    succeeds(cluster, &["retention", "plan"]).await?;
    pull("unused").await?;
    until(SOON, "the image is stored", async || is_stored("unused").await).await?;
    kubernetes.client().delete("/api/v1/namespaces/default/pods/unused").await?.expect(&[200])?;
    run_pod(kubernetes, "first", "hub.example/first:v1").await?;

    // A new walk hangs at the gate, and the eviction joins it.
    let closed = busy.gate.write().await;
    let walks = busy.seen.lock().walks;
    let planner = client.clone();
    tokio::spawn(async move { planner.get("/api/v1/retention/plan").await });
    until(SOON, "the walk has begun", async || (busy.seen.lock().walks > walks).then_some(())).await?;
    pull("first").await?;
    ensure!(!is_evicted("unused"), "deleted without knowing what runs");
    drop(closed);
    until(SOON, "room is made", async || is_evicted("unused").then_some(())).await?;

    // The list is recent, but has no pod for the image that takes the place of the first.
    kubernetes.client().delete("/api/v1/namespaces/default/pods/first").await?.expect(&[200])?;
    succeeds(cluster, &["retention", "plan"]).await?;
    run_pod(kubernetes, "second", "hub.example/second:v1").await?;
    pull("second").await?;
    let walks = busy.seen.lock().walks;
    for name in ["unused", "first", "unused"] {
        pull(name).await?;
    }
    ensure!(!is_evicted("second"), "the image of a new pod was deleted");
    ensure!(busy.seen.lock().walks <= walks + 1, "each pull starts a walk");
    Ok(())
}
