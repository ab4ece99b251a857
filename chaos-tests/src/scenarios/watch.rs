//! A watcher whose node is killed again and again sees every change once and in order; two who race for a tag under a
//! condition never both win.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use bytes::Bytes;
use serde_json::json;

use crate::client::{Client, Method};
use crate::cluster::{Cluster, Options};
use crate::image::sha256;
use crate::wait::until_ok;
use crate::workload::Watcher;

const REPOSITORY: &str = "watched/app";
const KIND: &str = "application/vnd.example";
const SOON: Duration = Duration::from_secs(20);
/// A change that is not reported within this time is lost.
const SILENCE: Duration = Duration::from_secs(30);

fn manifest(number: usize) -> Bytes {
    json!({"schemaVersion": 2, "mediaType": KIND, "number": number}).to_string().into()
}

/// Moves a tag `changes` times, kills a node `kills` times, and reads the feed beside it.
pub async fn watch(changes: usize, kills: usize) -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::default()).await?;
    let result = watched(&cluster, changes, kills).await;
    cluster.judged(result)
}

async fn watched(cluster: &Cluster, changes: usize, kills: usize) -> anyhow::Result<()> {
    let watcher = Watcher::start(cluster, REPOSITORY);
    let written = AtomicUsize::new(0);
    let began = Instant::now();
    let write = async {
        let client = cluster.client();
        for number in 0..changes {
            // What was not answered is sent again: a tag that is there already does not move.
            let put =
                async || Ok(client.put_manifest(REPOSITORY, "v", KIND, manifest(number)).await?.expect(&[201])?);
            until_ok(SOON, "a manifest is put", put).await?;
            written.store(number + 1, Ordering::Relaxed);
        }
        anyhow::Ok(())
    };
    let kill = async {
        for round in 0..kills {
            let due = changes * (round + 1) / (kills + 1);
            let reached = async || {
                ensure!(written.load(Ordering::Relaxed) >= due, "{} changes", written.load(Ordering::Relaxed));
                Ok(())
            };
            until_ok(Duration::from_secs(300), "changes go on", reached).await?;
            let node = cluster.node(round % cluster.nodes().len());
            node.kill();
            node.restart()?;
            cluster.wait_ready(SOON).await?;
        }
        anyhow::Ok(())
    };
    let (write, kill) = futures::join!(write, kill);
    write?;
    kill?;
    let wanted: Vec<_> = (0..changes).map(|number| Some(sha256(&manifest(number)))).collect();
    let seen = async || {
        let seen = watcher.seen();
        let same = seen.iter().zip(&wanted).take_while(|(seen, wanted)| seen == wanted).count();
        ensure!(same == changes && seen.len() == changes, "{} changes seen, the first {same} as made", seen.len());
        Ok(())
    };
    until_ok(SILENCE, "the watcher sees each change once and in order", seen).await?;
    println!("{changes} changes in {:.2?}, each seen once and in order", began.elapsed());
    println!("{kills} nodes killed, {} connections of the watcher", watcher.connections());
    Ok(())
}

/// Lets two writers race for one tag under `If-Match`, each at another node: exactly one wins each time.
pub async fn races(times: usize) -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::default()).await?;
    let result = raced(&cluster, times).await;
    cluster.judged(result)
}

async fn raced(cluster: &Cluster, times: usize) -> anyhow::Result<()> {
    let clients: Vec<Client> = cluster.nodes().iter().map(|node| cluster.client_of(node)).collect();
    clients[0].put_manifest(REPOSITORY, "raced", KIND, manifest(0)).await?.expect(&[201])?;
    let mut current = sha256(&manifest(0));
    for round in 0..times {
        let bodies = [manifest(2 * round + 1), manifest(2 * round + 2)];
        let condition = format!("\"{current}\"");
        let headers = [("content-type", KIND), ("if-match", condition.as_str())];
        let path = format!("/v2/{REPOSITORY}/manifests/raced");
        let put = |writer: usize| {
            clients[(round + writer) % clients.len()].send(Method::PUT, &path, &headers, bodies[writer].clone())
        };
        let (one, other) = futures::join!(put(0), put(1));
        let statuses = [one?.status, other?.status];
        let winner = match statuses {
            [201, 412] => 0,
            [412, 201] => 1,
            _ => anyhow::bail!("race {round}: {statuses:?}"),
        };
        current = sha256(&bodies[winner]);
        for client in &clients {
            let read = client.manifest(REPOSITORY, "raced").await?.expect(&[200])?;
            ensure!(sha256(&read.body) == current, "race {round}: {} shows another winner", read.request);
        }
    }
    println!("{times} races, exactly one winner each, the same on every node");
    Ok(())
}
