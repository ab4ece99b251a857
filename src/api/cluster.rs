//! The state of the cluster, and upgrades to a new release.

use actix_web::{HttpRequest, HttpResponse, get, post, web};
use flotilla_raft::{Consensus, Member, NodeId};
use flotilla_storage::StorageError;
use utoipa_actix_web::service_config::ServiceConfig;

use super::repositories::{Sort, first_by};
use super::status::{Blobs, ClusterStatus, Leader, NodeStatus, Role};
use crate::cluster::recovery::is_recovery_requested;
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::query;
use crate::node::Node;
use crate::node_id::node_id_text;
use crate::timestamp::rfc3339;

/// The most growing repositories in the state of the cluster.
const GROWING_MAX: usize = 3;

/// By how many bytes a repository must have grown to be mentioned there, and by which part of everything stored.
const GROWTH_MIN: u64 = 100 << 20;
const GROWTH_PART: u64 = 10;

/// Registers the routes.
pub(crate) fn configure(routes: &mut ServiceConfig<'_>) {
    routes.service(cluster).service(upgrade);
}

/// Returns the state of the cluster, as this node sees it.
#[utoipa::path(
    params((
        "current" = Option<bool>, Query,
        description = "Only answer if a majority confirms that this node knows the current members",
    )),
    responses(
        (status = 200, body = ClusterStatus, description = "The state of the cluster and its members"),
        (status = 503, description = "This node does not belong to a cluster yet, or there is no quorum"),
    ),
)]
#[get("/api/v1/cluster")]
async fn cluster(node: web::Data<Node>, request: HttpRequest) -> Result<web::Json<ClusterStatus>, HttpError> {
    if query(&request, "current").is_some_and(|current| current == "true") {
        node.consensus.read_barrier().await?;
    }
    let config = node.config.clone();
    let recovers = blocking_http(move || Ok::<_, HttpError>(is_recovery_requested(&config.data_dir))).await?;
    Ok(web::Json(ClusterStatus { recovers, ..status(&node.consensus).await? }))
}

/// Completes the upgrade to a new release. Older releases can no longer be used afterwards.
#[utoipa::path(responses(
    (status = 204, description = "The upgrade is complete, or there was none"),
    (status = 503, description = "Not all members run the new release yet, or there is no quorum"),
))]
#[post("/api/v1/cluster/upgrade")]
async fn upgrade(node: web::Data<Node>) -> Result<HttpResponse, HttpError> {
    node.consensus.upgrade().await.map_err(|reason| HttpError::unavailable(format!("cannot upgrade yet: {reason}")))?;
    Ok(HttpResponse::NoContent().finish())
}

/// The state of the cluster, as this node sees it.
///
/// # Errors
/// 503 if this node does not belong to a cluster yet.
pub(crate) async fn status(consensus: &Consensus) -> Result<ClusterStatus, HttpError> {
    let none_yet = || HttpError::unavailable("this node does not belong to a cluster yet");
    let cluster_id = consensus.registry().cluster_id()?.ok_or_else(none_yet)?;
    let mut status = state(consensus, cluster_id.to_string());
    status.upgrade = consensus.upgrade_waits_for();
    status.responded = node_id_text(consensus.node_id());
    status.level = consensus.level();
    (status.log_term, status.log_index) = consensus.status().log_end;
    let consensus = consensus.clone();
    (status.last_change, status.growing) = blocking_http(move || {
        let registry = consensus.registry();
        let enough = GROWTH_MIN.max(registry.total_size()?.bytes / GROWTH_PART);
        let (mut most, _) = first_by(registry, consensus.now_ms(), None, GROWING_MAX, |_| true, Sort::Growth)?;
        most.retain(|one| u64::try_from(one.growth_bytes).is_ok_and(|growth| growth >= enough));
        Ok::<_, StorageError>((rfc3339(registry.last_change_ms()?), most))
    })
    .await?;
    Ok(status)
}

fn state(consensus: &Consensus, cluster_id: String) -> ClusterStatus {
    let raft = consensus.status();
    // An unreachable leader remains known until the next election, but should not be reported.
    let leader = raft.leader.filter(|leader| consensus.reachable(*leader) && consensus.quorum_reachable());
    let members = consensus.members();
    let name = |id: NodeId| {
        members.iter().find(|member| member.id == id).map_or_else(String::new, |member| member.record.name.clone())
    };
    let mut nodes: Vec<_> =
        members.iter().map(|member| node_status(consensus, member, leader, raft.commit_index)).collect();
    nodes.sort_by(|one: &NodeStatus, other| (&one.name, &one.id).cmp(&(&other.name, &other.id)));
    ClusterStatus::new(
        cluster_id,
        raft.term,
        raft.commit_index,
        leader.map(|id| Leader { id: node_id_text(id), name: name(id) }),
        nodes,
        consensus.fewest_replicas(),
    )
}

fn node_status(consensus: &Consensus, member: &Member, leader: Option<NodeId>, commit_index: u64) -> NodeStatus {
    let pong = consensus.pong_of(member.id);
    let role = match member.voter {
        true if leader == Some(member.id) => Role::Leader,
        true => Role::Follower,
        false => Role::Learner,
    };
    NodeStatus {
        id: node_id_text(member.id),
        name: member.record.name.clone(),
        url: member.record.url.clone(),
        role,
        waits_for: consensus.waits_for(member),
        reachable: pong.is_some(),
        outdated_disk: consensus.has_lost_log(member.id),
        version: pong.as_ref().map(|pong| pong.version.clone()),
        applied_index: pong.as_ref().map(|pong| pong.applied_index),
        lag: pong.as_ref().map(|pong| commit_index.saturating_sub(pong.applied_index)),
        blobs: pong.as_ref().map(|pong| Blobs {
            held: pong.blobs.held,
            held_bytes: pong.blobs.held_bytes,
            missing: pong.blobs.missing,
            missing_bytes: pong.blobs.missing_bytes,
            nowhere: pong.blobs.nowhere,
            nowhere_bytes: pong.blobs.nowhere_bytes,
            surplus: pong.blobs.surplus,
            fetch_rate: pong.blobs.repair_rate,
            compared: pong.blobs.layout_revision >= consensus.layout_revision(),
        }),
        zone: member.seat.zone.clone(),
        draining: member.seat.draining,
        clock_off_ms: consensus.clock_off_ms(member.id),
        secret: pong.map(|pong| format!("{:08x}", pong.secret)),
    }
}
