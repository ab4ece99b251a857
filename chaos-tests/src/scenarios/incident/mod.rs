//! A robot moves, deletes and creates tags, forges signatures and deletes a repository, while teams push and the leader is
//! killed. One `flotilla undo` takes all of it back, although garbage was collected and the leader is killed again.

mod team;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::try_join;
use rand::seq::SliceRandom as _;
use tokio::process::Command;
use tokio::time::timeout;

use super::say;
use crate::client::{Client, Way};
use crate::cluster::{Cluster, Node, Options, Status, binary};
use crate::fixture::{SOON, add, on_own_cluster};
use crate::image::sha256;
use crate::undo::UndoOutput;
use crate::wait::{until, until_ok, with_retries};
use crate::workload::random;
use team::{Harm, Overlap, Team};

/// The robot deletes the first one.
const REPOSITORIES: usize = 5;
const DELETED: &str = "shop/app-0";

const PHASE_LIMIT: Duration = Duration::from_secs(600);

const ACCESS: &str = "kind: access
rules:
- {who: ['robot:ci'], may: manage, repositories: ['shop/**']}
- {who: ['robot:team'], may: push, repositories: ['shop/**']}
";

/// Their number has no factor in common with [`REPOSITORIES`], so each repository gets all of them.
const CASES: [(Harm, Overlap); 12] = [
    (Harm::Forge, Overlap::Never),
    (Harm::Move, Overlap::Afterwards),
    (Harm::Untag, Overlap::Afterwards),
    (Harm::Create, Overlap::Afterwards),
    (Harm::Move, Overlap::Between),
    (Harm::Destroy, Overlap::Never),
    (Harm::Move, Overlap::DuringUndo),
    (Harm::Destroy, Overlap::Between),
    (Harm::Move, Overlap::Never),
    (Harm::Untag, Overlap::Never),
    (Harm::Create, Overlap::Never),
    (Harm::Create, Overlap::DuringUndo),
];

/// A team, and what happens to each of its tags.
type Script = (Team, Vec<(String, Harm, Overlap)>);

/// The cluster as its administrator sees it.
struct Administrator<'a> {
    cluster: &'a Cluster,
    client: Client,
    token: String,
    since: String,
}

/// Lets a robot harm this many tags, and undoes that.
///
/// # Errors
/// A tag, its place or an attachment is not back, an image is incomplete, or the output of the undo is wrong.
pub async fn incident(tags: usize, seed: u64) -> Result<()> {
    ensure!(tags >= CASES.len(), "the scenario needs at least {} tags", CASES.len());
    on_own_cluster(Options { auth: true, ..Options::default() }, async |cluster| run(cluster, tags, seed).await).await
}

async fn run(cluster: &Cluster, tags: usize, seed: u64) -> Result<()> {
    let token = add(cluster, &["robot", "add", "admin", "--group", "admins"]).await?;
    let client = cluster.client().logged_in("admin", &token);
    let since = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    let admin = Administrator { cluster, client, token, since };
    let mut scripts = scripts(cluster, tags).await?;
    admin.client.apply(ACCESS).await?;
    say("the teams push their images", prepare(&mut scripts, seed)).await?;
    say(&format!("the robot harms {tags} tags, and the leader is killed"), harm(&admin, &mut scripts, tags)).await?;
    say("garbage is collected", admin.collect_garbage()).await?;
    say("the undo is planned", async {
        let plan = admin.undo("--dry-run").await?;
        println!(
            "the plan changes {} tags, restores {} manifests and removes {}; it lists {} conflicts and {} pushed manifests",
            plan.tags.len(),
            plan.restored.len(),
            plan.removed.len(),
            plan.conflicts.len(),
            plan.pushed.len()
        );
        ensure!(!plan.applied && plan.repositories == [DELETED], "it restores {:?}", plan.repositories);
        check_lists(&plan, &scripts, false)
    })
    .await?;
    recover(&admin, &mut scripts).await?;
    let verified = try_join_all(scripts.iter().map(|(team, _)| team.verify()));
    say("everything is back and can be pulled", async { verified.await.map(drop) }).await?;
    let again = admin.undo("--dry-run").await?;
    ensure!(again.changes_nothing(), "a second undo would change more: {:.2000}", format!("{again:?}"));
    Ok(())
}

async fn scripts(cluster: &Cluster, tags: usize) -> Result<Vec<Script>> {
    let team = cluster.client().logged_in("team", &add(cluster, &["robot", "add", "team"]).await?);
    let robot = cluster.client().logged_in("ci", &add(cluster, &["robot", "add", "ci"]).await?);
    let script = |index: usize| {
        let repository = format!("shop/app-{index}");
        let cases = (index..tags).step_by(REPOSITORIES).map(|number| {
            let (harm, overlap) = CASES[number % CASES.len()];
            (format!("v{number}"), harm, overlap)
        });
        (Team::new(repository, team.clone(), robot.clone()), cases.collect())
    };
    Ok((0..REPOSITORIES).map(script).collect())
}

async fn prepare(scripts: &mut [Script], seed: u64) -> Result<()> {
    let teams = scripts.iter_mut().zip(0..).map(async |((team, cases), index)| {
        // The order of pushes is neither that of the names nor that of the harm.
        let mut random = random(seed, 0, index);
        cases.shuffle(&mut random);
        for (tag, harm, _) in cases.iter() {
            team.prepare(tag, *harm).await?;
        }
        cases.shuffle(&mut random);
        team.release("untouched", "original").await
    });
    try_join_all(teams).await.map(drop)
}

