//! The HTTP API for members of the cluster: drains, replaces and removes them.

use std::time::{Duration, Instant};

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, ResponseError, delete, post, put, web};
use flotilla_raft::{Command, Consensus, Member, Removal, RemoveError, replaced_by};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::http::error::{Code, HttpError};
use crate::http::request::query;
use crate::node::Node;
use crate::peers::node_id::node_id_text;

/// How long it may take to notice that one node is unreachable and another one is reachable, and how often to check.
const SEEN_WITHIN: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The result of removing a member.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Removed {
    /// What may have been lost; null unless the removal was forced.
    pub(crate) may_be_lost: Option<String>,
}

/// Removes a member for good.
#[cfg_attr(test, utoipa::path(
    params(
        ("node" = String, Path, description = "The id of the member, or its name if that is unique"),
        ("force" = Option<bool>, Query, description = "Remove it even if the last copies of blobs may be lost"),
    ),
    responses(
        (status = 200, body = Removed, description = "The member has been removed"),
        (status = 404, description = "There is no such member"),
        (status = 409, description = "The removal was refused; the message says what would be lost"),
        (status = 503, description = "There is no leader; retry later"),
    )
))]
#[delete("/api/v1/nodes/{node}")]
pub(super) async fn remove(
    node: web::Data<Node>,
    request: HttpRequest,
    name: web::Path<String>,
) -> Result<HttpResponse, HttpError> {
    let how = match query(&request, "force").as_deref() {
        None | Some("false") => Removal::Safe,
        Some("true") => Removal::Force,
        Some(_) => return Err(HttpError::bad_request(Code::Unsupported, "force must be true or false")),
    };
    let member = find(&node.consensus.members(), &name)?;
    Ok(HttpResponse::Ok().json(Removed { may_be_lost: take_away(&node.consensus, &member, how).await? }))
}

/// Moves the blobs and the leadership of a member to other nodes.
#[cfg_attr(test, utoipa::path(
    params(("node" = String, Path, description = "The id of the member, or its name if that is unique")),
    responses(
        (status = 204, description = "The member is being drained; `GET /api/v1/cluster` shows the progress"),
        (status = 404, description = "There is no such member"),
        (status = 409, description = "Another member is already being drained, or no other node can store its blobs"),
        (status = 503, description = "No quorum"),
    )
))]
#[put("/api/v1/nodes/{node}/drain")]
pub(super) async fn drain(node: web::Data<Node>, name: web::Path<String>) -> Result<HttpResponse, HttpError> {
    set_draining(&node.consensus, &name, true).await
}

/// Stops draining a member.
#[cfg_attr(test, utoipa::path(
    params(("node" = String, Path, description = "The id of the member, or its name if that is unique")),
    responses(
        (status = 204, description = "The member stores blobs again"),
        (status = 404, description = "There is no such member"),
        (status = 503, description = "No quorum"),
    )
))]
#[delete("/api/v1/nodes/{node}/drain")]
pub(super) async fn undrain(node: web::Data<Node>, name: web::Path<String>) -> Result<HttpResponse, HttpError> {
    set_draining(&node.consensus, &name, false).await
}

/// Lets a node that came back with an empty disk replace its old id.
#[cfg_attr(test, utoipa::path(
    params(("node" = String, Path, description = "The name of the node, which is the same for both ids")),
    responses(
        (status = 204, description = "The old id has been removed"),
        (status = 404, description = "There is no such member"),
        (status = 409, description = "The old id is still reachable, or no new id with this name has joined"),
        (status = 503, description = "There is no leader; retry later"),
    )
))]
#[post("/api/v1/nodes/{node}/replace")]
pub(super) async fn replace(node: web::Data<Node>, name: web::Path<String>) -> Result<HttpResponse, HttpError> {
    let deadline = Instant::now() + SEEN_WITHIN;
    loop {
        let members = node.consensus.members();
        let mut named = members.iter().filter(|member| member.record.name == *name).peekable();
        if named.peek().is_none() {
            return Err(unknown(&name));
        }
        let reachable = |id| node.consensus.reachable(id);
        let replaced = match named.find_map(|new| Some((replaced_by(&members, new, reachable)?, new.id))) {
            Some((old, by)) => take_away(&node.consensus, old, Removal::Replaced { by }).await,
            None => Err(HttpError::conflict(format!(
                "there is nothing to replace: the old {name} must be unreachable, and a new node with its name must have \
                 joined with an empty data directory. Keep the old disk until the cluster is healthy"
            ))),
        };
        // For about a second after a restart, the old id may still count as reachable, and the new one not yet.
        match replaced {
            Err(error) if error.status_code() == StatusCode::CONFLICT && Instant::now() < deadline => {
                tokio::time::sleep(LOOK_EVERY).await;
            }
            replaced => return replaced.map(|_| HttpResponse::NoContent().finish()),
        }
    }
}

async fn set_draining(consensus: &Consensus, node: &str, draining: bool) -> Result<HttpResponse, HttpError> {
    let node = find(&consensus.members(), node)?.id;
    consensus.propose(Uuid::new_v4(), Command::DrainNode { node, draining }).await?.result?;
    // The client should see the change if it asks this node next.
    if let Err(error) = consensus.read_barrier().await {
        tracing::debug!(%error, "this node may show the change with a delay");
    }
    Ok(HttpResponse::NoContent().finish())
}

/// Removes a member. Returns what may have been lost, if the removal was forced.
async fn take_away(consensus: &Consensus, member: &Member, how: Removal) -> Result<Option<String>, HttpError> {
    match consensus.remove(member.id, how).await {
        Ok(lost) => Ok(lost),
        Err(RemoveError::Unknown) => Err(unknown(&node_id_text(member.id))),
        Err(RemoveError::Refused(reason)) => {
            Err(HttpError::conflict(format!("cannot remove {}: {reason}", member.record.name)))
        }
        Err(error @ RemoveError::NoLeader(_)) => Err(HttpError::unavailable(error.to_string())),
    }
}

fn find(members: &[Member], node: &str) -> Result<Member, HttpError> {
    let mut named = members.iter().filter(|member| node_id_text(member.id) == node || member.record.name == node);
    match (named.next(), named.next()) {
        (Some(member), None) => Ok(member.clone()),
        (None, _) => Err(unknown(node)),
        (Some(_), Some(_)) => Err(HttpError::conflict(format!("several members are named {node}: use the id"))),
    }
}

fn unknown(node: &str) -> HttpError {
    HttpError::not_found(Code::Unsupported, format!("there is no member {node}"))
}
