//! Looks for problems: of the members, of the replicated state, and of this node.

pub(crate) mod members;
mod of_accounts;
pub(crate) mod of_emptiness;
pub(crate) mod of_files;
pub(crate) mod of_members;
pub(crate) mod of_node;
mod of_restore;
mod of_speed;
pub(crate) mod of_state;
mod of_storage;
mod of_time;
pub(crate) mod tasks;
pub(crate) mod watchdog;

use std::time::{Duration, Instant};

use actix_web::web::Data;
use flotilla_raft::{Ailment, Member};
use flotilla_storage::StorageError;
use futures::future::{join, join_all};
use serde::{Deserialize, Serialize};

use crate::node::Node;
use crate::node::cluster::spreading;
use crate::peers::node_id::node_id_text;
use crate::process::blocking::blocking;
use crate::process::problems::{Problem, ProblemKind};
use members::{Blobs, NodeStatus};
use tasks::TaskStatus;

/// How often a node looks by itself. A request for the status looks again.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// How long the status waits for another node.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// A certificate or a token that expires within this time is a problem.
const EXPIRES_SOON: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The problems and tasks of one node, or of all.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Health {
    pub(crate) problems: Vec<Problem>,
    pub(crate) tasks: Vec<TaskStatus>,
    /// The blobs of one node, counted for this request.
    pub(crate) blobs: Option<Blobs>,
    /// Whether this stands in for a report that did not arrive in time.
    #[serde(skip)]
    is_missed: bool,
}

/// Starts the tasks that keep the node's list of problems up to date.
pub(crate) fn watch(node: &Data<Node>) {
    node.tasks.every("health", LOOK_EVERY, node, |node| async move {
        let found = look(&node, &members::members(&node.consensus)).await?;
        node.problems.update(found, Instant::now());
        Ok::<_, StorageError>(())
    });
    if node.installation.is_some() {
        node.tasks.every("spreading", spreading::READ_EVERY, node, |node| async move {
            let Some(installation) = &node.installation else { return Ok(()) };
            node.spreading.read(installation, &node.consensus.members()).await
        });
    }
}

/// What only this node knows. With `counts`, it first catches up and counts its blobs, which may take a second.
pub(crate) async fn own(node: Data<Node>, counts: bool) -> Result<Health, StorageError> {
    let blobs = if counts { own_blobs(&node).await } else { None };
    node.file_problems.forget();
    blocking(move || {
        let problems = of_node::of_node(&node);
        Health { problems: node.problems.dated(problems), tasks: tasks::statuses(&node), blobs, is_missed: false }
    })
    .await
}

/// What this node sees, and what the reachable ones know of themselves. Problems that change the verdict come first.
///
/// If there is a quorum, this replaces the counts of blobs in `nodes` with those that cover everything committed so far.
pub(crate) async fn of_cluster(node: &Data<Node>, nodes: &mut [NodeStatus]) -> Result<Health, StorageError> {
    let has_quorum = members::voters_to_spare(nodes).is_some();
    let members = node.consensus.members();
    let this = node.consensus.node_id();
    let can_report = |one: &NodeStatus| one.reachable && one.ailment != Some(Ailment::StorageHangs);
    let is_reachable = |member: &&Member| nodes.iter().any(|one| can_report(one) && one.id == node_id_text(member.id));
    let others: Vec<_> = members.iter().filter(|member| member.id != this).filter(is_reachable).collect();
    let own = async { if has_quorum { own_blobs(node).await } else { None } };
    let (own, reports) = join(own, join_all(others.iter().map(|member| ask(node, member, has_quorum)))).await;
    if has_quorum {
        for status in nodes.iter_mut() {
            if status.id == node_id_text(this) {
                status.blobs = own.or(status.blobs);
            } else if let Some((_, report)) =
                others.iter().zip(&reports).find(|(other, _)| status.id == node_id_text(other.id))
            {
                status.blobs = report.blobs.or(status.blobs);
                status.has_missed_report = report.is_missed;
            }
        }
    }

    node.file_problems.forget();
    let mut problems = node.problems.dated(look(node, nodes).await?);
    let mut tasks = tasks::statuses(node);
    for other in reports {
        tasks.extend(other.tasks);
        for problem in other.problems {
            match problems.iter_mut().find(|known| known.key() == problem.key() && known.message == problem.message) {
                Some(known) => {
                    known.nodes.extend(problem.nodes);
                    known.nodes.sort();
                    known.since = problem.since.min(known.since.clone());
                }
                None => problems.push(problem),
            }
        }
    }
    // A move explains why the others do not answer.
    problems.sort_by_key(|problem| (!problem.is(ProblemKind::MoveWaiting), !problem.degrades));
    tasks.sort_by(|one, other| (&one.name, &one.node).cmp(&(&other.name, &other.node)));
    Ok(Health { problems, tasks, ..Health::default() })
}

/// `None` while this node is stopping, because it no longer counts them.
async fn own_blobs(node: &Node) -> Option<Blobs> {
    if node.readiness.is_stopping() {
        return None;
    }
    let confirmed = node.maintenance.confirmed_counts().await;
    Some(Blobs::new(confirmed.unwrap_or_else(|| node.blobs.counts()), confirmed.is_some()))
}

async fn look(node: &Data<Node>, nodes: &[NodeStatus]) -> Result<Vec<Problem>, StorageError> {
    node.guard.access().refresh().await?;
    node.settings.refresh(&node.consensus, &node.peers, &node.config).await;
    let node = node.clone();
    let mut of_members = of_members::of_members(nodes);
    if node.installation.is_some() {
        of_members::advise_on_pods(&mut of_members, nodes);
    }
    of_members.extend(node.spreading.problems(&node.consensus.members()));
    of_members.extend(node.settings.problems(&node.consensus.members()));
    blocking(move || Ok([of_members, of_node::of_node(&node), of_state::of_state(&node)?].concat())).await?
}

async fn ask(node: &Node, member: &Member, counts: bool) -> Health {
    match node.peers.read(member, &format!("/health?counts={counts}"), NODE_TIMEOUT).await {
        Ok(health) => health,
        Err(_) => {
            let name = &member.record.name;
            let remedy = "Try again. If this persists, check its disk and its log";
            let message = format!("{name} did not report in time, so its problems are unknown");
            let problem = Problem {
                degrades: member.is_relied_on(),
                ..Problem::new(ProblemKind::NodeAway, name, message, remedy)
            };
            Health { problems: vec![problem], is_missed: true, ..Health::default() }
        }
    }
}
