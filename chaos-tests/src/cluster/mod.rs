//! A cluster of `flotilla serve` processes on this machine, in a folder of its own.

mod node;
mod status;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, Once};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use anyhow::{Context, anyhow, bail, ensure};

use crate::client::{Client, plain_http};
use crate::wait::until_ok;
use crate::webhooks::{ApiServer, Files};
use crate::{namespaces, ports, process, tools};
use node::{fake_time, lock};

pub use node::Node;
pub use status::{Held, Member, Named, Status};

const SECRET: &str = "cluster.secret";
/// No package uses group ids from here on.
const FIRST_GROUP: u32 = 70_000;

/// How to start a cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// How many nodes form the cluster.
    pub nodes: usize,
    /// Arguments for every node, after those that name it and its peers.
    pub extra_args: Vec<String>,
    /// The program; found by [`binary`] if none.
    pub binary: Option<PathBuf>,
    /// How long all nodes together may take until they are ready.
    pub ready_within: Duration,
    /// Whether the nodes serve webhooks.
    pub webhooks: bool,
    /// The zone of each node, where they are in zones.
    pub zones: Vec<String>,
    /// Whether clients must log in.
    pub auth: bool,
    /// Whether each process has a group id of its own, by which the firewall recognizes it. Needs root.
    pub groups: bool,
    /// Whether [`Node::set_clock`] works. Needs libfaketime, and a program that is not static.
    pub clocks: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            nodes: 3,
            extra_args: Vec::new(),
            binary: None,
            ready_within: Duration::from_secs(60),
            webhooks: false,
            zones: Vec::new(),
            auth: false,
            groups: false,
            clocks: false,
        }
    }
}

impl Options {
    /// Three nodes with these further arguments.
    pub fn with_args<const N: usize>(arguments: [&str; N]) -> Self {
        Self { extra_args: arguments.map(str::to_owned).to_vec(), ..Self::default() }
    }
}

/// The program to test: `$FLOTILLA_BIN`, else the one built beside this executable, else the release build.
pub fn binary() -> anyhow::Result<PathBuf> {
    if let Some(named) = env::var_os("FLOTILLA_BIN") {
        return Ok(PathBuf::from(named));
    }
    program("flotilla").context("build it, or name it in FLOTILLA_BIN")
}

/// A program of this workspace, built beside this executable.
pub(crate) fn program(name: &str) -> anyhow::Result<PathBuf> {
    let here = env::current_exe().context("where this program lies")?;
    let beside = here.ancestors().skip(1).take(3).map(|folder| folder.join(name));
    beside
        .chain([Path::new("target/release").join(name)])
        .find(|path| path.is_file())
        .with_context(|| format!("no program {name} near {}", here.display()))
}

/// libfaketime would have no effect on a static program, and the test would pass without having moved a clock.
fn check_clocks_can_be_set() -> anyhow::Result<()> {
    tools::find([&fake_time().to_string_lossy()])?;
    let libraries = namespaces::run(Command::new("ldd").arg(binary()?)).unwrap_or_default();
    ensure!(
        libraries.contains("libc.so"),
        "faketime cannot set the clock of a static program: use one of `cargo build`"
    );
    Ok(())
}

/// A running cluster. Dropping it kills the nodes and removes the folder, unless a test is failing
/// or `FLOTILLA_KEEP=1`.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<Node>,
    folder: PathBuf,
    plan: Plan,
    /// By which files and on which ports webhooks are served.
    webhooks: Option<(Files, Vec<u16>)>,
    keep: AtomicBool,
    http: reqwest::Client,
}

/// What all nodes have in common.
#[derive(Debug)]
struct Plan {
    program: PathBuf,
    folder: PathBuf,
    /// The first nodes' peer addresses.
    peers: Vec<String>,
    auth: &'static str,
    groups: bool,
    clocks: bool,
    extra_args: Vec<String>,
}

