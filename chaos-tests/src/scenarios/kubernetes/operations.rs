//! What operators do on purpose: upgrade, scale, drain and uninstall.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, ensure};
use futures::TryFutureExt as _;
use serde_json::{Value, json};

use super::installation::{CHART, HOSTS_FILE, IMAGE, Installation, is_healthy};
use super::load::Load;
use super::pod_logins::{self, PLUGIN};
use super::{SOON, permissions, webhooks};
use crate::checkers::none_of;
use crate::machines::images;
use crate::scenarios::say;
use crate::tools;
use crate::wait::with_retries;

pub(super) const ADMISSION: &str = "admission.enabled=true";

/// The name of [`new_document`].
pub(super) const NEW_DOCUMENT: &str = "policy/new";

/// A document that the previous release cannot read, so it must wait for as long as that release can return.
pub(super) fn new_document() -> Value {
    let exception = json!({"findings": ["end-of-life"], "images": ["**/a"], "reason": "a test", "until": "2099-01-01"});
    let rule = json!({"images": ["**/a"], "verb": {"require": {"scanned": {"deny": "high"}}}, "except": [exception]});
    json!({"kind": "policy", "name": "new", "mode": "audit", "default": "approve", "rules": [rule]})
}

pub(super) async fn upgrade(on: &Installation) -> anyhow::Result<()> {
    let earlier = install_release(on, &tools::previous_folder()?).await?;
    let login = on.first_administrator().await?;
    webhooks::enforce(on, &login).await?;
    let level = is_healthy(&login.client, 3).await?.level;
    let all_run = async |image: &str| {
        settled(on).await?;
        for pod in on.pods("flotilla").await? {
            ensure!(pod["spec"]["containers"][0]["image"] == image, "{} does not run {image}", pod["metadata"]["name"]);
        }
        let now = is_healthy(&login.client, 3).await?.level;
        ensure!(now == level, "the level went from {level} to {now} before the upgrade was completed");
        Ok(())
    };

    // The earlier release may report a lost quorum while its pods look for each other to create the cluster.
    let lost = lost_quorums(on).await?;
    let load = Load::start(on, &login).await?;
    load.during("upgrade to this release", async {
        on.apply(&CHART, ADMISSION).await?;
        all_run(IMAGE).await
    })
    .await?;
    on.runs_pushed_image(&login, "upgraded", &[&on.cluster.all[0]]).await?;
    let document = new_document().to_string();
    ensure!(login.client.apply(&document).await.is_err(), "{NEW_DOCUMENT} is accepted too early");
    // Meanwhile, pods of this release only have the permissions of the earlier one.
    let mut rollback = permissions::position(on)?..0;
    load.during("go back to the earlier release", async {
        on.helm(&["rollback", "flotilla", "1"]).await?;
        all_run(&earlier).await
    })
    .await?;
    rollback.end = permissions::position(on)?;
    webhooks::are_trusted(on).await?;
    on.run_pod("default", &on.cluster.all[1], "public/app:upgraded").await?.map_err(anyhow::Error::msg)?;
    has_kept_quorum(on, &lost).await?;
    // Two pods may be down at once, so this step may lose the quorum.
    load.during("upgrade while the leader's pod is deleted", async {
        let leader = is_healthy(&login.client, 3).await?.leader.context("no leader")?;
        on.apply(&CHART, ADMISSION).await?;
        on.kubectl(&["delete", "pod", &leader.name]).await?;
        all_run(IMAGE).await
    })
    .await?;
    let lost = lost_quorums(on).await?;
    println!("Events of a lost quorum: {lost:?}");
    load.during("complete the upgrade", on.flotilla(&["cluster", "upgrade"]).map_ok(drop)).await?;
    webhooks::are_trusted(on).await?;
    println!("the level went from {level} to {}", is_healthy(&login.client, 3).await?.level);
    login.client.apply(&document).await?;
    load.during("roll all pods", async {
        on.kubectl(&["rollout", "restart", "statefulset/flotilla"]).await?;
        settled(on).await
    })
    .await?;
    load.during("delete two pods at once", async {
        on.kubectl(&["delete", "pod", "flotilla-0", "flotilla-1"]).await?;
        settled(on).await
    })
    .await?;
    has_kept_quorum(on, &lost).await?;
    load.end().await?.is_on_every_pod(on, &login).await?;
    webhooks::are_trusted(on).await?;
    on.runs_pushed_image(&login, "v1", &Vec::from_iter(&on.cluster.all)).await?;
    permissions::check(on, rollback).await
}

/// The names of the Events that say that a pod has seen no quorum for five seconds.
async fn lost_quorums(on: &Installation) -> anyhow::Result<Vec<String>> {
    let names = on.kubectl(&["get", "events", "--field-selector=reason=QuorumLost", "-o=name"]).await?;
    Ok(names.lines().map(str::to_owned).collect())
}

/// Checks that no Event but these `earlier` ones reports a lost quorum.
async fn has_kept_quorum(on: &Installation, earlier: &[String]) -> anyhow::Result<()> {
    let mut lost = lost_quorums(on).await?;
    lost.retain(|event| !earlier.contains(event));
    none_of("quorum lost", &lost)
}

pub(super) async fn settled(on: &Installation) -> anyhow::Result<()> {
    on.rolled_out().await?;
    on.machines_are_set_up().await?;
    on.none_restarted().await
}

