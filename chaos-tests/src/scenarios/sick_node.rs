//! What a half-dead node costs the clients of the others, and that overload alone makes no node unfit.

use std::any::Any;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures::future::join_all;
use reqwest::Method;

use super::{MIB, all, median};
use crate::client::Way;
use crate::cluster::{Cluster, Node, Options};
use crate::fixture::on_own_cluster;
use crate::image::{Image, random_bytes, sha256};
use crate::nemesis::{Cut, Sickness, Slow, Syncs, Throttled};
use crate::wait::until_ok;
use crate::webhooks::{Hook, pod};

/// How long the cluster may take to recover after a fault.
const HEALED_WITHIN: Duration = Duration::from_secs(60);

/// The size of a large push in bytes, and how many are measured.
const LARGE_BYTES: usize = 36 * MIB as usize;
const LARGE_PUSHES: usize = 6;

/// What the first large push may lose to a slow link, and how many times as long later ones may take.
const FIRST_LOSS_MAX: Duration = Duration::from_secs(3);
const LATER_FACTOR_MAX: f64 = 1.5;

/// How soon a leader whose fault comes and goes has handed over.
const HANDS_OVER_WITHIN: Duration = Duration::from_secs(15);

/// How long the syncs of a node take while its pulls are measured, for how long they are, and which pull has waited.
const SLOW_SYNC: Duration = Duration::from_secs(2);
const PULLED_FOR: Duration = Duration::from_secs(20);
const PULL_MAX: Duration = Duration::from_millis(500);

/// How many pulls may wait before the node withdraws.
const LATE_PULLS_MAX: usize = 3;

/// How many clients overload the cluster, if its nodes have whole cores.
const OVERLOAD_CLIENTS: usize = 300;

/// Measures each [`Sickness`]. Only for [`enclosed`](super::enclosed) processes.
pub async fn sick_node() -> anyhow::Result<()> {
    on_own_cluster(Options { groups: true, ..Options::default() }, async |cluster| {
        for sickness in Sickness::ALL {
            all_fit(cluster).await?;
            let (_, course) = sickness.hold(cluster).await?;
            println!("{sickness:?}: {course}");
        }
        all_fit(cluster).await?;
        let stalls = |leader: &Node| Ok(Box::new(Syncs::slow(leader, HEALED_WITHIN)?) as Box<dyn Any>);
        flapping_leader(cluster, "stalls", Duration::from_millis(2500), Duration::from_millis(500), stalls).await?;
        let uncalled = |leader: &Node| Ok(Box::new(Cut::calls(&all(cluster), &[leader])?) as Box<dyn Any>);
        flapping_leader(cluster, "is not called", Duration::from_millis(1700), Duration::from_millis(800), uncalled)
            .await?;
        pulls_beside_slow_syncs(cluster).await?;
        all_fit(cluster).await?;
        large_pushes_beside_a_slow_link(cluster).await?;
        all_fit(cluster).await
    })
    .await?;
    let options = Options { groups: true, webhooks: true, ..Options::default() };
    on_own_cluster(options, async |cluster| an_unfit_node_denies_pods_but_admits_none(cluster).await).await?;
    let zones = ["a", "a", "b"].map(str::to_owned).into();
    on_own_cluster(Options { zones, ..Options::default() }, async |cluster| a_slow_zone_gets_its_copy(cluster).await)
        .await
}

/// Waits until all nodes have recovered by themselves.
pub(super) async fn all_fit(cluster: &Cluster) -> anyhow::Result<()> {
    until_ok(HEALED_WITHIN, "all nodes are fit", async || {
        let status = cluster.settled(&all(cluster), HEALED_WITHIN).await?;
        ensure!(status.nodes.iter().all(|node| node.fitness.as_deref().is_none_or(|it| it == "fit")), "{status:?}");
        Ok(())
    })
    .await
}

