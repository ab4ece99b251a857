//! Many machines pull the same image at the same moment, each with new connections and a login of its own.

mod machine;
mod pods;
mod probes;
mod registry;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::ensure;
use tokio::task::JoinSet;

use super::MIB;
use crate::client::{Client, Way};
use crate::fixture::add;
use crate::image::Image;
use crate::kubernetes::Kubernetes;
use crate::originals::Originals;
use crate::tools;
use crate::workload::random;
use machine::{Credentials, Machine, Target};
use probes::{FAILURE_THRESHOLD, Probes};
use registry::Deployed;

/// The most memory that a node may use, in MiB.
const MEMORY_MAX_MIB: u64 = 512;

/// A login that takes longer has stalled.
const LOGIN_LIMIT: Duration = Duration::from_secs(10);

/// The part of the image in each layer, in percent.
const LAYERS: [usize; 4] = [40, 30, 20, 10];

/// The size of the image in the rollouts that are only about logins, in bytes.
const SMALL: usize = 200_000;

/// How many requests each node may send to the API server in a rollout, and then once more for every 30 seconds.
const API_REQUESTS_EACH: usize = 15;

/// For each ServiceAccount, a node asks whether roles allow the pull, and whether only a wildcard does.
const QUESTIONS_PER_ACCOUNT: usize = 2;

/// The most requests to the upstream: for the manifest and each blob, a challenge, a token and the request itself.
const UPSTREAM_REQUESTS_MAX: usize = 3 * (LAYERS.len() + 2);

/// After this many wrong passwords, a node verifies those of the network in its slow queue.
const TYPING_ERRORS: usize = 5;

/// The size of a rollout.
#[derive(Debug, clap::Args)]
pub struct RolloutOptions {
    /// Machines that pull.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u16).range(1..))]
    machines: u16,
    /// The size of the image.
    #[arg(long, default_value_t = 96)]
    mib: usize,
    /// Nodes, which share the machines.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    nodes: u8,
    /// Only run this part.
    #[arg(long)]
    only: Option<Part>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// Pods pull a stored image, and one that the cache does not have yet.
    Images,
    /// Pods pull what only roles in Kubernetes allow them.
    Roles,
    /// All machines share a password or a robot's token.
    Secrets,
}

/// Where the machines connect from.
#[derive(Clone, Copy)]
enum Addresses {
    Own,
    /// As behind NAT or a proxy.
    Shared,
}

/// Runs the rollouts one after another, and reports all broken promises at the end.
pub async fn rollout(options: RolloutOptions, seed: u64) -> anyhow::Result<()> {
    let programs = tools::find(["etcd", "kube-apiserver", "kubectl"])?;
    let kubernetes = Kubernetes::start(programs).await?;
    let deployed = Deployed::start(options.nodes.into(), &pods::prepare(&kubernetes).await?).await?;
    let machines = options.machines.into();
    let runs = |part| options.only.is_none_or(|only| only == part);
    let rollouts = Rollouts { kubernetes, deployed, machines, seed };
    let result = async {
        let mut broken = Vec::new();
        if runs(Part::Images) {
            broken.extend(rollouts.images(options.mib * MIB as usize).await?);
        }
        if runs(Part::Roles) {
            broken.extend(rollouts.roles().await?);
        }
        if runs(Part::Secrets) {
            broken.extend(rollouts.secrets().await?);
        }
        ensure!(broken.is_empty(), "\n{}", broken.join("\n"));
        Ok(())
    };
    rollouts.deployed.cluster.judged(result.await)
}

/// Its methods return the promises that were broken.
struct Rollouts {
    kubernetes: Kubernetes,
    deployed: Deployed,
    machines: usize,
    seed: u64,
}

impl Rollouts {
    async fn images(&self, size: usize) -> anyhow::Result<Vec<String>> {
        let Deployed { admin, upstream_admin, .. } = &self.deployed;
        let pods = self.pods("app", 1).await?;
        let stored = self.push(admin, "team/app", size, 0).await?;
        let mut cached = self.push(upstream_admin, "app", size, 1).await?;
        cached.repository = "hub/app".to_owned();
        self.deployed.restart().await?;
        let changes = async {
            loop {
                tokio::time::sleep(Duration::from_secs(1)).await;
                self.deployed.change_rules().await?;
            }
        };
        let mut broken = tokio::select! {
            broken = self.run("pods, while the rules change", &stored, &pods, Addresses::Own, 0) => broken,
            failed = changes => failed,
        }?;
        self.deployed.restart().await?;
        broken.extend(self.run("pods, not cached yet", &cached, &pods, Addresses::Shared, 0).await?);
        Ok(broken)
    }

    async fn roles(&self) -> anyhow::Result<Vec<String>> {
        let image = self.push(&self.deployed.admin, "prod/app", SMALL, 2).await?;
        let mut broken = Vec::new();
        for (name, accounts) in [("shared", 1), ("own", self.machines)] {
            let pods = self.pods(name, accounts).await?;
            self.deployed.restart().await?;
            let title = format!("pods with a role, {name} ServiceAccount");
            broken.extend(self.run(&title, &image, &pods, Addresses::Own, accounts).await?);
        }
        Ok(broken)
    }

