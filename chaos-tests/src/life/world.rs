//! The real things: a cluster, its upstream and its Kubernetes, and how clients, operators and the API server talk to it.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use reqwest::Method;
use serde::de::DeserializeOwned;
use serde_json::json;
use tempfile::TempDir;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::model::{Pod, Upstream};
use super::names::{Architecture, Manifest, Reference, Repository, Tag};
use super::stand_ins::{Served, StandIn};
use crate::client::{Client, Reply, Way};
use crate::cluster::{Cluster, Options, binary};
use crate::fixture::{SOON, flotilla, robot_token};
use crate::image::sha256;
use crate::process::Process;
use crate::wait::until_ok;
use crate::webhooks::{ApiServer, Hook, pod};

/// The shortest `fresh_for` that the settings accept, and a little more. Nodes measure it with a clock that cannot be set.
const FRESH_FOR: Duration = Duration::from_millis(1100);

const CLOCKS_AGREE_MS: u64 = 5000;

/// Nodes take more than a day between two log entries for a time without power.
const RUNNING_STEP_MAX: Duration = Duration::from_secs(20 * 60 * 60);

const COMMAND_LIMIT: Duration = Duration::from_secs(90);

/// The name of the second Kubernetes cluster.
pub(super) const REMOTE: &str = "remote";

/// The token of `robot:life`, which sends the requests. It is the same in a registry that is restored.
static TOKEN: LazyLock<String> = LazyLock::new(robot_token);

pub(super) struct World {
    pub(super) registry: Registry,
    pub(super) upstream: StandIn<Served>,
    kubernetes: StandIn<Vec<Pod>>,
    remote: StandIn<Vec<Pod>>,
    reporter: Option<Process>,
    /// The second cluster has a pod that it may not have reported yet.
    pub(super) has_unreported_pod: bool,
    folder: TempDir,
    nodes: usize,
    /// Whether time can [pass](Self::pass).
    clocks: bool,
    /// How far the clocks of the nodes are ahead.
    ahead: Duration,
    /// How many requests the upstream had when that number was last seen to grow, and when that was.
    asked: (u64, Option<Instant>),
    /// Until then, nodes may rely on answers of the upstream that no longer hold.
    outdated_until: Option<Instant>,
}

/// One cluster.
pub(super) struct Registry {
    pub(super) cluster: Cluster,
    pub(super) client: Client,
    webhooks: ApiServer,
    commands: AtomicUsize,
}

/// How a command ended.
#[derive(Debug)]
pub(super) struct Ended {
    pub(super) status: Option<i32>,
    pub(super) out: String,
    pub(super) err: String,
}

/// What both webhooks made of a pod.
#[derive(Debug)]
pub(super) struct Review {
    /// The image after `mutate`.
    pub(super) spec: Reference,
    pub(super) refusal: Option<String>,
}

/// How far a pull got.
#[derive(Debug, Default)]
pub(super) struct Pull {
    /// The manifests that were served, from the outermost one on.
    pub(super) served: Vec<Manifest>,
    pub(super) failure: Option<String>,
}

/// Formats a time as the nodes do, so that the texts can be compared.
pub(super) fn rfc3339(time_ms: u64) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time_ms)).to_string()
}

/// Lets the robot, the reporter and the second site in. Logins are only on because there is no audit log without them.
async fn admit(cluster: &Cluster) -> Result<()> {
    let hash = sha256(TOKEN.as_bytes()).replace("sha256:", "");
    let robot = json!({"kind": "robot", "name": "life", "groups": ["admins"], "tokens": [{"sha256": hash}]});
    let file = cluster.folder().join("access.yaml").display().to_string();
    fs::write(&file, format!("{robot}\n---\n{{kind: access, rules: [{{who: [anonymous], may: admin}}]}}"))?;
    let secret = cluster.secret_file().display().to_string();
    let (done, said) =
        flotilla(&["apply", "-f", &file, "--url", &cluster.node(0).url, "--secret-file", &secret]).await?;
    ensure!(done, "{said}");
    Ok(())
}

