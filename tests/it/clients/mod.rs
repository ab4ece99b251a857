//! The clients that people use, against a real cluster: an image of several layers goes to one node
//! and comes back from each, and its digest is the same everywhere. Then the same through a balancer
//! without affinity.

mod node_death;
mod proxies;
mod stores;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use chaos_tests::balancer::Balancer;
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::fixture::add;
use chaos_tests::process::{self, Signal};
use chaos_tests::{scenarios, tools, wait};
use tokio::sync::Mutex;

use stores::{Dockerd, Stores, push_arguments, with};

/// What the balancer lets pass per second where a push is to be met on its way: the largest layer takes six seconds.
const SLOW_BYTES_PER_SECOND: u32 = 1 << 20;

/// Two daemons and two clusters at a time would only make both slow.
static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs test tools"]
async fn every_client_pushes_to_one_node_and_pulls_from_all() {
    let _turn = ONE_AT_A_TIME.lock().await;
    let cluster = Cluster::start(Options::default()).await.expect("a cluster of three");
    let pulls = every_client(cluster.urls(), None).await;
    let pulls = cluster.judged(pulls).expect("every client gets back what it pushed");
    println!("{pulls} pulls, every digest as pushed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn every_client_logs_in_with_a_token_from_the_browser_through_a_balancer_without_affinity() {
    let _turn = ONE_AT_A_TIME.lock().await;
    let pushed = scenarios::sign_on(async |url, name, token| {
        let pulls = every_client(vec![url.to_owned()], Some(format!("{name}:{token}"))).await?;
        println!("{pulls} pulls, every digest as pushed");
        Ok(())
    });
    pushed.await.expect("every client gets back what it pushed");
}

/// The leader is killed in the middle of each client's push, and nobody helps the client. Its requests and logins go in
/// turn to the nodes that do not lead, because these clients need not be recent enough to retry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn logins_and_pushes_of_clients_survive_the_death_of_the_leader() {
    let _turn = ONE_AT_A_TIME.lock().await;
    let cluster = Cluster::start(Options { auth: true, ..Options::default() }).await.expect("a cluster of three");
    let result = pushes_beside_kills(&cluster).await;
    cluster.judged(result).expect("every client's push survives");
}

async fn pushes_beside_kills(cluster: &Cluster) -> anyhow::Result<()> {
    let stores = prepared(cluster).await?;
    let password = add(cluster, &["user", "add", "alice", "--admin"]).await?;
    // Otherwise, this test would not see which node leads.
    let open = "kind: access\nrules: [{who: [anonymous], may: audit}]";
    cluster.client().logged_in("alice", &password).apply(open).await?;
    for client in ["skopeo", "podman", "buildah", "crane"] {
        let leader = cluster.leader().await?;
        let others: Vec<_> =
            cluster.nodes().iter().filter(|node| node.name != leader.name).map(|node| node.url.clone()).collect();
        let balancer = Balancer::start_slow(&others, SLOW_BYTES_PER_SECOND).await?;
        let pushing = stores.clone();
        let host = host_of(&balancer.url);
        stores.store_login(&format!("alice:{password}"), [&host])?;
        let before = open_uploads(cluster).await?;
        let push = tokio::task::spawn_blocking(move || pushing.push("killed", client, &host));
        // As soon as bytes are on their way to some node.
        upload_opens(cluster, before, || push.is_finished()).await?;
        leader.kill();
        push.await?.with_context(|| format!("{client}, {} killed", leader.name))?;
        leader.restart()?;
        cluster.wait_ready(Duration::from_secs(60)).await?;
        let pulling = stores.clone();
        tokio::task::spawn_blocking(move || pulling.pulled_alike("killed", client)).await??;
    }
    Ok(())
}

/// Its half of an upload stays behind and is in nobody's way.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs test tools"]
async fn a_push_that_was_interrupted_is_tried_again() {
    let _turn = ONE_AT_A_TIME.lock().await;
    let cluster = Cluster::start(Options::default()).await.expect("a cluster of three");
    let result = interrupted_pushes(&cluster).await;
    cluster.judged(result).expect("the second try succeeds");
}

async fn interrupted_pushes(cluster: &Cluster) -> anyhow::Result<()> {
    let stores = prepared(cluster).await?;
    let slow = Balancer::start_slow(&cluster.urls(), SLOW_BYTES_PER_SECOND).await?;
    let balancer = Balancer::start(&cluster.urls()).await?;
    for client in ["skopeo", "podman", "buildah", "crane"] {
        let before = open_uploads(cluster).await?;
        let mut first = stores.begin(client, &push_arguments("interrupted", client, &host_of(&slow.url)))?;
        upload_opens(cluster, before, || false).await?;
        process::send(&mut first, Signal::Kill)?;
        ensure!(!first.wait()?.success(), "{client} was killed");
        let tag = cluster.client().get(&format!("/v2/interrupted/{client}/manifests/v1")).await?;
        tag.expect(&[404]).with_context(|| format!("{client}'s push did not end"))?;
        let again = stores.clone();
        let host = host_of(&balancer.url);
        tokio::task::spawn_blocking(move || {
            again.push("interrupted", client, &host)?;
            again.pulled_alike("interrupted", client)
        })
        .await??;
    }
    Ok(())
}

