//! Warns of the nodes and sites that may still accept a password or a token that has been revoked.

use flotilla_raft::secrets::affects_secrets;

use super::{ChangedDocument, DocumentResult};
use crate::node::Node;
use crate::registry::other_clusters::replicas::ReplicaStatus;

/// Adds the warnings to the last change that may have revoked a secret. They are not in the field `unconfirmed`, because that
/// makes `flotilla apply` fail.
pub(super) async fn warn_of_secrets(node: &Node, changes: &mut [ChangedDocument]) {
    // The copy of an account is skipped even if its secrets end.
    let may_revoke_secret = |change: &ChangedDocument| {
        affects_secrets(&change.document)
            && !matches!(change.result, DocumentResult::Created | DocumentResult::Unchanged)
    };
    let Some(change) = changes.iter_mut().rfind(|change| may_revoke_secret(change)) else { return };

    let nodes = node.consensus.wait_applied_everywhere(change.revision.max(node.consensus.applied_index())).await;
    if !nodes.is_empty() {
        let nodes = nodes.join(", ");
        change
            .warnings
            .push(format!("these nodes may accept revoked passwords and tokens until they have caught up: {nodes}"));
    }
    match node.maintenance.replicas().statuses().await {
        Ok(replicas) => change.warnings.extend(replicas.iter().filter_map(replica_warning)),
        Err(_) => change
            .warnings
            .push("cannot tell whether other sites have this change: see `flotilla follow status`".into()),
    }
}

/// The warning about a replica that is silent. The others learn of a change within seconds.
pub(crate) fn replica_warning(replica: &ReplicaStatus) -> Option<String> {
    if !replica.silent {
        return None;
    }
    Some(format!(
        "the replica {} last asked at {}. If it copies accounts, it accepts revoked passwords and tokens until it has caught up",
        replica.name(),
        replica.last_contact
    ))
}
