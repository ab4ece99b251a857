//! What runs under a real API server of Kubernetes: `flotilla running`, and what `apply` and `block` say about it.

use std::collections::BTreeSet;
use std::time::Duration;

use actix_web::HttpResponse;
use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::Image;
use chaos_tests::kubernetes::Kubernetes;
use chaos_tests::signing::Key;
use chaos_tests::tools;
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use crate::fixture::{SOON, add, block_on, command, push_index, push_index_of, push_small, succeeds, tags_of};
use crate::foreign_text::{AWKWARD, ESCAPED, is_escaped};
use crate::problems::Views;
use crate::stand_in::{Proxy, on_registries_with, status};
use crate::upstreams::settings;

/// The architectures of the machines. The images have one more.
const MACHINES: [&str; 2] = ["amd64", "arm64"];

const NO_LATEST: &str =
    "{kind: policy, name: strict, mode: enforce, default: approve, rules: [{images: ['**:latest'], verb: deny}]}";

#[test]
#[ignore = "slow"]
fn what_is_promised_to_start_without_other_registries_starts_and_nothing_else_is_promised() -> Result<()> {
    let programs = tools::find(["etcd", "kube-apiserver", "kubectl"])?;
    let kubernetes = block_on(Kubernetes::start(programs))?;
    let kubeconfig = kubernetes.kubeconfig().display().to_string();
    let options = Options::with_args(["--kubeconfig", &kubeconfig, "--kubernetes-release", "flotilla"]);
    on_registries_with(options, async |origin, proxy, cluster| {
        let client = cluster.client();
        client.apply(&settings(&proxy.url, "registry_names: [reg.example]\n")).await?;
        let gone = run_images(&kubernetes, origin, cluster).await?;
        until_ok(SOON, "the lists that the leader has read at its start have expired", async || {
            for node in cluster.nodes() {
                let report = cluster.client_of(node).get("/api/v1/running").await?.expect(&[200])?.json();
                ensure!(report["images"][6].is_object() && report["platforms"][1].is_string(), "{report}");
            }
            let said = succeeds(cluster, &["running"]).await?;
            ensure!(said.ends_with("\n2 of 7 images would start if every other registry were down.\n"), "{said}");
            Ok(())
        })
        .await?;

        limits_end_the_fetching(proxy, cluster).await?;
        let said = until_ok(SOON, "the limit is over", async || {
            let (done, said) = command(cluster, &["running", "--fetch"]).await?;
            ensure!(
                !done && said.contains("cannot fetch hub.example/gone:v1") && said.contains("4 of 7 images"),
                "{said}"
            );
            Ok(said)
        });
        said.await?;
        proxy.now(|_| status(503));
        let report = client.get("/api/v1/running").await?.expect(&[200])?.json();
        for image in report["images"].as_array().context("a list")? {
            let pulled = pull(&client, image["image"].as_str().context("a name")?).await;
            ensure!(image["would_start"] == pulled.is_ok(), "{image}: {pulled:?}");
        }
        pull(&client, &format!("hub.example/gone@{gone}")).await.context("what the pod runs")?;
        let page = client.get("/ui/running").await?.expect(&[200])?.text();
        ensure!(page.contains("4 of 7 images") && page.contains("Deployment shop/web"), "{page}");
        let leader = cluster.client_of(cluster.leader().await?);
        leader.get("/api/v1/running").await?;
        ensure!(leader.get("/metrics").await?.text().contains("flotilla_running_images{would_start=\"false\"} 3"));

        let policy = cluster.folder().join("policy.yaml");
        std::fs::write(&policy, NO_LATEST)?;
        let said = succeeds(cluster, &["apply", "--yes", "-f", &policy.display().to_string()]).await?;
        let stopped: Vec<_> = said.lines().filter(|line| line.contains("could not start again")).collect();
        let wanted = "flotilla: reg.example/app:latest could not start again (policy strict: denied); used by CronJob shop/nightly";
        ensure!(stopped == [wanted], "{said}");
        ensure!(succeeds(cluster, &["running"]).await?.contains("3 of 7 images"));
        let said = succeeds(cluster, &["block", "hub.example/web:v1", "--reason", "x", "--dry-run"]).await?;
        for line in [
            "used by    Deployment shop/web",
            "used by    1 pod in shop",
            "without the webhooks: kube-system",
            "--no-fallback",
        ] {
            ensure!(said.contains(line), "{line}: {said}");
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn without_the_chart_running_images_are_kept_if_the_node_may_list_them() -> Result<()> {
    let programs = tools::find(["etcd", "kube-apiserver", "kubectl"])?;
    let kubernetes = block_on(Kubernetes::start(programs))?;
    let kubectl = async |arguments: &str| {
        let said = kubernetes.kubectl(&arguments.split(' ').collect::<Vec<_>>()).await?;
        ensure!(said.done, "{arguments}: {}", said.err);
        Ok(())
    };
    let folder = tempfile::tempdir()?;
    let kubeconfig = folder.path().join("kubeconfig").display().to_string();
    let admin = std::fs::read_to_string(kubernetes.kubeconfig())?;
    std::fs::write(&kubeconfig, admin.replace("token:", "as: registry, token:"))?;
    let options = Options { nodes: 1, ..Options::with_args(["--kubeconfig", &kubeconfig]) };
    on_registries_with(options, async |origin, proxy, cluster| {
        let client = cluster.client();
        let views = Views::of(cluster);
        client.apply(&settings(&proxy.url, "registry_names: [reg.example]\n")).await?;
        // A cache evicts images even without a quota.
        views.show(cluster, "running_images_unknown", "may not list deployments").await?;
        let retention = "{kind: retention, rules: [{repositories: app, keep_newest: 1}], quotas: [{repositories: 'hub/**', limit: 1MB}]}";
        client.apply(retention).await?;
        for tag in ["old", "runs"] {
            push_small(cluster, "app", tag).await?;
        }
        ensure!(!command(cluster, &["retention", "run"]).await?.0);
        ensure!(tags_of(&client, "app").await? == ["old", "runs"]);

        kubectl("create clusterrolebinding registry --clusterrole=cluster-admin --user=registry").await?;
        kubectl("run pushed --image=reg.example/app:runs").await?;
        for name in ["first", "second"] {
            origin.client().push(name, "v1", &Image::random(&mut rand::rng(), &[600_000]), Way::Put).await?;
            kubectl(&format!("run {name} --image=hub.example/{name}:v1")).await?;
        }
        push_small(cluster, "app", "new").await?;
        succeeds(cluster, &["retention", "run"]).await?;
        ensure!(tags_of(&client, "app").await? == ["new", "runs"]);
        views.lose(cluster, "running_images_unknown").await?;

        let (done, said) = command(cluster, &["running", "--fetch", "--mirrored", "hub.example"]).await?;
        ensure!(
            !done && said.contains("hub.example/second:v1 was not stored") && said.contains("2 of 3 images"),
            "{said}"
        );

        // Only `kubectl run` checks the name of an image. The API server does not.
        kubectl(&format!("set image pod/pushed pushed={AWKWARD}")).await?;
        until_ok(SOON, "the pod is listed", async || is_escaped(&succeeds(cluster, &["running"]).await?, ESCAPED))
            .await?;
        let policy = cluster.folder().join("policy.yaml");
        std::fs::write(&policy, NO_LATEST)?;
        is_escaped(&succeeds(cluster, &["apply", "--yes", "-f", &policy.display().to_string()]).await?, ESCAPED)?;
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_block_follows_what_pods_run_and_previews_agree_with_admission() -> Result<()> {
    let programs = tools::find(["etcd", "kube-apiserver", "kubectl"])?;
    let kubernetes = block_on(Kubernetes::start(programs))?;
    let kubeconfig = kubernetes.kubeconfig().display().to_string();
    let options = Options { nodes: 1, webhooks: true, ..Options::with_args(["--kubeconfig", &kubeconfig]) };
    on_registries_with(options, async |origin, proxy, cluster| {
        let client = cluster.client();
        client.apply(&settings(&proxy.url, "registry_names: [reg.example]\n")).await?;
        // The upstream has repaired the tag, and the hostile image never came through the cache.
        let (hostile, _) = push_small(origin, "tool", "v1").await?;
        push_small(origin, "tool", "v1").await?;
        let (innocent, _) = push_small(cluster, "app", "v1").await?;
        run_pod(&kubernetes, "scan", "hub.example/tool:v1", &hostile.digest).await?;
        run_pod(&kubernetes, "liar", &format!("hub.example/tool:v1@{}", innocent.digest), &innocent.digest).await?;
        run_pod(&kubernetes, "copy", "else.example/tool:v1", &hostile.digest).await?;
        let block = async |image: &str| command(cluster, &["block", image, "--reason", "x", "--yes"]).await;
        let (done, said) = block("hub.example/tool:v1").await?;
        for line in [
            "Pod default/scan",
            "Scanner default/scan get its digest",
            "default/liar names this tag",
            "pods run it as else.example/tool:v1",
        ] {
            ensure!(!done && said.contains(line) && !said.contains("no new pods"), "{line}: {said}");
        }
        client.manifest("hub/tool", &hostile.digest).await?.expect(&[403])?;
        client.manifest("app", "v1").await?.expect(&[200])?;
        let (done, said) = block(&format!("else.example/tool:v1@{}", hostile.digest)).await?;
        ensure!(done && said.contains("no new pods"), "{said}");
        let said = succeeds(cluster, &["running"]).await?;
        ensure!(
            said.contains("a blocked image runs in default/scan") && said.contains("2 pods run blocked images"),
            "{said}"
        );

        let (inner, _) = push_index(&origin.client(), "nested", "inner", &["amd64", "arm64"]).await?;
        let outer = push_index_of(&origin.client(), "nested", "v1", &[(&inner, "")]).await?;
        let key = Key::new()?;
        key.sign(&origin.client(), "nested", &outer).await?;
        run_pod(&kubernetes, "nested", "reg.example/hub/nested:v1", &outer).await?;
        // A list that was slow is used again for a while.
        until_ok(SOON, "the pod is listed", async || {
            ensure!(client.get("/api/v1/running").await?.text().contains("hub/nested"));
            Ok(())
        })
        .await?;
        let policy = cluster.folder().join("policy.yaml");
        let rules = "rules: [{images: ['**/nested'], verb: {require: {signed: [a]}}}]";
        std::fs::write(
            &policy,
            format!("{}---\n{{kind: policy, name: p, mode: enforce, default: approve, {rules}}}", key.signer("a")),
        )?;
        let said = succeeds(cluster, &["apply", "--yes", "-f", &policy.display().to_string()]).await?;
        ensure!(!said.contains("could not start again"), "nobody has pulled it, but it is signed: {said}");
        command(cluster, &["running", "--fetch"]).await?;
        proxy.now(|_| status(503));
        let report = client.get("/api/v1/running").await?.json();
        let nested =
            report["images"].as_array().into_iter().flatten().find(|image| image["repository"] == "hub/nested");
        ensure!(nested.is_some_and(|image| image["would_start"] == true), "{report}");
        let index = client.manifest("hub/nested", &inner).await?.expect(&[200])?.json();
        let own =
            index["manifests"][usize::from(cfg!(target_arch = "aarch64"))]["digest"].as_str().context("a digest")?;
        pull(&client, &format!("hub.example/nested@{own}")).await?;
        let said = succeeds(cluster, &["delete", "signer/a", "--yes"]).await?;
        ensure!(said.contains("reg.example/hub/nested:v1 could not start again"), "{said}");
        Ok(())
    })
}

/// Creates the pod of an operator, with the status that a kubelet would give it.
async fn run_pod(kubernetes: &Kubernetes, name: &str, image: &str, digest: &str) -> Result<()> {
    let owner = json!({"apiVersion": "a.example/v1", "kind": "Scanner", "name": name, "uid": "1", "controller": true});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "ownerReferences": [owner]}, "spec": {"containers": [{"name": "a", "image": image}]}});
    let created = kubernetes.kubectl_with(&["create", "-f", "-"], &pod.to_string()).await?;
    let status =
        json!({"status": {"containerStatuses": [{"name": "a", "image": image, "imageID": format!("any@{digest}")}]}});
    let patched =
        kubernetes.kubectl(&["patch", "pod", name, "--subresource=status", "-p", &status.to_string()]).await?;
    ensure!(created.done && patched.done, "{} {}", created.err, patched.err);
    Ok(())
}

/// Creates machines, and workloads with seven images. Returns the digest of one whose tag the upstream has deleted.
async fn run_images(kubernetes: &Kubernetes, origin: &Cluster, cluster: &Cluster) -> Result<String> {
    let mut digests = Vec::new();
    for repository in ["web", "setup", "gone"] {
        digests.push(push_index(&origin.client(), repository, "v1", &["amd64", "arm64", "s390x"]).await?.0);
    }
    origin.client().delete("/v2/gone/manifests/v1").await?.expect(&[202])?;
    for tag in ["v1", "latest"] {
        push_small(cluster, "app", tag).await?;
    }
    let object = |version: &str, kind: &str, name: &str, spec: Value| json!({"apiVersion": version, "kind": kind, "metadata": {"name": name, "namespace": "shop"}, "spec": spec});
    let spec = |image: &str| json!({"containers": [{"name": "a", "image": image}]});
    let workload = |spec: Value| json!({"selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}}, "spec": spec}});
    let owned = |mut object: Value, kind: &str| {
        object["metadata"]["ownerReferences"] =
            json!([{"apiVersion": "apps/v1", "kind": kind, "name": "web", "uid": "1"}]);
        object
    };
    let mut web = spec("hub.example/web:v1");
    web["initContainers"] = json!([{"name": "b", "image": "hub.example/setup:v1"}]);
    let mut job = spec("reg.example/app:latest");
    job["restartPolicy"] = "Never".into();
    let mut node_setup = object("apps/v1", "DaemonSet", "flotilla-node-setup", workload(spec("reg.example/app:v1")));
    node_setup["metadata"]["namespace"] = "default".into();
    node_setup["spec"]["template"]["spec"]["containers"][0]["args"] = json!(["node-setup", "--registry=hub.example"]);
    let mut objects = vec![
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}),
        node_setup,
        object("apps/v1", "Deployment", "web", workload(web)),
        owned(object("apps/v1", "ReplicaSet", "old", workload(spec("hub.example/web:v0"))), "Deployment"),
        owned(object("v1", "Pod", "web", spec(&format!("hub.example/web:v1@{}", digests[0]))), "ReplicaSet"),
        object(
            "batch/v1",
            "CronJob",
            "nightly",
            json!({"schedule": "@daily", "jobTemplate": {"spec": {"template": {"spec": job}}}}),
        ),
        object("v1", "Pod", "gone", spec("hub.example/gone:v1")),
        object("v1", "Pod", "deleted", spec("reg.example/app:deleted")),
        object("v1", "Pod", "foreign", spec("quay.io/some/tool:v1")),
    ];
    objects.extend(MACHINES.map(|name| {
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {"kubernetes.io/os": "linux", "kubernetes.io/arch": name}}})
    }));
    let unchecked = json!({"matchExpressions": [{"key": "kubernetes.io/metadata.name", "operator": "NotIn", "values": ["kube-system"]}]});
    objects.push(json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration", "metadata": {"name": "flotilla"},
        "webhooks": [{"name": "judge.flotilla.dev", "admissionReviewVersions": ["v1"], "sideEffects": "None",
            "clientConfig": {"url": "https://127.0.0.1:1"}, "namespaceSelector": unchecked}],
    }));
    let created = kubernetes
        .kubectl_with(
            &["create", "-f", "-"],
            &json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string(),
        )
        .await?;
    let status = json!({"status": {"containerStatuses": [{"name": "a", "image": "x", "imageID": format!("hub.example/gone@{}", digests[2])}]}});
    let patched = kubernetes
        .kubectl(&["patch", "pod", "gone", "-n", "shop", "--subresource=status", "-p", &status.to_string()])
        .await?;
    ensure!(created.done && patched.done, "{} {}", created.err, patched.err);
    Ok(digests.swap_remove(2))
}

