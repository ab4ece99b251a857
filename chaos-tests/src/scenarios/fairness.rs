//! One robot floods each pool of a node in turn. Another client at the same address pulls and pushes meanwhile, and a
//! kubelet probes.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::client::{Client, Method, Pushed, Way};
use crate::cluster::{Cluster, Options};
use crate::fixture::{SOON, add, on_own_cluster};
use crate::image::{Image, sha256};
use crate::raw::Connection;
use crate::script;
use crate::wait::until_ok;

/// With this limit of open files, a node has 512 connections and 448 watchers.
const FILES: usize = 2048;

/// How many connections the robot tries to hold, and on how many it sends requests in a loop.
const HELD: usize = 700;
const LOOPS: usize = 256;

const TAGS: usize = 20_000;
const P99_MAX: Duration = Duration::from_secs(1);

/// The timeout of the chart's probes.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause between two attempts of the other client, of the kubelet, and of a connection that was closed.
const PAUSE: Duration = Duration::from_millis(20);

/// What the robot does.
#[derive(Debug, Clone, Copy)]
enum Flood {
    Nothing,
    AbandonedUploads,
    StalledUploads,
    StalledManifests,
    IdleConnections,
    SilentConnections,
    TagLists,
    Pages,
    Watchers,
    AuditLog,
}

/// Each flood, and the subject of the problem that it must cause. Whether lists are delayed for long depends on the machine.
const FLOODS: [(Flood, Option<&str>); 10] = [
    (Flood::Nothing, None),
    (Flood::AuditLog, Some("robot:flood (audit log)")),
    (Flood::AbandonedUploads, Some("robot:flood (uploads)")),
    (Flood::IdleConnections, Some("robot:flood (connections)")),
    (Flood::SilentConnections, Some("127.0.0.1 (connections)")),
    (Flood::StalledUploads, None),
    (Flood::StalledManifests, None),
    (Flood::TagLists, None),
    (Flood::Pages, None),
    (Flood::Watchers, Some("robot:flood (watchers)")),
];

/// Writes a script into `folder` that runs a node with this limit of open files, and returns it.
pub fn with_open_files(folder: &Path, files: usize) -> Result<PathBuf> {
    let script = folder.join("flotilla");
    script::write_wrapper(&script, &format!("prlimit --nofile={files}"))?;
    Ok(script)
}

/// Runs each flood against one of three nodes for this many seconds.
///
/// # Errors
/// A request of the other client or a probe failed, the p99 is a second or more, or no problem names the robot.
pub async fn fairness(seconds: u64) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let limits = Options::with_args(["--max-uploads", "200", "--audit-max-size", "4MiB"]);
    let options = Options { auth: true, binary: Some(with_open_files(folder.path(), FILES)?), ..limits };
    on_own_cluster(options, async |cluster| flood_each(cluster, Duration::from_secs(seconds)).await).await
}

