//! A real kubelet pulls private images with the credential provider that the chart installs.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use serde_json::{Value, json};

use super::{Installation, PROGRAMS, SOON, VALUES, chart, first_administrator, install, machine_can_pull, uninstall};
use crate::client::Way;
use crate::fixture::flotilla;
use crate::image::Image;
use crate::pods::{self, Pods, RealKubelet};
use crate::scenarios::say;
use crate::tools;
use crate::wait::until_ok;

const REGISTRY: &str = "flotilla.flotilla.svc:5000";

/// Where `node-setup` installs the provider unless the kubelet has others.
const CONFIG: &str = "etc/kubernetes/credential-provider/config.yaml";
const PROVIDERS: &str = "etc/kubernetes/credential-provider/bin";

/// The role that lets kubelets ask for tokens.
const TOKENS: &str = "flotilla:flotilla:tokens";

const ACCESS: &str = "
kind: access
rules:
  - {who: [anonymous], may: pull, repositories: [pause]}
  - {who: ['serviceaccount:prod/*'], may: pull, repositories: ['team/**']}
";

/// The provider of somebody else. The kubelet would not start if its strings became a number and a boolean.
const OF_OTHERS: &str = "
apiVersion: kubelet.config.k8s.io/v1
kind: CredentialProviderConfig
providers:
  - name: cloud
    apiVersion: credentialprovider.kubelet.k8s.io/v1
    matchImages: ['*.cloud.example']
    defaultCacheDuration: 12h
    env: [{name: ACCOUNT, value: '0123'}, {name: DEBUG, value: 'no'}]
";

/// The chart, and the second machine.
struct Cluster {
    machine: Option<RealKubelet>,
    kubelet: PathBuf,
    on: Installation,
}

/// Needs programs of `make tools`. Only for [`enclosed`](crate::scenarios::enclosed) processes.
pub async fn pod_logins() -> anyhow::Result<()> {
    let Some([etcd, api_server, kubectl, manager, helm]) = tools::find(PROGRAMS)? else { return Ok(()) };
    let Some([kubelet]) = tools::find(["conda/bin/kubelet"])? else { return Ok(()) };
    let pods = Pods::start([etcd, api_server, kubectl, manager], "flotilla").await?;
    let on = Installation { pods, helm, chart: chart(), history: Arc::default() };
    let mut cluster = Cluster { machine: None, kubelet, on };
    let result = steps(&mut cluster).await;
    drop(cluster.machine);
    cluster.on.pods.judged(result)
}

async fn steps(cluster: &mut Cluster) -> anyhow::Result<()> {
    say("install the chart, and push a private image", prepare(&cluster.on)).await?;
    cluster.restart().await?;
    say("an access rule lets one namespace pull", one_namespace(cluster)).await?;
    say("node-setup finds the flags of the kubelet", flags_are_found(cluster)).await?;
    say("podsMayPull lets a new namespace pull, without a Secret", every_namespace(cluster)).await?;
    say("the provider can be turned off and on again", off_and_on(&cluster.on)).await?;
    say("a token for another audience gets nothing", other_audience(cluster)).await?;
    say("the machine of an older kubelet loses the provider", older_kubelet(&cluster.on)).await?;
    say("the kubelet starts after the chart is uninstalled", starts_without_chart(cluster)).await
}

impl Cluster {
    /// Starts the machine without any images, and with the flags that `node-setup` asks for.
    async fn restart(&mut self) -> anyhow::Result<()> {
        self.machine = None;
        let pods = &self.on.pods;
        let flags = [("config", CONFIG), ("bin-dir", PROVIDERS)]
            .map(|(flag, path)| format!("--image-credential-provider-{flag}={}", pods.host_file(path).display()));
        self.machine = Some(RealKubelet::start(pods, &self.kubelet, &format!("{REGISTRY}/pause:v1"), &flags).await?);
        Ok(())
    }

    fn log(&self) -> String {
        self.machine.as_ref().map(RealKubelet::log).unwrap_or_default()
    }

    /// Runs the private image in a new namespace. Returns `running`, or why it cannot be pulled.
    async fn run(&self, namespace: &str) -> anyhow::Result<String> {
        let on = &self.on;
        on.kubectl(&["create", "namespace", namespace]).await?;
        let path = format!("/api/v1/namespaces/{namespace}");
        until_ok(SOON, "the namespace is ready", async || on.get(&format!("{path}/serviceaccounts/default")).await)
            .await?;
        let overrides = json!({"spec": {"nodeName": RealKubelet::NAME, "hostNetwork": true}});
        let (image, overrides) = (format!("--image={REGISTRY}/team/app:v1"), format!("--overrides={overrides}"));
        on.kubectl(&["run", "app", "--namespace", namespace, &image, "--image-pull-policy=Always", &overrides]).await?;
        until_ok(2 * SOON, "the pod runs, or its pull fails", async || {
            let status = &on.get(&format!("{path}/pods/app")).await?["status"];
            let state = &status["containerStatuses"][0]["state"];
            if state["running"].is_object() {
                return Ok("running".to_owned());
            }
            let reason = &state["waiting"]["reason"];
            ensure!(reason == "ErrImagePull" || reason == "ImagePullBackOff", "{status}");
            Ok(state["waiting"]["message"].to_string())
        })
        .await
    }

