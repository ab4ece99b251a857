//! `replicas` is lowered without any command, as a pull request does.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::json;

use super::installation::{Installation, Login, is_healthy};
use super::load::Load;
use super::{SOON, permissions};
use crate::client::{Client, Way};
use crate::cluster::Status;
use crate::image::Image;
use crate::scenarios::say;
use crate::wait::with_retries;

/// How long nodes may take to join, or to be removed.
const CHANGED_WITHIN: Duration = Duration::from_secs(400);

/// Upgrades or installs the chart with this many nodes. Surplus ones are removed after seconds instead of an hour.
async fn release(on: &Installation, replicas: usize, arguments: &[&str]) -> anyhow::Result<()> {
    let settings = json!({"FLOTILLA_KUBERNETES_REMOVE_AFTER": "20s", "FLOTILLA_RAFT_MAX_VOTERS": 7});
    // Any five of the seven volumes are used again, and three of them may be on one machine.
    let values = json!({"replicas": replicas, "settings": settings, "strictSpreading": false});
    on.release("flotilla", &values, arguments).await
}

async fn scale(on: &Installation, login: &Login, replicas: usize) -> anyhow::Result<()> {
    release(on, replicas, &["--wait"]).await?;
    is_healthy(&login.client, replicas).await.map(drop)
}

async fn status(client: &Client) -> anyhow::Result<Status> {
    Ok(serde_json::from_slice(&client.get("/api/v1/cluster").await?.expect(&[200])?.body)?)
}

/// Waits until the surplus pods have ended. By then, only the first three nodes may vote.
pub(super) async fn only_three_vote(on: &Installation, login: &Login) -> anyhow::Result<()> {
    with_retries(CHANGED_WITHIN, "the surplus pods end", async || {
        let pods = on.pods("flotilla").await?.len();
        ensure!(pods == 3, "there are {pods}");
        Ok(())
    })
    .await?;
    let nodes = with_retries(SOON, "a node answers", async || status(&login.client).await).await?.nodes;
    let voters = Vec::from_iter(nodes.iter().filter(|node| node.role != "learner").map(|node| node.name.as_str()));
    ensure!(voters == ["flotilla-0", "flotilla-1", "flotilla-2"], "the voters are {voters:?}");
    Ok(())
}

async fn has_members(login: &Login, wanted: usize) -> anyhow::Result<()> {
    let members = status(&login.client).await?.nodes.len();
    ensure!(members == wanted, "there are {members} members instead of {wanted}");
    Ok(())
}

pub(super) async fn shrinking(on: &Installation) -> anyhow::Result<()> {
    say("install seven nodes", release(on, 7, &["--wait"])).await?;
    let login = on.first_administrator().await?;
    is_healthy(&login.client, 7).await?;
    let load = Load::start(on, &login).await?;
    load.during("seven to three", async {
        release(on, 3, &["--wait"]).await?;
        only_three_vote(on, &login).await?;
        is_healthy(&login.client, 3).await?;
        on.has_event("NodeRemoved", "flotilla-6").await?;
        on.kubectl(&["get", "pvc", "data-flotilla-3", "data-flotilla-6"]).await.map(drop)
    })
    .await?;
    load.during("two removed nodes return with their volumes", scale(on, &login, 5)).await?;
    load.during("five to three with the first node down", first_node_is_down(on, &login)).await?;
    let acknowledged = load.end().await?;
    say("five again", scale(on, &login, 5)).await?;
    say("put a mistake back", mistakes(on, &login)).await?;
    say("keep a node with the only copy", only_copy(on, &login)).await?;
    acknowledged.is_on_every_pod(on, &login).await?;
    permissions::check(on, 0..0).await
}

async fn first_node_is_down(on: &Installation, login: &Login) -> anyhow::Result<()> {
    // Its volume is on that machine, so the pod stays pending.
    let machine = on.machine_of("flotilla-0").await?;
    on.kubectl(&["cordon", &machine.name]).await?;
    on.kubectl(&["delete", "pod", "flotilla-0"]).await?;
    ensure!(release(on, 3, &["--wait", "--timeout=30s"]).await.is_err(), "the release has succeeded");
    only_three_vote(on, login).await?;
    login.has_problem("node_away", "kubectl describe pod flotilla-0").await?;
    // Their time is over, but the first node lacks its copies.
    has_members(login, 5).await?;
    on.kubectl(&["uncordon", &machine.name]).await?;
    is_healthy(&login.client, 3).await.map(drop)
}

/// Every node is the same member afterwards.
async fn mistakes(on: &Installation, login: &Login) -> anyhow::Result<()> {
    let ids = |status: Status| Vec::from_iter(status.nodes.into_iter().map(|node| node.id));
    let before = ids(is_healthy(&login.client, 5).await?);
    for replicas in [1, 0] {
        on.kubectl(&["scale", "statefulset/flotilla", &format!("--replicas={replicas}")]).await?;
        with_retries(CHANGED_WITHIN, "the pods end", async || {
            ensure!(on.pods("flotilla").await?.len() == replicas);
            Ok(())
        })
        .await?;
    }
    scale(on, login, 5).await?;
    ensure!(ids(is_healthy(&login.client, 5).await?) == before, "the members have changed");
    Ok(())
}

/// The last node is down when it becomes surplus, so it cannot hand over blobs that have no other copy.
async fn only_copy(on: &Installation, login: &Login) -> anyhow::Result<()> {
    let mut pushed = Vec::new();
    for number in 0..20 {
        let image = Image::random(&mut rand::rng(), &[20_000; 4]);
        pushed.push(login.client.push("single/app", &format!("v{number}"), &image, Way::Put).await?);
    }
    // For blobs that are pushed later, a rule only takes effect within ten minutes.
    login.client.apply("kind: settings\nreplicas: [{repositories: 'single/**', replicas: 1}]").await?;
    is_healthy(&login.client, 5).await?;
    with_retries(SOON, "each blob is only where it belongs", async || {
        let status = login.client.get("/api/v1/cluster").await?.expect(&[200])?.json();
        let mut blobs = status["nodes"].as_array().context("no nodes")?.iter().map(|node| &node["blobs"]);
        ensure!(blobs.all(|blobs| blobs["surplus"] == 0 && blobs["missing"] == 0), "{status}");
        Ok(())
    })
    .await?;
    let machine = on.machine_of("flotilla-4").await?;
    on.kubectl(&["cordon", &machine.name]).await?;
    on.kubectl(&["delete", "pod", "flotilla-4"]).await?;
    release(on, 3, &[]).await?;
    only_three_vote(on, login).await?;
    login.has_problem("surplus_node_needed", "only copy").await?;
    let refused = login.client.delete("/api/v1/nodes/flotilla-4").await?;
    ensure!(refused.status == 409, "the removal gets {}: {}", refused.status, refused.text());
    has_members(login, 5).await?;
    on.kubectl(&["uncordon", &machine.name]).await?;
    scale(on, login, 5).await?;
    scale(on, login, 3).await?;
    for image in &pushed {
        login.client.verify(image).await?;
    }
    Ok(())
}