impl World {
    pub(super) async fn start(nodes: usize, clocks: bool) -> Result<Self> {
        let upstream = StandIn::upstream().await?;
        let kubernetes = StandIn::kubernetes().await?;
        let folder = tempfile::Builder::new().prefix("flotilla-life-").tempdir()?;
        let kubeconfig = folder.path().join("kubeconfig");
        fs::write(&kubeconfig, kubernetes.kubeconfig().to_string())?;
        let remote = StandIn::kubernetes().await?;
        fs::write(folder.path().join(REMOTE), remote.kubeconfig().to_string())?;
        let registry = Registry::start(nodes, clocks, kubeconfig).await?;
        Ok(Self {
            registry,
            upstream,
            kubernetes,
            remote,
            reporter: None,
            has_unreported_pod: false,
            folder,
            nodes,
            clocks,
            ahead: Duration::ZERO,
            asked: (0, None),
            outdated_until: None,
        })
    }

    /// Starts an empty registry beside the first.
    pub(super) async fn another_registry(&self) -> Result<Registry> {
        let registry = Registry::start(self.nodes, self.clocks, self.folder.path().join("kubeconfig")).await?;
        if !self.ahead.is_zero() {
            registry.set_clocks(self.ahead).await?;
        }
        Ok(registry)
    }

    /// Lets time pass while the registry runs.
    pub(super) async fn pass(&mut self, time: Duration) -> Result<()> {
        self.move_clocks(self.ahead + time, RUNNING_STEP_MAX).await
    }

    /// Sets the clocks forward in one jump.
    pub(super) async fn jump(&mut self, time: Duration) -> Result<()> {
        self.move_clocks(self.ahead + time, time).await
    }

    /// Sets the clocks back.
    pub(super) async fn jump_back(&mut self, time: Duration) -> Result<()> {
        self.move_clocks(self.ahead - time, Duration::ZERO).await
    }

    /// Moves the clocks forward in steps, or back at once. A log entry follows each step.
    async fn move_clocks(&mut self, ahead: Duration, step_max: Duration) -> Result<()> {
        // A pull is recorded with the time of the next report, which must not be days later.
        self.registry.plan_retention().await?;
        while self.ahead != ahead {
            self.ahead = ahead.min(self.ahead + step_max);
            self.registry.set_clocks(self.ahead).await?;
            self.registry.write_entry().await?;
        }
        self.report().await
    }

    /// Waits for the next millisecond on the clock of the nodes, and returns it.
    pub(super) async fn next_millisecond(&self) -> Result<u64> {
        sleep(Duration::from_millis(1)).await;
        Ok((UNIX_EPOCH.elapsed()? + self.ahead).as_millis().try_into()?)
    }

    /// Starts the reporter of the second cluster, in place of one that runs.
    pub(super) fn start_reporter(&mut self) -> Result<()> {
        let cluster = &self.registry.cluster;
        let log = File::options().create(true).append(true).open(cluster.folder().join("reporter.log"))?;
        let mut command = std::process::Command::new(binary()?);
        command.args(["reporter", "run", "--cluster", REMOTE, "--kubeconfig"]).arg(self.folder.path().join(REMOTE));
        command.env("FLOTILLA_URL", cluster.urls().join(",")).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.reporter = Some(Process::start(command)?);
        Ok(())
    }

    pub(super) fn stop_reporter(&mut self) {
        self.reporter = None;
    }

    /// Sends the report that the second cluster would send within minutes, if it is on.
    pub(super) async fn report(&mut self) -> Result<()> {
        if self.reporter.is_some() {
            let kubeconfig = self.folder.path().join(REMOTE).display().to_string();
            let command = ["reporter", "run", "--cluster", REMOTE, "--kubeconfig", &kubeconfig, "--once"];
            // It is refused as outdated if the running reporter overtakes it.
            until_ok(SOON, "a report is accepted", async || self.registry.run(&command, "").await).await?;
            // The other nodes would take up to a second to hear of an unchanged report. For the list, they ask at once.
            let cluster = &self.registry.cluster;
            for node in cluster.nodes() {
                cluster.client_of(node).get("/api/v1/clusters").await?.expect(&[200])?;
            }
        }
        self.has_unreported_pod = false;
        Ok(())
    }

    /// Where the backups of the current registry are. An archive belongs to one cluster.
    pub(super) fn archive(&self) -> String {
        self.folder.path().join(self.registry.cluster.folder().file_name().unwrap_or_default()).display().to_string()
    }