async fn flood_each(cluster: &Cluster, duration: Duration) -> Result<()> {
    let url = cluster.node(0).url.clone();
    let (other, robot) = prepare(cluster, &url).await?;
    let image = Image::random(&mut rand::rng(), &[100_000]);
    // On a fast machine, the other client fills more than its share of the audit log, too.
    let quiet = cluster
        .client()
        .only(0)
        .logged_in("quiet", &add(cluster, &["robot", "add", "quiet", "--group", "admins"]).await?);
    let pushed = quiet.push("team/first", "v1", &image, Way::Put).await?;
    let mut broken = Vec::new();
    println!("{:<18} {:>25} {:>25} {:>25} {:>25}", "p99, failed/all", "pulls", "pushes", "lists and watches", "probes");
    for (flood, subject) in FLOODS {
        let end = Instant::now() + duration;
        let mut flooding = flood.start(&robot, end);
        let (pulls, pushes, lists, probes) = tokio::join!(
            measure(end, async || Ok(other.connect().verify(&pushed).await?)),
            measure(end, async || push(&other).await.map(drop)),
            measure(end, async || list(&other).await),
            measure(end, async || probe(&url).await),
        );
        flooding.shutdown().await;
        let name = format!("{flood:?}");
        println!("{name:<18} {:>25} {:>25} {:>25} {:>25}", pulls.row(), pushes.row(), lists.row(), probes.row());
        for (what, figures) in [("pulls", pulls), ("pushes", pushes), ("lists", lists), ("probes", probes)] {
            broken.extend(figures.failures.first().map(|failure| format!("{name}, {what}: {failure}")));
            broken.extend(
                (figures.p99() >= P99_MAX).then(|| format!("{name}, {what}: the p99 is {:.2?}", figures.p99())),
            );
        }
        if let Some(subject) = subject {
            broken.extend(is_reported(&other.connect(), subject).await.err().map(|error| format!("{name}: {error:#}")));
        }
        if matches!(flood, Flood::AuditLog) {
            let found =
                other.connect().get("/api/v1/audit?repository=team/first&action=write").await?.expect(&[200])?;
            let is_kept = found.json()["records"].as_array().is_some_and(|records| !records.is_empty());
            broken.extend((!is_kept).then(|| "the robot has pushed the first push out of the audit log".to_owned()));
        }
    }
    ensure!(broken.is_empty(), "{}", broken.join("\n"));
    super::check_peak_rss(cluster, 512)
}

/// Waits until the status has the problem `client_over_share` with this subject.
pub async fn is_reported(admin: &Client, subject: &str) -> Result<()> {
    until_ok(SOON, &format!("a problem names {subject}"), async || {
        let problems = admin.get("/api/v1/cluster").await?.expect(&[200])?.json()["problems"].take();
        let mut listed = problems.as_array().into_iter().flatten();
        ensure!(listed.any(|one| one["name"] == "client_over_share" && one["subject"] == subject), "{problems}");
        Ok(())
    })
    .await
}

/// A robot at one node.
#[derive(Clone)]
struct Account {
    url: String,
    authorization: String,
}

impl Account {
    /// A client with new connections, as every run of a program has.
    fn connect(&self) -> Client {
        Client::new(vec![self.url.clone()]).authorized(&self.authorization)
    }
}

/// Creates the other client and the robot, whose repository has many tags.
async fn prepare(cluster: &Cluster, url: &str) -> Result<(Account, Account)> {
    let account = async |name: &str, more: &[&str]| {
        let token = add(cluster, &[&["robot", "add", name], more].concat()).await?;
        let authorization = format!("Basic {}", BASE64_STANDARD.encode(format!("{name}:{token}")));
        anyhow::Ok(Account { url: url.to_owned(), authorization })
    };
    let other = account("other", &["--group", "admins"]).await?;
    let robot = account("flood", &[]).await?;
    let admin = other.connect();
    admin.apply("kind: access\nrules:\n- {who: ['robot:flood'], may: push, repositories: ['ci/**']}\n").await?;
    let digest = admin.push("ci/app", "v1", &Image::random(&mut rand::rng(), &[100]), Way::Put).await?.digest;
    for first in (0..TAGS).step_by(1000) {
        let change = |number| json!({"repository": "ci/app", "tag": format!("t{number}"), "digest": digest});
        let body = json!({"changes": (first..first + 1000).map(change).collect::<Vec<_>>()}).to_string();
        admin.send(Method::POST, "/api/v1/transactions", &[], body.into()).await?.expect(&[200])?;
    }
    Ok((other, robot))
}

