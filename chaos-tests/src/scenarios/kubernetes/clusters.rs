//! Several clusters use one registry, and reporters tell it what they run.

use std::fs::{self, File};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use serde::Deserialize;

use super::installation::{CHART, Installation, Login, REGISTRY};
use super::{SOON, permissions};
use crate::client::Way;
use crate::cluster::binary;
use crate::image::Image;
use crate::kubernetes::Kubernetes;
use crate::process::Process;
use crate::scenarios::say;
use crate::tools;
use crate::wait::with_retries;

const MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/reporter.yaml");
const REPOSITORY: &str = "public/app";

/// The names under which pods report the real cluster.
const BY_PODS: [&str; 2] = ["by-chart", "by-manifest"];

/// The name of the second API server.
const REMOTE: &str = "prod-eu";

/// The pods report every five minutes, so retention only succeeds if they answer when it asks. No tag matches the rule.
const DOCUMENTS: [&str; 5] = [
    "kind: cluster\nname: by-chart",
    "kind: cluster\nname: by-manifest",
    "kind: cluster\nname: prod-eu\nreport_every: 2s",
    "kind: access\nrules: [{who: ['robot:reporter'], may: report, clusters: [by-chart, by-manifest, prod-eu]}]",
    "kind: retention\nrules: [{repositories: 'public/**', keep_tags: [none]}]",
];

/// The output of `flotilla reporter list`.
#[derive(Debug, Deserialize)]
struct ReporterList {
    clusters: Vec<ListedCluster>,
}

#[derive(Debug, Deserialize)]
struct ListedCluster {
    name: String,
    images: u64,
    silent: bool,
}

pub(super) async fn clusters(on: &Installation) -> anyhow::Result<()> {
    let programs = tools::find(["etcd", "kube-apiserver", "kubectl"])?;
    let login = on.install("").await?;
    let mut remote = Kubernetes::start(programs).await?;
    on.runs_pushed_image(&login, "local", &[&on.cluster.all[0]]).await?;
    push(&login, &["pod", "workload", "late", "unused"]).await?;
    start_using(&remote, &["run"], "pod").await?;
    start_using(&remote, &["create", "deployment"], "workload").await?;

    let user = format!("reporter:{}", on.add_robot("reporter").await?);
    for document in DOCUMENTS {
        login.client.apply(document).await?;
    }
    fs::write(on.cluster.path("ca.crt"), on.flotilla(&["ca"]).await?)?;
    say("a pod from the chart reports", install_chart(on, &user)).await?;
    say("a pod from the manifest reports", install_manifest(on, &user)).await?;
    say("an upgrade does not turn a registry into a reporter, or the reverse", releases_keep_their_kind(on)).await?;
    let reporter = start_reporter(on, &remote, &user).await?;
    say("a process reports for the second API server", reports(on, REMOTE)).await?;
    say("`running` and `block` name the cluster", commands_name_clusters(on)).await?;
    say("retention deletes only what no cluster uses", async {
        start_using(&remote, &["run"], "late").await?;
        retention_leaves(on, &login, &["late", "local", "pod", "workload"]).await
    })
    .await?;
    say("remove the pods, and retire their names", remove_pods(on)).await?;

    // The reporter still reaches the registry, and must not repeat its last report.
    remote.hang()?;
    say("nothing is deleted while the second API server hangs", retention_pauses(on, &login)).await?;
    remote.resume()?;
    say("deletion continues when it is back", async {
        reports(on, REMOTE).await?;
        let said = remote.kubectl(&["delete", "pod", "late"]).await?;
        ensure!(said.done, "{}", said.err);
        retention_leaves(on, &login, &["local", "pod", "workload"]).await
    })
    .await?;

    drop((reporter, remote));
    say("nothing is deleted while the second cluster is switched off", retention_pauses(on, &login)).await?;
    on.flotilla(&["delete", "--yes", &format!("cluster/{REMOTE}")]).await?;
    say("deletion continues when it is retired", retention_leaves(on, &login, &["local"])).await?;
    on.none_restarted().await
}

