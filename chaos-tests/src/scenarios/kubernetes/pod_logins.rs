//! Kubelets pull private images with the credential provider that the chart installs.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, ensure};
use serde_json::json;

use super::SOON;
use super::installation::{CHART, Installation};
use crate::client::Way;
use crate::machines::{Machine, images};
use crate::scenarios::say;
use crate::wait::with_retries;

/// Where `node-setup` installs the provider unless the kubelet has others.
pub(super) const PLUGIN: &str = "/etc/kubernetes/credential-provider";

/// Where the last machine has the provider of somebody else, as in EKS.
const OF_CLOUD: &str = "/etc/cloud-providers";

/// The role that lets kubelets ask for tokens.
const TOKENS: &str = "flotilla:flotilla:tokens";

const ACCESS: &str = "kind: access\nrules: [{who: ['serviceaccount:prod/*'], may: pull, repositories: ['team/**']}]";

/// The kubelet would not start if its strings became a number and a boolean.
const CLOUD_CONFIG: &str = "
apiVersion: kubelet.config.k8s.io/v1
kind: CredentialProviderConfig
providers:
  - name: cloud
    apiVersion: credentialprovider.kubelet.k8s.io/v1
    matchImages: ['*.cloud.example']
    defaultCacheDuration: 12h
    env: [{name: ACCOUNT, value: '0123'}, {name: DEBUG, value: 'no'}]
";

pub(super) async fn pod_logins(on: &Installation) -> anyhow::Result<()> {
    let [plain, other, cloud] = [0, 1, 2].map(|index| &on.cluster.all[index]);
    add_cloud_provider(cloud).await?;
    let login = on.install("").await?;
    login.client.apply(ACCESS).await?;
    login.client.push("team/app", "v1", &images::sleeper("private")?, Way::Put).await?;
    say("before its restart, a kubelet does not log in", is_refused(on, "prod", plain, "insufficient_scope")).await?;
    say("restart the kubelets", activate(on)).await?;
    say("an access rule lets one namespace pull", async {
        for machine in [plain, other, cloud] {
            runs(on, "prod", machine).await?;
        }
        is_refused(on, "other", plain, "403 Forbidden").await
    })
    .await?;
    say("podsMayPull lets a new namespace pull, without a Secret", every_namespace(on, plain)).await?;
    say("the provider can be turned off and on again", off_and_on(on, cloud)).await?;
    say("a kubelet without the feature gate loses the provider", without_feature_gate(other)).await?;
    say("a token for another audience gets nothing", other_audience(on, plain)).await
}

/// Waits for the provider on all machines, and restarts their kubelets as the manual says.
pub(super) async fn activate(on: &Installation) -> anyhow::Result<()> {
    for machine in &on.cluster.all {
        has_provider(machine, true).await?;
        set_flags(machine, directory_of(machine)?, "")?;
        restart_kubelet(on, machine).await?;
    }
    Ok(())
}

/// A kubelet that starts reports its pods as not ready until it has probed them, so the next one has to wait.
async fn restart_kubelet(on: &Installation, machine: &Machine) -> anyhow::Result<()> {
    machine.restart_kubelet().await?;
    // Once it has tried a new pod, it has reported on the others.
    ensure!(on.run_pod("default", machine, "absent:v1").await?.is_err(), "an image that does not exist runs");
    on.rolled_out().await
}

/// The kubelet's configuration of providers.
pub(super) fn config_of(machine: &Machine) -> anyhow::Result<String> {
    let path = format!("{}/config.yaml", directory_of(machine)?);
    fs::read_to_string(machine.file(&path)?).with_context(|| format!("{path} of {}", machine.name))
}

fn directory_of(machine: &Machine) -> anyhow::Result<&'static str> {
    Ok(if machine.file(OF_CLOUD)?.exists() { OF_CLOUD } else { PLUGIN })
}

fn set_flags(machine: &Machine, directory: &str, more: &str) -> anyhow::Result<()> {
    let flag = "--image-credential-provider";
    let flags = format!("{flag}-config={directory}/config.yaml {flag}-bin-dir={directory}/bin {more}");
    Ok(fs::write(machine.file("/etc/default/kubelet")?, format!("KUBELET_EXTRA_ARGS=\"{}\"\n", flags.trim()))?)
}

async fn add_cloud_provider(machine: &Machine) -> anyhow::Result<()> {
    let directory = machine.file(OF_CLOUD)?;
    fs::create_dir_all(directory.join("bin"))?;
    fs::write(directory.join("config.yaml"), CLOUD_CONFIG)?;
    fs::write(directory.join("bin/cloud"), "#!/bin/sh\n")?;
    fs::set_permissions(directory.join("bin/cloud"), Permissions::from_mode(0o755))?;
    set_flags(machine, OF_CLOUD, "")?;
    machine.restart_kubelet().await
}

