//! The controllers of Flux install and operate Flotilla with the objects in the manual. `tests/tools/build-flux` builds them.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use super::SOON;
use super::installation::{CHART, Installation, Login, is_healthy};
use super::load::Load;
use super::recipes::recipe;
use super::robots::Robot;
use super::shrinking::only_three_vote;
use crate::distribution::Distribution;
use crate::scenarios::say;
use crate::tools;
use crate::wait::with_retries;

/// How long Flux may take for a release.
const RELEASED_WITHIN: Duration = Duration::from_secs(200);

/// Ports in the network namespace of the control plane: of the registry with Flotilla's chart, and of Flux's receivers.
const CHARTS_PORT: u16 = 5100;
const RECEIVER_PORT: u16 = 9292;

/// What the hook sends to the receiver.
const RECEIVER_TOKEN: &str = "known-to-both";

/// The chart of a team. Its only object says which version is deployed.
const TEMPLATE: &str =
    "{apiVersion: v1, kind: ConfigMap, metadata: {name: app}, data: {version: '{{ .Chart.Version }}'}}";

pub(super) async fn flux(on: &mut Installation) -> anyhow::Result<()> {
    start_controllers(on).await?;
    let on = &*on;
    let _charts = serve_chart(on).await?;
    on.create_secret().await?;
    let literal = format!("--from-literal=flux={RECEIVER_TOKEN}");
    on.kubectl(&["create", "secret", "generic", "hooks", &literal]).await?;
    let mut release = recipe("HelmRelease", "flotilla")?;
    let old = Robot::new("old").await?;
    let values = &mut release["spec"]["values"];
    values["replicas"] = json!(5);
    values["secretFiles"] = json!({"hooks": "hooks"});
    values["admission"] = json!({"enabled": true});
    values["documents"] = json!([old.document]);
    say("install", released(on, &release)).await?;
    on.rolled_out().await?;
    let login = on.first_administrator().await?;
    is_healthy(&login.client, 5).await?;
    old.is_accepted(&login).await?;
    super::webhooks::enforce(on, &login).await?;

    let load = Load::start(on, &login).await?;
    load.during("scale down with drift correction on", async {
        release["spec"]["values"]["replicas"] = json!(3);
        release["spec"]["interval"] = json!("10s");
        released(on, &release).await?;
        only_three_vote(on, &login).await?;
        on.flotilla(&["status", "--wait=2m"]).await.map(drop)
    })
    .await?;
    let robot = Robot::new("flux").await?;
    load.during("deliver a change while a machine is off", async {
        let machine = on.machine_of("flotilla-2").await?;
        machine.power_off().await?;
        release["spec"]["values"]["documents"] = json!([robot.document]);
        apply(on, &release).await?;
        old.is_refused(&login).await?;
        robot.is_accepted(&login).await?;
        machine.power_on().await?;
        is_ready(on, &release).await?;
        on.rolled_out().await
    })
    .await?;
    load.during("deploy a chart when the hook calls", deploy_chart(on, &login, &robot, &mut release)).await?;
    let drift = on
        .kubectl(&["get", "events", "--field-selector=reason=DriftDetected", "-o=jsonpath={.items[*].message}"])
        .await?;
    ensure!(!drift.contains("WebhookConfiguration"), "{drift}");
    super::webhooks::are_trusted(on).await?;
    load.end().await?.is_on_every_pod(on, &login).await
}

async fn start_controllers(on: &mut Installation) -> anyhow::Result<()> {
    let folder = tools::folder()?.join("flux");
    ensure!(folder.join("crds").is_dir(), "Flux is missing: run tests/tools/build-flux");
    on.kubectl(&["create", "-f", &folder.join("crds").display().to_string()]).await?;
    on.kubectl(&["wait", "--for=condition=Established", "crd", "--all"]).await?;
    let storage = on.cluster.path("artifacts");
    fs::create_dir(&storage)?;
    let storage = format!("--storage-path={}", storage.display());
    let receiver = format!("--receiverAddr={}:{RECEIVER_PORT}", on.cluster.address);
    let controllers: [(&str, &[&str]); 3] = [
        ("source-controller", &[&storage, "--storage-addr=127.0.0.1:9090", "--storage-adv-addr=127.0.0.1:9090"]),
        ("helm-controller", &[]),
        ("notification-controller", &[&receiver, "--events-addr=127.0.0.1:9091"]),
    ];
    for ((name, arguments), port) in controllers.into_iter().zip(9440..) {
        let mut command = Command::new(folder.join(name));
        command.env_clear().env("KUBECONFIG", on.cluster.kubernetes.kubeconfig()).env("HOME", on.cluster.path(""));
        command.env("RUNTIME_NAMESPACE", "default").args(arguments);
        command.args([format!("--health-addr=127.0.0.1:{port}"), format!("--metrics-addr=127.0.0.1:{}", port + 10)]);
        on.cluster.kubernetes.spawn(name, command)?;
    }
    Ok(())
}

/// Starts another registry, with Flotilla's chart.
async fn serve_chart(on: &Installation) -> anyhow::Result<Distribution> {
    let [program] = tools::find(["docker-registry"])?;
    let mut registry =
        Distribution::at(&program, &on.cluster.path("charts"), (on.cluster.address, CHARTS_PORT).into())?;
    registry.start().await?;
    let charts = format!("oci://{}:{CHARTS_PORT}/charts", on.cluster.address);
    let package = package(on, &CHART, "flotilla", env!("CARGO_PKG_VERSION")).await?;
    on.helm(&["push", "--plain-http", &package, &charts]).await?;
    Ok(registry)
}

