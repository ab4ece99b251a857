//! Behind HAProxy with the configuration of the manual, a dead machine costs clients at most five seconds. What makes
//! that possible must not end requests that are merely slow.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::{StreamExt as _, stream};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use reqwest::{Body, Response};
use serde_json::Value;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::say;
use crate::client::{Client, Method, OCTETS, Way};
use crate::cluster::{Cluster, Node, Options, binary};
use crate::fixture::{SOON, add, on_own_cluster};
use crate::image::{Image, random_bytes, sha256};
use crate::nemesis::DeadMachine;
use crate::proxy::{Product, Proxy};
use crate::wait::{until, until_ok};

/// The promise: requests fail for no longer than this, and none waits longer for the dead node.
const FAILURES_FOR: Duration = Duration::from_secs(5);
const DEAD_FOR: Duration = Duration::from_secs(20);
const DRILL_WITHIN: Duration = Duration::from_secs(300);
/// The proxy hands them out in turn, so each node gets a third.
const WATCHES: usize = 6;
const PIECE_BYTES: usize = 256 << 10;
const PIECE_EVERY: Duration = Duration::from_millis(250);

/// The machines of the leader and of a follower die that many times each, under the load of `flotilla drill --through-url`.
pub async fn haproxy(times: u32, seed: u64) -> Result<()> {
    on_own_cluster(Options { groups: true, ..Proxy::cluster_options() }, async |cluster| {
        let cluster = &*cluster;
        let proxy = Proxy::start(Product::HaProxy, cluster).await?;
        let password = add(cluster, &["user", "add", "alice", "--admin"]).await?;
        let client = proxy.client()?.logged_in("alice", &password).with_timeout(DRILL_WITHIN);
        // Otherwise, this scenario would not see which node leads.
        client.apply("kind: access\nrules: [{who: [anonymous], may: audit}]").await?;
        let setup = Setup { cluster, proxy, password, client, seed };
        for _ in 0..times {
            say("the machine of the leader dies", setup.machine_dies(true)).await?;
            say("the machine of a follower dies", setup.machine_dies(false)).await?;
        }
        say("a slow push and a quiet watch last", setup.slow_requests_last()).await?;
        say("a node that is stopped finishes its upload", setup.stopping_node_finishes()).await
    })
    .await
}

struct Setup<'a> {
    cluster: &'a Cluster,
    proxy: Proxy,
    password: String,
    client: Client,
    seed: u64,
}