    pub(super) fn set_upstream(&mut self, upstream: &Upstream) {
        self.upstream.state.lock().upstream = upstream.clone();
        self.outdate_answers();
    }

    pub(super) async fn set_pods(&self, pods: &[Pod]) -> Result<()> {
        let (remote, local) = pods.iter().partition(|pod| pod.is_remote);
        *self.remote.state.lock() = remote;
        *self.kubernetes.state.lock() = local;
        self.registry.plan_retention().await
    }

    /// Notes whether the upstream has been asked since the last call.
    pub(super) fn note_requests(&mut self) {
        let requests = self.upstream.state.lock().requests;
        if requests != self.asked.0 {
            self.asked = (requests, Some(Instant::now()));
        }
    }

    /// Says that what nodes remember of their requests to the upstream no longer holds.
    pub(super) fn outdate_answers(&mut self) {
        self.note_requests();
        self.outdated_until = self.asked.1.map(|asked| asked + FRESH_FOR);
    }

    /// Waits until all outdated answers have expired. Asking again until the result is right would hide faults that only the
    /// first request shows.
    pub(super) async fn expire_answers(&self) {
        if let Some(expiry) = self.outdated_until {
            sleep_until(expiry).await;
        }
    }
}

impl Registry {
    async fn start(nodes: usize, clocks: bool, kubeconfig: PathBuf) -> Result<Self> {
        let options =
            Options::with_args(["--kubeconfig", &kubeconfig.display().to_string(), "--audit-max-age", "3650d"]);
        let cluster = Cluster::start(Options { nodes, webhooks: true, clocks, auth: true, ..options }).await?;
        admit(&cluster).await?;
        let client = cluster.client().logged_in("life", &TOKEN);
        let key = client.get("/api/v1/admission/key").await?.expect(&[200])?.json();
        Ok(Self {
            client,
            webhooks: cluster.api_server()?.with_key(key["key"].as_str().context("a key")?),
            cluster,
            commands: AtomicUsize::new(0),
        })
    }

