//! Nodes get other addresses, and their cluster follows. Clients must log in, and no acknowledged push is lost.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Pushed, Way};
use chaos_tests::cluster::{Cluster, Node, Options};
use chaos_tests::fixture::on_own_cluster;
use chaos_tests::image::Image;
use chaos_tests::ports;
use chaos_tests::wait::until_ok;

use crate::fixture::{SOON, add, block_on, flotilla};

/// An account, and what it has pushed.
struct User {
    password: String,
    pushed: Vec<Pushed>,
}

impl User {
    async fn of(cluster: &Cluster) -> Result<Self> {
        let password = add(cluster, &["user", "add", "alice", "--admin"]).await?;
        let mut user = Self { password, pushed: Vec::new() };
        user.pushes(cluster, 0).await?;
        Ok(user)
    }

    fn at(&self, cluster: &Cluster, node: &Node) -> Client {
        cluster.client_of(node).logged_in("alice", &self.password)
    }

    async fn pushes(&mut self, cluster: &Cluster, node: usize) -> Result<()> {
        let client = self.at(cluster, cluster.node(node));
        let image = Image::random(&mut rand::rng(), &[100_000]);
        let tag = format!("v{}", self.pushed.len());
        let pushed = until_ok(SOON, "a push", async || Ok(client.push("app", &tag, &image, Way::Put).await?)).await?;
        self.pushed.push(pushed);
        Ok(())
    }

    /// Waits until the cluster has the addresses of its first three nodes, and each of them serves everything. Returns its id.
    async fn finds_all(&self, cluster: &Cluster) -> Result<String> {
        let mut cluster_id = String::new();
        let nodes = &cluster.nodes()[..3];
        for node in nodes {
            let client = self.at(cluster, node);
            let status = until_ok(SOON * 2, "a healthy cluster with the new addresses", async || {
                let status = client.get("/api/v1/cluster").await?.expect(&[200])?.json();
                let members = status["nodes"].as_array().context("nodes")?;
                let is_known = |node: &Node| {
                    members.iter().any(|one| one["peer_address"] == *node.peer_address && one["url"] == *node.url)
                };
                ensure!(nodes.iter().all(is_known) && status["failures_tolerated"] == 1, "{status}");
                client.get("/readyz").await?.expect(&[200])?;
                Ok(status)
            })
            .await?;
            cluster_id = status["cluster_id"].to_string();
            for pushed in &self.pushed {
                client.verify(pushed).await?;
            }
        }
        Ok(cluster_id)
    }
}

fn with_logins(nodes: usize, test: impl AsyncFnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    block_on(on_own_cluster(Options { nodes, auth: true, ..Options::default() }, test))
}

/// Gives these stopped nodes new ports, and all nodes the new `peers`.
fn readdress(cluster: &mut Cluster, moved: &[usize]) -> Result<()> {
    for number in moved {
        let node = cluster.node_mut(*number);
        let ports = ports::free(2)?;
        let [listen, peer_listen] = [ports[0], ports[1]].map(|port| format!("127.0.0.1:{port}"));
        node.set_argument("--listen", &listen);
        node.set_argument("--peer-listen", &peer_listen);
        (node.url, node.peer_address) = (format!("http://{listen}"), peer_listen);
    }
    let peers: Vec<_> = cluster.nodes().iter().take(3).map(|node| node.peer_address.clone()).collect();
    (0..cluster.nodes().len()).for_each(|number| cluster.node_mut(number).set_argument("--peers", &peers.join(",")));
    Ok(())
}

async fn run(cluster: &Cluster, node: usize, command: &[&str]) -> Result<(bool, String)> {
    let secret = cluster.secret_file().display().to_string();
    flotilla(&[command, &["--url", &cluster.node(node).url, "--secret-file", &secret]].concat()).await
}

async fn status_says(cluster: &Cluster, node: usize, words: &str) -> Result<()> {
    until_ok(SOON, words, async || {
        let (_, said) = run(cluster, node, &["status"]).await?;
        ensure!(said.contains(words), "{said}");
        Ok(())
    })
    .await
}

async fn stops_with(node: &Node, words: &str) -> Result<()> {
    until_ok(SOON, "the node stops", async || {
        ensure!(!node.alive(), "it runs");
        Ok(())
    })
    .await?;
    ensure!(node.log().lines().last().is_some_and(|line| line.contains(words)), "{}", node.log_tail());
    Ok(())
}

/// Copies the data directory of a stopped node to a new node with the same name.
fn copy_of(cluster: &mut Cluster, original: usize) -> Result<usize> {
    let from = cluster.node(original).data_dir.clone();
    let name = cluster.node(original).name.clone();
    let to = &cluster.prepare(&[])?.data_dir;
    ensure!(Command::new("cp").arg("-a").arg(from).arg(to).status()?.success(), "cannot copy the directory");
    let copy = cluster.nodes().len() - 1;
    cluster.node_mut(copy).set_argument("--name", &name);
    Ok(copy)
}

