//! Runs the commands in `docs/install` and `docs/reference/kubernetes.md`, as they stand on the pages. The code here
//! does what the text between them says.
//!
//! A new command in a known section is run with it. One in a new section fails the scenario until it is added here.

mod commands;
mod reader;

use std::fs;
use std::process::Command;

use anyhow::{Context as _, ensure};

use super::installation::{Installation, Login, REGISTRY, is_healthy};
use super::{SOON, clusters, faults, pod_logins};
use crate::client::Way;
use crate::distribution::Distribution;
use crate::machines::{images, is_ready};
use crate::namespaces::run;
use crate::tools;
use crate::wait::with_retries;
use reader::Reader;

/// How the commands begin that are left out, and why.
const CANNOT_RUN: [(&str, &str); 11] = [
    ("make image", "its result is the input of this scenario"),
    ("docker build ", "it downloads the image of Rust"),
    ("docker save ", "it needs the result of `docker build`"),
    ("kind ", "it downloads the image of its machines"),
    ("minikube ", "it downloads the image of its machines"),
    ("curl -sfL https://get.k3s.io", "it downloads k3s"),
    ("export KUBECONFIG=/etc/rancher/k3s", "it needs k3s"),
    ("sudo k3s ", "it needs k3s"),
    ("crictl ", "it needs a shell on a worker node, with crictl"),
    ("flotilla node-setup ", "it is for machines that the chart does not manage"),
    ("ctr images pull ", "it is for machines that the chart does not manage"),
];

const UPGRADE: &str = "helm upgrade flotilla deploy/chart -n flotilla -f flotilla.yaml";

pub(super) async fn manual(on: &Installation) -> anyhow::Result<()> {
    let _other = other_registry(on).await?;
    let mut reader = Reader::new(on, &CANNOT_RUN)?;
    quick_start(on, &mut reader).await?;
    let login = install_with_helm(on, &mut reader).await?;
    let_pods_pull(on, &mut reader, &login).await?;
    change_values(on, &mut reader).await?;
    install_reporters(on, &mut reader, &login).await?;
    operate(on, &mut reader, login).await?;
    reader.section("helm.md#Uninstall").await?;
    install_with_kubectl(on, &mut reader).await?;
    reader.finish()
}

/// `other.example.com`, for the reader and the machines. It also has the images that the manual takes from Docker Hub.
async fn other_registry(on: &Installation) -> anyhow::Result<Distribution> {
    let [program] = tools::find(["docker-registry"])?;
    let mut registry = Distribution::at(&program, &on.cluster.path("other"), (on.cluster.address, 80).into())?;
    registry.start().await?;
    for (repository, tag) in [("library/nginx", "alpine"), ("library/alpine", "3")] {
        registry.client().push(repository, tag, &images::sleeper(repository)?, Way::Put).await?;
    }
    let hosts = on.cluster.path("hosts");
    fs::write(&hosts, format!("127.0.0.1 localhost\n{} other.example.com\n", on.cluster.address))?;
    run(Command::new("mount").arg("--bind").arg(hosts).arg("/etc/hosts"))?;
    for machine in &on.cluster.all {
        let directory = machine.file("/etc/containerd/certs.d/other.example.com")?;
        fs::create_dir_all(&directory)?;
        // containerd 1.6 ignores a file without a host.
        fs::write(directory.join("hosts.toml"), format!("server = \"{0}\"\n[host.\"{0}\"]\n", registry.url))?;
    }
    Ok(registry)
}

async fn quick_start(on: &Installation, reader: &mut Reader<'_>) -> anyhow::Result<()> {
    reader.section("quick.md#3. Install Flotilla").await?;
    reader.section("quick.md#4. Push an image and run it").await?;
    reader.background = None;
    on.uninstall().await?;
    reader.shell("kubectl delete pod/web namespace/flotilla").await.map(drop)
}

async fn install_with_helm(on: &Installation, reader: &mut Reader<'_>) -> anyhow::Result<Login> {
    reader.only("helm.md#Install", &["kubectl create namespace", "kubectl label namespace"]).await?;
    reader.section("kubernetes.md#Create the CA for a whole domain").await?;
    let said = reader.section("helm.md#Install").await?;
    let password = said.lines().find_map(|line| line.strip_prefix("password: ")).context("no password")?;
    reader.placeholders.push(("PASSWORD", password.to_owned()));
    on.machines_are_set_up().await?;
    reader.section("kubernetes.md#If node-setup is not ready").await?;
    on.log_in(password.to_owned()).await
}

