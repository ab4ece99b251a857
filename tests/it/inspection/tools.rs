//! The real cosign, syft, Trivy, oras and helm attach things, and a real API server of Kubernetes says what runs.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::kubernetes::Kubernetes;
use chaos_tests::reports::{Subject, scan};
use chaos_tests::tools;
use serde_json::{Value, json};

use super::{OPENSSL, contains, push_for, says};
use crate::fixture::{block_on, on_cluster_with};

/// The ways to attach a report. Each is the tag of an image, and has the commands for it and what `inspect` then says.
const WAYS: [(&str, &[&str], &str); 10] = [
    ("bundle", &["trivy cosign-vuln", "cosign attest --type=vuln"], "[verified] 1 critical (trivy, attested by ci)"),
    ("att", &["trivy cosign-vuln", "cosign2 attest --type=vuln"], "[verified] 1 critical (trivy, attested by ci)"),
    ("trivy", &["trivy json", "oras attach"], "[unverified] 1 critical (trivy, not signed)"),
    ("sarif", &["trivy sarif", "oras attach"], "[unverified] 1 critical (trivy, not signed)"),
    ("vex", &["trivy cyclonedx", "cosign attest --type=cyclonedx"], "[verified] 1 critical"),
    ("spdx", &["syft spdx-json", "cosign attest --type=spdxjson"], "[verified] 2 packages (syft, attested by ci)"),
    ("tags", &["syft spdx-tag-value", "cosign2 attest --type=spdx"], "[verified] 2 packages (syft, attested by ci)"),
    ("sbom", &["syft cyclonedx-json", "cosign2 attach sbom"], "[unverified] 3 packages (syft, not signed)"),
    ("xml", &["syft cyclonedx-xml", "oras attach"], "[unverified] 3 packages (syft, not signed)"),
    ("syft", &["syft syft-json", "oras attach"], "[unverified] 2 packages (syft, not signed)"),
];

/// Runs programs in a folder that has a key, a scan and the files of an image.
struct Workshop<'a> {
    folder: &'a Path,
    programs: PathBuf,
    host: &'a str,
}

impl<'a> Workshop<'a> {
    async fn new(cluster: &'a Cluster) -> Result<Self> {
        let host = cluster.node(0).url.trim_start_matches("http://");
        let shop = Self { folder: cluster.folder(), programs: tools::folder()?, host };
        let mut report = scan(&[OPENSSL], "amd64", 0)["scanner"]["result"].take();
        let package = json!({"PURL": "pkg:apk/alpine/libssl3@3.5.1", "UID": "1"});
        report["Results"][0]["Packages"] = json!([{"Name": "libssl3", "Version": "3.5.1", "Identifier": package}]);
        report["Results"][0]["Vulnerabilities"][0]["PkgIdentifier"] = package;
        report["Results"][0]["Vulnerabilities"][0]["VendorSeverity"] = json!({"nvd": 4});
        report["ArtifactType"] = "container_image".into();
        report["ArtifactName"] = "app".into();
        for (path, text) in [
            ("trivy.json", report.to_string().as_str()),
            ("root/etc/os-release", "ID=alpine\nVERSION_ID=3.23.2\n"),
            ("root/lib/apk/db/installed", "P:libssl3\nV:3.5.1\no:openssl\n\nP:busybox\nV:1.37.0\n\n"),
            ("chart/Chart.yaml", "{apiVersion: v2, name: shop, version: 1.0.0, description: Installs the shop}"),
        ] {
            let file = shop.folder.join(path);
            fs::create_dir_all(file.parent().context("a folder")?)?;
            fs::write(file, text)?;
        }
        shop.run("cosign generate-key-pair").await?;
        let signer =
            format!("{{kind: signer, name: ci, key: {:?}}}", fs::read_to_string(shop.folder.join("cosign.pub"))?);
        cluster.client().apply(&format!("{{kind: settings, registry_names: [reg.example]}}\n---\n{signer}")).await?;
        Ok(shop)
    }

