//! What a dead machine costs the clients of the Service, and the webhooks.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures::future::join_all;
use tokio::time::sleep;

use super::installation::{CHART, Installation, Login, is_healthy};
use super::{SOON, permissions, webhooks};
use crate::checkers::none_of;
use crate::client::{Client, Way};
use crate::image::{Image, OCI_MANIFEST};
use crate::machines::Machine;
use crate::scenarios::say;
use crate::wait::with_retries;

const INSTALL_GOAL: Duration = Duration::from_secs(20);
const RESTART_GOAL: Duration = Duration::from_secs(10);

/// No request that is sent later than this after the death may fail, or get a forbidden pod admitted.
pub(super) const FAILURE_GOAL: Duration = Duration::from_secs(5);

/// How long the clients run before the death, and after it. Kubernetes notices it after 50 seconds.
const BEFORE: Duration = Duration::from_secs(3);
const AFTER: Duration = Duration::from_secs(60);

const BETWEEN_PUSHES: Duration = Duration::from_millis(200);

/// Pods are created in bursts, so that the API server has many connections to each node.
const BURST: usize = 20;
const BETWEEN_BURSTS: Duration = Duration::from_secs(2);

/// If a third of all connections failed, this many would not succeed in a row.
const IN_A_ROW: usize = 25;

/// The source ports of new connections until [`FAILURE_GOAL`] has passed, and after that.
///
/// The kernel remembers for two minutes to which pod it sent an unanswered connection. A later one that happens to get
/// the same port would go to the dead pod too, although that has left the Service.
const EARLY_PORTS: &str = "32768 46999";
const LATE_PORTS: &str = "47000 60999";

#[derive(Clone, Copy, Debug)]
enum Loss {
    Power,
    Network,
}

/// Checks the order of events, not how long they take.
pub(super) async fn short(on: &Installation) -> anyhow::Result<()> {
    let login = on.install("admission.enabled=true").await?;
    say("the webhooks deny a pod", webhooks::enforce(on, &login)).await?;
    say("one lost call admits no pod", webhooks::survive_a_lost_call(on)).await?;
    say("a pod runs a pushed image", on.runs_pushed_image(&login, "v1", &[&on.cluster.all[0]])).await?;
    say("the leader's machine dies", survives(on, &login)).await?;
    say("the webhooks are kept, but not recreated", webhooks::are_kept_but_not_recreated(on)).await?;
    permissions::check(on, 0..0).await
}

/// The leader's machine loses power. Its pod leaves the Service before Kubernetes has noticed, and clients continue.
pub(super) async fn survives(on: &Installation, login: &Login) -> anyhow::Result<()> {
    let leader = is_healthy(&login.client, 3).await?.leader.context("no leader")?.name;
    let machine = on.machine_of(&leader).await?;
    on.none_restarted().await?;
    ensure!(ready_endpoints(on).await?.contains(&leader), "{leader} is not in the Service");
    machine.power_off().await?;
    with_retries(SOON, "only the dead pod leaves the Service", async || {
        let ready = ready_endpoints(on).await?;
        ensure!(ready.len() == 2 && !ready.contains(&leader), "it has {ready:?}");
        Ok(())
    })
    .await?;
    ensure!(on.cluster.is_ready(machine).await?, "the pod only left the Service when its Node was no longer ready");
    with_retries(SOON, "all requests succeed again", async || {
        for _ in 0..IN_A_ROW {
            login.client.get("/v2/").await?.expect(&[200])?;
        }
        Ok(())
    })
    .await?;
    let survivor = on.cluster.all.iter().find(|other| other.name != machine.name).context("another machine")?;
    on.runs_pushed_image(login, "v2", &[survivor]).await
}

/// The names of the pods to which the Service sends requests.
pub(super) async fn ready_endpoints(on: &Installation) -> anyhow::Result<Vec<String>> {
    let path = "/apis/discovery.k8s.io/v1/namespaces/flotilla/endpointslices";
    let list = on.get(&format!("{path}?labelSelector=kubernetes.io/service-name=flotilla")).await?;
    let slices = list["items"].as_array().into_iter().flatten();
    let endpoints = slices.filter_map(|slice| slice["endpoints"].as_array()).flatten();
    let ready = endpoints.filter(|endpoint| endpoint["conditions"]["ready"] == true);
    Ok(ready.filter_map(|endpoint| Some(endpoint["targetRef"]["name"].as_str()?.to_owned())).collect())
}

