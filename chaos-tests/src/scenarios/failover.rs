//! How long writes pause when the leader's process dies, and when it falls silent: Flotilla and etcd take turns, both
//! with their defaults.
//!
//! A write begins every 10 ms, at the next of the nodes that do not lead, whether or not earlier ones have ended. The pause
//! lasts from the fault until the first write that began after it is acknowledged.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use rand::RngExt as _;

use super::{all, median};
use crate::client::{Client, Method, Way};
use crate::cluster::{Cluster, Options};
use crate::etcd::Etcd;
use crate::fixture::{GROWN, on_own_cluster};
use crate::image::{Image, OCI_MANIFEST};
use crate::process::Signal;

const WRITE_EVERY: Duration = Duration::from_millis(10);

/// How long writes go on before each fault, at least.
const LOADED_FOR: Duration = Duration::from_secs(3);

/// How many more clients write all the time, and how long each rests between two writes.
const LOAD_CLIENTS: usize = 8;
const LOAD_PACE: Duration = Duration::from_millis(10);

/// After this time, a write or a whole round is given up.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Each fault, with the longest pause that passes, as a share of etcd's.
const FAULTS: [(&str, Signal, f64); 2] = [("dies", Signal::Kill, 0.1), ("falls silent", Signal::Stop, 1.0)];

/// Measures each fault this many times, with three nodes and with five.
pub async fn failover(times: u32) -> Result<()> {
    let mut missed = Vec::new();
    for nodes in [3, 5] {
        on_own_cluster(Options { nodes, ..Options::default() }, async |cluster| {
            let mut etcd = Etcd::start(nodes)?;
            let image = Image::random(&mut rand::rng(), &[2_000]);
            cluster.client().push("failover", "v1", &image, Way::Put).await?;
            for (fault, signal, share_max) in FAULTS {
                let mut ours = Vec::new();
                let mut theirs = Vec::new();
                for _ in 0..times {
                    ours.push(flotilla_pause(cluster, &image, signal).await?);
                    theirs.push(etcd_pause(&mut etcd, signal).await?);
                }
                let case = format!("{nodes} nodes, the leader {fault}");
                println!("{case}: {:.3?}, etcd {:.2?}. All: {ours:.2?}, {theirs:.2?}", median(&ours), median(&theirs));
                if median(&ours) > median(&theirs).mul_f64(share_max) {
                    missed.push(case);
                }
            }
            Ok(())
        })
        .await?;
    }
    ensure!(missed.is_empty(), "too slow: {missed:?}");
    Ok(())
}

async fn flotilla_pause(cluster: &Cluster, image: &Image, signal: Signal) -> Result<Duration> {
    cluster.settled(&all(cluster), GROWN).await?;
    let leader = cluster.leader().await?;
    let others = cluster.urls().into_iter().filter(|url| *url != leader.url).collect();
    let write = async |client: &Client| {
        let tag = format!("t{}", rand::random::<u64>());
        let reply = client.put_manifest("failover", &tag, OCI_MANIFEST, image.manifest.clone()).await;
        reply.is_ok_and(|reply| reply.status == 201)
    };
    let pause = pause_after(others, write, || leader.signal(signal)).await;
    leader.kill();
    leader.restart()?;
    pause
}

async fn etcd_pause(etcd: &mut Etcd, signal: Signal) -> Result<Duration> {
    let leader = etcd.leader().await?;
    let mut others = etcd.urls.clone();
    others.remove(leader);
    let write = async |client: &Client| {
        let reply = client.send(Method::POST, "/v3/kv/put", &[], r#"{"key": "dGFn", "value": "dGFn"}"#.into()).await;
        reply.is_ok_and(|reply| reply.status == 200)
    };
    let pause = pause_after(others, write, || etcd.send(leader, signal)).await;
    etcd.restart(leader)?;
    pause
}

/// Writes at these URLs, causes the fault, and returns the pause.
async fn pause_after(
    urls: Vec<String>,
    write: impl AsyncFn(&Client) -> bool,
    fault: impl FnOnce() -> Result<()>,
) -> Result<Duration> {
    let client = Client::new(urls).with_timeout(TIMEOUT);
    let load = join_all((0..LOAD_CLIENTS).map(async |_| {
        loop {
            write(&client).await;
            tokio::time::sleep(LOAD_PACE).await;
        }
    }));
    let measured = async {
        // The fault must not always come at the same point between two heartbeats.
        let extra = Duration::from_millis(rand::rng().random_range(0..500));
        tokio::time::sleep(LOADED_FOR + extra).await;
        let began = Instant::now();
        fault()?;
        let mut ticks = tokio::time::interval(WRITE_EVERY);
        let mut writes = FuturesUnordered::new();
        loop {
            tokio::select! {
                _ = ticks.tick() => writes.push(write(&client)),
                Some(true) = writes.next() => return anyhow::Ok(began.elapsed()),
            }
        }
    };
    tokio::select! {
        _ = load => bail!("the load has ended"),
        pause = tokio::time::timeout(2 * LOADED_FOR + TIMEOUT, measured) => pause.context("writes do not resume")?,
    }
}