/// Waits until the registry has a current report of this cluster.
pub(super) async fn reports(on: &Installation, name: &str) -> anyhow::Result<()> {
    with_retries(SOON, &format!("{name} reports"), async || {
        let cluster = listed(on, name).await?;
        ensure!(!cluster.silent && cluster.images > 0, "{cluster:?}");
        Ok(())
    })
    .await
}

async fn listed(on: &Installation, name: &str) -> anyhow::Result<ListedCluster> {
    let list: ReporterList = serde_json::from_str(&on.flotilla(&["reporter", "list", "--json"]).await?)?;
    list.clusters.into_iter().find(|cluster| cluster.name == name).with_context(|| format!("{name} is not listed"))
}

async fn push(login: &Login, tags: &[&str]) -> anyhow::Result<()> {
    for tag in tags {
        login.client.push(REPOSITORY, tag, &Image::random(&mut rand::rng(), &[2_000]), Way::Put).await?;
    }
    Ok(())
}

async fn tags(login: &Login) -> anyhow::Result<Vec<String>> {
    let response = login.client.get(&format!("/v2/{REPOSITORY}/tags/list")).await?.expect(&[200])?;
    Ok(serde_json::from_value(response.json()["tags"].take())?)
}

/// Creates a pod or a workload with this command of kubectl, and names it after its tag.
async fn start_using(cluster: &Kubernetes, command: &[&str], tag: &str) -> anyhow::Result<()> {
    let image = format!("--image={REGISTRY}/{REPOSITORY}:{tag}");
    let said = cluster.kubectl(&[command, &[tag, &image]].concat()).await?;
    ensure!(said.done, "{}", said.err);
    Ok(())
}

/// Creates a namespace with the profile `restricted`, the login and the certificate authority.
async fn prepare_namespace(on: &Installation, namespace: &str, user: &str) -> anyhow::Result<()> {
    on.kubectl(&["create", "namespace", namespace]).await?;
    on.kubectl(&["label", "namespace", namespace, "pod-security.kubernetes.io/enforce=restricted"]).await?;
    let user = format!("--from-literal=user={user}");
    on.kubectl(&["create", "-n", namespace, "secret", "generic", "flotilla-reporter", &user]).await?;
    let authority = format!("--from-file={}", on.cluster.path("ca.crt").display());
    on.kubectl(&["create", "-n", namespace, "configmap", "flotilla-reporter", &authority]).await.map(drop)
}

async fn install_chart(on: &Installation, user: &str) -> anyhow::Result<()> {
    prepare_namespace(on, "by-chart", user).await?;
    let values = format!(
        "--set=image.repository=localhost/flotilla,reporter.cluster=by-chart,reporter.url=https://{REGISTRY},\
         reporter.credentials=flotilla-reporter,reporter.authority=flotilla-reporter"
    );
    on.helm(&["install", "-n", "by-chart", "flotilla", &CHART, &values]).await?;
    reports(on, "by-chart").await
}

async fn install_manifest(on: &Installation, user: &str) -> anyhow::Result<()> {
    prepare_namespace(on, "flotilla-reporter", user).await?;
    let manifest = fs::read_to_string(MANIFEST)?
        .replace("my-cluster", "by-manifest")
        .replace("my-registry.invalid", REGISTRY)
        .replace("my-images.invalid", "localhost");
    let said = on.cluster.kubernetes.kubectl_with(&["apply", "-f", "-"], &manifest).await?;
    ensure!(said.done && said.err.is_empty(), "{}", said.err);
    reports(on, "by-manifest").await
}

async fn releases_keep_their_kind(on: &Installation) -> anyhow::Result<()> {
    for (namespace, values, reason) in [
        ("flotilla", "--set=reporter.cluster=a,reporter.url=https://a.example", "this release is a registry"),
        ("by-chart", "--reset-values", "this release is a reporter"),
    ] {
        let image = "--set=image.repository=localhost/flotilla";
        let result = on.helm(&["upgrade", "-n", namespace, "flotilla", &CHART, image, values]).await;
        ensure!(result.as_ref().is_err_and(|error| error.to_string().contains(reason)), "{result:?}");
    }
    on.helm(&["upgrade", "-n", "by-chart", "flotilla", &CHART, "--reuse-values"]).await
}

