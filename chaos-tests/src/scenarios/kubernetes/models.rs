//! A pod mounts a model from a registry that wants a password, which the nodes get from a credential helper.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use serde_json::json;

use super::SOON;
use super::installation::{CHART, Installation, REGISTRY};
use crate::client::Way;
use crate::distribution::{Distribution, HTPASSWD};
use crate::machines::{Machine, images};
use crate::scenarios::say;
use crate::tools;
use crate::wait::with_retries;

const HELPERS: &str = "localhost/helpers:1";

const ACCESS: &str = "kind: access\nrules: [{who: [anonymous], may: pull, repositories: ['models/**']}]";

pub(super) async fn models(on: &Installation) -> anyhow::Result<()> {
    let [distribution, helper] = tools::find(["docker-registry", "docker-credential-test"])?;
    let machine = &on.cluster.all[0];
    fs::write(machine.file("/etc/default/kubelet")?, "KUBELET_EXTRA_ARGS=--feature-gates=ImageVolume=true\n")?;
    say("a machine gets containerd 2 and image volumes", restart_with_containerd_2(machine)).await?;

    let address = SocketAddr::new(on.cluster.address, 5001);
    let mut cloud = Distribution::at(&distribution, &on.cluster.path("cloud"), address)?;
    fs::write(on.cluster.path("htpasswd"), HTPASSWD)?;
    cloud.require_login(&on.cluster.path("htpasswd"))?;
    cloud.start().await?;
    fs::write(on.cluster.path("weights"), "1 2 3")?;
    let model = images::with_file(&on.cluster.path("weights"), "model.gguf")?;
    let pusher = cloud.client();
    pusher.logged_in("ci", "secret").push("tiny", "v1", &model, Way::Put).await?;
    pusher.logged_in("ci", "secret").push("server", "v1", &images::sleeper("server")?, Way::Put).await?;

    let archive = on.cluster.path("helpers.tar");
    images::write_archive(&images::with_file(&helper, "helpers/docker-credential-test")?, HELPERS, &archive)?;
    on.cluster.load(&archive, HELPERS).await?;
    let login = on.install("").await?;
    let config = format!("--from-literal=.dockerconfigjson={}", json!({"credHelpers": {address.to_string(): "test"}}));
    on.kubectl(&["create", "secret", "generic", "clouds", &config]).await?;
    let answer = format!("--from-literal=HELPER_ANSWER={}", json!({"Username": "ci", "Secret": "secret"}));
    on.kubectl(&["create", "secret", "generic", "identity", &answer]).await?;
    let values = format!("upstreams.credentials=clouds,upstreams.helperImage={HELPERS}");
    on.apply(&CHART, &format!("{values},extraEnvFrom[0].secretRef.name=identity")).await?;
    say("the chart gives the nodes a helper", on.rolled_out()).await?;
    let upstream = json!({
        "images": "cloud.example/**", "repositories": "models/**", "url": cloud.url,
        "credentials": "/etc/flotilla/upstreams/config.json", "share_private": true,
    });
    login.client.apply(&json!({"kind": "settings", "upstreams": [upstream]}).to_string()).await?;
    login.client.apply(ACCESS).await?;
    say("a pod reads the model in its image volume", reads_model(on, machine)).await
}

pub(super) async fn restart_with_containerd_2(machine: &Machine) -> anyhow::Result<()> {
    let names = ["containerd", "containerd-shim-runc-v2"];
    for (program, name) in tools::find(names)?.into_iter().zip(names) {
        fs::copy(program, machine.file("/usr/bin/new")?)?;
        machine.run(&format!("mv /usr/bin/new /usr/bin/{name}")).await?;
    }
    machine.power_off().await?;
    machine.power_on().await
}

async fn reads_model(on: &Installation, machine: &Machine) -> anyhow::Result<()> {
    let container = json!({
        "name": "server", "image": format!("{REGISTRY}/models/server:v1"),
        "volumeMounts": [{"name": "model", "mountPath": "/model"}],
    });
    let volume = json!({"name": "model", "image": {"reference": format!("{REGISTRY}/models/tiny:v1")}});
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "server"},
        "spec": {"nodeName": machine.name, "containers": [container], "volumes": [volume]},
    });
    on.create(&pod.to_string()).await?;
    with_retries(SOON, "the pod runs", async || {
        let status = &on.get("/api/v1/namespaces/flotilla/pods/server").await?["status"];
        status["containerStatuses"][0]["state"]["running"].as_object().map(drop).with_context(|| status.to_string())
    })
    .await?;
    let read = machine.run("cat /proc/[0-9]*/root/model/model.gguf").await?;
    ensure!(read.trim() == "1 2 3", "the container has {read:?}");
    Ok(())
}