/// Whatever one client has pulled, all others get while the registry that it came from is down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn every_client_pulls_a_cached_image_while_its_registry_is_down() {
    let _turn = ONE_AT_A_TIME.lock().await;
    let upstream = Cluster::start(Options { nodes: 1, ..Options::default() }).await.expect("another registry");
    let cluster = Cluster::start(Options::default()).await.expect("a cluster of three");
    let result = cached_pulls(&upstream, &cluster).await;
    cluster.judged(result).expect("every client pulls the image");
}

async fn cached_pulls(upstream: &Cluster, cluster: &Cluster) -> anyhow::Result<()> {
    let stores = prepared(cluster).await?;
    let url = upstream.node(0).url.clone();
    let settings = format!("upstreams: [{{images: hub.example/library/**, repositories: cached/**, url: '{url}'}}]");
    cluster.client().apply(&format!("kind: settings\n{settings}\n")).await?;
    let first = stores.clone();
    let host = host_of(&url);
    tokio::task::spawn_blocking(move || {
        first.push("library", "skopeo", &host)?;
        first.pulled_alike("cached", "skopeo")
    })
    .await??;
    upstream.node(0).kill();
    tokio::task::spawn_blocking(move || {
        stores.pulled_alike("cached", "skopeo")?;
        let daemon = Dockerd::start(&stores)?;
        for (number, host) in stores.hosts.iter().enumerate() {
            let name = format!("{host}/cached/skopeo:v1");
            let store = stores.empty(&format!("podman-{number}"));
            stores.call("podman", &with(&store, &["pull", "--tls-verify=false", &name]))?;
            daemon.docker(&["pull", &name])?;
            daemon.docker(&["rmi", &name])?;
            daemon.ctr(&["pull", "--plain-http", "--snapshotter", "native", &name])?;
            daemon.ctr(&["rm", "--sync", &name])?;
        }
        Ok(())
    })
    .await?
}

/// An image, and where it lies for each client.
async fn prepared(cluster: &Cluster) -> anyhow::Result<Arc<Stores>> {
    let hosts = cluster.urls().iter().map(|url| host_of(url)).collect();
    let prepared = tokio::task::spawn_blocking(move || -> anyhow::Result<_> {
        tools::require(&["buildah", "skopeo", "podman", "crane"])?;
        let stores = Stores::new(hosts)?;
        stores.build_image()?;
        stores.layout()?;
        Ok(Arc::new(stores))
    });
    prepared.await?
}

/// Waits until more uploads are open than `before`, or the push is over.
async fn upload_opens(cluster: &Cluster, before: f64, is_over: impl Fn() -> bool) -> anyhow::Result<()> {
    wait::until_ok(Duration::from_secs(60), "an upload is open", async || {
        ensure!(open_uploads(cluster).await? > before || is_over(), "no new upload is open");
        Ok(())
    })
    .await
}

/// The number of upload sessions, including those that earlier clients abandoned.
async fn open_uploads(cluster: &Cluster) -> anyhow::Result<f64> {
    let mut open = 0.0;
    for node in cluster.nodes() {
        open += cluster.metric(node, "flotilla_upload_sessions").await?;
    }
    Ok(open)
}

fn host_of(url: &str) -> String {
    url.trim_start_matches("http://").to_owned()
}

/// Runs each client; how many pulls were compared. The first URL takes the pushes.
async fn every_client(urls: Vec<String>, login: Option<String>) -> anyhow::Result<usize> {
    let hosts = urls.iter().map(|url| host_of(url)).collect();
    // Processes are waited for here, so that the balancer's tasks are not.
    tokio::task::spawn_blocking(move || {
        tools::require(&["buildah", "skopeo", "podman", "crane", "oras", "helm", "regctl", "cosign"])?;
        let mut stores = Stores::new(hosts)?;
        stores.log_in(login)?;
        stores.build_image()?;
        let mut pulls = stores.skopeo().context("skopeo")?;
        pulls += stores.podman().context("podman")?;
        pulls += stores.buildah().context("buildah")?;
        pulls += stores.crane().context("crane")?;
        pulls += stores.oras().context("oras")?;
        pulls += stores.helm().context("helm")?;
        // These two look at what crane pushed.
        pulls += stores.regctl().context("regctl")?;
        pulls += stores.cosign().context("cosign")?;
        pulls += stores.docker_and_ctr().context("docker")?;
        Ok(pulls)
    })
    .await
    .context("the clients' thread")?
}