/// Measures everything, and fails at the end if a goal was missed.
pub(super) async fn measure(on: &Installation) -> anyhow::Result<()> {
    let nodes = on.cluster.all.len();
    let mut missed = Vec::new();
    let mut report = |what: String, took: Duration, goal: Duration| {
        let line = format!("{what}: {:.1} s (goal: {} s)", took.as_secs_f64(), goal.as_secs());
        println!("{line}");
        missed.extend((took > goal).then_some(line));
    };

    let began = Instant::now();
    on.apply(&CHART, &format!("admission.enabled=true,replicas={nodes}")).await?;
    on.rolled_out().await?;
    on.machines_are_set_up().await?;
    report("from `helm install` until machines can pull".into(), began.elapsed(), INSTALL_GOAL);
    let login = on.first_administrator().await?;
    on.runs_pushed_image(&login, "v1", &[&on.cluster.all[0]]).await?;
    webhooks::enforce(on, &login).await?;

    for pod in (0..nodes).map(|ordinal| format!("flotilla-{ordinal}")) {
        is_healthy(&login.client, nodes).await?;
        on.kubectl(&["delete", "pod", &pod]).await?;
        let began = Instant::now();
        on.rolled_out().await?;
        report(format!("{pod} is ready after a restart"), began.elapsed(), RESTART_GOAL);
    }

    for loss in [Loss::Power, Loss::Network] {
        for role in ["follower", "leader"] {
            let status = is_healthy(&login.client, nodes).await?;
            let pod = &status.nodes.iter().find(|member| member.role == role).context(role)?.name;
            let machine = on.machine_of(pod).await?;
            let (failed, admitted) = clients_during(on, &login.client, machine, loss).await?;
            let case = format!("{loss:?} of the {role}'s machine is lost");
            report(format!("{case}; {}", failed.summary("pushes failed")), failed.last, FAILURE_GOAL);
            report(
                format!("{case}; {}", admitted.summary("forbidden pods were admitted")),
                admitted.last,
                FAILURE_GOAL,
            );
            match loss {
                Loss::Power => machine.power_on().await?,
                Loss::Network => machine.heal_network()?,
            }
            is_healthy(&login.client, nodes).await?;
            on.rolled_out().await?;
            on.machines_are_set_up().await?;
        }
    }
    permissions::check(on, 0..0).await?;
    none_of("goal missed", &missed)
}

/// Requests that went wrong.
struct Wrong {
    count: usize,
    of: usize,
    /// How long after the death the last one was sent.
    last: Duration,
}

impl Wrong {
    /// Of requests with the time when each was sent, and whether it went wrong.
    fn among(requests: &[(Instant, bool)], died: Instant) -> Self {
        let wrong = || requests.iter().filter(|(_, is_wrong)| *is_wrong);
        let last = wrong().map(|(sent, _)| sent.saturating_duration_since(died)).max().unwrap_or_default();
        Self { count: wrong().count(), of: requests.len(), last }
    }

    fn summary(&self, what: &str) -> String {
        format!("{} of {} {what}, the last one sent after", self.count, self.of)
    }
}

/// Moves a tag and creates forbidden pods while the machine dies. No request waits for another, or is repeated.
async fn clients_during(
    on: &Installation,
    client: &Client,
    machine: &Machine,
    loss: Loss,
) -> anyhow::Result<(Wrong, Wrong)> {
    use_source_ports(EARLY_PORTS)?;
    let image = Image::random(&mut rand::rng(), &[1_000]);
    client.push("probe", "moving", &image, Way::Put).await?;
    let api = on.cluster.kubernetes.client();
    let times = |pace: Duration| (0..).map(move |count| pace * count).take_while(|at| *at < BEFORE + AFTER);
    let pushes = join_all(times(BETWEEN_PUSHES).map(async |at| {
        sleep(at).await;
        let sent = Instant::now();
        let manifest = image.variant(&format!("{at:?}")).manifest;
        let reply = client.put_manifest("probe", "moving", OCI_MANIFEST, manifest).await;
        (sent, reply.and_then(|reply| reply.expect(&[201])).is_err())
    }));
    let pods = join_all(times(BETWEEN_BURSTS).flat_map(|at| [at; BURST]).map(async |at| {
        sleep(at).await;
        let sent = Instant::now();
        anyhow::Ok((sent, webhooks::admits(&api, "bad").await?))
    }));
    let death = async {
        sleep(BEFORE).await;
        let died = Instant::now();
        match loss {
            Loss::Power => machine.power_off().await?,
            Loss::Network => machine.cut_network()?,
        }
        sleep(FAILURE_GOAL.saturating_sub(died.elapsed())).await;
        use_source_ports(LATE_PORTS)?;
        anyhow::Ok(died)
    };
    let (pushes, pods, died) = tokio::join!(pushes, pods, death);
    let pods = pods.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    let died = died?;
    Ok((Wrong::among(&pushes, died), Wrong::among(&pods, died)))
}

/// This only affects the scenario's own network, which the clients share with the API server.
fn use_source_ports(range: &str) -> anyhow::Result<()> {
    fs::write("/proc/sys/net/ipv4/ip_local_port_range", range).context("cannot choose the source ports")
}