pub(super) async fn scaling(on: &Installation) -> anyhow::Result<()> {
    let login = on.install("").await?;
    let has_nodes = async |nodes: usize| {
        settled(on).await?;
        is_healthy(&login.client, nodes).await.map(drop)
    };
    let load = Load::start(on, &login).await?;
    load.during("scale to 5 nodes with Helm", async {
        on.apply(&CHART, "replicas=5").await?;
        has_nodes(5).await
    })
    .await?;
    for nodes in [3, 1, 3] {
        load.during(&format!("cluster resize {nodes}"), async {
            on.flotilla(&["cluster", "resize", &nodes.to_string()]).await?;
            on.rolled_out().await?;
            // A single node survives no failure, so it is not called healthy.
            let status = login.client.get("/api/v1/cluster?current=true").await?.expect(&[200])?.json();
            ensure!(nodes > 1 || status["nodes"].as_array().is_some_and(|members| members.len() == 1), "{status}");
            if nodes > 1 { has_nodes(nodes).await } else { Ok(()) }
        })
        .await?;
    }
    load.end().await?.is_on_every_pod(on, &login).await?;
    on.runs_pushed_image(&login, "v1", &[&on.cluster.all[0]]).await?;
    permissions::check(on, 0..0).await
}

pub(super) async fn drain(on: &Installation) -> anyhow::Result<()> {
    let login = on.install("").await?;
    let leader = is_healthy(&login.client, 3).await?.leader.context("no leader")?.name;
    let first = on.machine_of(&leader).await?;
    let second = on.machine_of(if leader == "flotilla-0" { "flotilla-1" } else { "flotilla-0" }).await?;
    let load = Load::start(on, &login).await?;
    let drain = async |machine: &str, timeout: &str| {
        on.cluster.kubernetes.kubectl(&["drain", machine, "--ignore-daemonsets", "--timeout", timeout]).await
    };
    // Its volume is on that machine, so the pod cannot start anywhere else.
    load.during("drain the leader's machine", async {
        let said = drain(&first.name, "200s").await?;
        ensure!(said.done && said.out.contains(&leader), "{said:?}");
        Ok(())
    })
    .await?;
    load.during("a second machine cannot be drained", async {
        let said = drain(&second.name, "10s").await?;
        ensure!(!said.done && said.err.contains("disruption budget"), "{said:?}");
        Ok(())
    })
    .await?;
    load.during("reboot the first machine, and drain the second", async {
        first.power_off().await?;
        first.power_on().await?;
        on.kubectl(&["uncordon", &first.name]).await?;
        let said = drain(&second.name, "200s").await?;
        ensure!(said.done, "{said:?}");
        on.kubectl(&["uncordon", &second.name]).await?;
        on.rolled_out().await
    })
    .await?;
    load.end().await?.is_on_every_pod(on, &login).await?;
    permissions::check(on, 0..0).await
}

pub(super) async fn uninstall(on: &Installation) -> anyhow::Result<()> {
    let login = on.install("").await?;
    let acknowledged = Load::start(on, &login).await?.end().await?;
    pod_logins::activate(on).await?;
    say("uninstall", leaves_nothing(on)).await?;
    // The volumes and the Secret stay.
    on.apply(&CHART, "").await?;
    say("install again", settled(on)).await?;
    let login = on.log_in_again(login).await?;
    acknowledged.is_on_every_pod(on, &login).await?;
    pod_logins::activate(on).await?;
    on.runs_pushed_image(&login, "v1", &Vec::from_iter(&on.cluster.all)).await?;
    say("uninstall again", leaves_nothing(on)).await
}

/// The files of `node-setup` are removed from all machines, and the kubelets still start with their flags.
async fn leaves_nothing(on: &Installation) -> anyhow::Result<()> {
    on.uninstall().await?;
    for machine in &on.cluster.all {
        with_retries(SOON, &format!("nothing is left on {}", machine.name), async || {
            let hosts = machine.file(HOSTS_FILE)?;
            ensure!(!hosts.exists() && !hosts.with_file_name("ca.crt").exists(), "containerd is still configured");
            let config = pod_logins::config_of(machine)?;
            ensure!(!config.contains("tokenAttributes"), "the kubelet still has the plugin: {config}");
            // A placeholder is small.
            let programs = machine.run(&format!("find {PLUGIN}/bin -type f -size +1M")).await?;
            ensure!(programs.is_empty(), "the program is still there: {programs}");
            Ok(())
        })
        .await?;
        machine.restart_kubelet().await?;
    }
    Ok(())
}

/// Installs the chart and the image of a release from its folder, with the webhooks. Returns the name of the image.
pub(super) async fn install_release(on: &Installation, folder: &Path) -> anyhow::Result<String> {
    let chart = folder.join("chart").display().to_string();
    let description = fs::read_to_string(folder.join("chart/Chart.yaml"))?;
    let version = description.lines().find_map(|line| line.strip_prefix("appVersion: ")).context("no version")?;
    // Until the next release, today's image has the same version.
    let tag = format!("{}-released", version.trim_matches('"'));
    let name = format!("localhost/flotilla:{tag}");
    let archive = on.cluster.path("released.tar");
    images::write_archive(&images::flotilla(&folder.join("flotilla"))?, &name, &archive)?;
    on.cluster.load(&archive, &name).await?;
    on.apply(&chart, &format!("{ADMISSION},image.tag={tag}")).await?;
    say(&format!("install {name}"), settled(on)).await?;
    Ok(name)
}