impl Plan {
    fn node(&self, index: usize, port: u16, peer_port: u16, more: Vec<String>) -> Node {
        let name = format!("n{}", index + 1);
        let data_dir = self.folder.join(&name);
        let of_its_own = [
            ("--name", name.clone()),
            ("--data-dir", data_dir.display().to_string()),
            ("--listen", address(port)),
            ("--peer-listen", address(peer_port)),
            ("--peers", self.peers.join(",")),
            ("--initial-cluster-size", self.peers.len().to_string()),
            ("--secret-file", self.folder.join(SECRET).display().to_string()),
            ("--auth", self.auth.to_owned()),
        ];
        let flags = of_its_own.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]);
        let arguments =
            ["serve".to_owned()].into_iter().chain(flags).chain(more).chain(self.extra_args.iter().cloned());
        Node {
            url: format!("http://{}", address(port)),
            peer_address: address(peer_port),
            log: self.folder.join(format!("{name}.log")),
            clock: self.clocks.then(|| self.folder.join(format!("{name}.clock"))),
            name,
            data_dir,
            group: self.groups.then(|| FIRST_GROUP + index as u32),
            program: Mutex::new(self.program.clone()),
            arguments: arguments.collect(),
            child: Mutex::new(None),
        }
    }
}

impl Cluster {
    /// Starts the nodes and waits until each is ready.
    pub async fn start(options: Options) -> anyhow::Result<Self> {
        let cluster = Self::launch(&options)?;
        let ready = cluster.wait_ready(options.ready_within).await;
        cluster.judged(ready)?;
        Ok(cluster)
    }

    /// Starts the nodes without waiting for anything.
    pub fn launch(options: &Options) -> anyhow::Result<Self> {
        let cluster = Self::stopped(options)?;
        cluster.nodes.iter().try_for_each(Node::restart)?;
        Ok(cluster)
    }

    /// Creates the folder and the secret, but starts no node: [`Node::restart`] does that.
    pub fn stopped(options: &Options) -> anyhow::Result<Self> {
        let program = options.binary.clone().map_or_else(binary, Ok)?;
        if options.clocks {
            check_clocks_can_be_set()?;
        }
        let folder = tempfile::Builder::new().prefix("flotilla-").tempdir().context("a folder for the cluster")?.keep();
        let ports = ports::free(3 * options.nodes)?;
        let (listen, rest) = ports.split_at(options.nodes);
        let (peer_listen, webhook_listen) = rest.split_at(options.nodes);
        let webhooks = options.webhooks.then(|| Files::make(&folder.join("webhooks"))).transpose()?;
        let peers: Vec<String> = peer_listen.iter().map(|port| address(*port)).collect();
        fs::write(folder.join(SECRET), new_secret(&program)?).context("the cluster's secret")?;
        let auth = if options.auth { "required" } else { "off" };
        let plan = Plan {
            program,
            folder: folder.clone(),
            peers,
            auth,
            groups: options.groups,
            clocks: options.clocks,
            extra_args: options.extra_args.clone(),
        };
        let nodes = listen
            .iter()
            .zip(peer_listen)
            .enumerate()
            .map(|(index, (port, peer_port))| {
                let more = webhooks.as_ref().map_or_else(Vec::new, |files: &Files| {
                    let cert = files.cert.display().to_string();
                    let key = files.key.display().to_string();
                    let listen = ["--admission-listen".to_owned(), address(webhook_listen[index])];
                    let identity = ["--admission-tls-cert".to_owned(), cert, "--admission-tls-key".to_owned(), key];
                    [&listen[..], &identity].concat()
                });
                let zone =
                    options.zones.get(index).map_or_else(Vec::new, |zone| vec!["--zone".to_owned(), zone.clone()]);
                plan.node(index, *port, *peer_port, [more, zone].concat())
            })
            .collect();
        let webhooks = webhooks.map(|files| (files, webhook_listen.to_vec()));
        let http = plain_http(Duration::from_secs(10));
        Ok(Self { nodes, folder, plan, webhooks, keep: AtomicBool::new(false), http })
    }

    /// Starts one more node with these further arguments, which knows the first ones as its peers.
    ///
    /// # Errors
    /// It cannot be started. Whether it joins is another matter.
    pub fn add(&mut self, arguments: &[&str]) -> anyhow::Result<&Node> {
        let node = self.prepare(arguments)?;
        node.restart()?;
        Ok(node)
    }

    /// As [`Cluster::add`], but [`Node::restart`] starts it.
    pub fn prepare(&mut self, arguments: &[&str]) -> anyhow::Result<&Node> {
        let ports = ports::free(2)?;
        let more = arguments.iter().map(|argument| (*argument).to_owned()).collect();
        self.nodes.push(self.plan.node(self.nodes.len(), ports[0], ports[1], more));
        self.nodes.last().context("a node was added")
    }