async fn harm(admin: &Administrator<'_>, scripts: &mut [Script], tags: usize) -> Result<()> {
    let harmed = Cell::new(0);
    let teams = scripts.iter_mut().map(async |(team, cases)| {
        for (number, (tag, harm, overlap)) in cases.iter().enumerate() {
            team.suffer(tag, *harm, *overlap).await?;
            if number.is_multiple_of(10) {
                team.release(&format!("build-{number}"), "original").await?;
            }
            harmed.set(harmed.get() + 1);
        }
        if team.repository == DELETED {
            team.lose_repository().await?;
            // Now the robot was the last to change each of its tags.
            team.conflicts.clear();
        }
        Ok(())
    });
    let kill = async {
        until(PHASE_LIMIT, "a third of the harm", async || (harmed.get() >= tags / 3).then_some(())).await?;
        admin.kill(admin.leader().await?).await
    };
    try_join!(try_join_all(teams), kill)?;
    admin.client.get(&format!("/v2/{DELETED}/tags/list")).await?.expect(&[404])?;
    Ok(())
}

/// Runs the undo while the teams push, and kills the leader after its first change.
async fn recover(admin: &Administrator<'_>, scripts: &mut [Script]) -> Result<()> {
    let leader = admin.leader().await?;
    let revision = admin.client.get("/api/v1/images?manifests=false").await?.expect(&[200])?.json()["revision"].take();
    let began = Instant::now();
    let undo = async {
        let output = admin.undo("--yes").await?;
        println!("the undo has ended after {:.2?}", began.elapsed());
        Ok(output)
    };
    let kill = async {
        admin.wait_for_own_change(revision.to_string()).await?;
        println!("the leader is killed {:.2?} after the undo began", began.elapsed());
        admin.kill(leader).await
    };
    let teams = scripts.iter_mut().map(async |(team, cases)| {
        for (tag, ..) in cases.iter().filter(|(_, _, overlap)| *overlap == Overlap::DuringUndo) {
            team.release(tag, "fix").await?;
        }
        Ok(())
    });
    let (output, ..) = try_join!(undo, kill, try_join_all(teams))?;
    ensure!(output.applied, "the undo was not applied: {:?}", output.refusal);
    check_lists(&output, scripts, true).context("in the output of the undo")
}

/// The output names exactly the tags that the teams have changed since, and the manifests of the robot.
fn check_lists(output: &UndoOutput, scripts: &[Script], has_raced: bool) -> Result<()> {
    let of_all = |list: fn(&Team) -> &BTreeSet<String>| -> BTreeSet<String> {
        scripts.iter().flat_map(|(team, _)| list(team)).cloned().collect()
    };
    let mut conflicts: BTreeSet<_> = output.conflicts.iter().map(|conflict| conflict.name.clone()).collect();
    if has_raced {
        conflicts = &conflicts - &of_all(|team| &team.races);
    }
    let pushed = output.pushed.iter().map(|one| format!("{}@{}", one.repository, one.digest)).collect();
    for (what, found, expected) in
        [("conflicts", conflicts, of_all(|team| &team.conflicts)), ("pushed", pushed, of_all(|team| &team.planted))]
    {
        let missing: Vec<_> = expected.difference(&found).take(10).collect();
        let surplus: Vec<_> = found.difference(&expected).take(10).collect();
        ensure!(found == expected, "the list `{what}` lacks {missing:?}, and must not have {surplus:?}");
    }
    Ok(())
}

impl Administrator<'_> {
    async fn undo(&self, mode: &str) -> Result<UndoOutput> {
        let mut command = Command::new(binary()?);
        command.args(["undo", "--by", "robot:ci", "--since", &self.since, "--json", mode]).kill_on_drop(true);
        command
            .env("FLOTILLA_URL", self.cluster.urls().join(","))
            .env("FLOTILLA_USER", format!("admin:{}", self.token));
        let output = timeout(PHASE_LIMIT, command.output()).await.context("the undo does not end")??;
        ensure!(output.status.success(), "undo {mode}: {}: {}", output.status, String::from_utf8_lossy(&output.stderr));
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Collects until a blob is gone that became unused after all that the robot deleted.
    async fn collect_garbage(&self) -> Result<()> {
        let unused = Bytes::from("unused");
        self.client.apply("kind: settings\ngarbage_grace: 1s\n").await?;
        self.client.push_blob("unused", &unused, Way::Post).await?;
        with_retries(3 * SOON, "an unused blob is collected", async || {
            self.client.post("/api/v1/gc/run").await?.expect(&[200])?;
            self.client.get(&format!("/v2/unused/blobs/{}", sha256(&unused))).await?.expect(&[404])?;
            Ok(())
        })
        .await
    }

    async fn wait_for_own_change(&self, mut since: String) -> Result<()> {
        until_ok(6 * SOON, "the undo changes something", async || {
            let page = self.client.get(&format!("/api/v1/watch?since={since}&wait=5")).await?.expect(&[200])?.json();
            since = page["next"].as_str().map_or_else(|| page["next"].to_string(), str::to_owned);
            let mut events = page["events"].as_array().into_iter().flatten();
            ensure!(
                events.any(|event| event["data"]["actor"] == "robot:admin"),
                "no event has the administrator's name"
            );
            Ok(())
        })
        .await
    }

    async fn leader(&self) -> Result<&Node> {
        until_ok(SOON, "a leader", async || {
            let reply = self.client.get("/api/v1/cluster").await?.expect(&[200])?;
            let leader = serde_json::from_slice::<Status>(&reply.body)?.leader.context("there is none")?;
            self.cluster.nodes().iter().find(|node| node.name == leader.name && node.alive()).context("it is dead")
        })
        .await
    }

    /// Kills the leader, and starts it again once another node leads.
    async fn kill(&self, leader: &Node) -> Result<()> {
        leader.kill();
        self.leader().await?;
        leader.restart()?;
        self.cluster.wait_ready(3 * SOON).await
    }
}
