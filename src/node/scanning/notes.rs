//! Gathers what each node has heard from the scanner and from the API server.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_raft::NodeId;
use futures::future::join_all;
use serde::{Deserialize, Serialize};

use crate::admission::scan_requests::ScanRequest;
use crate::node::Node;
use crate::registry::other_clusters::contacts::Aged;
use crate::trust::scanning::protocol::ScannerReport;

/// How long a node waits for another one.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// What only one node knows.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NodeNotes {
    /// The last report of the scanner to this node.
    heard: Option<Aged<ScannerReport>>,
    pub(super) requests: Vec<ScanRequest>,
    /// Whether its webhooks have been called since its start.
    pub(super) was_called: bool,
}

impl NodeNotes {
    /// The notes of this node.
    pub(crate) fn own(node: &Node) -> Self {
        let heard = node.scanning.heard.lock().clone().map(|(at, contact)| Aged { contact, age: at.elapsed() });
        Self { heard, requests: node.admission.scan_requests.recent(), was_called: node.admission.was_called() }
    }

    /// The notes of all nodes that answer.
    pub(super) async fn gather(node: &Node) -> BTreeMap<NodeId, Self> {
        let own = node.consensus.node_id();
        let members = node.consensus.members();
        let others = members.iter().filter(|member| member.id != own && node.consensus.reachable(member.id));
        let asked = others
            .map(|member| async { Some((member.id, node.peers.read(member, "/scanning", ANSWER_WITHIN).await.ok()?)) });
        let mut all = BTreeMap::from_iter(join_all(asked).await.into_iter().flatten());
        all.insert(own, Self::own(node));
        all
    }
}

/// The last report of the scanner to any node.
pub(crate) async fn last_report(node: &Node) -> Option<Aged<ScannerReport>> {
    NodeNotes::gather(node).await.into_values().filter_map(|notes| notes.heard).min_by_key(|heard| heard.age)
}
