//! Looks for problems: of the members, of the replicated state, and of this node.

pub(crate) mod members;
pub(crate) mod of_members;
mod of_node;
mod of_state;
pub(crate) mod tasks;

use std::time::{Duration, Instant};

use actix_web::web::Data;
use flotilla_raft::Member;
use flotilla_storage::StorageError;
use futures::future::join_all;
use reqwest::StatusCode;
use serde::{Deserialize, Serialize};

use crate::blocking::blocking;
use crate::node::Node;
use crate::peer_client::PeerError;
use crate::problems::{Problem, ProblemKind};
use members::NodeStatus;
use tasks::TaskStatus;

/// How often a node looks by itself. A request for the status looks again.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// How long the status waits for another node.
const PATIENCE: Duration = Duration::from_secs(2);

/// A certificate or a token that expires within this time is a problem.
const EXPIRES_SOON: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The problems and tasks of one node, or of all.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Health {
    pub(crate) problems: Vec<Problem>,
    pub(crate) tasks: Vec<TaskStatus>,
}

/// Starts the task that keeps the node's list of problems up to date.
pub(crate) fn watch(node: &Data<Node>) {
    node.tasks.every("health", LOOK_EVERY, node, |node| async move {
        let found = look(&node, &members::members(&node.consensus)).await?;
        node.problems.update(found, Instant::now());
        Ok::<_, StorageError>(())
    });
}

/// What only this node knows.
pub(crate) async fn own(node: Data<Node>) -> Result<Health, StorageError> {
    blocking(move || Health { problems: node.problems.dated(of_node::of_node(&node)), tasks: tasks::statuses(&node) })
        .await
}

/// What this node sees, and what the reachable ones know of themselves. Problems that change the verdict come first.
pub(crate) async fn of_cluster(node: &Data<Node>, nodes: &[NodeStatus]) -> Result<Health, StorageError> {
    let (mut problems, mut tasks) = (node.problems.dated(look(node, nodes).await?), tasks::statuses(node));
    let (members, this) = (node.consensus.members(), node.consensus.node_id());
    let others = members.iter().filter(|member| member.id != this && node.consensus.reachable(member.id));
    for other in join_all(others.map(|member| ask(node, member))).await {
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
    problems.sort_by_key(|problem| !problem.degrades);
    tasks.sort_by(|one, other| (&one.name, &one.node).cmp(&(&other.name, &other.node)));
    Ok(Health { problems, tasks })
}

async fn look(node: &Data<Node>, nodes: &[NodeStatus]) -> Result<Vec<Problem>, StorageError> {
    node.guard.access().refresh().await?;
    let (node, of_members) = (node.clone(), of_members::of_members(nodes));
    blocking(move || Ok([of_members, of_node::of_node(&node), of_state::of_state(&node)?].concat())).await?
}

async fn ask(node: &Node, member: &Member) -> Health {
    match node.peers.health(member, PATIENCE).await {
        Ok(health) => health,
        // Releases before 0.13.
        Err(PeerError::Refused { status: StatusCode::NOT_FOUND, .. }) => Health::default(),
        Err(_) => {
            let (name, remedy) = (&member.record.name, "Try again. If this persists, check its disk and its log");
            let message = format!("{name} did not report in time, so its problems are unknown");
            let problem =
                Problem { degrades: member.voter, ..Problem::new(ProblemKind::NodeAway, name, message, remedy) };
            Health { problems: vec![problem], tasks: Vec::new() }
        }
    }
}
