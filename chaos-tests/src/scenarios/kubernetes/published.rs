//! A rehearsal of the release workflow. A single node stands in for the registry of GitHub.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use serde_json::json;

use super::SOON;
use super::installation::{Installation, printed};
use crate::client::{Client, trusting_http};
use crate::cluster::binary;
use crate::scenarios::say;
use crate::wait::with_retries;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const VERSION: &str = env!("CARGO_PKG_VERSION");

pub(super) async fn published(on: &mut Installation) -> anyhow::Result<()> {
    let registry = format!("{}:5000", on.cluster.address);
    let image = format!("{registry}/acme/flotilla");
    let ca = on.cluster.path("published-ca.crt");
    let files = on.cluster.path("release-files");
    let root = on.cluster.path("trusted-root.json");
    let client = start_registry(on, &registry, &ca).await?;

    let script = async |name: &str, arguments: &[&Path]| {
        let mut command = tokio::process::Command::new(Path::new(ROOT).join(name));
        command.args(arguments).env("IMAGE", &image).env("FILES", &files).env("COMPRESSION", "none");
        command.env("SSL_CERT_FILE", &ca).env("NO_PROXY", "*").env("CARGO_NET_OFFLINE", "true");
        let output = command.output().await?;
        ensure!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    };
    say("build the files", script("deploy/release", &[&binary()?])).await?;
    say("start each file", script("deploy/try-files", &[&files])).await?;
    say("attest and publish", script("tests/tools/publish-with-test-root", &[&files, &root])).await?;
    say("a keyless policy can require the attestations", require_attestations(&client, &image, &root, &ca)).await?;

    let chart = format!("oci://{image}/charts/flotilla");
    let ca_file = format!("--ca-file={}", ca.display());
    on.helm(&["install", "flotilla", &chart, "--version", VERSION, "--create-namespace", &ca_file]).await?;
    say("install the published chart, without any value", on.rolled_out()).await?;
    on.machines_are_set_up().await?;
    let login = on.first_administrator().await?;
    say("pods run a pushed image", on.runs_pushed_image(&login, "v1", &Vec::from_iter(&on.cluster.all))).await
}

/// Writes its CA to a file, and makes the machines trust it.
async fn start_registry(on: &mut Installation, registry: &str, ca: &Path) -> anyhow::Result<Client> {
    let data = on.cluster.path("published");
    let mut command = Command::new(binary()?);
    command.env_clear().args(["serve", "--auth=off", "--listen", registry, "--data-dir"]).arg(&data);
    on.cluster.kubernetes.spawn("published", command)?;
    let client = Client::over(trusting_http(), vec![format!("https://{registry}")]);
    let settings = json!({"kind": "settings", "registry_names": [registry]}).to_string();
    with_retries(SOON, "the registry answers", async || client.apply(&settings).await).await?;

    fs::write(ca, printed(&["ca", &format!("--secret-file={}/cluster.secret", data.display())]).await?)?;
    for machine in &on.cluster.all {
        let folder = machine.file(&format!("/etc/containerd/certs.d/{registry}"))?;
        fs::create_dir_all(&folder)?;
        fs::copy(ca, folder.join("ca.crt"))?;
    }
    Ok(client)
}

async fn require_attestations(client: &Client, image: &str, root: &Path, ca: &Path) -> anyhow::Result<()> {
    // As tests/tools/sigstore/servers.sh has them.
    let signer = json!({
        "kind": "signer", "name": "release", "root": fs::read_to_string(root)?, "issuer": "http://127.0.0.1:24100/ci",
        "identity": "https://github.com/acme/workflows/.github/workflows/release.yaml@refs/tags/v*",
        "claims": {"repository": "https://github.com/acme/app"},
    });
    client.apply(&signer.to_string()).await?;
    for (statement, is_attested) in [("slsaprovenance1", true), ("cyclonedx", true), ("vuln", false)] {
        let require = json!({"signed": ["release"], "attested": {"type": statement, "by": ["release"]}});
        let rules = json!([{"images": [image], "verb": {"require": require}}]);
        let policy =
            json!({"kind": "policy", "name": "release", "mode": "enforce", "default": "approve", "rules": rules});
        client.apply(&policy.to_string()).await?;

        let mut explain = tokio::process::Command::new(binary()?);
        explain.env_clear().args(["policy", "explain", &format!("{image}:{VERSION}"), "--namespace=default"]);
        let output = explain.args(["--url", client.next_url(), "--node-ca"]).arg(ca).output().await?;
        let said = String::from_utf8(output.stdout).context("the verdict")?;
        ensure!(said.contains(if is_attested { "may run" } else { "may not run" }), "{statement}: {said}");
    }
    Ok(())
}