#[test]
#[ignore = "slow"]
fn one_node_grows_to_three_with_one_restart_and_then_all_move_at_once() -> Result<()> {
    with_logins(1, async |cluster| {
        let mut user = User::of(cluster).await?;
        cluster.node(0).stop().await?;
        cluster.prepare(&[])?;
        cluster.prepare(&[])?;
        readdress(cluster, &[0])?;
        (0..3).for_each(|number| cluster.node_mut(number).set_argument("--initial-cluster-size", "3"));
        cluster.nodes().iter().try_for_each(Node::restart)?;
        user.pushes(cluster, 1).await?;
        let (is_done, said) = run(cluster, 0, &["status", "--wait", "2m", "--voters", "3"]).await?;
        ensure!(is_done && said.contains("survives the loss of 1 node"), "{said}");
        let cluster_id = user.finds_all(cluster).await?;

        user.pushes(cluster, 2).await?;
        cluster.nodes().iter().for_each(Node::kill);
        readdress(cluster, &[0, 1, 2])?;
        cluster.node(0).restart()?;
        status_says(cluster, 0, "run `flotilla cluster confirm-move` once").await?;
        let (is_done, said) = run(cluster, 0, &["cluster", "confirm-move"]).await?;
        ensure!(!is_done && said.contains("a majority of the voters must run"), "{said}");
        cluster.nodes()[1..].iter().try_for_each(Node::restart)?;
        for number in [1, 2] {
            status_says(cluster, number, "move_waiting").await?;
            cluster.client_of(cluster.node(number)).get("/readyz").await?.expect(&[503])?;
        }
        let (is_done, said) = run(cluster, 1, &["cluster", "confirm-move"]).await?;
        ensure!(is_done && said.matches("has moved to").count() == 3, "{said}");
        user.pushes(cluster, 0).await?;
        ensure!(user.finds_all(cluster).await? == cluster_id, "it is another cluster");
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn the_leader_follows_a_node_that_moves_but_not_a_copy() -> Result<()> {
    with_logins(3, async |cluster| {
        let mut user = User::of(cluster).await?;
        cluster.node(2).stop().await?;
        let copy = copy_of(cluster, 2)?;
        cluster.node(2).restart()?;
        user.pushes(cluster, 2).await?;
        cluster.node(copy).restart()?;
        stops_with(cluster.node(copy), "is already running at").await?;

        // Now the original is silent, but has confirmed more than the copy has.
        cluster.node(2).stop().await?;
        cluster.node(copy).restart()?;
        stops_with(cluster.node(copy), "is older than the one used by the node at").await?;

        // A typo is not accepted, and correcting it is enough.
        readdress(cluster, &[2])?;
        cluster.node_mut(2).set_argument("--peer-advertise", "127.0.0.1:1");
        cluster.node(2).restart()?;
        status_says(cluster, 2, "cannot be reached at its `peer_advertise` 127.0.0.1:1 (connection refused)").await?;
        status_says(cluster, 0, "it has moved to 127.0.0.1:1, and is not accepted yet").await?;
        user.pushes(cluster, 0).await?;
        cluster.node(2).kill();
        let address = cluster.node(2).peer_address.clone();
        cluster.node_mut(2).set_argument("--peer-advertise", &address);
        cluster.node_mut(2).set_argument("--name", "third");
        cluster.node(2).restart()?;
        user.finds_all(cluster).await?;
        status_says(cluster, 0, "third").await?;

        // The node that stays can confirm the move of the others, although its `peers` are out of date.
        cluster.nodes()[..2].iter().for_each(Node::kill);
        readdress(cluster, &[0, 1])?;
        cluster.nodes()[..2].iter().try_for_each(Node::restart)?;
        for number in [0, 1] {
            status_says(cluster, 2, &format!("it has moved to {}", cluster.node(number).peer_address)).await?;
        }
        let (is_done, said) = run(cluster, 2, &["cluster", "confirm-move"]).await?;
        ensure!(is_done && said.matches("has moved to").count() == 2, "{said}");
        user.pushes(cluster, 2).await?;
        user.finds_all(cluster).await?;

        cluster.nodes()[..2].iter().for_each(Node::kill);
        let of_another = cluster.node(0).data_dir.display().to_string();
        cluster.node_mut(1).set_argument("--data-dir", &of_another);
        cluster.node(1).restart()?;
        stops_with(cluster.node(1), "configured as n2, but its data directory is that of n1").await
    })
}

#[test]
fn no_cluster_forms_until_each_node_answers_at_its_address() -> Result<()> {
    block_on(async {
        let mut cluster = Cluster::launch(&Options::with_args(["--peer-advertise", "127.0.0.1:1"]))?;
        let formed = async {
            let addresses: Vec<_> = cluster.nodes().iter().map(|node| node.peer_address.clone()).collect();
            let restart = |cluster: &mut Cluster, number: usize, address: &str| {
                cluster.node(number).kill();
                cluster.node_mut(number).set_argument("--peer-advertise", address);
                cluster.node(number).restart()
            };
            restart(&mut cluster, 0, &addresses[0])?;
            restart(&mut cluster, 2, &addresses[2])?;
            let wrong = "at its `peer_advertise` 127.0.0.1:1 (connection refused)";
            status_says(&cluster, 0, &format!("n2 runs, but cannot be reached {wrong}")).await?;
            status_says(&cluster, 1, &format!("cannot reach this node {wrong}")).await?;
            // As if the line had been copied from the first node.
            restart(&mut cluster, 1, &addresses[0])?;
            status_says(&cluster, 2, "(n1 answers there)").await?;
            cluster.node(1).kill();
            status_says(&cluster, 0, &format!("{} (connection refused). Start that node", addresses[1])).await?;
            restart(&mut cluster, 1, &addresses[1])?;
            cluster.wait_ready(SOON).await
        };
        let formed = formed.await;
        cluster.judged(formed)
    })
}
