//! A node dies under the pushes of real clients, behind a balancer that sends each request to the next node.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::balancer::Balancer;
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::fixture::on_own_cluster;
use chaos_tests::image::random_bytes;
use chaos_tests::tools;
use chaos_tests::wait::until;
use tokio::task::block_in_place;

use super::stores::{Dockerd, Stores, with};
use super::{ONE_AT_A_TIME, SLOW_BYTES_PER_SECOND, host_of};

const CLIENTS: [&str; 7] = ["docker", "ctr", "crane", "buildah", "skopeo", "oras", "helm"];

/// These give up when the node dies to which they are sending. `docs/clients.md` says so.
const WITHOUT_RETRIES: [&str; 3] = ["ctr", "oras", "helm"];

/// With the balancer's rate, this takes three seconds.
const LAYER_BYTES: usize = 3 << 20;

/// How much of its layer each client has sent when the node dies.
const SENT_BYTES: u64 = 512 << 10;

/// `NODE_DEATHS` is the number of rounds. The gate has 20.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn pushes_of_clients_that_retry_outlive_a_node() -> Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    let rounds: usize = std::env::var("NODE_DEATHS").map_or(Ok(2), |rounds| rounds.parse())?;
    tools::require(&CLIENTS)?;
    on_own_cluster(Options::default(), async |cluster| {
        let mut stores = Stores::new(cluster.urls().iter().map(|url| host_of(url)).collect())?;
        stores.prefer(&["conda-clients/bin"])?;
        let daemon = block_in_place(|| Dockerd::start(&stores))?;
        let mut failures: BTreeMap<&str, Vec<String>> = CLIENTS.map(|client| (client, Vec::new())).into();
        for round in 0..rounds {
            for (client, failure) in round_of_pushes(cluster, &stores, &daemon, round).await? {
                failures.entry(client).or_default().push(failure);
            }
        }
        for (client, failures) in &failures {
            println!(
                "{client}: {} of {rounds} pushes failed. {}",
                failures.len(),
                failures.first().map_or("", |it| it)
            );
        }
        for (client, failures) in &failures {
            // Only the balancer may end a push, when its connection to the dead node breaks.
            let is_excused = |failure: &String| WITHOUT_RETRIES.contains(client) && failure.contains("502");
            ensure!(failures.iter().all(is_excused), "{client}: {failures:#?}");
        }
        Ok(())
    })
    .await
}

/// Lets all clients push at once, and kills the leader or a follower meanwhile. Returns the clients that failed, and why.
async fn round_of_pushes(
    cluster: &Cluster,
    stores: &Stores,
    daemon: &Dockerd<'_>,
    round: usize,
) -> Result<Vec<(&'static str, String)>> {
    let leader = cluster.leader().await?;
    let victim = cluster.nodes().iter().find(|node| (node.name == leader.name) == round.is_multiple_of(2));
    let victim = victim.context("a node")?;
    let mut pushes = Vec::new();
    for (number, client) in CLIENTS.into_iter().enumerate() {
        let mut urls = cluster.urls();
        urls.rotate_left((round / 2 + number) % 3);
        let balancer = Balancer::start_slow(&urls, SLOW_BYTES_PER_SECOND).await?;
        let push = Push { stores, daemon, client, host: host_of(&balancer.url), version: format!("1.0.{round}") };
        block_in_place(|| push.prepare()).context(client)?;
        pushes.push((push, balancer));
    }

    let runtime = tokio::runtime::Handle::current();
    let failures = block_in_place(|| {
        std::thread::scope(|scope| {
            let running: Vec<_> = pushes.iter().map(|(push, _)| (push.client, scope.spawn(|| push.send()))).collect();
            let are_sending =
                async || pushes.iter().all(|(_, balancer)| balancer.paced_bytes() > SENT_BYTES).then_some(());
            let sending = runtime.block_on(until(Duration::from_secs(60), "all clients are sending", are_sending));
            victim.kill();
            let mut failures = Vec::new();
            for (client, thread) in running {
                if let Err(error) = thread.join().expect("no push panics") {
                    failures.push((client, format!("{error:#}")));
                }
            }
            sending.with_context(|| format!("{failures:#?}")).map(|()| failures)
        })
    })?;

    for (push, _) in &pushes {
        if failures.iter().any(|(client, _)| *client == push.client) {
            block_in_place(|| push.send()).context("the second try")?;
        }
        let name = push.name();
        block_in_place(|| stores.call("crane", &["manifest", "--insecure", &name]))?;
    }
    victim.restart()?;
    cluster.wait_ready(Duration::from_secs(60)).await?;
    Ok(failures)
}

/// One client's push of new content.
struct Push<'a> {
    stores: &'a Stores,
    daemon: &'a Dockerd<'a>,
    client: &'static str,
    host: String,
    version: String,
}

impl Push<'_> {
    fn name(&self) -> String {
        format!("{}/outlives/{}:{}", self.host, self.client, self.version)
    }

    fn archive(&self) -> String {
        format!("{}.tar", self.client)
    }

    /// Puts random bytes where the client finds them.
    fn prepare(&self) -> Result<()> {
        let Self { stores, daemon, client, version, .. } = self;
        let folder = format!("content/{client}");
        fs::create_dir_all(stores.path(&folder))?;
        fs::write(stores.path(&folder).join("data"), random_bytes(&mut rand::rng(), LAYER_BYTES))?;
        if *client == "helm" {
            fs::write(
                stores.path("content/helm/Chart.yaml"),
                format!("apiVersion: v2\nname: helm\nversion: {version}\n"),
            )?;
            return stores.call("helm", &["package", &folder]).map(drop);
        }

        let archive = self.archive();
        stores.call("tar", &["-cf", "layer.tar", &folder])?;
        stores
            .call("crane", &["append", "--new_layer", "layer.tar", "--new_tag", &self.name(), "--output", &archive])?;
        match *client {
            "docker" => daemon.docker(&["load", "-i", &archive]).map(drop),
            "ctr" => daemon.ctr(&["import", "--all-platforms", "--no-unpack", &archive]).map(drop),
            "buildah" => {
                let store = stores.empty("buildah-store");
                stores.call("buildah", &with(&store, &["pull", &format!("docker-archive:{archive}")])).map(drop)
            }
            _ => Ok(()),
        }
    }

    fn send(&self) -> Result<String> {
        let Self { stores, daemon, client, host, version } = self;
        let name = self.name();
        let archive = self.archive();
        match *client {
            "docker" => daemon.docker(&["push", &name]),
            "ctr" => daemon.ctr(&["push", "--plain-http", &name]),
            "crane" => stores.call(client, &["push", "--insecure", &archive, &name]),
            "buildah" => {
                stores.call(client, &with(&stores.empty("buildah-store"), &["push", "--tls-verify=false", &name]))
            }
            "skopeo" => {
                let from = format!("docker-archive:{archive}");
                let to = format!("docker://{name}");
                stores.call(client, &["copy", "--dest-tls-verify=false", "--retry-times", "3", &from, &to])
            }
            "oras" => stores.call(client, &["push", "--plain-http", &name, "content/oras/data"]),
            _ => {
                let package = format!("helm-{version}.tgz");
                stores.call(client, &["push", "--plain-http", &package, &format!("oci://{host}/outlives")])
            }
        }
    }
}
