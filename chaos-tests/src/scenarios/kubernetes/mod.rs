//! The Helm chart in a Kubernetes cluster with real controllers: installation, rolling updates, lost disks, all of it
//! under load and with the pods' own permissions.
//!
//! Each step is a function of the [`Installation`]; [`steps`] has their order.

mod permissions;
mod pod_logins;
mod pulls;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::say;
use crate::checkers::{lost_pushes, none_of};
use crate::client::{Client, Method, Way, http};
use crate::cluster::Status;
use crate::history::{History, longest_gap};
use crate::image::Image;
use crate::pods::{FORMER, Pods};
use crate::tools;
use crate::wait::{until, until_ok};
use crate::workload::{Pushes, until_served_by};
pub use pod_logins::pod_logins;
use pulls::Pulls;

/// The chart to install, unless `$FLOTILLA_CHART` names another.
const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/chart");

const VALUES: &str = "image.repository=registry.example.com/flotilla,admission.enabled=true";

const PROGRAMS: [&str; 5] = ["etcd", "kube-apiserver", "kubectl", "kube-controller-manager", "helm"];
const ACCOUNT: &str = "system:serviceaccount:flotilla:flotilla";
const SET: &str = "/apis/apps/v1/namespaces/flotilla/statefulsets/flotilla";

/// Where the machine's containerd looks for the registry.
const REGISTRY_DIRECTORY: &str = "etc/containerd/certs.d/flotilla.flotilla.svc:5000";

const POLICY: &str = "
kind: policy
name: test
mode: enforce
default: approve
rules: [{name: pushed, images: ['flotilla.flotilla.svc:5000/**'], verb: {require: {exists: true}}}]
";

/// The path and the name of the webhook configuration that denies pods.
const WEBHOOKS: (&str, &str) = ("/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations", "flotilla");

/// How often it is deleted.
const DELETIONS: u32 = 100;

/// How long it may take until the leader has updated all objects in Kubernetes.
const TRUSTED_WITHIN: Duration = Duration::from_secs(10);

const WORKERS: usize = 2;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the pods may take until all are up to date and ready.
const READY_WITHIN: Duration = Duration::from_secs(240);

/// How long all pods may take to end. They need not wait for each other then.
const GONE_WITHIN: Duration = Duration::from_secs(60);

/// How long the cluster may take until it is healthy. A new node votes once it has kept up for ten seconds.
const HEALTHY_WITHIN: Duration = Duration::from_secs(120);

const SOON: Duration = Duration::from_secs(60);

/// How long the API server does not answer.
const PAUSED_FOR: Duration = Duration::from_secs(60);

/// Pushes that must succeed after each step.
const CONTINUED: usize = 10;

/// A ServiceAccount that may push to `flotilla/app`.
const DEPLOYER: &str = "
apiVersion: v1
kind: ServiceAccount
metadata: {name: deployer}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: pusher}
rules: [{apiGroups: [flotilla], resources: [repositories], resourceNames: [app], verbs: [pull, push]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: pusher}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: pusher}
subjects: [{kind: ServiceAccount, name: deployer}]
";

/// The chart, installed as its documentation says.
struct Installation {
    pods: Pods,
    helm: PathBuf,
    chart: String,
    history: Arc<History>,
}

/// Runs all steps, or only the first ones. Needs programs of `make tools`. Only for [`enclosed`](super::enclosed) processes.
pub async fn kubernetes(is_short: bool, seed: u64) -> anyhow::Result<()> {
    let Some([etcd, api_server, kubectl, manager, helm]) = tools::find(PROGRAMS)? else { return Ok(()) };
    let pods = Pods::start([etcd, api_server, kubectl, manager], "flotilla").await?;
    let mut on = Installation { pods, helm, chart: chart(), history: Arc::default() };
    let result = steps(&mut on, is_short, seed).await;
    let result = result.with_context(|| format!("what the machine noticed: {:?}", on.pods.complaints()));
    on.pods.judged(result)
}

fn chart() -> String {
    env::var("FLOTILLA_CHART").unwrap_or_else(|_| CHART.to_owned())
}

