//! Notices a registry that may have lost all its data directories. Nodes whose volumes are not mounted found a new cluster, which
//! is healthy. Only the cluster secret is left from before, so its age tells them from a new installation.

use std::time::Duration;

use flotilla_raft::{DocumentKind, Registry, WholeState as _};
use flotilla_storage::StorageError;

use crate::node::Node;
use crate::process::problems::{Problem, ProblemKind};

/// How long after its secret file was written an installation counts as new.
const NEW_FOR: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Whether a registry has no repositories, and has never had an account. Does blocking I/O.
pub(crate) fn is_empty(registry: &Registry) -> Result<bool, StorageError> {
    let had_accounts =
        registry.kind_revision(DocumentKind::User)?.max(registry.kind_revision(DocumentKind::Robot)?) > 0;
    Ok(!had_accounts && registry.repositories(None, 1)?.is_empty())
}

/// The problem of an installation that is empty, but not new. Does blocking I/O.
pub(super) fn of_emptiness(node: &Node) -> Option<Problem> {
    // The nodes of the Helm chart refuse to found a second cluster. A learner may not have the state yet.
    let consensus = &node.consensus;
    let votes = consensus.members().iter().any(|member| member.id == consensus.node_id() && member.voter);
    if node.installation.is_some() || !votes || !is_empty(consensus.registry()).ok()? {
        return None;
    }
    let age = node.config.secret_file.metadata().ok()?.modified().ok()?.elapsed().ok()?;
    if age < NEW_FOR {
        return None;
    }
    let message = "the registry has no images and no accounts, although its cluster secret is more than a week old";
    let remedy = "If it had images, check `data_dir` and that its volume is mounted, before anybody pushes. Then stop all \
                  nodes, and start them with their data. If the registry is new, this ends with the first image or account";
    Some(Problem::new(ProblemKind::RegistryEmpty, "", message, remedy))
}