    async fn set_clocks(&self, ahead: Duration) -> Result<()> {
        let ahead_s = ahead.as_secs().try_into()?;
        self.cluster.nodes().iter().try_for_each(|node| node.set_clock(ahead_s))?;
        // Until its pings show that the other clocks have jumped as well, a node uses the old time for entries and for
        // `keep_pulled`.
        for node in self.cluster.nodes() {
            until_ok(SOON, "the node trusts its clock", async || {
                let members = self.cluster.status(node).await?.nodes;
                let mut differences = members.iter().filter_map(|member| member.clock_off_ms);
                ensure!(differences.all(|off_ms| off_ms < CLOCKS_AGREE_MS), "{members:?}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Writes a log entry that only advances the registry's time. An idle leader would do that within ten seconds.
    async fn write_entry(&self) -> Result<()> {
        // A transaction is only refused when its entry is applied.
        let body = json!({"changes": [{"repository": "unknown", "tag": "unknown"}]}).to_string();
        self.client.send(Method::POST, "/api/v1/transactions", &[], body.into()).await?.expect(&[404])?;
        Ok(())
    }

    /// Asks every node for the plan, for which it lists the pods and reports its pulls. It would otherwise use its last list for
    /// ten seconds, and report once a minute.
    pub(super) async fn plan_retention(&self) -> Result<()> {
        for node in self.cluster.nodes() {
            self.cluster.client_of(node).get("/api/v1/retention/plan").await?.expect(&[200])?;
        }
        Ok(())
    }

    /// Runs `flotilla` against the next node.
    pub(super) async fn command(&self, arguments: &[&str], input: &str) -> Result<Ended> {
        let nodes = self.cluster.nodes();
        let node = &nodes[self.commands.fetch_add(1, Ordering::Relaxed) % nodes.len()];
        let mut command = Command::new(binary()?);
        node.share_clock(command.as_std_mut());
        command.args(arguments).env("FLOTILLA_URL", &node.url).env("FLOTILLA_USER", format!("life:{}", *TOKEN));
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?;
        child.stdin.take().context("standard input")?.write_all(input.as_bytes()).await?;
        let output = timeout(COMMAND_LIMIT, child.wait_with_output()).await;
        let output = output.with_context(|| format!("flotilla {arguments:?} does not end"))??;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ok(Ended { status: output.status.code(), out: text(&output.stdout), err: text(&output.stderr) })
    }

    /// Runs a command that must succeed.
    pub(super) async fn run(&self, arguments: &[&str], input: &str) -> Result<Ended> {
        let ended = self.command(arguments, input).await?;
        ensure!(ended.status == Some(0), "flotilla {} failed: {ended:?}", arguments.join(" "));
        Ok(ended)
    }

    /// Runs a command with `--json`, whatever its exit status.
    pub(super) async fn ask<T: DeserializeOwned>(&self, arguments: &[&str]) -> Result<T> {
        let ended = self.command(&[arguments, &["--json"]].concat(), "").await?;
        serde_json::from_str(&ended.out).with_context(|| format!("flotilla {}: {ended:?}", arguments.join(" ")))
    }

    /// Pushes a manifest with all that it names. Returns the response to the last request.
    pub(super) async fn push(&self, repository: Repository, tag: Option<Tag>, manifest: Manifest) -> Result<Reply> {
        let name = repository.to_string();
        for child in manifest.children() {
            Box::pin(self.push(repository, None, child)).await?.expect(&[201])?;
        }
        for blob in manifest.blobs() {
            self.client.push_blob(&name, &blob.piece().bytes, Way::Post).await?;
        }
        let reference = tag.map_or(manifest.digest().to_owned(), Tag::text);
        let piece = manifest.piece();
        Ok(self.client.put_manifest(&name, &reference, piece.media_type, piece.bytes.clone()).await?)
    }

    /// The manifest that is served under a name, or else the response.
    pub(super) async fn manifest(&self, name: Reference) -> Result<Result<Manifest, String>> {
        let reply = self.client.manifest(&name.repository.to_string(), &name.in_request()).await?;
        if reply.status != 200 {
            return Ok(Err(format!("{name:?}: {} {}", reply.status, reply.text())));
        }
        let served = Manifest::with_digest(&sha256(&reply.body))?;
        ensure!(name.manifest.is_none_or(|wanted| wanted == served), "{name:?} is answered with {served:?}");
        Ok(Ok(served))
    }

    /// Pulls as a machine does.
    pub(super) async fn pull(&self, name: Reference, architecture: Architecture) -> Result<Pull> {
        let repository = name.repository;
        let mut served = Vec::new();
        let mut next = name;
        let image = loop {
            let manifest = match self.manifest(next).await? {
                Ok(manifest) => manifest,
                Err(failure) => return Ok(Pull { served, failure: Some(failure) }),
            };
            served.push(manifest);
            match manifest.path(architecture).get(1) {
                Some(child) => next = Reference::by_digest(repository, *child),
                None => break manifest,
            }
        };
        for blob in image.blobs() {
            if let Err(error) = self.client.pull_blob(&repository.to_string(), &blob.piece().digest).await {
                return Ok(Pull { served, failure: Some(format!("{blob:?}: {error}")) });
            }
        }
        Ok(Pull { served, failure: None })
    }

    /// Calls both webhooks as the API server does.
    pub(super) async fn review(&self, name: Reference) -> Result<Review> {
        let mutated = self.webhooks.call(Hook::Mutate, &pod("prod", &[&name.in_pod()])).await?;
        let mut spec = name;
        if let Some(pinned) = mutated.patch.as_ref().and_then(|patch| patch[0]["value"].as_str()) {
            let (_, digest) = pinned.split_once('@').context("an image is replaced without a digest")?;
            spec.manifest = Some(Manifest::with_digest(digest)?);
            ensure!(pinned == spec.in_pod(), "{name:?} is replaced with {pinned}");
        }
        Ok(Review { spec, refusal: self.validate(spec).await? })
    }

    /// Why `validate` denies a pod, if it does.
    pub(super) async fn validate(&self, name: Reference) -> Result<Option<String>> {
        let verdict = self.webhooks.call(Hook::Validate, &pod("prod", &[&name.in_pod()])).await?;
        Ok((!verdict.allowed).then_some(verdict.message))
    }
}
