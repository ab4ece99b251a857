//! The commands that change accounts and revocations. Apply parses no document, so they say which secrets each one has.

use anyhow::{Context as _, ensure};
use flotilla_raft::command::{AccountsChange, DocumentBatch};
use flotilla_raft::restore::RestoreStage;
use flotilla_raft::secrets::{
    AccountOrigin, Fingerprint, HeldSecrets, RevocationRecord, RevocationRecords, SecretTerms, affects_secrets,
};
use flotilla_raft::{Command, Consensus, DocumentChange, DocumentKind, Registry, WholeState as _};
use flotilla_storage::StorageError;
use flotilla_storage::planted::Bug;
use tokio::sync::Mutex;
use uuid::Uuid;

use super::account::{is_account, secrets_in};
use super::issuer::Issuer;
use super::revocations::{NO_REVOCATIONS, Revocations, revocations_name};
use super::secret_history::SecretHistory;
use super::source::text_in_force;
use crate::process::blocking::blocking;

/// A part of a list of records is full once the sum of their [`weight`] reaches this.
const PART_WEIGHT: usize = 4000;

/// Only one request of a node reads the history of all accounts.
static ADOPTING: Mutex<()> = Mutex::const_new(());

/// The command that puts and deletes documents of any kinds.
///
/// # Errors
/// There is no quorum, or the data is damaged.
pub(crate) async fn command(
    consensus: &Consensus,
    documents: DocumentBatch,
    terms: SecretTerms,
) -> anyhow::Result<Command> {
    let has_accounts = documents.changes.iter().any(|change| affects_secrets(&change.name));
    // No other command has this condition without the rules.
    let has_bare_condition = documents.retention_revision.is_some() && documents.space.is_none();
    if !has_accounts && !has_bare_condition {
        return Ok(super::plain_command(documents));
    }
    Ok(Command::ChangeAccounts(Box::new(change(consensus, documents, terms).await?)))
}

/// The content of [`Command::ChangeAccounts`] for these documents.
///
/// # Errors
/// There is no quorum, or the data is damaged.
pub(crate) async fn change(
    consensus: &Consensus,
    documents: DocumentBatch,
    terms: SecretTerms,
) -> anyhow::Result<AccountsChange> {
    adopt(consensus).await?;
    let registry = consensus.registry().clone();
    let change = AccountsChange { terms, now_ms: consensus.now_ms(), ..AccountsChange::default() };
    blocking(move || describe(&registry, documents, change)).await?
}

/// Who ends the tokens of a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RevokedBy {
    /// This adds a version to the document `revocations`, whose history says who has revoked when.
    Administrator,
    /// This adds none to an existing document. Otherwise, any user could push the others out of its history.
    SameUser,
}

/// The command that ends the personal tokens and sessions of a user, who is named `NAME` or `ISSUER/NAME`.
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

/// The command that adds records from a backup, and ends the `disabled` secrets although accounts have them.
///
/// # Errors
/// There is no quorum, or the data is damaged.
pub(crate) async fn addition(
    consensus: &Consensus,
    ended: RevocationRecords,
    disabled: Vec<Fingerprint>,
) -> anyhow::Result<Command> {
    adopt(consensus).await?;
    // With this origin, a secret stops working as soon as its end is known, even if Git has given it to an account.
    let is_final =
        consensus.registry().restore()?.stage == RestoreStage::Documents && !Bug::RestoreTrustsGit.is_planted();
    let origin = if is_final { AccountOrigin::Mirrored } else { AccountOrigin::Applied };
    let terms = SecretTerms { origin, revives: false };
    Ok(Command::ChangeAccounts(Box::new(AccountsChange { terms, ended, disabled, ..AccountsChange::default() })))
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
    let parts = parts.into_iter().map(|part| Command::AdoptAccounts { ended: part.into_iter().collect(), held: None });
    for command in parts.chain([Command::AdoptAccounts { ended: RevocationRecords::new(), held: Some(held) }]) {
        consensus.propose(Uuid::new_v4(), command).await?.result?;
    }
    consensus.read_barrier().await?;
    ensure!(consensus.registry().has_adopted_accounts()?, "this node has not caught up: try again");
    Ok(())
}

/// Completes a change with its documents, and with what these say about secrets. Does blocking I/O.
fn describe(
    registry: &Registry,
    documents: DocumentBatch,
    mut change: AccountsChange,
) -> anyhow::Result<AccountsChange> {
    for DocumentChange { name, text } in &documents.changes {
        match (name.kind(), text) {
            (_, Some(text)) if is_account(name) => {
                let secrets = secrets_in(name, text).with_context(|| format!("{name} is invalid"))?;
                change.held.push(HeldSecrets { account: name.clone(), secrets });
            }
            (_, None) if is_account(name) => {
                change.held.push(HeldSecrets { account: name.clone(), secrets: Vec::new() })
            }
            (DocumentKind::Issuer, _) if ends_tokens(text_in_force(registry, name)?.as_deref(), text.as_deref()) => {
                change.revoked.push(name.to_string());
            }
            (DocumentKind::Revocations, Some(text)) => change.ended = Revocations::parse(text)?.records(),
            _ => {}
        }
    }
    Ok(AccountsChange { documents, ..change })
}

/// Whether a change of an issuer ends the personal tokens of all its users. They must not return with the former version.
fn ends_tokens(former: Option<&str>, new: Option<&str>) -> bool {
    let Some(Ok(former)) = former.map(Issuer::parse) else { return false };
    // CI jobs have no personal tokens, and a revocation would refuse those of their own tokens that lack `iat`.
    if former.login.is_none() {
        return false;
    }
    let Some(Ok(new)) = new.map(Issuer::parse) else { return true };
    new.login.is_none() || former.terms(&[]) != new.terms(&[])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_issuer_ends_all_tokens_if_it_is_deleted_or_names_other_people() {
        let former = "{kind: issuer, name: corp, url: 'https://sso.example', audience: flotilla, login: {}}";
        let ends = |old: &str, new: &str| ends_tokens(Some(former), Some(&former.replace(old, new)));
        assert!(ends_tokens(Some(former), None) && ends("sso.", "other.") && ends(", login: {}", ""));
        assert!(!ends_tokens(None, Some(former)) && !ends("{}", "{token_lifetime: 1d}"));
        assert!(!ends_tokens(Some(&former.replace(", login: {}", "")), None));
    }

    #[test]
    fn parts_have_all_records_and_a_limited_size() {
        let records = [vec![0; 600], vec![4000; 3]].concat();
        let parts = in_parts(records.clone(), |fingerprints| *fingerprints);
        assert_eq!(Vec::from_iter(parts.iter().map(Vec::len)), [250, 250, 101, 1, 1]);
        assert_eq!(parts.concat(), records);
    }
}