async fn steps(on: &mut Installation, is_short: bool, seed: u64) -> anyhow::Result<()> {
    say("install the last release", install(on, true)).await?;
    let client = first_administrator(on).await?;
    say("set up a machine", machine_can_pull(on)).await?;
    say("check pods with the webhooks", webhooks(on, &client)).await?;
    let workers = (0..WORKERS).map(|_| client.clone());
    let pushes = Pushes::by(workers, &on.history, seed, "pods", Pushes::PACE);
    let pulls = Pulls::start(client.clone(), &on.history);
    say("upgrade to this release", upgrade(on)).await?;
    let mut during_rollback = 0..0;
    if !is_short {
        during_rollback.start = on.pods.kubernetes.audit_log()?.lines().count();
        say("go back to the last release", roll_back(on)).await?;
        during_rollback.end = on.pods.kubernetes.audit_log()?.lines().count();
        say("upgrade while the leader's pod is deleted", upgrade_without_leader(on, &client)).await?;
    }
    on.pods.exec("flotilla-0", &["cluster", "upgrade"]).await?;
    say("roll all pods", roll(on)).await?;
    if !is_short {
        say("scale from 3 to 5 pods", scale_up(on, &client)).await?;
        say("lose a disk", lose_disk(on, &client)).await?;
        say("resize to 3 nodes", resize(on, &client)).await?;
        say("log in with a ServiceAccount", log_in_with_service_account(on, &client)).await?;
        say("delete images that are not in use", delete_unused(&client)).await?;
        say("roll while a pod is not ready", roll_while_unready(on)).await?;
        say("pause the API server", pause_api_server(on)).await?;
    }
    println!("pushes that failed, by kind: {:?}", pushes.end().await?);
    let (pulled, passed_over) = pulls.end().await?;
    println!("{pulled} pulls, none failed; {passed_over} were not answered by the first pod that was asked");
    // The permissions are deleted before the pods have ended.
    check_permissions(on, during_rollback).await?;
    if !is_short {
        say("uninstall, and install again", reinstall(on)).await?;
    }
    nothing_is_lost(on, &client).await?;
    if !is_short {
        say("resize to 1 node, and back to 3", resize_to_one(on, &client)).await?;
        nothing_is_lost(on, &client).await?;
        say("lose all disks", lose_all_disks(on, &client)).await?;
    }
    say("uninstall", uninstall(on)).await?;
    none_of("container that did not exit cleanly, or failed probe", &on.pods.complaints())
}

impl Installation {
    /// Runs kubectl in the namespace; it must succeed.
    async fn kubectl(&self, arguments: &[&str]) -> anyhow::Result<String> {
        self.apply(arguments, "").await
    }

    async fn apply(&self, arguments: &[&str], input: &str) -> anyhow::Result<String> {
        let arguments = [&["--namespace", "flotilla"], arguments].concat();
        let said = self.pods.kubernetes.kubectl_with(&arguments, input).await?;
        ensure!(said.done && !said.err.contains("Warning"), "kubectl {}: {}", arguments.join(" "), said.err);
        Ok(said.out)
    }

    async fn helm(&self, arguments: &[&str]) -> anyhow::Result<()> {
        let said = self.pods.kubernetes.run(&self.helm, arguments, "").await?;
        ensure!(said.done && !said.err.to_lowercase().contains("warn"), "helm {}: {}", arguments.join(" "), said.err);
        Ok(())
    }

    async fn get(&self, path: &str) -> anyhow::Result<Value> {
        Ok(self.pods.kubernetes.client().get(path).await?.expect(&[200])?.json())
    }

    /// Waits as `kubectl rollout status` does.
    async fn rolled_out(&self) -> anyhow::Result<()> {
        until_ok(READY_WITHIN, "all pods are up to date and ready", async || {
            let set = self.get(SET).await?;
            let (wanted, status) = (&set["spec"]["replicas"], &set["status"]);
            let is_new = status["observedGeneration"] == set["metadata"]["generation"];
            let is_updated = status["updateRevision"] == status["currentRevision"];
            ensure!(is_new && is_updated && status["readyReplicas"] == *wanted, "{status}");
            Ok(())
        })
        .await
    }

