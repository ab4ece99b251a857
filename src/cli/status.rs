//! `flotilla status`: the members of the cluster, its verdict and its problems.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use super::options::Query;
use crate::api::status::{ClusterStatus, Verdict};
use crate::client::api::{self, Failure};
use crate::node::health::members::{NodeFitness, NodeStatus, Role};
use crate::node::health::tasks::TaskStatus;
use crate::process::problems::Problem;
use crate::terminal::input::duration;
use crate::terminal::output::{complain, is_fitted, table};

/// Exit status if no node answered.
const EXIT_NO_ANSWER: u8 = 2;

/// How often `--wait` asks.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Print the members of the cluster, how many nodes it can lose, and its problems.
///
/// The column `blob files` does not include blobs of up to 12 KiB, which every node stores in the replicated state.
/// `--wide` adds the cluster's id, revision and level, and each node's id, URL and secret.
///
/// Exit status: 0 if the cluster is healthy, 1 if it is degraded or has no quorum, 2 if no node answers or the login
/// fails. Refused writes, lost redundancy, a replica that has stopped, and two sites of which both or neither lead
/// degrade it; other problems are printed as warnings.
///
/// Example: `flotilla cluster status --wait 2m`
#[derive(Debug, clap::Args)]
pub(super) struct Status {
    /// Wait up to this long for the cluster to become healthy, and for new nodes to get their votes, such as 10m. Other sites
    /// do not count then
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    wait: Option<Duration>,

    /// Only succeed if at least this many nodes vote. Use it with --wait while nodes join: the cluster does not know of them yet
    #[arg(long, value_name = "NODES")]
    voters: Option<usize>,

    /// Also print the background tasks of all nodes, with their last success and last error
    #[arg(long)]
    tasks: bool,

    #[command(flatten)]
    query: Query,
}

impl Status {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let status = match api::run(self.ask()) {
            Ok(status) => status,
            Err(error) => {
                complain(format_args!("{error:#}"));
                return Ok(ExitCode::from(EXIT_NO_ANSWER));
            }
        };
        self.query.show(&status, render)?;
        if !self.has_voters(&status) {
            complain("fewer nodes vote than --voters asks for: run `flotilla status` with the URL of each missing one");
            return Ok(ExitCode::FAILURE);
        }
        let verdict = if self.wait.is_some() { status.own_verdict() } else { status.verdict };
        Ok(if verdict == Verdict::Healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    fn has_voters(&self, status: &ClusterStatus) -> bool {
        status.nodes.iter().filter(|node| node.role != Role::Learner).count() >= self.voters.unwrap_or(0)
    }

    /// The first healthy status, or the last answer when the time is up. Nodes may be restarting in the meantime.
    async fn ask(&self) -> anyhow::Result<ClusterStatus> {
        let began = Instant::now();
        let path = if self.tasks { "/api/v1/cluster?tasks=true&sites=true" } else { "/api/v1/cluster" };
        loop {
            let status = self.query.node.page::<ClusterStatus>(path).await.map(|(status, _)| status);
            let is_final = match &status {
                Ok(status) => {
                    status.own_verdict() == Verdict::Healthy && !awaits_vote(&status.nodes) && self.has_voters(status)
                }
                Err(failure) => matches!(failure, Failure::Final(_)),
            };
            if is_final || began.elapsed() >= self.wait.unwrap_or_default() {
                return status.map_err(Failure::into_error);
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

/// Whether a learner is about to get its vote. Until then, the cluster survives fewer failures than its size suggests.
fn awaits_vote(nodes: &[NodeStatus]) -> bool {
    let (learners, voters): (Vec<_>, Vec<_>) = nodes
        .iter()
        .filter(|node| node.reachable && !node.draining && !node.is_surplus)
        .partition(|node| node.role == Role::Learner);
    match voters.len() {
        1 => learners.len() > 1,
        voters => voters.is_multiple_of(2) && !learners.is_empty(),
    }
}

fn render(status: &ClusterStatus) -> String {
    let mut nodes =
        table(["name", "id", "role", "zone", "url", "version", "lag", "blob files", "missing", "secret", "state"])
            .verdict(&["state"])
            .internal(&["id", "url", "secret"])
            .optional(&["blob files", "version"]);
    nodes.add_rows(status.nodes.iter().map(row));
    let mut tables = vec![nodes.trim_fmt()];
    if !status.tasks.is_empty() {
        tables.push(tasks(&status.tasks));
    }
    if !status.follows.is_empty() {
        tables.push(super::follow::overview(&status.follows));
    }
    let gap = if tables.len() > 1 { "\n" } else { "" };
    let tables = tables.join("\n\n");
    let verdict = status.sentence();
    let empty = if status.is_empty { "The registry is empty: it has no images and no accounts yet.\n" } else { "" };
    let problems = String::from_iter(status.problems.iter().map(problem));
    if is_fitted() {
        return format!("{verdict}\n{empty}\n{tables}{problems}");
    }
    let leader = status.leader.as_ref().map_or("none", |leader| &leader.name);
    let ClusterStatus { cluster_id, commit_index, level, .. } = status;
    let cluster = format!("cluster {cluster_id}  leader {leader}  revision {commit_index}  level {level}");
    format!("{cluster}\n{tables}\n{gap}{empty}{verdict}{problems}")
}

fn row(node: &NodeStatus) -> [String; 11] {
    let number = |number: Option<u64>| number.map_or("?".to_owned(), |number| number.to_string());
    [
        node.name.clone(),
        node.id.clone(),
        format!("{:?}", node.role).to_lowercase(),
        node.zone.clone(),
        node.url.clone(),
        node.version.clone().unwrap_or("?".to_owned()),
        number(node.lag),
        number(node.blobs.map(|blobs| blobs.held.saturating_add(blobs.surplus))),
        number(node.blobs.map(|blobs| blobs.missing)),
        node.secret.clone().unwrap_or("?".to_owned()),
        state(node),
    ]
}

fn state(node: &NodeStatus) -> String {
    match (&node.waits_for, node.blobs) {
        _ if node.outdated_disk => "must be rebuilt".to_owned(),
        _ if node.has_left() => "surplus".to_owned(),
        _ if !node.reachable => "unreachable".to_owned(),
        _ if node.fitness == Some(NodeFitness::Unfit) => "unfit".to_owned(),
        _ if node.fitness == Some(NodeFitness::Slow) => "slow".to_owned(),
        (_, Some(blobs)) if node.draining && blobs.is_drained() => "drained".to_owned(),
        _ if node.draining => "draining".to_owned(),
        (Some(waits_for), _) => format!("no vote yet: {waits_for}"),
        (None, _) => "ok".to_owned(),
    }
}

fn problem(problem: &Problem) -> String {
    let Problem { name, since, remedy, .. } = problem;
    let label = if problem.degrades { "Problem" } else { "Warning" };
    format!("\n\n{label} {name}, since {since}\n  {problem}.\n  {remedy}.")
}

fn tasks(tasks: &[TaskStatus]) -> String {
    let mut table = table(["task", "node", "last success", "last failure", "last error"]).optional(&["last failure"]);
    for TaskStatus { node, name, last_success, last_failure, last_error } in tasks {
        let [success, failure, error] =
            [last_success, last_failure, last_error].map(|text| text.as_deref().unwrap_or("-"));
        table.add_row([name, node, success, failure, error]);
    }
    table.trim_fmt()
}
