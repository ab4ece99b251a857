//! What each node reports about its last hour, for the web pages.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_raft::NodeId;
use serde::{Deserialize, Serialize};

use crate::admission::metrics::Denial;
use crate::http::error::{HttpError, blocking_http};
use crate::node::Node;

/// A page must not wait longer for a node that hangs.
const SOON: Duration = Duration::from_secs(1);

/// The report of one node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NodeReport {
    /// The free space on the disk of the data directory, in bytes.
    pub(crate) free_bytes: u64,
    /// For how many seconds the node has counted what follows.
    pub(crate) counted_seconds: Option<u64>,
    /// The manifests that clients pulled in each minute, the oldest first.
    pub(crate) pulls: Vec<u32>,
    /// The manifests that clients pushed in each minute.
    pub(crate) pushes: Vec<u32>,
    /// The last objects that the admission webhooks refused, the oldest first.
    pub(crate) denials: Vec<Denial>,
}

/// The report of this node.
pub(crate) async fn own(node: &Node) -> Result<NodeReport, HttpError> {
    let disk = node.blobs.disk().clone();
    let free_bytes = blocking_http(move || disk.free_bytes()).await?;
    let pulls = node.requests.pulls_of_last_hour();
    let pushes = node.requests.pushes_of_last_hour();
    let counted_seconds = Some(node.requests.age().as_secs());
    Ok(NodeReport { free_bytes, counted_seconds, pulls, pushes, denials: node.admission.metrics.denials() })
}

/// The reports of all nodes that answer soon.
pub(crate) async fn all(node: &Node) -> Result<BTreeMap<NodeId, NodeReport>, HttpError> {
    let members = node.consensus.members();
    let this = node.consensus.node_id();
    let others = members.iter().filter(|member| member.id != this && node.consensus.reachable(member.id));
    let reports = others.map(async |member| Some((member.id, node.peers.read(member, "/report", SOON).await.ok()?)));
    Ok(futures::future::join_all(reports).await.into_iter().flatten().chain([(this, own(node).await?)]).collect())
}