impl Flood {
    /// Floods until `end`. The robot ignores all errors, and never waits as `Retry-After` asks.
    fn start(self, robot: &Account, end: Instant) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        let client = robot.connect();
        let count = match self {
            Self::Nothing => 0,
            Self::AbandonedUploads | Self::AuditLog | Self::TagLists | Self::Pages => LOOPS,
            _ => HELD,
        };
        for _ in 0..count {
            let robot = robot.clone();
            let client = client.clone();
            tasks.spawn(async move {
                while Instant::now() < end {
                    if self.once(&robot, &client, end).await.is_err() {
                        sleep(PAUSE).await;
                    }
                }
            });
        }
        tasks
    }

    async fn once(self, robot: &Account, client: &Client, end: Instant) -> Result<()> {
        let (request, sent) = match self {
            Self::Nothing => return Ok(()),
            Self::AbandonedUploads => {
                let location = client.open_upload("ci/app").await?;
                client.patch(&location, None, Bytes::from_static(b"x")).await?;
                return Ok(());
            }
            Self::TagLists => return get(client, "/v2/ci/app/tags/list").await,
            Self::Pages => return get(client, "/ui/repositories/ci/app").await,
            Self::AuditLog => {
                return get(client, &format!("/v2/ci/{}/manifests/{}", "a".repeat(250), "b".repeat(128))).await;
            }
            Self::StalledUploads => (Some(("POST", format!("/v2/ci/app/blobs/uploads/?digest={}", sha256(b"")))), 1),
            Self::StalledManifests => (Some(("PUT", "/v2/ci/app/manifests/stalled".to_owned())), 127 << 10),
            Self::IdleConnections => (Some(("GET", "/v2/".to_owned())), 0),
            Self::Watchers => (Some(("GET", "/api/v1/watch".to_owned())), 0),
            Self::SilentConnections => (None, 0),
        };
        let mut connection = Connection::open(&robot.url).await?;
        if let Some((method, path)) = request {
            // The last byte of a body never follows.
            let length = format!("Content-Length: {}", if sent > 0 { sent + 1 } else { 0 });
            connection.request(method, &path, &[&format!("Authorization: {}", robot.authorization), &length]).await?;
            connection.write(&vec![b' '; sent]).await?;
        }
        connection.until_closed(end.saturating_duration_since(Instant::now())).await?;
        anyhow::bail!("the node closed the connection")
    }
}

async fn get(client: &Client, path: &str) -> Result<()> {
    client.get(path).await?;
    Ok(())
}

async fn push(other: &Account) -> Result<Pushed> {
    let image = Image::random(&mut rand::rng(), &[100_000]);
    Ok(other.connect().push("team/app", "v1", &image, Way::Patch).await?)
}

async fn list(other: &Account) -> Result<()> {
    let client = other.connect();
    client.get("/v2/team/first/tags/list").await?.expect(&[200])?;
    client.get("/api/v1/watch?wait=0").await?.expect(&[200])?;
    Ok(())
}

async fn probe(url: &str) -> Result<()> {
    for path in ["/healthz", "/readyz"] {
        let kubelet = Client::new(vec![url.to_owned()]).with_timeout(PROBE_TIMEOUT);
        kubelet.get(path).await.context(path)?.expect(&[200])?;
    }
    Ok(())
}

/// How long each attempt took, in ascending order, and why some failed.
struct Figures {
    took: Vec<Duration>,
    failures: Vec<String>,
}

impl Figures {
    fn p99(&self) -> Duration {
        self.took.get(self.took.len() * 99 / 100).copied().unwrap_or_default()
    }

    fn row(&self) -> String {
        format!("{} ms, {}/{}", self.p99().as_millis(), self.failures.len(), self.took.len())
    }
}

async fn measure(end: Instant, attempt: impl AsyncFn() -> Result<()>) -> Figures {
    let mut took = Vec::new();
    let mut failures = Vec::new();
    while Instant::now() < end {
        let began = Instant::now();
        failures.extend(attempt().await.err().map(|error| format!("{error:#}")));
        took.push(began.elapsed());
        sleep(PAUSE).await;
    }
    took.sort_unstable();
    Figures { took, failures }
}
