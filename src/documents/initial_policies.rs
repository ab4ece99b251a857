//! Initial policies from files. They are applied once, if the cluster has never had a policy.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use flotilla_raft::{Consensus, DocumentCondition, DocumentKind, Task, WholeState as _};
use uuid::Uuid;

use super::Document;
use super::in_force::InForce;
use super::proposal::Proposal;

/// The pause between attempts.
const PAUSE: Duration = Duration::from_millis(500);

/// Reads the policies from a file or directory.
///
/// Patterns that can match nothing are only reported once the policies are in force. Otherwise, a node
/// that lost its disk could not return after an upgrade, because an earlier release accepted its file.
///
/// # Errors
/// [`super::files::read`] fails, or a document is not a policy.
pub(crate) fn read(path: &Path) -> anyhow::Result<Vec<Document>> {
    let documents = super::files::read(path)?;
    let other = documents.iter().find(|document| document.name.kind() != DocumentKind::Policy);
    ensure!(
        other.is_none(),
        "{}: only policies are allowed here; use `flotilla apply` for other documents",
        path.display()
    );
    Ok(documents)
}

/// Applies the policies unless the cluster has ever had one. Retries until there is a quorum to decide this.
pub(crate) async fn put(consensus: Consensus, policies: Vec<Document>, task: Task) {
    let request_id = Uuid::new_v4();
    while let Err(error) = put_once(&consensus, request_id, &policies).await {
        task.report(Err(error));
        tokio::time::sleep(PAUSE).await;
    }
    task.succeeded();
}

async fn put_once(consensus: &Consensus, request_id: Uuid, policies: &[Document]) -> anyhow::Result<()> {
    consensus.read_barrier().await?;
    let registry = consensus.registry().clone();
    if tokio::task::spawn_blocking(move || registry.kind_revision(DocumentKind::Policy)).await?? > 0 {
        return Ok(());
    }
    let level = policies.iter().map(|policy| policy.level).max().unwrap_or_default();
    ensure!(consensus.reaches_level(level).await, "some nodes run an earlier release, which cannot read them");
    let condition = Some(DocumentCondition::FirstOfKind);
    let proposal = Proposal { put: policies.to_vec(), condition, ..Proposal::default() };
    // The command for policies depends on no other document.
    let command = proposal.command(consensus, &InForce::default()).await?;
    let answer = consensus.propose(request_id, command).await?;
    answer.result?;
    tracing::info!(policies = policies.len(), revision = answer.revision, "applied the initial policies");
    Ok(())
}