    /// Waits until there are no pods, or none with this value of their label.
    async fn has_no_pods(&self, name: Option<&str>) -> anyhow::Result<()> {
        let selector = name.map(|name| format!("?labelSelector=app.kubernetes.io/name={name}")).unwrap_or_default();
        until_ok(GONE_WITHIN, "all pods are gone", async || {
            let pods = self.get(&format!("/api/v1/namespaces/flotilla/pods{selector}")).await?;
            ensure!(pods["items"] == json!([]), "{}", pods["items"]);
            Ok(())
        })
        .await
    }

    /// Waits until pushes succeed that began after this call.
    async fn pushes_continue(&self) -> anyhow::Result<()> {
        let began = self.history.now();
        until(SOON, "pushes continue", async || {
            let pushed = self.history.acknowledged(began, Duration::MAX);
            (pushed.iter().filter(|put| put.start >= began).count() >= CONTINUED).then_some(())
        })
        .await
    }
}

/// Installs this release, or the last one if it is there.
async fn install(on: &Installation, is_former: bool) -> anyhow::Result<()> {
    let former = tools::find(["former/flotilla", "former/chart/Chart.yaml"])?.filter(|_| is_former);
    let former =
        former.as_ref().and_then(|[_, chart]| Some((chart.parent()?.to_str()?, format!(",image.tag={FORMER}"))));
    let (chart, tag) = former.unwrap_or((&on.chart, String::new()));
    let values = format!("{VALUES}{tag}");
    on.helm(&["install", "flotilla", chart, "-n", "flotilla", "--create-namespace", "--set", &values]).await?;
    on.rolled_out().await
}

async fn upgrade(on: &Installation) -> anyhow::Result<()> {
    let began = on.history.now();
    on.pushes_continue().await?;
    on.helm(&["upgrade", "flotilla", &on.chart, "-n", "flotilla", "--set", VALUES]).await?;
    on.rolled_out().await?;
    on.pushes_continue().await?;
    println!("longest gap between pushes: {:.2?}", longest_gap(&on.history.snapshot(), began, on.history.now()));
    Ok(())
}

/// Until the upgrade is complete, the former release can read everything.
async fn roll_back(on: &Installation) -> anyhow::Result<()> {
    on.helm(&["rollback", "flotilla", "1", "-n", "flotilla"]).await?;
    on.rolled_out().await?;
    on.pushes_continue().await
}

async fn upgrade_without_leader(on: &Installation, client: &Client) -> anyhow::Result<()> {
    on.helm(&["upgrade", "flotilla", &on.chart, "-n", "flotilla", "--set", VALUES]).await?;
    let leader = is_healthy(client, 3).await?.leader.context("no leader")?;
    on.kubectl(&["delete", "pod", &leader.name]).await?;
    on.rolled_out().await?;
    on.pushes_continue().await
}

/// A client of all pods that there may be, with the authority and the password of the installation.
async fn first_administrator(on: &Installation) -> anyhow::Result<Client> {
    let said = on.pods.exec("flotilla-0", &["user", "add", "alice", "--admin"]).await?;
    let password = said.lines().find_map(|line| line.strip_prefix("password: ")).context("no password")?;
    let url = |ordinal| format!("https://flotilla-{ordinal}.flotilla-peers.flotilla.svc:5000");
    let authority = on.pods.exec("flotilla-0", &["ca"]).await?;
    Ok(client(&authority, (0..5).map(url).collect())?.logged_in("alice", password))
}

fn client(authority: &str, urls: Vec<String>) -> anyhow::Result<Client> {
    let authority = reqwest::Certificate::from_pem(authority.as_bytes())?;
    let http = http().tls_certs_only([authority]).connect_timeout(Duration::from_secs(2)).build()?;
    Ok(Client::over(http, urls).with_timeout(REQUEST_TIMEOUT))
}

