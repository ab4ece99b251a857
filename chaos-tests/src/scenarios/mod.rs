//! What the registry promises to survive, each as one function: it prints its progress and figures,
//! and its error says which promise was broken.

mod admission;
mod age;
mod backup;
mod big_blob;
mod big_model;
mod catch_up;
mod ci_pushes;
mod clients;
mod come_and_go;
mod crash;
pub mod damage;
mod drill;
mod failover;
pub mod fairness;
mod full_disk;
mod garbage;
mod haproxy;
mod import;
mod incident;
mod kill_all;
mod kill_leader;
mod kubernetes;
mod limited_import;
mod load;
mod long_run;
pub mod membership;
mod million;
mod mixed;
mod no_quorum;
mod pages;
pub mod peers;
pub mod placement;
mod planted;
mod reporters;
mod reports;
mod rollout;
mod scanner;
mod search;
mod sick_node;
mod sign_on;
mod signatures;
mod sites;
mod upgrade;
mod upstreams;
mod watch;

pub use admission::{Size as AdmissionSize, admission};
pub use age::age;
pub use backup::backup;
pub use big_blob::big_blob;
pub use big_model::big_model;
pub use catch_up::{CatchUp, catch_up};
pub use ci_pushes::ci_pushes;
pub use clients::clients;
pub use come_and_go::{grow, lost_disk, zones};
pub use crash::crash;
pub use drill::drill;
pub use failover::failover;
pub use full_disk::full_disk;
pub use garbage::garbage;
pub use haproxy::haproxy;
pub use import::import;
pub use incident::incident;
pub use kill_all::kill_all;
pub use kill_leader::{freeze_leader, handover, kill_leader};
pub use kubernetes::{Choice as KubernetesChoice, kubernetes};
pub use limited_import::limited_import;
pub use long_run::long_run;
pub use million::million;
pub use mixed::mixed;
pub use no_quorum::no_quorum;
pub use pages::{PagesOptions, pages};
pub use planted::{PlantedPart, planted};
pub use reporters::reporters;
pub use reports::reports;
pub use rollout::{RolloutOptions, rollout};
pub use scanner::scanner;
pub use search::search;
pub use sick_node::{overload, sick_node};
pub use sign_on::sign_on;
pub use signatures::signatures;
pub use sites::{second_site, site_loss};
pub use upgrade::upgrade;
pub use upstreams::upstreams;
pub use watch::{races, watch};

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};

use crate::cluster::{Cluster, Node, program};
use crate::disk::Disk;
use crate::{machines, namespaces};

const MIB: u64 = 1 << 20;

/// Runs `chaos-tests` with these arguments in network and mount namespaces of its own. Needs root.
pub async fn enclosed(arguments: impl IntoIterator<Item = String>) -> anyhow::Result<()> {
    enclosed_by(&[], arguments).await
}

/// [`enclosed`], and with processes and control groups of its own, as [`machines`] need them.
pub async fn enclosed_for_machines(arguments: impl IntoIterator<Item = String>) -> anyhow::Result<()> {
    enclosed_by(&machines::ENCLOSURE, arguments).await
}

async fn enclosed_by(wrapper: &[&str], arguments: impl IntoIterator<Item = String>) -> anyhow::Result<()> {
    namespaces::require()?;
    let inner = [program("chaos-tests")?.display().to_string(), "--inside".to_owned()];
    let words: Vec<_> = wrapper.iter().map(ToString::to_string).chain(inner).chain(arguments).collect();
    namespaces::enclosed(words[0].as_ref(), &words[1..]).await
}

/// Gives each node a small disk of its own.
async fn small_disks(cluster: &Cluster, mib: u64) -> anyhow::Result<Vec<Disk>> {
    let mut disks = Vec::new();
    for node in cluster.nodes() {
        node.stop().await?;
        fs::remove_file(node.data_dir.join(".reserve"))?;
        disks.push(Disk::under(&node.data_dir, mib)?);
        node.restart()?;
    }
    cluster.wait_ready(Duration::from_secs(60)).await?;
    Ok(disks)
}

/// I15: prints the most memory that each living node has held; an error if one is over the limit.
fn check_peak_rss(cluster: &Cluster, limit_mib: u64) -> anyhow::Result<()> {
    let mut over = Vec::new();
    for node in cluster.nodes().iter().filter(|node| node.alive()) {
        let mib = node.peak_rss_bytes()? / MIB;
        println!("peak RSS of {}: {mib} MiB", node.name);
        if mib >= limit_mib {
            over.push(node.name.as_str());
        }
    }
    ensure!(over.is_empty(), "over {limit_mib} MiB of memory: {}", over.join(", "));
    Ok(())
}

/// Runs these parts of a scenario, functions of their own, one after the other.
macro_rules! each_part {
    ($($part:ident),+ $(,)?) => {
        $($crate::scenarios::say(stringify!($part), $part()).await?;)+
    };
}
use each_part;

async fn say(part: &str, running: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let began = Instant::now();
    running.await.with_context(|| part.replace('_', " "))?;
    println!("{} ({:.1} s)", part.replace('_', " "), began.elapsed().as_secs_f64());
    Ok(())
}

/// The value in the middle; of an even number, the upper one.
fn median(durations: &[Duration]) -> Duration {
    let mut sorted = durations.to_vec();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied().unwrap_or_default()
}

fn names(cluster: &Cluster) -> Vec<String> {
    cluster.nodes().iter().map(|node| node.name.clone()).collect()
}

fn all(cluster: &Cluster) -> Vec<&Node> {
    cluster.nodes().iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_in_the_middle() {
        let seconds = [5, 1, 3].map(Duration::from_secs);
        assert_eq!(median(&seconds), Duration::from_secs(3));
        assert_eq!(median(&[]), Duration::ZERO);
    }
}