impl Setup<'_> {
    async fn machine_dies(&self, is_leader: bool) -> Result<()> {
        let mut watches = Vec::new();
        for _ in 0..WATCHES {
            let mut watch = self.watch().await?;
            watches.push(tokio::spawn(async move {
                while let Ok(Some(_)) = watch.chunk().await {}
                Instant::now()
            }));
        }
        let (report, died) = self.drill(is_leader).await?;
        let requests = &report["requests"];
        println!("requests: {requests}");
        ensure!(report["passed"] == true, "{report:#}");
        ensure!(
            requests["periods"].as_array().is_some_and(|periods| periods.len() <= 1),
            "failures came back: {report:#}"
        );

        let mut ended = Vec::new();
        for watch in watches {
            if watch.is_finished() {
                ended.push(watch.await?.saturating_duration_since(died));
            } else {
                watch.abort();
            }
        }
        println!("watches ended after {ended:.1?}");
        ensure!(ended.len() == WATCHES / 3, "the watches on the dead node must end, and only those");
        ensure!(ended.iter().all(|after| *after <= FAILURES_FOR), "a watch waited for the dead node");
        Ok(())
    }

    /// Runs a drill, and lets a machine be dead for as long as its command runs. Returns the report and the time of death.
    async fn drill(&self, is_leader: bool) -> Result<(Value, Instant)> {
        let folder = tempfile::tempdir()?;
        let running = folder.path().join("running");
        let mut command = Command::new(binary()?);
        command
            .args(["drill", "--through-url", "--json", "--duration", "5s", "--url", &self.proxy.url()])
            .args(["--objective", &format!("failing-for={}s", FAILURES_FOR.as_secs())])
            .args(["--", "sh", "-c", "touch running; while [ -e running ]; do sleep 0.1; done"])
            .env("FLOTILLA_USER", format!("alice:{}", self.password))
            .env("FLOTILLA_CA", &self.proxy.authority)
            .current_dir(folder.path());
        let drill = command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        until(DRILL_WITHIN, "the drill runs its command", async || running.exists().then_some(())).await?;

        let leader = self.cluster.leader().await?;
        let victim = self.cluster.nodes().iter().find(|node| (node.name == leader.name) == is_leader);
        let victim = victim.context("a node")?;
        let died = Instant::now();
        let dead = DeadMachine::of(victim)?;
        sleep(DEAD_FOR).await;
        drop(dead);
        victim.restart()?;
        std::fs::remove_file(&running)?;

        let output = timeout(DRILL_WITHIN, drill.wait_with_output()).await.context("the drill does not end")??;
        Ok((serde_json::from_slice(&output.stdout).with_context(|| format!("no report: {}", output.status))?, died))
    }

    /// Both take longer than a minute, which is a common time limit.
    async fn slow_requests_last(&self) -> Result<()> {
        let mut watch = self.watch().await?;
        self.push_slowly(Duration::from_secs(75)).await?;
        let image = Image::random(&mut StdRng::seed_from_u64(self.seed), &[2_000]);
        self.client.push("watched/app", "v1", &image, Way::Put).await?;
        let mut text = String::new();
        while !text.contains(&image.digest) {
            let piece = timeout(SOON, watch.chunk()).await.context("the watch reports nothing")??;
            text += &String::from_utf8_lossy(&piece.context("the watch has ended")?);
        }
        Ok(())
    }

    /// Such a node fails its health checks just as a dead one does, but its connections must stay open.
    async fn stopping_node_finishes(&self) -> Result<()> {
        let before = self.open_uploads().await?;
        let stop = async {
            let busy = until_ok(SOON, "a node receives the upload", async || {
                let now = self.open_uploads().await?;
                match now.iter().zip(&before).find(|(now, before)| now.1 > before.1) {
                    Some(((node, _), _)) => Ok(*node),
                    None => bail!("no new upload is open"),
                }
            });
            busy.await?.stop().await
        };
        tokio::try_join!(self.push_slowly(Duration::from_secs(10)), stop).map(drop)
    }

    async fn open_uploads(&self) -> Result<Vec<(&Node, f64)>> {
        let mut open = Vec::new();
        for node in self.cluster.nodes() {
            open.push((node, self.cluster.metric(node, "flotilla_upload_sessions").await?));
        }
        Ok(open)
    }

    /// Pushes a blob in a single request of this duration, at 1 MiB per second.
    async fn push_slowly(&self, duration: Duration) -> Result<()> {
        let pieces = duration.div_duration_f64(PIECE_EVERY) as usize;
        let blob = random_bytes(&mut StdRng::seed_from_u64(self.seed ^ pieces as u64), pieces * PIECE_BYTES);
        let digest = sha256(&blob);
        let length = Some(blob.len() as u64);
        let body = Body::wrap_stream(stream::iter(0..pieces).then(move |number| {
            let piece = blob.slice(number * PIECE_BYTES..(number + 1) * PIECE_BYTES);
            async move {
                sleep(PIECE_EVERY).await;
                Ok::<_, std::io::Error>(piece)
            }
        }));
        let path = format!("/v2/slow/app/blobs/uploads/?digest={digest}");
        self.client.send_stream(Method::POST, &path, &[OCTETS], length, body).await?.expect(&[201])?;
        Ok(())
    }

    async fn watch(&self) -> Result<Response> {
        let request = self.proxy.http()?.get(format!("{}/api/v1/watch?repository=watched/**", self.proxy.url()));
        Ok(timeout(SOON, request.basic_auth("alice", Some(&self.password)).send()).await??.error_for_status()?)
    }
}