/// Pushes until the future is dropped.
async fn keep_pushing(cluster: &Cluster, node: &Node) -> anyhow::Result<()> {
    loop {
        let image = Image::random(&mut rand::rng(), &[50_000]);
        cluster.client_of(node).push("steady", "latest", &image, Way::Put).await?;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Switches a fault of the leader on and off, until another node leads.
async fn flapping_leader(
    cluster: &Cluster,
    name: &str,
    sick_for: Duration,
    well_for: Duration,
    fault: impl Fn(&Node) -> anyhow::Result<Box<dyn Any>>,
) -> anyhow::Result<()> {
    let leader = cluster.leader().await?;
    let follower = cluster.nodes().iter().find(|node| node.name != leader.name).context("a follower")?;
    let began = Instant::now();
    let flaps = async {
        loop {
            let held = fault(leader)?;
            tokio::time::sleep(sick_for).await;
            drop(held);
            tokio::time::sleep(well_for).await;
        }
    };
    let hands_over = until_ok(HANDS_OVER_WITHIN, "the leader hands over", async || {
        ensure!(cluster.metric(leader, "flotilla_raft_is_leader").await? == 0.0, "it {name} at times, and leads");
        Ok(())
    });
    tokio::select! {
        result = flaps => result,
        result = keep_pushing(cluster, follower) => result,
        result = hands_over => result,
    }?;
    println!("a leader that {name} at times hands over after {:.1?}", began.elapsed());
    all_fit(cluster).await
}

async fn pulls_beside_slow_syncs(cluster: &Cluster) -> anyhow::Result<()> {
    let leader = cluster.leader().await?;
    let sick = cluster.nodes().iter().find(|node| node.name != leader.name).context("a follower")?;
    let client = cluster.client_of(sick);
    let blob = random_bytes(&mut rand::rng(), 100_000);
    client.push_blob("steady", &blob, Way::Put).await?;
    let _slow = Syncs::slow(sick, SLOW_SYNC)?;
    let pulls = async {
        let began = Instant::now();
        let mut late = Vec::new();
        let mut refusals = 0;
        while began.elapsed() < PULLED_FOR {
            let asked = Instant::now();
            let reply = client.get(&format!("/v2/steady/blobs/{}", sha256(&blob))).await?.expect(&[200, 503])?;
            refusals += usize::from(reply.status == 503);
            late.extend(Some(asked.elapsed()).filter(|took| *took >= PULL_MAX));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        println!("pulls by digest at a node whose syncs take {SLOW_SYNC:?}: late {late:.2?}, {refusals} refused");
        // The node only withdraws once its disk counts as slow, and a read has waited.
        ensure!(late.is_empty() || (late.len() <= LATE_PULLS_MAX && refusals > 0), "pulls wait for syncs");
        Ok(())
    };
    tokio::select! {
        result = keep_pushing(cluster, leader) => result,
        result = pulls => result,
    }
}

async fn large_pushes_beside_a_slow_link(cluster: &Cluster) -> anyhow::Result<()> {
    let pushes = async || {
        let mut times = Vec::new();
        for number in 0..LARGE_PUSHES {
            times.push(
                timed_push(cluster, cluster.node(number % 2), random_bytes(&mut rand::rng(), LARGE_BYTES)).await?,
            );
        }
        anyhow::Ok(times)
    };
    let usual = median(&pushes().await?);
    let _slow = Slow::link(cluster.node(2), Sickness::SLOW_LINK)?;
    let times = pushes().await?;
    println!("a large push takes {usual:.2?}; beside a slow link: {times:.2?}");
    let (first, later) = times.split_first().context("no push")?;
    ensure!(*first <= usual + FIRST_LOSS_MAX, "the first push has lost too much time");
    ensure!(median(later) <= usual.mul_f64(LATER_FACTOR_MAX), "later pushes wait for the slow node");
    Ok(())
}

async fn an_unfit_node_denies_pods_but_admits_none(cluster: &Cluster) -> anyhow::Result<()> {
    all_fit(cluster).await?;
    let leader = cluster.leader().await?;
    let sick = cluster.nodes().iter().position(|node| node.name != leader.name).context("a follower")?;
    let api_server = cluster.api_server()?;
    let deny_all =
        |name: &str| format!("{{kind: policy, name: {name}, mode: enforce, namespaces: [{name}], default: deny}}");
    let known = pod("known", &["nginx"]);
    cluster.client_of(leader).apply(&deny_all("known")).await?;
    until_ok(HEALED_WITHIN, "the node has the first policy", async || {
        ensure!(!api_server.call_at(sick, Hook::Validate, &known).await?.allowed, "it admits the pod");
        Ok(())
    })
    .await?;

    let _cut = Cut::calls(&all(cluster), &[cluster.node(sick)])?;
    cluster.client_of(leader).apply(&deny_all("missed")).await?;
    let missed = pod("missed", &["nginx"]);
    until_ok(HEALED_WITHIN, "the node leaves the pod to another one", async || {
        let failed =
            api_server.call_at(sick, Hook::Validate, &missed).await.err().context("it was decided")?.to_string();
        ensure!(failed.contains("answered 503") && failed.contains("unfit"), "{failed}");
        Ok(())
    })
    .await?;
    ensure!(!api_server.call_at(sick, Hook::Validate, &known).await?.allowed, "a known policy no longer holds");
    println!("an unfit node denies pods, but admits none");
    Ok(())
}

async fn a_slow_zone_gets_its_copy(cluster: &Cluster) -> anyhow::Result<()> {
    all_fit(cluster).await?;
    let far = cluster.node(2);
    let _slow = Slow::link(far, Sickness::SLOW_LINK)?;
    for size in [LARGE_BYTES / 2, LARGE_BYTES / 10, 20_000] {
        let blob = random_bytes(&mut rand::rng(), size);
        let file = far.blob_file(&sha256(&blob));
        timed_push(cluster, cluster.node(0), blob).await?;
        ensure!(file.exists(), "a push of {size} bytes was confirmed in one zone");
    }
    println!("pushes wait for the only node of another zone, although it is slow");
    Ok(())
}

async fn timed_push(cluster: &Cluster, node: &Node, blob: Bytes) -> anyhow::Result<Duration> {
    let path = format!("/v2/large/blobs/uploads/?digest={}", sha256(&blob));
    let began = Instant::now();
    cluster.client_of(node).send(Method::POST, &path, &[], blob).await?.expect(&[201])?;
    Ok(began.elapsed())
}

/// Sends far more pushes and pulls than the nodes can serve. No push may fail, and no node may withdraw or hand
/// over. The first stall may cause an election, but no later one.
pub async fn overload(minutes: u64, cpu_percent: Option<u32>) -> anyhow::Result<()> {
    on_own_cluster(Options::default(), async |cluster| {
        let cluster = &*cluster;
        all_fit(cluster).await?;
        let mut limits = Vec::new();
        let mut clients = OVERLOAD_CLIENTS;
        if let Some(percent) = cpu_percent {
            for node in cluster.nodes() {
                limits.push(Throttled::to_percent(node, percent)?);
            }
            clients = clients * percent as usize / 100;
        }
        let term = async || cluster.metric(cluster.node(0), "flotilla_raft_term").await;
        let first_term = term().await?;
        let end = Instant::now() + Duration::from_secs(60 * minutes);
        let (served, probes) = tokio::join!(
            join_all((0..clients).map(|number| push_and_pull(cluster, number, end))),
            join_all(cluster.nodes().iter().map(|node| stays_ready(cluster, node, end))),
        );
        let served = served.concat();
        let failures = Vec::from_iter(served.iter().filter_map(|round| round.as_ref().err()));
        let failed = failures.len();
        for failure in failures.iter().step_by(failed / 10 + 1) {
            println!("for example: {failure:.300}");
        }
        let elections = term().await? - first_term;
        println!("{} pushes with a pull, {failed} failed; {elections} elections", served.len());
        ensure!(failed == 0 && elections <= 1.0, "the overload has disturbed the cluster");
        for node in cluster.nodes() {
            let log = node.log();
            ensure!(!log.contains("hands over leadership") && !log.contains("node_unfit"), "{}", node.log_tail());
        }
        probes.into_iter().collect()
    })
    .await
}

/// Returns the result of each round. A client sends the same layer each time, so that the disks do not fill.
async fn push_and_pull(cluster: &Cluster, number: usize, end: Instant) -> Vec<Result<(), String>> {
    let client = cluster.client().only(number % cluster.nodes().len());
    let size = if number.is_multiple_of(30) { LARGE_BYTES / 2 } else { 50_000 };
    let image = Image::random(&mut rand::rng(), &[size]);
    let mut results = Vec::new();
    while Instant::now() < end {
        let repository = format!("overload/{number}-{}", results.len());
        let round = async { client.verify(&client.push(&repository, "v1", &image, Way::Put).await?).await };
        results.push(round.await.map(drop).map_err(|error| format!("{error:#}")));
    }
    results
}

async fn stays_ready(cluster: &Cluster, node: &Node, end: Instant) -> anyhow::Result<()> {
    while Instant::now() < end {
        cluster.client_of(node).get("/readyz").await?.expect(&[200]).with_context(|| node.name.clone())?;
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    Ok(())
}
