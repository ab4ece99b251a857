//! Machines pull from the node in their own zone, and from another zone when that node fails.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};

use super::dead_machine::{FAILURE_GOAL, ready_endpoints};
use super::installation::{HOSTS_FILE, Installation, Login, PUBLIC, is_healthy};
use super::{SOON, permissions};
use crate::client::{Client, Way};
use crate::machines::{Machine, images};
use crate::scenarios::say;
use crate::wait::with_retries;

/// The zone of each machine.
const ZONES: [&str; 3] = ["a", "b", "c"];

/// The images. A machine pulls each one at most once, and they share no layer.
const BEFORE_FAILURE: &str = "before";
const DURING_FAILOVER: &str = "during";
const AFTER_FAILOVER: &str = "after";
const TAGS: [&str; 3] = [BEFORE_FAILURE, DURING_FAILOVER, AFTER_FAILOVER];

/// How much random data the layer of each image has.
const PADDING_BYTES: usize = 4 << 20;

const BLOB_BYTES: &str = r#"flotilla_http_sent_bytes_total{route="/v2/{repository}/blobs/{digest}",method="GET"}"#;
const CROSS_ZONE_PULLS: &str = r#"flotilla_cross_zone_bytes_total{reason="pull"}"#;
const CROSS_ZONE_PUSHES: &str = r#"flotilla_cross_zone_bytes_total{reason="push"}"#;

/// A zone, with its only machine and the node on it.
struct Zone<'a> {
    name: &'static str,
    machine: &'a Machine,
    pod: String,
    pod_address: String,
    /// Connects to the pod, not to the Service.
    client: Client,
}

/// A successful pull by a kubelet.
struct Pull {
    /// From the creation of the pod until it ran.
    took: Duration,
    /// The zones whose nodes sent blobs.
    served_by: Vec<&'static str>,
}

pub(super) async fn zones(on: &Installation) -> anyhow::Result<()> {
    ensure!(on.cluster.all.len() == ZONES.len(), "this scenario needs {} machines", ZONES.len());
    for (machine, zone) in on.cluster.all.iter().zip(ZONES) {
        on.kubectl(&["label", "node", &machine.name, &format!("topology.kubernetes.io/zone={zone}")]).await?;
    }
    let login = on.install("").await?;
    let zones = find_nodes(on, &login).await?;
    let all = Vec::from_iter(&zones);
    say("the nodes know their zones", status_shows_zones(on, &login, &all)).await?;
    say("each machine lists the node of its zone first", own_node_is_first(on, &all)).await?;
    say("every node gets the images", push_images(&login, &all)).await?;

    let mut usual = Duration::ZERO;
    for zone in &all {
        usual = usual.max(pull_in_own_zone(on, zone, BEFORE_FAILURE, &all).await?);
    }
    no_node_fetched_across_zones(&all).await?;

    // The failure of the leader is the worst case, because the others must also elect a new one.
    let leader = is_healthy(&login.client, ZONES.len()).await?.leader.context("no leader")?.name;
    let failed = zones.iter().find(|zone| zone.pod == leader).context("the zone of the leader")?;
    let others: Vec<&Zone> = zones.iter().filter(|zone| zone.pod != leader).collect();
    on.none_restarted().await?;
    say("the leader's pod loses its network", fails_over(on, failed, &others, usual)).await?;
    for zone in &others {
        pull_in_own_zone(on, zone, AFTER_FAILOVER, &others).await?;
    }
    no_node_fetched_across_zones(&others).await?;
    permissions::check(on, 0..0).await
}

async fn find_nodes<'a>(on: &'a Installation, login: &Login) -> anyhow::Result<Vec<Zone<'a>>> {
    let pods = on.pods("flotilla").await?;
    let mut zones = Vec::new();
    for (machine, name) in on.cluster.all.iter().zip(ZONES) {
        let pod = pods.iter().find(|pod| pod["spec"]["nodeName"] == machine.name);
        let pod = pod.with_context(|| format!("no node runs in zone {name}"))?;
        let address = &pod["status"]["podIP"];
        zones.push(Zone {
            name,
            machine,
            pod: pod["metadata"]["name"].as_str().context("a name")?.to_owned(),
            pod_address: address.as_str().context("an address")?.to_owned(),
            client: login.at(address)?,
        });
    }
    Ok(zones)
}

