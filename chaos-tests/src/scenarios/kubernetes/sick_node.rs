//! What a half-dead node costs the clients of the Service.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};

use super::dead_machine::ready_endpoints;
use super::installation::{Installation, Login, is_healthy};
use crate::client::Way;
use crate::image::Image;
use crate::namespaces::run;
use crate::nemesis::Syncs;

/// How long each fault lasts.
const HELD_FOR: Duration = Duration::from_secs(30);

/// No push that begins later than this after the fault may fail.
const RECOVERY_GOAL: Duration = Duration::from_secs(15);

const BETWEEN_PUSHES: Duration = Duration::from_millis(250);

pub(super) async fn sick_node(on: &Installation) -> anyhow::Result<()> {
    let login = on.install("replicas=3").await?;

    let (leader, _) = leader_and_follower(on, &login).await?;
    iptables(&leader, "--append INPUT ! --in-interface lo --protocol tcp --dport 7000 --jump DROP")?;
    recovers(on, &login, &leader, "nobody can call the leader").await?;
    iptables(&leader, "--flush")?;

    let (leader, follower) = leader_and_follower(on, &login).await?;
    let pod = on.get(&format!("/api/v1/namespaces/flotilla/pods/{leader}")).await?;
    let address = pod["status"]["podIP"].as_str().context("an address")?;
    iptables(&follower, &format!("--append INPUT --source {address} --jump DROP"))?;
    recovers(on, &login, &follower, "a follower is cut off from the leader").await?;
    iptables(&follower, "--flush")?;
    on.none_restarted().await?;

    let (_, follower) = leader_and_follower(on, &login).await?;
    let disk = Syncs::hanging(process_of(&follower)?)?;
    recovers(on, &login, &follower, "the disk of a follower hangs").await?;
    drop(disk);
    leader_and_follower(on, &login).await.map(drop)
}

/// Waits until all pods are ready and healthy.
async fn leader_and_follower(on: &Installation, login: &Login) -> anyhow::Result<(String, String)> {
    on.rolled_out().await?;
    let status = is_healthy(&login.client, 3).await?;
    let leader = status.leader.context("no leader")?.name;
    let follower = status.nodes.into_iter().find(|node| node.name != leader).context("no follower")?;
    Ok((leader, follower.name))
}

/// Pushes through the Service while a fault lasts, with a new connection for each request.
async fn recovers(on: &Installation, login: &Login, sick: &str, fault: &str) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut pushes = Vec::new();
    while began.elapsed() < HELD_FOR {
        let client = login.client.clone();
        let image = Image::random(&mut rand::rng(), &[50_000]);
        let push = tokio::spawn(async move { client.push("sick", "latest", &image, Way::Put).await });
        pushes.push((began.elapsed(), push));
        tokio::time::sleep(BETWEEN_PUSHES).await;
    }
    let mut last_failure = Duration::ZERO;
    for (at, push) in pushes {
        if push.await?.is_err() {
            last_failure = at;
        }
    }
    println!("{fault}: the last push that failed began after {last_failure:.1?}");
    ensure!(last_failure <= RECOVERY_GOAL, "{fault}: pushes have not recovered in time");
    let ready = ready_endpoints(on).await?;
    ensure!(ready.len() == 2 && ready.iter().all(|pod| pod != sick), "{fault}: the Service has {ready:?}");
    Ok(())
}

/// Changes the firewall in the network namespace of a pod.
fn iptables(pod: &str, arguments: &str) -> anyhow::Result<()> {
    let pid = process_of(pod)?.to_string();
    run(Command::new("nsenter").args(["--target", &pid, "--net", "iptables", "--wait"]).args(arguments.split(' ')))
        .map(drop)
}

/// The id of a pod's node process. The enclosure only has the processes of this cluster.
fn process_of(pod: &str) -> anyhow::Result<u32> {
    let has = |pid: u32, file: &str, word: &str| {
        fs::read_to_string(format!("/proc/{pid}/{file}")).is_ok_and(|text| text.split('\0').any(|found| found == word))
    };
    let mut pids = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let found = pids.find(|pid| has(*pid, "cmdline", "serve") && has(*pid, "environ", &format!("HOSTNAME={pod}")));
    found.with_context(|| format!("{pod} has no process"))
}
