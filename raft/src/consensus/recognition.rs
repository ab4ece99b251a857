//! Before a node with data takes part again, it verifies its identity: no other process may run with the
//! same data, and it must not have been started among the nodes of another cluster.
//!
//! The node only stops if there is no doubt. The address of a lost node may now belong to another cluster, and after a
//! power cut no node answers. If the node was removed while it was down, it learns this from the members' answers to
//! its pings ([`super::liveness`]).

use std::time::Duration;

use futures::future::{join_all, join3};
use uuid::Uuid;

use crate::consensus::{Consensus, Options};
use crate::machine::this_process;
use crate::member::{NodeId, NodeRecord};
use crate::network::{Call, Identity, Introduction, Pong, RaftClient, port_of_name};

/// How long another node may take to answer. If all nodes start together, none answers, and each waits this long.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

/// The interval at which peers are asked again while there is doubt.
const RETRY_EVERY: Duration = Duration::from_secs(1);

/// What the answers of the configured peers mean for this node.
#[derive(Debug, PartialEq, Eq)]
enum PeerVerdict {
    /// A peer belongs to the same cluster, or none belongs to another.
    Fine,
    /// Some peers belong to another cluster, and the others do not answer.
    Doubt(Uuid),
    /// All peers belong to other clusters.
    Foreign(Uuid),
}

/// Decides whether a node of the cluster `own` is among the right peers. `answers` has an entry for each peer: the id
/// of its cluster, if it reported one.
fn judge(own: Uuid, answers: &[Option<Uuid>]) -> PeerVerdict {
    if answers.contains(&Some(own)) {
        return PeerVerdict::Fine;
    }
    let Some(&other) = answers.iter().flatten().next() else { return PeerVerdict::Fine };
    if answers.contains(&None) { PeerVerdict::Doubt(other) } else { PeerVerdict::Foreign(other) }
}

/// Asks the configured peers which clusters they belong to, and compares these with the cluster `own`.
async fn ask_peers(options: &Options, client: &RaftClient, own: Uuid) -> PeerVerdict {
    let peers = options.peers.iter().filter(|peer| **peer != options.record.peer_address);
    let asked = peers.map(|peer| client.call::<_, Identity>(peer, None, Call::Identity, &(), ANSWER_TIMEOUT));
    // Nodes of the cluster from which this one was recovered have no say.
    let cluster_of = |identity: Identity| identity.cluster_id.filter(|id| Some(*id) != options.former_cluster);
    let answers = join_all(asked).await.into_iter().map(|answer| cluster_of(answer.ok()?));
    judge(own, &answers.collect::<Vec<_>>())
}

/// Why this node must stop, if another process answers with its id.
pub(crate) fn twin(own_id: NodeId, address: &str, pong: &Pong) -> Option<String> {
    (pong.id == own_id && pong.process != this_process()).then(|| runs_at(own_id, address))
}

/// The message with which a copy of a node stops, because the original answers at `address`.
pub(super) fn runs_at(id: NodeId, address: &str) -> String {
    format!(
        "node {id:012x} is already running at {address}: this data directory is a copy. If the node has moved there, disable \
         its service here. To add a node, set `data_dir` to a new directory"
    )
}

/// Introduces this node to the nodes at these addresses.
///
/// # Errors
/// Returns why this node must stop, if one of the other nodes reaches another process with this id at this address.
pub(super) async fn introduce(
    client: &RaftClient,
    id: NodeId,
    address: &str,
    others: impl IntoIterator<Item = &String>,
    limit: Duration,
) -> Result<(), String> {
    if port_of_name(address).is_none() {
        return Ok(());
    }

    let introduction = Introduction { id, address: address.to_owned(), process: this_process() };
    let calls = others.into_iter().map(|other| client.call(other, None, Call::Introduce, &introduction, limit));
    let mut answers = join_all(calls).await.into_iter().filter_map(|answer: Result<Option<Pong>, _>| answer.ok()?);
    match answers.find_map(|pong| twin(id, address, &pong)) {
        Some(reason) => Err(reason),
        None => Ok(()),
    }
}

/// Checks that a node does not have the data of one member, but the name and the address of another member.
///
/// # Errors
/// Returns a message that tells the operator what to do.
pub(super) fn check_not_mixed_up(
    options: &Options,
    own: Option<&NodeRecord>,
    others: &[(NodeId, NodeRecord)],
) -> Result<(), String> {
    let NodeRecord { name, peer_address, .. } = &options.record;
    let is_configured_as_other =
        others.iter().any(|(_, other)| other.name == *name && other.peer_address == *peer_address);
    if is_configured_as_other
        && let Some(NodeRecord { name: owner, .. }) = own
        && owner != name
    {
        return Err(format!(
            "this node is configured as {name}, but its data directory is that of {owner}, or a copy of it. Give each node its own \
             `data_dir`, and keep this one. If the data of {name} is lost, start it with a new directory"
        ));
    }
    Ok(())
}