async fn status_shows_zones(on: &Installation, login: &Login, zones: &[&Zone<'_>]) -> anyhow::Result<()> {
    with_retries(SOON, "the cluster survives the loss of a zone", async || {
        let status = login.client.get("/api/v1/cluster").await?.expect(&[200])?.json();
        ensure!(status["verdict"] == "healthy" && status["survives_zone_loss"] == true, "{status}");
        Ok(())
    })
    .await?;
    // The command may ask a node that has not applied the last zone yet.
    with_retries(SOON, "`flotilla status` shows the zones", async || {
        let printed = on.flotilla(&["status"]).await?;
        ensure!(printed.contains("It survives the loss of a zone."), "{printed}");
        for zone in zones {
            let row = printed.lines().find(|line| line.split_whitespace().next() == Some(zone.pod.as_str()));
            let has_zone = row.is_some_and(|row| row.split_whitespace().any(|cell| cell == zone.name));
            ensure!(has_zone, "{} is not in zone {}: {printed}", zone.pod, zone.name);
        }
        Ok(())
    })
    .await
}

async fn own_node_is_first(on: &Installation, zones: &[&Zone<'_>]) -> anyhow::Result<()> {
    for zone in zones {
        let service = on.get(&format!("/api/v1/namespaces/flotilla/services/{}", zone.pod)).await?;
        let address = service["spec"]["clusterIP"].as_str().context("an address")?;
        let own = format!("[host.\"https://{address}:5000\"]");
        with_retries(SOON, &format!("{} lists {} first", zone.machine.name, zone.pod), async || {
            let hosts = fs::read_to_string(zone.machine.file(HOSTS_FILE)?)?;
            let first = hosts.lines().find(|line| line.starts_with("[host."));
            ensure!(first == Some(own.as_str()), "{own} is not the first host in {hosts}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Pushes the images, and waits until each zone has a copy.
async fn push_images(login: &Login, zones: &[&Zone<'_>]) -> anyhow::Result<()> {
    login.client.apply(PUBLIC).await?;
    for tag in TAGS {
        login.client.push("public/app", tag, &images::padded_sleeper(PADDING_BYTES)?, Way::Put).await?;
    }
    with_retries(SOON, "every node has every layer", async || {
        for member in is_healthy(&login.client, ZONES.len()).await?.nodes {
            let held = member.blobs.map_or(0, |blobs| blobs.held);
            ensure!(held == TAGS.len() as u64, "{} has {held}", member.name);
        }
        Ok(())
    })
    .await?;
    // If the nodes counted nothing at all, a count of zero for pulls would prove nothing.
    let copied = metric(zones, CROSS_ZONE_PUSHES).await?;
    ensure!(copied.iter().flatten().any(|bytes| *bytes > 0), "the copies were not counted: {copied:?}");
    Ok(())
}

/// Returns how long it took until the pod ran.
async fn pull_in_own_zone(
    on: &Installation,
    zone: &Zone<'_>,
    tag: &str,
    reachable: &[&Zone<'_>],
) -> anyhow::Result<Duration> {
    let Pull { took, served_by } = pull(on, zone, tag, reachable).await?;
    ensure!(served_by == [zone.name], "a pull in zone {} was served by {served_by:?}", zone.name);
    Ok(took)
}

/// The node fails silently, while its machine keeps pulling. A killed process would be the easier case: connections to it
/// are refused at once, and the kubelet restarts it.
async fn fails_over(on: &Installation, failed: &Zone<'_>, others: &[&Zone<'_>], usual: Duration) -> anyhow::Result<()> {
    failed.machine.cut_pod_network(&failed.pod_address).await?;
    let during = pull(on, failed, DURING_FAILOVER, others).await?;
    with_retries(SOON, "the pod leaves the Service", async || {
        ensure!(!ready_endpoints(on).await?.contains(&failed.pod), "{} is still in it", failed.pod);
        Ok(())
    })
    .await?;
    let after = pull(on, failed, AFTER_FAILOVER, others).await?;
    let delay = during.took.max(after.took).saturating_sub(usual);
    println!("longest delay of a pull: {:.1} s (goal: {} s)", delay.as_secs_f64(), FAILURE_GOAL.as_secs());
    ensure!(delay <= FAILURE_GOAL, "a pod started {delay:.1?} later than before the failure");
    Ok(())
}

/// Starts a pod in a zone. Fails unless the first attempt to pull succeeds, and the `reachable` nodes send the layer.
async fn pull(on: &Installation, zone: &Zone<'_>, tag: &str, reachable: &[&Zone<'_>]) -> anyhow::Result<Pull> {
    let before = metric(reachable, BLOB_BYTES).await?;
    let began = Instant::now();
    on.run_pod("default", zone.machine, &format!("public/app:{tag}")).await?.map_err(anyhow::Error::msg)?;
    let took = began.elapsed();
    let served_by = with_retries(SOON, "the nodes have counted the layer", async || {
        let now = metric(reachable, BLOB_BYTES).await?;
        let mut served_by = Vec::new();
        let mut total_bytes = 0;
        for (index, server) in reachable.iter().enumerate() {
            let sent_bytes = now[index].unwrap_or(0).saturating_sub(before[index].unwrap_or(0));
            if sent_bytes > 0 {
                served_by.push(server.name);
                total_bytes += sent_bytes;
            }
        }
        ensure!(total_bytes >= PADDING_BYTES as u64, "they sent {total_bytes} bytes");
        Ok(served_by)
    })
    .await?;
    println!("a pod in zone {} runs an image from zone {} ({took:.1?})", zone.name, served_by.join(" and "));
    Ok(Pull { took, served_by })
}

async fn no_node_fetched_across_zones(zones: &[&Zone<'_>]) -> anyhow::Result<()> {
    let fetched = metric(zones, CROSS_ZONE_PULLS).await?;
    ensure!(fetched.iter().all(|bytes| *bytes == Some(0)), "{CROSS_ZONE_PULLS} of the nodes is {fetched:?}");
    Ok(())
}

/// The value of a counter at the node of each zone; `None` where the node does not list it.
async fn metric(zones: &[&Zone<'_>], series: &str) -> anyhow::Result<Vec<Option<u64>>> {
    let mut values = Vec::new();
    for zone in zones {
        let page = zone.client.get("/metrics").await?.expect(&[200])?.text();
        let value = page.lines().find_map(|line| line.strip_prefix(series));
        values.push(value.map(|value| value.trim().parse::<u64>()).transpose()?);
    }
    Ok(values)
}