async fn limits_end_the_fetching(proxy: &Proxy, cluster: &Cluster) -> Result<()> {
    proxy.now(|_| Some(HttpResponse::TooManyRequests().insert_header(("retry-after", "1")).finish()));
    let (done, said) =
        tokio::time::timeout(Duration::from_secs(60), command(cluster, &["running", "--fetch"])).await??;
    ensure!(
        !done && said.matches("fetching hub.example").count() == 1 && said.contains("Run this again later"),
        "{said}"
    );
    proxy.now(|_| None);
    Ok(())
}

/// Pulls an image for all machines, with the requests that containerd sends to a mirror.
async fn pull(client: &Client, image: &str) -> Result<()> {
    let (registry, rest) = image.split_once('/').context("a registry")?;
    let (repository, reference) = rest.split_once(['@', ':']).context("a reference")?;
    let get = async |path: String| {
        anyhow::Ok(client.get(&format!("/v2/{repository}/{path}?ns={registry}")).await?.expect(&[200])?.json())
    };
    let top = get(format!("manifests/{reference}")).await?;
    let mut manifests = vec![top.clone()];
    for entry in top["manifests"].as_array().into_iter().flatten() {
        if MACHINES.iter().any(|machine| entry["platform"]["architecture"] == *machine) {
            manifests.push(get(format!("manifests/{}", entry["digest"].as_str().context("a digest")?)).await?);
        }
    }
    let parts = manifests.iter().flat_map(|one| one["layers"].as_array().into_iter().flatten().chain([&one["config"]]));
    for digest in parts.filter_map(|part| part["digest"].as_str()).collect::<BTreeSet<_>>() {
        get(format!("blobs/{digest}")).await?;
    }
    Ok(())
}