    async fn run(&self, line: &str) -> Result<String> {
        let mut words = line.split(' ');
        let mut command = tokio::process::Command::new(self.programs.join(words.next().context("a program")?));
        command.args(words).current_dir(self.folder).env_clear().env("HOME", self.folder);
        let output =
            command.env("COSIGN_PASSWORD", "a test").env("SYFT_CHECK_FOR_APP_UPDATE", "false").output().await?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Adds what each program needs to work without any service.
    async fn step(&self, step: &str, image: &str) -> Result<()> {
        let image = format!("{}/{image}", self.host);
        let key = "--key=cosign.key --tlog-upload=false --yes";
        let (program, rest) = step.split_once(' ').context("arguments")?;
        let config = if program == "cosign" { " --use-signing-config=false" } else { "" };
        let line = match (program, rest) {
            ("trivy", format) => format!("trivy convert --format {format} --output report trivy.json"),
            ("syft", format) => format!("syft dir:root --output {format}=report"),
            ("oras", _) => format!("oras attach --plain-http --artifact-type example/report {image} report"),
            (_, "attach sbom") => format!("{step} --sbom report --type cyclonedx --input-format json {image}"),
            _ if rest.starts_with("sign") => format!("{step} {key}{config} {image}"),
            _ => format!("{step} --predicate report {key}{config} {image}"),
        };
        self.run(&line).await.map(drop)
    }
}

#[test]
#[ignore = "slow"]
fn reports_are_read_however_they_are_attached_and_searched_for_what_runs() -> Result<()> {
    let names = ["etcd", "kube-apiserver", "kubectl", "cosign", "cosign2", "oras", "syft", "trivy", "helm"];
    let [etcd, api_server, kubectl, ..] = tools::find(names)?;
    let kubernetes = block_on(Kubernetes::start([etcd, api_server, kubectl]))?;
    let options =
        Options { nodes: 1, ..Options::with_args(["--kubeconfig", &kubernetes.kubeconfig().display().to_string()]) };
    on_cluster_with(options, async |cluster| {
        let shop = Workshop::new(cluster).await?;
        let client = cluster.client();
        let mut pods = vec![pod("elsewhere", "other.example/app:v1")];
        for (tag, steps, wanted) in WAYS {
            let image = push_for(&client, "app", tag, "amd64").await?;
            for step in steps {
                shop.step(step, &format!("app@{}", image.digest)).await?;
            }
            says(cluster, &format!("inspect app:{tag}"), &[wanted]).await?;
            pods.push(pod(tag, &format!("reg.example/app:{tag}")));
        }
        let list = json!({"apiVersion": "v1", "kind": "List", "items": pods}).to_string();
        let created = kubernetes.kubectl_with(&["create", "-f", "-"], &list).await?;
        ensure!(created.done, "{}", created.err);
        chaos_tests::wait::until_ok(crate::fixture::SOON, "the node sees the pods", async || {
            let wanted = ["5 of 11 images have CVE-2026-1234", "6 of 11 images could not be judged", "3.5.2", "by ci"];
            says(cluster, "running --cve cve-2026-1234", &wanted).await
        })
        .await?;
        says(cluster, "running --cve CVE-2026-9999", &["No image is known to have", "For 2 of the unaffected"]).await?;
        says(cluster, "running --cve CVE-2026-9999", &["For 1 of the unaffected, the scan does not say how old it is"])
            .await?;
        says(
            cluster,
            "running --package busybox@1.37",
            &["5 of 11 images have the package busybox@1.37", "other.example/app:v1"],
        )
        .await?;
        let scanned = push_for(&client, "app", "trivy", "amd64").await?.digest;
        let subject = Subject { client: &client, repository: "app", digest: &scanned };
        subject.attach("application/vnd.example.grype+json", "{\"matches".to_owned(), json!({})).await?;
        says(cluster, "running --cve CVE-2026-9999", &["7 of 11 images could not be judged", "is unreadable"]).await?;
        says(cluster, "inspect app:att", &["Runs         1 pod in default"]).await?;
        contains(&client.get("/ui/repositories/app").await?.text(), &["Runs: 1 pod in default", "!sha256-"])?;
        contains(&client.get("/ui/running?search=openssl").await?.text(), &["libssl3 3.5.1"])?;

        shop.run("helm package chart").await?;
        shop.run(&format!("helm push shop-1.0.0.tgz oci://{}/charts --plain-http", shop.host)).await?;
        contains(&client.get("/?search=installs").await?.text(), &["charts/shop", "Helm chart", "Installs the shop"])?;
        says(cluster, "promote charts/shop:1.0.0 stable/shop", &[]).await?;
        shop.run(&format!("helm pull oci://{}/stable/shop --version 1.0.0 --plain-http", shop.host)).await.map(drop)
    })
}

fn pod(name: &str, image: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {"containers": [{"name": "main", "image": image}]}})
}

#[test]
#[ignore = "needs test tools"]
fn cosign_finds_the_signatures_of_source_and_target_after_a_promotion() -> Result<()> {
    tools::find(["cosign", "cosign2"])?;
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let shop = Workshop::new(cluster).await?;
        let digest = push_for(&cluster.client(), "staging/api", "v1", "amd64").await?.digest;
        let staging = format!("staging/api@{digest}");
        let prod = format!("prod/api@{digest}");
        says(cluster, "promote staging/api:v1 prod/api", &["0 attachments"]).await?;
        shop.step("cosign2 sign --annotations=by=operations", &prod).await?;
        shop.step("cosign2 sign --annotations=by=build", &staging).await?;
        shop.step("cosign sign", &staging).await?;
        for _ in 0..2 {
            says(cluster, "promote staging/api:v1 prod/api", &["2 attachments"]).await?;
        }
        shop.step("cosign2 sign --annotations=by=later", &prod).await?;
        let verify = format!("verify --key=cosign.pub --insecure-ignore-tlog {}/{prod}", shop.host);
        let verified = shop.run(&format!("cosign2 {verify}")).await?;
        ensure!(["operations", "build", "later"].map(|name| verified.matches(name).count()) == [1; 3], "{verified}");
        shop.run(&format!("cosign {verify}")).await?;
        says(cluster, "tag list prod/api --long", &["signed by ci", "!unverified"]).await.map(drop)
    })
}