    async fn secrets(&self) -> anyhow::Result<Vec<String>> {
        let Deployed { cluster, admin, .. } = &self.deployed;
        let image = self.push(admin, "team/small", SMALL, 3).await?;
        let mut broken = Vec::new();
        for (kind, name, secret) in [("user", "alice", "password"), ("robot", "puller", "token")] {
            let mut current = add(cluster, &[kind, "add", name]).await?;
            for (addresses, from) in [(Addresses::Own, "own addresses"), (Addresses::Shared, "one address")] {
                let run = async |when: &str, current: &str| {
                    let title = format!("a {kind}'s {secret}, {from}, after {when}");
                    self.run(&title, &image, &[(name, current.to_owned())], addresses, 0).await
                };
                self.deployed.restart().await?;
                broken.extend(run("a restart", &current).await?);
                self.deployed.change_rules().await?;
                current = add(cluster, &[kind, secret, name]).await?;
                broken.extend(run("it has changed", &current).await?);
            }
        }
        let password = add(cluster, &["user", "password", "alice"]).await?;
        for node in 0..cluster.nodes().len() {
            for number in 0..TYPING_ERRORS {
                admin.only(node).logged_in("bob", &format!("wrong{number}")).get("/v2/").await?.expect(&[401])?;
            }
        }
        let title = "a user's password, one address, after another user's wrong ones";
        broken.extend(self.run(title, &image, &[("alice", password)], Addresses::Shared, 0).await?);
        Ok(broken)
    }

    /// The credentials of one new pod for each machine.
    async fn pods(&self, name: &str, accounts: usize) -> anyhow::Result<Vec<Credentials>> {
        let tokens = pods::tokens(&self.kubernetes, name, self.machines, accounts).await?;
        Ok(tokens.into_iter().map(|token| ("token", token)).collect())
    }

    async fn push(&self, client: &Client, repository: &str, size: usize, number: u64) -> anyhow::Result<Target> {
        let image = Image::random(&mut random(self.seed, 31, number), &LAYERS.map(|percent| size * percent / 100));
        let pushed = client.push(repository, "v1", &image, Way::Put).await?;
        Ok(Target { repository: pushed.repository, digest: pushed.digest, originals: Originals::of(image) })
    }

    /// One rollout. The machines take the credentials in turn. The API server is asked about `accounts` ServiceAccounts.
    async fn run(
        &self,
        title: &str,
        image: &Target,
        credentials: &[Credentials],
        addresses: Addresses,
        accounts: usize,
    ) -> anyhow::Result<Vec<String>> {
        let machines = self.machines(credentials, addresses)?;
        let before = (pods::requests(&self.kubernetes)?, self.deployed.upstream_requests().await?);
        let probes = Probes::start(self.deployed.cluster.node(0).url.clone(), self.deployed.authority.clone());
        let began = Instant::now();
        let pull = |machine: Machine| machine.pull(image.clone());
        let pulls = machines.into_iter().map(pull).collect::<JoinSet<_>>().join_all().await;
        let took = began.elapsed();
        let probed = probes.end().await?;
        let to_api_server = pods::requests(&self.kubernetes)? - before.0;
        let to_upstream = self.deployed.upstream_requests().await? - before.1;
        let nodes = self.deployed.cluster.nodes();
        let mib = nodes.iter().try_fold(0, |most, node| node.peak_rss_bytes().map(|bytes| most.max(bytes / MIB)))?;
        let login = pulls.iter().flatten().max().copied().unwrap_or_default();
        let failed = pulls.iter().filter(|pull| pull.is_err()).count();
        println!(
            "{title}: {failed} of {} pulls failed, {took:.1?}, slowest login {login:.1?}, {to_api_server} requests to the API \
             server, {to_upstream} to the upstream, peak memory {mib} MiB, slowest probe {:.1?}",
            pulls.len(),
            probed.slowest
        );
        print_failures(&pulls);
        // A node remembers answers for 30 seconds.
        let questions = QUESTIONS_PER_ACCOUNT * accounts;
        let api_max = (API_REQUESTS_EACH * nodes.len() + questions) * (1 + took.as_secs() as usize / 30);
        let promises = [
            (failed == 0, format!("{failed} pulls failed")),
            (login <= LOGIN_LIMIT, format!("a login took more than {LOGIN_LIMIT:?}")),
            (probed.most_failures_in_a_row < FAILURE_THRESHOLD, "a kubelet would have restarted the node".to_owned()),
            (to_api_server >= accounts || failed > 0, "the requests to the API server are not counted".to_owned()),
            (to_api_server <= api_max, format!("more than {api_max} requests to the API server")),
            (
                to_upstream <= UPSTREAM_REQUESTS_MAX,
                format!("more than {UPSTREAM_REQUESTS_MAX} requests to the upstream"),
            ),
            (mib <= MEMORY_MAX_MIB, format!("a node used more than {MEMORY_MAX_MIB} MiB")),
        ];
        Ok(promises.into_iter().filter(|(holds, _)| !holds).map(|(_, broken)| format!("{title}: {broken}")).collect())
    }

    fn machines(&self, credentials: &[Credentials], addresses: Addresses) -> anyhow::Result<Vec<Machine>> {
        let urls = self.deployed.cluster.urls();
        let machine = |number: usize| {
            let address = match addresses {
                Addresses::Own => Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 1).to_bits() + number as u32),
                Addresses::Shared => Ipv4Addr::LOCALHOST,
            };
            let credentials = credentials[number % credentials.len()].clone();
            Machine::new(address.into(), &urls[number % urls.len()], &self.deployed.authority, credentials)
        };
        (0..self.machines).map(machine).collect()
    }
}

/// Prints each reason once, with how often it occurred.
fn print_failures(pulls: &[anyhow::Result<Duration>]) {
    let mut reasons = BTreeMap::<_, usize>::new();
    for error in pulls.iter().filter_map(|pull| pull.as_ref().err()) {
        let reason = format!("{error:#}");
        *reasons.entry(reason.split(",\"request_id\"").next().unwrap_or_default().to_owned()).or_default() += 1;
    }
    for (reason, count) in reasons.iter().take(10) {
        println!("  {count} times: {reason}");
    }
}