    async fn runs(&self, namespace: &str) -> anyhow::Result<()> {
        let outcome = self.run(namespace).await?;
        ensure!(outcome == "running", "{namespace}: {outcome}");
        Ok(())
    }

    async fn is_refused(&self, namespace: &str, reason: &str) -> anyhow::Result<()> {
        let outcome = self.run(namespace).await?;
        println!("in the namespace {namespace}: {outcome}");
        ensure!(outcome.contains(reason), "expected {reason}");
        Ok(())
    }
}

async fn prepare(on: &Installation) -> anyhow::Result<()> {
    let (config, other) = (on.pods.host_file(CONFIG), on.pods.host_file(PROVIDERS).join("cloud"));
    fs::create_dir_all(on.pods.host_file(PROVIDERS))?;
    fs::write(&config, OF_OTHERS)?;
    fs::write(&other, "#!/bin/sh\n")?;
    fs::set_permissions(other, Permissions::from_mode(0o755))?;
    // The stand-in has no process. As in a real pod, its version can only be read from the Node.
    let process = on.pods.host_file("proc/7");
    fs::create_dir_all(&process)?;
    fs::write(process.join("cmdline"), "kubelet\0")?;
    fs::write(process.join("status"), "Uid:\t0\nNSpid:\t7\n")?;
    report_version(on, "v1.34.3").await?;
    install(on, false).await?;
    let client = first_administrator(on).await?;
    client.apply(ACCESS).await?;
    for repository in ["pause", "team/app"] {
        client.push(repository, "v1", &sleeper(repository)?, Way::Put).await?;
    }
    machine_can_pull(on).await?;
    has_provider(on).await?;
    ensure!(fs::read_to_string(config)?.contains("*.cloud.example"), "the other provider is gone");
    Ok(())
}

/// Sets the version of the stand-in's kubelet.
async fn report_version(on: &Installation, version: &str) -> anyhow::Result<()> {
    let status = json!({"status": {"nodeInfo": {"kubeletVersion": version}}}).to_string();
    on.kubectl(&["patch", "node", "machine", "--subresource=status", "-p", &status]).await.map(drop)
}

async fn has_provider(on: &Installation) -> anyhow::Result<()> {
    until_ok(SOON, "the provider is installed", async || {
        let config = fs::read_to_string(on.pods.host_file(CONFIG))?;
        ensure!(config.contains("Audience: flotilla"), "{config}");
        Ok(())
    })
    .await
}

/// The process of a kubelet shows its version, and where its providers are.
async fn flags_are_found(cluster: &Cluster) -> anyhow::Result<()> {
    let root = tempfile::tempdir()?;
    let machine = cluster.machine.as_ref().context("a machine")?;
    symlink(machine.processes()?, root.path().join("proc"))?;
    let configuration = root.path().join(machine.configuration_file().strip_prefix("/")?);
    fs::create_dir_all(configuration.parent().context("a directory")?)?;
    fs::copy(machine.configuration_file(), configuration)?;
    let root = format!("--root={}", root.path().display());
    let names = ["--registry", REGISTRY, "--credentials-for", REGISTRY];
    let (is_done, said) =
        flotilla(&[&["node-setup", &root, "--mirror=https://127.0.0.1"], &names[..]].concat()).await?;
    let config = cluster.on.pods.host_file(CONFIG).display().to_string();
    ensure!(is_done && said.contains(&config) && said.contains("restart the kubelet"), "{said}");
    Ok(())
}

/// An image that only sleeps: this machine's `sleep` with its libraries.
fn sleeper(name: &str) -> anyhow::Result<Image> {
    let libraries = pods::run(Command::new("ldd").arg("/bin/sleep"))?;
    let libraries = libraries.split_whitespace().filter(|word| word.starts_with('/'));
    let packed = Command::new("tar").args(["--create", "--dereference", "/bin/sleep"]).args(libraries).output()?;
    ensure!(packed.status.success(), "{}", String::from_utf8_lossy(&packed.stderr));
    let layers = vec![Bytes::from(packed.stdout)];
    let mut config: Value = serde_json::from_slice(&Image::of_layers(layers.clone()).blobs[0])?;
    config["config"] = json!({"Entrypoint": ["/bin/sleep", "infinity"], "Labels": {"name": name}});
    Ok(Image::of(config.to_string().into(), layers))
}

