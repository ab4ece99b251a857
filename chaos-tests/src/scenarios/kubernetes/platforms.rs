//! Clusters that differ from the usual one.

use std::fs;
use std::net::Ipv6Addr;
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, ensure};

use super::installation::{Installation, Login};
use super::load::Load;
use super::{backups, dead_machine, permissions, webhooks};
use crate::scenarios::say;

/// The first id of a range that OpenShift gives to a namespace. It is the user and the group of the volumes.
const USER: u32 = 1_000_680_000;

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
