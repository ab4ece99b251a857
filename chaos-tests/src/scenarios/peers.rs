//! Nodes know each other by one secret: who is refused, how the secret is rotated, and what a stranger can do to a cluster.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::each_part;
use crate::client::{self, Way};
use crate::cluster::{Cluster, Node, Options, binary, new_secret};
use crate::fixture::{GROWN, SOON, each, flotilla, node, push_small};
use crate::image::Image;
use crate::ports;
use crate::wait::until_ok;

const REFUSED: &str = "flotilla_peer_refused_total";

/// All of it, one after the other.
///
/// # Errors
/// The first that was not so.
pub async fn peers() -> Result<()> {
    each_part!(
        who_does_not_have_the_secret_is_refused,
        the_secret_is_rotated_under_load_without_a_failed_request,
        another_cluster_at_the_address_of_a_lost_node_stops_nobody,
        a_node_grows_into_a_cluster_by_a_copy_of_its_secret,
    );
    Ok(())
}

async fn has_said(node: &Node, words: &str) -> Result<()> {
    until_ok(SOON, &format!("{} says {words:?}", node.name), async || {
        ensure!(node.log().contains(words), "{}", node.log_tail());
        Ok(())
    })
    .await
}

/// Clients without a key, and a node with another cluster's secret, get nowhere. A node with peers and without a secret does not start.
pub async fn who_does_not_have_the_secret_is_refused() -> Result<()> {
    let mut cluster = Cluster::start(Options::default()).await?;
    let result = refused(&mut cluster).await;
    cluster.judged(result)
}

async fn refused(cluster: &mut Cluster) -> Result<()> {
    let client = client::http().tls_danger_accept_invalid_certs(true).timeout(SOON).build()?;
    for scheme in ["http", "https"] {
        let url = format!("{scheme}://{}/peer/v1/raft/identity", cluster.node(0).peer_address);
        ensure!(client.post(url).send().await.is_err(), "the peer port answers a stranger by {scheme}");
    }

    let other = cluster.folder().join("other.secret");
    fs::write(&other, new_secret(&binary()?)?)?;
    cluster.prepare(&[])?;
    cluster.node_mut(3).set_argument("--secret-file", &other.display().to_string());
    cluster.node(3).restart()?;
    has_said(cluster.node(3), "it does not use this cluster's secret").await?;
    ensure!(cluster.metric(cluster.node(3), REFUSED).await? > 0.0);
    ensure!(cluster.status(cluster.node(0)).await?.nodes.len() == 3, "it was taken in");
    cluster.node(3).kill();

    let without = cluster.folder().join("without");
    let free = ports::free(2)?;
    let (done, said) = flotilla(&[
        "serve",
        &format!("--peers=127.0.0.1:{},127.0.0.1:{}", free[0], free[1]),
        &format!("--peer-listen=127.0.0.1:{}", free[1]),
        "--listen=127.0.0.1:0",
        &format!("--data-dir={}", without.display()),
    ])
    .await?;
    ensure!(!done && said.contains("flotilla secret new"), "{said}");
    push_small(cluster, "refused/app", "v1").await.map(drop)
}

/// Small images are pushed to all nodes in turn for as long as this lives; none may fail.
struct SteadyPushes {
    ends: Arc<AtomicBool>,
    pushed: Arc<AtomicU64>,
    task: tokio::task::JoinHandle<Result<()>>,
}

