//! Clusters that differ from the usual one.

use std::fs;
use std::net::Ipv6Addr;
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use super::installation::{CHART, Installation, Login};
use super::load::Load;
use super::{backups, dead_machine, permissions, webhooks};
use crate::scenarios::say;

/// The first id of a range that OpenShift gives to a namespace. It is the user and the group of the volumes.
const USER: u32 = 1_000_680_000;

const WEBHOOK_KINDS: [&str; 2] = ["mutatingwebhookconfiguration", "validatingwebhookconfiguration"];

pub(super) async fn ipv6(on: &Installation) -> anyhow::Result<()> {
    let login = on.install(&format!("admission.enabled=true,{}", backups::VALUES)).await?;
    for pod in on.pods("flotilla").await? {
        let addresses = pod["status"]["podIPs"].as_array().context("no addresses")?;
        let is_ipv6 = |address: &str| address.parse::<Ipv6Addr>().is_ok();
        ensure!(addresses.iter().all(|address| address["ip"].as_str().is_some_and(is_ipv6)), "{addresses:?}");
    }
    everything_works(on, &login).await
}

/// OpenShift writes these ids into pods that name none. Here, the chart's values do. The image does not know the user.
pub(super) async fn random_user(on: &Installation) -> anyhow::Result<()> {
    let ids = [("runAsUser", USER), ("runAsGroup", 0), ("fsGroup", USER)];
    let ids = ids.map(|(name, id)| format!("podSecurityContext.{name}={id}")).join(",");
    let login = on.install(&format!("admission.enabled=true,{},{ids}", backups::VALUES)).await?;
    let machine = on.machine_of("flotilla-0").await?;
    let mut found = Vec::new();
    for process in fs::read_dir(machine.file("/proc")?)? {
        let path = process?.path();
        if fs::read(path.join("cmdline")).is_ok_and(|line| line.starts_with(b"/flotilla\0serve")) {
            let owner = fs::metadata(path)?;
            found.push((owner.uid(), owner.gid()));
        }
    }
    ensure!(found == [(USER, 0)], "the node runs with the user and group {found:?}");
    everything_works(on, &login).await
}

/// AKS is imitated, as Azure/AKS#4002 describes it. No upgrade here may use `--force-conflicts`.
pub(super) async fn aks(on: &Installation) -> anyhow::Result<()> {
    let login = on.install("admission.enabled=true").await?;
    webhooks::enforce(on, &login).await?;
    on.kubectl(&["label", "namespace", "default", "kubernetes.azure.com/managedby=aks"]).await?;
    say("elsewhere, the label of AKS exempts no namespace", webhooks::are_trusted(on)).await?;
    on.kubectl(&["label", "namespace", "default", "kubernetes.azure.com/managedby-"]).await?;

    say("edit the webhooks, as AKS did for earlier charts", edit_as_aks(on)).await?;
    for values in ["admission.failurePolicy=Fail", "admission.failurePolicy=Ignore,admission.excludeAksNamespaces=true"]
    {
        say(values, on.helm(&["upgrade", "flotilla", &CHART, "--reuse-values", "--set", values])).await?;
        for kind in WEBHOOK_KINDS {
            let installed = on.kubectl(&["get", kind, "flotilla", "-o=yaml"]).await?;
            ensure!(installed.contains("managedby") && installed.contains("enforcer/disabled"), "{installed}");
        }
        webhooks::are_trusted(on).await?;
    }
    Ok(())
}

async fn edit_as_aks(on: &Installation) -> anyhow::Result<()> {
    for kind in WEBHOOK_KINDS {
        let installed: Value = serde_json::from_str(&on.kubectl(&["get", kind, "flotilla", "-o=json"]).await?)?;
        let mut patch = vec![json!({"op": "remove", "path": "/metadata/annotations/admissions.enforcer~1disabled"})];
        for number in 0..installed["webhooks"].as_array().context("no webhooks")?.len() {
            let path = format!("/webhooks/{number}/namespaceSelector/matchExpressions/-");
            for (key, value) in [("control-plane", "true"), ("kubernetes.azure.com/managedby", "aks")] {
                let expression = json!({"key": key, "operator": "NotIn", "values": [value]});
                patch.push(json!({"op": "add", "path": path, "value": expression}));
            }
        }
        let patch = format!("--patch={}", json!(patch));
        on.kubectl(&["patch", kind, "flotilla", "--type=json", "--field-manager=admissionsenforcer", &patch]).await?;
    }
    Ok(())
}

async fn everything_works(on: &Installation, login: &Login) -> anyhow::Result<()> {
    say("the webhooks deny a pod", webhooks::enforce(on, login)).await?;
    say("pods run a pushed image", on.runs_pushed_image(login, "v1", &Vec::from_iter(&on.cluster.all))).await?;
    let load = Load::start(on, login).await?;
    load.during("roll all pods", async {
        on.kubectl(&["rollout", "restart", "statefulset/flotilla"]).await?;
        on.rolled_out().await
    })
    .await?;
    load.end().await?.is_on_every_pod(on, login).await?;
    say("back up", backups::back_up(on)).await?;
    say("the leader's machine dies", dead_machine::survives(on, login)).await?;
    permissions::check(on, 0..0).await
}