    /// A cluster that lives as long as the process, for tests that share one.
    pub fn shared(self) -> &'static Self {
        static FIRST: Once = Once::new();
        FIRST.call_once(|| {
            let before = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |panic| {
                A_TEST_FAILED.store(true, Ordering::Relaxed);
                before(panic);
            }));
            process::at_exit(end_shared);
        });
        let cluster: &'static Self = Box::leak(Box::new(self));
        lock(&SHARED).push(cluster);
        cluster
    }

    /// The nodes, in the order of their names.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// The node of that number, counted from 0.
    pub fn node(&self, index: usize) -> &Node {
        &self.nodes[index]
    }

    /// The node of that number, to change how it is started next.
    pub fn node_mut(&mut self, index: usize) -> &mut Node {
        &mut self.nodes[index]
    }

    /// The address that clients use, for every node.
    pub fn urls(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.url.clone()).collect()
    }

    /// A client that sends each request to the next node.
    pub fn client(&self) -> Client {
        Client::over(self.http.clone(), self.urls())
    }

    /// A client of one node only.
    pub fn client_of(&self, node: &Node) -> Client {
        Client::over(self.http.clone(), vec![node.url.clone()])
    }

    /// An API server that calls the webhooks of all nodes in turn.
    pub fn api_server(&self) -> anyhow::Result<ApiServer> {
        let (files, ports) = self.webhooks()?;
        ApiServer::new(files, ports.to_vec(), None)
    }

    /// By which files and on which ports the nodes serve webhooks.
    pub fn webhooks(&self) -> anyhow::Result<(&Files, &[u16])> {
        let (files, ports) = self.webhooks.as_ref().context("the cluster was started without webhooks")?;
        Ok((files, ports))
    }

    /// The secret file of all nodes.
    pub fn secret_file(&self) -> PathBuf {
        self.folder.join(SECRET)
    }

    /// Where the data directories and logs lie.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Waits until every node answers `/readyz` with 200; an error as soon as one of them ends.
    pub async fn wait_ready(&self, within: Duration) -> anyhow::Result<()> {
        let began = Instant::now();
        for node in &self.nodes {
            let left = within.saturating_sub(began.elapsed());
            let client = self.client_of(node).with_timeout(Duration::from_secs(2));
            let ended = until_ok(left, &format!("{} is ready", node.name), async || {
                if !node.alive() {
                    return Ok(true);
                }
                let reply = client.get("/readyz").await?;
                ensure!(reply.status == 200, "/readyz answers {} {}", reply.status, reply.text());
                Ok(false)
            })
            .await
            .with_context(|| format!("the log of {} ends: {}", node.name, node.log_tail()))?;
            ensure!(!ended, "{} has ended ({:?}): {}", node.name, node.exit_status(), node.log_tail());
        }
        Ok(())
    }

    /// What the node says about the cluster.
    pub async fn status(&self, node: &Node) -> anyhow::Result<Status> {
        let reply = self.client_of(node).get("/api/v1/cluster").await?;
        ensure!(reply.status == 200, "/api/v1/cluster of {}: {} {}", node.name, reply.status, reply.text());
        serde_json::from_slice(&reply.body)
            .with_context(|| format!("/api/v1/cluster of {}: {}", node.name, reply.text()))
    }

    /// Waits until these nodes are ready and, according to the first of them, have all blobs that they should have and no
    /// others.
    pub async fn settled(&self, nodes: &[&Node], within: Duration) -> anyhow::Result<Status> {
        let asked = nodes.first().context("a node to ask")?;
        until_ok(within, "all blobs are where they belong", async || {
            // Just after a restart, the others still report what the previous process told them.
            for node in nodes {
                self.client_of(node).get("/readyz").await?.expect(&[200])?;
            }
            let status = self.status(asked).await?;
            for node in nodes {
                let member = status.member(&node.name).with_context(|| format!("{} is no member", node.name))?;
                ensure!(member.blobs.as_ref().is_some_and(Held::is_settled), "{member:?}");
            }
            Ok(status)
        })
        .await
    }

    /// Waits until all nodes have applied the same entries, and each has then compared its checksum with those of the
    /// others. A node whose checksum differs stops or reports an error. `client` must be allowed to read the status.
    pub async fn checksums_agree(&self, client: &Client, within: Duration) -> anyhow::Result<()> {
        until_ok(within, "all nodes have applied the same entries", async || {
            let status: Status = serde_json::from_slice(&client.get("/api/v1/cluster").await?.expect(&[200])?.body)?;
            let indexes: BTreeSet<_> = status.nodes.iter().map(|node| node.applied_index).collect();
            ensure!(indexes.len() == 1 && !indexes.contains(&None), "{indexes:?}");
            Ok(())
        })
        .await?;
        let mut successes = BTreeSet::new();
        until_ok(within, "all nodes compare their checksums", async || {
            let status = client.get("/api/v1/cluster?tasks=true").await?.expect(&[200])?.json();
            let tasks = status["tasks"].as_array().context("a list of tasks")?;
            for task in tasks.iter().filter(|task| task["name"] == "state comparison") {
                ensure!(task["last_error"].is_null(), "{task}");
                successes.insert((task["node"].to_string(), task["last_success"].to_string()));
            }
            // The first one is older, and the second one may have begun earlier.
            let rounds = |name: &str| successes.iter().filter(|(node, _)| node.trim_matches('"') == name).count();
            ensure!(self.nodes.iter().all(|node| node.alive() && rounds(&node.name) >= 3), "{successes:?}");
            Ok(())
        })
        .await
    }

    /// The node that leads by the word of the living nodes; waits for an election.
    pub async fn leader(&self) -> anyhow::Result<&Node> {
        until_ok(Duration::from_secs(20), "a living leader", async || {
            for asked in self.nodes.iter().filter(|node| node.alive()) {
                let Ok(status) = self.status(asked).await else {
                    continue;
                };
                let Some(leader) = status.leader else {
                    continue;
                };
                let named = self.nodes.iter().find(|node| node.name == leader.name);
                if let Some(node) = named.filter(|node| node.alive()) {
                    return Ok(node);
                }
            }
            bail!("no living node names a living leader")
        })
        .await
    }

    /// A number from a node's `/metrics`: the sum over all labels; 0 where it is not listed.
    pub async fn metric(&self, node: &Node, name: &str) -> anyhow::Result<f64> {
        let reply = self.client_of(node).get("/metrics").await?;
        ensure!(reply.status == 200, "/metrics of {}: {}", node.name, reply.status);
        Ok(metric_in(&reply.text(), name))
    }

    /// The result, or an error if a node has found that the states of the nodes differ. Keeps the folder after an error, and
    /// says in it where that is.
    pub fn judged<T>(&self, result: anyhow::Result<T>) -> anyhow::Result<T> {
        let logs = self.nodes.iter().map(Node::log);
        let differing = logs.filter_map(|log| log.lines().find(|line| tells_of_another_state(line)).map(str::to_owned));
        let result = match differing.collect::<Vec<_>>().join("\n") {
            found if found.is_empty() => result,
            found => Err(anyhow!(found)),
        };
        result.with_context(|| {
            self.keep.store(true, Ordering::Relaxed);
            format!("data and logs are kept in {}", self.folder.display())
        })
    }

    fn end(&self, failed: bool) {
        for node in &self.nodes {
            node.kill();
        }
        let wanted = env::var_os("FLOTILLA_KEEP").is_some_and(|value| value == "1");
        if wanted || failed || self.keep.load(Ordering::Relaxed) {
            eprintln!("kept: {}", self.folder.display());
        } else if let Err(error) = fs::remove_dir_all(&self.folder) {
            eprintln!("{} stays: {error}", self.folder.display());
        }
    }
}