impl SteadyPushes {
    fn start(cluster: &Cluster, repository: &'static str) -> Self {
        let clients = each(cluster);
        let ends = Arc::new(AtomicBool::new(false));
        let pushed = Arc::new(AtomicU64::new(0));
        let ended = ends.clone();
        let counted = pushed.clone();
        let task = tokio::spawn(async move {
            for (number, client) in clients.iter().cycle().enumerate() {
                if ended.load(Ordering::Relaxed) {
                    break;
                }
                // Large enough to be files that nodes copy to each other.
                let image = Image::random(&mut rand::rng(), &[200_000]);
                client.push(repository, &format!("v{}", number % 10), &image, Way::Put).await?;
                counted.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        });
        Self { ends, pushed, task }
    }

    async fn end(self) -> Result<u64> {
        self.ends.store(true, Ordering::Relaxed);
        self.task.await??;
        Ok(self.pushed.load(Ordering::Relaxed))
    }
}

/// Changes the secret file of all nodes, and waits until `cluster status` shows that all use it.
async fn change_secret(cluster: &Cluster, text: &str) -> Result<()> {
    let secret = async || Ok::<_, anyhow::Error>(cluster.status(cluster.node(0)).await?.nodes[0].secret.clone());
    let former = secret().await?;
    let new = cluster.folder().join("new.secret");
    fs::write(&new, text)?;
    fs::rename(new, cluster.secret_file())?;
    until_ok(SOON, "all nodes use the changed secret", async || {
        let nodes = cluster.status(cluster.node(0)).await?.nodes;
        let is_new = |secret: &Option<String>| secret.is_some() && *secret != former && *secret == nodes[0].secret;
        ensure!(nodes.iter().all(|node| is_new(&node.secret)), "{nodes:?}");
        Ok(())
    })
    .await
}

/// The secret is replaced in three steps while clients push; no request fails, no node is refused, and the old line is worthless
/// afterwards. A damaged file changes nothing.
pub async fn the_secret_is_rotated_under_load_without_a_failed_request() -> Result<()> {
    let mut cluster = Cluster::start(Options::default()).await?;
    let result = rotated(&mut cluster).await;
    cluster.judged(result)
}

async fn rotated(cluster: &mut Cluster) -> Result<()> {
    let old = fs::read_to_string(cluster.secret_file())?;
    let (old_line, authority) = old.split_once('\n').context("a line")?;
    let new = new_secret(&binary()?)?;
    let new_line = new.lines().next().context("a line")?;
    let load = SteadyPushes::start(cluster, "rotated/app");
    change_secret(cluster, &format!("{old}{new_line}\n")).await?;
    change_secret(cluster, &format!("{new_line}\n{old_line}\n{authority}")).await?;
    change_secret(cluster, &format!("{new_line}\n{authority}")).await?;
    let pushed = load.end().await?;
    ensure!(pushed > 0, "nothing was pushed meanwhile");
    for node in cluster.nodes() {
        let refused = cluster.metric(node, REFUSED).await?;
        ensure!(refused == 0.0, "{} refused {refused} connections: {}", node.name, node.log_tail());
    }

    fs::write(cluster.secret_file(), &old[..old.len() / 2])?;
    has_said(cluster.node(1), "the changed secret file is not used").await?;
    fs::write(cluster.secret_file(), format!("{new_line}\n{authority}"))?;
    push_small(cluster, "rotated/app", "v1").await?;

    let former = cluster.folder().join("former.secret");
    fs::write(&former, &old)?;
    cluster.prepare(&[])?;
    cluster.node_mut(3).set_argument("--secret-file", &former.display().to_string());
    cluster.node(3).restart()?;
    has_said(cluster.node(3), "it does not use this cluster's secret").await
}

/// One of three nodes is lost for good, and a node of another cluster with the same secret gets its address. The other two go on, and
/// can be restarted: one by one, and both at once as after a power cut.
pub async fn another_cluster_at_the_address_of_a_lost_node_stops_nobody() -> Result<()> {
    let mut cluster = Cluster::start(Options::default()).await?;
    let result = strange_neighbour(&mut cluster).await;
    cluster.judged(result)
}

async fn strange_neighbour(cluster: &mut Cluster) -> Result<()> {
    let address = cluster.node(2).peer_address.clone();
    cluster.node(2).kill();
    cluster.prepare(&[])?;
    let stranger = cluster.node_mut(3);
    for flag in ["--peers", "--peer-listen"] {
        stranger.set_argument(flag, &address);
    }
    stranger.set_argument("--initial-cluster-size", "1");
    stranger.restart()?;
    is_ready(cluster, 3).await?;

    push_small(cluster, "stranger/app", "v1").await?;
    for number in [0, 1] {
        cluster.node(number).kill();
        cluster.node(number).restart()?;
        is_ready(cluster, number).await?;
    }
    cluster.node(0).kill();
    cluster.node(1).kill();
    cluster.node(0).restart()?;
    has_said(cluster.node(0), "not ready: some peers belong to another cluster").await?;
    cluster.node(1).restart()?;
    is_ready(cluster, 0).await?;
    is_ready(cluster, 1).await?;
    push_small(cluster, "stranger/app", "v2").await?;
    let status = cluster.status(cluster.node(0)).await?;
    ensure!(status.member("n3").is_some_and(|lost| !lost.reachable), "{status:?}");

    // What the others say of its removal, a node believes.
    cluster.node(3).kill();
    cluster.node(2).restart()?;
    is_ready(cluster, 2).await?;
    until_ok(SOON, "n3 is removed while it runs", async || {
        let (done, said) = node(cluster, 0, &["remove", "n3"]).await?;
        ensure!(done, "{said}");
        Ok(())
    })
    .await?;
    has_said(cluster.node(2), "was removed from the cluster").await
}

async fn is_ready(cluster: &Cluster, number: usize) -> Result<()> {
    let node = cluster.node(number);
    let client = cluster.client_of(node).with_timeout(Duration::from_secs(2));
    until_ok(GROWN, &format!("{} is ready", node.name), async || {
        client.get("/readyz").await?.expect(&[200]).with_context(|| node.log_tail())?;
        Ok(())
    })
    .await
}

/// A node that was started alone has written its own secret; another one joins with a copy of that.
pub async fn a_node_grows_into_a_cluster_by_a_copy_of_its_secret() -> Result<()> {
    let mut cluster = Cluster::launch(&Options { nodes: 1, ..Options::default() })?;
    let result = grown(&mut cluster).await;
    cluster.judged(result)
}

async fn grown(cluster: &mut Cluster) -> Result<()> {
    // As without the flag.
    cluster.node(0).kill();
    let own = cluster.node(0).data_dir.join("cluster.secret");
    cluster.node_mut(0).set_argument("--secret-file", &own.display().to_string());
    cluster.node(0).restart()?;
    cluster.wait_ready(SOON).await?;
    fs::copy(own, cluster.secret_file())?;
    cluster.add(&[])?;
    cluster.wait_ready(SOON).await?;
    ensure!(cluster.status(cluster.node(0)).await?.member("n2").is_some());
    let (done, said) = flotilla(&["ca", "--secret-file", &cluster.secret_file().display().to_string()]).await?;
    ensure!(done && said.starts_with("-----BEGIN CERTIFICATE") && !said.contains("PRIVATE"), "{said}");
    Ok(())
}