async fn let_pods_pull(on: &Installation, reader: &mut Reader<'_>, login: &Login) -> anyhow::Result<()> {
    login.client.push("prod/app", "v1", &images::sleeper("app")?, Way::Put).await?;
    let token = on.add_robot("robot").await?;
    login.client.apply("kind: access\nrules: [{who: ['robot:robot'], may: pull, repositories: ['**']}]").await?;
    reader.placeholders.push(("TOKEN", token));
    // The kubelets have no plugin yet, so only the Secret can be the reason why this pod runs.
    reader.section("pod-logins.md#Use a pull secret (imagePullSecrets)").await?;
    on.run_pod("default", &on.cluster.all[0], "prod/app:v1").await?.map_err(anyhow::Error::msg)?;
    reader.shell("kubectl delete secret flotilla").await?;

    pod_logins::activate(on).await?;
    reader.section("helm.md#Push a first image").await?;
    reader.background = None;
    reader.section("pod-logins.md#2. Restart the kubelets").await?;
    for pod in ["alpine", "app"] {
        with_retries(SOON, &format!("the pod {pod} runs"), async || {
            let pod = on.get(&format!("/api/v1/namespaces/default/pods/{pod}")).await?;
            ensure!(is_ready(&pod), "{}", pod["status"]);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn change_values(on: &Installation, reader: &mut Reader<'_>) -> anyhow::Result<()> {
    reader.append("flotilla.yaml", "admission:\n  enabled: true")?;
    reader.section("helm.md#Change values").await?;
    on.rolled_out().await?;
    reader.section("kubernetes.md#Bootstrap images and air-gapped installation").await?;
    reader.section("operate.md#If the cluster does not come back").await?;
    reader.append("flotilla.yaml", "  excludedNamespaces: [calico-system]")?;
    reader.section("operate.md#Remove the webhook").await?;
    let webhooks = on.kubectl(&["get", "validatingwebhookconfiguration", "flotilla", "-o=yaml"]).await?;
    ensure!(webhooks.contains("calico-system"), "{webhooks}");
    reader.shell("cp certs/ca.crt .").await?;
    reader.append("flotilla.yaml", "caBundle: {configMap: company-ca}")?;
    reader.section("kubernetes.md#Trust a private CA").await?;
    on.rolled_out().await
}

/// The registry's own cluster stands in for the other one.
async fn install_reporters(on: &Installation, reader: &mut Reader<'_>, login: &Login) -> anyhow::Result<()> {
    let own = vec![("TOKEN", on.add_robot("prod-eu").await?), ("registry.example.com", REGISTRY.to_owned())];
    let others = std::mem::replace(&mut reader.placeholders, own);
    login.client.apply("kind: access\nrules: [{who: ['robot:prod-eu'], may: report, clusters: [prod-eu]}]").await?;
    let cluster = "kind: cluster\nname: prod-eu";
    reader.section("reporter.md#Store the credentials").await?;

    login.client.apply(cluster).await?;
    reader.section("reporter.md#With Helm").await?;
    clusters::reports(on, "prod-eu").await?;
    reader.only("reporter.md#Uninstall", &["helm "]).await?;
    reader.shell("kubectl delete pods --all --ignore-not-found -n flotilla-reporter").await?;
    on.flotilla(&["delete", "cluster/prod-eu", "--yes"]).await?;

    login.client.apply(cluster).await?;
    reader.section("reporter.md#With kubectl").await?;
    reader.section("reporter.md#Check it").await?;
    clusters::reports(on, "prod-eu").await?;
    reader.section("reporter.md#Uninstall").await?;
    reader.placeholders = others;
    on.flotilla(&["delete", "cluster/prod-eu", "--yes"]).await.map(drop)
}

async fn operate(on: &Installation, reader: &mut Reader<'_>, login: Login) -> anyhow::Result<()> {
    reader.shell(&format!("{UPGRADE} --set replicas=5")).await?;
    on.rolled_out().await?;
    is_healthy(&login.client, 5).await?;
    reader.append("flotilla.yaml", "storage: {size: 100Gi}")?;
    reader.section("operate.md#Scale up and down").await?;
    reader.section("operate.md#Expand the volumes (resize a PVC)").await?;
    on.rolled_out().await?;
    is_healthy(&login.client, 3).await?;

    let machine = on.machine_of("flotilla-2").await?;
    machine.power_off().await?;
    with_retries(SOON, "the pod of a dead machine is taken out", async || {
        let events = on.kubectl(&["get", "events", "--field-selector=reason=PodTakenOut"]).await?;
        ensure!(events.contains("flotilla-2"), "{events}");
        Ok(())
    })
    .await?;
    let events = reader.section("operate.md#Worker node failure").await?;
    ensure!(events.contains("flotilla-2"), "{events}");
    machine.power_on().await?;
    is_healthy(&login.client, 3).await?;
    on.rolled_out().await?;

    let lost_disk = "operate.md#Replace a lost disk or PVC";
    reader.only(lost_disk, &["kubectl delete pvc", "kubectl delete pod", "kubectl exec"]).await?;
    on.rolled_out().await?;
    let before = is_healthy(&login.client, 3).await?.nodes.remove(0).secret;

    let rotation = "operate.md#Rotate the secret";
    reader.shell("flotilla secret new | sed -n 1p >> cluster.secret").await?;
    reader.only(rotation, &["kubectl create secret", "kubectl exec"]).await?;
    with_retries(2 * SOON, "all nodes have the new secret", async || {
        let status = is_healthy(&login.client, 3).await?;
        ensure!(status.nodes.iter().all(|member| member.secret != before), "{status:?}");
        Ok(())
    })
    .await?;
    on.kubectl(&["delete", "secret", "flotilla-secret"]).await?;
    reader.section(rotation).await?;
    on.rolled_out().await?;
    let login = on.log_in_again(login).await?;
    login.client.manifest("team/alpine", "3").await?.expect(&[200])?;

    faults::lose_all_volumes(on, &login).await?;
    reader.section(lost_disk).await?;
    on.rolled_out().await
}

async fn install_with_kubectl(on: &Installation, reader: &mut Reader<'_>) -> anyhow::Result<()> {
    reader.section("helm.md#Install with Kustomize").await?;
    reader.only("helm.md#Uninstall with Kustomize", &["kubectl delete statefulset"]).await?;
    on.has_no_pods("flotilla").await?;
    reader.shell("kubectl apply -k mine").await?;
    on.rolled_out().await?;
    let users = on.flotilla(&["user", "list"]).await?;
    ensure!(users.contains("alice"), "the nodes have lost their data: {users}");
    reader.section("helm.md#Uninstall with Kustomize").await.map(drop)
}