/// Also checks that they had the permissions that they needed.
async fn remove_pods(on: &Installation) -> anyhow::Result<()> {
    for namespace in ["by-chart", "flotilla-reporter"] {
        permissions::check_reporter(on, namespace).await?;
        on.kubectl(&["delete", "-n", namespace, "deployment/flotilla-reporter", "--cascade=foreground"]).await?;
    }
    for name in BY_PODS {
        on.flotilla(&["delete", "--yes", &format!("cluster/{name}")]).await?;
    }
    Ok(())
}

async fn start_reporter(on: &Installation, cluster: &Kubernetes, user: &str) -> anyhow::Result<Process> {
    let address = on.kubectl(&["get", "service", "flotilla", "-o=jsonpath={.spec.clusterIP}"]).await?;
    let mut command = Command::new(binary()?);
    command.args(["reporter", "run", "--cluster", REMOTE, "--url", &format!("https://{address}:5000")]);
    command.arg("--kubeconfig").arg(cluster.kubeconfig());
    command.env_clear().env("FLOTILLA_USER", user).env("FLOTILLA_CA", on.cluster.path("ca.crt"));
    command.stdin(Stdio::null()).stderr(File::create(on.cluster.path("reporter.log"))?);
    Ok(Process::start(command)?)
}

async fn commands_name_clusters(on: &Installation) -> anyhow::Result<()> {
    let running = on.flotilla(&["running"]).await?;
    let of_remote = on.flotilla(&["running", "--cluster", REMOTE]).await?;
    for (tag, is_remote) in [("pod", true), ("workload", true), ("local", false)] {
        let image = format!("{REGISTRY}/{REPOSITORY}:{tag}");
        ensure!(of_remote.contains(&image) == is_remote, "{tag}: {of_remote}");
        let rows: String = running.split_inclusive('\n').filter(|line| line.contains(&image)).collect();
        let plan = on.flotilla(&["block", &image, "--reason=test", "--dry-run"]).await?;
        for text in [rows, plan] {
            ensure!(text.contains(REMOTE) == is_remote, "{tag}: {text}");
            ensure!(BY_PODS.iter().all(|name| text.contains(name) != is_remote), "{tag}: {text}");
        }
    }
    Ok(())
}

async fn retention_leaves(on: &Installation, login: &Login, wanted: &[&str]) -> anyhow::Result<()> {
    on.flotilla(&["retention", "run"]).await?;
    let left = tags(login).await?;
    ensure!(left == wanted, "the tags are {left:?} instead of {wanted:?}");
    has_problem(login, false).await
}

/// The run begins at once, so it must not rely on the cluster being known as silent.
async fn retention_pauses(on: &Installation, login: &Login) -> anyhow::Result<()> {
    push(login, &["unused"]).await?;
    let before = tags(login).await?;
    let result = on.flotilla(&["retention", "run"]).await;
    ensure!(result.as_ref().is_err_and(|error| error.to_string().contains(REMOTE)), "{result:?}");
    has_problem(login, true).await?;
    let cluster = listed(on, REMOTE).await?;
    ensure!(cluster.silent && cluster.images > 0, "{cluster:?}");
    let left = tags(login).await?;
    ensure!(left == before, "the tags are {left:?} instead of {before:?}");
    Ok(())
}

async fn has_problem(login: &Login, is_expected: bool) -> anyhow::Result<()> {
    let what = if is_expected { "cluster_silent appears" } else { "cluster_silent disappears" };
    with_retries(SOON, what, async || {
        let status = login.client.get("/api/v1/cluster").await?.expect(&[200])?.json();
        let mut problems = status["problems"].as_array().into_iter().flatten();
        ensure!(problems.any(|problem| problem["name"] == "cluster_silent") == is_expected, "{}", status["problems"]);
        Ok(())
    })
    .await
}
