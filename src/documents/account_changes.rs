//! The commands that revoke passwords and tokens, and the records of these.

use anyhow::{Context as _, ensure};
use flotilla_raft::command::{AccountsChange, DocumentBatch};
use flotilla_raft::restore::RestoreStage;
use flotilla_raft::secrets::{AccountOrigin, Fingerprint, RevocationRecord, RevocationRecords, SecretTerms};
use flotilla_raft::{Command, Consensus, DocumentChange, WholeState as _};
use flotilla_storage::StorageError;
use flotilla_storage::planted::Bug;
use tokio::sync::Mutex;
use uuid::Uuid;

use super::revocations::{NO_REVOCATIONS, Revocations, revocations_name};
use super::secret_history::SecretHistory;
use super::source::text_in_force;
use crate::process::blocking::blocking;

/// A part of a list of records is full once the sum of their [`weight`] reaches this.
const PART_WEIGHT: usize = 4000;

/// Only one request of a node reads the history of all accounts.
static ADOPTING: Mutex<()> = Mutex::const_new(());

/// Who revokes the tokens of a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RevokedBy {
    /// This adds a version to the document `revocations`, whose history says who has revoked when.
    Administrator,
    /// This adds none to an existing document. Otherwise, any user could push the others out of its history.
    SameUser,
}

/// The command that revokes the personal tokens and sessions of a user, who is named `NAME` or `ISSUER/NAME`.
///
/// # Errors
/// There is no quorum, or the document is unreadable.
pub(crate) async fn revocation(consensus: &Consensus, user: &str, by: RevokedBy) -> anyhow::Result<Command> {
    adopt(consensus).await?;
    let registry = consensus.registry().clone();
    let stored = blocking(move || text_in_force(&registry, &revocations_name())).await??;
    let mut changes = Vec::new();
    // People read the revocations through the document, so it has to exist.
    if by == RevokedBy::Administrator || stored.is_none() {
        if let Some(text) = stored {
            // All personal tokens are refused while it is unreadable, and replacing it would let the revoked ones in again.
            Revocations::parse(&text).context("the document revocations is unreadable: apply a corrected one first")?;
        }
        changes.push(DocumentChange { name: revocations_name(), text: Some(NO_REVOCATIONS.to_owned()) });
    }
    Ok(Command::ChangeAccounts(Box::new(AccountsChange {
        documents: DocumentBatch { changes, ..DocumentBatch::default() },
        revoked: vec![format!("user/{}", user.to_lowercase())],
        now_ms: consensus.now_ms(),
        ..AccountsChange::default()
    })))
}

/// The command that adds records from a backup, and revokes the `disabled` secrets although accounts have them.
///
/// # Errors
/// There is no quorum, or the data is damaged.
pub(crate) async fn addition(
    consensus: &Consensus,
    revocations: RevocationRecords,
    disabled: Vec<Fingerprint>,
) -> anyhow::Result<Command> {
    adopt(consensus).await?;
    // With this origin, a secret stops working as soon as its end is known, even if Git has given it to an account.
    let is_final =
        consensus.registry().restore()?.stage == RestoreStage::Documents && !Bug::RestoreTrustsGit.is_planted();
    let origin = if is_final { AccountOrigin::Mirrored } else { AccountOrigin::Applied };
    let terms = SecretTerms { origin, revives: false };
    Ok(Command::ChangeAccounts(Box::new(AccountsChange { terms, revocations, disabled, ..AccountsChange::default() })))
}

/// The next part of the records, after an account; empty at the end.
pub(crate) async fn records_after(
    consensus: &Consensus,
    after: String,
) -> Result<Vec<(String, RevocationRecord)>, StorageError> {
    let registry = consensus.registry().clone();
    blocking(move || {
        if !registry.has_adopted_accounts()? {
            let rest = SecretHistory::read(&registry)?.records.into_iter().filter(|(account, _)| *account > after);
            return Ok(in_parts(rest, |(_, record)| record.fingerprints.len()).into_iter().next().unwrap_or_default());
        }
        let mut part = Vec::new();
        let mut total = 0;
        registry.each_revocation_record(&after, |account, record| {
            total += weight(record.fingerprints.len());
            part.push((account, record));
            total < PART_WEIGHT
        })?;
        Ok(part)
    })
    .await?
}

/// Splits records into parts that each fit into a request and into a log entry. `fingerprints` counts those of a record.
pub(crate) fn in_parts<T>(records: impl IntoIterator<Item = T>, fingerprints: fn(&T) -> usize) -> Vec<Vec<T>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut total = 0;
    for record in records {
        total += weight(fingerprints(&record));
        part.push(record);
        if total >= PART_WEIGHT {
            parts.push(std::mem::take(&mut part));
            total = 0;
        }
    }
    if !part.is_empty() {
        parts.push(part);
    }
    parts
}

/// The size of a record, in fingerprints. Its name counts as well.
fn weight(fingerprints: usize) -> usize {
    fingerprints + 16
}

/// Fills the rows about secrets from the documents and their history, if this is the first change since the upgrade.
///
/// # Errors
/// There is no quorum, or the data is damaged.
pub(crate) async fn adopt(consensus: &Consensus) -> anyhow::Result<()> {
    let _turn = ADOPTING.lock().await;
    if consensus.registry().has_adopted_accounts()? {
        return Ok(());
    }
    let registry = consensus.registry().clone();
    let history = blocking(move || SecretHistory::read(&registry)).await??;
    let held = history.all_held();
    let parts = in_parts(history.records, |(_, record)| record.fingerprints.len());
    let parts =
        parts.into_iter().map(|part| Command::AdoptAccounts { revocations: part.into_iter().collect(), held: None });
    for command in parts.chain([Command::AdoptAccounts { revocations: RevocationRecords::new(), held: Some(held) }]) {
        consensus.propose(Uuid::new_v4(), command).await?.result?;
    }
    consensus.read_barrier().await?;
    ensure!(consensus.registry().has_adopted_accounts()?, "this node has not caught up: try again");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_have_all_records_and_a_limited_size() {
        let records = [vec![0; 600], vec![4000; 3]].concat();
        let parts = in_parts(records.clone(), |fingerprints| *fingerprints);
        assert_eq!(Vec::from_iter(parts.iter().map(Vec::len)), [250, 250, 101, 1, 1]);
        assert_eq!(parts.concat(), records);
    }
}
