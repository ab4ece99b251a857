//! The state of the cluster, upgrades to a new release, and moves to new addresses.

use std::collections::BTreeMap;

use actix_web::{HttpRequest, HttpResponse, get, post, web};
use flotilla_raft::WholeState as _;
use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};

use super::repositories::{Sort, first_by};
use super::status::{ClusterStatus, Verdict};
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::query;
use crate::node::Node;
use crate::node::cluster::recovery::is_recovery_requested;
use crate::node::health::{self, Health};
use crate::peers::node_id::node_id_text;
use crate::values::timestamp::rfc3339;

/// The most growing repositories in the state of the cluster.
const GROWING_MAX: usize = 3;

/// By how many bytes a repository must have grown to be mentioned there, and by which part of everything stored.
const GROWTH_MIN: u64 = 100 << 20;
const GROWTH_PART: u64 = 10;

/// Returns the state of the cluster, as this node sees it.
#[cfg_attr(test, utoipa::path(
    params((
        "current" = Option<bool>, Query,
        description = "Only answer if a majority confirms that this node knows the current members",
    ), ("tasks" = Option<bool>, Query, description = "Include the background tasks of all nodes"), (
        "sites" = Option<bool>, Query,
        description = "Whether the problems between two sites count for the verdict; default: true, but false with `tasks`",
    )),
    responses(
        (status = 200, body = ClusterStatus, description = "The state of the cluster and its members"),
        (status = 503, description = "This node does not belong to a cluster yet, or there is no quorum"),
    ),
))]
#[get("/api/v1/cluster")]
pub(super) async fn cluster(
    node: web::Data<Node>,
    request: HttpRequest,
) -> Result<web::Json<ClusterStatus>, HttpError> {
    if query(&request, "current").is_some_and(|current| current == "true") {
        node.consensus.read_barrier().await?;
    }
    let config = node.config.clone();
    let recovers = blocking_http(move || Ok::<_, HttpError>(is_recovery_requested(&config.data_dir))).await?;
    let mut status = ClusterStatus { recovers, ..status(&node).await? };
    let has_tasks = query(&request, "tasks").is_some_and(|tasks| tasks == "true");
    if !has_tasks {
        status.tasks.clear();
    }
    if !query(&request, "sites").map_or(!has_tasks, |sites| sites == "true") {
        status.verdict = status.own_verdict();
    }
    Ok(web::Json(status))
}

/// Completes the upgrade to a new release. Older releases can no longer be used afterwards.
#[cfg_attr(test, utoipa::path(responses(
    (status = 204, description = "The upgrade is complete, or there was none"),
    (status = 503, description = "Not all members run the new release yet, or there is no quorum"),
)))]
#[post("/api/v1/cluster/upgrade")]
pub(super) async fn upgrade(node: web::Data<Node>) -> Result<HttpResponse, HttpError> {
    node.consensus.upgrade().await.map_err(|reason| HttpError::unavailable(format!("cannot upgrade yet: {reason}")))?;
    Ok(HttpResponse::NoContent().finish())
}

/// The nodes whose move was confirmed.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ConfirmedMove {
    /// Their new peer addresses, by their names. Empty if no node was waiting.
    pub(crate) nodes: BTreeMap<String, String>,
}

/// Confirms that the nodes with new peer addresses have moved, and are not copies of nodes that still run.
#[cfg_attr(test, utoipa::path(responses(
    (status = 200, body = ConfirmedMove),
    (status = 503, description = "A node also answers at its old address, or no majority of the voters can be found"),
)))]
#[post("/api/v1/cluster/confirm-move")]
pub(super) async fn confirm_move(node: web::Data<Node>) -> Result<web::Json<ConfirmedMove>, HttpError> {
    let confirmed = node.consensus.confirm_move().await;
    let moved = confirmed.map_err(|reason| HttpError::unavailable(format!("cannot confirm the move: {reason}")))?;
    Ok(web::Json(ConfirmedMove { nodes: moved.into_iter().map(|record| (record.name, record.peer_address)).collect() }))
}

/// The size of all repositories, without their copies.
pub(crate) async fn stored_bytes(node: &Node) -> Result<u64, HttpError> {
    let registry = node.consensus.registry().clone();
    Ok(blocking_http(move || registry.total_size()).await?.bytes)
}

/// The state of the cluster, as this node sees it.
///
/// # Errors
/// 503 if this node does not belong to a cluster yet.
pub(crate) async fn status(node: &web::Data<Node>) -> Result<ClusterStatus, HttpError> {
    let consensus = &node.consensus;
    let none_yet = || HttpError::unavailable("this node does not belong to a cluster yet");
    let cluster_id = consensus.registry().cluster_id()?.ok_or_else(none_yet)?;
    let raft = consensus.status();
    let mut nodes = health::members::members(consensus);
    let Health { problems, tasks, .. } = health::of_cluster(node, &mut nodes).await?;
    let id = cluster_id.to_string();
    let replicas = consensus.fewest_replicas();
    let replicas = node.settings.fewest_replicas().map_or(replicas, |weakest| weakest.min(replicas));
    let mut status =
        ClusterStatus { tasks, ..ClusterStatus::new(id, raft.term, raft.commit_index, nodes, problems, replicas) };
    status.counts_confirmed = status.verdict != Verdict::NoQuorum;
    status.upgrade = consensus.upgrade_waits_for();
    status.responded = node_id_text(consensus.node_id());
    status.level = consensus.level();
    let raft = consensus.status();
    status.log_term = raft.log_term;
    status.log_index = raft.log_index;
    let follows = node.second_sites.clone();
    status.follows = blocking_http(move || follows.statuses()).await?;
    let consensus = consensus.clone();
    (status.last_change, status.growing, status.is_empty) = blocking_http(move || {
        let registry = consensus.registry();
        let enough = GROWTH_MIN.max(registry.total_size()?.bytes / GROWTH_PART);
        let (mut most, _) = first_by(
            |after, count| registry.repository_sizes(after, count),
            consensus.now_ms(),
            None,
            GROWING_MAX,
            |_| true,
            Sort::Growth,
        )?;
        most.retain(|one| u64::try_from(one.growth_bytes).is_ok_and(|growth| growth >= enough));
        let is_empty = health::of_emptiness::is_empty(registry)?;
        Ok::<_, StorageError>((rfc3339(registry.last_change_ms()?), most, is_empty))
    })
    .await?;
    Ok(status)
}
