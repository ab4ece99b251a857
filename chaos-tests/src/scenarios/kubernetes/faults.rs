//! Lost volumes, a power cut, and an API server that hangs.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;

use super::installation::{Installation, Login, is_healthy};
use super::load::Load;
use super::{SOON, permissions, webhooks};
use crate::client::{Client, Way};
use crate::image::Image;
use crate::machines::Machine;
use crate::scenarios::say;
use crate::wait::with_retries;

/// How long the API server does not answer.
const HANGS_FOR: Duration = Duration::from_secs(60);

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

pub(super) async fn lost_volume(on: &Installation) -> anyhow::Result<()> {
    let login = on.install("").await?;
    let load = Load::start(on, &login).await?;
    load.during("lose a volume", lose_one(on, &login.client)).await?;
    load.end().await?.is_on_every_pod(on, &login).await?;
    on.none_restarted().await?;
    say("lose all volumes", lose_all_volumes(on, &login)).await?;
    on.kubectl(&["delete", "configmap", "flotilla-cluster"]).await?;
    say("begin with an empty registry", on.rolled_out()).await?;
    permissions::check(on, 0..0).await
}

/// A pod and its claim are deleted, so it comes back with an empty disk, as a new node.
async fn lose_one(on: &Installation, client: &Client) -> anyhow::Result<()> {
    let name = "flotilla-1";
    let id = async || anyhow::Ok(is_healthy(client, 3).await?.member(name).context("a member")?.id.clone());
    let before = id().await?;
    on.kubectl(&["delete", "pvc", "data-flotilla-1", "--wait=false"]).await?;
    on.kubectl(&["delete", "pod", name]).await?;
    on.rolled_out().await?;
    ensure!(id().await? != before, "{name} still has the id {before} of the node whose disk is lost");
    Ok(())
}

/// Empty nodes must not hide that all images are lost.
pub(super) async fn lose_all_volumes(on: &Installation, login: &Login) -> anyhow::Result<()> {
    on.kubectl(&["scale", "statefulset/flotilla", "--replicas=0"]).await?;
    on.has_no_pods("flotilla").await?;
    on.kubectl(&["delete", "pvc", "--all"]).await?;
    on.kubectl(&["scale", "statefulset/flotilla", "--replicas=3"]).await?;
    with_retries(SOON, "the nodes say why they do not form a cluster", async || {
        let mut reasons = String::new();
        for pod in on.pods("flotilla").await? {
            reasons += &login.at(&pod["status"]["podIP"])?.get("/readyz").await?.expect(&[503])?.text();
        }
        ensure!(reasons.contains("had a cluster before"), "{reasons}");
        Ok(())
    })
    .await
}

/// All pods get new addresses. The webhooks deny all pods while they do not answer, which must not block the start.
pub(super) async fn power_cut(on: &Installation) -> anyhow::Result<()> {
    let login = on.install("admission.enabled=true,admission.failurePolicy=Fail").await?;
    webhooks::enforce(on, &login).await?;
    let machines = &on.cluster.all;
    on.runs_pushed_image(&login, "v1", &Vec::from_iter(machines)).await?;
    let load = Load::start(on, &login).await?;
    load.stop_pulls().await?;
    load.during("cut the power of all machines", async {
        try_join_all(machines.iter().map(Machine::power_off)).await?;
        try_join_all(machines.iter().map(Machine::power_on)).await?;
        is_healthy(&login.client, 3).await?;
        on.rolled_out().await
    })
    .await?;
    load.end().await?.is_on_every_pod(on, &login).await?;
    // These pods pull at every start. After failures, a kubelet waits for up to five minutes.
    with_retries(3 * SOON, "the other pods run again", async || {
        let pods = on.get("/api/v1/namespaces/default/pods").await?;
        let statuses = pods["items"].as_array().into_iter().flatten().map(|pod| &pod["status"]["containerStatuses"][0]);
        let again = statuses.filter(|status| status["restartCount"] != 0 && status["state"]["running"].is_object());
        ensure!(again.count() == machines.len(), "not all of them do");
        Ok(())
    })
    .await?;
    webhooks::are_trusted(on).await?;
    permissions::check(on, 0..0).await
}

pub(super) async fn api_server(on: &mut Installation) -> anyhow::Result<()> {
    let login = on.install("").await?;
    say("log in with a ServiceAccount", log_in_with_service_account(on, &login.client)).await?;
    say("delete images that are not in use", delete_unused(on, &login)).await?;
    let load = Load::start(on, &login).await?;
    load.during("the API server hangs", async {
        on.cluster.kubernetes.hang()?;
        let began = Instant::now();
        while began.elapsed() < HANGS_FOR {
            load.pushes_continue().await?;
        }
        on.cluster.kubernetes.resume()?;
        on.rolled_out().await
    })
    .await?;
    load.end().await?.is_on_every_pod(on, &login).await?;
    on.none_restarted().await?;
    permissions::check(on, 0..0).await
}

/// A ServiceAccount logs in with its token, and a role in Kubernetes allows it to push.
async fn log_in_with_service_account(on: &Installation, client: &Client) -> anyhow::Result<()> {
    on.create(DEPLOYER).await?;
    let token = on.kubectl(&["create", "token", "deployer", "--audience", "flotilla"]).await?;
    let deployer = client.logged_in("token", token.trim());
    deployer.push("flotilla/app", "v1", &Image::random(&mut rand::rng(), &[2_000]), Way::Put).await?;
    deployer.post("/v2/flotilla/other/blobs/uploads/").await?.expect(&[403])?;
    Ok(())
}

/// Retention rules ask the API server which images run before they delete any.
async fn delete_unused(on: &Installation, login: &Login) -> anyhow::Result<()> {
    let client = &login.client;
    on.runs_pushed_image(login, "running", &[&on.cluster.all[0]]).await?;
    for tag in ["old", "new"] {
        client.push("public/app", tag, &Image::random(&mut rand::rng(), &[2_000]), Way::Put).await?;
    }
    client.apply("kind: retention\nrules:\n- {repositories: 'public/**', keep_newest: 1}\n").await?;
    client.post("/api/v1/retention/run").await?.expect(&[200])?;
    for (tag, status) in [("running", 200), ("old", 404), ("new", 200)] {
        client.manifest("public/app", tag).await?.expect(&[status]).context(tag)?;
    }
    Ok(())
}