fn tells_of_another_state(line: &str) -> bool {
    ["the state of this node differs", "the state of this node is wrong", "the nodes have different states"]
        .iter()
        .any(|message| line.contains(message))
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.end(thread::panicking());
    }
}

static SHARED: Mutex<Vec<&'static Cluster>> = Mutex::new(Vec::new());
static A_TEST_FAILED: AtomicBool = AtomicBool::new(false);

extern "C" fn end_shared() {
    for cluster in lock(&SHARED).drain(..) {
        cluster.end(A_TEST_FAILED.load(Ordering::Relaxed));
    }
}

/// The text of a new secret file, as the program writes it.
pub fn new_secret(program: &Path) -> anyhow::Result<String> {
    let output = Command::new(program).args(["secret", "new"]).output().context("flotilla secret new")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

fn address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

fn metric_in(text: &str, name: &str) -> f64 {
    text.lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.rsplit_once(' '))
        .filter(|(series, _)| series.split('{').next() == Some(name))
        .filter_map(|(_, value)| value.parse::<f64>().ok())
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_summed_over_its_labels_and_not_over_its_namesakes() {
        let text = "# TYPE a_total counter\na_total{x=\"1\"} 2\na_total{x=\"2\"} 3\na_total_more 7\n";
        assert_eq!(metric_in(text, "a_total"), 5.0);
        assert_eq!(metric_in(text, "b_total"), 0.0);
    }
}