/// Checks whether a node with data may take part. `own` is its record in the cluster's membership. `cluster` is `None`
/// if no disk has the cluster's id yet.
///
/// # Errors
/// Returns why the node must not take part, and what the operator can do.
pub(crate) async fn check(
    options: &Options,
    client: &RaftClient,
    cluster: Option<Uuid>,
    own: Option<&NodeRecord>,
    others: &[(NodeId, String)],
    has_images: bool,
) -> Result<(), String> {
    let configured = &options.record.peer_address;
    if own.is_some_and(|own| own.peer_address != *configured) {
        // The node has moved, so it is held until the leader has checked that it is not a copy. The process at its old
        // address proves nothing, because that one may be the copy.
        return check_peers(options, client, cluster, has_images).await;
    }

    // If the whole machine was copied, the copy has the same address. If the name then resolves to the local machine,
    // only the other nodes reach the original.
    let id = options.node_id;
    let others = others.iter().map(|(_, address)| address);
    let pinged = client.call::<_, Pong>(configured, Some(id), Call::Ping, &id, ANSWER_TIMEOUT);
    let introduced = introduce(client, id, configured, others, ANSWER_TIMEOUT);
    let (pong, peers, introduced) = join3(pinged, check_peers(options, client, cluster, has_images), introduced).await;
    if let Ok(pong) = pong
        && let Some(reason) = twin(id, configured, &pong)
    {
        return Err(reason);
    }
    peers.and(introduced)
}

/// Checks that this node's peers do not all belong to other clusters.
async fn check_peers(
    options: &Options,
    client: &RaftClient,
    cluster: Option<Uuid>,
    has_images: bool,
) -> Result<(), String> {
    if let Some(cluster) = cluster
        && let PeerVerdict::Foreign(other) = ask_peers(options, client, cluster).await
    {
        let advice = if has_images {
            "Keep this directory, because it has images that the peers may lack. Only if `flotilla repository list` on \
             the peers shows no repositories, stop all of them, and then start them with new directories and the same `peers`"
        } else {
            "This directory has no images, as if the node had once started without `peers`. To let it join them, rename the \
             directory, copy the cluster secret back if it was in there, and start the node again"
        };
        return Err(format!(
            "this data directory belongs to cluster {cluster}, but all peers belong to other clusters, such as \
             {other}: correct `peers` or `data_dir`. {advice}"
        ));
    }
    Ok(())
}

impl Consensus {
    /// Waits while some peers belong to another cluster and none to this node's: the node may have the wrong data.
    /// Returns whether it had to wait.
    pub async fn recognised(&self) -> bool {
        let mut has_waited = false;
        loop {
            // Pings name the member's id, so another node at its address cannot count towards the quorum.
            if self.members().len() > 1 && self.quorum_reachable() {
                return has_waited;
            }
            let own = self.identity().cluster_id;
            let Some(own) = own.or(self.inner.options.cluster_id) else { return has_waited };
            let (PeerVerdict::Doubt(other) | PeerVerdict::Foreign(other)) =
                ask_peers(&self.inner.options, &self.inner.client, own).await
            else {
                return has_waited;
            };
            if !has_waited {
                has_waited = true;
                tracing::error!(
                    cluster_id = %own,
                    other_cluster_id = %other,
                    "not ready: some peers belong to another cluster, and no member of this node's cluster answers. \
                     Check `peers` and `data_dir`. A node that was once started without `peers` has a cluster of its own: \
                     if it has no images, start it with a new directory"
                );
            }
            tokio::time::sleep(RETRY_EVERY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_if_every_peer_belongs_to_another_cluster_a_node_is_in_the_wrong_place() {
        let own = Uuid::from_u128(1);
        let other = Uuid::from_u128(2);
        assert_eq!(judge(own, &[]), PeerVerdict::Fine);
        assert_eq!(judge(own, &[None, None]), PeerVerdict::Fine, "after a power cut");
        assert_eq!(
            judge(own, &[Some(own), Some(other)]),
            PeerVerdict::Fine,
            "a stranger at the address of a lost node"
        );
        assert_eq!(judge(own, &[None, Some(other)]), PeerVerdict::Doubt(other));
        assert_eq!(judge(own, &[Some(other), Some(other)]), PeerVerdict::Foreign(other));
    }
}