async fn one_namespace(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.runs("prod").await?;
    cluster.is_refused("other", "403 Forbidden").await
}

async fn every_namespace(cluster: &Cluster) -> anyhow::Result<()> {
    let on = &cluster.on;
    on.helm(&["upgrade", "flotilla", &on.chart, "-n", "flotilla", "--set", VALUES, "--set=podsMayPull=true"]).await?;
    cluster.runs("new").await?;
    let names = on.kubectl(&["get", "secrets", "--all-namespaces", "--output=name"]).await?;
    let is_ours = |name: &str| name == "secret/flotilla-secret" || name.starts_with("secret/sh.helm.release.");
    ensure!(names.lines().all(is_ours), "{names}");
    until_ok(SOON, "the audit log names the pod's ServiceAccount", async || {
        let audit = on.pods.exec("flotilla-0", &["audit", "--who", "serviceaccount:new/default"]).await?;
        ensure!(audit.contains("team/app"), "{audit}");
        Ok(())
    })
    .await
}

async fn off_and_on(on: &Installation) -> anyhow::Result<()> {
    let off = "--set=nodeSetup.credentialProvider=false";
    on.helm(&["upgrade", "flotilla", &on.chart, "-n", "flotilla", "--reuse-values", off]).await?;
    until_ok(SOON, "the provider is removed", async || {
        let config = fs::read_to_string(on.pods.host_file(CONFIG))?;
        ensure!(!config.contains("flotilla"), "{config}");
        Ok(())
    })
    .await?;
    on.helm(&["rollback", "flotilla", "-n", "flotilla"]).await?;
    has_provider(on).await
}

/// The kubelet asks for another audience: first without the permission, as if the chart lacked its rule, then with it.
async fn other_audience(cluster: &mut Cluster) -> anyhow::Result<()> {
    let (on, config) = (&cluster.on, cluster.on.pods.host_file(CONFIG));
    // Otherwise, it would correct the configuration. The nodes are there, so it leaves its files.
    on.kubectl(&["delete", "daemonset", "flotilla-node-setup"]).await?;
    on.has_no_pods(Some("flotilla-node-setup")).await?;
    let text = fs::read_to_string(&config)?;
    fs::write(&config, text.replace("Audience: flotilla", "Audience: vault"))?;
    cluster.restart().await?;
    cluster.is_refused("no-token", "insufficient_scope").await?;
    let said = "not authorized to request tokens for this audience";
    ensure!(cluster.log().contains(said), "the kubelet does not log: {said}");
    let allow = json!([{"op": "add", "path": "/rules/0/resources/-", "value": "vault"}]).to_string();
    cluster.on.kubectl(&["patch", "clusterrole", TOKENS, "--type=json", "-p", &allow]).await?;
    cluster.is_refused("other-audience", "401 Unauthorized").await
}

async fn older_kubelet(on: &Installation) -> anyhow::Result<()> {
    report_version(on, "v1.33.5+k3s1").await?;
    on.helm(&["upgrade", "flotilla", &on.chart, "-n", "flotilla", "--set", VALUES, "--force-conflicts"]).await?;
    until_ok(SOON, "only the other provider is left", async || {
        let config = fs::read_to_string(on.pods.host_file(CONFIG))?;
        ensure!(!config.contains("flotilla") && config.contains("*.cloud.example"), "{config}");
        Ok(())
    })
    .await
}

async fn starts_without_chart(cluster: &mut Cluster) -> anyhow::Result<()> {
    let on = &cluster.on;
    // This time, it is the only provider.
    fs::remove_file(on.pods.host_file(CONFIG))?;
    report_version(on, "v1.34.3").await?;
    // After a restart of the kubelet, `node-setup` asks for its version at once.
    fs::rename(on.pods.host_file("proc/7"), on.pods.host_file("proc/8"))?;
    has_provider(on).await?;
    uninstall(on).await?;
    let config = fs::read_to_string(on.pods.host_file(CONFIG))?;
    ensure!(!config.contains("tokenAttributes"), "{config}");
    cluster.machine = None;
    let node = format!("/api/v1/nodes/{}", RealKubelet::NAME);
    on.pods.kubernetes.client().delete(&node).await?.expect(&[200])?;
    cluster.restart().await?;
    until_ok(SOON, "the kubelet registers its machine", async || cluster.on.get(&node).await).await.map(drop)
}
