//! Both major versions of the real cosign sign in each of their layouts, and a real API server of Kubernetes asks every node.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::kubernetes::Kubernetes;
use chaos_tests::tools;
use chaos_tests::wait::until_ok;

use crate::fixture::{SOON, push_small, succeeds};
use crate::signatures::POLICIES;
use crate::stand_in::{on_registries_with, status};
use crate::upstreams::settings;

const ATTEST: &str = "attest --type vuln --predicate scan.json";

/// The tag of an image, the major version of cosign, its arguments and variables, and the namespace that then admits the image.
const LAYOUTS: [(&str, usize, &str, &str, &str); 11] = [
    ("tag", 2, "sign", "", "signed"),
    ("referrer", 2, "sign --registry-referrers-mode=oci-1-1", "COSIGN_EXPERIMENTAL=1", "signed"),
    ("elsewhere", 2, "sign", "COSIGN_REPOSITORY=HOST/sigs", "signed"),
    ("bundle-2", 2, "sign --new-bundle-format", "", "signed"),
    ("scan-tag", 2, ATTEST, "", "scanned"),
    ("bundle", 3, "sign", "", "signed"),
    ("tag-3", 3, "sign --new-bundle-format=false", "", "signed"),
    ("elsewhere-3", 3, "sign", "COSIGN_REPOSITORY=HOST/sigs", "signed"),
    ("scan-bundle", 3, ATTEST, "", "scanned"),
    ("cached-tag", 2, "sign", "", "signed"),
    ("cached-bundle", 3, "sign", "", "signed"),
];

#[test]
#[ignore = "slow"]
fn pods_are_admitted_by_the_signatures_of_cosign_2_and_3_on_every_node() -> Result<()> {
    let [two, three, etcd, api_server, kubectl] =
        tools::find(["cosign2", "cosign", "etcd", "kube-apiserver", "kubectl"])?;
    on_registries_with(Options { webhooks: true, ..Options::default() }, async |origin, proxy, cluster| {
        let kubernetes = Kubernetes::start([etcd, api_server, kubectl]).await?;
        let folder = tempfile::tempdir()?;
        let cosign = Cosign { programs: [two, three], folder: folder.path() };
        cosign.run(3, &["generate-key-pair"], "").await?;
        let signer = format!(
            "kind: signer\nname: release\nrepository: sigs\nkey: {:?}",
            std::fs::read_to_string(folder.path().join("cosign.pub"))?
        );
        let more = "registry_names: [reg.example]\nimmutable_tags: [{name: all, repositories: app, tags: '*'}]\n";
        cluster.client().apply(&format!("{}---\n{signer}\n---{POLICIES}", settings(&proxy.url, more))).await?;
        let now = humantime::format_rfc3339_seconds(std::time::SystemTime::now());
        std::fs::write(
            folder.path().join("scan.json"),
            format!(r#"{{"metadata": {{"scanStartedOn": "{now}", "scanFinishedOn": "{now}"}}}}"#),
        )?;

        push_small(cluster, "app", "unsigned").await?;
        let mut images = vec![("reg.example/app:unsigned".to_owned(), "")];
        for (tag, version, arguments, variable, namespace) in LAYOUTS {
            let (target, registry) =
                if tag.starts_with("cached") { (origin, "hub.example") } else { (cluster, "reg.example") };
            let host = target.node(0).url.trim_start_matches("http://");
            let image = format!("{host}/app@{}", push_small(target, "app", tag).await?.0.digest);
            // Nothing goes to a service elsewhere.
            let mut arguments: Vec<_> =
                arguments.split(' ').chain(["--key=cosign.key", "--tlog-upload=false", "--yes", &image]).collect();
            arguments.extend((version == 3).then_some("--use-signing-config=false"));
            // A second signature moves the tag of the first, although all tags are immutable.
            for number in 0..if tag == "tag" { 2 } else { 1 } {
                let annotation = (number > 0).then_some("--annotations=again=true");
                let arguments: Vec<_> = arguments.iter().copied().chain(annotation).collect();
                cosign.run(version, &arguments, &variable.replace("HOST", host)).await.context(tag)?;
            }
            images.push((format!("{registry}/app:{tag}"), namespace));
        }
        for namespace in ["signed", "scanned"] {
            ensure!(kubernetes.kubectl(&["create", "namespace", namespace]).await?.done);
        }
        ask(&kubernetes, cluster, 0, &images).await?;
        proxy.now(|_| status(503));
        let leader = cluster.leader().await?;
        let position = cluster.nodes().iter().position(|node| node.name == leader.name).context("a leader")?;
        leader.kill();
        for other in [1, 2] {
            ask(&kubernetes, cluster, (position + other) % 3, &images).await?;
        }
        leader.restart()?;
        cluster.wait_ready(SOON).await?;
        ask(&kubernetes, cluster, position, &images).await
    })
}

/// Installs the webhooks of one node.
pub(crate) async fn call_node(kubernetes: &Kubernetes, cluster: &Cluster, node: usize) -> Result<()> {
    let (files, ports) = cluster.webhooks()?;
    let ca = files.authority.display().to_string();
    let url = format!("https://127.0.0.1:{}", ports[node]);
    let printed = succeeds(cluster, &["policy", "webhooks", "--webhook-ca", &ca, "--webhook-url", &url]).await?;
    let configurations = printed.lines().filter(|line| !line.starts_with("flotilla: ")).collect::<Vec<_>>().join("\n");
    let applied = kubernetes.kubectl_with(&["apply", "-f", "-"], &configurations).await?;
    ensure!(applied.done, "{}", applied.err);
    Ok(())
}

/// Has the API server call one node. Each image is admitted in the namespaces after it, and not in the others.
pub(crate) async fn ask(
    kubernetes: &Kubernetes,
    cluster: &Cluster,
    node: usize,
    images: &[(String, &str)],
) -> Result<()> {
    call_node(kubernetes, cluster, node).await?;
    let run = async |image: &str, namespace: &str| {
        kubernetes.kubectl(&["run", "p", "--image", image, "--dry-run=server", "-n", namespace]).await
    };
    let counted = async || cluster.metric(cluster.node(node), "flotilla_admission_requests_total").await;
    until_ok(SOON, "both webhooks of the node are called", async || {
        let before = counted().await?;
        run(&images[0].0, "signed").await?;
        ensure!(counted().await? >= before + 2.0);
        Ok(())
    })
    .await?;
    for (image, admitting) in images {
        for namespace in ["signed", "scanned"] {
            let said = run(image, namespace).await?;
            let is_right =
                if admitting.contains(namespace) { said.done } else { said.err.contains("denied the request") };
            ensure!(is_right, "node {node}, {image} in {namespace}: {} {}", said.out, said.err);
        }
    }
    Ok(())
}

struct Cosign<'a> {
    programs: [PathBuf; 2],
    folder: &'a Path,
}

impl Cosign<'_> {
    async fn run(&self, version: usize, arguments: &[&str], variable: &str) -> Result<()> {
        let mut command = tokio::process::Command::new(&self.programs[version - 2]);
        command.args(arguments).current_dir(self.folder).env_clear().envs(variable.split_once('='));
        let output = command.env("HOME", self.folder).env("COSIGN_PASSWORD", "only a test").output().await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }
}