/// Returns the path of the archive.
async fn package(on: &Installation, chart: &str, name: &str, version: &str) -> anyhow::Result<String> {
    let folder = on.cluster.path("").display().to_string();
    on.helm(&["package", chart, "--version", version, "--destination", &folder]).await?;
    Ok(on.cluster.path(&format!("{name}-{version}.tgz")).display().to_string())
}

async fn apply(on: &Installation, object: &Value) -> anyhow::Result<()> {
    let namespace = object["metadata"]["namespace"].as_str().context("no namespace")?;
    on.kubectl_with(&["apply", "-n", namespace, "-f", "-"], &object.to_string()).await.map(drop)
}

/// Applies the release of Flotilla with its source, and waits until Flux has carried that out.
async fn released(on: &Installation, release: &Value) -> anyhow::Result<()> {
    let mut source = recipe("OCIRepository", "flotilla")?;
    source["spec"]["url"] = json!(format!("oci://{}:{CHARTS_PORT}/charts/flotilla", on.cluster.address));
    source["spec"]["insecure"] = json!(true);
    apply(on, &source).await?;
    apply(on, release).await?;
    is_ready(on, release).await.map(drop)
}

/// Waits until the newest version of an object of Flux is ready, and returns its status.
async fn is_ready(on: &Installation, object: &Value) -> anyhow::Result<Value> {
    with_retries(RELEASED_WITHIN, &format!("the {} is ready", object["kind"]), async || {
        let namespace = object["metadata"]["namespace"].as_str().context("no namespace")?;
        let list = on.kubectl_with(&["get", "-n", namespace, "-o=json", "-f", "-"], &object.to_string()).await?;
        let live = serde_json::from_str::<Value>(&list)?["items"][0].take();
        let is_current = live["status"]["observedGeneration"] == live["metadata"]["generation"];
        ensure!(is_current && crate::machines::is_ready(&live), "{}", live["status"]["conditions"]);
        Ok(live["status"].clone())
    })
    .await
}

/// The source is only checked once an hour, so the second version arrives because of the hook.
async fn deploy_chart(on: &Installation, login: &Login, robot: &Robot, release: &mut Value) -> anyhow::Result<()> {
    // The controllers are not pods, so they cannot resolve the name of the Service.
    let service = on.get("/api/v1/namespaces/flotilla/services/flotilla").await?;
    let registry = format!("{}:5000", service["spec"]["clusterIP"].as_str().context("no address")?);
    create_secrets(on, login, robot, &registry).await?;
    let receiver = recipe("Receiver", "registry")?;
    apply(on, &receiver).await?;
    let path = is_ready(on, &receiver).await?["webhookPath"].as_str().context("no path")?.to_owned();
    let hook = json!({
        "kind": "hook", "name": "flux", "url": format!("http://{}:{RECEIVER_PORT}{path}", on.cluster.address),
        "format": "harbor", "authorization_file": "flux", "repositories": ["team/**"],
    });
    let access =
        json!({"kind": "access", "rules": [{"who": ["robot:flux"], "may": "pull", "repositories": ["team/**"]}]});
    release["spec"]["values"]["documents"] = json!([robot.document, access, hook]);
    released(on, release).await?;

    push_chart(on, login, &registry, "1.0.0").await?;
    let mut source = recipe("OCIRepository", "app")?;
    source["spec"]["url"] = json!(format!("oci://{registry}/team/app"));
    apply(on, &source).await?;
    let app = json!({
        "apiVersion": "helm.toolkit.fluxcd.io/v2", "kind": "HelmRelease", "metadata": {"name": "app", "namespace": "team"},
        "spec": {"chartRef": {"kind": "OCIRepository", "name": "app"}, "interval": "1h"},
    });
    apply(on, &app).await?;
    is_deployed(on, "1.0.0").await?;
    push_chart(on, login, &registry, "1.0.1").await?;
    say("from the push to the deployment", is_deployed(on, "1.0.1")).await
}

async fn create_secrets(on: &Installation, login: &Login, robot: &Robot, registry: &str) -> anyhow::Result<()> {
    on.kubectl(&["create", "namespace", "team"]).await?;
    let create =
        async |arguments: &[&str]| on.kubectl(&[&["create", "secret", "-n", "team"], arguments].concat()).await;
    create(&["generic", "registry-ca", &format!("--from-literal=ca.crt={}", login.authority)]).await?;
    create(&["generic", "receiver-token", &format!("--from-literal=token={RECEIVER_TOKEN}")]).await?;
    let server = format!("--docker-server={registry}");
    let password = format!("--docker-password={}", robot.token);
    create(&["docker-registry", "registry-login", &server, "--docker-username=flux", &password]).await.map(drop)
}

async fn push_chart(on: &Installation, login: &Login, registry: &str, version: &str) -> anyhow::Result<()> {
    let chart = on.cluster.path("app");
    fs::create_dir_all(chart.join("templates"))?;
    fs::write(chart.join("Chart.yaml"), "{apiVersion: v2, name: app, version: 0.0.0}")?;
    fs::write(chart.join("templates/app.yaml"), format!("---\n{TEMPLATE}"))?;
    let package = package(on, &chart.display().to_string(), "app", version).await?;
    let authority = on.cluster.path("registry-ca.crt");
    fs::write(&authority, &login.authority)?;
    let authority = format!("--ca-file={}", authority.display());
    let password = format!("--password={}", login.password);
    on.helm(&["push", &package, &format!("oci://{registry}/team"), &authority, "--username=alice", &password]).await
}

async fn is_deployed(on: &Installation, version: &str) -> anyhow::Result<()> {
    with_retries(SOON, &format!("version {version} is deployed"), async || {
        let deployed = &on.get("/api/v1/namespaces/team/configmaps/app").await?["data"]["version"];
        ensure!(deployed.as_str().is_some_and(|deployed| deployed.starts_with(version)), "{deployed}");
        Ok(())
    })
    .await
}