#[test]
#[ignore = "slow"]
fn owners_see_where_their_images_run_and_what_runs_has_no_cooldown() -> Result<()> {
    let programs = tools::find(["etcd", "kube-apiserver", "kubectl"])?;
    let kubernetes = block_on(Kubernetes::start(programs))?;
    let kubeconfig = kubernetes.kubeconfig().display().to_string();
    let options = Options { nodes: 1, auth: true, ..Options::with_args(["--kubeconfig", &kubeconfig]) };
    on_registries_with(options, async |origin, proxy, cluster| {
        let root =
            cluster.client().logged_in("root", &add(cluster, &["robot", "add", "root", "--group", "admins"]).await?);
        let owner = cluster.client().logged_in("lead", &add(cluster, &["robot", "add", "lead"]).await?);
        root.apply("{kind: access, delegations: [{name: pay, path: pay, owners: ['robot:lead']}]}").await?;
        root.apply(
            &settings(&proxy.url, "registry_names: [reg.example]\n").replace("fresh_for", "min_age: 7d, fresh_for"),
        )
        .await?;
        let image = Image::random(&mut rand::rng(), &[100]);
        for (repository, pod) in [("pay/app", "checkout"), ("hidden/app", "hidden")] {
            root.push(repository, "v1", &image, Way::Put).await?;
            run_pod(&kubernetes, pod, &format!("reg.example/{repository}:v1"), &image.digest).await?;
        }
        let (runs, _) = push_small(origin, "tool", "v1").await?;
        let (moved, _) = push_small(origin, "tool", "v1").await?;
        run_pod(&kubernetes, "hidden-tool", "hub.example/tool:v1", &runs.digest).await?;

        until_ok(SOON, "the pods are listed", async || {
            let said = owner.get("/api/v1/running").await?.expect(&[200])?.text();
            ensure!(
                said.contains("reg.example/pay/app:v1") && !said.contains("hidden") && !said.contains("tool"),
                "{said}"
            );
            let inspection = owner.get("/api/v1/inspection?image=pay/app:v1").await?.expect(&[200])?.json();
            ensure!(inspection["used_by"] == json!(["1 pod in default"]), "{inspection}");
            Ok(root.pull_manifest("hub/tool", "v1", &runs.digest).await?)
        })
        .await?;
        root.manifest("hub/tool", &moved.digest).await?.expect(&[403])?;
        Ok(())
    })
}