async fn has_provider(machine: &Machine, is_wanted: bool) -> anyhow::Result<()> {
    with_retries(SOON, if is_wanted { "the provider is installed" } else { "the provider is removed" }, async || {
        let config = config_of(machine)?;
        ensure!(config.contains("Audience: flotilla") == is_wanted, "{}: {config}", machine.name);
        Ok(())
    })
    .await
}

/// Starts the private image in a namespace, which is created if necessary.
async fn start(on: &Installation, namespace: &str, machine: &Machine) -> anyhow::Result<Result<(), String>> {
    let account = format!("/api/v1/namespaces/{namespace}/serviceaccounts/default");
    if on.get(&account).await.is_err() {
        on.kubectl(&["create", "namespace", namespace]).await?;
        with_retries(SOON, "the namespace is ready", async || on.get(&account).await).await?;
    }
    on.run_pod(namespace, machine, "team/app:v1").await
}

async fn runs(on: &Installation, namespace: &str, machine: &Machine) -> anyhow::Result<()> {
    start(on, namespace, machine).await?.map_err(|reason| anyhow::anyhow!("{namespace} on {}: {reason}", machine.name))
}

async fn is_refused(on: &Installation, namespace: &str, machine: &Machine, expected: &str) -> anyhow::Result<()> {
    let reason = start(on, namespace, machine).await?.err().with_context(|| format!("the pod in {namespace} runs"))?;
    ensure!(reason.contains(expected), "expected {expected}: {reason}");
    Ok(())
}

async fn every_namespace(on: &Installation, machine: &Machine) -> anyhow::Result<()> {
    on.apply(&CHART, "podsMayPull=true").await?;
    runs(on, "new", machine).await?;
    let names = on.kubectl(&["get", "secrets", "--all-namespaces", "--output=name"]).await?;
    let is_ours = |name: &str| name == "secret/flotilla-secret" || name.starts_with("secret/sh.helm.release.");
    ensure!(names.lines().all(is_ours), "{names}");
    with_retries(SOON, "the audit log names the pod's ServiceAccount", async || {
        let audit = on.flotilla(&["audit", "--by", "serviceaccount:new/default"]).await?;
        ensure!(audit.contains("team/app"), "{audit}");
        Ok(())
    })
    .await
}

async fn off_and_on(on: &Installation, cloud: &Machine) -> anyhow::Result<()> {
    on.apply(&CHART, "podsMayPull=true,nodeSetup.credentialProvider=false").await?;
    for machine in &on.cluster.all {
        has_provider(machine, false).await?;
        restart_kubelet(on, machine).await?;
    }
    ensure!(config_of(cloud)?.contains("*.cloud.example"), "the other provider is gone");
    on.helm(&["rollback", "flotilla"]).await?;
    activate(on).await?;
    runs(on, "again", cloud).await
}

/// With the entry, this kubelet would not start.
async fn without_feature_gate(machine: &Machine) -> anyhow::Result<()> {
    set_flags(machine, PLUGIN, "--feature-gates=KubeletServiceAccountTokenForCredentialProviders=false")?;
    has_provider(machine, false).await?;
    machine.restart_kubelet().await
}

/// The kubelet asks for another audience: first without the permission, as if the chart lacked its rule, then with it.
async fn other_audience(on: &Installation, machine: &Machine) -> anyhow::Result<()> {
    // `node-setup` corrects the usual configuration, so this kubelet gets a copy, and `node-setup` leaves the machine.
    let config = config_of(machine)?.replace("Audience: flotilla", "Audience: vault");
    machine.run(&format!("cp -a {PLUGIN} /etc/vault")).await?;
    let elsewhere = json!({"spec": {"template": {"spec": {"nodeSelector": {"kubernetes.io/os": "none"}}}}});
    on.kubectl(&["patch", "daemonset", "flotilla-node-setup", "-p", &elsewhere.to_string()]).await?;
    on.has_no_pods("flotilla-node-setup").await?;
    fs::write(machine.file("/etc/vault/config.yaml")?, config)?;
    set_flags(machine, "/etc/vault", "")?;
    machine.restart_kubelet().await?;
    is_refused(on, "no-token", machine, "insufficient_scope").await?;
    let said = "not authorized to request tokens for this audience";
    let log = fs::read_to_string(machine.file("/var/log/kubelet.log")?)?;
    ensure!(log.contains(said), "the kubelet does not log: {said}");
    let allow = json!([{"op": "add", "path": "/rules/0/resources/-", "value": "vault"}]).to_string();
    on.kubectl(&["patch", "clusterrole", TOKENS, "--type=json", "-p", &allow]).await?;
    is_refused(on, "other-audience", machine, "401 Unauthorized").await
}