/// The containerd of a machine is told how to reach each node, and which certificate to trust.
async fn machine_can_pull(on: &Installation) -> anyhow::Result<()> {
    let file = |name: &str| on.pods.host_file(&format!("{REGISTRY_DIRECTORY}/{name}"));
    let hosts = until_ok(SOON, "hosts.toml exists", async || Ok(fs::read_to_string(file("hosts.toml"))?)).await?;
    let urls: Vec<String> =
        hosts.lines().filter_map(|line| Some(line.strip_prefix("[host.\"")?.split_once('"')?.0.to_owned())).collect();
    ensure!(urls.len() == 3, "{hosts}");
    let machine = client(&fs::read_to_string(file("ca.crt"))?, urls)?;
    for node in 0..3 {
        until_ok(SOON, "a node answers at the address of its Service", async || {
            Ok(machine.only(node).get("/v2/").await?.expect(&[401])?)
        })
        .await?;
    }
    Ok(())
}

/// The API server trusts the webhooks, although the chart contains no certificate, and nobody's deletion is undone.
async fn webhooks(on: &Installation, client: &Client) -> anyhow::Result<()> {
    client.apply(POLICY).await?;
    client.push("good", "latest", &Image::random(&mut rand::rng(), &[1_000]), Way::Put).await?;
    let create = async |image: &str| {
        let image = format!("--image=flotilla.flotilla.svc:5000/{image}");
        on.pods.kubernetes.kubectl(&["run", "app", "-n", "default", "--dry-run=server", &image]).await
    };
    let (kind, name) = WEBHOOKS;
    // Only a denial proves it: if a webhook fails, the pod is admitted.
    let is_trusted = async || {
        let configuration = on.get(&format!("{kind}/{name}")).await?;
        ensure!(configuration["webhooks"][0]["clientConfig"]["caBundle"].is_string(), "no caBundle");
        let denied = create("bad").await?;
        ensure!(!denied.done && denied.err.contains("judge.flotilla.dev"), "{}{}", denied.out, denied.err);
        let admitted = create("good").await?;
        ensure!(admitted.done, "{}", admitted.err);
        Ok(())
    };
    until_ok(TRUSTED_WITHIN, "the webhooks are trusted", is_trusted).await?;

    let cleared = json!([{"op": "remove", "path": "/webhooks/0/clientConfig/caBundle"}]).to_string();
    let patch = ["patch", "validatingwebhookconfiguration", "flotilla", "--type=json", "-p", &cleared];
    on.kubectl(&patch).await?;
    until_ok(TRUSTED_WITHIN, "the webhooks are trusted again", is_trusted).await?;

    let api = on.pods.kubernetes.client();
    let mut configuration = on.get(&format!("{kind}/{name}")).await?;
    configuration["metadata"] = json!({"name": name});
    configuration["webhooks"][0]["clientConfig"]["caBundle"] = Value::Null;
    for deletion in 1..=DELETIONS {
        api.delete(&format!("{kind}/{name}")).await?.expect(&[200])?;
        api.get(&format!("{kind}/{name}")).await?.expect(&[404])?;
        if deletion < DELETIONS {
            let headers = [("content-type", "application/json")];
            let body = configuration.to_string().into();
            api.send(Method::POST, kind, &headers, body).await?.expect(&[201])?;
        }
    }
    // The leader restores this, so it has looked at everything since the last deletion.
    on.kubectl(&["patch", "configmap", "flotilla-cluster", "-p", r#"{"data": {"ca.crt": "none"}}"#]).await?;
    until_ok(TRUSTED_WITHIN, "the authority is in the ConfigMap again", async || {
        let map = on.get("/api/v1/namespaces/flotilla/configmaps/flotilla-cluster").await?;
        ensure!(map["data"]["ca.crt"] != "none", "{map}");
        Ok(())
    })
    .await?;
    api.get(&format!("{kind}/{name}")).await?.expect(&[404])?;
    Ok(())
}

async fn roll(on: &Installation) -> anyhow::Result<()> {
    let began = on.history.now();
    on.pushes_continue().await?;
    on.kubectl(&["rollout", "restart", "statefulset/flotilla"]).await?;
    on.rolled_out().await?;
    on.pushes_continue().await?;
    let gap = longest_gap(&on.history.snapshot(), began, on.history.now());
    println!("longest gap between pushes: {gap:.2?}");
    Ok(())
}

async fn scale_up(on: &Installation, client: &Client) -> anyhow::Result<()> {
    on.kubectl(&["scale", "statefulset/flotilla", "--replicas=5"]).await?;
    on.rolled_out().await?;
    is_healthy(client, 5).await.map(drop)
}

/// Waits until this many nodes vote and have all their blobs.
async fn is_healthy(client: &Client, nodes: usize) -> anyhow::Result<Status> {
    until_ok(HEALTHY_WITHIN, "the cluster is healthy", async || {
        let status = client.get("/api/v1/cluster").await?.expect(&[200])?;
        let status: Status = serde_json::from_slice(&status.body)?;
        let voters = status.nodes.iter().filter(|member| member.role != "learner").count();
        let is_whole = status.nodes.iter().all(|member| member.blobs.as_ref().is_some_and(|blobs| blobs.missing == 0));
        let is_complete = status.nodes.len() == nodes && voters == nodes && is_whole;
        ensure!(status.verdict == "healthy" && is_complete, "{status:?}");
        Ok(status)
    })
    .await
}

/// A pod and its claim are deleted, so it comes back with an empty disk, as a new node.
async fn lose_disk(on: &Installation, client: &Client) -> anyhow::Result<()> {
    let name = "flotilla-1";
    let id = async || anyhow::Ok(is_healthy(client, 5).await?.member(name).context("a member")?.id.clone());
    let before = id().await?;
    on.kubectl(&["delete", "pvc", "data-flotilla-1", "--wait=false"]).await?;
    on.kubectl(&["delete", "pod", name]).await?;
    on.rolled_out().await?;
    let after = id().await?;
    ensure!(after != before, "{name} still has the id {before} of the node whose disk is lost");
    on.pushes_continue().await
}

async fn resize(on: &Installation, client: &Client) -> anyhow::Result<()> {
    on.pods.exec("flotilla-0", &["cluster", "resize", "3"]).await?;
    is_healthy(client, 3).await?;
    on.rolled_out().await
}

async fn resize_to_one(on: &Installation, client: &Client) -> anyhow::Result<()> {
    on.pods.exec("flotilla-0", &["cluster", "resize", "1"]).await?;
    let status = client.get("/api/v1/cluster?current=true").await?.expect(&[200])?.json();
    ensure!(status["nodes"].as_array().is_some_and(|nodes| nodes.len() == 1), "{status}");
    on.pods.exec("flotilla-0", &["cluster", "resize", "3"]).await?;
    on.rolled_out().await?;
    is_healthy(client, 3).await?;
    Ok(())
}

/// A ServiceAccount logs in with its token, and a role in Kubernetes allows it to push.
async fn log_in_with_service_account(on: &Installation, client: &Client) -> anyhow::Result<()> {
    on.apply(&["create", "-f", "-"], DEPLOYER).await?;
    let token = on.kubectl(&["create", "token", "deployer", "--audience", "flotilla"]).await?;
    let deployer = client.logged_in("token", token.trim());
    let image = Image::random(&mut rand::rng(), &[2_000]);
    deployer.push("flotilla/app", "v1", &image, Way::Put).await?;
    deployer.post("/v2/flotilla/other/blobs/uploads/").await?.expect(&[403])?;
    Ok(())
}

/// Retention rules ask the API server which images run before they delete any.
async fn delete_unused(client: &Client) -> anyhow::Result<()> {
    for tag in ["old", "new"] {
        let image = Image::random(&mut rand::rng(), &[2_000]);
        client.push("builds/app", tag, &image, Way::Put).await?;
    }
    client.apply("kind: retention\nrules:\n- {repositories: 'builds/**', keep_newest: 1}\n").await?;
    client.post("/api/v1/retention/run").await?.expect(&[200])?;
    client.manifest("builds/app", "old").await?.expect(&[404])?;
    client.manifest("builds/app", "new").await?.expect(&[200])?;
    Ok(())
}

/// The controller replaces no other pod before the new one is ready.
async fn roll_while_unready(on: &Installation) -> anyhow::Result<()> {
    let uid = async |ordinal: usize| {
        let pod = on.get(&format!("/api/v1/namespaces/flotilla/pods/flotilla-{ordinal}")).await?;
        anyhow::Ok(pod["metadata"]["uid"].clone())
    };
    let before = [uid(0).await?, uid(1).await?, uid(2).await?];
    on.pods.hold_unready("flotilla-2");
    on.kubectl(&["rollout", "restart", "statefulset/flotilla"]).await?;
    until_ok(SOON, "the new pod runs", async || {
        ensure!(uid(2).await? != before[2], "it was not replaced");
        on.pods.exec("flotilla-2", &["cluster", "status"]).await
    })
    .await?;
    on.pushes_continue().await?;
    ensure!([uid(0).await?, uid(1).await?] == before[..2], "another pod was replaced");
    on.pods.release("flotilla-2");
    on.rolled_out().await
}

/// Clients do not need the API server.
async fn pause_api_server(on: &mut Installation) -> anyhow::Result<()> {
    let resumed_at = on.history.now() + PAUSED_FOR;
    on.pods.kubernetes.hang()?;
    while on.history.now() < resumed_at {
        on.pushes_continue().await?;
    }
    on.pods.kubernetes.resume()?;
    on.rolled_out().await
}

/// The volumes and the Secret stay, so the registry continues with all its images.
async fn reinstall(on: &Installation) -> anyhow::Result<()> {
    uninstall(on).await?;
    install(on, false).await
}

async fn uninstall(on: &Installation) -> anyhow::Result<()> {
    on.helm(&["uninstall", "flotilla", "-n", "flotilla"]).await?;
    on.has_no_pods(None).await?;
    ensure!(!on.pods.host_file(REGISTRY_DIRECTORY).join("hosts.toml").exists(), "the machine still has hosts.toml");
    Ok(())
}

async fn nothing_is_lost(on: &Installation, client: &Client) -> anyhow::Result<()> {
    let pods: Vec<(String, Client)> =
        (0..3).map(|ordinal| (format!("flotilla-{ordinal}"), client.only(ordinal))).collect();
    let names: Vec<String> = pods.iter().map(|(name, _)| name.clone()).collect();
    let healed = on.history.now();
    let kept = on.history.acknowledged(Duration::ZERO, healed);
    let served = until_served_by(&pods, &on.history, &kept, SOON).await;
    none_of("acknowledged push lost", &lost_pushes(&on.history.snapshot(), healed, &names))?;
    served?;
    println!("{} acknowledged pushes on every pod", kept.len());
    Ok(())
}

/// Empty nodes must not hide that all images are lost.
async fn lose_all_disks(on: &Installation, client: &Client) -> anyhow::Result<()> {
    on.kubectl(&["scale", "statefulset/flotilla", "--replicas=0"]).await?;
    on.has_no_pods(Some("flotilla")).await?;
    on.kubectl(&["delete", "pvc", "--all"]).await?;
    on.kubectl(&["scale", "statefulset/flotilla", "--replicas=3"]).await?;
    until_ok(SOON, "the nodes say why they do not form a cluster", async || {
        let mut reasons = String::new();
        for ordinal in 0..3 {
            reasons += &client.only(ordinal).get("/readyz").await?.expect(&[503])?.text();
        }
        ensure!(reasons.contains("had a cluster before"), "{reasons}");
        Ok(())
    })
    .await?;
    on.kubectl(&["delete", "configmap", "flotilla-cluster"]).await?;
    on.rolled_out().await
}

/// No request of the pods was denied. Prints the permissions that they did not use. Leaves out the lines of the
/// audit log from `during_rollback`, when pods of this release had only the permissions of the last one.
async fn check_permissions(on: &Installation, during_rollback: Range<usize>) -> anyhow::Result<()> {
    let roles = "/apis/rbac.authorization.k8s.io/v1";
    let role = on.get(&format!("{roles}/namespaces/flotilla/roles/flotilla")).await?;
    let cluster_role = on.get(&format!("{roles}/clusterroles/flotilla:flotilla")).await?;
    let log = on.pods.kubernetes.audit_log()?;
    let lines = log.lines().enumerate().filter(|(number, _)| !during_rollback.contains(number));
    let log = lines.map(|(_, line)| line).collect::<Vec<_>>().join("\n");
    let unused = permissions::unused(&log, ACCOUNT, &[role, cluster_role])?;
    println!("permissions that the pods did not use: {unused:?}");
    Ok(())
}
